//! Listing live keys in key order, either way, with the keys of a folder folded into one row.
//!
//! While a store is open the names are exactly the live keys: a section that makes a key live or ends that writes its
//! name, too, or lets it wait (`names`), and opening puts right what a crash has left. So a listing that shows no more than keys reads no record,
//! unless something has expired that is still in the store.

use std::ops::{Bound, ControlFlow};

use model::{Entry, Hlc, Key};

use super::record;
use crate::engine::{Batch, Space, ValuePart};
use crate::store::{Store, StoreError};

/// A page ends once its entries weigh this much, in bytes, however few they are: at least one is given.
pub const LIST_BYTES_MAX: usize = 8 << 20;
/// Names read from the engine at a time, at most.
const KEYS_PER_READ_MAX: usize = 1024;
/// The same, at least.
const KEYS_PER_READ_MIN: usize = 16;
/// The same, at most, where folders are folded: what lies behind the first keys of a folder is not needed.
const KEYS_PER_DELIMITED_READ_MAX: usize = 64;
/// A page ends once so many names were looked at, however few of them it shows.
const KEYS_SCANNED_PER_PAGE_MAX: usize = 64 << 10;

/// Which live keys are listed, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListingQuery {
    /// Only keys that begin with these bytes.
    pub prefix: Vec<u8>,
    /// Only keys at or after these bytes.
    pub start: Option<Vec<u8>>,
    /// Only keys before these bytes.
    pub end: Option<Vec<u8>>,
    /// From the last key to the first.
    pub reverse: bool,
    /// Keys in which these bytes follow somewhere behind the prefix are folded into one row, which ends with them. Empty:
    /// none are.
    pub delimiter: Vec<u8>,
    /// Whether entries are read. Keys alone cost much less.
    pub include_entries: bool,
    /// What has expired at this time is left out.
    pub now: Hlc,
    /// The cluster's own keys, in place of all others.
    pub reserved: bool,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingRow {
    /// A key, and where entries are read its own, with at least one sibling that has not expired.
    Key(Key, Option<Entry>),
    /// What a folder's keys begin with, as far as the delimiter and with it. There is at least one.
    CommonPrefix(Key),
}

/// Some rows, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListingPage {
    /// The rows.
    pub rows: Vec<ListingRow>,
    /// `None` at the end; else the [`ListingQuery::start`] of the next page, or its [`ListingQuery::end`] where the order is
    /// reversed.
    pub next: Option<Key>,
}

/// The part of a listing that is still to be read.
pub(crate) struct ListCursor<'a> {
    query: &'a ListingQuery,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// The folder that was given last.
    common_prefix: Option<Key>,
    /// The last key or folder that was passed, where the order is reversed.
    last_passed: Option<Key>,
}

impl Store {
    /// A page of a listing: at most `rows_max` rows (0 counts as 1) and about `bytes_max` bytes of entries. It may
    /// have fewer, or none, and all the same a next one. Keys written or deleted meanwhile may or may not be there; all
    /// others are. Nothing is locked.
    ///
    /// # Errors
    /// When names or an entry cannot be read: the store has stopped.
    pub fn list(
        &self,
        query: &ListingQuery,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ListingPage, StoreError> {
        let rows_max = rows_max.max(1);
        let keys_per_read =
            if query.delimiter.is_empty() { KEYS_PER_READ_MAX } else { KEYS_PER_DELIMITED_READ_MAX };
        let mut page = ListingPage { rows: Vec::new(), next: None };
        let mut cursor = ListCursor::new(query);
        let (mut bytes, mut scanned) = (0, 0);
        loop {
            let remaining = rows_max.saturating_sub(page.rows.len()).saturating_add(1);
            let keys = self.read_key_index(&cursor, remaining.clamp(KEYS_PER_READ_MIN, keys_per_read))?;
            let Some(last) = keys.last().cloned() else { return Ok(page) };
            let needs_entries = query.include_entries || self.may_have_hidden_keys(query.now)?;
            for key in keys {
                if cursor.is_in_last_prefix(&key) || key.is_reserved() != query.reserved {
                    continue;
                }
                scanned += 1;
                let scan_limit_reached = scanned > KEYS_SCANNED_PER_PAGE_MAX;
                let entry = if needs_entries { self.visible_entry(&key, query.now)? } else { None };
                if needs_entries && entry.is_none() && !scan_limit_reached {
                    cursor.mark_passed(&key);
                    continue;
                }
                if scan_limit_reached || page.rows.len() == rows_max || bytes >= bytes_max {
                    page.next = Some(cursor.continuation_key(key));
                    return Ok(page);
                }
                bytes += entry.as_ref().map_or(0, |entry| entry.estimated_size() + key.as_bytes().len());
                page.rows.push(cursor.emit_row(key, entry.filter(|_| query.include_entries)));
            }
            if !cursor.advance_past(&last) {
                return Ok(page);
            }
        }
    }

    /// Whether a name may stand for a key that is not to be shown.
    fn may_have_hidden_keys(&self, now: Hlc) -> Result<bool, StoreError> {
        // A store that has stopped may have written the name alone.
        if self.stop_reason().is_some() {
            return Ok(true);
        }
        Ok(!self.read_index_rows(Space::Expiry, Bound::Unbounded, now, 1)?.is_empty())
    }

    /// A live key's entry, unless all of it has expired.
    fn visible_entry(&self, key: &Key, now: Hlc) -> Result<Option<Entry>, StoreError> {
        let Some(entry) = self.get(key)?.filter(|entry| !entry.siblings().is_empty()) else {
            self.remove_stale_index_key(key);
            return Ok(None);
        };
        Ok(entry.siblings().iter().any(|sibling| !sibling.expiry().is_expired_at(now)).then_some(entry))
    }

    /// The next names, in the order of the listing.
    fn read_key_index(&self, cursor: &ListCursor<'_>, limit: usize) -> Result<Vec<Key>, StoreError> {
        let (from, to) = (cursor.from.as_ref().map(Vec::as_slice), cursor.to.as_ref().map(Vec::as_slice));
        let deferred = self.deferred_index_keys.range(from, to, cursor.query.reverse, limit);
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
        let result = if cursor.query.reverse {
            self.engine.range_keys_rev(Space::KeyIndex, from, to, &mut collect)
        } else {
            self.engine.range(Space::KeyIndex, from, to, ValuePart::Prefix(0), &mut |index_key, _| {
                collect(index_key)
            })
        };
        result.map_err(|error| {
            self.stop(&format!("names cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        if let Some(error) = first_error {
            return Err(self.stop_for_damage(&format!("a name is damaged: {error}")));
        }
        if !deferred.is_empty() {
            keys.extend(deferred);
            keys.sort_by(|a, b| if cursor.query.reverse { b.cmp(a) } else { a.cmp(b) });
            keys.dedup();
            keys.truncate(limit);
        }
        Ok(keys)
    }

    /// A name without a live key is removed when met; if that cannot be done now, it stays harmless.
    fn remove_stale_index_key(&self, key: &Key) {
        let Ok(_state) = self.lock_if_open() else { return };
        // Whoever reads does not wait until the disk has kept up.
        if !self.has_write_capacity() {
            return;
        }
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        if self.read_record(key, &engine_key).is_ok_and(|loaded| loaded.entry.siblings().is_empty()) {
            let mut batch = Batch::new();
            batch.remove(Space::KeyIndex, key.as_bytes());
            let _result = self.apply(&batch);
        }
    }
}

impl<'a> ListCursor<'a> {
    fn new(query: &'a ListingQuery) -> ListCursor<'a> {
        let start = query.start.as_ref().map_or(&query.prefix, |start| start.max(&query.prefix));
        let prefix_end = prefix_successor(&query.prefix);
        let end = match (&query.end, prefix_end) {
            (Some(end), Some(prefix_end)) => Some(prefix_end.min(end.clone())),
            (end, prefix_end) => prefix_end.or_else(|| end.clone()),
        };
        ListCursor {
            query,
            from: Bound::Included(start.clone()),
            to: end.map_or(Bound::Unbounded, Bound::Excluded),
            common_prefix: None,
            last_passed: None,
        }
    }

    fn is_in_last_prefix(&self, key: &Key) -> bool {
        self.common_prefix.as_ref().is_some_and(|common_prefix| has_prefix(key, common_prefix))
    }

    fn mark_passed(&mut self, key: &Key) {
        if self.query.reverse {
            self.last_passed = Some(key.clone());
        }
    }

    /// The row that a key comes to, which is passed with it.
    fn emit_row(&mut self, key: Key, entry: Option<Entry>) -> ListingRow {
        match common_prefix_of(&key, self.query) {
            None => {
                self.mark_passed(&key);
                ListingRow::Key(key, entry)
            }
            Some(common_prefix) => {
                self.mark_passed(&common_prefix);
                self.common_prefix = Some(common_prefix.clone());
                ListingRow::CommonPrefix(common_prefix)
            }
        }
    }

    /// Where the next page begins, if this key is the first that may be on it.
    fn continuation_key(&self, key: Key) -> Key {
        if self.query.reverse { self.last_passed.clone().unwrap_or(key) } else { key }
    }

    /// Leaves what was read behind, and with it what is left of a folder. False when nothing can follow.
    fn advance_past(&mut self, last: &Key) -> bool {
        let common_prefix = self
            .common_prefix
            .as_ref()
            .filter(|common_prefix| has_prefix(last, common_prefix))
            .map(Key::as_bytes);
        match (self.query.reverse, common_prefix) {
            (false, None) => self.from = Bound::Excluded(last.as_bytes().to_vec()),
            (false, Some(common_prefix)) => match prefix_successor(common_prefix) {
                Some(next) => self.from = Bound::Included(next),
                None => return false,
            },
            (true, common_prefix) => {
                self.to = Bound::Excluded(common_prefix.unwrap_or(last.as_bytes()).to_vec())
            }
        }
        true
    }
}

fn has_prefix(key: &Key, prefix: &Key) -> bool {
    key.as_bytes().starts_with(prefix.as_bytes())
}

/// What of a key is a folder's: all up to the first delimiter behind the prefix, and that.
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

/// The first bytes behind all that begin with these; none where there are none.
fn prefix_successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let last_index = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut next = prefix.get(..=last_index)?.to_vec();
    *next.last_mut()? += 1;
    Some(next)
}
