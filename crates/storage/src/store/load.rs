//! Bulk loads, which write many entries that arrive in token order. Refills, large repairs, the initial sync of a
//! follower and imports use them.
//!
//! A load has the same result as a merge, but does less work for each entry:
//!
//! - One range scan finds the stored records of a whole chunk.
//! - The key index is written later, in key order (see `key_index`).
//! - The engine may write the records without logging them (see [`crate::engine::Ingest`]).
//!
//! A load is *scattered* if it changes few of the records in its range, as most repairs do. Its records go to the commit
//! log and the write buffer instead, because the engine would rewrite a page for almost each of them.
//!
//! A load keeps no state of its own. Each chunk is an ordinary transaction, so reads and writes continue during a
//! load, and an interrupted load leaves a valid store that lacks only the remaining entries.

use std::ops::{Bound, ControlFlow};

use model::{Entry, Key};

use super::merge::{ChunkAccess, IncomingEntry, PointAccess};
use super::record_batch::{BatchRow, RecordBatch};
use super::txn::{PreviousRecord, WriteTxn};
use super::{BatchMergeOutcome, LoadedRecord, Store, StoreError, StoreState, may_be_large};
use crate::engine::bulk_work::yield_core;
use crate::engine::{Space, ValuePart};

/// A smaller batch is merged instead, because its index rows are not worth deferring.
const LOAD_ENTRIES_MIN: usize = 256;
const FILL_ENTRIES_MIN: usize = 16;
/// The number of encoded records per transaction. They hold the lock for about as long as a chunk of a merge.
const RECORDS_PER_TXN: usize = 256;
/// A load is scattered if the store has more than this many entries in its range for each of its own.
const SCATTERED_ENTRIES_MIN: u128 = 2;
/// Limits the stored records that one range scan copies.
const PREFETCH_BYTES_MAX: usize = 2 << 20;

/// Reads a chunk's records with a range scan, and defers its index rows.
struct LoadAccess;

impl ChunkAccess for LoadAccess {
    fn read(store: &Store, keys: &[&IncomingEntry<'_>]) -> Result<Vec<Option<LoadedRecord>>, StoreError> {
        let engine_keys: Vec<&[u8]> = keys.iter().map(|incoming| &*incoming.engine_key).collect();
        let mut scanned = store.scan_sorted_keys(&engine_keys, PREFETCH_BYTES_MAX)?.into_iter();
        let read = |incoming: &&IncomingEntry<'_>| match scanned.next() {
            Some(Some(head)) if may_be_large(&head) => Ok(None),
            Some(record) => store.verify_record(incoming.key, Ok(record)).map(Some),
            None => store.read_small_record(incoming.key, &incoming.engine_key),
        };
        keys.iter().map(read).collect()
    }

    fn begin<'a>(keys: usize) -> WriteTxn<'a> {
        WriteTxn::for_load(keys)
    }
}

/// Like [`LoadAccess`], for a scattered load.
struct ScatteredAccess;

impl ChunkAccess for ScatteredAccess {
    fn read(store: &Store, keys: &[&IncomingEntry<'_>]) -> Result<Vec<Option<LoadedRecord>>, StoreError> {
        LoadAccess::read(store, keys)
    }

    fn begin<'a>(keys: usize) -> WriteTxn<'a> {
        WriteTxn::for_scattered_load(keys)
    }
}

/// Like [`PointAccess`], but does not interrupt a load.
struct BackgroundAccess;

impl ChunkAccess for BackgroundAccess {
    fn read(store: &Store, keys: &[&IncomingEntry<'_>]) -> Result<Vec<Option<LoadedRecord>>, StoreError> {
        PointAccess::read(store, keys)
    }

    fn begin<'a>(keys: usize) -> WriteTxn<'a> {
        WriteTxn::for_background(keys)
    }
}

impl Store {
    /// Like [`Store::merge`], for entries for whose flush no client waits. They do not slow a concurrent load down.
    ///
    /// # Errors
    /// See [`Store::merge`].
    pub fn merge_unawaited(&self, batch: &[(Key, Entry)]) -> Result<BatchMergeOutcome, StoreError> {
        self.merge_with::<BackgroundAccess>(batch)
    }

    /// Loads entries, with the same result as [`Store::merge`]. They should be in token order.
    ///
    /// A load schedules no flush until [`Store::maintain`] has written its index rows.
    ///
    /// # Errors
    /// See [`Store::merge`].
    pub fn load(&self, batch: &[(Key, Entry)]) -> Result<BatchMergeOutcome, StoreError> {
        match batch {
            _ if batch.len() < LOAD_ENTRIES_MIN => self.merge_unawaited(batch),
            [(first, _), .., (last, _)]
                if self.is_scattered(first.token().0, last.token().0, batch.len()) =>
            {
                self.merge_with::<ScatteredAccess>(batch)
            }
            _ => self.merge_with::<LoadAccess>(batch),
        }
    }

    /// Estimates from the uniform distribution of tokens whether a load of `count` entries is scattered.
    fn is_scattered(&self, first_token: u64, last_token: u64, count: usize) -> bool {
        let stored_count =
            (u128::from(last_token.abs_diff(first_token)) * u128::from(self.root().count)) >> 64;
        stored_count > count as u128 * SCATTERED_ENTRIES_MIN
    }

    /// Loads entries as [`Store::load`] does, but with the same result as [`Store::update_many`]. `resolve` also
    /// receives the entry's position in the batch.
    ///
    /// # Errors
    /// See [`Store::update_many`].
    pub fn load_with(
        &self,
        batch: &[(Key, Entry)],
        resolve: impl FnMut(usize, Entry, &Entry) -> Entry,
    ) -> Result<(), StoreError> {
        match batch.len() < LOAD_ENTRIES_MIN {
            true => self.update_with::<PointAccess>(batch, resolve),
            false => self.update_with::<LoadAccess>(batch, resolve),
        }
    }

    /// Like [`Store::load_with`], for a caller that will load many more batches. Small ones are then worth deferring too.
    ///
    /// # Errors
    /// See [`Store::update_many`].
    pub fn fill_with(
        &self,
        batch: &[(Key, Entry)],
        resolve: impl FnMut(usize, Entry, &Entry) -> Entry,
    ) -> Result<(), StoreError> {
        // An ordinary write in the middle of a load would keep the engine from ingesting the next batches.
        match batch.len() < FILL_ENTRIES_MIN && !self.has_deferred_index_keys() {
            true => self.load_with(batch, resolve),
            false => self.update_with::<LoadAccess>(batch, resolve),
        }
    }

    /// Loads entries that are already hashed and encoded, with the same result as [`Store::load`]. Where the store
    /// has no keys yet, the records are written as they are.
    ///
    /// # Errors
    /// See [`Store::merge`].
    pub fn load_records(&self, batch: &RecordBatch) -> Result<BatchMergeOutcome, StoreError> {
        if batch.bounds().is_some_and(|[(first, _), (last, _)]| self.is_scattered(first, last, batch.len())) {
            return self.load_scattered_records(batch);
        }
        let (mut changed, mut dot_collisions) = (Vec::with_capacity(batch.len()), 0);
        for rows in batch.rows().chunks(RECORDS_PER_TXN) {
            yield_core(rows.len());
            if self.try_insert_records(batch, rows)? {
                changed.extend(rows.iter().map(|_| true));
                self.write_excess_index_keys()?;
            } else {
                let merged = self.merge_with::<LoadAccess>(&batch.decode(rows))?;
                changed.extend(merged.changed);
                dot_collisions += merged.dot_collisions;
            }
        }
        Ok(BatchMergeOutcome { changed, dot_collisions, seq: self.last_assigned_seq() })
    }

    /// Writes the records of new keys as they are, and merges the others.
    fn load_scattered_records(&self, batch: &RecordBatch) -> Result<BatchMergeOutcome, StoreError> {
        let mut changed = Vec::with_capacity(batch.len());
        for rows in batch.rows().chunks(RECORDS_PER_TXN) {
            yield_core(rows.len());
            let mut state = self.lock_for_write()?;
            let are_new: Vec<bool> = rows
                .iter()
                .map(|row| self.is_known_absent(batch.engine_key(row)) && !self.has_expired_value(row))
                .collect();
            let new_rows = rows.iter().zip(&are_new).filter(|(_, is_new)| **is_new).map(|(row, _)| row);
            if are_new.contains(&true) {
                self.insert_records(&mut state, WriteTxn::for_scattered_load(rows.len()), batch, new_rows)?;
            }
            drop(state);
            self.write_excess_index_keys()?;
            changed.extend(are_new);
        }
        let other_rows =
            batch.rows().iter().zip(&changed).filter(|(_, is_new)| !**is_new).map(|(row, _)| row);
        let merged = self.merge_with::<ScatteredAccess>(&batch.decode(other_rows))?;
        for (slot, is_changed) in changed.iter_mut().filter(|is_new| !**is_new).zip(merged.changed) {
            *slot = is_changed;
        }
        Ok(BatchMergeOutcome { changed, ..merged })
    }

    /// Writes the rows in one transaction. Returns false, and writes nothing, if they may need to be merged:
    /// either the store has a key in their range, or a value has expired.
    fn try_insert_records(&self, batch: &RecordBatch, rows: &[BatchRow]) -> Result<bool, StoreError> {
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Ok(true) };
        let txn = WriteTxn::for_load(rows.len());
        let mut state = self.lock_for_write()?;
        if rows.iter().any(|row| self.has_expired_value(row))
            || self.has_records_between(batch.engine_key(first), batch.engine_key(last))?
        {
            return Ok(false);
        }
        self.insert_records(&mut state, txn, batch, rows).map(|()| true)
    }

    fn has_expired_value(&self, row: &BatchRow) -> bool {
        row.summary.times.expiry.is_some_and(|expiry| expiry <= self.gc_bounds().horizon)
    }

    /// Commits rows whose keys have no record.
    fn insert_records<'a>(
        &self,
        state: &mut StoreState,
        mut txn: WriteTxn<'a>,
        batch: &'a RecordBatch,
        rows: impl IntoIterator<Item = &'a BatchRow>,
    ) -> Result<(), StoreError> {
        let absent = PreviousRecord::new(&LoadedRecord::absent(), &[], &state.gc_cursor);
        for row in rows {
            let (engine_key, record) = (batch.engine_key(row), Some((row.summary, batch.record(row))));
            txn.replace_encoded(batch.key(row), row.token, engine_key, absent, record, &state.gc_cursor);
        }
        self.commit(state, txn).map(drop)
    }

    fn has_records_between(&self, first: &[u8], last: &[u8]) -> Result<bool, StoreError> {
        let (from, to, mut has_records) = (Bound::Included(first), Bound::Included(last), false);
        let result = self.engine.range(Space::Entries, from, to, ValuePart::Prefix(0), &mut |_, _| {
            has_records = true;
            ControlFlow::Break(())
        });
        result.map(|()| has_records).map_err(|error| self.fail_read("entries cannot be read", error))
    }
}
