//! Limits the data that is accepted from other members, so that replication cannot fill the disk.

use std::sync::atomic::{AtomicU64, Ordering};

use model::{Entry, Key};

use super::{RecordBatch, Store};

/// The number of bytes that may still be accepted from peers (other members). Initially there is no limit.
#[derive(Debug)]
pub(super) struct PeerBudget(AtomicU64);

impl Default for PeerBudget {
    fn default() -> Self {
        Self(u64::MAX.into())
    }
}

impl Store {
    /// Sets the remaining budget: the number of bytes that [`Store::admit_from_peer`] may still admit.
    pub fn set_peer_budget(&self, bytes: u64) {
        self.peer_data_budget.0.store(bytes, Ordering::Relaxed);
    }

    /// Returns the remaining budget.
    #[must_use]
    pub fn peer_budget(&self) -> u64 {
        self.peer_data_budget.0.load(Ordering::Relaxed)
    }

    /// Charges an entry from another member to the budget, and returns whether it fits. An entry without a
    /// value, such as a tombstone, is always admitted.
    #[must_use]
    pub fn admit_from_peer(&self, key: &Key, entry: &Entry) -> bool {
        !entry.is_live() || self.spend_budget((key.as_bytes().len() + entry.estimated_size()) as u64)
    }

    /// Charges a whole batch from another member to the budget, and returns whether it fits.
    #[must_use]
    pub fn admit_batch_from_peer(&self, batch: &RecordBatch) -> bool {
        self.spend_budget(batch.estimated_bytes())
    }

    fn spend_budget(&self, bytes: u64) -> bool {
        let spend = |remaining: u64| remaining.checked_sub(bytes);
        self.peer_data_budget.0.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    }
}
