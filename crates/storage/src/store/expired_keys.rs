//! Tells which live keys readers must not see, without reading the records of the others.
//!
//! A key stays live until its expired values are removed. Until then, its row in the expiry index is due.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow, RangeBounds};

use model::{Hlc, Key};

use super::{ListingQuery, Store, StoreError, record, txn};
use crate::engine::{KeyRange, Space, ValuePart};

/// A search reads at most this many rows for each key that its caller examines. Reading their records is cheaper than more rows.
const ROWS_PER_KEY_MAX: usize = 4;
/// A reader that cannot know the size of its range first looks for this many keys, so that a small range needs few rows.
pub(super) const FIRST_READ_KEYS_MAX: usize = 64;

/// The keys of a range that may have no value for readers.
#[derive(Debug, Default)]
pub(super) struct ExpiredKeys {
    pub(super) keys: BTreeSet<Vec<u8>>,
    /// Whether any other key may be affected too.
    pub(super) is_incomplete: bool,
}

impl ExpiredKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_incomplete
    }
}

impl Store {
    /// Runs `read`, which finds live keys in `range`, and also returns which of them may have expired at `now`. The caller expects
    /// to examine `key_count` of them.
    pub(super) fn read_with_expired_keys<T>(
        &self,
        range: KeyRange<'_>,
        now: Hlc,
        key_count: usize,
        read: impl FnMut() -> Result<T, StoreError>,
    ) -> Result<(T, ExpiredKeys), StoreError> {
        // An expired value may be removed or may arrive during the read.
        let mut expired = ExpiredKeys::default();
        self.add_expired_keys(&mut expired, range, now, key_count)?;
        let result = self.read_with_retained(read)?;
        self.add_expired_keys(&mut expired, range, now, key_count)?;
        Ok((result, expired))
    }

    /// Adds the keys in `range` whose rows are due at `now`.
    pub(super) fn add_expired_keys(
        &self,
        expired: &mut ExpiredKeys,
        range: KeyRange<'_>,
        now: Hlc,
        key_count: usize,
    ) -> Result<(), StoreError> {
        // If the store stopped in the middle of a write, an index row may exist without its record.
        expired.is_incomplete |= self.stop_reason().is_some() || self.has_retained_entries();
        if expired.is_incomplete {
            return Ok(());
        }
        let mut remaining_rows = key_count * ROWS_PER_KEY_MAX;
        let mut visit = |row: &[u8], _: &[u8]| {
            let decoded = txn::decode_index_row(row).and_then(|(_, key)| record::split_engine_key(key));
            let Some((_, key)) = decoded.filter(|_| remaining_rows > 0) else {
                expired.is_incomplete = true;
                return ControlFlow::Break(());
            };
            if RangeBounds::<[u8]>::contains(&range, key) {
                expired.keys.insert(key.to_vec());
            }
            remaining_rows -= 1;
            ControlFlow::Continue(())
        };
        let end = now.next().map(|next| txn::encode_index_row(next, &[]));
        let to = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let result = self.engine.range(Space::Expiry, Bound::Unbounded, to, ValuePart::Prefix(0), &mut visit);
        result.map_err(|error| self.fail_read("an index cannot be read", error))
    }

    /// Returns whether a key that was found to be live has a value for readers. `reserve` is as in [`Store::get_reserving`].
    pub(super) fn has_unexpired_value(
        &self,
        key: &Key,
        expired: &ExpiredKeys,
        query: &ListingQuery,
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, StoreError> {
        if !expired.is_incomplete && !expired.keys.contains(key.as_bytes()) {
            return Ok(true);
        }
        let head = self.read_record_head(&record::engine_key(key.token().0, key.as_bytes()));
        let head = head.map_err(|error| self.fail_record_read(key, error))?;
        // A stopped store may know that this header is damaged.
        if let Some(expiry) = head.as_deref().and_then(record::last_expiry)
            && !self.has_found_damage()
        {
            let has_value = !expiry.is_expired_at(self.read_time(key, query.now));
            // A retained entry can take the place of an expired record.
            if has_value || !self.has_retained_entries() {
                return Ok(has_value);
            }
        }
        Ok(self.unexpired_entry(key, query, reserve)?.is_some())
    }
}
