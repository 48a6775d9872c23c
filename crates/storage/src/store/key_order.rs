//! Reads the sizes and digests of a prefix's records in key order, without reading large values.

use std::ops::Bound;

use model::Key;

use super::list::prefix_successor;
use super::record::{self, RecordHeader};
use super::txn::EntryState;
use super::{GcCursor, Store, StoreError, StoreState, deleted_keys};
use crate::engine::{INLINE_PREFIX_BYTES, Space};

/// The keys of a prefix that follow one key, up to and including another.
#[derive(Debug, Clone, Copy)]
pub struct KeyRange<'a> {
    /// The prefix of all keys in the range.
    pub prefix: &'a [u8],
    /// `None` starts the range at the first key of the prefix.
    pub after: Option<&'a Key>,
    /// `None` ends the range at the last key of the prefix.
    pub last: Option<&'a Key>,
}

/// The digests of the first keys of a [`KeyRange`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDigests {
    /// The entries that are in the Merkle tree, in key order.
    pub rows: Vec<(Key, u128)>,
    /// The last key that was examined, unless the range has ended.
    pub resume_after: Option<Key>,
    /// The number of keys that were examined.
    pub examined_count: usize,
}

/// The header and the size of a record, which have not been verified.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordHead {
    pub(super) header: RecordHeader,
    record_len: usize,
}

impl RecordHead {
    pub(super) fn state(self, key: &Key, gc_cursor: &GcCursor) -> EntryState {
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        EntryState::new(self.header, &engine_key, self.record_len, gc_cursor)
    }
}

impl KeyRange<'_> {
    fn start(&self) -> Bound<&[u8]> {
        let after = self.after.map(Key::as_bytes).filter(|after| *after >= self.prefix);
        after.map_or(Bound::Included(self.prefix), Bound::Excluded)
    }

    fn end(&self) -> Bound<Vec<u8>> {
        let prefix_end = prefix_successor(self.prefix);
        match self.last.map(Key::as_bytes) {
            Some(last) if prefix_end.as_deref().is_none_or(|end| last < end) => {
                Bound::Included(last.to_vec())
            }
            _ => prefix_end.map_or(Bound::Unbounded, Bound::Excluded),
        }
    }
}

impl Store {
    /// Returns the next live keys of a prefix, at most `limit`, with the stored size of each key and its record. An empty
    /// result is the end. It includes reserved keys, and values that have expired but are still stored.
    ///
    /// # Errors
    /// See [`Store::list`].
    pub fn live_sizes(
        &self,
        prefix: &[u8],
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<(Key, u64)>, StoreError> {
        let mut after = after.cloned();
        let mut sizes = Vec::new();
        // All keys of a read may be deleted before their records are read.
        while sizes.is_empty() {
            let keys =
                self.live_keys(KeyRange { prefix, after: after.as_ref(), last: None }, limit.max(1))?;
            let Some(last) = keys.last() else { break };
            after = Some(last.clone());
            for key in keys {
                if let Some(head) = self.read_head(&key)?.filter(|head| head.header.is_live) {
                    let bytes = head.state(&key, &GcCursor::default()).bytes();
                    sizes.push((key, bytes));
                }
            }
        }
        Ok(sizes)
    }

    /// Examines the first `limit` stored keys of a range. Each key's result was true at some time during the call.
    ///
    /// The first call of a run scans the headers of all records, unless [`Store::recount`] has done that.
    ///
    /// # Errors
    /// Returns an error if the store has stopped or cannot be read.
    pub fn key_digests(&self, range: KeyRange<'_>, limit: usize) -> Result<KeyDigests, StoreError> {
        while self.index_deleted_keys()? {}
        let state = self.lock_if_open()?;
        let keys = self.stored_keys(&state, range, limit)?;
        let gc_cursor = state.gc_cursor.clone();
        drop(state);
        let examined_count = keys.len();
        let resume_after = keys.last().filter(|_| examined_count == limit).cloned();
        let mut rows = Vec::with_capacity(examined_count);
        for key in keys {
            let digest = self.read_head(&key)?.and_then(|head| head.state(&key, &gc_cursor).tree_digest());
            rows.extend(digest.map(|digest| (key, digest)));
        }
        Ok(KeyDigests { rows, resume_after, examined_count })
    }

    /// Returns the first `limit` keys of a range that have a record, and perhaps some that have none. The write lock keeps
    /// keys from moving between the two indexes, of which that of deleted keys must be complete.
    pub(super) fn stored_keys(
        &self,
        _write_lock: &StoreState,
        range: KeyRange<'_>,
        limit: usize,
    ) -> Result<Vec<Key>, StoreError> {
        let end = range.end();
        let deleted =
            deleted_keys::read_keys(&*self.engine, range.start(), end.as_ref().map(Vec::as_slice), limit);
        let mut keys = deleted.map_err(|error| self.fail_read("an index cannot be read", error))?;
        keys.extend(self.live_keys(range, limit)?);
        keys.sort();
        keys.dedup();
        keys.truncate(limit);
        Ok(keys)
    }

    fn live_keys(&self, range: KeyRange<'_>, limit: usize) -> Result<Vec<Key>, StoreError> {
        let end = range.end();
        self.read_index_keys((range.start(), end.as_ref().map(Vec::as_slice)), false, limit, 0)
    }

    pub(super) fn read_head(&self, key: &Key) -> Result<Option<RecordHead>, StoreError> {
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        let head = self.read_record_head(&engine_key).map_err(|error| self.fail_record_read(key, error))?;
        let Some(head) = head else { return Ok(None) };
        let Some(header) = record::decode_header(&head) else {
            return Err(self.stop_for_damage(&format!("the record of {key} is truncated")));
        };
        let mut record_len = head.len();
        if record_len == INLINE_PREFIX_BYTES {
            let record = self.engine.get_if(Space::Entries, &engine_key, &mut |len| {
                record_len = len;
                false
            });
            let record = record.map_err(|error| self.fail_record_read(key, error))?;
            record_len = record.map_or(record_len, |record| record.len());
        }
        Ok(Some(RecordHead { header, record_len }))
    }
}
