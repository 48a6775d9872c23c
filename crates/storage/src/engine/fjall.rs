//! The disk engine that is based on fjall 3.1.14, an LSM-tree store. No other module uses fjall directly.
//!
//! Here a *tree* is an LSM tree, a *table* is an SSTable, a *merge* is an LSM compaction, and the *journal*
//! is fjall's write-ahead log. A *space* is one of the store's key namespaces, such as the entries or an
//! index. The *flush count* is the number of completed `Engine::flush` calls; memtable flushes do not count.
//!
//! The design works around these properties of fjall:
//!
//! - fjall blocks all writes while it syncs. This module therefore only asks fjall to write the journal to
//!   the OS, and calls `sync_data` on a separate file handle (see `Journal`).
//! - fjall stalls writers when merges cannot keep up, and stalls them forever if its threads have exited.
//!   This module therefore disables automatic memtable rotation and applies its own backpressure (see
//!   `WritePacer`).
//! - fjall misinterprets damaged files and may delete intact ones as a result. Its directory is therefore
//!   created atomically and is checked before it is opened (see `directory` and `check`).
//! - A key may appear only once in a batch, and keys must not be empty (see [`last_write_per_key`] and
//!   [`prefixed_key`]).
//! - fjall cannot read part of a value. Large values are therefore stored in a separate tree, with a header
//!   under the original key. A fjall snapshot can include an incomplete batch, so a reader can find a header
//!   that does not match the value (see `OpenDatabase::read_full_value`).
//! - A merge keeps many of the large values that it has written in memory (see `spacer`).
//! - fjall frees disk space and drops LSM tombstones only in response to writes (see `compaction`).
//! - A failed merge stops fjall permanently (see `gate`, which pauses merges, and `salvage`).
//! - Closing the database is the only way to cancel a merge or free the journal (see `offline`, `old_journals` and
//!   `reopen`).
//! - An ingested table is durable at once, even if earlier writes to other trees are not (see `ingest`).
//! - fjall panics on some corrupt data, so every call catches panics.

mod check;
mod compaction;
mod directory;
mod gate;
mod ingest;
mod live_size;
mod offline;
mod old_journals;
mod pacer;
mod reopen;
mod salvage;
mod scan_start;
mod scavenge;
mod spacer;

use std::collections::HashSet;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode, Readable, UserValue};
use parking_lot::Mutex;

use self::directory::WorkerThreads;
use self::gate::{FREE_BYTES_TO_RESUME_MERGE, MergeGate};
use self::pacer::{FOLLOWER_LARGE_VALUE_WEIGHT, Journal, WritePacer};
pub use self::reopen::FjallEngine;
use self::scan_start::ScanStart;
use crate::engine::chunks::{
    EMPTY_INLINE, EncodedValue, INLINE_BYTES_MAX, INLINE_TAG_BYTES, LargeValueId, VALUE_BYTES_MAX,
    decode_inline_or_prefix, decode_value, encode_header, encode_inline, is_declined, visit_encoded,
};
use crate::engine::disk::{EngineOptions, EngineProfile, OpenError, describe_rollback};
use crate::engine::marker::{FlushMarker, WriteFailureFlag};
use crate::engine::reserve::free_bytes;
use crate::engine::{
    Batch, BufferControl, DamagedPage, DiskUsage, Engine, EngineError, EngineProperties, KeyVisitor,
    MaintenanceContext, PanicGuard, Space, ValuePart, Visitor, WriteOp, catch_panic, damaged_error,
    is_empty_range,
};

/// The key under which each tree stores the flush count. It cannot collide with other keys, whose first byte
/// is never 0.
const FLUSH_COUNT_KEY: [u8; 1] = [0];

/// An open fjall database. `FjallEngine` creates a new instance each time it reopens the directory.
struct OpenDatabase {
    // This field must be dropped first, because the pacer's thread uses the trees and the database.
    pacer: WritePacer,
    trees: Trees,
    db: Database,
    /// Flushes hold this lock while they sync, so writes must never take it.
    flush_state: Mutex<FlushState>,
    /// Held while a batch is committed to the trees.
    apply_lock: Mutex<()>,
    profile: EngineProfile,
    write_failure_flag: WriteFailureFlag,
    /// Whether the database may contain a large value. While this is false, writes skip the lookup in the
    /// `large_values` tree.
    has_large_values: AtomicBool,
    /// Where scans of the expiry and tombstone indexes can start. These indexes are consumed from the front
    /// like queues, so starting later skips many deleted rows.
    scan_starts: [ScanStart; 2],
    panic_guard: PanicGuard,
    dir: PathBuf,
    journal: Journal,
    /// Pauses merges while the disk is full.
    merge_gate: MergeGate,
    /// The full merge in progress. It outlives the call that started it if the disk fills up.
    full_merge: Mutex<Option<compaction::MergeThread>>,
    /// The number of keys removed from the key index since the last full merge (major compaction).
    removed_index_keys: AtomicU64,
}

struct FlushState {
    marker: FlushMarker,
    flush_count: u64,
}

/// The engine's three LSM trees, which fjall calls keyspaces.
#[derive(Clone)]
struct Trees {
    entries: Keyspace,
    /// The rows of all other spaces: the indexes and the metadata. On disk, this tree is named `rows`.
    indexes: Keyspace,
    /// Large values, each under the same key as its header.
    large_values: Keyspace,
}

impl Trees {
    fn for_space(&self, space: Space) -> &Keyspace {
        if space == Space::Entries { &self.entries } else { &self.indexes }
    }

    fn all(&self) -> [&Keyspace; 3] {
        [&self.entries, &self.indexes, &self.large_values]
    }
}

impl OpenDatabase {
    /// Returns the full value for `encoded`, which was just read from `key`. Returns `None` if the key has
    /// been removed in the meantime.
    fn read_full_value(
        &self,
        tree: &Keyspace,
        key: &[u8],
        encoded: UserValue,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        if let Some(value) = self.resolve_value(key, encoded)? {
            return Ok(Some(value));
        }
        // The large value does not match its header, so it was either replaced concurrently or is damaged.
        // Reading again while writes are blocked distinguishes the two cases.
        let _apply_lock = self.apply_lock.lock();
        let Some(encoded) = tree.get(key).map_err(|e| to_engine_error(OPERATION, e))? else {
            return Ok(None);
        };
        self.resolve_value(key, encoded)?
            .map(Some)
            .ok_or_else(|| damaged_error(OPERATION, "a large value does not match its header"))
    }

    /// Returns an inline value, or loads the large value that a header refers to. Returns `None` if the large
    /// value does not match the header.
    fn resolve_value(&self, key: &[u8], encoded: UserValue) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        match decode_value(&encoded) {
            None => Err(damaged_error(OPERATION, "invalid value encoding")),
            Some(EncodedValue::Inline(_)) => Ok(Some(Bytes::from(encoded).slice(INLINE_TAG_BYTES..))),
            Some(EncodedValue::Large(header)) => {
                let value = self.trees.large_values.get(key).map_err(|e| to_engine_error(OPERATION, e))?;
                let matches_header =
                    |value: &UserValue| value.len() as u64 == header.len && value.starts_with(header.prefix);
                Ok(value.filter(matches_header).map(Bytes::from))
            }
        }
    }

    /// Adds a write to a fjall batch. Returns the number of bytes that the pacer must count for it.
    fn add_to_batch(&self, batch: &mut OwnedWriteBatch, write: &WriteOp) -> fjall::Result<usize> {
        let Trees { large_values, .. } = &self.trees;
        let (space, user_key, value) = write.as_parts();
        let (tree, key) = (self.trees.for_space(space), UserValue::from(prefixed_key(space, user_key)));
        let bytes = key.len() + value.map_or(0, Bytes::len);
        let is_follower = self.profile == EngineProfile::Follower;
        if let Some(value) = value.filter(|value| value.len() > INLINE_BYTES_MAX) {
            self.has_large_values.store(true, Ordering::Release);
            // The header's ID is a placeholder, because this engine finds a large value by its key.
            batch.insert(tree, key.clone(), encode_header(LargeValueId::MIN, value));
            if is_follower {
                batch.insert(large_values, spacer::key_after(&key), []);
            }
            batch.insert(large_values, key, value.clone());
            return Ok(if is_follower { bytes * FOLLOWER_LARGE_VALUE_WEIGHT } else { bytes });
        }
        // The key may have held a large value, which this write replaces.
        let replaces_large_value =
            self.has_large_values.load(Ordering::Acquire) && large_values.contains_key(&key)?;
        let large_value_key = replaces_large_value.then(|| key.clone());
        match value {
            Some(value) if value.is_empty() => batch.insert(tree, key, EMPTY_INLINE),
            Some(value) => batch.insert(tree, key, encode_inline(value)),
            None => batch.remove(tree, key),
        }
        if let Some(key) = large_value_key {
            if is_follower {
                batch.remove(large_values, spacer::key_after(&key));
            }
            batch.remove(large_values, key);
        }
        Ok(bytes)
    }

    /// Records that a write or a sync failed, and converts the error. The next open then evicts the journal
    /// files from the OS page cache and verifies the tables.
    fn record_failure(&self, operation: &'static str, error: fjall::Error) -> EngineError {
        let _ = self.write_failure_flag.set();
        salvage::request_verification(&self.dir);
        let is_poisoned = match &error {
            fjall::Error::Poisoned => true,
            // The sync thread reports a poisoned database as an I/O error of this kind.
            fjall::Error::Io(error) if error.kind() == io::ErrorKind::Other => self.is_poisoned(),
            _ => false,
        };
        if !is_poisoned {
            return to_engine_error(operation, error);
        }
        // fjall does not report why its background thread failed, so check whether the disk is full.
        match free_bytes(&self.dir) {
            free if free < FREE_BYTES_TO_RESUME_MERGE => {
                let reason =
                    format!("No space left on device: a background write failed, and {free} bytes are free");
                EngineError::Io { operation, kind: io::ErrorKind::StorageFull, reason }
            }
            _ => to_engine_error(operation, fjall::Error::Poisoned),
        }
    }

    fn is_poisoned(&self) -> bool {
        matches!(self.db.persist(PersistMode::Buffer), Err(fjall::Error::Poisoned))
    }

    fn scan_start(&self, space: Space) -> Option<&ScanStart> {
        let [expiry, tombstones] = &self.scan_starts;
        match space {
            Space::Expiry => Some(expiry),
            Space::Tombstones => Some(tombstones),
            Space::Entries | Space::KeyIndex | Space::Metadata => None,
        }
    }

    fn commit_batch(&self, batch: &Batch) -> fjall::Result<()> {
        if batch.is_load() {
            self.defer_merges();
        }
        let mut db_batch = OwnedWriteBatch::with_capacity(self.db.clone(), batch.writes().len());
        let mut bytes = 0;
        for write in last_write_per_key(batch.writes()) {
            bytes += self.add_to_batch(&mut db_batch, write)?;
        }
        let apply_lock = self.apply_lock.lock();
        // A follower passes each batch to the OS before it is visible, so a restart never undoes a read.
        let durability = (self.profile == EngineProfile::Follower).then_some(PersistMode::Buffer);
        db_batch.durability(durability).commit()?;
        drop(apply_lock);
        for write in batch.writes() {
            match write {
                WriteOp::Put { space, key, .. } => {
                    if let Some(scan_start) = self.scan_start(*space) {
                        scan_start.record_write(&self::prefixed_key(*space, key));
                    }
                }
                WriteOp::Remove { space: Space::KeyIndex, .. } => {
                    self.removed_index_keys.fetch_add(1, Ordering::Relaxed);
                }
                WriteOp::Remove { .. } => {}
            }
        }
        self.pacer.record_write(bytes)?;
        Ok(())
    }
}

impl Drop for OpenDatabase {
    /// Writes out the journal buffer now. Otherwise fjall's threads would write it when they close the
    /// journal, which can happen after the directory lock has been released.
    fn drop(&mut self) {
        if catch_panic("close", || {
            self.db.persist(PersistMode::Buffer).map_err(|e| to_engine_error("close", e))
        })
        .is_err()
        {
            salvage::request_verification(&self.dir);
        }
        self.merge_gate.disable();
        // The merge keeps the directory locked. If it fails, the tables stay as they were.
        if let Some(merge) = self.full_merge.get_mut().take() {
            let is_damage = |error| to_engine_error("merge", error).is_damage();
            if merge.join().map_or(true, |result| result.is_err_and(is_damage)) {
                salvage::request_verification(&self.dir);
            }
        }
    }
}

impl OpenDatabase {
    /// Opens or creates the database in `dir`. Also returns a description of any data loss that was detected.
    fn open(
        dir: &Path,
        options: &EngineOptions,
        threads: WorkerThreads,
    ) -> Result<(OpenDatabase, Option<String>), OpenError> {
        const OPERATION: &str = "open the engine";
        let to_error = |error: io::Error| OpenError::External(EngineError::io(OPERATION, &error));
        // An empty directory is treated as missing. `remove_dir` fails if the directory has any contents.
        let _ = std::fs::remove_dir(dir);
        if std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none()) {
            let reason =
                "the engine directory is empty and cannot be replaced: is it a link or a mount point?";
            return Err(to_error(io::Error::new(io::ErrorKind::ResourceBusy, reason)));
        }
        if !dir.exists() {
            catch_panic(OPERATION, || directory::create(dir).map_err(|e| to_engine_error(OPERATION, e)))
                .map_err(OpenError::from_engine_error)?;
        }
        let write_failure_flag =
            directory::prepare_for_open(dir).map_err(to_open_error)?.map_err(OpenError::Damaged)?;
        let gate = MergeGate::new(dir);
        let opened = catch_panic(OPERATION, || Ok(directory::open(dir, options, &gate, threads)));
        let (db, trees) = opened.map_err(OpenError::from_engine_error)?.map_err(to_open_error)?;
        // Dropping the database waits for its merges, and a merge that `gate` has paused would never finish.
        // Every error path below therefore disables the gate first.
        let recovered = catch_panic(OPERATION, || {
            read_recovered_state(&trees).map_err(|e| to_engine_error(OPERATION, e))
        });
        let (recovered_flush_count, has_large_values) =
            recovered.inspect_err(|_| gate.disable()).map_err(OpenError::from_engine_error)?;
        // The marker file stores the flush count outside the trees, which makes lost flushes detectable.
        let marker = FlushMarker::open(&dir.join("mark")).inspect_err(|_| gate.disable());
        let (marker, marker_flush_count) = marker.map_err(to_error)?;
        let journal = Journal::new(&db, dir);
        // If flushes were lost, the marker's count is higher than the recovered count. Continue from the
        // recovered count, so that the counts in the journal files stay contiguous. A skipped count then
        // proves that a journal file is missing.
        let flush_state = FlushState { marker, flush_count: recovered_flush_count };
        let database = OpenDatabase {
            pacer: WritePacer::start(journal.clone(), trees.clone(), gate.clone(), options)
                .inspect_err(|_| gate.disable())
                .map_err(to_error)?,
            removed_index_keys: compaction::count_lsm_tombstones(&trees.indexes).into(),
            trees,
            db,
            flush_state: Mutex::new(flush_state),
            apply_lock: Mutex::new(()),
            profile: options.profile,
            write_failure_flag,
            has_large_values: AtomicBool::new(has_large_values),
            scan_starts: Default::default(),
            panic_guard: PanicGuard::default(),
            dir: dir.into(),
            journal,
            merge_gate: gate,
            full_merge: Mutex::new(None),
        };
        Ok((database, describe_rollback(recovered_flush_count, marker_flush_count)))
    }
}

/// Returns the lowest flush count of any tree, and whether any large value exists.
fn read_recovered_state(trees: &Trees) -> fjall::Result<(u64, bool)> {
    let mut min_flush_count = u64::MAX;
    for tree in trees.all() {
        let flush_count = tree
            .get(FLUSH_COUNT_KEY)?
            .and_then(|value| Some(u64::from_be_bytes(value.as_ref().try_into().ok()?)));
        min_flush_count = min_flush_count.min(flush_count.unwrap_or_default());
    }
    let mut large_value_rows = trees.large_values.range((Bound::Excluded(FLUSH_COUNT_KEY), Bound::Unbounded));
    // An unreadable first row counts as a large value, not as an error. The damage may be limited to an old,
    // overwritten value, so it must not prevent the database from opening.
    Ok((min_flush_count, large_value_rows.next().is_some()))
}

impl OpenDatabase {
    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const OPERATION: &str = "write";
        let is_too_large = |write: &WriteOp| matches!(write, WriteOp::Put { value, .. } if value.len() as u64 >= VALUE_BYTES_MAX);
        if batch.writes().iter().any(is_too_large) {
            return Err(EngineError::io(OPERATION, &io::ErrorKind::FileTooLarge.into()));
        }
        self.panic_guard
            .run(OPERATION, || self.commit_batch(batch).map_err(|e| self.record_failure(OPERATION, e)))
    }

    /// On a member, only the write buffer's thread waits for the pacer.
    fn has_write_capacity(&self) -> bool {
        self.profile == EngineProfile::Member || self.pacer.has_write_capacity()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        const OPERATION: &str = "maintain the tables";
        self.panic_guard.run(OPERATION, || {
            if !maintenance.disk_is_low {
                let rotated = self.pacer.rotate_if_idle(self.profile, &self.journal, &self.trees);
                rotated.map_err(|error| self.record_failure(OPERATION, error.into()))?;
            }
            self.maintain_tables(maintenance).map_err(|e| self.record_failure(OPERATION, e))
        })
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        const OPERATION: &str = "compact";
        self.panic_guard
            .run(OPERATION, || self.compact_trees(maintenance).map_err(|e| self.record_failure(OPERATION, e)))
    }

    fn flush(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "flush";
        let mut flush_state = self.flush_state.lock();
        let flush_count = flush_state.flush_count + 1;
        self.panic_guard.run(OPERATION, || {
            let result =
                write_flush_count(&self.db, &self.trees, flush_count).and_then(|()| self.journal.sync());
            result.map_err(|e| self.record_failure(OPERATION, e))
        })?;
        flush_state.flush_count = flush_count;
        flush_state.marker.set(flush_count).map_err(|e| EngineError::io(OPERATION, &e))
    }
}

impl Engine for FjallEngine {
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        let database = self.database()?;
        let (tree, key) = (database.trees.for_space(space), self::prefixed_key(space, key));
        catch_panic(OPERATION, || match tree.get(&key).map_err(|e| to_engine_error(OPERATION, e))? {
            None => Ok(None),
            Some(encoded) if is_declined(&encoded, should_read) => Ok(None),
            Some(encoded) => database.read_full_value(tree, &key, encoded),
        })
    }

    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        let database = self.database()?;
        catch_panic(OPERATION, || {
            let encoded = database
                .trees
                .for_space(space)
                .get(self::prefixed_key(space, key))
                .map_err(|e| to_engine_error(OPERATION, e))?;
            encoded.map(|encoded| decode_inline_or_prefix(&encoded.into())).transpose()
        })
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        const OPERATION: &str = "read a range";
        let database = self.database()?;
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || {
            let (mut start, end) = prefixed_bounds(space, from, to);
            // An unbounded scan of the expiry or tombstone index skips the deleted rows at the front. The
            // scan records the first key that it finds, so that the next scan can start there.
            let mut tracked_scan =
                database.scan_start(space).filter(|_| from == Bound::Unbounded).map(|scan_start| {
                    let (lower_bound, scan_id) = scan_start.start_scan();
                    if !lower_bound.is_empty() {
                        start = Bound::Included(lower_bound);
                    }
                    (scan_start, scan_id)
                });
            if is_empty_range(start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice)) {
                return Ok(());
            }
            let (snapshot, tree) = (database.db.snapshot(), database.trees.for_space(space));
            for row in snapshot.range(tree, (start, end.clone())) {
                let (key, encoded) = row.into_inner().map_err(|e| to_engine_error(OPERATION, e))?;
                if let Some((scan_start, scan_id)) = tracked_scan.take() {
                    scan_start.record_first_key(scan_id, &key);
                }
                let read = || database.read_full_value(tree, &key, encoded.clone());
                if visit_encoded(key.get(1..).unwrap_or_default(), &encoded, part, visit, read)?.is_break() {
                    break;
                }
            }
            // If the scan found no row at all, the next scan can start at the end of this range.
            if let (Some((scan_start, scan_id)), Bound::Included(end) | Bound::Excluded(end)) =
                (tracked_scan, end)
            {
                scan_start.record_first_key(scan_id, &end);
            }
            Ok(())
        })
    }

    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError> {
        const OPERATION: &str = "read a range backwards";
        let database = self.database()?;
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || {
            for row in database.trees.for_space(space).range(prefixed_bounds(space, from, to)).rev() {
                let key = row.key().map_err(|e| to_engine_error(OPERATION, e))?;
                if visit(key.get(1..).unwrap_or_default()).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        self.database()?.apply(batch)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.database()?.flush()
    }

    /// Returns false during a reopen instead of waiting for the lock, because this method must not block.
    fn has_write_capacity(&self) -> bool {
        self.database
            .try_read()
            .is_some_and(|database| database.as_ref().map_or(true, OpenDatabase::has_write_capacity))
    }

    fn wait_for_write_capacity(&self) {
        if let Ok(database) = self.database()
            && !database.has_write_capacity()
        {
            database.pacer.wait_for_write_capacity();
        }
    }

    fn disk_usage(&self) -> DiskUsage {
        catch_panic("measure", || Ok(self.database()?.measure_disk_usage())).unwrap_or_default()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        self.database()?.run_maintenance(maintenance)
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        if maintenance.disk_is_low && self.needs_reopen()? && self.reopen()? {
            return Ok(true);
        }
        self.database()?.compact(maintenance)
    }

    fn find_damaged_pages(&self, _limit: usize) -> Result<Vec<DamagedPage>, EngineError> {
        Ok(Vec::new())
    }

    fn clear_page(&self, _page: &DamagedPage) -> Result<(), EngineError> {
        Ok(())
    }

    fn properties(&self) -> EngineProperties {
        EngineProperties {
            // fjall's recovery does not notice a missing journal, and no checksum covers the sequence number of a batch.
            may_lose_writes_out_of_order: true,
            // Starting a range read requires a seek in every SSTable.
            seek_cost_in_rows: 32,
            max_reader_threads: usize::MAX,
            cache_bytes: self.options.cache_bytes,
        }
    }

    fn as_buffer(&self) -> Option<&dyn BufferControl> {
        None
    }
}

/// Writes the flush count to every tree. Trees write their memtables to disk independently, so each tree
/// needs its own count to prove that it contains all earlier writes.
fn write_flush_count(db: &Database, trees: &Trees, flush_count: u64) -> fjall::Result<()> {
    let mut batch = db.batch();
    trees.all().into_iter().for_each(|tree| batch.insert(tree, FLUSH_COUNT_KEY, flush_count.to_be_bytes()));
    batch.commit()
}

/// Prefixes a key with the ID of its space. The prefix is needed because several spaces share a tree, and
/// because fjall rejects empty keys.
fn prefixed_key(space: Space, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.len());
    out.push(space.index() as u8 + 1);
    out.extend_from_slice(key);
    out
}

fn prefixed_bounds(space: Space, from: Bound<&[u8]>, to: Bound<&[u8]>) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let from = match from {
        Bound::Unbounded => Bound::Included(prefixed_key(space, &[])),
        from => from.map(|from| prefixed_key(space, from)),
    };
    let to = match to {
        // The range ends at the prefix of the next space.
        Bound::Unbounded => Bound::Excluded(vec![space.index() as u8 + 2]),
        to => to.map(|to| prefixed_key(space, to)),
    };
    (from, to)
}

/// Returns only the last write to each key, in reverse order.
fn last_write_per_key(writes: &[WriteOp]) -> impl Iterator<Item = &WriteOp> {
    let is_sorted = is_sorted_by_space(writes);
    let mut seen = HashSet::with_capacity(if is_sorted { 0 } else { writes.len() });
    writes.iter().rev().filter(move |write| {
        let (space, key, _) = write.as_parts();
        is_sorted || seen.insert((space, key))
    })
}

/// Returns whether the writes to each space are contiguous and have strictly ascending keys, which rules out
/// duplicates. Batches of entries received from other nodes have this form.
fn is_sorted_by_space(writes: &[WriteOp]) -> bool {
    let (mut seen_spaces, mut previous) = ([false; Space::ALL.len()], None);
    writes.iter().map(WriteOp::as_parts).all(|(space, key, _)| match previous.replace((space, key)) {
        Some((previous_space, previous_key)) if previous_space == space => previous_key < key,
        _ => seen_spaces.get_mut(space.index()).is_some_and(|seen| !std::mem::replace(seen, true)),
    })
}

fn to_engine_error(operation: &'static str, error: fjall::Error) -> EngineError {
    match error {
        fjall::Error::Locked => {
            EngineError::InUse { operation, reason: "another process has it open".into() }
        }
        fjall::Error::Poisoned => {
            let reason = "a background flush or merge failed; see the log for the cause; the next start will \
                          verify all tables";
            EngineError::io(operation, &io::Error::other(reason))
        }
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
            match error.kind() {
                // These kinds indicate a truncated or missing file.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound => {
                    damaged_error(operation, &error.to_string())
                }
                _ => EngineError::io(operation, &error),
            }
        }
        error => EngineError::Damaged { operation, reason: error.to_string() },
    }
}

/// Classifies an open error as damage or as an external failure, such as a permission error or a full disk.
fn to_open_error(error: fjall::Error) -> OpenError {
    use io::ErrorKind::{AlreadyExists, InvalidData, InvalidInput, IsADirectory, NotADirectory, Other};
    let error = to_engine_error("open the engine", error);
    match &error {
        EngineError::Io {
            kind: AlreadyExists | InvalidData | InvalidInput | IsADirectory | NotADirectory | Other,
            ..
        } => OpenError::Damaged(error.to_string()),
        _ => OpenError::from_engine_error(error),
    }
}
