//! The store, which keeps a node's entries, their indexes, the Merkle tree and the counters consistent.
//!
//! An *entry* holds the siblings and causal context of one key, and a *record* is its encoding on disk. A
//! *token* is a key's hash position. A key is *live* if its entry has a sibling; otherwise the entry is a
//! tombstone. The *critical section* is the code that runs under the store's single write lock.
//!
//! | file | contents |
//! |---|---|
//! | `txn` | write transactions, which update records, indexes, the tree, counters and snapshots together |
//! | `merge` | merging batches of entries from other nodes |
//! | `versions` | detecting whether a record changed after it was read outside the lock |
//! | `record` | the encoding of entries in the engine |
//! | `damage` | stopping the store, removing damaged records, and scrubbing |
//! | `open` | the startup scan and the clean stop marker |
//! | `snapshot` | point-in-time snapshots |
//! | `bulk`, `list` | bulk reads of entries, and listings of live keys |
//! | `key_index` | deferred writes to the key index, and its repair after a crash |
//! | `gc` | garbage collection of tombstones and expired values |
//! | `budget` | the limit on data from other members when the disk is nearly full |
//! | `reclaim` | the scheduling of compactions |

mod budget;
mod bulk;
mod damage;
mod gc;
mod key_index;
mod list;
mod merge;
mod open;
mod reclaim;
mod record;
mod snapshot;
mod txn;
mod versions;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

pub use bulk::{RangePage, StoredEntry};
use bytes::Bytes;
pub use damage::ScrubBatch;
pub use key_index::DEFERRED_INDEX_BYTES_MAX;
use key_index::DeferredIndexKeys;
pub use list::{LIST_BYTES_MAX, ListingPage, ListingQuery, ListingRow};
pub use merge::BatchMergeOutcome;
use merkle::{RangeDigest, Tree, TreeSnapshot};
use model::{DigestKey, Entry, Hlc, Key};
pub use open::{CORRUPT_LISTED_MAX, CorruptRecordInfo, GapStatus, OpenReport, ReadFailure, read_all};
use reclaim::ChurnCounters;
pub use reclaim::{CompactionScheduler, DiskState};
pub use snapshot::{SNAPSHOT_CHANGES_MAX, SNAPSHOTS_MAX, SnapshotId, SnapshotRow, StoreSnapshot};
use thiserror::Error;
use txn::{EntryStats, PreviousRecord, WriteTxn};
use versions::{StripedVersions, Version};

use crate::change_log::{ChangedKeys, SharedChangeLog};
use crate::checksum::Checksum;
use crate::chunks::INLINE_BYTES_MAX;
use crate::engine::{Engine, EngineError, INLINE_PREFIX_BYTES, Space, ValuePart};
use crate::store::damage::StopState;
pub use crate::store::damage::{DAMAGED_REMOVED_MAX, DamagedRecord, DataLoss, LossHandler};
use crate::store::gc::ExpiryNotifier;

/// The sequence number of a write, which is unique within a store. Writes are numbered from 1, and 0
/// represents the data that existed when the store was opened. A write is durable once [`Store::durable_seq`]
/// has reached its sequence number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

/// The numbers of live keys and tombstones in a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// The number of entries that have at least one sibling, even an expired one.
    pub keys: u64,
    /// The number of tombstones that the watermark has not passed yet.
    pub tombstones: u64,
}

/// The result of a successful update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateOutcome {
    /// The stored entry after the update.
    pub entry: Entry,
    /// The sequence number that must be durable before the caller responds. It also covers the data that the
    /// update read, even if nothing was written.
    pub seq: Seq,
    /// Whether anything was written.
    pub changed: bool,
}

/// A node's local replica: entries and indexes in an engine, and a Merkle tree over the entries in memory.
///
/// Every write holds one mutex while it computes the new entry, passes the record to the engine, and updates
/// the tree and all open snapshots. Single-key reads do not take the mutex, and a write reads the record that
/// it replaces before locking, if that record is small. Writes are durable only after a flush (see [`Seq`]).
///
/// A write adds its index rows before the record and removes obsolete index rows after the record. A crash
/// can therefore leave extra index rows, which are harmless, but never missing ones. The exception is a large
/// merge, whose key index rows are written later, or rebuilt on the next open after a crash.
///
/// The tree, its sketch and the counts depend only on the entries and on the progress of
/// [`Store::advance_gc`]. They exclude tombstones whose context is at or below the watermark, even while the
/// engine still contains those tombstones.
pub struct Store {
    engine: Arc<dyn Engine>,
    digest_key: DigestKey,
    state: Mutex<StoreState>,
    versions: StripedVersions,
    last_seq: AtomicU64,
    durable_seq: AtomicU64,
    idle_signal: IdleSignal,
    /// Held during an engine flush, so that flushes never overlap.
    flush_lock: Mutex<()>,
    flush_observer: FlushObserver,
    stop_state: StopState,
    gc_bounds: AtomicGcBounds,
    change_log: SharedChangeLog,
    churn: ChurnCounters,
    peer_budget: budget::PeerBudget,
    expiry_notifier: ExpiryNotifier,
    deferred_index_keys: DeferredIndexKeys,
    open_report: OpenReport,
}

/// The state that is protected by the write lock.
struct StoreState {
    tree: Tree,
    stats: EntryStats,
    checksum: Option<Checksum>,
    gc_cursor: GcCursor,
    snapshots: BTreeMap<SnapshotId, TreeSnapshot>,
    snapshots_created: u64,
    /// Set by a clean stop, after which the store rejects writes.
    closed: bool,
}

/// A decoded and verified record. If the key has no record, `digest` is `None` and `entry` is blank.
struct LoadedRecord {
    digest: Option<u128>,
    entry: Entry,
    /// The encoded size of the record in bytes.
    record_len: usize,
}

impl Store {
    /// Returns the entry of a key, which may be a tombstone and may not be durable yet.
    ///
    /// # Errors
    /// Returns an error and stops the store if the record is unreadable or damaged. See [`StoreError`].
    pub fn get(&self, key: &Key) -> Result<Option<Entry>, StoreError> {
        let loaded = self.read_record(key, &record::engine_key(key.token().0, key.as_bytes()))?;
        Ok(loaded.digest.map(|_| loaded.entry))
    }

    /// Atomically reads, modifies and writes the entry of a key.
    ///
    /// `decide` receives the current entry, which is blank if the key has none, and returns the new entry.
    /// `Ok(None)` leaves the entry unchanged, and a blank entry removes the record. `decide` runs in the
    /// critical section, so it must not call the store.
    ///
    /// # Errors
    /// Returns the error from `decide` or from the store. Nothing has changed, unless the store has stopped.
    /// In that case the write may or may not be present after a restart.
    pub fn update<E>(
        &self,
        key: &Key,
        decide: impl FnOnce(Entry) -> Result<Option<Entry>, E>,
    ) -> Result<UpdateOutcome, UpdateError<E>> {
        self.ensure_not_stopped()?;
        let token = key.token().0;
        let engine_key = record::engine_key(token, key.as_bytes());
        let prefetched = (self.versions.get(token), self.read_small_record(key, &engine_key)?);
        let mut state = self.lock_for_write()?;
        let loaded = self.reload_if_stale((key, token, &engine_key), prefetched)?;
        let previous = PreviousRecord::new(&loaded, &engine_key, &state.gc_cursor);
        let unchanged = |entry| UpdateOutcome { entry, seq: self.last_assigned_seq(), changed: false };
        let Some(new_entry) = decide(loaded.entry).map_err(UpdateError::Rejected)? else {
            return Ok(unchanged(self.read_record(key, &engine_key)?.entry));
        };
        match self.replace_record(&mut state, (key, token, &engine_key), previous, &new_entry)? {
            Some(seq) => Ok(UpdateOutcome { entry: new_entry, seq, changed: true }),
            None => Ok(unchanged(new_entry)),
        }
    }

    /// Returns the numbers of live keys and tombstones in the tree.
    #[must_use]
    pub fn counts(&self) -> EntryCounts {
        self.lock().stats.counts()
    }

    /// Returns the memory usage of the tree and its sketch, in bytes.
    #[must_use]
    pub fn tree_bytes(&self) -> usize {
        self.lock().tree.memory_bytes()
    }

    /// Returns the current root digest of the tree. Members compare this digest, and operators see its
    /// [`RangeDigest::root_hash`].
    #[must_use]
    pub fn root(&self) -> RangeDigest {
        self.lock().tree.root()
    }

    /// Returns the sequence number of the last write, which covers everything that was read before this call.
    /// The call waits for a write in progress, because a read can see a write before it has a sequence
    /// number.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        let _write_lock = self.lock();
        self.last_assigned_seq()
    }

    /// Returns the last assigned sequence number without taking the lock. This is enough to detect new
    /// writes, but an earlier read may have seen a newer write (see [`Store::last_seq`]).
    #[must_use]
    pub fn last_assigned_seq(&self) -> Seq {
        Seq(self.last_seq.load(Ordering::SeqCst))
    }

    /// Assigns sequence numbers to writes that were just applied, schedules a flush, and returns the last
    /// number. The caller must hold the write lock.
    fn assign_seqs(&self, writes: u64) -> Seq {
        let last_seq = self.assign_seqs_without_flush(writes);
        self.idle_signal.notify_write(last_seq);
        last_seq
    }

    /// Like `assign_seqs`, but does not schedule a flush. The writes are flushed with a later write, or when
    /// a caller waits for durability.
    fn assign_seqs_without_flush(&self, writes: u64) -> Seq {
        Seq(self.last_seq.fetch_add(writes, Ordering::SeqCst) + writes)
    }

    /// Returns whether the disk is keeping up with writes. If it is not, the next write blocks.
    #[must_use]
    pub fn has_write_capacity(&self) -> bool {
        self.engine.has_write_capacity()
    }

    /// Blocks the calling thread until the disk has caught up with writes.
    pub fn wait_for_write_capacity(&self) {
        self.engine.wait_for_write_capacity();
    }

    /// Returns the sequence number up to which all writes are on stable storage.
    #[must_use]
    pub fn durable_seq(&self) -> Seq {
        Seq(self.durable_seq.load(Ordering::Acquire))
    }

    /// Makes all earlier writes durable and returns the last sequence number. Does nothing if they are
    /// already durable.
    ///
    /// # Errors
    /// Returns an error if durability cannot be confirmed. The store has then stopped.
    pub fn flush(&self) -> Result<Seq, StoreError> {
        let _flush_lock = self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.ensure_not_stopped()?;
        let last_seq = self.last_seq();
        if self.durable_seq() < last_seq {
            self.flush_engine(last_seq)?;
        }
        Ok(last_seq)
    }

    /// Flushes the engine and marks all writes up to `last_seq` as durable. Calls must not overlap, and
    /// `last_seq` must have been read before the call.
    fn flush_engine(&self, last_seq: Seq) -> Result<(), StoreError> {
        let flush_guard = self.flush_observer.start_flush();
        let result = self.engine.flush();
        drop(flush_guard);
        result.map_err(|error| self.stop(&format!("a flush failed: {error}")))?;
        self.durable_seq.store(last_seq.0, Ordering::Release);
        Ok(())
    }

    /// Returns the report of the scan that opened the store.
    #[must_use]
    pub fn open_report(&self) -> &OpenReport {
        &self.open_report
    }

    /// Takes the write lock. A poisoned lock stops the store, because the panic may have left the tree
    /// inconsistent with the entries.
    fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.stop("a write was interrupted by a panic");
            poisoned.into_inner()
        })
    }

    /// Takes the write lock once the disk can accept a write. Waiting for the disk before locking avoids
    /// blocking other threads.
    fn lock_for_write(&self) -> Result<MutexGuard<'_, StoreState>, StoreError> {
        loop {
            self.wait_for_write_capacity();
            let state = self.lock_if_open()?;
            // Other writers may have used up the capacity while this thread waited for the lock.
            if self.has_write_capacity() {
                return Ok(state);
            }
        }
    }

    fn lock_if_open(&self) -> Result<MutexGuard<'_, StoreState>, StoreError> {
        let state = self.lock();
        self.ensure_not_stopped()?;
        if state.closed { Err(StoreError::Closed) } else { Ok(state) }
    }

    /// Reads and verifies a record. An unreadable or damaged record stops the store.
    fn read_record(&self, key: &Key, engine_key: &[u8]) -> Result<LoadedRecord, StoreError> {
        self.verify_record(key, self.engine.get(Space::Entries, engine_key))
    }

    /// Like `read_record`, but returns `None` for a large record. Writers call this before they take the
    /// lock, and each waiting writer would otherwise hold a copy of a large record in memory.
    fn read_small_record(&self, key: &Key, engine_key: &[u8]) -> Result<Option<LoadedRecord>, StoreError> {
        match self.engine.get_small(Space::Entries, engine_key) {
            Ok(Some(value)) if value.len() == INLINE_PREFIX_BYTES || value.len() > INLINE_BYTES_MAX => {
                Ok(None)
            }
            record => self.verify_record(key, record).map(Some),
        }
    }

    fn verify_record(
        &self,
        key: &Key,
        record: Result<Option<Bytes>, EngineError>,
    ) -> Result<LoadedRecord, StoreError> {
        let record = record.map_err(|error| {
            self.stop(&format!("the record of {key} cannot be read: {error}"));
            StoreError::Engine(error)
        })?;
        let Some(record) = record else { return Ok(LoadedRecord::absent()) };
        let (digest, entry) = record::decode(key, &record, &self.digest_key).map_err(|reason| {
            self.stop_for_damage(&format!("the record of {key} is damaged: {reason}"));
            StoreError::Corrupt { key: key.clone(), reason }
        })?;
        Ok(LoadedRecord { digest: Some(digest), entry, record_len: record.len() })
    }

    /// Returns the prefetched record, or reads the record if it was not prefetched or may have changed since.
    /// The caller must hold the write lock.
    fn reload_if_stale(
        &self,
        (key, token, engine_key): (&Key, u64, &[u8]),
        prefetched: (Version, Option<LoadedRecord>),
    ) -> Result<LoadedRecord, StoreError> {
        match prefetched {
            (version, Some(loaded)) if version == self.versions.get(token) => Ok(loaded),
            _ => self.read_record(key, engine_key),
        }
    }

    /// Replaces `previous` with `new_entry` and commits the change. Returns `None` if the two are equal.
    fn replace_record(
        &self,
        state: &mut StoreState,
        location: (&Key, u64, &[u8]),
        previous: PreviousRecord,
        new_entry: &Entry,
    ) -> Result<Option<Seq>, StoreError> {
        let digest = (!new_entry.is_blank()).then(|| new_entry.digest(location.0, &self.digest_key));
        if digest == previous.digest {
            return Ok(None);
        }
        let new_record = digest.map(|digest| (new_entry, digest, record::encode(new_entry, digest).into()));
        let mut txn = WriteTxn::with_capacity(1);
        txn.replace(location, previous, new_record, &state.gc_cursor);
        self.commit(state, txn).map(Some)
    }
}

impl LoadedRecord {
    fn absent() -> LoadedRecord {
        LoadedRecord { digest: None, entry: Entry::default(), record_len: 0 }
    }
}

/// An error from a store operation.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// The store has permanently stopped writing because the engine failed or a record is damaged. Reads
    /// continue where possible. To write again, the store must be reopened: see
    /// [`super::Store::engine_for_recovery`].
    #[error("the store has stopped writing: {0}")]
    Stopped(Arc<str>),
    /// The store accepts no more writes after [`super::Store::record_clean_stop`].
    #[error("the store is closed because the node is shutting down")]
    Closed,
    /// A record failed verification. The store has stopped.
    #[error("the record of {key} is damaged: {reason}")]
    Corrupt {
        /// The key of the damaged record.
        key: Key,
        /// A description of the damage.
        reason: String,
    },
    /// A read from the engine failed. The store has stopped.
    #[error("the engine failed: {0}")]
    Engine(#[from] EngineError),
    /// A damaged record could not be saved for inspection, so it remains in the engine.
    #[error("a damaged record could not be saved for inspection: {0}")]
    LossHandlerFailed(String),
    /// The maximum number of snapshots is already open.
    #[error("the limit of {0} open snapshots has been reached")]
    TooManySnapshots(usize),
    /// The store has not assigned this sequence number to any write.
    #[error("no write has the sequence number {0:?}")]
    UnknownSeq(Seq),
    /// The flusher shut down before it could confirm that the write was durable.
    #[error("the flusher has stopped")]
    FlusherStopped,
}

/// An error from [`super::Store::update`].
#[derive(Debug, Clone, Error)]
pub enum UpdateError<E> {
    /// The store failed or is closed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The `decide` callback rejected the update.
    #[error("{0}")]
    Rejected(E),
}

/// A callback that runs when an engine flush starts and when it finishes, whether or not it succeeded. It
/// must not call the store.
pub type FlushCallback = Box<dyn Fn(FlushEvent) + Send + Sync>;

/// The start or end of a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushEvent {
    /// A flush is starting.
    Started,
    /// A flush has finished, successfully or not.
    Finished,
}

/// Holds the optional callback that measures flushes.
#[derive(Default)]
pub(crate) struct FlushObserver(OnceLock<FlushCallback>);

impl FlushObserver {
    /// Reports the start of a flush, and returns a guard that reports its end when dropped.
    fn start_flush(&self) -> impl Drop + use<'_> {
        self.notify(FlushEvent::Started);
        FlushGuard(self)
    }

    fn notify(&self, event: FlushEvent) {
        if let Some(callback) = self.0.get() {
            callback(event);
        }
    }
}

struct FlushGuard<'a>(&'a FlushObserver);

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        self.0.notify(FlushEvent::Finished);
    }
}

impl Store {
    /// Registers a callback for all future flushes. Flushes never overlap. Only the first registration has an
    /// effect.
    pub fn on_flush(&self, callback: FlushCallback) {
        let _ = self.flush_observer.0.set(callback);
    }
}

impl Store {
    /// Returns up to `limit` keys whose values changed after `seq`, oldest first. Returns `None` if the
    /// bounded change log no longer reaches back to `seq`. Writes that changed only an entry's context are
    /// not logged. The changes may not be durable yet.
    ///
    /// If `notify_if_empty` is set and the result is empty, the next change invokes the [`Store::on_change`]
    /// callback once.
    #[must_use]
    pub fn changes_after(&self, seq: Seq, limit: usize, notify_if_empty: bool) -> Option<ChangedKeys> {
        self.change_log.changes_after(seq, limit, notify_if_empty)
    }

    /// Returns the sequence number of the last logged change, or 0 if there has been none.
    #[must_use]
    pub fn last_change_seq(&self) -> Seq {
        self.change_log.last_seq()
    }

    /// Sets the callback that `changes_after` arms, replacing any previous callback. It runs in the critical
    /// section, so it must be fast and must not call the store.
    pub fn on_change(&self, callback: Box<dyn Fn() + Send + Sync>) {
        self.change_log.on_change(callback);
    }

    /// Appends the keys that a transaction changed to the change log. `last_seq` is the sequence number of
    /// the transaction's last write.
    fn append_to_change_log(&self, txn: &WriteTxn<'_>, writes: u64, last_seq: Seq) {
        let base_seq = last_seq.0.saturating_sub(writes);
        let changed_keys = txn.changes.iter().filter_map(|change| {
            let offset = change.change_log_offset?;
            Some((Seq(base_seq + offset + 1), change.key.as_bytes()))
        });
        self.change_log.append(changed_keys);
    }
}

// The tree is resized incrementally to avoid pauses. Each write processes a few entries, and more are
// processed while the node is idle.

/// The number of entries that a write processes while the tree is resizing. The key count must double before
/// the tree needs to grow again, so any value above one finishes in time. Each entry costs about as much as
/// the write's own bookkeeping.
const RESIZE_ENTRIES_PER_WRITE: usize = 8;
/// The maximum number of entries that one transaction processes while the tree is resizing.
const RESIZE_ENTRIES_PER_TXN_MAX: usize = 1024;
/// The number of entries that one call of [`Store::maintain`] processes while the tree is resizing.
const RESIZE_ENTRIES_PER_STEP: usize = 512;

/// Returns the size of the resize step that follows a transaction with `writes` changes.
fn resize_entries_per_txn(writes: usize) -> usize {
    (writes * 4).clamp(RESIZE_ENTRIES_PER_WRITE, RESIZE_ENTRIES_PER_TXN_MAX)
}

/// A page of `(token, digest)` pairs in token order, and the token at which the next page starts, if any.
type DigestPage = (Vec<(u64, u128)>, Option<u64>);

impl Store {
    /// Runs one bounded step of background work, and returns whether more work remains. Call this when the
    /// node is idle.
    ///
    /// A step writes deferred key index rows or resizes the tree, and takes well under a millisecond if the
    /// pages are cached. Unless a caller waits for its durability, a bulk load is flushed after its last key
    /// index row is written.
    ///
    /// # Errors
    /// Returns an error if the store has stopped. The step also stops the store if the tree does not match
    /// the entries.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        let mut state = self.lock_if_open()?;
        if !self.has_deferred_index_keys() {
            return self.resize_tree_step(&mut state, RESIZE_ENTRIES_PER_STEP);
        }
        if self.has_write_capacity() {
            self.write_deferred_index_keys(&mut state)?;
        }
        Ok(true)
    }

    /// Announces that `entry_count` entries are about to be merged, so that an empty store can size its tree
    /// in advance. Otherwise every growth step would read all entries again. Pass 0 when the merge is over.
    pub fn set_expected_entries(&self, entry_count: u64) {
        self.lock().tree.set_expected_keys(entry_count);
    }

    /// Starts or continues a resize if the tree needs one, and returns whether more work remains. The tree
    /// does not shrink while a snapshot is open, because a snapshot cannot be read from a tree with fewer
    /// leaves.
    fn resize_tree_step(&self, state: &mut StoreState, limit: usize) -> Result<bool, StoreError> {
        let can_shrink = state.snapshots.is_empty();
        if state.tree.should_grow() {
            state.tree.start_growing();
        } else if can_shrink && state.tree.should_shrink() {
            state.tree.start_shrinking();
        }
        let Some(cursor) = state.tree.resize_cursor() else { return Ok(false) };
        if state.tree.is_shrinking() && !can_shrink {
            return Ok(false);
        }
        let (digests, next_token) = self.read_digests_from(cursor, limit, &state.gc_cursor)?;
        let finished = state
            .tree
            .resize_step(digests, next_token)
            .map_err(|error| self.stop(&format!("the tree cannot grow: {error}")))?;
        Ok(!finished || state.tree.should_grow() || (can_shrink && state.tree.should_shrink()))
    }

    /// Reads the digests of about `limit` entries, starting at `token` and skipping collected tombstones.
    fn read_digests_from(
        &self,
        token: u64,
        limit: usize,
        gc_cursor: &GcCursor,
    ) -> Result<DigestPage, StoreError> {
        let mut digests: Vec<(u64, u128)> = Vec::with_capacity(limit);
        let (mut next_token, mut truncated, mut row_count, mut last_token) = (None, false, 0, None);
        let from = record::token_lower_bound(token);
        let mut visit = |key: &[u8], value: &[u8]| {
            let (Some((token, _)), Some(header)) =
                (record::split_engine_key(key), record::decode_header(value))
            else {
                truncated = true;
                return ControlFlow::Break(());
            };
            // A page never ends between two keys that have the same token.
            if row_count >= limit && last_token.is_some_and(|last_token| last_token != token) {
                next_token = Some(token);
                return ControlFlow::Break(());
            }
            (row_count, last_token) = (row_count + 1, Some(token));
            if !header.is_collected(key, gc_cursor) {
                digests.push((token, header.digest));
            }
            ControlFlow::Continue(())
        };
        let part = ValuePart::Prefix(record::HEADER_BYTES);
        let result =
            self.engine.range(Space::Entries, Bound::Included(&from), Bound::Unbounded, part, &mut visit);
        result.map_err(|error| self.stop(&format!("entries cannot be read: {error}")))?;
        if truncated {
            return Err(self.stop_for_damage("a record is cut short"));
        }
        Ok((digests, next_token))
    }
}

/// The times up to which garbage can be collected. Neither time ever decreases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcBounds {
    /// The time up to which every member knows every write. A tombstone whose context is at or below it is no
    /// longer needed.
    pub watermark: Hlc,
    /// The time up to which values have expired on every member.
    pub horizon: Hlc,
}

/// The result of one call of [`super::Store::advance_gc`].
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
    /// The sequence number that must be durable for this work to be durable.
    pub seq: Seq,
}

/// The result of one call of [`super::Store::purge_tombstones`].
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
    pub collected: u64,
    /// The size of the collected tombstones, in bytes.
    pub collected_bytes: u64,
}

/// GC bounds that can be read without the write lock. They are raised only while that lock is held.
#[derive(Debug)]
pub(crate) struct AtomicGcBounds {
    watermark: AtomicU64,
    horizon: AtomicU64,
}

impl AtomicGcBounds {
    fn new(gc_bounds: GcBounds) -> AtomicGcBounds {
        AtomicGcBounds {
            watermark: AtomicU64::new(gc_bounds.watermark.as_u64()),
            horizon: AtomicU64::new(gc_bounds.horizon.as_u64()),
        }
    }

    fn get(&self) -> GcBounds {
        GcBounds {
            watermark: Hlc::from_u64(self.watermark.load(Ordering::Acquire)),
            horizon: Hlc::from_u64(self.horizon.load(Ordering::Acquire)),
        }
    }

    /// Raises each bound to at least the given time, and returns the resulting bounds.
    fn raise(&self, gc_bounds: GcBounds) -> GcBounds {
        self.watermark.fetch_max(gc_bounds.watermark.as_u64(), Ordering::AcqRel);
        self.horizon.fetch_max(gc_bounds.horizon.as_u64(), Ordering::AcqRel);
        self.get()
    }
}

/// The position up to which tombstones have been collected (removed from the tree), in order of time and then
/// engine key. A tombstone's time, its key and this cursor fully determine whether it is in the tree.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GcCursor {
    time: Hlc,
    /// The last collected engine key at `time`, or `None` if all tombstones at that time are collected.
    last_key: Option<Box<[u8]>>,
}

impl GcCursor {
    /// Returns a cursor that has passed all tombstones at or below `time`.
    fn up_to(time: Hlc) -> GcCursor {
        GcCursor { time, last_key: None }
    }

    /// Returns whether the tombstone with this time and engine key has been collected.
    fn has_passed(&self, time: Hlc, engine_key: &[u8]) -> bool {
        time < self.time
            || (time == self.time && self.last_key.as_deref().is_none_or(|last_key| engine_key <= last_key))
    }
}

/// A callback that the first write after an idle period invokes in its critical section.
pub(crate) type WriteCallback = Box<dyn Fn() + Send + Sync>;

/// Lets the flusher sleep while there is nothing to flush, and wakes it on the next write.
#[derive(Default)]
pub(crate) struct IdleSignal {
    armed: AtomicBool,
    /// The sequence number of the last write that must be flushed even if no caller waits for it.
    due_seq: AtomicU64,
    callback: Mutex<Option<WriteCallback>>,
}

impl fmt::Debug for IdleSignal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("IdleSignal").field("armed", &self.armed).finish_non_exhaustive()
    }
}

impl IdleSignal {
    /// Records that the write `seq` needs a flush, and wakes the flusher if it is idle.
    fn notify_write(&self, seq: Seq) {
        self.due_seq.store(seq.0, Ordering::SeqCst);
        if self.armed.load(Ordering::SeqCst)
            && self.armed.swap(false, Ordering::SeqCst)
            && let Some(callback) = &*self.callback.lock().unwrap_or_else(PoisonError::into_inner)
        {
            callback();
        }
    }
}

impl Store {
    /// Sets the callback for the first write after [`Store::try_enter_idle`], replacing any previous
    /// callback. It must not call the store.
    pub(crate) fn on_write_after_idle(&self, callback: WriteCallback) {
        *self.idle_signal.callback.lock().unwrap_or_else(PoisonError::into_inner) = Some(callback);
    }

    /// Returns whether no flush is due. If it returns true, the next write invokes the `on_write_after_idle`
    /// callback.
    pub(crate) fn try_enter_idle(&self) -> bool {
        // This thread sets `armed` and then reads `due_seq`, whereas a writer sets `due_seq` and then reads
        // `armed`. With `SeqCst` ordering at least one of them sees the other's update, so no wakeup is lost.
        self.idle_signal.armed.store(true, Ordering::SeqCst);
        let is_idle = Seq(self.idle_signal.due_seq.load(Ordering::SeqCst)) <= self.durable_seq();
        if !is_idle {
            self.idle_signal.armed.store(false, Ordering::SeqCst);
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use model::DigestKey;

    use super::*;
    use crate::{GcBounds, MemoryEngine};

    #[test]
    fn gc_cursor_orders_by_time_then_key() {
        let hlc = |ms| Hlc::new(ms, 0);
        let cursor = GcCursor { time: hlc(5), last_key: Some(b"k".as_slice().into()) };
        let cases = [(4, b"z", true), (5, b"a", true), (5, b"k", true), (5, b"l", false), (6, b"a", false)];
        for (ms, key, expected) in cases {
            assert_eq!(cursor.has_passed(hlc(ms), key), expected, "{ms} {key:?}");
        }
        assert!(GcCursor::up_to(hlc(5)).has_passed(hlc(5), b"z"));
        assert!(!GcCursor::up_to(hlc(5)).has_passed(Hlc::new(5, 1), b"a"));
    }

    #[test]
    fn gc_bounds_never_decrease() {
        let bounds = |watermark, horizon| GcBounds {
            watermark: Hlc::new(watermark, 0),
            horizon: Hlc::new(horizon, 0),
        };
        let shared = AtomicGcBounds::new(bounds(5, 5));
        assert_eq!(shared.raise(bounds(7, 3)), bounds(7, 5));
        assert_eq!((shared.raise(bounds(0, 9)), shared.get()), (bounds(7, 9), bounds(7, 9)));
    }

    #[test]
    fn bulk_load_defers_flush_until_next_write_or_last_index_key() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let (mut entry, dot) =
            (Entry::default(), model::Dot { hlc: Hlc::new(1, 0), writer: model::WriterId(1) });
        entry.write(
            &Default::default(),
            dot,
            Some(model::Sibling::new(dot, "v".into(), None, model::Expiry::NEVER)),
        );
        let rows: Vec<_> = (0..1_000).map(|n| (Key::new(n.to_string()).unwrap(), entry.clone())).collect();
        store.merge(&rows[1..500]).unwrap();
        assert!(store.try_enter_idle() && store.durable_seq() < store.last_seq());
        store.merge(&rows[..1]).unwrap();
        assert!(!store.try_enter_idle());
        store.flush().unwrap();
        store.merge(&rows[500..]).unwrap();
        while store.maintain().unwrap() {}
        assert!(!store.try_enter_idle());
    }

    #[test]
    fn idle_flusher_never_misses_a_write() {
        let engine = Arc::new(MemoryEngine::new());
        let store =
            Arc::new(Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap());
        let (wake_tx, wake_rx) = mpsc::channel();
        store.on_write_after_idle(Box::new(move || wake_tx.send(()).unwrap()));
        let (start_tx, start_rx) = mpsc::channel::<()>();
        let (seq_tx, seq_rx) = mpsc::channel();
        let writer = Arc::clone(&store);
        let writer_thread = std::thread::spawn(move || {
            while start_rx.recv().is_ok() {
                seq_tx.send(writer.assign_seqs(1)).unwrap();
            }
        });
        let mut idle_count = 0;
        for _ in 0..20_000 {
            start_tx.send(()).unwrap();
            if store.try_enter_idle() {
                idle_count += 1;
                wake_rx.recv_timeout(Duration::from_secs(20)).expect("slept through a write");
            }
            let last_seq = seq_rx.recv().unwrap();
            assert_eq!(store.last_assigned_seq(), last_seq);
            store.durable_seq.store(last_seq.0, Ordering::Release);
            while wake_rx.try_recv().is_ok() {}
        }
        assert!(idle_count > 0);
        drop(start_tx);
        writer_thread.join().unwrap();
    }
}
