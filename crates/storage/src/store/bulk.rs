//! Bulk reads of entries, either for a range of tokens (key hash positions) or for a list of keys. A *record*
//! is an entry's encoding on disk, and is stored under an *engine key*: the token followed by the key.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use model::{Entry, Key};

use super::{deleted_keys, record, txn};
use crate::engine::{Space, ValuePart};
use crate::store::{Store, StoreError, may_be_large};

/// A scan for a list of keys ends once it has passed more than this many records for each of them. Point reads are
/// faster from then on.
const SCANNED_RECORDS_PER_KEY_MAX: usize = 6;
/// Fewer keys are not worth a scan. A scan also allows for this many more keys than it has passed, because the gaps
/// between keys vary.
const SCANNED_KEYS_MIN: usize = 8;

/// A verified entry and its digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredEntry {
    /// The keyed hash of the key and the entry, against which the entry was verified.
    pub digest: u128,
    /// The entry, which may be a tombstone.
    pub entry: Entry,
}

/// One page of consecutive entries from a token range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangePage {
    /// The keys and their entries, including tombstones, sorted by token and then by key.
    pub rows: Vec<(Key, StoredEntry)>,
    /// Whether the read stopped at a limit instead of the end of the range. The next page may still be empty.
    pub has_more: bool,
}

impl Store {
    /// Reads and verifies the current entries whose tokens are in `first_token..=last_token`, starting after
    /// the key `after`.
    ///
    /// The page ends as soon as it has `bytes_max` bytes of keys and records, or `rows_max` rows. It may
    /// therefore exceed `bytes_max` by one entry. It has at least one row unless no entries remain, even if a
    /// limit is 0. While [`RangePage::has_more`] is set, pass the last key as `after` to continue.
    ///
    /// The read takes no lock. Concurrent writes may or may not be visible. Entries that do not change are
    /// returned exactly once. Call [`Store::last_seq`] afterwards to get a sequence number that covers
    /// everything that was read.
    ///
    /// # Errors
    /// Returns an error if an entry is unreadable or damaged. The store then stops, which means that it
    /// rejects all further writes.
    pub fn read_range(
        &self,
        after: Option<&Key>,
        first_token: u64,
        last_token: u64,
        bytes_max: usize,
        rows_max: usize,
    ) -> Result<RangePage, StoreError> {
        let mut page = RangePage { rows: Vec::new(), has_more: false };
        let after = after.map(|key| (key.token().0, key)).filter(|(token, _)| *token >= first_token);
        if first_token.max(after.map_or(0, |(token, _)| token)) > last_token {
            return Ok(page);
        }
        let after_engine_key = after.map(|(token, key)| record::engine_key(token, key.as_bytes()));
        let first_engine_key = record::token_lower_bound(first_token);
        let from =
            after_engine_key.as_deref().map_or(Bound::Included(&first_engine_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(last_token, &mut buf);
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
        result.map_err(|error| self.fail_read("entries cannot be read", error))?;
        first_error.map_or(Ok(page), Err)
    }

    /// Looks up each key as [`Store::get`] does, and returns the results in the same order. This is fastest
    /// if the keys are sorted by token.
    ///
    /// The read ends as soon as the results total about `bytes_max` bytes, so there may be fewer results than
    /// keys. The first key always has a result.
    ///
    /// # Errors
    /// See [`Store::get`].
    pub fn get_many(&self, keys: &[Key], bytes_max: usize) -> Result<Vec<Option<StoredEntry>>, StoreError> {
        let engine_keys: Vec<_> =
            keys.iter().map(|key| record::engine_key(key.token().0, key.as_bytes())).collect();
        let engine_keys: Vec<&[u8]> = engine_keys.iter().map(|engine_key| &**engine_key).collect();
        let ascending_keys = engine_keys.chunk_by(|a, b| a < b).next().unwrap_or_default();
        let mut scanned = self.scan_sorted_keys(ascending_keys, bytes_max)?.into_iter();
        let (mut entries, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for (key, engine_key) in keys.iter().zip(&engine_keys) {
            let loaded = match scanned.next().filter(|head| !head.as_deref().is_some_and(may_be_large)) {
                Some(record) => self.verify_record(key, Ok(record))?,
                None => self.read_record(key, engine_key)?,
            };
            let stored = loaded.digest.map(|digest| StoredEntry { digest, entry: loaded.entry });
            bytes += stored.as_ref().map_or(0, |stored| stored.entry.estimated_size());
            entries.push(stored);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(entries)
    }

    /// Returns the first `limit` keys, in key order, that match `filter` and have a tombstone above the watermark. Other
    /// members may lack those tombstones. The result may include keys that no longer have one.
    ///
    /// Tombstones are indexed by time, so this reads the index rows of all that are above the watermark.
    ///
    /// # Errors
    /// Returns an error, and stops the store, if the index cannot be read.
    pub fn recently_deleted_keys(
        &self,
        limit: usize,
        filter: impl Fn(&Key) -> bool,
    ) -> Result<Vec<Key>, StoreError> {
        let Some(first_time) = self.gc_bounds().watermark.next() else { return Ok(Vec::new()) };
        let (first_row, mut keys) = (txn::encode_index_row(first_time, &[]), BTreeSet::new());
        let mut visit = |row: &[u8], _: &[u8]| {
            let decoded = txn::decode_index_row(row).and_then(|(_, key)| record::decode_engine_key(key).ok());
            keys.extend(decoded.map(|(_, key)| key).filter(&filter));
            if keys.len() > limit {
                keys.pop_last();
            }
            ControlFlow::Continue(())
        };
        let (from, to) = (Bound::Included(&*first_row), Bound::Excluded(&deleted_keys::ROW_PREFIX[..]));
        let result = self.engine.range(Space::Tombstones, from, to, ValuePart::Prefix(0), &mut visit);
        result.map_err(|error| self.fail_read("an index cannot be read", error))?;
        Ok(keys.into_iter().collect())
    }

    /// Looks up strictly ascending engine keys with one range scan, and returns the results for a prefix of them.
    /// The scan ends if the keys are too far apart, or once it has found `bytes_max` bytes. The records are not
    /// verified, and a large one may be truncated (see [`ValuePart::InlineOrPrefix`]).
    pub(super) fn scan_sorted_keys(
        &self,
        engine_keys: &[&[u8]],
        bytes_max: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let ([first, .., last], SCANNED_KEYS_MIN..) = (engine_keys, engine_keys.len()) else {
            return Ok(Vec::new());
        };
        let mut records = Vec::with_capacity(engine_keys.len());
        let (mut scanned_count, mut bytes, mut is_complete) = (0, 0, true);
        let mut visit = |stored_key: &[u8], record: &[u8]| {
            while let Some(wanted) = engine_keys.get(records.len()).filter(|wanted| **wanted <= stored_key) {
                let is_match = *wanted == stored_key;
                bytes += if is_match { record.len() } else { 0 };
                records.push(is_match.then(|| Bytes::copy_from_slice(record)));
            }
            scanned_count += 1;
            is_complete = bytes < bytes_max
                && scanned_count <= (records.len() + SCANNED_KEYS_MIN) * SCANNED_RECORDS_PER_KEY_MAX;
            if is_complete { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let (from, to) = (Bound::Included(*first), Bound::Included(*last));
        let result = self.engine.range(Space::Entries, from, to, ValuePart::InlineOrPrefix, &mut visit);
        result.map_err(|error| self.fail_read("entries cannot be read", error))?;
        if is_complete {
            records.resize(engine_keys.len(), None);
        }
        Ok(records)
    }

    /// Decodes an engine key from a scan. A damaged key stops the store.
    pub(super) fn decode_scanned_key(&self, engine_key: &[u8]) -> Result<Key, StoreError> {
        let key = record::decode_engine_key(engine_key).map(|(_, key)| key);
        key.map_err(|reason| self.stop_for_damage(&format!("a record is damaged: {reason}")))
    }

    /// Decodes and verifies a record from a scan. A damaged record stops the store.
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
