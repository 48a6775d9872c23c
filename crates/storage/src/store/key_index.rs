//! Names that wait in memory, and names that a crash has left wrong.
//!
//! A repair brings keys in token order, so their names fall all over the index: writing a name takes as long as writing its record. So
//! the names of a large merge wait here, where listings find them, and are written later, in their own order. No flush waits for them:
//! they follow from the records, and an opening after a crash makes the missing ones again.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use model::{DigestKey, Key};
use smallvec::SmallVec;

use super::open::for_each_key;
use super::txn::IndexWriter;
use super::{Store, StoreError, StoreState, record};
use crate::engine::{Batch, Engine, EngineError, Space, ValuePart, is_empty_range};

/// About so much memory the waiting names may take. Beyond it, some are written for each that comes.
pub const DEFERRED_INDEX_BYTES_MAX: usize = 16 << 20;
/// Names written in one critical section.
const KEYS_PER_STEP: usize = 256;
/// Of a [`TokenSumDiff`], eight bytes each.
const BUCKETS_MAX: u64 = 1 << 20;

/// Most names lie in the nodes of the set, where a search follows no pointers.
type IndexKey = SmallVec<[u8; 32]>;

/// About how much memory a name takes in the set, whose nodes are not full.
fn memory_cost(index_key: &[u8]) -> usize {
    48 + index_key.len()
}

/// Names of live keys that the engine does not have yet. They change in the critical section only, and are read outside of it, too.
#[derive(Default)]
pub(super) struct DeferredIndexKeys {
    set: Mutex<DeferredKeySet>,
    /// Their weight. If it is 0, nobody takes the lock.
    bytes: AtomicUsize,
}

#[derive(Default)]
struct DeferredKeySet {
    keys: BTreeSet<IndexKey>,
    /// The last name written. Writing goes on behind it, and at the front only from the end: so each step finds many neighbours.
    last_written: IndexKey,
}

impl DeferredIndexKeys {
    fn lock(&self) -> MutexGuard<'_, DeferredKeySet> {
        // A panic in the critical section stops the store.
        self.set.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    pub(super) fn add<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut set = self.lock();
        let added = keys.filter(|index_key| set.keys.insert(IndexKey::from_slice(index_key)));
        self.bytes.fetch_add(added.map(memory_cost).sum(), Ordering::SeqCst);
    }

    pub(super) fn remove<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.bytes() > 0 {
            let mut set = self.lock();
            let removed = keys.filter(|index_key| set.keys.remove(*index_key));
            self.bytes.fetch_sub(removed.map(memory_cost).sum(), Ordering::SeqCst);
        }
    }

    /// The first names between the bounds, or the last. Ask before you ask the engine: a name leaves only once the engine has it.
    pub(super) fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
        limit: usize,
    ) -> Vec<Key> {
        if self.bytes() == 0 || is_empty_range(from, to) {
            return Vec::new();
        }
        let set = self.lock();
        let keys =
            set.keys.range::<[u8], _>((from, to)).filter_map(|index_key| Key::new(index_key.to_vec()).ok());
        if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
    }

    /// Those that are to be written next, ascending. At least one, if any waits.
    fn next_batch(&self) -> Vec<IndexKey> {
        let DeferredKeySet { keys, last_written } = &mut *self.lock();
        if keys.last().is_some_and(|greatest| greatest <= last_written) {
            last_written.clear();
        }
        let remaining = keys.range::<[u8], _>((Bound::Excluded(&last_written[..]), Bound::Unbounded));
        let batch: Vec<IndexKey> = remaining.take(KEYS_PER_STEP).cloned().collect();
        *last_written = batch.last().cloned().unwrap_or_default();
        batch
    }
}

impl Store {
    /// Whether names wait in memory for [`Store::maintain`] to write them.
    #[must_use]
    pub fn has_deferred_index_keys(&self) -> bool {
        self.deferred_index_keys.bytes() > 0
    }

    /// Writes the waiting names that are too many, each step in a critical section of its own.
    pub(super) fn write_excess_index_keys(&self) -> Result<(), StoreError> {
        while self.deferred_index_keys.bytes() > DEFERRED_INDEX_BYTES_MAX {
            self.write_deferred_index_keys(&mut *self.lock_for_write()?)?;
        }
        Ok(())
    }

    pub(super) fn write_deferred_index_keys(&self, state: &mut StoreState) -> Result<(), StoreError> {
        let keys = self.deferred_index_keys.next_batch();
        let mut batch = Batch::with_capacity(keys.len() + 1);
        if let Some(checksum) = &mut state.checksum {
            checksum.write_checkpoint(&mut batch, std::iter::empty());
        }
        for index_key in &keys {
            batch.put(Space::KeyIndex, &index_key[..], Bytes::new());
        }
        self.apply(&batch)?;
        self.deferred_index_keys.remove(keys.iter().map(IndexKey::as_slice));
        if !self.has_deferred_index_keys() {
            // So that the next flush has something to do.
            self.assign_seqs(1);
        }
        Ok(())
    }
}

/// Removes names that go with no live key, and adds those that are missing: how many of each. All records must be sound.
pub(super) fn rebuild_key_index(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    entry_count: u64,
) -> Result<(u64, u64), EngineError> {
    let differences = TokenSumDiff::compute(engine, entry_count)?;
    let mut stale = IndexWriter::new(engine);
    for_each_key(engine, Space::KeyIndex, &mut |index_key| match Key::new(index_key.to_vec()) {
        Ok(key) if !differences.is_mismatched(key.token().0) || is_live(engine, &key, digest_key)? => Ok(()),
        _ => stale.remove(Space::KeyIndex, index_key),
    })?;
    let removed = stale.finish()?;
    let mut missing = IndexWriter::new(engine);
    for_each_key(engine, Space::Entries, &mut |engine_key| {
        let Ok((token, key)) = record::decode_engine_key(engine_key) else { return Ok(()) };
        if differences.is_mismatched(token)
            && engine.get(Space::KeyIndex, key.as_bytes())?.is_none()
            && is_live(engine, &key, digest_key)?
        {
            missing.put(Space::KeyIndex, key.as_bytes())?;
        }
        Ok(())
    })?;
    Ok((removed, missing.finish()?))
}

/// For each of some buckets of tokens: the sum of the names' tokens less that of the live keys'. Only keys in a bucket where
/// something is left need a read of their own.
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
                    && record::decode_header(value).is_some_and(|header| header.gc_time.is_none())
                {
                    differences.adjust(token, u64::wrapping_sub);
                }
                ControlFlow::Continue(())
            },
        )?;
        Ok(differences)
    }

    /// Neighbours share one: the names that a crash takes came one after the other.
    fn bucket(&self, token: u64) -> usize {
        ((u128::from(token) * self.0.len() as u128) >> 64) as usize
    }

    fn adjust(&mut self, token: u64, op: fn(u64, u64) -> u64) {
        let bucket = self.bucket(token);
        self.0.get_mut(bucket).into_iter().for_each(|sum| *sum = op(*sum, token));
    }

    fn is_mismatched(&self, token: u64) -> bool {
        self.0.get(self.bucket(token)) != Some(&0)
    }
}

fn is_live(engine: &dyn Engine, key: &Key, digest_key: &DigestKey) -> Result<bool, EngineError> {
    let record = engine.get(Space::Entries, &record::engine_key(key.token().0, key.as_bytes()))?;
    Ok(record.is_some_and(|record| {
        record::decode(key, &record, digest_key).is_ok_and(|(_, entry)| !entry.siblings().is_empty())
    }))
}
