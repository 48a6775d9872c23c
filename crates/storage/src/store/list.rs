//! Lists live keys in ascending or descending order, optionally grouping them by common prefix, as S3 does.
//!
//! The key index is the ordered index of live keys (keys that have a value). When a repair delivers many
//! entries, the store buffers the new index keys in memory, as *deferred* keys.
//!
//! While the store is open, the index and the deferred keys together contain exactly the live keys. Every
//! transaction updates them, and opening the store repairs the index after a crash. A keys-only listing
//! therefore reads only the records of keys that may have expired (see `expired_keys`).

use std::ops::{Bound, ControlFlow};

use model::{Entry, Hlc, Key, TtlAdoption};

use super::expired_keys::{ExpiredKeys, FIRST_READ_KEYS_MAX};
use super::record;
use crate::engine::{Batch, Space, ValuePart};
use crate::store::{Store, StoreError};

/// The size limit for the entries of a page, in bytes. The first entry is always returned.
pub const LIST_BYTES_MAX: usize = 8 << 20;
/// The maximum number of keys per read of the key index.
const KEYS_PER_READ_MAX: usize = 1024;
/// The minimum number of keys per read of the key index.
const KEYS_PER_READ_MIN: usize = 16;
/// The maximum number of keys per read if the query has a delimiter. It is lower because only the first key
/// of each common prefix is needed.
const KEYS_PER_DELIMITED_READ_MAX: usize = 64;
/// A page ends after this many keys have been scanned, even if it contains few rows.
const KEYS_SCANNED_PER_PAGE_MAX: usize = 64 << 10;

/// The filters and options of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListingQuery {
    /// Lists only keys that start with this prefix.
    pub prefix: Vec<u8>,
    /// The inclusive lower bound of the listed keys.
    pub start: Option<Vec<u8>>,
    /// The exclusive upper bound of the listed keys.
    pub end: Option<Vec<u8>>,
    /// Whether to list in descending key order.
    pub reverse: bool,
    /// Keys that contain this delimiter after the prefix are grouped into one row per common prefix. An empty
    /// delimiter disables grouping.
    pub delimiter: Vec<u8>,
    /// Whether to return the entries with the keys. Listing only keys is much cheaper.
    pub include_entries: bool,
    /// Whether to keep the large entries in memory, for a caller that is about to change them.
    pub caches_entries: bool,
    /// The current time. Keys whose values have all expired at their [`Store::read_time`] are omitted.
    pub now: Hlc,
    /// Whether to list the cluster's reserved keys instead of user keys. Reserved keys store internal data,
    /// such as access tokens.
    pub list_reserved_keys: bool,
    /// Whether to ignore the retained entries of the catalogue, which are not part of the root.
    pub skip_retained: bool,
}

impl ListingQuery {
    /// Returns the inclusive lower bound and the exclusive upper bound of the listed keys.
    pub(super) fn bounds(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let start = self.start.as_ref().map_or(&self.prefix, |start| start.max(&self.prefix));
        let end = match (&self.end, prefix_successor(&self.prefix)) {
            (Some(end), Some(prefix_end)) => Some(prefix_end.min(end.clone())),
            (end, prefix_end) => prefix_end.or_else(|| end.clone()),
        };
        (start.clone(), end)
    }
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingRow {
    /// A key with at least one unexpired sibling, and its entry if the query includes entries.
    Key(Key, Option<Entry>),
    /// The common prefix of one or more keys, up to and including the delimiter.
    CommonPrefix(Key),
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListingPage {
    /// The rows, in listing order.
    pub rows: Vec<ListingRow>,
    /// The [`ListingQuery::start`] of the next page, or its [`ListingQuery::end`] in a reverse listing.
    /// `None` on the last page.
    pub next: Option<Key>,
}

/// The key range that a listing has yet to read.
pub(crate) struct ListCursor<'a> {
    query: &'a ListingQuery,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// The most recently returned common prefix.
    last_common_prefix: Option<Key>,
    /// In a reverse listing, the last key or common prefix that was returned or skipped.
    last_visited: Option<Key>,
}

impl Store {
    /// Returns one page of a listing, with at most `rows_max` rows and about `bytes_max` bytes of entries. A
    /// `rows_max` of 0 is treated as 1. A page may be short or even empty and still have a next page.
    ///
    /// The listing does not hold the write lock. Keys that are written or deleted concurrently may or may not
    /// appear. All other matching keys appear.
    ///
    /// # Errors
    /// Returns an error if the key index or an entry cannot be read. The store then stops: it rejects all
    /// further writes.
    pub fn list(
        &self,
        query: &ListingQuery,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ListingPage, StoreError> {
        self.list_reserving(query, rows_max, bytes_max, &mut |_| true)
    }

    /// Like [`Store::list`], but calls `reserve` with the total size of the page whenever the page is about to grow.
    ///
    /// # Errors
    /// Also returns [`StoreError::MemoryRefused`] if `reserve` returns false.
    pub fn list_reserving(
        &self,
        query: &ListingQuery,
        rows_max: usize,
        bytes_max: usize,
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<ListingPage, StoreError> {
        let mut rows = Vec::new();
        let next = self.visit_listing(query, rows_max, bytes_max, reserve, &mut |row| rows.push(row))?;
        Ok(ListingPage { rows, next })
    }

    /// Like [`Store::list_reserving`], but passes each row to `visit` as soon as it is verified, and returns
    /// [`ListingPage::next`].
    ///
    /// # Errors
    /// See [`Store::list_reserving`]. The rows that were visited before an error are not a complete page.
    pub fn visit_listing(
        &self,
        query: &ListingQuery,
        rows_max: usize,
        bytes_max: usize,
        reserve: &mut dyn FnMut(usize) -> bool,
        visit: &mut dyn FnMut(ListingRow),
    ) -> Result<Option<Key>, StoreError> {
        let rows_max = rows_max.max(1);
        // The estimate assumes that the remaining rows resemble the earlier ones.
        let refusal = |row_count: usize, needed_bytes: usize| {
            let row_bytes = needed_bytes.div_ceil(row_count + 1);
            let page_bytes = row_bytes.saturating_mul(rows_max).min(bytes_max.saturating_add(row_bytes));
            StoreError::MemoryRefused { bytes: page_bytes.max(needed_bytes) }
        };
        let mut keys_per_read = FIRST_READ_KEYS_MAX;
        let mut cursor = ListCursor::new(query);
        let (mut row_count, mut bytes, mut held_bytes, mut scanned_keys) = (0, 0, 0, 0);
        loop {
            // One extra key shows whether there is a next page.
            let keys_needed = rows_max.saturating_sub(row_count).saturating_add(1);
            let keys_max = keys_needed.clamp(KEYS_PER_READ_MIN, keys_per_read);
            let (keys, expired) = self.read_key_index(&cursor, keys_max)?;
            let Some(last_key) = keys.last().cloned() else { return Ok(None) };
            let is_last_read = keys.len() < keys_max;
            for key in keys {
                if cursor.is_under_last_common_prefix(&key) || key.is_reserved() != query.list_reserved_keys {
                    continue;
                }
                // Reading one more entry, only to learn whether it has expired, could double the cost of the page.
                if bytes > 0 && bytes >= bytes_max {
                    return Ok(Some(cursor.continuation_key(key)));
                }
                scanned_keys += 1;
                let scan_limit_reached = scanned_keys > KEYS_SCANNED_PER_PAGE_MAX;
                let mut reserve_record =
                    |record_bytes: usize| reserve(record_bytes.saturating_add(held_bytes));
                let found = if query.include_entries {
                    self.unexpired_entry(&key, query, &mut reserve_record)
                        .map(|entry| (entry.is_some(), entry))
                } else {
                    self.has_unexpired_value(&key, &expired, query, &mut reserve_record)
                        .map(|has_value| (has_value, None))
                };
                let (has_value, entry) = match found {
                    Err(StoreError::MemoryRefused { bytes }) => {
                        return Err(refusal(row_count, bytes.saturating_add(held_bytes)));
                    }
                    found => found?,
                };
                if !has_value && !scan_limit_reached {
                    cursor.mark_visited(&key);
                    continue;
                }
                if scan_limit_reached || row_count == rows_max {
                    return Ok(Some(cursor.continuation_key(key)));
                }
                bytes += entry.as_ref().map_or(0, |entry| entry.estimated_size() + key.as_bytes().len());
                held_bytes += size_of::<ListingRow>()
                    + key.as_bytes().len()
                    + entry.as_ref().map_or(0, Entry::estimated_size);
                if !reserve(held_bytes) {
                    return Err(refusal(row_count, held_bytes));
                }
                visit(cursor.emit_row(key, entry));
                row_count += 1;
            }
            if is_last_read || !cursor.advance_past(&last_key) {
                return Ok(None);
            }
            keys_per_read =
                if query.delimiter.is_empty() { KEYS_PER_READ_MAX } else { KEYS_PER_DELIMITED_READ_MAX };
        }
    }

    /// Returns the key's entry if it has an unexpired sibling.
    pub(super) fn unexpired_entry(
        &self,
        key: &Key,
        query: &ListingQuery,
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Entry>, StoreError> {
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        let time = self.read_time(key, query.now);
        let mut read = || {
            let loaded = self.read_reserving(key, &engine_key, reserve)?;
            if query.caches_entries
                && let Some(digest) = loaded.digest
            {
                self.entry_cache.insert(key.token().0, digest, &loaded.entry);
            }
            Ok(Some(loaded.entry))
        };
        let entry = if query.skip_retained { read()? } else { self.retained_or(key, read)? };
        let Some(entry) = entry.filter(Entry::is_live) else {
            self.remove_stale_index_key(key);
            return Ok(None);
        };
        Ok((entry.value_count_at(time, TtlAdoption::default()) > 0).then_some(entry))
    }

    /// Reads the next `limit` keys in listing order, from the stored index, the deferred keys and the retained keys. Unless the
    /// listing includes their entries, also returns which of them may have expired.
    fn read_key_index(
        &self,
        cursor: &ListCursor<'_>,
        limit: usize,
    ) -> Result<(Vec<Key>, ExpiredKeys), StoreError> {
        let range = (cursor.from.as_ref().map(Vec::as_slice), cursor.to.as_ref().map(Vec::as_slice));
        let retained_limit = if cursor.query.skip_retained { 0 } else { limit };
        let read = || self.read_index_keys(range, cursor.query.reverse, limit, retained_limit);
        if cursor.query.include_entries {
            return Ok((self.read_with_retained(read)?, ExpiredKeys::default()));
        }
        // A listing with a delimiter may examine only the first key.
        let examined_count = if cursor.query.delimiter.is_empty() { limit } else { 1 };
        self.read_with_expired_keys(range, cursor.query.now, examined_count, read)
    }

    /// Reads the first `limit` live keys between the bounds, or the last if `reverse` is set. At most `retained_limit` of
    /// them are retained keys.
    pub(super) fn read_index_keys(
        &self,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        reverse: bool,
        limit: usize,
        retained_limit: usize,
    ) -> Result<Vec<Key>, StoreError> {
        let retained_keys = || self.retained_keys((from, to), reverse, retained_limit);
        let mut in_memory = retained_keys();
        in_memory.extend(self.deferred_index_keys.range(from, to, reverse, limit));
        let mut keys = Vec::with_capacity(limit);
        let mut first_error = None;
        let mut collect = |index_key: &[u8]| {
            match Key::new(index_key.to_vec()) {
                Ok(key) => keys.push(key),
                Err(error) => first_error = Some(error),
            }
            if keys.len() < limit && first_error.is_none() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let result = if reverse {
            self.engine.range_keys_rev(Space::KeyIndex, from, to, &mut collect)
        } else {
            self.engine.range(Space::KeyIndex, from, to, ValuePart::Prefix(0), &mut |index_key, _| {
                collect(index_key)
            })
        };
        result.map_err(|error| self.fail_read("the key index cannot be read", error))?;
        if let Some(error) = first_error {
            return Err(self.stop_for_damage(&format!("a key index row is damaged: {error}")));
        }
        in_memory.extend(retained_keys());
        if !in_memory.is_empty() {
            keys.extend(in_memory);
            keys.sort_by(|a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
            keys.dedup();
            keys.truncate(limit);
        }
        Ok(keys)
    }

    /// Removes an index row whose key is not live. This is best effort, because a stale row is harmless.
    fn remove_stale_index_key(&self, key: &Key) {
        let Ok(_state) = self.lock_if_open() else { return };
        // A read must not block on write backpressure.
        if !self.has_write_capacity() {
            return;
        }
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        // Usually the key was deleted after the listing had read the index.
        if self.engine.get(Space::KeyIndex, key.as_bytes()).is_ok_and(|row| row.is_some())
            && self.read_record(key, &engine_key).is_ok_and(|loaded| !loaded.entry.is_live())
        {
            let mut batch = Batch::new();
            batch.remove(Space::KeyIndex, key.as_bytes());
            let _result = self.apply(&batch);
            self.key_counts.clear();
        }
    }
}

impl<'a> ListCursor<'a> {
    fn new(query: &'a ListingQuery) -> ListCursor<'a> {
        let (start, end) = query.bounds();
        ListCursor {
            query,
            from: Bound::Included(start),
            to: end.map_or(Bound::Unbounded, Bound::Excluded),
            last_common_prefix: None,
            last_visited: None,
        }
    }

    fn is_under_last_common_prefix(&self, key: &Key) -> bool {
        self.last_common_prefix.as_ref().is_some_and(|common_prefix| has_prefix(key, common_prefix))
    }

    fn mark_visited(&mut self, key: &Key) {
        if self.query.reverse {
            self.last_visited = Some(key.clone());
        }
    }

    /// Converts a key into its row, and marks it as visited.
    fn emit_row(&mut self, key: Key, entry: Option<Entry>) -> ListingRow {
        match common_prefix_of(&key, self.query) {
            None => {
                self.mark_visited(&key);
                ListingRow::Key(key, entry)
            }
            Some(common_prefix) => {
                self.mark_visited(&common_prefix);
                self.last_common_prefix = Some(common_prefix.clone());
                ListingRow::CommonPrefix(common_prefix)
            }
        }
    }

    /// Returns the key at which the next page resumes. `key` is the first key that this page does not
    /// include. A reverse listing resumes at an exclusive bound, so in that case the result is the last
    /// visited key instead.
    fn continuation_key(&self, key: Key) -> Key {
        if self.query.reverse { self.last_visited.clone().unwrap_or(key) } else { key }
    }

    /// Moves the cursor past `last_key`. If `last_key` starts with the most recently returned common prefix,
    /// also skips all other keys with that prefix. Returns false if no key can follow.
    fn advance_past(&mut self, last_key: &Key) -> bool {
        let common_prefix = self
            .last_common_prefix
            .as_ref()
            .filter(|common_prefix| has_prefix(last_key, common_prefix))
            .map(Key::as_bytes);
        match (self.query.reverse, common_prefix) {
            (false, None) => self.from = Bound::Excluded(last_key.as_bytes().to_vec()),
            (false, Some(common_prefix)) => match prefix_successor(common_prefix) {
                Some(next) => self.from = Bound::Included(next),
                None => return false,
            },
            (true, common_prefix) => {
                self.to = Bound::Excluded(common_prefix.unwrap_or(last_key.as_bytes()).to_vec())
            }
        }
        true
    }
}

fn has_prefix(key: &Key, prefix: &Key) -> bool {
    key.as_bytes().starts_with(prefix.as_bytes())
}

/// Returns the part of `key` up to and including the first delimiter after the query's prefix, if there is
/// one.
fn common_prefix_of(key: &Key, query: &ListingQuery) -> Option<Key> {
    let delimiter = query.delimiter.as_slice();
    if delimiter.is_empty() {
        return None;
    }
    let suffix = key.as_bytes().get(query.prefix.len()..)?;
    let offset = suffix.windows(delimiter.len()).position(|window| window == delimiter)?;
    let common_prefix = key.as_bytes().get(..query.prefix.len() + offset + delimiter.len())?;
    Key::new(common_prefix.to_vec()).ok()
}

/// Returns the smallest byte string that is greater than every string with this prefix, or `None` if there is
/// none.
pub(super) fn prefix_successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let last_index = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut next = prefix.get(..=last_index)?.to_vec();
    *next.last_mut()? += 1;
    Some(next)
}
