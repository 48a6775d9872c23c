//! Chooses the *target* of an agent, which is the highest revision that covers it and applies to it.

use api::reports::AgentReport;

use super::SavedState;
use crate::fleet::is_ready;
use crate::index::Index;
use crate::record::{Record, Revision, RevisionId};

pub(super) struct TargetSelector {
    pub index: Index,
    position: u32,
    /// The name of the last record that did not cover the agent, if a member knows that it was ready at that record.
    answered: Option<String>,
}

impl TargetSelector {
    pub fn new(position: u32) -> Self {
        Self { index: Index::default(), position, answered: None }
    }

    fn excluding_records(&self) -> impl Iterator<Item = &Record> {
        self.index.records.iter().filter(|record| record.threshold <= self.position)
    }

    pub fn handle_delivery(&mut self, report: &AgentReport) {
        if self.excluding_records().any(|record| Some(record.field()) == report.seen) {
            self.answered = report.seen.clone().filter(|_| is_ready(report));
        }
    }

    pub fn select(&self, state: &SavedState) -> Option<&Record> {
        self.index.records.iter().filter(|record| self.position < record.threshold).find(|record| {
            state.highest == Some(record.revision.id)
                || if record.is_final() {
                    !self.is_spared(record.revision, state)
                } else {
                    self.is_observed(record.revision.id)
                }
        })
    }

    /// Returns whether the agent has answered the last census before its stage (R18).
    fn is_observed(&self, id: RevisionId) -> bool {
        let records = || self.excluding_records().filter(|record| record.revision.id == id);
        // An older publisher takes only the first census, and does not wait for answers to its stages.
        let census = records().find(|record| {
            record.threshold == 0 || records().any(|other| other.threshold + 1 == record.threshold)
        });
        let answer = records().find(|record| Some(record.field()) == self.answered);
        answer.zip(census).is_some_and(|(answer, census)| answer.threshold >= census.threshold)
    }

    /// Returns whether this is a revert that would downgrade an agent which the rollout has not reached (R19). The agent
    /// then has a revision that the cluster has lost, or one that has failed only elsewhere.
    fn is_spared(&self, Revision { id, content }: Revision, state: &SavedState) -> bool {
        let Some((highest, good)) = state.highest.zip(state.good) else { return false };
        let mut revisions = self.index.finished().map(|record| record.revision);
        let source = revisions.find(|other| !other.id.is_revert && other.content.hash == content.hash);
        let is_lost = self.index.records.iter().all(|record| record.revision.id != highest);
        id.is_revert
            && highest < RevisionId { is_revert: false, ..id }
            && !state.is_good(content)
            && source.is_some_and(|source| source.id < good.id)
            && (is_lost || self.index.has_failed(highest))
    }
}
