//! Runs both sides of a diff search on one thread and measures its cost.

use merkle::{DiffError, DiffMessage, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader};

/// The network cost and result size of a diff search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchCost {
    /// The encoded size of both sides' messages, excluding the initial tree summaries.
    pub bytes: usize,
    /// The number of messages from both sides, excluding the initial tree summaries.
    pub messages: usize,
    /// The number of turns, where a turn is a run of consecutive messages from one side.
    pub turns: usize,
    /// The number of entries reported by both sides. Each side reports its own entry for every differing key.
    /// With the sketch, it also reports the other keys in the same unit (a small group of keys).
    pub reported_entries: usize,
}

struct SearchDriver<'a, F> {
    snapshot: &'a F,
    search: DiffSearch,
}

impl<F: SnapshotReader> SearchDriver<'_, F> {
    /// Starts the search or handles one message, then continues until the search waits or finishes. Appends
    /// the resulting messages to `outgoing`.
    fn step(
        &mut self,
        incoming: Option<DiffMessage>,
        outgoing: &mut Vec<DiffMessage>,
        cost: &mut SearchCost,
    ) -> Result<(), DiffError> {
        let mut step = match incoming {
            None => self.search.start(self.snapshot)?,
            Some(message) => self.search.handle_message(self.snapshot, message)?,
        };
        loop {
            cost.reported_entries += step.differing.len();
            outgoing.extend(step.message);
            match step.next {
                NextAction::Resume => step = self.search.resume(self.snapshot)?,
                NextAction::Wait | NextAction::Done => return Ok(()),
            }
        }
    }
}

/// Runs a complete diff search between two snapshots. `remote` is the responder and prefers the method
/// `preference`.
///
/// # Errors
/// Returns an error if a snapshot is lost, which cannot happen without concurrent writes.
pub fn search<F: SnapshotReader>(
    local: &F,
    remote: &F,
    preference: MethodPreference,
) -> Result<SearchCost, DiffError> {
    let (local_summary, remote_summary) = (local.tree_summary()?, remote.tree_summary()?);
    let mut initiator = SearchDriver {
        snapshot: local,
        search: DiffSearch::initiator(&local_summary, &remote_summary, DigestWidth::Truncated),
    };
    let mut responder = SearchDriver {
        snapshot: remote,
        search: DiffSearch::responder(&remote_summary, &local_summary, DigestWidth::Truncated, preference),
    };
    let mut cost = SearchCost::default();
    let mut outgoing = Vec::new();
    initiator.step(None, &mut outgoing, &mut cost)?;
    responder.step(None, &mut outgoing, &mut cost)?;
    let (mut receiver, mut sender) = (&mut initiator, &mut responder);
    while !outgoing.is_empty() {
        cost.turns += 1;
        for message in std::mem::take(&mut outgoing) {
            cost.bytes += message.encoded_len();
            cost.messages += 1;
            receiver.step(Some(message), &mut outgoing, &mut cost)?;
        }
        std::mem::swap(&mut receiver, &mut sender);
    }
    Ok(cost)
}
