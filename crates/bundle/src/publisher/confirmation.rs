//! Tracks which agents have not yet confirmed a revert.

use std::collections::BTreeMap;

use api::reports::AgentState;

use super::gate::{AgentProblem, KnownAgents};
use crate::fleet::Fleet;
use crate::record::{Record, RevisionId, position};

const SILENT: &str = "it has not reported since the revert";

pub(super) struct Confirmation<'a> {
    /// The last record of the failed revision.
    failed: &'a Record,
    /// For each agent that the record covers, the reason why it may still have that revision.
    problems: BTreeMap<String, Option<String>>,
}

impl<'a> Confirmation<'a> {
    pub fn new(failed: &'a Record, known: &KnownAgents) -> Self {
        let covered = known.iter().filter(|(position, _)| *position < failed.threshold);
        Self { failed, problems: covered.map(|(_, name)| (name.clone(), Some(SILENT.into()))).collect() }
    }

    pub fn handle_reports(&mut self, fleet: &Fleet) {
        let Record { bundle, revision, threshold, .. } = self.failed;
        let [failed, revert] =
            [false, true].map(|is_revert| Some(RevisionId { is_revert, ..revision.id }.to_string()));
        for (name, entry) in &fleet.agents {
            let report = &entry.report;
            // A stage also reaches the agents that no gate observes.
            if report.seen < failed || position(bundle, name) >= *threshold {
                continue;
            }
            let has_other_files = report.installed.is_some() && report.installed != failed;
            let problem = match report.state {
                _ if report.installed >= revert => None,
                AgentState::Stopped => (!has_other_files).then_some("it has stopped"),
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
