//! Plans the stages of a rollout, and decides at the *gate* after each one whether the rollout may continue.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use api::reports::AgentState;
use serde::Serialize;

use crate::fleet::Fleet;
use crate::record::Record;

/// An agent that a failed rollout names.
#[derive(Debug, Clone, Serialize)]
pub struct AgentProblem {
    pub name: String,
    pub reason: String,
}

/// A number of agents.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    Count(usize),
    Percent(f64),
}

impl Amount {
    /// Rounds down.
    pub fn of(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (total as f64 * percent / 100.0) as usize,
        }
    }
}

impl FromStr for Amount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let amount = match text.trim().strip_suffix('%') {
            Some(number) => {
                number.parse().ok().filter(|percent| (0.0..=100.0).contains(percent)).map(Self::Percent)
            }
            None => text.trim().parse().ok().map(Self::Count),
        };
        amount.ok_or("expected a number of agents or a percentage, such as 3 or 10%")
    }
}

/// The agents that a rollout observes, each with its position.
pub(super) type KnownAgents = BTreeSet<(u32, String)>;

/// Returns ascending thresholds, each of which covers at least one more known agent (R13).
pub(super) fn thresholds(known: &KnownAgents, stages: &[Amount]) -> BTreeSet<u32> {
    let last_agent = |stage: &Amount| known.iter().take(stage.of(known.len()).max(1)).next_back();
    stages.iter().filter_map(last_agent).map(|(position, _)| position + 1).collect()
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Failed(String),
    /// The text completes a sentence about the agent if this is still its verdict at the deadline.
    Undecided(String),
    Healthy,
    Excused,
}

pub(super) struct Gate<'a> {
    pub record: &'a Record,
    /// The verdicts outlast the reports, which a member forgets when it restarts.
    verdicts: BTreeMap<String, Verdict>,
    tolerate: Amount,
}

impl<'a> Gate<'a> {
    pub fn new(record: &'a Record, known: &KnownAgents, tolerate: Amount) -> Self {
        let covered = known.iter().filter(|(position, _)| *position < record.threshold);
        let verdicts: BTreeMap<_, _> =
            covered.map(|(_, name)| (name.clone(), Verdict::Undecided("is silent".into()))).collect();
        Self { record, tolerate, verdicts }
    }

    /// Also observes the running agents that were not known. The record must cover all.
    pub fn admit(&mut self, fleet: &Fleet) {
        for entry in fleet.running() {
            self.verdicts
                .entry(entry.agent.clone())
                .or_insert_with(|| Verdict::Undecided("is silent".into()));
        }
    }

    pub fn handle_reports(&mut self, fleet: &Fleet) {
        let (id, field) = (Some(self.record.revision.id.to_string()), Some(self.record.field()));
        for (name, verdict) in
            self.verdicts.iter_mut().filter(|(_, verdict)| !matches!(verdict, Verdict::Failed(_)))
        {
            let Some(report) = fleet.agents.get(name).map(|entry| &entry.report) else { continue };
            let failed = || Verdict::Failed(report.error.clone().unwrap_or_default());
            *verdict = match report.state {
                AgentState::Failed if report.target == id => failed(),
                AgentState::Unhealthy if report.installed == id => failed(),
                _ if report.seen >= field
                    && report.installed == id
                    && report.healthy_ms >= Some(self.record.bake_ms.into()) =>
                {
                    Verdict::Healthy
                }
                // A member may still have a stop from before the rollout, which excuses nothing.
                AgentState::Stopped if report.seen >= id || self.record.is_final() => Verdict::Excused,
                AgentState::Blocked if report.installed != id => {
                    Verdict::Undecided(format!("is blocked: {}", report.error.as_deref().unwrap_or_default()))
                }
                _ if report.seen >= field => {
                    Verdict::Undecided("is silent, or has not been healthy for long enough".into())
                }
                _ => continue,
            };
        }
    }

    /// Returns the time since the last start of an agent that the gate still waits for.
    pub fn shortest_uptime(&self, fleet: &Fleet) -> Option<Duration> {
        let undecided = self.verdicts.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Undecided(_)));
        let entries = undecided.filter_map(|(name, _)| fleet.agents.get(name));
        entries.map(|entry| Duration::from_millis(entry.report.uptime_ms.saturating_add(entry.age_ms))).min()
    }

    /// Returns the numbers of healthy, failed and undecided agents.
    fn counts(&self) -> [usize; 3] {
        let count = |matches: fn(&&Verdict) -> bool| self.verdicts.values().filter(matches).count();
        [
            count(|verdict| **verdict == Verdict::Healthy),
            count(|verdict| matches!(verdict, Verdict::Failed(_))),
            count(|verdict| matches!(verdict, Verdict::Undecided(_))),
        ]
    }

    pub fn progress(&self) -> String {
        let [healthy, failed, _] = self.counts();
        format!("{healthy} of {} healthy, {failed} failed", self.verdicts.len())
    }

    /// Returns `None` while the gate must wait. An agent that is undecided at the deadline has failed (R14).
    pub fn result(&self, is_late: bool) -> Option<Result<(), Vec<AgentProblem>>> {
        let [healthy, failed, undecided] = self.counts();
        let tolerated = self.tolerate.of(self.verdicts.len());
        // If all agents have stopped, they may only be restarting.
        let is_complete = is_late || (undecided == 0 && healthy + failed > 0);
        if healthy > 0 && failed + undecided <= tolerated && (is_complete || !self.record.is_final()) {
            return Some(Ok(()));
        }
        if failed <= tolerated && !is_complete {
            return None;
        }
        let problems = self.verdicts.iter().filter_map(|(name, verdict)| {
            let reason = match verdict {
                Verdict::Failed(reason) => reason.clone(),
                Verdict::Undecided(reason) if is_late => format!("it {reason}"),
                Verdict::Excused if failed + undecided == 0 => "it has stopped".to_owned(),
                _ => return None,
            };
            Some(AgentProblem { name: name.clone(), reason })
        });
        Some(Err(problems.collect()))
    }
}
