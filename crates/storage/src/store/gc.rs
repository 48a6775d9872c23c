//! Forgetting, in the two steps of a purge: tombstones leave tree, sketch and count once the watermark has passed them,
//! and the disk after a grace, in which merges still see them. What has expired leaves at once.

use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use model::{Hlc, Key};

use super::{GcBounds, GcCursor, GcProgress, PurgeProgress, Seq, TombstoneStats, record, txn};
use crate::engine::Space;
use crate::store::txn::{
    EntryState, KeyChange, PreviousRecord, WriteTxn, decode_index_row, encode_index_row,
};
use crate::store::{self, LoadedRecord, Store, StoreError, StoreState};

/// Entries looked at in one critical section at most.
const ROWS_PER_TXN: usize = 128;

/// A row of an index, and the record it names.
struct IndexedRecord {
    row: Box<[u8]>,
    time: Hlc,
    key: Key,
    token: u64,
    engine_key: Box<[u8]>,
    loaded: LoadedRecord,
    previous: PreviousRecord,
}

impl Store {
    /// Step one of a purge, by state and marks alone. Tombstones whose context lies at or under the watermark leave
    /// tree, sketch and count, not the disk; entries whose last expiry is at or under the horizon leave altogether;
    /// expired siblings of others are removed. At most `limit` entries a call (0 counts as 1), a few at a time in one
    /// critical section: call it until it is done.
    ///
    /// Marks never fall: lower ones than before change nothing. From the first call on they count for merges (see
    /// [`Store::merge`]). Until the call that is done, tombstones that arrive between where the purge has come and
    /// the watermark stand in the tree, and leave it with the others: as if the watermark rose in small steps. They
    /// must be on the node's disk before, so that the next [`Store::open`] is handed no lower ones.
    ///
    /// # Errors
    /// When the store could not; a part may have been done.
    pub fn advance_gc(&self, gc_bounds: GcBounds, limit: usize) -> Result<GcProgress, StoreError> {
        let mut progress = GcProgress::default();
        let mut remaining = limit.max(1);
        while remaining > 0 && !progress.done {
            let mut state = self.lock_for_write()?;
            let gc_bounds = self.gc_bounds.raise(gc_bounds);
            let rows_max = remaining.min(ROWS_PER_TXN);
            let mut processed = self.expire_batch(&mut state, gc_bounds.horizon, rows_max, &mut progress)?;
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

    /// Step two of a purge: takes off the disk at most `limit` tombstones (0 counts as 1) that left the tree by a
    /// watermark at or under `upto`. Merges know nothing of them from then on: the grace must be over, and every
    /// session ended that was open when they left the tree.
    ///
    /// # Errors
    /// When the store could not; a part may have been done.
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

    /// How far forgetting has come. May be called from the `decide` of [`Store::update`]: what it says holds until
    /// that has returned.
    #[must_use]
    pub fn gc_bounds(&self) -> GcBounds {
        self.gc_bounds.get()
    }

    /// Tombstones and bytes that wait, for the watermark and for the end of the grace.
    #[must_use]
    pub fn tombstone_stats(&self) -> TombstoneStats {
        self.lock().stats.tombstone_stats
    }

    /// Whether a value expires at or under this time, and so waits for the horizon.
    ///
    /// # Errors
    /// The index cannot be read, which stops the store.
    pub fn has_expired_values(&self, now: Hlc) -> Result<bool, StoreError> {
        Ok(!self.read_index_rows(Space::Expiry, Bound::Unbounded, now, 1)?.is_empty())
    }

    /// A step of growth, or of shrinking after much was forgotten.
    fn lock_and_resize_tree(&self) -> Result<(), StoreError> {
        let mut state = self.lock_if_open()?;
        self.resize_tree_step(&mut state, store::RESIZE_ENTRIES_PER_STEP).map(drop)
    }

    /// Does what the first rows of the expiry index say, and gives how many there were.
    fn expire_batch(
        &self,
        state: &mut StoreState,
        horizon: Hlc,
        rows_max: usize,
        progress: &mut GcProgress,
    ) -> Result<usize, StoreError> {
        let rows = self.read_index_rows(Space::Expiry, Bound::Unbounded, horizon, rows_max)?;
        let mut txn = WriteTxn::with_capacity(rows.len());
        let row_count = rows.len();
        let mut records = self.load_indexed_records(&state.gc_cursor, Space::Expiry, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, engine_key, loaded, previous } in &mut records {
            if previous.times.expiry != Some(*time) {
                txn.delete_index_row(Space::Expiry, std::mem::take(row));
                continue;
            }
            let location = (&*key, *token, &**engine_key);
            if loaded.entry.is_fully_expired_at(horizon) {
                progress.expired += 1;
                // By this machine's clock it may have expired before, and was told then.
                let already_logged =
                    loaded.entry.siblings().len() == 1 && self.expiry_notifier.is_logged(*time);
                let previous = if already_logged { previous.without_siblings() } else { *previous };
                txn.replace(location, previous, None, &state.gc_cursor);
                continue;
            }
            progress.trimmed += 1;
            loaded.entry.remove_expired(horizon);
            let digest = loaded.entry.digest(key, &self.digest_key);
            let record = Bytes::from(record::encode(&loaded.entry, digest));
            txn.replace(location, *previous, Some((&loaded.entry, digest, record)), &state.gc_cursor);
        }
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// Takes the next tombstones out of the tree, and gives how many rows there were. Nothing is written for that.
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
        let last = rows.last().filter(|_| row_count == rows_max).and_then(|row| decode_index_row(row));
        let next_cursor = last.map_or(GcCursor::up_to(watermark), |(time, engine_key)| GcCursor {
            time,
            last_key: Some(engine_key.into()),
        });
        let mut txn = WriteTxn::with_capacity(row_count);
        let records = self.load_indexed_records(&state.gc_cursor, Space::Tombstones, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, previous, .. } in &records {
            match previous.entry_state {
                EntryState::Tombstone { bytes, .. } if previous.times.gc_time == Some(*time) => {
                    progress.collected += 1;
                    let new_state = EntryState::Collected { bytes };
                    let change = KeyChange {
                        key,
                        token: *token,
                        old_state: previous.entry_state,
                        new_state,
                        change_log_offset: None,
                    };
                    txn.changes.push(change);
                }
                _ => txn.delete_index_row(Space::Tombstones, row.clone()),
            }
        }
        // From here on the entries in the tree are those that this place says.
        state.gc_cursor = next_cursor;
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// Takes the first tombstones that have left the tree off the disk, and gives how many rows there were.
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
        let mut txn = WriteTxn::with_capacity(row_count);
        let records = self.load_indexed_records(&state.gc_cursor, Space::Tombstones, rows, &mut txn)?;
        for IndexedRecord { row, time, key, token, engine_key, previous, .. } in &records {
            if previous.times.gc_time == Some(*time) {
                progress.purged += 1;
                txn.replace((key, *token, engine_key), *previous, None, &state.gc_cursor);
            } else {
                txn.delete_index_row(Space::Tombstones, row.clone());
            }
        }
        self.commit(state, txn)?;
        Ok(row_count)
    }

    /// The records that rows name. Rows that name none are removed.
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

    /// Some rows of an index up to a time, the earliest first.
    pub(super) fn read_index_rows(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        up_to: Hlc,
        limit: usize,
    ) -> Result<Vec<Box<[u8]>>, StoreError> {
        txn::read_index_rows(&*self.engine, space, from, up_to, limit).map_err(|error| {
            self.stop(&format!("an index cannot be read: {error}"));
            StoreError::Engine(error)
        })
    }
}

// Values that expire by this machine's clock. No read shows them from then on, which is a change like any other to whoever follows
// the store. They leave it later, once the cluster agrees that they have expired.

/// Keys that are told in one critical section.
const EXPIRED_KEYS_PER_LOCK: usize = 1_024;

/// What is called when something comes that expires sooner than all that is there, in the critical section.
type ExpiryCallback = Box<dyn Fn() + Send + Sync>;

/// How far expiries were told, and who is to hear of one that comes sooner than the next.
#[derive(Default)]
pub(super) struct ExpiryNotifier {
    /// All that expires at or under this time was told.
    logged_up_to: AtomicU64,
    /// When the next one was that somebody waits for; 0 where nobody does.
    notify_before: AtomicU64,
    callback: Mutex<Option<ExpiryCallback>>,
}

impl fmt::Debug for ExpiryNotifier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Expiring").field("told", &self.logged_up_to).finish_non_exhaustive()
    }
}

impl ExpiryNotifier {
    fn is_logged(&self, expiry: Hlc) -> bool {
        expiry.as_u64() <= self.logged_up_to.load(Ordering::SeqCst)
    }

    /// Something was written that expires then.
    pub(super) fn notify_if_earlier(&self, expiry: Hlc) {
        if expiry.as_u64() < self.notify_before.load(Ordering::SeqCst)
            && self.notify_before.swap(0, Ordering::SeqCst) > 0
            && let Some(callback) = &*self.callback.lock().unwrap_or_else(PoisonError::into_inner)
        {
            callback();
        }
    }
}

impl Store {
    /// What is called when something is written that expires before what [`Store::log_expired_keys`] has named, in place of what it
    /// was. It must not call the store.
    pub fn on_earlier_expiry(&self, callback: Box<dyn Fn() + Send + Sync>) {
        *self.expiry_notifier.callback.lock().unwrap_or_else(PoisonError::into_inner) = Some(callback);
    }

    /// Adds to the log of changes which keys have values that expired since the last call, by the clock of whoever calls, and says
    /// when the next one does; none where nothing expires.
    ///
    /// # Errors
    /// When the store has stopped, or does so since the index cannot be read.
    pub fn log_expired_keys(&self, now: Hlc) -> Result<Option<Hlc>, StoreError> {
        // Before the look at what is there: whatever comes after that makes the call.
        self.expiry_notifier.notify_before.store(u64::MAX, Ordering::SeqCst);
        // Where the clock was set back it is told again what expires again.
        let logged_up_to = Hlc::from_u64(self.expiry_notifier.logged_up_to.load(Ordering::SeqCst)).min(now);
        let mut from = logged_up_to.next().map(|next| Bound::Included(encode_index_row(next, &[])));
        while let Some(start) = from.take() {
            let rows = self.read_index_rows(
                Space::Expiry,
                start.as_ref().map(|row| &**row),
                now,
                EXPIRED_KEYS_PER_LOCK,
            )?;
            self.append_expired_keys(&rows)?;
            from = rows.into_iter().next_back().map(Bound::Excluded);
        }
        self.expiry_notifier.logged_up_to.store(now.as_u64(), Ordering::SeqCst);
        let Some(after_now) = now.next() else { return Ok(None) };
        let rows = self.read_index_rows(
            Space::Expiry,
            Bound::Included(&*encode_index_row(after_now, &[])),
            Hlc::MAX,
            1,
        )?;
        let next_expiry = rows.first().and_then(|row| decode_index_row(row)).map(|(time, _)| time);
        self.expiry_notifier
            .notify_before
            .fetch_min(next_expiry.map_or(u64::MAX, Hlc::as_u64), Ordering::SeqCst);
        Ok(next_expiry)
    }

    /// Gives each of these a number of its own, as a write has: whoever follows the store goes by those.
    fn append_expired_keys(&self, rows: &[Box<[u8]>]) -> Result<(), StoreError> {
        let decode_key = |row: &[u8]| Some(record::decode_engine_key(decode_index_row(row)?.1).ok()?.1);
        let keys: Vec<Key> = rows.iter().filter_map(|row| decode_key(row)).collect();
        if keys.is_empty() {
            return Ok(());
        }
        // For the order alone: nothing is written to the engine.
        let _write_lock = self.lock_if_open()?;
        let base_seq = self.assign_seqs(keys.len() as u64).0 - keys.len() as u64;
        self.change_log
            .append(keys.iter().zip(1..).map(|(key, offset)| (Seq(base_seq + offset), key.as_bytes())));
        Ok(())
    }
}
