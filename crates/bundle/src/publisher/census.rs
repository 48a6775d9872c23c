//! A *census* finds out which agents can take part in the next stage. The publisher writes a record that covers no further
//! agent, and each agent answers with a report that names this record.

use std::collections::BTreeSet;

use api::reports::{AgentState, ReportEntry};

use super::gate::Gate;
use crate::fleet::{Fleet, is_ready};
use crate::record::{RevisionId, position};

const NAMED_AGENTS_MAX: usize = 5;

#[derive(Default)]
pub(super) struct Census {
    /// The agents that have answered, are ready and are not yet covered, by position.
    pub candidates: BTreeSet<(u32, String)>,
    pub answered: BTreeSet<String>,
    /// The agents that have answered and are ready, and those that the gate judges.
    healthy: BTreeSet<String>,
    /// The other agents that have answered, or were candidates in the previous census and have not stopped.
    doubtful: BTreeSet<String>,
    /// The agents that have neither answered nor stopped.
    absent: Vec<String>,
    /// The reason why a further stage would be unsafe.
    pub obstacle: Option<String>,
    /// The revision that most agents have failed to install.
    pub common_failure: Option<RevisionId>,
}

impl Census {
    pub fn new(fleet: &Fleet, gate: &Gate, previous: &Self) -> Self {
        let (record, field) = (&gate.record, Some(gate.record.field()));
        let answers = || fleet.running().filter(|entry| entry.report.seen >= field);
        let ready = || answers().filter(|entry| is_ready(&entry.report)).map(|entry| entry.agent.clone());
        let is_present =
            |name: &&String| fleet.agents.get(*name).map(ReportEntry::state) != Some(AgentState::Stopped);
        let answered: BTreeSet<_> = answers().map(|entry| entry.agent.clone()).collect();
        let healthy: BTreeSet<_> = ready().chain(gate.observed().cloned()).collect();
        let expected = previous.candidates.iter().map(|(_, name)| name).filter(is_present);
        let shared = fleet.duplicated.iter().find(|(_, seen)| **seen >= field).map(|(name, _)| {
            format!("several agents are named {name}, so a stage would reach all of them: give each its own --name")
        });
        let ahead = answers().find(|entry| entry.report.installed > entry.report.target).map(|entry| {
            format!(
                "{} has a revision that the cluster lacks, so a failed stage could not be reverted: publish once without --stages",
                entry.agent
            )
        });
        let positions = ready().map(|name| (position(&record.bundle, &name), name));
        Self {
            candidates: positions.filter(|(position, _)| *position >= record.threshold).collect(),
            doubtful: expected.chain(&answered).filter(|name| !healthy.contains(*name)).cloned().collect(),
            absent: fleet
                .agents
                .keys()
                .filter(is_present)
                .filter(|name| !answered.contains(*name))
                .cloned()
                .collect(),
            obstacle: shared.or(ahead),
            common_failure: fleet.common_failure(),
            answered,
            healthy,
        }
    }

    pub fn is_complete<'a>(&self, mut expected: impl Iterator<Item = &'a String>) -> bool {
        !self.healthy.is_empty()
            && self.doubtful.is_empty()
            && expected.all(|name| self.healthy.contains(name))
    }

    /// Fails if the stages would test too small a part of the fleet.
    pub fn check_health(&self) -> Result<(), String> {
        match (self.healthy.len(), self.healthy.len() + self.doubtful.len()) {
            (_, 0) => {
                Err("no healthy agent has responded, so no stage could be tested: see mangrove bundle status"
                    .into())
            }
            (healthy, total) if 2 * healthy < total => Err(format!(
                "only {healthy} of {total} agents are healthy, which is too few to test a revision: repair them, or publish without --stages"
            )),
            _ => Ok(()),
        }
    }

    pub fn describe_absent(&self) -> Option<String> {
        let absent = Vec::from_iter(
            self.absent.iter().filter(|name| !self.healthy.contains(*name)).map(String::as_str),
        );
        let names = absent.chunks(NAMED_AGENTS_MAX).next()?.join(", ");
        Some(format!(
            "continuing without {} of the agents, which did not respond, such as {names}",
            absent.len()
        ))
    }
}
