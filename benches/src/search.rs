//! One search, both sides in turn.

use merkle::{DiffError, DiffMessage, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader};

/// What a search came to, messages and openings as they would travel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchCost {
    /// Bytes of all messages of both sides, openings left out.
    pub bytes: usize,
    /// Messages of both sides, openings left out.
    pub messages: usize,
    /// Times that the word changed sides.
    pub turns: usize,
    /// Entries that either side named: its own of each key that differs, by the sketch of each unit that differs.
    pub reported_entries: usize,
}

struct SearchDriver<'a, F> {
    snapshot: &'a F,
    search: DiffSearch,
}

impl<F: SnapshotReader> SearchDriver<'_, F> {
    /// The first step, or the one after a message, and all the work that follows. What is said goes to `said`.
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

/// Finds what differs between two views in the way that the second prefers, from the openings until both sides know it.
///
/// # Errors
/// A view was lost; it does not happen while nobody writes.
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
