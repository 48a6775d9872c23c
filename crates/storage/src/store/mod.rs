//! The store: entries, names, tree and counts, kept in step.
//!
//! | file | what it holds |
//! |---|---|
//! | `change` | what a write changes, and how tree, counts, views and indexes move along: the one critical section |
//! | `merge` | many entries in one critical section |
//! | `versions` | whether a record is still what was read before that section |
//! | `record` | how an entry lies in the engine |
//! | `damage` | looking for damaged records, stopping, and taking them out |
//! | `open` | opening, its pass over all records, and what a clean stop leaves for it |
//! | `views` | the store as of one instant |
//! | `bulk`, `list` | many entries at once, and live keys in order |
//! | `names` | names that wait in memory, and those that a crash has left wrong |
//! | `purge` | forgetting deletes and expired values |
//! | `budget` | how much other members may still store on a full disk |
//! | `reclaim` | when the engine compacts its files |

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

/// The number of a write, store-wide, from 1 on; 0 stands for what was there on opening. A write is
/// durable once [`Store::durable_seq`] is at or above its number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

/// How much the store holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// Entries with at least one sibling, expired ones included.
    pub keys: u64,
    /// Entries without siblings that the watermark has not passed.
    pub tombstones: u64,
}

/// What an update came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateOutcome {
    /// The entry as it is stored now.
    pub entry: Entry,
    /// Once this is durable, so is everything that the answer rests on, whether or not it was changed.
    pub seq: Seq,
    /// Whether anything was written.
    pub changed: bool,
}

/// Entries and names in an engine, and the tree over them in memory.
///
/// One mutex is the critical section of every write: decide, hand the record to the engine, update the tree and every
/// open view. Reads of single keys do not take it, and a write reads a small record that it replaces before it does. Nothing is durable before a flush: see [`Seq`].
///
/// A write puts a live key's name and the rows of indexes before its entry, and removes those that it no longer needs
/// after the entry: whatever prefix of that survives a crash, none is missing. One too many is harmless. Only the names of a
/// large merge are written later, or made again by the next opening.
///
/// Tree, sketch and count are a function of the entries and of how far [`Store::advance_gc`] has come, and of nothing
/// else: a tombstone whose context lies at or under the watermark is in the engine, but not in them.
pub struct Store {
    engine: Arc<dyn Engine>,
    digest_key: DigestKey,
    state: Mutex<StoreState>,
    versions: StripedVersions,
    last_seq: AtomicU64,
    durable_seq: AtomicU64,
    idle_signal: IdleSignal,
    /// Held while the engine flushes.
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

/// What changes with each write, in step.
struct StoreState {
    tree: Tree,
    stats: EntryStats,
    checksum: Option<Checksum>,
    gc_cursor: GcCursor,
    snapshots: BTreeMap<SnapshotId, TreeSnapshot>,
    snapshots_created: u64,
    /// What is held has been noted for the next opening.
    closed: bool,
}

/// A record as it was read: no digest where there is none.
struct LoadedRecord {
    digest: Option<u128>,
    entry: Entry,
    /// Of the record, in bytes.
    record_len: usize,
}

impl Store {
    /// The entry under a key, none if there is none. A tombstone is an entry. It may not be durable.
    ///
    /// # Errors
    /// When it cannot be told, which stops the store: see [`StoreError`].
    pub fn get(&self, key: &Key) -> Result<Option<Entry>, StoreError> {
        let loaded = self.read_record(key, &record::engine_key(key.token().0, key.as_bytes()))?;
        Ok(loaded.digest.map(|_| loaded.entry))
    }

    /// Reads a key's entry (blank if there is none), lets `decide` say what it becomes, and writes that.
    /// `Ok(None)` leaves it, a blank entry removes it from the store altogether. `decide` runs in the
    /// critical section: it must not call the store.
    ///
    /// # Errors
    /// What `decide` returned, or why the store could not; nothing was changed, unless the store says
    /// that it has stopped: then the write may or may not be there after a restart.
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

    /// How many keys and tombstones are in the tree.
    #[must_use]
    pub fn counts(&self) -> EntryCounts {
        self.lock().stats.counts()
    }

    /// Memory that the tree and its sketch take, in bytes.
    #[must_use]
    pub fn tree_bytes(&self) -> usize {
        self.lock().tree.memory_bytes()
    }

    /// The digest of everything, as of now. Members compare it; people are shown
    /// [`RangeDigest::root_hash`] of it.
    #[must_use]
    pub fn root(&self) -> RangeDigest {
        self.lock().tree.root()
    }

    /// The number of the last write. Whatever was read before this call was written at or under it: it waits
    /// for a write under way, which a read may have seen before it had its number.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        let _write_lock = self.lock();
        self.last_assigned_seq()
    }

    /// The number of the last write that has one, without waiting for a write under way: enough to see that something
    /// was written, but what was read may be newer (see [`Store::last_seq`]).
    #[must_use]
    pub fn last_assigned_seq(&self) -> Seq {
        Seq(self.last_seq.load(Ordering::SeqCst))
    }

    /// Gives numbers to so many writes that were just applied, and says the last of them. In the critical section.
    fn assign_seqs(&self, writes: u64) -> Seq {
        let last_seq = self.assign_seqs_without_flush(writes);
        self.idle_signal.notify_write(last_seq);
        last_seq
    }

    /// The same, but they are flushed only with a later write, or for somebody who waits.
    fn assign_seqs_without_flush(&self, writes: u64) -> Seq {
        Seq(self.last_seq.fetch_add(writes, Ordering::SeqCst) + writes)
    }

    /// Whether the disk has kept up with the writes. Where it has not, the next one waits for it.
    #[must_use]
    pub fn has_write_capacity(&self) -> bool {
        self.engine.has_write_capacity()
    }

    /// Waits as a write would: for a thread that may.
    pub fn wait_for_write_capacity(&self) {
        self.engine.wait_for_write_capacity();
    }

    /// Every write up to this number is on stable storage.
    #[must_use]
    pub fn durable_seq(&self) -> Seq {
        Seq(self.durable_seq.load(Ordering::Acquire))
    }

    /// Makes every write up to now durable, and says up to which number that is. Does nothing if all are.
    ///
    /// # Errors
    /// When that is not certain: the store has stopped.
    pub fn flush(&self) -> Result<Seq, StoreError> {
        let _flush_lock = self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.ensure_not_stopped()?;
        let last_seq = self.last_seq();
        if self.durable_seq() < last_seq {
            self.flush_engine(last_seq)?;
        }
        Ok(last_seq)
    }

    /// Flushes the engine. For one thread at a time, and a number taken before.
    fn flush_engine(&self, last_seq: Seq) -> Result<(), StoreError> {
        let flush_guard = self.flush_observer.start_flush();
        let result = self.engine.flush();
        drop(flush_guard);
        result.map_err(|error| self.stop(&format!("a flush failed: {error}")))?;
        self.durable_seq.store(last_seq.0, Ordering::Release);
        Ok(())
    }

    /// What opening found.
    #[must_use]
    pub fn open_report(&self) -> &OpenReport {
        &self.open_report
    }

    /// After a panic in a critical section tree and entries may be out of step: never write again.
    fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.stop("a write was interrupted by a panic");
            poisoned.into_inner()
        })
    }

    /// For whoever writes: what a write would have to wait for on the disk it waits for before, when it holds up nobody else.
    fn lock_for_write(&self) -> Result<MutexGuard<'_, StoreState>, StoreError> {
        loop {
            self.wait_for_write_capacity();
            let state = self.lock_if_open()?;
            // Others may have written meanwhile.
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

    /// Reads the record at an engine key. What cannot be read stops the store.
    fn read_record(&self, key: &Key, engine_key: &[u8]) -> Result<LoadedRecord, StoreError> {
        self.verify_record(key, self.engine.get(Space::Entries, engine_key))
    }

    /// The same before the critical section; none of a large record, since each writer that waits for the lock would hold a copy.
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

    /// In the critical section: the record as it was read `before`, or as it is now if it was not or may have changed since.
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

    /// Writes `next` where `was` is, unless they are the same, and moves everything along with it.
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

// What can go wrong in the store.

/// Why the store did not do what it was asked to.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// Nothing is written any more, for good: an engine failed, or a record is damaged. Reads go on
    /// where they can. Only a store that is opened again changes that: see [`super::Store::engine_for_recovery`].
    #[error("the store has stopped writing: {0}")]
    Stopped(Arc<str>),
    /// It has been noted what the store holds ([`super::Store::record_clean_stop`]): nothing is written behind that.
    #[error("the store is closed, since its node stops")]
    Closed,
    /// This key's record is not what was written. The store has stopped.
    #[error("the record of {key} is damaged: {reason}")]
    Corrupt {
        /// Whose record.
        key: Key,
        /// What is wrong with it.
        reason: String,
    },
    /// The engine could not read. The store has stopped.
    #[error("the engine failed: {0}")]
    Engine(#[from] EngineError),
    /// A damaged record could not be kept for people to look at; it is where it was.
    #[error("a damaged record cannot be set aside: {0}")]
    LossHandlerFailed(String),
    /// As many frozen views are open as there may be. Nothing changed.
    #[error("{0} frozen views are open, and no more may be")]
    TooManySnapshots(usize),
    /// A sequence number that no write of this store has had. Nothing changed.
    #[error("no write has the number {0:?}")]
    UnknownSeq(Seq),
    /// The flusher was shut down before it could tell.
    #[error("the flusher is gone")]
    FlusherStopped,
}

/// Why [`super::Store::update`] wrote nothing.
#[derive(Debug, Clone, Error)]
pub enum UpdateError<E> {
    /// The store could not.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The caller decided so.
    #[error("{0}")]
    Rejected(E),
}

// Whoever measures flushes hears of each.

/// What is called as the engine begins to flush, and as it has ended, whatever came of it. It must not call the store.
pub type FlushCallback = Box<dyn Fn(FlushEvent) + Send + Sync>;

/// How far a flush is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushEvent {
    /// It begins.
    Started,
    /// It has ended.
    Finished,
}

/// Who hears of flushes, if anybody does.
#[derive(Default)]
pub(crate) struct FlushObserver(OnceLock<FlushCallback>);

impl FlushObserver {
    /// Tells of a flush: of its beginning now, of its end once this is dropped.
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
    /// Has `then` called for each flush from now on. One flush runs at a time. The first who asks is told, nobody else.
    pub fn on_flush(&self, callback: FlushCallback) {
        let _ = self.flush_observer.0.set(callback);
    }
}

// Following a store: which keys have other values than before, in the order of their writes.

impl Store {
    /// Keys whose values changed by writes after this number, oldest first, at most `limit` of them; none where the log,
    /// which is bounded, does not reach back so far. A write that changed only what is known of other writes is not among
    /// them. They may not be durable.
    ///
    /// `awaits`: where there is no such key, the next change makes the call of [`Store::on_change`], once.
    #[must_use]
    pub fn changes_after(&self, seq: Seq, limit: usize, notify_if_empty: bool) -> Option<ChangedKeys> {
        self.change_log.changes_after(seq, limit, notify_if_empty)
    }

    /// The number of the last change, 0 before the first.
    #[must_use]
    pub fn last_change_seq(&self) -> Seq {
        self.change_log.last_seq()
    }

    /// What a change that is waited for is to call, in place of what it was: in the critical section, so it must not call
    /// the store nor take long.
    pub fn on_change(&self, callback: Box<dyn Fn() + Send + Sync>) {
        self.change_log.on_change(callback);
    }

    /// Tells on what a section has changed; `last` is the number of its last write.
    fn append_to_change_log(&self, txn: &WriteTxn<'_>, writes: u64, last_seq: Seq) {
        let base_seq = last_seq.0.saturating_sub(writes);
        let changed_keys = txn.changes.iter().filter_map(|change| {
            let offset = change.change_log_offset?;
            Some((Seq(base_seq + offset + 1), change.key.as_bytes()))
        });
        self.change_log.append(changed_keys);
    }
}

// Growing the tree without a pause, and shrinking it: a few entries with each write, more when there is time.

/// Read for a growing tree within a write: twice as many keys as there are must be written before the
/// tree wants to grow again, so anything above one is in time. Each costs about as much as a write's own upkeep.
const RESIZE_ENTRIES_PER_WRITE: usize = 8;
/// Read for a growing tree within a section of merged entries, at most.
const RESIZE_ENTRIES_PER_TXN_MAX: usize = 1024;
/// Read for a growing tree in one call of [`Store::maintain`].
const RESIZE_ENTRIES_PER_STEP: usize = 512;

/// How many entries to read for a growing tree within a section that has written so many.
fn resize_entries_per_txn(writes: usize) -> usize {
    (writes * 4).clamp(RESIZE_ENTRIES_PER_WRITE, RESIZE_ENTRIES_PER_TXN_MAX)
}

/// Tokens and digests in token order, and the token that follows them; none at the end.
type DigestPage = (Vec<(u64, u128)>, Option<u64>);

impl Store {
    /// Does one bounded step (well under a millisecond where pages are in memory) of what can wait: writing names, growing the
    /// tree. Says whether there is more. For idle time. A bulk load that nobody waits for is flushed once this has written its last name.
    ///
    /// # Errors
    /// When the store has stopped, or stops because the tree turns out not to match the entries.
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

    /// So many entries are about to be merged: an empty store has its tree grow for them at once, since each step of growth later
    /// would read all of them again. 0 once no more come.
    pub fn set_expected_entries(&self, entry_count: u64) {
        self.lock().tree.set_expected_keys(entry_count);
    }

    /// Takes one step, if the tree is growing or shrinking, or should be. True if there is more to do. A tree shrinks
    /// while no view is open: none could be read of more leaves than there are.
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

    /// Tokens and digests of all entries in the tree from a token on, about so many.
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
            // Keys of one token are never cut apart.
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

// How far forgetting has come, and what follows from it for one entry.

/// How far forgetting has come. Both only ever rise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcBounds {
    /// Every dot at or under it is known to every member: a tombstone whose context lies there has told all.
    pub watermark: Hlc,
    /// What expires at or under it has expired everywhere.
    pub horizon: Hlc,
}

/// What a call of [`super::Store::advance_gc`] did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcProgress {
    /// Whether nothing is left to do for these marks.
    pub done: bool,
    /// Entries that left altogether: the last of their dots had expired.
    pub expired: u64,
    /// Entries that go on without siblings that had expired.
    pub trimmed: u64,
    /// Tombstones that left tree, sketch and count.
    pub collected: u64,
    /// Once this is durable, so is what was done.
    pub seq: Seq,
}

/// What a call of [`super::Store::purge_tombstones`] did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PurgeProgress {
    /// Tombstones taken off the disk.
    pub purged: u64,
    /// Whether none is left to take.
    pub done: bool,
}

/// Tombstones that wait, and the bytes of their keys and records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TombstoneStats {
    /// How many are in the tree and wait for the watermark.
    pub tombstones: u64,
    /// Their bytes.
    pub tombstone_bytes: u64,
    /// How many have left the tree and wait for the grace to end.
    pub collected: u64,
    /// Their bytes.
    pub collected_bytes: u64,
}

/// Marks that may be read while a writer is in its critical section. They rise within one.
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

    /// Each to the greater, and what they are then.
    fn raise(&self, gc_bounds: GcBounds) -> GcBounds {
        self.watermark.fetch_max(gc_bounds.watermark.as_u64(), Ordering::AcqRel);
        self.horizon.fetch_max(gc_bounds.horizon.as_u64(), Ordering::AcqRel);
        self.get()
    }
}

/// How far tombstones have left the tree, in the order of their times, and of the engine's keys within one time.
/// Whether one is in the tree follows from its time, its key and this alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GcCursor {
    time: Hlc,
    /// The last engine key of that time that has left; none when all have.
    last_key: Option<Box<[u8]>>,
}

impl GcCursor {
    /// All at or under this time.
    fn up_to(time: Hlc) -> GcCursor {
        GcCursor { time, last_key: None }
    }

    /// Whether a tombstone of this time under this engine key has left the tree.
    fn has_passed(&self, time: Hlc, engine_key: &[u8]) -> bool {
        time < self.time
            || (time == self.time && self.last_key.as_deref().is_none_or(|last_key| engine_key <= last_key))
    }
}

// Times in which there is nothing to flush, and how whoever flushes learns of their end.

/// What is called by the first write after a rest, in its critical section.
pub(crate) type WriteCallback = Box<dyn Fn() + Send + Sync>;

/// Whether someone rests until the next write, and how to wake it.
#[derive(Default)]
pub(crate) struct IdleSignal {
    armed: AtomicBool,
    /// The last write that is to be flushed although nobody waits for it.
    due_seq: AtomicU64,
    callback: Mutex<Option<WriteCallback>>,
}

impl fmt::Debug for IdleSignal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Rest").field("awaited", &self.armed).finish_non_exhaustive()
    }
}

impl IdleSignal {
    /// Something was written and has its number.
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
    /// What the first write after [`Store::try_enter_idle`] is to call, in place of what it was. It must not call the store.
    pub(crate) fn on_write_after_idle(&self, callback: WriteCallback) {
        *self.idle_signal.callback.lock().unwrap_or_else(PoisonError::into_inner) = Some(callback);
    }

    /// Whether every write is durable that is due; then the next one makes the call.
    pub(crate) fn try_enter_idle(&self) -> bool {
        // Before the look at the number, as a write gives itself one before it looks at this: one of the two sees the
        // other, in the one order that all of these have.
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
