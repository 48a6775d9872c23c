//! Garbage collection of tombstones and expired values.
//!
//! Tombstones are removed in two phases:
//!
//! 1. A tombstone is *collected* once it is at or below the *watermark*, the time up to which every member
//!    has every write. Collection removes the tombstone from the Merkle tree, the sketch (the table that
//!    peers use to find differences) and the entry counts. The *GC cursor* records how far collection has
//!    progressed.
//! 2. The tombstone is *purged* from disk after a grace period. Until then, merges of entries from peers
//!    still see it.
//!
//! Expired values are removed in a single phase, once their expiry time is at or below the *horizon*. The
//! horizon is the time up to which the cluster agrees that values have expired. The watermark and the horizon
//! together are the *GC bounds*. An entry that outlives a sibling keeps it until the watermark has passed it too.

use std::ops::Bound;

use bytes::Bytes;
use model::{Hlc, Key, TtlAdoption};

use super::{GcBounds, GcCursor, Seq, record, txn};
use crate::engine::Space;
use crate::store::txn::{EntryState, KeyChange, PreviousRecord, WriteTxn, decode_index_row};
use crate::store::{self, LoadedRecord, Store, StoreError, StoreState};

/// The result of one call of [`Store::advance_gc`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcProgress {
    /// Whether garbage collection has caught up with the given bounds.
    pub done: bool,
    /// The number of entries that were removed because all of their writes had expired.
    pub expired: u64,
    /// The number of entries that lost expired siblings but still exist.
    pub trimmed: u64,
    /// The number of tombstones that were removed from the tree, the sketch and the counts.
    pub collected: u64,
    /// This work is durable once the store has flushed up to this sequence number.
    pub seq: Seq,
}

/// The result of one call of [`Store::purge_tombstones`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PurgeProgress {
    /// The number of tombstones that were removed from disk.
    pub purged: u64,
    /// Whether all eligible tombstones have been purged.
    pub done: bool,
}

/// The numbers and sizes of the stored tombstones. Sizes include both keys and records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TombstoneStats {
    /// The number of tombstones that are still in the tree because the watermark has not passed them.
    pub tombstones: u64,
    /// The size of the tombstones in the tree, in bytes.
    pub tombstone_bytes: u64,
    /// The number of collected tombstones, which have left the tree and stay on disk until the grace period
    /// ends.
    pub awaiting_purge: u64,
    /// The size of the collected tombstones, in bytes.
    pub awaiting_purge_bytes: u64,
}

/// The maximum number of index rows that are processed each time the write lock is taken.
const ROWS_PER_TXN: usize = 128;

/// A row of a time index (the expiry index or the tombstone index), and the record that it refers to.
struct IndexedRecord {
    row: Box<[u8]>,
    time: Hlc,
    key: Key,
    /// The key's hash position.
    token: u64,
    engine_key: Box<[u8]>,
    loaded: LoadedRecord,
    /// A summary of `loaded`, for the write that replaces or removes it.
    previous: PreviousRecord,
}

impl Store {
    /// Runs the first phase of garbage collection, whose result depends only on the stored entries and
    /// `gc_bounds`.
    ///
    /// A tombstone is collected if the newest timestamp in its causal context is at or below the watermark.
    /// The tombstone stays on disk. An entry is removed if every write that it has seen, even a replaced one,
    /// has expired at the horizon. Other entries only lose their expired siblings, at the extended horizon.
    ///
    /// A call processes at most `limit` entries (a limit of 0 is treated as 1), and releases the write lock
    /// between batches. Repeat the call until the result is `done`.
    ///
    /// The bounds never decrease, so passing lower bounds has no effect. Merges use the new bounds
    /// immediately, even before collection is done (see [`Store::merge`]). A merge may then deliver a
    /// tombstone that is below the watermark, but that the GC cursor has not reached yet. That tombstone
    /// enters the tree, and is collected when the cursor reaches it.
    ///
    /// The caller must persist the bounds first, so that the next [`Store::open`] does not receive lower
    /// bounds.
    ///
    /// # Errors
    /// Returns an error if the store fails or is closed. Part of the work may have been done.
    pub fn advance_gc(&self, gc_bounds: GcBounds, limit: usize) -> Result<GcProgress, StoreError> {
        let mut progress = GcProgress::default();
        let mut remaining = limit.max(1);
        while remaining > 0 && !progress.done {
            let mut state = self.lock_for_write()?;
            let gc_bounds = self.gc_bounds.raise(gc_bounds);
            let rows_max = remaining.min(ROWS_PER_TXN);
            let mut processed = self.expire_batch(&mut state, gc_bounds, rows_max, &mut progress)?;
            if processed == 0 {
                processed = self.collect_batch(&mut state, gc_bounds.watermark, rows_max, &mut progress)?;
            }
            progress.done = processed == 0;
            remaining = remaining.saturating_sub(processed);
        }
        self.lock_and_resize_tree()?;
        progress.seq = self.last_assigned_seq();
        Ok(progress)
    }

    /// Runs the second phase of garbage collection: removes collected tombstones from disk if their time is
    /// at or below `up_to`. A call processes at most `limit` tombstones. A limit of 0 is treated as 1.
    ///
    /// Merges no longer see purged tombstones, so a delayed copy of a deleted value could bring the value
    /// back. Before it purges, the caller must therefore wait until the grace period is over. The caller must
    /// also wait for every anti-entropy session that was open when the tombstones were collected.
    ///
    /// # Errors
    /// Returns an error if the store fails or is closed. Part of the work may have been done.
    pub fn purge_tombstones(&self, up_to: Hlc, limit: usize) -> Result<PurgeProgress, StoreError> {
        let mut progress = PurgeProgress::default();
        let mut remaining = limit.max(1);
        while remaining > 0 && !progress.done {
            let mut state = self.lock_for_write()?;
            let processed =
                self.purge_batch(&mut state, up_to, remaining.min(ROWS_PER_TXN), &mut progress)?;
            progress.done = processed == 0;
            remaining = remaining.saturating_sub(processed);
        }
        self.lock_and_resize_tree()?;
        Ok(progress)
    }

    /// Returns the current GC bounds. The closure that is passed to [`Store::update`] may call this, and the
    /// bounds do not change until that closure returns.
    #[must_use]
    pub fn gc_bounds(&self) -> GcBounds {
        self.gc_bounds.get()
    }

    /// Returns the numbers and sizes of the tombstones that are waiting to be collected or purged.
    #[must_use]
    pub fn tombstone_stats(&self) -> TombstoneStats {
        self.lock().stats.tombstone_stats
    }

    /// Returns whether the store still contains a value that has expired at `now`. Such a value stays until
    /// the horizon passes its expiry time.
    ///
    /// # Errors
    /// Returns an error if the expiry index cannot be read. The store then stops: it rejects all further
    /// writes.
    pub fn has_expired_values(&self, now: Hlc) -> Result<bool, StoreError> {
        Ok(!self.read_index_rows(Space::Expiry, Bound::Unbounded, now, 1)?.is_empty())
    }

    /// Runs one step of a Merkle tree resize, because the tree may need to shrink after many entries were
    /// removed.
    fn lock_and_resize_tree(&self) -> Result<(), StoreError> {
        let mut state = self.lock_if_open()?;
        self.resize_tree_step(&mut state, store::RESIZE_ENTRIES_PER_STEP).map(drop)
    }

    /// Removes the expired data that the first rows of the expiry index refer to. Returns the number of rows
    /// processed.
    fn expire_batch(
        &self,
        state: &mut StoreState,
        gc_bounds: GcBounds,
        rows_max: usize,
        progress: &mut GcProgress,
    ) -> Result<usize, StoreError> {
        let rows = self.read_due_expiry_rows(state, gc_bounds, rows_max)?;
        let mut txn = WriteTxn::for_gc(rows.len());
        let row_count = rows.len();
        let mut records = self.load_indexed_records(&state.gc_cursor, Space::Expiry, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, engine_key, loaded, previous } in &mut records {
            // A row that no longer matches its record is stale.
            if previous.times.expiry != Some(*time) {
                txn.delete_index_row(Space::Expiry, std::mem::take(row));
                continue;
            }
            // The change log, which feeds watches, reports an expiry as soon as the local clock reaches the expiry
            // time. If the log has already reported the expiry of all siblings, it must not report their removal too.
            let ttls = loaded.entry.ttls(TtlAdoption::default());
            let is_visible = self.retain_for_readers(key, &loaded.entry, gc_bounds);
            let already_in_change_log = !is_visible
                && ttls.iter().all(|ttl| ttl.expiry.time() == Some(*time))
                && self.expiry_notifier.is_in_change_log(*time);
            let previous = if already_in_change_log { previous.without_siblings() } else { *previous };
            if !gc_bounds.collect_expired(&mut loaded.entry) {
                state.last_deferred_expiry = Some(std::mem::take(row));
                continue;
            }
            if loaded.entry.is_blank() {
                progress.expired += 1;
                txn.replace(key, *token, engine_key, previous, None, &state.gc_cursor);
                continue;
            }
            progress.trimmed += 1;
            let digest = loaded.entry.digest(key, &self.digest_key);
            let record = Bytes::from(record::encode(&loaded.entry, digest));
            txn.replace(
                key,
                *token,
                engine_key,
                previous,
                Some((&loaded.entry, digest, record)),
                &state.gc_cursor,
            );
        }
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// Reads the next rows of the expiry index that are due. A row that waits for the extended horizon is examined
    /// once, and then skipped until that horizon has reached it.
    fn read_due_expiry_rows(
        &self,
        state: &StoreState,
        gc_bounds: GcBounds,
        rows_max: usize,
    ) -> Result<Vec<Box<[u8]>>, StoreError> {
        let read = |from, up_to| self.read_index_rows(Space::Expiry, from, up_to, rows_max);
        let Some(deferred) = &state.last_deferred_expiry else {
            return read(Bound::Unbounded, gc_bounds.horizon);
        };
        let rows = read(Bound::Unbounded, gc_bounds.extended_horizon)?;
        if rows.is_empty() { read(Bound::Excluded(deferred), gc_bounds.horizon) } else { Ok(rows) }
    }

    /// Collects the next tombstones after the GC cursor, without writing any records. Returns the number of
    /// rows processed.
    fn collect_batch(
        &self,
        state: &mut StoreState,
        watermark: Hlc,
        rows_max: usize,
        progress: &mut GcProgress,
    ) -> Result<usize, StoreError> {
        if state.gc_cursor.time > watermark || state.gc_cursor == GcCursor::up_to(watermark) {
            return Ok(0);
        }
        let start = match &state.gc_cursor {
            GcCursor { time, last_key: Some(engine_key) } => {
                Some(Bound::Excluded(txn::encode_index_row(*time, engine_key)))
            }
            GcCursor { time, last_key: None } => {
                time.next().map(|next| Bound::Included(txn::encode_index_row(next, &[])))
            }
        };
        let Some(from) = start else { return Ok(0) };
        let rows =
            self.read_index_rows(Space::Tombstones, from.as_ref().map(|row| &**row), watermark, rows_max)?;
        let row_count = rows.len();
        let last_row_of_full_batch =
            rows.last().filter(|_| row_count == rows_max).and_then(|row| decode_index_row(row));
        let next_cursor = last_row_of_full_batch.map_or(GcCursor::up_to(watermark), |(time, engine_key)| {
            GcCursor { time, last_key: Some(engine_key.into()) }
        });
        let mut txn = WriteTxn::for_gc(row_count);
        let records = self.load_indexed_records(&state.gc_cursor, Space::Tombstones, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, previous, .. } in &records {
            // `gc_time` is the time under which a tombstone is indexed. A row with another time is stale.
            match previous.entry_state {
                EntryState::Tombstone { bytes, .. } if previous.times.gc_time == Some(*time) => {
                    progress.collected += 1;
                    let new_state = EntryState::Collected { bytes };
                    let change = KeyChange {
                        key: key.as_bytes(),
                        token: *token,
                        old_state: previous.entry_state,
                        new_state,
                        live_until_ms: (0, 0),
                        change_log_offset: None,
                    };
                    txn.changes.push(change);
                }
                _ => txn.delete_index_row(Space::Tombstones, row.clone()),
            }
        }
        // The cursor defines which tombstones are in the tree, so it must advance together with this commit.
        state.gc_cursor = next_cursor;
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// Removes the oldest collected tombstones from disk. Returns the number of rows processed.
    fn purge_batch(
        &self,
        state: &mut StoreState,
        up_to: Hlc,
        rows_max: usize,
        progress: &mut PurgeProgress,
    ) -> Result<usize, StoreError> {
        let up_to = up_to.min(state.gc_cursor.time);
        let mut rows = self.read_index_rows(Space::Tombstones, Bound::Unbounded, up_to, rows_max)?;
        rows.retain(|row| {
            decode_index_row(row)
                .is_none_or(|(time, engine_key)| state.gc_cursor.has_passed(time, engine_key))
        });
        let row_count = rows.len();
        let mut txn = WriteTxn::for_gc(row_count);
        let records = self.load_indexed_records(&state.gc_cursor, Space::Tombstones, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, engine_key, previous, .. } in &records {
            if previous.times.gc_time == Some(*time) {
                progress.purged += 1;
                txn.replace(key, *token, engine_key, *previous, None, &state.gc_cursor);
            } else {
                txn.delete_index_row(Space::Tombstones, row.clone());
            }
        }
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// Loads the records that the index rows refer to. Malformed rows are added to `txn` for deletion.
    fn load_indexed_records(
        &self,
        gc_cursor: &GcCursor,
        space: Space,
        rows: Vec<Box<[u8]>>,
        txn: &mut WriteTxn<'_>,
    ) -> Result<Vec<IndexedRecord>, StoreError> {
        let mut records = Vec::with_capacity(rows.len());
        for row in rows {
            let decoded = decode_index_row(&row).and_then(|(time, engine_key)| {
                let (token, key) = record::decode_engine_key(engine_key).ok()?;
                Some((time, token, key, Box::<[u8]>::from(engine_key)))
            });
            let Some((time, token, key, engine_key)) = decoded else {
                txn.delete_index_row(space, row);
                continue;
            };
            let loaded = self.read_record(&key, &engine_key)?;
            let previous = PreviousRecord::new(&loaded, &engine_key, gc_cursor);
            records.push(IndexedRecord { row, time, key, token, engine_key, loaded, previous });
        }
        Ok(records)
    }

    /// Reads up to `limit` rows of a time index, earliest first, ending at the time `up_to`. A read error
    /// stops the store.
    pub(super) fn read_index_rows(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        up_to: Hlc,
        limit: usize,
    ) -> Result<Vec<Box<[u8]>>, StoreError> {
        txn::read_index_rows(&*self.engine, space, from, up_to, limit)
            .map_err(|error| self.fail_read("an index cannot be read", error))
    }
}
