//! Reads the sizes and digests of a prefix's records in key order, without reading large values.

use std::ops::Bound;

use model::{Hlc, Key};

use super::list::prefix_successor;
use super::prefix_usage::{live_until_ms, live_until_ms_from_head};
use super::record::{self, RecordHeader};
use super::txn::EntryState;
use super::{GcCursor, Store, StoreError, StoreState, deleted_keys};
use crate::engine::{INLINE_PREFIX_BYTES, Space};

/// A position in the stored keys of a prefix.
///
/// One of the two indexes may have few keys among many that the engine has yet to compact away. A search of it for the next
/// keys would then pass the same rows in every step, so the cursor reads ahead, and each step ends at a key that it knows.
#[derive(Debug)]
pub struct KeyCursor {
    range: KeyRange,
    live: Lookahead,
    deleted: Lookahead,
}

/// The keys of a prefix that follow one key, up to and including another. `None` leaves that end open.
#[derive(Debug, Clone)]
struct KeyRange {
    prefix: Box<[u8]>,
    after: Option<Key>,
    last: Option<Key>,
}

/// The keys that one index had after a cursor's position when it was read.
#[derive(Debug, Default)]
struct Lookahead {
    keys: Vec<Key>,
    is_exhausted: bool,
}

/// The next keys of a cursor.
pub(super) struct KeyStep {
    range: KeyRange,
    /// The keys that the range is expected to have.
    pub(super) expected_keys: Vec<Key>,
    is_last: bool,
    limit: usize,
}

/// The digests of the next keys of a [`KeyCursor`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDigests {
    /// The entries that are in the Merkle tree, in key order.
    pub rows: Vec<(Key, u128)>,
    /// The inclusive end of the examined range, unless the cursor has reached its own end.
    pub resume_after: Option<Key>,
    /// The number of keys that were examined.
    pub examined_count: usize,
}

/// The header and the size of a record, which have not been verified.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordHead {
    pub(super) header: RecordHeader,
    record_len: usize,
    /// `None` if only the whole record shows it.
    live_until_ms: Option<u64>,
}

impl RecordHead {
    pub(super) fn state(self, key: &Key, gc_cursor: &GcCursor) -> EntryState {
        let engine_key = record::engine_key(key.token().0, key.as_bytes());
        EntryState::new(self.header, &engine_key, self.record_len, gc_cursor)
    }
}

impl KeyCursor {
    /// Returns a cursor for the keys of a prefix that follow `after`, up to and including `last`.
    #[must_use]
    pub fn new(prefix: &[u8], after: Option<Key>, last: Option<Key>) -> KeyCursor {
        let range = KeyRange { prefix: prefix.into(), after, last };
        KeyCursor { range, live: Lookahead::default(), deleted: Lookahead::default() }
    }

    /// Returns the end of the range that the cursor has passed.
    #[must_use]
    pub fn position(&self) -> Option<&Key> {
        self.range.after.as_ref()
    }

    /// Moves past the `keys` that a step has really found. Returns the new position, or `None` at the end.
    pub(super) fn advance(&mut self, step: KeyStep, keys: &[Key]) -> Option<Key> {
        let is_full = keys.len() == step.limit;
        let position = if is_full { keys.last().cloned() } else { step.range.last.filter(|_| !step.is_last) };
        self.range.after.clone_from(&position);
        position
    }
}

impl Lookahead {
    /// Drops the keys before the range, and reads further ones unless `count` remain.
    fn refill(
        &mut self,
        range: &KeyRange,
        count: usize,
        read: impl FnOnce(&KeyRange, usize) -> Result<Vec<Key>, StoreError>,
    ) -> Result<(), StoreError> {
        self.keys.retain(|key| Some(key) > range.after.as_ref());
        let missing_count = count.saturating_sub(self.keys.len());
        if missing_count > 0 && !self.is_exhausted {
            let after = self.keys.last().or(range.after.as_ref()).cloned();
            let keys = read(&KeyRange { after, ..range.clone() }, missing_count)?;
            self.is_exhausted = keys.len() < missing_count;
            self.keys.extend(keys);
        }
        Ok(())
    }
}

fn first_keys(mut keys: Vec<Key>, limit: usize) -> Vec<Key> {
    keys.sort();
    keys.dedup();
    keys.truncate(limit);
    keys
}

impl KeyRange {
    fn start(&self) -> Bound<&[u8]> {
        let after = self.after.as_ref().map(Key::as_bytes).filter(|after| **after >= *self.prefix);
        after.map_or(Bound::Included(&self.prefix), Bound::Excluded)
    }

    fn end(&self) -> Bound<Vec<u8>> {
        let prefix_end = prefix_successor(&self.prefix);
        match self.last.as_ref().map(Key::as_bytes) {
            Some(last) if prefix_end.as_deref().is_none_or(|end| last < end) => {
                Bound::Included(last.to_vec())
            }
            _ => prefix_end.map_or(Bound::Unbounded, Bound::Excluded),
        }
    }
}

impl Store {
    /// Returns the next live keys of a prefix, at most `limit`, with the stored size of each key and its record. An empty
    /// result is the end. It includes reserved keys. A key that is garbage at `now` has no size.
    ///
    /// # Errors
    /// See [`Store::list`].
    pub fn live_sizes(
        &self,
        prefix: &[u8],
        after: Option<&Key>,
        limit: usize,
        now: Hlc,
    ) -> Result<Vec<(Key, Option<u64>)>, StoreError> {
        let mut range = KeyRange { prefix: prefix.into(), after: after.cloned(), last: None };
        let mut sizes = Vec::new();
        // All keys of a read may be deleted before their records are read.
        while sizes.is_empty() {
            let keys = self.live_keys(&range, limit.max(1))?;
            let Some(last) = keys.last() else { break };
            range.after = Some(last.clone());
            for key in keys {
                if let Some((head, live_until_ms)) = self.read_head_and_live_until(&key)? {
                    let is_live = live_until_ms > self.read_time(&key, now).millis();
                    let bytes = is_live.then(|| head.state(&key, &GcCursor::default()).bytes());
                    sizes.push((key, bytes));
                }
            }
        }
        Ok(sizes)
    }

    /// Examines up to `limit` of the next stored keys of a cursor. Each key's result was true at some time during the call.
    /// The cursor must not be used after its end.
    ///
    /// The first call of a run may scan the headers of all records, unless [`Store::recount`] has completed a tally.
    ///
    /// # Errors
    /// Returns an error if the store has stopped or cannot be read.
    pub fn key_digests(&self, cursor: &mut KeyCursor, limit: usize) -> Result<KeyDigests, StoreError> {
        while self.complete_deleted_keys()? {}
        let step = self.plan_step(cursor, limit)?;
        let state = self.lock_if_open()?;
        let keys = self.stored_keys(&state, &step)?;
        let gc_cursor = state.gc_cursor.clone();
        drop(state);
        let examined_count = keys.len();
        let resume_after = cursor.advance(step, &keys);
        let mut rows = Vec::with_capacity(examined_count);
        for key in keys {
            let digest = self.read_head(&key)?.and_then(|head| head.state(&key, &gc_cursor).tree_digest());
            rows.extend(digest.map(|digest| (key, digest)));
        }
        Ok(KeyDigests { rows, resume_after, examined_count })
    }

    /// Chooses the range of a cursor's next `limit` keys, without the write lock.
    pub(super) fn plan_step(&self, cursor: &mut KeyCursor, limit: usize) -> Result<KeyStep, StoreError> {
        cursor.live.refill(&cursor.range, limit, |range, count| self.live_keys(range, count))?;
        cursor.deleted.refill(&cursor.range, limit, |range, count| self.deleted_keys(range, count))?;
        let expected_keys = first_keys([&cursor.live.keys[..], &cursor.deleted.keys].concat(), limit);
        let is_last = expected_keys.len() < limit;
        let last = if is_last { cursor.range.last.clone() } else { expected_keys.last().cloned() };
        Ok(KeyStep { range: KeyRange { last, ..cursor.range.clone() }, expected_keys, is_last, limit })
    }

    /// Returns the first keys of a step that have a record, and perhaps some that have none. The write lock keeps keys
    /// from moving between the two indexes, of which that of deleted keys must be complete.
    pub(super) fn stored_keys(
        &self,
        _write_lock: &StoreState,
        step: &KeyStep,
    ) -> Result<Vec<Key>, StoreError> {
        let mut keys = self.deleted_keys(&step.range, step.limit)?;
        keys.extend(self.live_keys(&step.range, step.limit)?);
        Ok(first_keys(keys, step.limit))
    }

    fn deleted_keys(&self, range: &KeyRange, limit: usize) -> Result<Vec<Key>, StoreError> {
        let end = range.end();
        deleted_keys::read_keys(&*self.engine, range.start(), end.as_ref().map(Vec::as_slice), limit)
            .map_err(|error| self.fail_read("an index cannot be read", error))
    }

    fn live_keys(&self, range: &KeyRange, limit: usize) -> Result<Vec<Key>, StoreError> {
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
        Ok(Some(RecordHead { header, record_len, live_until_ms: live_until_ms_from_head(&head) }))
    }

    /// Also returns the entry's [`live_until_ms`]. That needs the whole record of an entry with a TTL and several siblings or
    /// writers.
    pub(super) fn read_head_and_live_until(
        &self,
        key: &Key,
    ) -> Result<Option<(RecordHead, u64)>, StoreError> {
        let Some(head) = self.read_head(key)? else { return Ok(None) };
        if let Some(until_ms) = head.live_until_ms {
            return Ok(Some((head, until_ms)));
        }
        let loaded = self.read_record(key, &record::engine_key(key.token().0, key.as_bytes()))?;
        Ok(Some((head, live_until_ms(&loaded.entry))))
    }
}
