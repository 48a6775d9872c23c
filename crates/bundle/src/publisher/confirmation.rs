//! Tracks which agents have not yet confirmed a revert.

use std::collections::BTreeMap;

use api::reports::AgentState;

use super::gate::{AgentProblem, Gate};
use crate::fleet::Fleet;
use crate::record::{Record, RevisionId};

const SILENT: &str = "it has not reported since the revert";

pub(super) struct Confirmation<'a> {
    /// The last record of the failed revision.
    failed: &'a Record,
    /// For each agent that the rollout has reached, the reason why it may still have that revision.
    problems: BTreeMap<String, Option<String>>,
}

impl<'a> Confirmation<'a> {
    pub fn new(gate: &'a Gate) -> Self {
        Self {
            failed: &gate.record,
            problems: gate.observed().map(|name| (name.clone(), Some(SILENT.into()))).collect(),
        }
    }

    pub fn handle_reports(&mut self, fleet: &Fleet) {
        let revision = self.failed.revision;
        let [failed, revert] =
            [false, true].map(|is_revert| Some(RevisionId { is_revert, ..revision.id }.to_string()));
        for (name, entry) in &fleet.agents {
            let report = &entry.report;
            let is_reached =
                self.problems.contains_key(name) || report.target == failed || report.installed == failed;
            if report.seen < failed || !is_reached {
                continue;
            }
            let has_other_files = report.installed.is_some() && report.installed != failed;
            let problem = match report.state {
                _ if report.installed >= revert => None,
                AgentState::Stopped => (!has_other_files).then_some("it has stopped"),
                // The revert does not apply, because the agent has never switched (R19).
                _ if report.seen >= revert && report.target < failed && has_other_files => None,
                _ if report.target < revert => Some(SILENT),
                // The agent has refused the revert, and runs its own good revision (R17).
                AgentState::Failed if has_other_files => None,
                _ => Some(report.error.as_deref().unwrap_or("it is still installing the revert")),
            };
            if self.problems.get(name) != Some(&None) {
                self.problems.insert(name.clone(), problem.map(str::to_owned));
            }
        }
    }

    pub fn progress(&self) -> String {
        let count = self.problems.values().filter(|problem| problem.is_none()).count();
        format!("{count} of {} confirmed", self.problems.len())
    }

    pub fn unconfirmed(&self) -> Vec<AgentProblem> {
        self.problems
            .iter()
            .filter_map(|(name, reason)| Some(AgentProblem { name: name.clone(), reason: reason.clone()? }))
            .collect()
    }
}
