//! Decides between publishers that run at the same time (R21).

use crate::index::Index;
use crate::record::RevisionId;

/// A revision's *claim* is the condition under which its records are written, until one of them covers an agent.
pub(super) struct Claim {
    pub id: RevisionId,
    /// The index from which the ID was chosen.
    pub baseline: Index,
    /// Whether the revision replaces the rollouts in `baseline`, however far they have come since.
    pub replaces_unfinished: bool,
}

impl Claim {
    /// Returns a revision that has come first: since the baseline, it has covered an agent or announced a higher ID.
    pub fn find_rival(&self, index: &Index) -> Option<RevisionId> {
        // An earlier attempt has succeeded, although its response was lost.
        if index.records.iter().any(|record| record.revision.id == self.id && record.threshold > 0) {
            return None;
        }
        let new_records = index.records.iter().filter(|record| !self.baseline.records.contains(record));
        new_records
            .filter(|record| record.threshold > 0 || record.revision.id > self.id)
            .map(|record| record.revision.id)
            .find(|id| !self.replaces(*id))
    }

    fn replaces(&self, id: RevisionId) -> bool {
        let original = RevisionId { is_revert: false, ..id };
        self.replaces_unfinished && self.baseline.records.iter().any(|record| record.revision.id == original)
    }
}
