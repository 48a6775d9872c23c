//! Merges the reports of all members into one for each agent.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use api::reports::{AgentReport, AgentState, ReportEntry, SPREAD_PER_AGENT};
use serde::Serialize;

use crate::record::RevisionId;

/// Returns whether an agent is *ready* to test a revision: it is healthy, or there is no revision for it yet.
pub fn is_ready(report: &AgentReport) -> bool {
    report.state != AgentState::Stopped
        && (report.healthy_ms.is_some() || report.state == AgentState::Waiting)
}

/// A member whose reports could not be read.
#[derive(Debug, Clone, Serialize)]
pub struct Unanswered {
    pub member: String,
    /// Whether the cluster considers the member to be down. Its agents then report to the others.
    pub down: bool,
    pub reason: String,
}

#[derive(Debug, Clone, Default)]
pub struct Fleet {
    pub agents: BTreeMap<String, ReportEntry>,
    /// The names that several running agents share, each with the newest record that two of them have seen. `agents` has
    /// the one in the most urgent state.
    pub duplicated: BTreeMap<String, Option<String>>,
    pub unanswered: Vec<Unanswered>,
}

impl Fleet {
    pub fn merge(entries: Vec<ReportEntry>, unanswered: Vec<Unanswered>) -> Self {
        let mut fleet = Self { unanswered, ..Self::default() };
        let mut by_name: BTreeMap<String, Vec<ReportEntry>> = BTreeMap::new();
        entries.into_iter().for_each(|entry| by_name.entry(entry.agent.clone()).or_default().push(entry));
        for (name, mut runs) in by_name {
            runs.sort_by_key(|entry| (entry.report.run, Reverse(entry.report.uptime_ms)));
            runs.dedup_by_key(|entry| entry.report.run);
            runs.sort_by_key(|entry| Reverse(entry.age_ms));
            let Some(newest) = runs.pop() else { continue };
            runs.retain(|entry| entry.runs_beside(&newest));
            if !runs.is_empty() && newest.state() != AgentState::Stopped {
                let seen = runs.iter().map(|entry| (&entry.report.seen).min(&newest.report.seen)).max();
                fleet.duplicated.insert(name.clone(), seen.cloned().flatten());
            }
            let chosen = [newest].into_iter().chain(runs).min_by_key(ReportEntry::state);
            fleet.agents.extend(chosen.map(|entry| (name, entry)));
        }
        fleet
    }

    /// Returns the agents that have neither stopped nor become silent.
    pub fn running(&self) -> impl Iterator<Item = &ReportEntry> {
        self.agents
            .values()
            .filter(|entry| !matches!(entry.state(), AgentState::Stopped | AgentState::Silent))
    }

    /// Returns the revision that most agents have failed to install, whichever earlier ones they run instead.
    pub fn common_failure(&self) -> Option<RevisionId> {
        let mut counts = BTreeMap::<_, usize>::new();
        for ReportEntry { report, .. } in self.running() {
            if report.state == AgentState::Failed
                && report.installed.is_some()
                && report.installed < report.target
            {
                *counts.entry(&report.target).or_default() += 1;
            }
        }
        let half = self.running().count() / 2;
        let (target, _) = counts.into_iter().find(|(_, count)| *count > half)?;
        target.as_ref()?.parse().ok()
    }

    /// Returns how long the agents may delay a report.
    pub fn spread(&self) -> Duration {
        SPREAD_PER_AGENT * self.agents.len() as u32
    }
}
