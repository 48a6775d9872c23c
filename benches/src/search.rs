//! One search, both sides in turn.

use merkle::{DiffError, DiffMessage, DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader};

/// What a search came to, messages and openings as they would travel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Bytes of all messages of both sides, openings left out.
    pub bytes: usize,
    /// Messages of both sides, openings left out.
    pub messages: usize,
    /// Times that the word changed sides.
    pub turns: usize,
    /// Entries that either side named: its own of each key that differs, by the sketch of each unit that differs.
    pub named: usize,
}

struct Side<'a, F> {
    frozen: &'a F,
    finder: DiffSearch,
}

impl<F: SnapshotReader> Side<'_, F> {
    /// The first step, or the one after a message, and all the work that follows. What is said goes to `said`.
    fn step(
        &mut self,
        heard: Option<DiffMessage>,
        said: &mut Vec<DiffMessage>,
        cost: &mut Cost,
    ) -> Result<(), DiffError> {
        let mut step = match heard {
            None => self.finder.start(self.frozen)?,
            Some(message) => self.finder.handle_message(self.frozen, message)?,
        };
        loop {
            cost.named += step.differing.len();
            said.extend(step.message);
            match step.next {
                NextAction::Resume => step = self.finder.resume(self.frozen)?,
                NextAction::Wait | NextAction::Done => return Ok(()),
            }
        }
    }
}

/// Finds what differs between two views in the way that the second prefers, from the openings until both sides know it.
///
/// # Errors
/// A view was lost; it does not happen while nobody writes.
pub fn search<F: SnapshotReader>(mine: &F, theirs: &F, prefer: MethodPreference) -> Result<Cost, DiffError> {
    let (my_opening, their_opening) = (mine.tree_summary()?, theirs.tree_summary()?);
    let mut initiator = Side {
        frozen: mine,
        finder: DiffSearch::initiator(&my_opening, &their_opening, DigestWidth::Truncated),
    };
    let mut responder = Side {
        frozen: theirs,
        finder: DiffSearch::responder(&their_opening, &my_opening, DigestWidth::Truncated, prefer),
    };
    let mut cost = Cost::default();
    let mut said = Vec::new();
    initiator.step(None, &mut said, &mut cost)?;
    responder.step(None, &mut said, &mut cost)?;
    let (mut listener, mut speaker) = (&mut initiator, &mut responder);
    while !said.is_empty() {
        cost.turns += 1;
        for message in std::mem::take(&mut said) {
            cost.bytes += message.encoded_len();
            cost.messages += 1;
            listener.step(Some(message), &mut said, &mut cost)?;
        }
        std::mem::swap(&mut listener, &mut speaker);
    }
    Ok(cost)
}
