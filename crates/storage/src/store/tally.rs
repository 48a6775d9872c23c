//! Keeps the totals of chosen prefixes current, for quotas and scoped followers.
//!
//! Tallies are not stored. A new one starts at zero, and a *recount* adds its prefix's keys in key order while writes
//! continue. A transaction adjusts a tally only for the keys that the recount has passed, so no write counts twice.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use merkle::RangeDigest;
use model::{Hlc, Key, RESERVED_PREFIX};
use parking_lot::Mutex;

use super::key_order::KeyCursor;
use super::prefix_usage::{PrefixUsage, UsageCounter};
use super::txn::{EntryState, KeyChange, WriteTxn};
use super::{Seq, Store, StoreError, deleted_keys};
use crate::engine::Space;

const KEYS_PER_RECOUNT_STEP: usize = 128;

/// A handle for the totals of one prefix in one store. The store tracks the prefix for as long as a handle exists.
#[derive(Debug, Clone)]
pub struct Tally(Arc<SharedTally>);

#[derive(Debug)]
struct SharedTally {
    prefix: Box<[u8]>,
    /// The counted records change only under the store's write lock.
    count: Mutex<Count>,
    /// A step of the recount holds this lock, and takes the store's write lock inside it.
    cursor: Mutex<KeyCursor>,
}

#[derive(Debug)]
struct Count {
    totals: Totals,
    usage: UsageCounter,
    /// The last key that an incomplete recount has passed.
    counted_up_to: Option<Key>,
}

/// The totals of a prefix.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// The digest of the entries that are in the Merkle tree.
    pub digest: RangeDigest,
    /// Whether the recount has ended. Until then, the totals cover only the first keys.
    pub is_complete: bool,
    /// The replication log has no later change in the prefix.
    pub last_change: Seq,
}

impl Count {
    fn apply(&mut self, change: &KeyChange<'_>) {
        let (old, new) = (change.old_state, change.new_state);
        self.totals.digest = self.totals.digest.add(RangeDigest::delta(old.tree_digest(), new.tree_digest()));
        if !change.key.starts_with(RESERVED_PREFIX) {
            self.usage.remove(old.bytes(), change.live_until_ms.0);
            self.usage.add(new.bytes(), change.live_until_ms.1);
        }
    }
}

impl Tally {
    /// Returns the tracked prefix.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.0.prefix
    }

    /// Returns the totals as of the last transaction. The caller may hold the store's write lock.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.0.count.lock().totals
    }

    /// Like [`Self::totals`], for the usage at a Unix time. A time before the expiry horizon may count as that horizon.
    #[must_use]
    pub fn usage_at(&self, now_ms: u64) -> PrefixUsage {
        self.0.count.lock().usage.usage_at(now_ms)
    }

    /// Returns whether anything but the store has a handle.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The tallies of a store.
#[derive(Default)]
pub(super) struct Tallies(BTreeMap<Box<[u8]>, Tally>);

impl Tallies {
    /// Adds the changes of a transaction whose last write has the number `last_seq`.
    pub(super) fn record(&mut self, txn: &WriteTxn<'_>, last_seq: Seq, horizon: Hlc) {
        if self.0.is_empty() {
            return;
        }
        let mut has_unused = false;
        for change in &txn.changes {
            for (_, tally) in enclosing_prefixes(&self.0, change.key) {
                has_unused |= !tally.is_in_use();
                let mut count = tally.0.count.lock();
                count.usage.raise_horizon(horizon);
                if count.totals.is_complete
                    || count.counted_up_to.as_ref().is_some_and(|last| change.key <= last.as_bytes())
                {
                    count.apply(change);
                }
                if !txn.is_gc {
                    count.totals.last_change = last_seq;
                }
            }
        }
        if has_unused {
            self.remove_unused();
        }
    }

    fn remove_unused(&mut self) {
        self.0.retain(|_, tally| tally.is_in_use());
    }
}

/// Returns the entries of a map whose prefixes `key` starts with, the longest first.
pub fn enclosing_prefixes<'a, T>(
    map: &'a BTreeMap<Box<[u8]>, T>,
    key: &'a [u8],
) -> impl Iterator<Item = (&'a [u8], &'a T)> {
    // All remaining results are prefixes of this part of the key.
    let mut rest = Some(key);
    std::iter::from_fn(move || {
        loop {
            let part = rest?;
            let (prefix, value) =
                map.range::<[u8], _>((Bound::Unbounded, Bound::Included(part))).next_back()?;
            let common_len = prefix.iter().zip(part).take_while(|(a, b)| a == b).count();
            if common_len == prefix.len() {
                rest = prefix.split_last().map(|(_, shorter)| shorter);
                return Some((&**prefix, value));
            }
            rest = part.get(..common_len);
        }
    })
}

impl Store {
    /// Returns the tally of a prefix. If it is new, it is incomplete until [`Store::recount`] has finished.
    #[must_use]
    pub fn track(&self, prefix: &[u8]) -> Tally {
        let mut state = self.lock();
        if let Some(tally) = state.tallies.0.get(prefix) {
            return tally.clone();
        }
        state.tallies.remove_unused();
        let totals = Totals { last_change: self.last_assigned_seq(), ..Totals::default() };
        let count = Mutex::new(Count { totals, usage: UsageCounter::default(), counted_up_to: None });
        let cursor = Mutex::new(KeyCursor::new(prefix, None, None));
        let tally = Tally(Arc::new(SharedTally { prefix: prefix.into(), count, cursor }));
        state.tallies.0.insert(prefix.into(), tally.clone());
        tally
    }

    /// Does one bounded step of the recount of a tally from this store, and returns whether more work remains. The first
    /// recount of a run may also scan the headers of all records.
    ///
    /// # Errors
    /// Returns an error if the store has stopped or cannot be read.
    pub fn recount(&self, tally: &Tally) -> Result<bool, StoreError> {
        let mut cursor = tally.0.cursor.lock();
        if tally.totals().is_complete {
            return Ok(false);
        }
        if self.complete_deleted_keys()? {
            return Ok(true);
        }
        // The records are read before the lock is taken, so that writers do not wait for a cold disk.
        let step = self.plan_step(&mut cursor, KEYS_PER_RECOUNT_STEP)?;
        let mut prefetched = BTreeMap::new();
        for key in &step.expected_keys {
            let write_count = self.write_counters.get(key.token().0);
            prefetched.insert(key.clone(), (write_count, self.read_head_and_live_until(key)?));
        }
        let mut state = self.lock_if_open()?;
        let keys = self.stored_keys(&state, &step)?;
        let mut stale_rows = WriteTxn::for_gc(0);
        let mut additions = Vec::with_capacity(keys.len());
        for key in &keys {
            let head = match prefetched.get(key) {
                Some((write_count, head)) if *write_count == self.write_counters.get(key.token().0) => *head,
                _ => self.read_head_and_live_until(key)?,
            };
            match head {
                Some((head, live_until_ms)) => additions.push(KeyChange {
                    key: key.as_bytes(),
                    token: key.token().0,
                    old_state: EntryState::Absent,
                    new_state: head.state(key, &state.gc_cursor),
                    live_until_ms: (0, live_until_ms),
                    change_log_offset: None,
                }),
                None => {
                    stale_rows.delete_index_row(Space::Tombstones, deleted_keys::encode_row(key.as_bytes()))
                }
            }
        }
        let counted_up_to = cursor.advance(step, &keys);
        let is_complete = counted_up_to.is_none();
        if is_complete {
            // This releases the keys that the cursor has read ahead.
            *cursor = KeyCursor::new(&[], None, None);
        }
        let mut count = tally.0.count.lock();
        count.usage.raise_horizon(self.gc_bounds().horizon);
        additions.iter().for_each(|addition| count.apply(addition));
        (count.totals.is_complete, count.counted_up_to) = (is_complete, counted_up_to);
        drop(count);
        if self.has_write_capacity() {
            self.commit(&mut state, stale_rows)?;
        }
        Ok(!is_complete)
    }
}
