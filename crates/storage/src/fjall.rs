//! Another engine on disk. The only module that names fjall (3.1.13), and the reasons for how it is used:
//!
//! - Its own sync holds up every write meanwhile. So it hands its journal to the system alone, and a durable commit is `sync_data` on
//!   a handle of our own: see `Journal`.
//! - Who writes waits within it, and for ever if its threads have ended, once much waits to be merged behind. So it begins no new
//!   table by itself: see `WritePacer`.
//! - It takes damaged files for something else, and deletes others for it. So its folder is made as a whole, and looked at before it
//!   is opened: see `folder` and `check`.
//! - In its batches a key may stand once, and no key is empty: see [`last_write_per_key`] and [`key`].
//! - It reads a value to give any of it. So a large one lies in a tree of its own, with a head in its place. Its snapshots may show
//!   half of a batch, so one of the two without the other: see `OpenDatabase::read_full_value`.
//! - It frees space and drops deletion marks only in response to writes: see `compaction`. A merge that fails stops it for good: see
//!   `gate` and `salvage`. Only closing it cancels a merge or frees its journal: see `offline` and `reopening`.
//! - It panics on some damaged bytes: every call is guarded.

mod check;
mod compaction;
mod directory;
mod gate;
mod offline;
mod pacer;
mod reopen;
mod salvage;
mod scan_start;

use std::collections::HashSet;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode, Readable, UserValue};

use self::directory::WorkerThreads;
use self::gate::{MergeGate, RESUME_FREE_BYTES};
use self::pacer::{Journal, WritePacer};
pub use self::reopen::FjallEngine;
use self::scan_start::ScanStart;
use crate::chunks::{
    EncodedValue, INLINE_BYTES_MAX, INLINE_TAG_BYTES, LargeValueId, VALUE_BYTES_MAX, decode_small,
    decode_value, encode_header, encode_inline,
};
use crate::disk_engine::{EngineOptions, OpenError, describe_rollback};
use crate::engine::{
    Batch, DiskUsage, Engine, EngineError, KeyVisitor, MaintenanceContext, PanicGuard, Space, ValuePart,
    Visitor, WriteOp, catch_panic, damaged_error, is_empty_range,
};
use crate::marker::{FlushMarker, WriteFailureFlag};
use crate::reserve::free_bytes;

/// Where each tree holds the number of the last flush. No key of a space begins so.
const FLUSH_COUNT_KEY: [u8; 1] = [0];

/// A folder of fjall's, from one opening until it is closed.
struct OpenDatabase {
    // Dropped first: its thread uses all the rest.
    pacer: WritePacer,
    trees: Trees,
    db: Database,
    /// For flushes alone: whoever writes must not wait for it.
    flush_state: Mutex<FlushState>,
    /// Held while a batch enters the trees.
    apply_lock: Mutex<()>,
    failure_flag: WriteFailureFlag,
    /// Whether a large value has ever been seen: where there is none nobody looks for one.
    has_large_values: AtomicBool,
    /// Of the spaces that are worked off from the front: expiry, and tombstones.
    scan_starts: [ScanStart; 2],
    panic_guard: PanicGuard,
    dir: PathBuf,
    journal: Journal,
    gate: MergeGate,
    /// The names that were removed since the rows were last merged as a whole.
    removed_index_keys: AtomicU64,
}

/// What a flush needs.
struct FlushState {
    marker: FlushMarker,
    flush_count: u64,
}

/// The trees of the engine, each with a table in memory and others on disk.
#[derive(Clone)]
struct Trees {
    entries: Keyspace,
    /// All other spaces.
    rows: Keyspace,
    /// Large values, under the keys that their heads have.
    large: Keyspace,
}

impl Trees {
    fn for_space(&self, space: Space) -> &Keyspace {
        if space == Space::Entries { &self.entries } else { &self.rows }
    }

    fn all(&self) -> [&Keyspace; 3] {
        [&self.entries, &self.rows, &self.large]
    }
}

impl OpenDatabase {
    /// The whole value that `stored`, just read under this key, stands for; none if it is gone by now.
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
        // Replaced while it was read, or damaged: between two batches the head tells.
        let _apply_lock = self.apply_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(encoded) = tree.get(key).map_err(|e| to_engine_error(OPERATION, e))? else {
            return Ok(None);
        };
        self.resolve_value(key, encoded)?
            .map(Some)
            .ok_or_else(|| damaged_error(OPERATION, "a large value is not that of its head"))
    }

    /// The value that `stored` is, or is the head of; none where the large value under this key is another.
    fn resolve_value(&self, key: &[u8], encoded: UserValue) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        match decode_value(&encoded) {
            None => Err(damaged_error(OPERATION, "no stored form")),
            Some(EncodedValue::Inline(_)) => Ok(Some(Bytes::from(encoded).slice(INLINE_TAG_BYTES..))),
            Some(EncodedValue::Chunked(header)) => {
                let value = self.trees.large.get(key).map_err(|e| to_engine_error(OPERATION, e))?;
                let matches_header =
                    |value: &UserValue| value.len() as u64 == header.len && value.starts_with(header.prefix);
                Ok(value.filter(matches_header).map(Bytes::from))
            }
        }
    }

    fn visit_encoded(
        &self,
        tree: &Keyspace,
        (key, encoded): (&[u8], UserValue),
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        let user_key = key.get(1..).unwrap_or_default();
        match (decode_value(&encoded), part) {
            (None, _) => Err(damaged_error("read a range", "no stored form")),
            (Some(EncodedValue::Inline(value)), _) => Ok(visit(user_key, value)),
            (Some(EncodedValue::Chunked(header)), ValuePart::Small) => Ok(visit(user_key, header.prefix)),
            (Some(EncodedValue::Chunked(header)), ValuePart::Prefix(bytes))
                if bytes <= header.prefix.len() =>
            {
                Ok(visit(user_key, header.prefix))
            }
            (Some(EncodedValue::Chunked(_)), _) => Ok(self
                .read_full_value(tree, key, encoded)?
                .map_or(ControlFlow::Continue(()), |value| visit(user_key, &value))),
        }
    }

    /// Adds a write to a batch of the engine's. Gives about how many bytes it takes in the journal.
    fn add_to_batch(&self, batch: &mut OwnedWriteBatch, write: &WriteOp) -> fjall::Result<usize> {
        let Trees { large, .. } = &self.trees;
        let (space, user_key, value) = write.as_parts();
        let (tree, key) = (self.trees.for_space(space), UserValue::from(prefixed_key(space, user_key)));
        let bytes = key.len() + value.map_or(0, Bytes::len);
        match value {
            Some(value) if value.len() > INLINE_BYTES_MAX => {
                self.has_large_values.store(true, Ordering::Release);
                batch.insert(tree, key.clone(), encode_header(LargeValueId::MIN, value));
                batch.insert(large, key, value.clone());
                return Ok(bytes);
            }
            Some(value) => {
                let mut encoded = Vec::with_capacity(INLINE_TAG_BYTES + value.len());
                encode_inline(value, &mut encoded);
                batch.insert(tree, key.clone(), encoded);
            }
            None => batch.remove(tree, key.clone()),
        }
        if self.has_large_values.load(Ordering::Acquire) && large.contains_key(&key)? {
            batch.remove(large, key);
        }
        Ok(bytes)
    }

    /// The engine could not write, or not sync: the next opening is told, as long as that matters.
    fn record_failure(&self, operation: &'static str, error: fjall::Error) -> EngineError {
        let _ = self.failure_flag.set();
        salvage::request_verification(&self.dir);
        let is_poisoned = match &error {
            fjall::Error::Poisoned => true,
            // The thread that syncs behind the writes passes that error on in this form.
            fjall::Error::Io(error) if error.kind() == io::ErrorKind::Other => self.is_poisoned(),
            _ => false,
        };
        if !is_poisoned {
            return to_engine_error(operation, error);
        }
        // fjall does not say why its thread failed.
        match free_bytes(&self.dir) {
            free if free < RESUME_FREE_BYTES => {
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
        let mut db_batch = OwnedWriteBatch::with_capacity(self.db.clone(), batch.writes().len());
        let mut bytes = 0;
        for write in last_write_per_key(batch.writes()) {
            bytes += self.add_to_batch(&mut db_batch, write)?;
        }
        let apply_lock = self.apply_lock.lock().unwrap_or_else(PoisonError::into_inner);
        db_batch.commit()?;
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
    /// Its threads may let go of the journal after they have let go of the lock: nothing must be left for them to write.
    fn drop(&mut self) {
        if catch_panic("close", || {
            self.db.persist(PersistMode::Buffer).map_err(|e| to_engine_error("close", e))
        })
        .is_err()
        {
            salvage::request_verification(&self.dir);
        }
        self.gate.close();
    }
}

impl OpenDatabase {
    /// Opens the folder, creating it if need be, and says in words what is known to be lost.
    fn open(
        dir: &Path,
        options: &EngineOptions,
        threads: WorkerThreads,
    ) -> Result<(OpenDatabase, Option<String>), OpenError> {
        const OPERATION: &str = "open the engine";
        let to_error = |error: io::Error| OpenError::Refused(EngineError::io(OPERATION, &error));
        // An empty folder is none.
        let _ = std::fs::remove_dir(dir);
        if std::fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none()) {
            let reason =
                "the engine's folder is empty and cannot be replaced: is it a link or a mount point?";
            return Err(to_error(io::Error::new(io::ErrorKind::ResourceBusy, reason)));
        }
        if !dir.exists() {
            catch_panic(OPERATION, || directory::create(dir).map_err(|e| to_engine_error(OPERATION, e)))
                .map_err(OpenError::from_engine_error)?;
        }
        let failure_flag =
            directory::prepare_for_open(dir).map_err(to_open_error)?.map_err(OpenError::Damaged)?;
        let gate = MergeGate::new(dir);
        let opened = catch_panic(OPERATION, || Ok(directory::open(dir, options, &gate, threads)));
        let (db, trees) = opened.map_err(OpenError::from_engine_error)?.map_err(to_open_error)?;
        // Dropping the database waits for its merges, so each failure from here on closes the gate first.
        let recovered =
            catch_panic(OPERATION, || read_flush_state(&trees).map_err(|e| to_engine_error(OPERATION, e)));
        let (flushes_recovered, has_large_values) =
            recovered.inspect_err(|_| gate.close()).map_err(OpenError::from_engine_error)?;
        let marker = FlushMarker::open(&dir.join("mark")).inspect_err(|_| gate.close());
        let (marker, flushes_completed) = marker.map_err(to_error)?;
        let journal = Journal::new(&db, dir);
        // The numbers stay contiguous after a rollback, so that a gap among them proves a missing journal.
        let flush_state = FlushState { marker, flush_count: flushes_recovered };
        let engine = OpenDatabase {
            pacer: WritePacer::start(journal.clone(), trees.clone(), gate.clone(), options.cache_bytes)
                .inspect_err(|_| gate.close())
                .map_err(to_error)?,
            removed_index_keys: compaction::count_lsm_tombstones(&trees.rows).into(),
            trees,
            db,
            flush_state: Mutex::new(flush_state),
            apply_lock: Mutex::new(()),
            failure_flag,
            has_large_values: AtomicBool::new(has_large_values),
            scan_starts: Default::default(),
            panic_guard: PanicGuard::default(),
            dir: dir.into(),
            journal,
            gate,
        };
        Ok((engine, describe_rollback(flushes_recovered, flushes_completed)))
    }
}

/// The number of the last flush that every tree has, and whether there is a large value.
fn read_flush_state(trees: &Trees) -> fjall::Result<(u64, bool)> {
    let mut min_flush_count = u64::MAX;
    for tree in trees.all() {
        let flush_count = tree
            .get(FLUSH_COUNT_KEY)?
            .and_then(|value| Some(u64::from_be_bytes(value.as_ref().try_into().ok()?)));
        min_flush_count = min_flush_count.min(flush_count.unwrap_or_default());
    }
    let mut large = trees.large.range((Bound::Excluded(FLUSH_COUNT_KEY), Bound::Unbounded));
    // A row that cannot be read counts, too. It may be a replaced value, whose damage must not prevent the opening.
    Ok((min_flush_count, large.next().is_some()))
}

impl Engine for OpenDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        let (tree, key) = (self.trees.for_space(space), self::prefixed_key(space, key));
        catch_panic(OPERATION, || match tree.get(&key).map_err(|e| to_engine_error(OPERATION, e))? {
            None => Ok(None),
            Some(encoded) => self.read_full_value(tree, &key, encoded),
        })
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        catch_panic(OPERATION, || {
            let encoded = self
                .trees
                .for_space(space)
                .get(self::prefixed_key(space, key))
                .map_err(|e| to_engine_error(OPERATION, e))?;
            encoded.map(|encoded| decode_small(&encoded.into())).transpose()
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
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || {
            let (mut start, end) = prefixed_bounds(space, from, to);
            let mut scan_start =
                self.scan_start(space).filter(|_| from == Bound::Unbounded).map(|scan_start| {
                    let (first, scan_id) = scan_start.start_scan();
                    if !first.is_empty() {
                        start = Bound::Included(first);
                    }
                    (scan_start, scan_id)
                });
            if is_empty_range(start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice)) {
                return Ok(());
            }
            let (snapshot, tree) = (self.db.snapshot(), self.trees.for_space(space));
            for row in snapshot.range(tree, (start, end.clone())) {
                let (key, encoded) = row.into_inner().map_err(|e| to_engine_error(OPERATION, e))?;
                if let Some((scan_start, scan_id)) = scan_start.take() {
                    scan_start.record_first_key(scan_id, &key);
                }
                if self.visit_encoded(tree, (&key, encoded), part, visit)?.is_break() {
                    break;
                }
            }
            if let (Some((scan_start, scan_id)), Bound::Included(end) | Bound::Excluded(end)) =
                (scan_start, end)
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
        if is_empty_range(from, to) {
            return Ok(());
        }
        catch_panic(OPERATION, || {
            for row in self.trees.for_space(space).range(prefixed_bounds(space, from, to)).rev() {
                let key = row.key().map_err(|e| to_engine_error(OPERATION, e))?;
                if visit(key.get(1..).unwrap_or_default()).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const OPERATION: &str = "write";
        let is_too_large = |write: &WriteOp| matches!(write, WriteOp::Put { value, .. } if value.len() as u64 >= VALUE_BYTES_MAX);
        if batch.writes().iter().any(is_too_large) {
            return Err(EngineError::io(OPERATION, &io::ErrorKind::FileTooLarge.into()));
        }
        self.panic_guard
            .run(OPERATION, || self.commit_batch(batch).map_err(|e| self.record_failure(OPERATION, e)))
    }

    fn has_write_capacity(&self) -> bool {
        self.pacer.has_write_capacity()
    }

    fn wait_for_write_capacity(&self) {
        self.pacer.wait_for_write_capacity();
    }

    fn disk_usage(&self) -> DiskUsage {
        catch_panic("measure", || Ok(self.measure_disk_usage())).unwrap_or_default()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        const OPERATION: &str = "maintain the tables";
        self.panic_guard.run(OPERATION, || {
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
        let mut flush_state = self.flush_state.lock().unwrap_or_else(PoisonError::into_inner);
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

/// Writes the number of a flush to every tree: what is in front of it is there if it is, whichever of them was written to a table
/// meanwhile.
fn write_flush_count(db: &Database, trees: &Trees, flush_count: u64) -> fjall::Result<()> {
    let mut batch = db.batch();
    trees.all().into_iter().for_each(|tree| batch.insert(tree, FLUSH_COUNT_KEY, flush_count.to_be_bytes()));
    batch.commit()
}

/// The key in its tree: several spaces share one, and a key may be empty.
fn prefixed_key(space: Space, prefixed_key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + prefixed_key.len());
    out.push(space.index() as u8 + 1);
    out.extend_from_slice(prefixed_key);
    out
}

fn prefixed_bounds(space: Space, from: Bound<&[u8]>, to: Bound<&[u8]>) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let from = match from {
        Bound::Unbounded => Bound::Included(prefixed_key(space, &[])),
        from => from.map(|from| prefixed_key(space, from)),
    };
    let to = match to {
        Bound::Unbounded => Bound::Excluded(vec![space.index() as u8 + 2]),
        to => to.map(|to| prefixed_key(space, to)),
    };
    (from, to)
}

/// The last write to each key.
fn last_write_per_key(writes: &[WriteOp]) -> impl Iterator<Item = &WriteOp> {
    let sorted = is_sorted_by_space(writes);
    let mut seen = HashSet::with_capacity(if sorted { 0 } else { writes.len() });
    writes.iter().rev().filter(move |write| {
        let (space, key, _) = write.as_parts();
        sorted || seen.insert((space, key))
    })
}

/// Whether the writes to each space stand together, and go up through its keys: then each key stands there once. Merged entries do.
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
            let reason = "a background flush or merge failed; the log has its error, and a restart verifies all tables";
            EngineError::io(operation, &io::Error::other(reason))
        }
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
            match error.kind() {
                // A file that is shorter than it was, or gone.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound => {
                    damaged_error(operation, &error.to_string())
                }
                _ => EngineError::io(operation, &error),
            }
        }
        error => EngineError::Damaged { operation, reason: error.to_string() },
    }
}

/// Whether the folder's contents are at fault: what the operating system itself refuses is not.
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
