//! Reading many entries at once: a contiguous part of the token order, or keys that are known.

use std::ops::{Bound, ControlFlow};

use model::{Entry, Key};

use super::record;
use crate::engine::{Space, ValuePart};
use crate::store::{Store, StoreError};

/// An entry as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredEntry {
    /// Its digest, which the entry was verified with.
    pub digest: u128,
    /// The entry, a tombstone perhaps.
    pub entry: Entry,
}

/// Some entries that lie one behind the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangePage {
    /// Keys and whole entries, tombstones too, ascending by token, then key.
    pub rows: Vec<(Key, StoredEntry)>,
    /// Whether a bound ended the read before the range did. There may be nothing behind the last row all the same.
    pub has_more: bool,
}

impl Store {
    /// The entries with tokens in `first..=last` that lie behind `after` in token order, as they are now, each
    /// verified. The read ends with the entry that brings it to `bytes_max` bytes of keys and records or to
    /// `rows_max` rows (0 counts as 1): so it goes past `bytes_max` by one entry at most, and gives one entry if
    /// there is any. Goes on behind the last row while there is [`RangePage::has_more`].
    ///
    /// Nothing is locked. What is written meanwhile may or may not be seen; every other entry is given, once.
    /// Take [`Store::last_seq`] afterwards for the number of the last write that may have been seen.
    ///
    /// # Errors
    /// When an entry cannot be read or is damaged: the store has stopped.
    pub fn read_range(
        &self,
        after: Option<&Key>,
        first: u64,
        last: u64,
        bytes_max: usize,
        rows_max: usize,
    ) -> Result<RangePage, StoreError> {
        let mut page = RangePage { rows: Vec::new(), has_more: false };
        let after = after.map(|key| (key.token().0, key)).filter(|(token, _)| *token >= first);
        if first.max(after.map_or(0, |(token, _)| token)) > last {
            return Ok(page);
        }
        let after_key = after.map(|(token, key)| record::engine_key(token, key.as_bytes()));
        let first_key = record::token_lower_bound(first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(last, &mut buf);
        let (mut bytes, mut first_error) = (0, None);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            match self.decode_scanned_record(engine_key, value) {
                Ok(row) => page.rows.push(row),
                Err(error) => {
                    first_error = Some(error);
                    return ControlFlow::Break(());
                }
            }
            bytes += engine_key.len() + value.len();
            page.has_more = bytes >= bytes_max || page.rows.len() >= rows_max;
            if page.has_more { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let result = self.engine.range(Space::Entries, from, to, ValuePart::Full, &mut visit);
        result.map_err(|error| {
            self.stop(&format!("entries cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        first_error.map_or(Ok(page), Err)
    }

    /// The entries under these keys, in their order, none where there is none: as [`Store::get`], for each of them.
    /// Fastest where they ascend in token order. Ends with the entry that brings it to about `bytes_max` bytes, so
    /// that there may be fewer answers than keys, but at least one to the first.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn get_many(&self, keys: &[Key], bytes_max: usize) -> Result<Vec<Option<StoredEntry>>, StoreError> {
        let mut entries = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let loaded = self.read_record(key, &record::engine_key(key.token().0, key.as_bytes()))?;
            let stored = loaded.digest.map(|digest| StoredEntry { digest, entry: loaded.entry });
            bytes += stored.as_ref().map_or(0, |stored| stored.entry.estimated_size());
            entries.push(stored);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(entries)
    }

    /// The key of a record met in a scan. One that is not what was written stops the store.
    pub(super) fn decode_scanned_key(&self, engine_key: &[u8]) -> Result<Key, StoreError> {
        let key = record::decode_engine_key(engine_key).map(|(_, key)| key);
        key.map_err(|reason| self.stop_for_damage(&format!("a record is damaged: {reason}")))
    }

    /// A record met in a scan. One that is not what was written stops the store.
    pub(super) fn decode_scanned_record(
        &self,
        engine_key: &[u8],
        value: &[u8],
    ) -> Result<(Key, StoredEntry), StoreError> {
        let key = self.decode_scanned_key(engine_key)?;
        match record::decode(&key, value, &self.digest_key) {
            Ok((digest, entry)) => Ok((key, StoredEntry { digest, entry })),
            Err(reason) => {
                self.stop_for_damage(&format!("the record of {key} is damaged: {reason}"));
                Err(StoreError::Corrupt { key, reason })
            }
        }
    }
}
