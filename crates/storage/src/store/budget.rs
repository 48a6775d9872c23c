//! The limit on values from other members, which keeps them from filling the disk.

use std::sync::atomic::{AtomicU64, Ordering};

use model::{Entry, Key};

use super::Store;

/// The bytes that may still be stored. There is no limit at first.
#[derive(Debug)]
pub(super) struct PeerBudget(AtomicU64);

impl Default for PeerBudget {
    fn default() -> Self {
        Self(u64::MAX.into())
    }
}

impl Store {
    /// Sets how many bytes [`Store::admit_from_peer`] admits from now on.
    pub fn set_peer_budget(&self, bytes: u64) {
        self.peer_budget.0.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether there is space for an entry from another member, and charges it to the budget. A delete is always admitted.
    #[must_use]
    pub fn admit_from_peer(&self, key: &Key, entry: &Entry) -> bool {
        let spend =
            |remaining: u64| remaining.checked_sub((key.as_bytes().len() + entry.estimated_size()) as u64);
        entry.siblings().is_empty()
            || self.peer_budget.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    }
}
