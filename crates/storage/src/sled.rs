//! The disk engine that is based on sled 0.34.7. No other module uses sled directly.
//!
//! The design works around these properties of sled:
//!
//! - sled's flush writes to the page cache and starts writeback, but never syncs. A durable commit therefore
//!   also calls `sync_data` on a separate handle to sled's log file, `db`.
//! - sled moves a page that exceeds a quarter of a log segment to a file under `blobs/`, which it neither
//!   syncs nor replaces safely. To prevent that, segments are 2 MiB and large values are split into chunks. A
//!   leaf page has at most about 20 values, and an inner page about 320 keys. If a blob appears anyway, a
//!   flush syncs it (see `FlushState`).
//! - sled assumes that written data is synced, and overwrites the older copies (see `SledLog`).
//! - sled's cache accounting lags behind its memory use (see `CacheAccounting`).
//! - sled writes `conf` and `snap.*` only while opening, so they and their directory are synced right
//!   afterwards. It would read partial files from an interrupted open (see `crash_cleanup`).
//! - sled recovers a prefix of its log, so ordered writes need no transaction.
//! - sled treats corruption in an older segment as the end of that segment, and continues with the next one
//!   (see [`Engine::may_leave_gaps`]).
//! - sled returns space to the file system only as a side effect of writes (see `compaction`).
//! - sled panics on some corrupt data, so every call catches panics.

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

/// The size of a segment of sled's log. Pages of up to a quarter of this size are stored in the log.
const SEGMENT_BYTES: usize = 2 << 20;
/// The maximum number of attempts to read a large value that is being replaced concurrently.
const READ_ATTEMPTS_MAX: u32 = 64;
/// The key in the `meta` tree that stores the flush count.
const FLUSH_COUNT_KEY: &[u8] = b"flushes";

/// A disk engine that is backed by a sled database.
#[derive(Debug)]
pub struct SledEngine {
    log: SledLog,
    /// One tree per space, in the order of [`Space::index`].
    spaces: [Tree; 5],
    /// The chunks of large values (see the `chunks` module).
    chunks: Tree,
    meta: Tree,
    /// Flushes hold this lock while they sync, so writes must never take it.
    flush_state: Mutex<FlushState>,
    failure_flag: WriteFailureFlag,
    next_large_value_id: AtomicU64,
    cache_accounting: CacheAccounting,
    panic_guard: PanicGuard,
    dir: PathBuf,
    live_estimate: Mutex<Option<LiveDataEstimate>>,
    /// The net growth of the live data since the last compaction pass started.
    grown_bytes: AtomicI64,
    /// The offset at which the log ended when maintenance last caught up with it.
    maintained_until: AtomicI64,
}

impl SledEngine {
    /// Opens or creates the engine in `dir`, which must contain nothing else. A damaged directory is moved
    /// aside, never deleted, and is replaced by its readable data or by an empty engine (see
    /// [`crate::EngineKind::replace`]).
    ///
    /// # Errors
    /// Returns an error, and leaves the directory unchanged, in these cases:
    /// - The directory stays locked for two seconds. The wait is needed because a dropped engine releases its
    ///   files only after its threads have exited.
    /// - The directory is not writable, or the disk is faulty or full.
    /// - No data is readable, and `options` does not allow an empty replacement.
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

    /// Removes chunks that no header refers to. A crash while a large value is written can leave such chunks.
    fn remove_orphaned_chunks(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "remove orphaned chunks";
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
                    return Err(damaged_error(OPERATION, "invalid chunk key"));
                };
                let owner = (index == 0).then(|| decode_owner(&first_chunk)).flatten();
                let Some((space, key)) = owner else {
                    return Err(damaged_error(OPERATION, "a large value has no valid first chunk"));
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

    /// Removes the chunks of a large value in reverse order. Chunk 0 identifies the owner, so it must outlast
    /// the others in case of a crash.
    fn remove_chunks(&self, id: u64) -> ::sled::Result<()> {
        for key in self.chunks.range(chunk_key(id, 0)..=chunk_key(id, u32::MAX)).keys().rev() {
            self.chunks.remove(key?)?;
            self.log.record_write()?;
        }
        Ok(())
    }

    /// Converts the error of a failed write or sync, and sets the flag that makes the next open drop the
    /// log's page cache.
    fn record_failure(&self, operation: &'static str, error: ::sled::Error) -> EngineError {
        let _ = self.failure_flag.set();
        to_engine_error(operation, error)
    }

    /// Stores a value. `buf` is a reusable scratch buffer.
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

    /// Reads the encoded value of a key and passes it to `decode`. Returns `None` if the key is absent.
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

    /// Returns the full value for `encoded`, which was just read from `key`. Returns `None` if the key has
    /// been removed in the meantime.
    fn read_full_value(
        &self,
        space: Space,
        key: &[u8],
        mut encoded: IVec,
    ) -> Result<Option<Bytes>, EngineError> {
        const OPERATION: &str = "read a value";
        for _ in 0..READ_ATTEMPTS_MAX {
            let header = match decode_value(&encoded) {
                None => return Err(damaged_error(OPERATION, "invalid value encoding")),
                Some(EncodedValue::Inline(_)) => {
                    return Ok(Some(Bytes::from_owner(encoded).slice(INLINE_TAG_BYTES..)));
                }
                Some(EncodedValue::Chunked(header)) => header,
            };
            if let Some(value) = self.read_chunks(header)? {
                return Ok(Some(value));
            }
            // The chunks are incomplete. If the header has changed, the value was replaced concurrently.
            // Otherwise the value is damaged.
            match self.tree(space).get(key).map_err(|e| to_engine_error(OPERATION, e))? {
                None => return Ok(None),
                Some(current) if current == encoded => {
                    return Err(damaged_error(OPERATION, "a large value has missing chunks"));
                }
                Some(current) => encoded = current,
            }
        }
        Err(damaged_error(OPERATION, "a value was replaced faster than it could be read"))
    }

    fn read_chunks(&self, header: LargeValueHeader<'_>) -> Result<Option<Bytes>, EngineError> {
        let Ok(len) = usize::try_from(header.len) else { return Ok(None) };
        // The preallocation is capped because the length may be corrupt.
        let mut value = Vec::with_capacity(len.min(32 << 20));
        let id = header.id.get();
        let (mut expected, mut tracker) = (1, self.cache_accounting.start_scan());
        for chunk in self.chunks.range(chunk_key(id, 1)..=chunk_key(id, u32::MAX)) {
            let (key, chunk) = chunk.map_err(|e| to_engine_error("read a chunk", e))?;
            tracker.add(&self.chunks, &key, chunk.len()).map_err(|e| to_engine_error("read a chunk", e))?;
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
            (None, _) => Err(damaged_error("read a range", "invalid value encoding")),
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

    /// Only the log counts, because sled can rebuild all other files from it.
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
        const OPERATION: &str = "drain sparse segments";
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

/// Classifies an open error as damage or as an external failure. OS errors are external, except those that
/// indicate a missing file or an invalid offset. The check uses the error kind because sled discards the OS
/// error code.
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

/// The number of accesses after which sled updates the size of a cache shard.
const ACCESS_BATCH_SIZE: usize = 64;
/// The maximum number of accesses that sled has not accounted for yet, over all shards.
const UNACCOUNTED_ACCESSES_MAX: u64 = 256 * ACCESS_BATCH_SIZE as u64;
/// The approximate number of values in a leaf page, which sled always loads as a whole.
const VALUES_PER_LEAF: usize = 16;

/// Keeps sled's cache near its configured size by issuing extra lookups.
///
/// sled splits its cache into 256 shards, and updates the size of a shard only after every 64 accesses. Up to
/// 16,384 pages, of up to a third of a megabyte each, could therefore stay in memory regardless of the cache
/// size. To force earlier updates, each read or write is followed by lookups of the same key, in proportion
/// to the bytes loaded. The unaccounted memory is then about equal to the cache size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheAccounting {
    /// The number of loaded bytes that causes one extra lookup.
    bytes_per_access: usize,
}

impl CacheAccounting {
    /// Creates the accounting for a cache of `bytes` bytes.
    fn for_cache(bytes: u64) -> Self {
        Self {
            bytes_per_access: usize::try_from(bytes / UNACCOUNTED_ACCESSES_MAX)
                .unwrap_or(usize::MAX)
                .max(512),
        }
    }

    /// Returns a tracker for a sequence of reads or writes in key order.
    fn start_scan(self) -> AccessTracker {
        AccessTracker { accounting: self, bytes: 0 }
    }

    /// Records a point read or write of a value of `bytes` bytes, which loads a whole leaf.
    fn record_access(self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.start_scan().add(tree, key, bytes.saturating_mul(VALUES_PER_LEAF))
    }
}

/// Counts the bytes that a scan has loaded since its last extra lookup.
#[derive(Debug)]
pub(crate) struct AccessTracker {
    accounting: CacheAccounting,
    bytes: usize,
}

impl AccessTracker {
    /// Records that `bytes` bytes were loaded for `key`, and issues the lookups that are due.
    fn add(&mut self, tree: &Tree, key: &[u8], bytes: usize) -> ::sled::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        for _ in 0..(self.bytes / self.accounting.bytes_per_access).min(ACCESS_BATCH_SIZE) {
            tree.contains_key(key)?;
        }
        self.bytes %= self.accounting.bytes_per_access;
        Ok(())
    }
}

/// The segment size as a log offset.
const SEGMENT: i64 = SEGMENT_BYTES as i64;
/// The number of writes between checks of the log's end. The interval is short because each write may append
/// a page or two, of up to a sixth of a segment.
const WRITES_PER_SYNC_CHECK: u64 = 4;

/// Tracks the end of sled's log and syncs the log in the background.
///
/// sled assumes that written data is synced. It overwrites a segment once the segment's pages have been
/// rewritten to later ones, and after a crash it trusts every segment before the newest. A power failure
/// could therefore destroy both copies of data that had long been durable. To prevent that, segment N is
/// written only after all segments up to N - 2 are synced. As soon as segment N starts, segment N - 1 is
/// synced while writes continue.
///
/// If writes outpace the disk, client writes start to wait when the current segment is half full. They wait
/// before taking the store's lock ([`crate::Engine::wait_for_write_capacity`]), so reads can continue. The
/// write buffer's thread and the flusher may also wait, but never with that lock held.
#[derive(Debug)]
pub(crate) struct SledLog {
    sync_thread: SyncThread,
    db: Db,
    write_count: AtomicU64,
    /// The end of the log at the last check.
    end_offset: AtomicI64,
    /// The log offset up to which a compaction may cause sled to truncate its file. sled truncates a segment
    /// as soon as it starts the segment after the one that replaced it. Below this offset, all earlier
    /// segments are therefore synced before a new one is written.
    truncation_until: AtomicI64,
}

impl SledLog {
    /// Starts the sync thread. The database must have just been opened, and must have written less than one
    /// segment since then.
    fn start(dir: &Path, db: &Db) -> ::sled::Result<SledLog> {
        // The thread gets its own file handle, because the OS reports a writeback error once per handle.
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

    /// Must be called after each write. Blocks if the log has entered a new segment and the background sync
    /// is too far behind.
    fn record_write(&self) -> ::sled::Result<()> {
        if self.write_count.fetch_add(1, Ordering::Relaxed).is_multiple_of(WRITES_PER_SYNC_CHECK) {
            self.throttle()?;
        }
        Ok(())
    }

    /// Finds the end of the log, and waits for the syncs that must precede a write at that offset.
    fn throttle(&self) -> ::sled::Result<()> {
        let end = log_end_offset(&self.db)?;
        self.end_offset.fetch_max(end, Ordering::Relaxed);
        self.sync_thread.advance_to(end)?;
        if end < self.truncation_until.load(Ordering::Relaxed) {
            self.sync_thread.wait_until_synced(self.sync_thread.window_start(end))?;
        }
        Ok(())
    }

    /// Returns whether the background sync is keeping up with writes.
    fn has_write_capacity(&self) -> bool {
        self.sync_thread.has_write_capacity(self.end_offset.load(Ordering::Relaxed))
    }

    fn wait_for_write_capacity(&self) {
        self.sync_thread.wait_for_write_capacity(self.end_offset.load(Ordering::Relaxed));
    }

    /// Writes and syncs the log up to its current end. Concurrent writes beyond that offset are not waited
    /// for, because they may still be incomplete.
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

/// Returns the offset of the end of the log. It is found by reserving and aborting an empty entry, which
/// recovery skips.
fn log_end_offset(db: &Db) -> ::sled::Result<i64> {
    let entry = db.context.pagecache.log.reserve(LogKind::Free, 0, &(), &::sled::pin())?;
    Ok(entry.abort()?.0)
}

/// The state that makes sled's flush durable: separate handles for syncing its files, and the flush count
/// that detects lost writes.
#[derive(Debug)]
struct FlushState {
    log: File,
    blobs: PathBuf,
    synced_blobs: BTreeSet<OsString>,
    marker: FlushMarker,
    flush_count: u64,
}

impl FlushState {
    /// Syncs all files that sled wrote while opening, and their directories. Also returns the number of
    /// completed flushes according to the marker file.
    fn open(dir: &Path, log: PathBuf, blobs: PathBuf) -> io::Result<(FlushState, u64)> {
        let log = File::open(log)?;
        let (marker, flush_count) = FlushMarker::open(&dir.join("mark"))?;
        sync_files_in(&blobs)?;
        sync_files_in(dir)?;
        sync_parent(dir)?;
        Ok((FlushState { log, blobs, synced_blobs: BTreeSet::new(), marker, flush_count }, flush_count))
    }

    /// Raises the flush count to the count that is stored in the engine, if that is higher.
    fn with_recovered_count(mut self, flushes_recovered: u64) -> FlushState {
        self.flush_count = self.flush_count.max(flushes_recovered);
        self
    }

    fn flush_count(&self) -> u64 {
        self.flush_count
    }

    /// Blocks until everything that sled has written is on stable storage.
    fn sync(&mut self) -> io::Result<()> {
        self.sync_blobs()?;
        self.log.sync_data()
    }

    /// Records that flush number `flush_count` is durable.
    fn record_flush(&mut self, flush_count: u64) -> io::Result<()> {
        self.flush_count = flush_count;
        self.marker.set(flush_count)
    }

    /// Syncs any new blob files. Pages should be too small to become blobs, but any blob that appears must be
    /// durable.
    fn sync_blobs(&mut self) -> io::Result<()> {
        let mut present = BTreeSet::new();
        for blob in fs::read_dir(&self.blobs)? {
            let blob = blob?;
            if !self.synced_blobs.contains(&blob.file_name()) {
                tracing::warn!(blob = %blob.path().display(), "sled stored an oversized page in a blob file");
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

    /// A crash can interrupt the write of a large value between its chunks, before its header, or while the
    /// chunks of the previous value are being removed.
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
        assert_eq!(engine.chunks.len(), 4, "only the referenced value's chunks remain");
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
        // Lower the flush count to simulate a truncated log.
        engine.meta.insert(FLUSH_COUNT_KEY, &3_u64.to_be_bytes()).unwrap();
        engine.meta.flush().unwrap();
        drop(engine);
        // The loss is reported until it is cleared, even after further flushes.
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
