//! Decides at the *gate* after each stage whether the rollout may continue.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use api::reports::{AgentReport, AgentState};
use serde::Serialize;

use super::claim::Claim;
use crate::fleet::{Fleet, is_ready};
use crate::record::{Record, position};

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

#[derive(Debug, PartialEq)]
enum Verdict {
    Failed(String),
    /// The text completes a sentence about the agent if this is still its verdict at the deadline.
    Undecided(String),
    Healthy,
    /// The agent has left the rollout without a failure.
    Excused,
}

fn silent() -> Verdict {
    Verdict::Undecided("is silent".into())
}

fn has_failed(report: &AgentReport, id: &Option<String>) -> bool {
    match report.state {
        AgentState::Failed => report.target == *id,
        AgentState::Unhealthy => report.installed == *id,
        // This is how a single run fails.
        AgentState::Stopped => report.target == *id && report.installed != *id && report.error.is_some(),
        _ => false,
    }
}

/// One gate serves all stages of a rollout, so it keeps observing the agents of the earlier ones.
pub(super) struct Gate {
    /// The last record that the publisher has tried to write.
    pub record: Record,
    /// The condition of the next record, if it has one.
    pub claim: Option<Claim>,
    /// The record before the current stage.
    census: Record,
    /// The verdicts outlast the reports, which a member forgets when it restarts.
    verdicts: BTreeMap<String, Verdict>,
    tolerate: Amount,
}

impl Gate {
    pub fn new(record: Record, claim: Option<Claim>, tolerate: Amount) -> Self {
        Self { census: record.clone(), record, claim, tolerate, verdicts: BTreeMap::new() }
    }

    /// Begins a stage, which needs new evidence from every agent (R15).
    pub fn advance(&mut self, threshold: u32) {
        self.census = self.record.clone();
        self.record.threshold = threshold;
        self.verdicts = self.observed().map(|name| (name.clone(), silent())).collect();
    }

    pub fn admit<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) {
        for name in names {
            self.verdicts.entry(name.clone()).or_insert_with(silent);
        }
    }

    /// Returns the agents that may have the revision, and have not left.
    pub fn observed(&self) -> impl Iterator<Item = &String> {
        self.verdicts.iter().filter(|(_, verdict)| **verdict != Verdict::Excused).map(|(name, _)| name)
    }

    /// Returns whether more agents have left this stage than may fail in it.
    pub fn needs_replacements(&self) -> bool {
        let (remaining, total) = (self.observed().count(), self.verdicts.len());
        remaining == 0 || total - remaining > self.tolerate.of(total)
    }

    pub fn handle_reports(&mut self, fleet: &Fleet) {
        let (id, field) = (Some(self.record.revision.id.to_string()), Some(self.record.field()));
        let (census, added) = (Some(self.census.field()), self.census.threshold..self.record.threshold);
        for (name, entry) in &fleet.agents {
            let report = &entry.report;
            // An answer to the census may be late, and an older agent takes a revision without one (R18).
            let takes_part = (report.target == id && report.state != AgentState::Stopped)
                || (report.seen == census
                    && is_ready(report)
                    && added.contains(&position(&self.record.bundle, name)));
            if has_failed(report, &id) || (takes_part && !self.record.is_final()) {
                self.admit([name]);
            }
            let Some(verdict) = self.verdicts.get_mut(name) else { continue };
            *verdict = match report.state {
                _ if matches!(verdict, Verdict::Failed(_)) => continue,
                _ if has_failed(report, &id) => Verdict::Failed(report.error.clone().unwrap_or_default()),
                // The agent has restarted since the census. With a failing disk, it cannot tell whether it had begun.
                _ if report.seen >= field && report.target < id && is_ready(report) => Verdict::Excused,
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
