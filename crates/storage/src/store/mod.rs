//! The store, which keeps a node's entries, their indexes, the Merkle tree and the counters consistent.
//!
//! An *entry* holds the siblings and causal context of one key, and a *record* is its encoding on disk. A
//! *token* is a key's hash position. A key is *live* if its entry has a value. An entry without siblings is a
//! tombstone. A *blank* entry has neither siblings nor a context, and stands for a key that was never
//! written.
//!
//! The *critical section* is the code that runs under the store's single write lock. After an engine failure
//! or a damaged record, the store *stops*: it rejects all further writes. An orderly shutdown, called a
//! *clean stop*, leaves the store *closed* and not stopped.
//!
//! The *watermark* is the time up to which every member has every write. Tombstones at or below it are
//! garbage-collected.
//!
//! | file | contents |
//! |---|---|
//! | `txn` | write transactions, which update records, indexes, the tree, counters and snapshots together |
//! | `update` | the writes of clients |
//! | `transaction` | reading and writing several keys in one step |
//! | `merge` | merging batches of entries from other nodes |
//! | `load`, `record_batch` | bulk loads, and their encoded input |
//! | `write_counters` | detecting whether a record has changed since a writer read it outside the lock |
//! | `token_filter` | ruling out absent keys without a read of the engine |
//! | `entry_cache` | the large entries that clients have read |
//! | `record` | the encoding of entries in the engine |
//! | `amendment`, `amended_engine` | the rows that spare a TTL update the write of a large value |
//! | `damage` | stopping the store, removing damaged records, and scrubbing |
//! | `open`, `open_report` | opening a store, and the report of what was found |
//! | `scan` | full scans of an engine, including the parallel scan at startup |
//! | `clean_stop` | the shutdown marker that lets the next start skip verification |
//! | `saved_sketch`, `seal` | the sketch that a clean stop saves, and the proof that a saved file belongs to the store |
//! | `slot_rows` | the votes on conditional writes |
//! | `hints` | the entries that absent members have missed |
//! | `conflicts` | counting and locating the keys that have more than one value |
//! | `flush`, `flusher` | flushing, and group commit |
//! | `change_log`, `changes` | the log of changed keys, and access to it |
//! | `scrub` | the scheduling of background verification |
//! | `replication_log` | the log of changed entries, which feeds followers |
//! | `edit_log` | the log of changes within large entries, from which patches are made |
//! | `maintenance` | background work, such as resizing the tree |
//! | `error` | the error types |
//! | `snapshot`, `snapshot_page` | point-in-time snapshots, and reading all of their entries |
//! | `bulk`, `list` | bulk reads of entries, and listings of live keys |
//! | `key_counts`, `ttl_counts`, `key_scan` | counts of live keys, and listings in the order of their tokens |
//! | `expired_keys` | the live keys that listings and counts must omit |
//! | `key_index`, `key_buffer` | deferred writes to the key index, and its repair after a crash |
//! | `key_order`, `deleted_keys` | reading the sizes and digests of a prefix, and the further index that this needs |
//! | `tally`, `prefix_usage` | the totals of tracked prefixes; their live data and garbage |
//! | `gc`, `gc_bounds` | garbage collection of tombstones and expired values |
//! | `catalogue` | the delay of expiry for the readers of chosen keys |
//! | `budget` | the limit on data accepted from other members when the disk is nearly full |
//! | `reclaim` | the scheduling of compactions |

pub(crate) mod amended_engine;
pub(crate) mod amendment;
mod budget;
mod bulk;
mod catalogue;
pub(crate) mod change_log;
mod changes;
mod clean_stop;
mod conflicts;
mod damage;
mod deleted_keys;
mod edit_log;
mod entry_cache;
mod error;
mod expired_keys;
mod expiry_log;
mod flush;
pub(crate) mod flusher;
mod gc;
mod gc_bounds;
pub(crate) mod hints;
mod key_buffer;
mod key_counts;
mod key_index;
mod key_order;
mod key_scan;
mod list;
mod load;
mod maintenance;
mod merge;
mod open;
mod open_report;
mod prefix_usage;
mod reclaim;
pub(crate) mod record;
mod record_batch;
mod replication_log;
mod saved_sketch;
mod scan;
pub(crate) mod scrub;
mod seal;
mod slot_rows;
mod snapshot;
mod snapshot_page;
mod tally;
mod token_filter;
mod transaction;
mod ttl_counts;
mod txn;
mod update;
mod write_counters;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};

use amended_engine::AmendedEngine;
pub use bulk::{RangePage, StoredEntry};
use bytes::Bytes;
pub use damage::ScrubBatch;
use edit_log::EditLog;
pub use edit_log::EditedEntry;
pub use entry_cache::SharedEntry;
pub use error::{LossHandlerError, StoreError, UpdateError};
pub use flush::{FlushCallback, FlushEvent};
use flush::{FlushObserver, IdleSignal};
pub use gc::{GcProgress, PurgeProgress, TombstoneStats};
pub use gc_bounds::GcBounds;
use gc_bounds::{AtomicGcBounds, GcCursor};
pub use key_counts::CountStep;
pub use key_index::DEFERRED_INDEX_BYTES_MAX;
use key_index::DeferredIndexKeys;
pub use key_order::{KeyCursor, KeyDigests};
pub use key_scan::ScannedKeys;
pub use list::{LIST_BYTES_MAX, ListingPage, ListingQuery, ListingRow};
use maintenance::RESIZE_ENTRIES_PER_STEP;
pub use merge::BatchMergeOutcome;
use merkle::{RangeDigest, Tree, TreeSnapshot};
use model::{DigestKey, Entry, Key};
pub use open_report::{DamagedRecordInfo, GapStatus, LISTED_DAMAGED_RECORDS_MAX, OpenReport, ReadFailure};
use parking_lot::Mutex;
pub use prefix_usage::{PrefixUsage, live_until_ms};
use reclaim::ChurnCounters;
pub use reclaim::{CompactionScheduler, DiskState};
pub use record::stored_bytes;
pub use record_batch::{RecordBatch, RecordBatchBuilder};
pub use replication_log::ReplicationLog;
pub use scan::read_all;
pub use slot_rows::SlotRowChanges;
pub use snapshot::{SNAPSHOT_CHANGES_MAX, SNAPSHOTS_MAX, SnapshotId, StoreSnapshot};
pub use snapshot_page::{SnapshotPage, SnapshotRow, UnverifiedRecord};
pub use tally::{Tally, Totals, enclosing_prefixes};
pub use transaction::{StoreTransaction, TransactionWrites};
use txn::EntryStats;
pub use update::PerKey;
use write_counters::{StripedWriteCounters, WriteCount};

use crate::engine::checksum::Checksum;
use crate::engine::chunks::INLINE_BYTES_MAX;
use crate::engine::{Engine, EngineError, INLINE_PREFIX_BYTES, Space};
use crate::store::change_log::SharedChangeLog;
use crate::store::damage::StopState;
pub use crate::store::damage::{DamagedRecord, DataLoss, LossHandler};
use crate::store::expiry_log::ExpiryNotifier;

/// The sequence number of a write, which is unique within a store. Writes are numbered from 1, and 0
/// represents the data that existed when the store was opened. A write is durable once [`Store::durable_seq`]
/// has reached its sequence number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

/// The numbers of live keys and tombstones in a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// The number of entries that have a value, even an expired one.
    pub keys: u64,
    /// The number of tombstones that are newer than the watermark, and so not yet garbage-collected.
    pub tombstones: u64,
}

/// The result of a successful update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateOutcome {
    /// The stored entry after the update.
    pub entry: Entry,
    /// The sequence number that must be durable before the caller responds. This applies even if nothing was
    /// written, because the entry that the update read may not be durable yet.
    pub seq: Seq,
    /// Whether anything was written.
    pub changed: bool,
}

/// A node's local replica: entries and indexes in an engine, and a Merkle tree over the entries in memory.
///
/// Every write holds the write lock while it computes the new entry, passes the record to the engine, and
/// updates the tree and all open snapshots. Single-key reads do not take the lock. A write reads the old
/// record before it takes the lock, unless that record is large. Writes are durable only after a flush (see
/// [`Seq`]).
///
/// A write adds its index rows before the record and removes obsolete index rows after the record. A crash
/// can therefore leave extra index rows, which are harmless, but no row is ever missing. The exception is a
/// bulk load, which writes its key index rows later. After a crash, the next start rebuilds those rows.
///
/// The tree, its sketch (the table that peers use to find differences) and the counts depend only on the
/// entries and on the progress of [`Store::advance_gc`]. They exclude tombstones that are at or below the
/// watermark, even while the engine still contains those tombstones.
///
/// # Examples
///
/// A write is visible immediately, and durable after a flush.
///
/// ```
/// use std::convert::Infallible;
/// use std::sync::Arc;
///
/// use model::{Context, DigestKey, Dot, Expiry, Hlc, Key, Sibling, WriterId};
/// use storage::{GcBounds, MemoryEngine, Store};
///
/// let engine = Arc::new(MemoryEngine::new());
/// let store = Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {})?;
///
/// let key = Key::new("greeting")?;
/// let dot = Dot { hlc: Hlc::new(1_000, 0), writer: WriterId(1) };
/// let outcome = store.update(&key, |mut entry| {
///     entry.write(&Context::default(), dot, Some(Sibling::new(dot, "hi".into(), None, Expiry::NEVER)));
///     Ok::<_, Infallible>(Some(entry))
/// })?;
/// assert_eq!(store.get(&key)?, Some(outcome.entry));
/// assert!(store.durable_seq() < outcome.seq);
///
/// store.flush()?;
/// assert_eq!(store.durable_seq(), outcome.seq);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Store {
    engine: Arc<dyn Engine>,
    /// The same object as `engine`.
    amended_engine: Arc<AmendedEngine>,
    digest_key: DigestKey,
    state: std::sync::Mutex<StoreState>,
    write_counters: StripedWriteCounters,
    token_filter: token_filter::TokenFilter,
    last_seq: AtomicU64,
    durable_seq: AtomicU64,
    /// Wakes the flusher on the first write after an idle period.
    idle_signal: IdleSignal,
    /// Held during an engine flush, so that flushes never overlap.
    flush_lock: Mutex<()>,
    flush_observer: FlushObserver,
    stop_state: StopState,
    gc_bounds: AtomicGcBounds,
    change_log: SharedChangeLog,
    /// Unset until a follower connects.
    replication_log: OnceLock<SharedChangeLog>,
    edit_log: Mutex<EditLog>,
    hints: hints::SharedHints,
    /// Counts the bytes written and replaced, for the scheduling of compactions.
    churn: ChurnCounters,
    peer_data_budget: budget::PeerBudget,
    expiry_notifier: ExpiryNotifier,
    catalogue: OnceLock<catalogue::Catalogue>,
    deferred_index_keys: DeferredIndexKeys,
    key_counts: key_counts::KeyCounts,
    entry_cache: entry_cache::EntryCache,
    /// Changes only under the write lock. It has its own lock, so that readers do not wait for the disk.
    conflicts: Mutex<conflicts::ConflictCounts>,
    open_report: OpenReport,
}

/// The state that is protected by the write lock.
struct StoreState {
    tree: Tree,
    /// The number of entries that the next step of the tree's resize will process.
    resize_entries_due: usize,
    stats: EntryStats,
    tallies: tally::Tallies,
    deleted_keys: deleted_keys::IndexProgress,
    checksum: Option<Checksum>,
    gc_cursor: GcCursor,
    /// The last row of the expiry index whose entry had to wait for [`GcBounds::extended_horizon`].
    last_deferred_expiry: Option<Box<[u8]>>,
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

    /// Like [`Store::get`], but calls `reserve` with the size of the record before it allocates memory for a large
    /// one. It may call `reserve` again with the same size. It is meant for clients, so it also finds a retained
    /// entry of the catalogue.
    ///
    /// # Errors
    /// Also returns [`StoreError::MemoryRefused`] if `reserve` returns false.
    pub fn get_reserving(
        &self,
        key: &Key,
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Entry>, StoreError> {
        self.get_shared(key, reserve)?.map(|entry| entry.into_entry(reserve)).transpose()
    }

    /// Like `read_record`, but with the `reserve` of [`Store::get_reserving`]. It avoids the lock of the token filter.
    fn read_reserving(
        &self,
        key: &Key,
        engine_key: &[u8],
        reserve: &mut dyn FnMut(usize) -> bool,
    ) -> Result<LoadedRecord, StoreError> {
        let mut refused_bytes = None;
        let mut should_read = |bytes| {
            refused_bytes = (!reserve(bytes)).then_some(bytes);
            refused_bytes.is_none()
        };
        let record = self.engine.get_if(Space::Entries, engine_key, &mut should_read);
        // Decoding copies the record, even if the engine had it in memory.
        if let Ok(Some(record)) = &record {
            should_read(record.len());
        }
        if let Some(bytes) = refused_bytes {
            return Err(StoreError::MemoryRefused { bytes });
        }
        self.verify_record(key, record)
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

    /// Returns the current root digest of the tree, which members compare with each other. The root that
    /// operators see is the [`RangeDigest::root_hash`] of this digest.
    #[must_use]
    pub fn root(&self) -> RangeDigest {
        self.lock().tree.root()
    }

    /// Returns the sequence number of the last write. Once that write is durable, all data that the caller
    /// has read so far is durable too. A write becomes visible shortly before it gets its number, so this
    /// call waits for any write in progress.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        let _write_lock = self.lock();
        self.last_assigned_seq()
    }

    /// Returns the last assigned sequence number without taking the lock. This is enough to detect new
    /// writes. However, an earlier read may already have seen a write that has no number yet (see
    /// [`Store::last_seq`]).
    #[must_use]
    pub fn last_assigned_seq(&self) -> Seq {
        Seq(self.last_seq.load(Ordering::SeqCst))
    }

    /// Assigns sequence numbers to writes that were just applied, schedules a flush, and returns the last
    /// number. The caller must hold the write lock.
    fn assign_seqs(&self, write_count: u64) -> Seq {
        let last_seq = self.assign_seqs_without_flush(write_count);
        self.idle_signal.notify_write(last_seq);
        last_seq
    }

    /// Like `assign_seqs`, but does not schedule a flush. The writes are flushed with a later write, or when
    /// a caller waits for durability.
    fn assign_seqs_without_flush(&self, write_count: u64) -> Seq {
        Seq(self.last_seq.fetch_add(write_count, Ordering::SeqCst) + write_count)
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

    /// Lets TTL updates of large values write amendments.
    pub fn allow_amendments(&self) {
        self.amended_engine.may_amend.store(true, Ordering::Relaxed);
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
            self.stop_for_failure("a write was interrupted by a panic");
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
        if self.is_known_absent(engine_key) {
            return Ok(LoadedRecord::absent());
        }
        Ok(self.read_cached(key, engine_key, &mut |_| true)?.into_loaded())
    }

    /// Like `read_record`, but returns `None` for a large record. Writers call this before they take the
    /// lock. If this method returned large records, each writer would hold one in memory while it waits for
    /// the lock.
    fn read_small_record(&self, key: &Key, engine_key: &[u8]) -> Result<Option<LoadedRecord>, StoreError> {
        match self.read_record_head(engine_key) {
            Ok(Some(head)) if may_be_large(&head) => Ok(None),
            record => self.verify_record(key, record).map(Some),
        }
    }

    fn read_record_head(&self, engine_key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if self.is_known_absent(engine_key) {
            Ok(None)
        } else {
            self.engine.get_value_head(Space::Entries, engine_key)
        }
    }

    fn verify_record(
        &self,
        key: &Key,
        record: Result<Option<Bytes>, EngineError>,
    ) -> Result<LoadedRecord, StoreError> {
        let record = record.map_err(|error| self.fail_record_read(key, error))?;
        let Some(record) = record else { return Ok(LoadedRecord::absent()) };
        if let Some(loaded) = self.entry_cache.load(key, &record) {
            return Ok(loaded);
        }
        let (digest, entry) = record::decode(key, &record, &self.digest_key).map_err(|reason| {
            self.stop_for_damage(&format!("the record of {key} is damaged: {reason}"));
            StoreError::Corrupt { key: key.clone(), reason }
        })?;
        Ok(LoadedRecord { digest: Some(digest), entry, record_len: record.len() })
    }

    fn fail_record_read(&self, key: &Key, error: EngineError) -> StoreError {
        self.fail_read(&format!("the record of {key} cannot be read"), error)
    }

    /// Returns the prefetched record, or reads the record if it was not prefetched or may have changed since.
    /// The caller must hold the write lock.
    fn reload_if_stale(
        &self,
        key: &Key,
        token: u64,
        engine_key: &[u8],
        write_count_at_prefetch: WriteCount,
        prefetched: Option<LoadedRecord>,
    ) -> Result<LoadedRecord, StoreError> {
        match prefetched {
            Some(loaded) if write_count_at_prefetch == self.write_counters.get(token) => Ok(loaded),
            _ => self.read_record(key, engine_key),
        }
    }
}

/// Returns whether `head` may belong to a large record. For such a record, an engine returns either a prefix of
/// exactly `INLINE_PREFIX_BYTES` or, if the record is still in memory, all of it.
fn may_be_large(head: &[u8]) -> bool {
    head.len() == INLINE_PREFIX_BYTES || head.len() > INLINE_BYTES_MAX
}

impl LoadedRecord {
    fn absent() -> LoadedRecord {
        LoadedRecord { digest: None, entry: Entry::default(), record_len: 0 }
    }
}
