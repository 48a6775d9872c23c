//! Defers writes to the key index (the ordered index of *live* keys, which have a value), and rebuilds that
//! index after a crash.
//!
//! A repair session delivers keys in the order of their tokens (hash positions). The index is sorted by key,
//! so these inserts are random, and writing an index row costs as much as writing the key's record (its
//! stored entry). A bulk load therefore defers the index rows: it buffers their keys in memory, and later
//! writes them in key order. Listings also read this buffer. Flushes do not wait for deferred keys, because the
//! next start can rebuild them from the records.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use model::{DigestKey, Key};
use parking_lot::{Mutex, MutexGuard};

use super::key_buffer::KeyBuffer;
use super::scan::for_each_key;
use super::txn::IndexWriter;
use super::{Store, StoreError, StoreState, record};
use crate::engine::{Batch, Engine, EngineError, Space, ValuePart, is_empty_range};

/// The approximate memory limit for deferred index keys. A load that exceeds the limit writes the excess
/// keys to the index.
pub const DEFERRED_INDEX_BYTES_MAX: usize = 16 << 20;
/// The limit rises to this fraction of a large cache, because each round of excess keys rewrites much of the index.
const CACHE_DIVISOR: u64 = 8;
/// The maximum number of buckets in a [`TokenSumDiff`]. Each bucket takes eight bytes.
const BUCKETS_MAX: u64 = 1 << 20;

/// The live keys that have not been written to the key index yet. The set is modified only under the store's
/// write lock, but is also read without that lock.
#[derive(Default)]
pub(super) struct DeferredIndexKeys {
    set: Mutex<KeyBuffer>,
    /// The estimated memory usage of the set. If it is 0, readers skip the lock.
    memory_bytes: AtomicUsize,
}

impl DeferredIndexKeys {
    fn lock(&self) -> MutexGuard<'_, KeyBuffer> {
        self.set.lock()
    }

    fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::SeqCst)
    }

    fn modify(&self, change: impl FnOnce(&mut KeyBuffer)) {
        let mut set = self.lock();
        change(&mut set);
        self.memory_bytes.store(set.memory_bytes(), Ordering::SeqCst);
    }

    /// Adds keys that have just become live.
    pub(super) fn add<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.modify(|set| keys.for_each(|key| set.insert(key)));
    }

    pub(super) fn remove<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.memory_bytes() > 0 {
            self.modify(|set| keys.for_each(|key| set.remove(key)));
        }
    }

    /// Returns the first `limit` deferred keys between the bounds, or the last `limit` if `reverse` is set.
    ///
    /// Call this before reading the index in the engine. A key leaves the set only after it has been written
    /// to the engine, so at least one of the two reads finds it.
    pub(super) fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
        limit: usize,
    ) -> Vec<Key> {
        if self.memory_bytes() == 0 || is_empty_range(from, to) {
            return Vec::new();
        }
        let set = self.lock();
        set.range((from, to), reverse).take(limit).filter_map(|key| Key::new(key.to_vec()).ok()).collect()
    }
}

impl Store {
    /// Returns whether there are deferred index keys for [`Store::maintain`] to write.
    #[must_use]
    pub fn has_deferred_index_keys(&self) -> bool {
        self.deferred_index_keys.memory_bytes() > 0
    }

    /// Writes deferred keys until they fit within the memory limit, releasing the write lock between steps.
    pub(super) fn write_excess_index_keys(&self) -> Result<(), StoreError> {
        let cache_share = (self.engine.properties().cache_bytes / CACHE_DIVISOR) as usize;
        // A clean stop must write all deferred keys, so the limit at most doubles.
        let bytes_max = cache_share.clamp(DEFERRED_INDEX_BYTES_MAX, 2 * DEFERRED_INDEX_BYTES_MAX);
        while self.deferred_index_keys.memory_bytes() > bytes_max {
            let mut state = self.lock_for_write()?;
            let mut batch = self.next_index_batch(&mut state);
            batch.mark_as_load();
            self.apply_index_batch(&batch)?;
        }
        Ok(())
    }

    /// Writes the next few hundred deferred keys.
    pub(super) fn write_deferred_index_keys(&self, state: &mut StoreState) -> Result<(), StoreError> {
        self.apply_index_batch(&self.next_index_batch(state))
    }

    fn next_index_batch(&self, state: &mut StoreState) -> Batch {
        let set = self.deferred_index_keys.lock();
        let keys = set.peek_next();
        let mut batch = Batch::with_capacity(keys.len() + 1);
        if let Some(checksum) = &mut state.checksum {
            // The store keeps a checksum over all records. Each batch starts with a checkpoint that lists the
            // batch's changes to that checksum. This batch changes no records, so the list is empty.
            checksum.write_checkpoint(&mut batch, std::iter::empty());
        }
        for index_key in keys {
            batch.put(Space::KeyIndex, index_key, Bytes::new());
        }
        batch
    }

    /// Applies the result of `next_index_batch`. The caller must hold the write lock across both calls.
    fn apply_index_batch(&self, batch: &Batch) -> Result<(), StoreError> {
        self.apply(batch)?;
        self.deferred_index_keys.modify(KeyBuffer::pop_next);
        if !self.has_deferred_index_keys() {
            // Assigning a sequence number schedules a flush, which makes the index rows durable.
            self.assign_seqs(1);
        }
        Ok(())
    }
}

/// Removes stale rows from the key index and adds missing ones. Returns the numbers of removed and added
/// rows. All records must be intact.
pub(super) fn rebuild_key_index(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    entry_count: u64,
) -> Result<(u64, u64), EngineError> {
    let differences = TokenSumDiff::compute(engine, entry_count)?;
    let mut stale_row_remover = IndexWriter::new(engine);
    for_each_key(engine, Space::KeyIndex, &mut |index_key| match Key::new(index_key.to_vec()) {
        Ok(key)
            if !differences.is_in_mismatched_bucket(key.token().0) || is_live(engine, &key, digest_key)? =>
        {
            Ok(())
        }
        _ => stale_row_remover.remove(Space::KeyIndex, index_key),
    })?;
    let removed = stale_row_remover.finish()?;
    let mut missing_row_writer = IndexWriter::new(engine);
    for_each_key(engine, Space::Entries, &mut |engine_key| {
        let Ok((token, key)) = record::decode_engine_key(engine_key) else { return Ok(()) };
        if differences.is_in_mismatched_bucket(token)
            && engine.get(Space::KeyIndex, key.as_bytes())?.is_none()
            && is_live(engine, &key, digest_key)?
        {
            missing_row_writer.put(Space::KeyIndex, key.as_bytes())?;
        }
        Ok(())
    })?;
    Ok((removed, missing_row_writer.finish()?))
}

/// Finds the token ranges in which the key index disagrees with the records.
///
/// The token space is divided into buckets. Each bucket holds the sum of the tokens in the index, minus the
/// sum of the tokens of the live records. Only keys in buckets with a nonzero result need to be looked up
/// individually.
struct TokenSumDiff(Vec<u64>);

impl TokenSumDiff {
    fn compute(engine: &dyn Engine, entry_count: u64) -> Result<TokenSumDiff, EngineError> {
        let mut differences = TokenSumDiff(vec![0; entry_count.clamp(1, BUCKETS_MAX) as usize]);
        engine.range(
            Space::KeyIndex,
            Bound::Unbounded,
            Bound::Unbounded,
            ValuePart::Prefix(0),
            &mut |index_key, _| {
                if let Ok(key) = Key::new(index_key.to_vec()) {
                    differences.adjust(key.token().0, u64::wrapping_add);
                }
                ControlFlow::Continue(())
            },
        )?;
        let headers_only = ValuePart::Prefix(record::HEADER_BYTES);
        engine.range(
            Space::Entries,
            Bound::Unbounded,
            Bound::Unbounded,
            headers_only,
            &mut |engine_key, value| {
                if let Some((token, _)) = record::split_engine_key(engine_key)
                    && record::decode_header(value).is_some_and(|header| header.is_live)
                {
                    differences.adjust(token, u64::wrapping_sub);
                }
                ControlFlow::Continue(())
            },
        )?;
        Ok(differences)
    }

    /// Returns the bucket of a token. Adjacent tokens share a bucket. Deferred keys arrive in token order, so
    /// the keys that a crash loses fall into few buckets.
    fn bucket(&self, token: u64) -> usize {
        ((u128::from(token) * self.0.len() as u128) >> 64) as usize
    }

    fn adjust(&mut self, token: u64, op: fn(u64, u64) -> u64) {
        let bucket = self.bucket(token);
        self.0.get_mut(bucket).into_iter().for_each(|sum| *sum = op(*sum, token));
    }

    fn is_in_mismatched_bucket(&self, token: u64) -> bool {
        self.0.get(self.bucket(token)) != Some(&0)
    }
}

fn is_live(engine: &dyn Engine, key: &Key, digest_key: &DigestKey) -> Result<bool, EngineError> {
    let record = engine.get(Space::Entries, &record::engine_key(key.token().0, key.as_bytes()))?;
    Ok(record.is_some_and(|record| {
        record::decode(key, &record, digest_key).is_ok_and(|(_, entry)| entry.is_live())
    }))
}
