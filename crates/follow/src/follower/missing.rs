//! Tracks the keys whose patches a follower could not apply, until their entries arrive.
//!
//! The upstream does not wait for the follower, so further rounds may end meanwhile. None of them is complete. The follower
//! instead claims the last round that ended before its oldest missing key. It therefore advances even if every round has a
//! patch that does not apply.

use std::collections::BTreeMap;

use model::Key;

use crate::frames::{RoundStart, WANTED_ENTRIES_MAX};

#[derive(Default)]
pub(super) struct MissingEntries {
    /// The number of rounds that have ended, and the last of them.
    last_round: (u64, Option<RoundStart>),
    /// The value of `last_round` when each key went missing.
    keys: BTreeMap<Key, (u64, Option<RoundStart>)>,
    /// Whether more keys are missing than are tracked.
    pub needs_session: bool,
}

impl MissingEntries {
    /// Records a missing key, and returns whether to ask for it. The answer to an open request is newer than any patch that
    /// arrives before it, so one request is enough.
    pub fn insert(&mut self, key: &Key) -> bool {
        if self.keys.contains_key(key) {
            return false;
        }
        self.needs_session |= self.keys.len() >= WANTED_ENTRIES_MAX;
        if !self.needs_session {
            self.keys.insert(key.clone(), self.last_round.clone());
        }
        !self.needs_session
    }

    pub fn remove(&mut self, key: &Key) {
        self.keys.remove(key);
    }

    /// Records the end of a round, and returns the latest round from which no entry is missing, if that is known.
    pub fn end_round(&mut self, round: RoundStart) -> Option<RoundStart> {
        self.last_round = (self.last_round.0 + 1, Some(round));
        let (_, round) = self.keys.values().min_by_key(|(count, _)| *count).unwrap_or(&self.last_round);
        round.clone().filter(|_| !self.needs_session)
    }
}
