//! The engine on disk. The only module that names sled (0.34.7), and the reasons for how it is used:
//!
//! - Its flush writes to the page cache and asks for write-out, but never syncs. A durable commit is its
//!   flush and then `sync_data` on a handle of our own to its one file, `db`.
//! - A page that would take more than a quarter of a segment goes to a file under `blobs/` that sled
//!   neither syncs nor replaces safely. Large values are cut into parts, and segments are 2 MiB, so that
//!   no page gets there: a leaf has about 20 values at most, an inner page about 320 keys. Should a blob
//!   turn up all the same, a flush syncs it: see `FlushState`.
//! - It takes what it has written for synced, and writes over what that replaces: see `SledLog`.
//! - It counts late what is in its cache: see `CacheAccounting`.
//! - `conf` and `snap.*` are written while opening only: they are synced, with their folder, right after. What a start has
//!   left of them that was broken off it would read: see `leftovers`.
//! - It recovers a prefix of its log, so writes in order need no transaction.
//! - It takes damaged bytes in an older segment for the end of that segment, and goes on with the next: see [`Engine::may_leave_gaps`].
//! - It returns space to the file system only as a side effect of writes: see `compaction`.
//! - It panics on some damaged bytes: every call is guarded.

mod compaction;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use sled::{Db, IVec, LogKind, Tree};

use self::compaction::LiveDataEstimate;
use crate::chunks::{
    CHUNK_BYTES, EncodedValue, INLINE_BYTES_MAX, INLINE_TAG_BYTES, LargeValueHeader, LargeValueId,
    VALUE_BYTES_MAX, chunk_count, chunk_key, decode_chunk_key, decode_owner, decode_small, decode_value,
    encode_header, encode_inline, encode_owner,
};
use crate::crash_cleanup;
use crate::disk_engine::{
    self, DiskEngine, EngineKind, EngineOptions, OpenError, OpenedEngine, describe_rollback,
};
use crate::engine::{
    Batch, DiskUsage, Engine, EngineError, KeyVisitor, MaintenanceContext, PanicGuard, Space, ValuePart,
    Visitor, WriteOp, catch_panic, damaged_error, is_empty_range, panic_message,
};
use crate::marker::{FlushMarker, WriteFailureFlag};
use crate::small_file::{create_dir_durably, ignore_not_found, sync_dir, sync_files_in, sync_parent};
use crate::sync_thread::SyncThread;

/// Of sled's log, in bytes. Pages up to a quarter of it stay in the log.
const SEGMENT_BYTES: usize = 2 << 20;
/// How often a read starts again because the value was replaced under it.
const READ_ATTEMPTS_MAX: u32 = 64;
/// The key of the number of flushes.
const FLUSH_COUNT_KEY: &[u8] = b"flushes";

/// The engine on disk: a folder of sled's.
#[derive(Debug)]
pub struct SledEngine {
    log: SledLog,
    /// In the order of [`Space::index`].
    spaces: [Tree; 5],
    /// The bytes of large values: see `parts`.
    chunks: Tree,
    meta: Tree,
    /// For flushes alone, which hold it while they sync: whoever writes must not wait for it.
    flush_state: Mutex<FlushState>,
    failure_flag: WriteFailureFlag,
    next_large_value_id: AtomicU64,
    cache_accounting: CacheAccounting,
    panic_guard: PanicGuard,
    dir: PathBuf,
    live_estimate: Mutex<Option<LiveDataEstimate>>,
    /// How much the live data has grown since the census.
    grown_bytes: AtomicI64,
    /// The end of the log when background work last kept up with it.
    maintained_until: AtomicI64,
}

impl SledEngine {
    /// Opens the engine in `dir`, which it has to itself, creating it if need be. A folder whose contents cannot be opened is
    /// moved aside, never deleted; what can be read of it takes its place, or an empty engine: see [`crate::EngineKind::replace`].
    ///
    /// # Errors
    /// When the folder is in use elsewhere (for two seconds, since an engine just dropped lets go of its
    /// files only when its threads are done), cannot be written, or the disk fails or has no room; or when nothing of it can be
    /// read and the options allow no empty one. Whatever is there stays as it is.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<SledEngine>, EngineError> {
        disk_engine::open(dir, options)
    }

    fn tree(&self, tree: Space) -> &Tree {
        let [entries, key_index, expiry, metadata, tombstones] = &self.spaces;
        match tree {
            Space::Entries => entries,
            Space::KeyIndex => key_index,
            Space::Expiry => expiry,
            Space::Metadata => metadata,
            Space::Tombstones => tombstones,
        }
    }

    /// A crash between the writes of a large value leaves parts that no head names.
    fn remove_orphaned_chunks(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "look for orphaned parts";
        catch_panic(OPERATION, || {
            let mut from = chunk_key(0, 0);
            loop {
                let Some((key, first_chunk)) = self
                    .chunks
                    .range(from..)
                    .next()
                    .transpose()
                    .map_err(|e| to_engine_error(OPERATION, e))?
                else {
                    return Ok(());
                };
                let Some((id, index)) = decode_chunk_key(&key) else {
                    return Err(damaged_error(OPERATION, "a part's key"));
                };
                let owner = (index == 0).then(|| decode_owner(&first_chunk)).flatten();
                let Some((space, key)) = owner else {
                    return Err(damaged_error(OPERATION, "a part without its first"));
                };
                let encoded = self.tree(space).get(key).map_err(|e| to_engine_error(OPERATION, e))?;
                let is_referenced = matches!(encoded.as_deref().and_then(decode_value), Some(EncodedValue::Chunked(header)) if header.id.get() == id);
                if !is_referenced {
                    self.remove_chunks(id).map_err(|e| to_engine_error(OPERATION, e))?;
                }
                let Some(next) = id.checked_add(1) else { return Ok(()) };
                from = chunk_key(next, 0);
            }
        })
    }

    /// From the last to the first, so that whatever a crash leaves still says whose it is.
    fn remove_chunks(&self, id: u64) -> ::sled::Result<()> {
        for key in self.chunks.range(chunk_key(id, 0)..=chunk_key(id, u32::MAX)).keys().rev() {
            self.chunks.remove(key?)?;
            self.log.record_write()?;
        }
        Ok(())
    }

    /// The engine could not write, or not sync: the next opening is told, as long as that matters.
    fn record_failure(&self, operation: &'static str, error: ::sled::Error) -> EngineError {
        let _ = self.failure_flag.set();
        to_engine_error(operation, error)
    }

    /// `room` is memory to use.
    fn put(&self, space: Space, key: &[u8], value: &[u8], buf: &mut Vec<u8>) -> ::sled::Result<()> {
        let previous = if value.len() <= INLINE_BYTES_MAX {
            encode_inline(value, buf);
            let previous = self.tree(space).insert(key, &buf[..])?;
            self.cache_accounting.record_access(self.tree(space), key, buf.len())?;
            previous
        } else {
            let id = self.next_large_value_id.fetch_add(1, Ordering::Relaxed);
            self.chunks.insert(chunk_key(id, 0), encode_owner(space, key))?;
            let mut tracker = self.cache_accounting.start_scan();
            for (chunk, index) in value.chunks(CHUNK_BYTES).zip(1..) {
                let key = chunk_key(id, index);
                self.chunks.insert(key, chunk)?;
                tracker.add(&self.chunks, &key, chunk.len())?;
                self.log.record_write()?;
            }
            let Some(id) = LargeValueId::new(id) else { return Ok(()) };
            self.tree(space).insert(key, encode_header(id, value))?
        };
        self.record_growth(key, previous.as_deref(), Some(value.len()));
        self.remove_replaced_chunks(previous)
    }

    fn remove_replaced_chunks(&self, previous: Option<IVec>) -> ::sled::Result<()> {
        match previous.as_deref().and_then(decode_value) {
            Some(EncodedValue::Chunked(header)) => self.remove_chunks(header.id.get()),
            _ => Ok(()),
        }
    }

    fn write(&self, write: &WriteOp, buf: &mut Vec<u8>) -> ::sled::Result<()> {
        match write {
            WriteOp::Put { space, key, value } => self.put(*space, key, value, buf),
            WriteOp::Remove { space, key } => {
                let previous = self.tree(*space).remove(key)?;
                self.record_growth(key, previous.as_deref(), None);
                self.remove_replaced_chunks(previous)
            }
        }
    }

    /// What `then` makes of what stands under a key; none where nothing does.
    fn with_encoded(
        &self,
        space: Space,
        key: &[u8],
        decode: impl FnOnce(IVec) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        catch_panic(OPERATION, || {
            let Some(encoded) = self.tree(space).get(key).map_err(|e| to_engine_error(OPERATION, e))? else {
                return Ok(None);
            };
            self.cache_accounting
                .record_access(self.tree(space), key, encoded.len())
                .map_err(|e| to_engine_error(OPERATION, e))?;
            decode(encoded)
        })
    }

    /// The whole value that `stored`, just read under `key`, stands for; none if it is gone by now.
    fn read_full_value(
        &self,
        space: Space,
        key: &[u8],
        mut encoded: IVec,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        for _ in 0..READ_ATTEMPTS_MAX {
            let header = match decode_value(&encoded) {
                None => return Err(damaged_error(OPERATION, "no stored form")),
                Some(EncodedValue::Inline(_)) => {
                    return Ok(Some(Bytes::from_owner(encoded).slice(INLINE_TAG_BYTES..)));
                }
                Some(EncodedValue::Chunked(header)) => header,
            };
            if let Some(value) = self.read_chunks(header)? {
                return Ok(Some(value));
            }
            // Replaced while it was read, or damaged: the head tells.
            match self.tree(space).get(key).map_err(|e| to_engine_error(OPERATION, e))? {
                None => return Ok(None),
                Some(current) if current == encoded => {
                    return Err(damaged_error(OPERATION, "a large value lacks parts"));
                }
                Some(current) => encoded = current,
            }
        }
        Err(damaged_error(OPERATION, "a value was replaced faster than it could be read"))
    }

    fn read_chunks(&self, header: LargeValueHeader<'_>) -> Result<Option<Bytes>, EngineError> {
        let Ok(len) = usize::try_from(header.len) else { return Ok(None) };
        // Not the whole of a length that may be damaged at once.
        let mut value = Vec::with_capacity(len.min(32 << 20));
        let id = header.id.get();
        let (mut expected, mut tracker) = (1, self.cache_accounting.start_scan());
        for chunk in self.chunks.range(chunk_key(id, 1)..=chunk_key(id, u32::MAX)) {
            let (key, chunk) = chunk.map_err(|e| to_engine_error("read a part", e))?;
            tracker.add(&self.chunks, &key, chunk.len()).map_err(|e| to_engine_error("read a part", e))?;
            if decode_chunk_key(&key) != Some((id, expected)) || value.len() + chunk.len() > len {
                return Ok(None);
            }
            value.extend_from_slice(&chunk);
            expected += 1;
        }
        let complete =
            value.len() == len && expected - 1 == chunk_count(header.len) && value.starts_with(header.prefix);
        Ok(complete.then(|| value.into()))
    }

    fn visit_encoded(
        &self,
        space: Space,
        key: &[u8],
        encoded: IVec,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        match (decode_value(&encoded), part) {
            (None, _) => Err(damaged_error("read a range", "no stored form")),
            (Some(EncodedValue::Inline(value)), _) => Ok(visit(key, value)),
            (Some(EncodedValue::Chunked(header)), ValuePart::Small) => Ok(visit(key, header.prefix)),
            (Some(EncodedValue::Chunked(header)), ValuePart::Prefix(bytes))
                if bytes <= header.prefix.len() =>
            {
                Ok(visit(key, header.prefix))
            }
            (Some(EncodedValue::Chunked(_)), _) => Ok(match self.read_full_value(space, key, encoded)? {
                Some(value) => visit(key, &value),
                None => ControlFlow::Continue(()),
            }),
        }
    }
}

impl DiskEngine for SledEngine {
    const KIND: EngineKind = EngineKind::Sled;

    /// All other files are made of the log.
    fn recoverable_bytes(dir: &Path) -> Option<u64> {
        dir.join("db").metadata().ok().filter(Metadata::is_file).map(|log| log.len())
    }

    fn copy_for_recovery(dir: &Path, to: &Path) -> io::Result<()> {
        for name in ["db", "mark"] {
            ignore_not_found(
                File::open(dir.join(name))
                    .and_then(|mut from| io::copy(&mut from, &mut File::create(to.join(name))?).map(drop)),
            )?;
        }
        Ok(())
    }

    fn try_open(dir: &Path, options: &EngineOptions) -> Result<(SledEngine, Option<String>), OpenError> {
        const OPERATION: &str = "open the engine";
        let to_error = |e: io::Error| OpenError::Refused(EngineError::io(OPERATION, &e));
        create_dir_durably(dir).and_then(|()| crash_cleanup::clean_sled_dir(dir)).map_err(to_error)?;
        let cache_bytes = options.cache_bytes.max(8 << 20);
        let config = ::sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(cache_bytes)
            .flush_every_ms(None);
        let open = || {
            let db = config.open()?;
            let names = ["entries", "names", "expiry", "notes", "tombstones", "parts", "meta"];
            let [entries, key_index, expiry, metadata, tombstones, chunks, meta] =
                names.map(|name| db.open_tree(name));
            let (chunks, meta) = (chunks?, meta?);
            let last_chunk = chunks.last()?.and_then(|(key, _)| decode_chunk_key(&key));
            let flush_count = meta
                .get(FLUSH_COUNT_KEY)?
                .and_then(|value| Some(u64::from_be_bytes(value.as_ref().try_into().ok()?)));
            let spaces = [entries?, key_index?, expiry?, metadata?, tombstones?];
            Ok((SledLog::start(dir, &db)?, spaces, chunks, meta, last_chunk, flush_count))
        };
        let (log, spaces, chunks, meta, last_chunk, flush_count) = match catch_unwind(AssertUnwindSafe(open))
        {
            Ok(opened) => opened.map_err(to_open_error)?,
            Err(payload) => {
                return Err(OpenError::Damaged(format!("sled panicked: {}", panic_message(&*payload))));
            }
        };

        let (flush_state, flushes_completed) =
            FlushState::open(dir, dir.join("db"), dir.join("blobs")).map_err(to_error)?;
        let flushes_recovered = flush_count.unwrap_or(0);
        let engine = SledEngine {
            log,
            spaces,
            chunks,
            meta,
            flush_state: Mutex::new(flush_state.with_recovered_count(flushes_recovered)),
            failure_flag: WriteFailureFlag::open(&dir.join("mark")).map_err(to_error)?,
            next_large_value_id: AtomicU64::new(last_chunk.map_or(0, |(id, _)| id) + 1),
            cache_accounting: CacheAccounting::for_cache(cache_bytes),
            panic_guard: PanicGuard::default(),
            dir: dir.into(),
            live_estimate: Mutex::default(),
            grown_bytes: 0.into(),
            maintained_until: 0.into(),
        };
        engine.remove_orphaned_chunks().map_err(OpenError::from_engine_error)?;
        Ok((engine, describe_rollback(flushes_recovered, flushes_completed)))
    }
}

impl Engine for SledEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_encoded(space, key, |encoded| self.read_full_value(space, key, encoded))
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with_encoded(space, key, |encoded| decode_small(&Bytes::from_owner(encoded)).map(Some))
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
            let (tree, mut tracker) = (self.tree(space), self.cache_accounting.start_scan());
            for item in tree.range::<&[u8], _>((from, to)) {
                let (key, encoded) = item.map_err(|e| to_engine_error(OPERATION, e))?;
                tracker.add(tree, &key, encoded.len()).map_err(|e| to_engine_error(OPERATION, e))?;
                if self.visit_encoded(space, &key, encoded, part, visit)?.is_break() {
                    break;
                }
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
            for key in self.tree(space).range::<&[u8], _>((from, to)).keys().rev() {
                if visit(&key.map_err(|e| to_engine_error(OPERATION, e))?).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        const OPERATION: &str = "write";
        let is_too_large = |write: &WriteOp| matches!(write, WriteOp::Put { value, .. } if value.len() as u64 > VALUE_BYTES_MAX);
        if batch.writes().iter().any(is_too_large) {
            return Err(EngineError::io(OPERATION, &io::ErrorKind::FileTooLarge.into()));
        }
        self.panic_guard.run(OPERATION, || {
            let mut buf = Vec::new();
            let mut writes = batch.writes().iter();
            let result = writes
                .try_for_each(|write| self.write(write, &mut buf).and_then(|()| self.log.record_write()));
            result.map_err(|e| self.record_failure(OPERATION, e))
        })
    }

    fn has_write_capacity(&self) -> bool {
        self.log.has_write_capacity()
    }

    fn wait_for_write_capacity(&self) {
        self.log.wait_for_write_capacity();
    }

    fn may_leave_gaps(&self) -> bool {
        true
    }

    fn disk_usage(&self) -> DiskUsage {
        self.measure_disk_usage()
    }

    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        const OPERATION: &str = "empty sparse segments";
        self.panic_guard.run(OPERATION, || {
            self.drain_on_low_disk(maintenance).map_err(|e| self.record_failure(OPERATION, e))
        })
    }

    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        const OPERATION: &str = "compact";
        self.panic_guard
            .run(OPERATION, || self.compact_file(maintenance).map_err(|e| self.record_failure(OPERATION, e)))
    }

    fn flush(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "flush";
        let mut flush_state = self.flush_state.lock().unwrap_or_else(PoisonError::into_inner);
        let flush_count = flush_state.flush_count() + 1;
        self.panic_guard.run(OPERATION, || {
            let inserted = self.meta.insert(FLUSH_COUNT_KEY, &flush_count.to_be_bytes());
            inserted
                .and_then(|_| self.log.sync(&mut flush_state))
                .map_err(|e| self.record_failure(OPERATION, e))
        })?;
        flush_state.record_flush(flush_count).map_err(|e| EngineError::io(OPERATION, &e))
    }
}

fn to_engine_error(operation: &'static str, error: ::sled::Error) -> EngineError {
    match error {
        ::sled::Error::Io(error)
            if error.raw_os_error().is_none() && error.to_string().starts_with("could not acquire lock") =>
        {
            EngineError::InUse { operation, reason: error.to_string() }
        }
        ::sled::Error::Io(error) => EngineError::io(operation, &error),
        error => EngineError::Damaged { operation, reason: error.to_string() },
    }
}

/// Whether the folder's contents are at fault: what the operating system itself refuses is not, unless it is a file that should
/// be there or an offset that cannot be. By the kind alone: sled hands on the system's errors without their number.
fn to_open_error(error: ::sled::Error) -> OpenError {
    use io::ErrorKind::{
        InvalidData, InvalidInput, IsADirectory, NotADirectory, NotFound, Other, UnexpectedEof,
    };
    let is_damage = match &error {
        ::sled::Error::Io(error) => matches!(
            error.kind(),
            InvalidData | InvalidInput | IsADirectory | NotADirectory | NotFound | Other | UnexpectedEof
        ),
        _ => true,
    };
    match to_engine_error("open the engine", error) {
        EngineError::InUse { operation, reason } => {
            OpenError::Refused(EngineError::InUse { operation, reason })
        }
        error if is_damage => OpenError::Damaged(error.to_string()),
        error => OpenError::Refused(error),
    }
}

// Keeps the engine's cache to its size.
//
// The engine deals its pages out to 256 lists, and counts what is in a list only once that was looked at 64 times. So 16,384 pages
// that were looked at once each would stay in memory, of up to a third of a megabyte each, whatever the size of the cache. So what
// was read or written is looked at again, the more often the larger it is: about as much again as the cache stays uncounted.

/// So many looks at a page have its list counted.
const ACCESS_BATCH_SIZE: usize = 64;
/// Looks that are not counted yet, in all lists.
const UNACCOUNTED_ACCESSES_MAX: u64 = 256 * ACCESS_BATCH_SIZE as u64;
/// A leaf is read whole, and has about so many values.
const VALUES_PER_LEAF: usize = 16;

/// For how many bytes there is a look.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheAccounting {
    bytes_per_access: usize,
}

impl CacheAccounting {
    /// For a cache of this size.
    fn for_cache(bytes: u64) -> Self {
        Self {
            bytes_per_access: usize::try_from(bytes / UNACCOUNTED_ACCESSES_MAX)
                .unwrap_or(usize::MAX)
                .max(512),
        }
    }

    /// Begins to count what is read or written in the order of its keys.
    fn start_scan(self) -> AccessTracker {
        AccessTracker { accounting: self, bytes: 0 }
    }

    /// A value of so many bytes was read or written by itself.
    fn record_access(self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.start_scan().add(tree, key, bytes.saturating_mul(VALUES_PER_LEAF))
    }
}

/// Bytes that have come into memory since the last look.
#[derive(Debug)]
pub(crate) struct AccessTracker {
    accounting: CacheAccounting,
    bytes: usize,
}

impl AccessTracker {
    /// So many bytes more, under this key.
    fn add(&mut self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        for _ in 0..(self.bytes / self.accounting.bytes_per_access).min(ACCESS_BATCH_SIZE) {
            tree.contains_key(key)?;
        }
        self.bytes %= self.accounting.bytes_per_access;
        Ok(())
    }
}

// The engine's log, and how far it is on the disk.
//
// The engine takes what it has written for synced. So it writes over a segment whose pages stand in later ones by now, and after a
// crash believes each segment in front of the newest: a power cut could take from both what had been durable for long. So no
// segment is written before all but the one in front of it are synced. Once one has begun, all in front of it is synced while
// others write on.
//
// If writes are quicker than the disk, clients' writes wait for it before they take the store's lock, once half of a segment is
// full ([`crate::Engine::wait_for_write_capacity`]). So reads go on. The buffer's thread and the flusher may wait, too, but not with that lock.

/// A segment, as places in the log are counted.
const SEGMENT: i64 = SEGMENT_BYTES as i64;
/// The log is looked at once in so many writes: each is followed by a page or two, of up to a sixth of a segment.
const WRITES_PER_SYNC_CHECK: u64 = 4;

#[derive(Debug)]
pub(crate) struct SledLog {
    sync_thread: SyncThread,
    db: Db,
    write_count: AtomicU64,
    /// Where it ended when it was looked at last.
    end_offset: AtomicI64,
    /// Up to this position of the log, a compaction makes sled truncate its file. It truncates a segment as soon as it writes to the one
    /// after that which replaced it, so all earlier segments are then synced before a new one is written.
    truncation_until: AtomicI64,
}

impl SledLog {
    /// Of an engine that has just been opened, and has written less than a segment since.
    fn start(dir: &Path, db: &Db) -> ::sled::Result<SledLog> {
        // By a handle of its own: the system tells each one, once, of what it could not write.
        let (file, thread_db, end) = (File::open(dir.join("db"))?, db.clone(), log_end_offset(db)?);
        let sync_thread = SyncThread::start(SEGMENT, end, move |offset| {
            thread_db.context.pagecache.log.make_stable(offset - 1)?;
            file.sync_data()
        })?;
        Ok(SledLog {
            sync_thread,
            db: db.clone(),
            write_count: 0.into(),
            end_offset: end.into(),
            truncation_until: 0.into(),
        })
    }

    /// To be called after each write. Where a segment has begun it waits, should the disk be so slow, until all is synced that was
    /// in front of the last one.
    fn record_write(&self) -> ::sled::Result<()> {
        if self.write_count.fetch_add(1, Ordering::Relaxed).is_multiple_of(WRITES_PER_SYNC_CHECK) {
            self.throttle()?;
        }
        Ok(())
    }

    /// Finds the end of the log, and waits for the syncs that have to precede a write there.
    fn throttle(&self) -> ::sled::Result<()> {
        let end = log_end_offset(&self.db)?;
        self.end_offset.fetch_max(end, Ordering::Relaxed);
        self.sync_thread.advance_to(end)?;
        if end < self.truncation_until.load(Ordering::Relaxed) {
            self.sync_thread.wait_until_synced(self.sync_thread.window_start(end))?;
        }
        Ok(())
    }

    /// Whether the disk has kept up with the writes.
    fn has_write_capacity(&self) -> bool {
        self.sync_thread.has_write_capacity(self.end_offset.load(Ordering::Relaxed))
    }

    /// Waits until it has.
    fn wait_for_write_capacity(&self) {
        self.sync_thread.wait_for_write_capacity(self.end_offset.load(Ordering::Relaxed));
    }

    /// Writes and syncs all up to where the log ends now. Others may write on: what they begin meanwhile is left alone, for it may
    /// not be written yet.
    fn sync(&self, flush_state: &mut FlushState) -> ::sled::Result<()> {
        let end = log_end_offset(&self.db)?;
        let segment_start = self.sync_thread.window_start(end);
        self.sync_thread.wait_until_synced(if end < self.truncation_until.load(Ordering::Relaxed) {
            segment_start
        } else {
            segment_start - SEGMENT
        })?;
        self.db.context.pagecache.log.make_stable(end)?;
        flush_state.sync()?;
        self.sync_thread.mark_synced(segment_start);
        Ok(())
    }
}

/// The place behind all that has been written, by an empty entry that recovery skips.
fn log_end_offset(db: &Db) -> ::sled::Result<i64> {
    let entry = db.context.pagecache.log.reserve(LogKind::Free, 0, &(), &::sled::pin())?;
    Ok(entry.abort()?.0)
}

// What makes the engine's flush a durable one: syncs of its files, and a count that proves it happened.

/// Handles of our own on the files of an engine that does not sync them itself.
#[derive(Debug)]
struct FlushState {
    log: File,
    blobs: PathBuf,
    synced_blobs: BTreeSet<OsString>,
    marker: FlushMarker,
    flush_count: u64,
}

impl FlushState {
    /// Syncs everything that opening the engine wrote, and the names of it all. Gives the number of
    /// flushes that are known to have been durable once.
    fn open(dir: &Path, log: PathBuf, blobs: PathBuf) -> io::Result<(FlushState, u64)> {
        let log = File::open(log)?;
        let (marker, flush_count) = FlushMarker::open(&dir.join("mark"))?;
        sync_files_in(&blobs)?;
        sync_files_in(dir)?;
        sync_parent(dir)?;
        Ok((FlushState { log, blobs, synced_blobs: BTreeSet::new(), marker, flush_count }, flush_count))
    }

    /// Counts on from the flushes that the engine holds, if those are more.
    fn with_recovered_count(mut self, flushes_recovered: u64) -> FlushState {
        self.flush_count = self.flush_count.max(flushes_recovered);
        self
    }

    /// The number of the last flush.
    fn flush_count(&self) -> u64 {
        self.flush_count
    }

    /// Returns when all that the engine has written is on stable storage.
    fn sync(&mut self) -> io::Result<()> {
        self.sync_blobs()?;
        self.log.sync_data()
    }

    /// The flush of this number is on stable storage.
    fn record_flush(&mut self, flush_count: u64) -> io::Result<()> {
        self.flush_count = flush_count;
        self.marker.set(flush_count)
    }

    /// Pages are kept small enough that there are no blobs; one that is there all the same must be durable.
    fn sync_blobs(&mut self) -> io::Result<()> {
        let mut present = BTreeSet::new();
        for blob in fs::read_dir(&self.blobs)? {
            let blob = blob?;
            if !self.synced_blobs.contains(&blob.file_name()) {
                tracing::warn!(blob = %blob.path().display(), "a page outgrew the log");
                match File::open(blob.path()).and_then(|file| file.sync_all()) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            present.insert(blob.file_name());
        }
        if !present.is_subset(&self.synced_blobs) {
            sync_dir(&self.blobs)?;
        }
        self.synced_blobs = present;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_engine_dir() -> (tempfile::TempDir, std::path::PathBuf) {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        (temp_dir, dir)
    }

    fn open(dir: &Path) -> SledEngine {
        let opened = SledEngine::open(dir, &EngineOptions::default()).unwrap();
        assert_eq!(opened.losses, None);
        opened.engine
    }

    fn put(engine: &SledEngine, key: &[u8], value: &[u8]) {
        let mut batch = Batch::new();
        batch.put(Space::Entries, key, value.to_vec());
        engine.apply(&batch).unwrap();
    }

    /// A crash cuts the writes of a large value anywhere: between its parts, before its head, while the parts of
    /// the value before are removed.
    #[test]
    fn removes_orphaned_chunks_on_open() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        let large = vec![5; 3 * CHUNK_BYTES];
        put(&engine, b"kept", &large);
        put(&engine, b"small now", b"small");
        let owners = [(90, &b"never written"[..]), (91, b"kept"), (92, b"small now")];
        for (id, key) in owners {
            engine.chunks.insert(chunk_key(id, 0), encode_owner(Space::Entries, key)).unwrap();
            for index in 1..=2 {
                engine.chunks.insert(chunk_key(id, index), &large[..CHUNK_BYTES]).unwrap();
            }
        }
        engine.flush().unwrap();
        drop(engine);

        let engine = open(&dir);
        assert_eq!(engine.chunks.len(), 4, "those of the one large value");
        assert_eq!(engine.get(Space::Entries, b"kept").unwrap().unwrap(), large);
        assert_eq!(engine.get(Space::Entries, b"small now").unwrap().unwrap(), &b"small"[..]);
        put(&engine, b"next", &large);
        assert_eq!(engine.get(Space::Entries, b"next").unwrap().unwrap(), large);
    }

    #[test]
    fn overwrite_and_remove_leave_no_chunks() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        for len in [CHUNK_BYTES + 1, 5 * CHUNK_BYTES, 2 * CHUNK_BYTES] {
            put(&engine, b"k", &vec![1; len]);
            assert_eq!(engine.chunks.len(), 1 + usize::try_from(chunk_count(len as u64)).unwrap());
        }
        put(&engine, b"k", b"small");
        assert_eq!(engine.chunks.len(), 0);
        put(&engine, b"k", &vec![1; 2 * CHUNK_BYTES]);
        let mut batch = Batch::new();
        batch.remove(Space::Entries, &b"k"[..]);
        engine.apply(&batch).unwrap();
        assert_eq!(engine.chunks.len(), 0);
    }

    #[test]
    fn missing_chunk_is_reported_as_damage() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        put(&engine, b"k", &vec![1; 3 * CHUNK_BYTES]);
        let (key, chunk) = engine.chunks.iter().nth(2).unwrap().unwrap();
        engine.chunks.remove(&key).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.chunks.insert(&key, &chunk[1..]).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
        engine.chunks.insert(&key, &chunk).unwrap();
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
        engine.tree(Space::Entries).insert(b"k", &[9, 9]).unwrap();
        assert!(matches!(engine.get(Space::Entries, b"k"), Err(EngineError::Damaged { .. })));
    }

    #[test]
    fn detects_lost_flushes() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        for i in 0..5 {
            put(&engine, &[i], b"v");
            engine.flush().unwrap();
        }
        // As if the log had lost its end.
        engine.meta.insert(FLUSH_COUNT_KEY, &3_u64.to_be_bytes()).unwrap();
        engine.meta.flush().unwrap();
        drop(engine);
        // Told until it was taken note of, though the engine has gone on.
        for _ in 0..2 {
            let opened = SledEngine::open(&dir, &EngineOptions::default()).unwrap();
            assert!(opened.losses.unwrap().contains("2 of 5 flushes"));
            opened.engine.flush().unwrap();
        }
        crate::clear_losses(&dir).unwrap();
        open(&dir);
    }

    #[test]
    fn rejects_writes_after_panic() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        let panicked = engine.panic_guard.run::<()>("test", || panic!("on purpose"));
        assert!(matches!(panicked, Err(EngineError::Panicked { .. })));
        let mut batch = Batch::new();
        batch.put(Space::Entries, &b"k"[..], &b"v"[..]);
        assert!(matches!(engine.apply(&batch), Err(EngineError::Panicked { .. })));
        assert!(matches!(engine.flush(), Err(EngineError::Panicked { .. })));
        assert_eq!(engine.get(Space::Entries, b"k").unwrap(), None);
    }

    #[test]
    fn second_open_fails_without_moving_data() {
        let (_temp_dir, dir) = temp_engine_dir();
        let engine = open(&dir);
        put(&engine, b"k", b"v");
        engine.flush().unwrap();
        let second = SledEngine::open(&dir, &EngineOptions::default());
        assert!(matches!(second, Err(EngineError::InUse { .. })), "{second:?}");
        assert!(engine.get(Space::Entries, b"k").unwrap().is_some());
    }
}
