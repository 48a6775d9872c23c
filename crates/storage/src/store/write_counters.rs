//! Striped write counters, which let a writer read a record before it takes the write lock (optimistic
//! concurrency control).
//!
//! Reading and verifying the old record is the slowest part of most writes, so writers do it in parallel,
//! outside the lock. Each key's token (hash position) selects a counter, which many keys share. A writer
//! loads the counter, reads the record and takes the lock. It reads the record again only if the counter has
//! changed.

use std::sync::atomic::{AtomicU32, Ordering};

/// The number of counters. Merging a batch of entries from a peer changes only about 3% of them, so few
/// concurrent writers have to read their record again.
const STRIPE_COUNT: usize = 4_096;

/// Counts the writes to each stripe of tokens.
pub(super) struct StripedWriteCounters(Box<[AtomicU32]>);

/// The value of a token's counter at one point in time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct WriteCount(u32);

impl StripedWriteCounters {
    pub(super) fn new() -> StripedWriteCounters {
        StripedWriteCounters(std::iter::repeat_with(AtomicU32::default).take(STRIPE_COUNT).collect())
    }

    /// Returns the current value of the token's counter. A read that starts after this call sees all writes
    /// that this value includes.
    pub(super) fn get(&self, token: u64) -> WriteCount {
        WriteCount(self.stripe(token).map_or(0, |counter| counter.load(Ordering::Acquire)))
    }

    /// Records a write. Call this under the write lock, after the write has been applied to the engine.
    pub(super) fn increment(&self, token: u64) {
        if let Some(counter) = self.stripe(token) {
            counter.fetch_add(1, Ordering::Release);
        }
    }

    /// Selects the stripe by the token's low bits, because concurrent merges cover adjacent token ranges and
    /// so share the high bits.
    fn stripe(&self, token: u64) -> Option<&AtomicU32> {
        self.0.get(token as usize % STRIPE_COUNT)
    }
}
