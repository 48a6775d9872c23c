//! The interface that the store requires of a storage engine: ordered keys, ordered writes and a durable
//! flush.
//!
//! | file | contents |
//! |---|---|
//! | `sled`, `fjall`, `disk` | the disk engines, and their common options and interface |
//! | `memory` | the in-memory engine for tests |
//! | `chunks` | the splitting of large values into chunks |
//! | `copy` | copies of all rows, for conversion and salvage |
//! | `checksum` | detection of silently lost records |
//! | `marker` | a persisted count of flushes, which reveals lost writes |
//! | `sync_thread` | background syncs of the engine's log |
//! | `crash_cleanup`, `read_retry` | cleanup after a crash, and retries of failed reads during recovery |
//! | `reserve` | disk space that is reserved for when the disk fills up |
//! | `small_file`, `paths` | small files that are replaced atomically, and paths in messages |

pub(crate) mod bulk_work;
pub(crate) mod cache_files;
pub(crate) mod checksum;
pub(crate) mod chunks;
pub(crate) mod copy;
pub(crate) mod crash_cleanup;
pub(crate) mod disk;
#[expect(clippy::disallowed_types, reason = "this module wraps fjall")]
pub(crate) mod fjall;
pub(crate) mod marker;
pub(crate) mod memory;
pub(crate) mod paths;
pub(crate) mod read_retry;
pub(crate) mod reserve;
#[expect(clippy::disallowed_types, reason = "this module wraps sled")]
pub(crate) mod sled;
pub mod small_file;
mod sync_thread;

use std::any::Any;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::engine::cache_files::CacheFiles;
use crate::engine::reserve::Reserve;

/// A keyspace of an engine. Each space is an independent ordered map from bytes to bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// All records (encoded entries), keyed by `(token, key)`. A token is a 64-bit hash of the key, as in
    /// Cassandra.
    Entries,
    /// The live keys (those that are not tombstones) in key order, for listings. The values are empty.
    KeyIndex,
    /// An index of entries by their earliest expiry time, keyed by `(time, token, key)`. The index rows have
    /// empty values.
    Expiry,
    /// A few rows of metadata about the store itself.
    Metadata,
    /// An index of tombstones by the newest timestamp in their causal context, keyed by `(time, token, key)`.
    /// The values are empty.
    Tombstones,
}

impl Space {
    /// Every space, in the order of [`Space::index`].
    pub const ALL: [Space; 5] =
        [Space::Entries, Space::KeyIndex, Space::Expiry, Space::Metadata, Space::Tombstones];

    /// Returns the stable index of this space, from 0 to 4.
    #[must_use]
    pub fn index(self) -> usize {
        match self {
            Space::Entries => 0,
            Space::KeyIndex => 1,
            Space::Expiry => 2,
            Space::Metadata => 3,
            Space::Tombstones => 4,
        }
    }
}

/// The part of each value that a range read needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValuePart {
    /// The whole value.
    Full,
    /// At least this many leading bytes, or all of a shorter value. An engine may return more. A prefix of up
    /// to [`INLINE_PREFIX_BYTES`] is cheap to read even if the value is large.
    Prefix(usize),
    /// The whole value if it is small or still in memory. For a large value that the engine stores
    /// separately, only the first [`INLINE_PREFIX_BYTES`] bytes, which are cheap to read.
    InlineOrPrefix,
}

/// The longest prefix that [`ValuePart::Prefix`] can return without reading a large value.
pub const INLINE_PREFIX_BYTES: usize = 64;

/// The key of a row. A short one needs no allocation.
pub type RowKey = SmallVec<u8, 32>;

/// A single write to an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets the value of a key.
    Put {
        /// The space that contains the key.
        space: Space,
        /// The key to set.
        key: RowKey,
        /// The new value.
        value: Bytes,
    },
    /// Removes a key.
    Remove {
        /// The space that contains the key.
        space: Space,
        /// The key to remove.
        key: RowKey,
    },
}

impl WriteOp {
    /// Returns a put, or a removal if there is no value.
    pub(crate) fn new(space: Space, key: RowKey, value: Option<Bytes>) -> WriteOp {
        match value {
            Some(value) => WriteOp::Put { space, key, value },
            None => WriteOp::Remove { space, key },
        }
    }

    /// Returns the space, the key and the value. The value is `None` for a removal.
    pub(crate) fn as_parts(&self) -> (Space, &[u8], Option<&Bytes>) {
        match self {
            WriteOp::Put { space, key, value } => (*space, key, Some(value)),
            WriteOp::Remove { space, key } => (*space, key, None),
        }
    }
}

/// An ordered list of writes.
///
/// Batches are not atomic. After a crash the engine contains a prefix of all writes ever applied, which may
/// end in the middle of a batch. The prefix includes every write that was applied before the last successful
/// flush.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// Reference-counted so that the write buffer can retain the batch without copying it.
    writes: Arc<Vec<WriteOp>>,
    pub(crate) kind: BatchKind,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum BatchKind {
    #[default]
    Ordinary,
    /// The batch is part of a bulk load, for which throughput matters more than latency.
    Load,
    /// The batch is part of a load that changes few of the records in its range. Writing those to the engine's pages
    /// costs as much as the writes of clients, so it should wait for a checkpoint too.
    ScatteredLoad,
    /// No client waits for the batch's flush. During a load, it may be written like a batch of that load.
    Background,
    /// A reader that has seen one record of the batch must also see all others.
    Atomic,
}

impl BatchKind {
    pub(crate) fn is_load(self) -> bool {
        matches!(self, BatchKind::Load | BatchKind::ScatteredLoad)
    }
}

impl Batch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Creates an empty batch that can hold `capacity` writes without reallocating.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Batch {
        Vec::with_capacity(capacity).into()
    }

    /// Marks the batch as part of a bulk load. An engine may then write its records together with those of
    /// adjacent such batches (see [`Ingest`]). After a crash, their index rows may exist without the records.
    pub fn mark_as_load(&mut self) {
        self.kind = BatchKind::Load;
    }

    pub(crate) fn is_load(&self) -> bool {
        self.kind.is_load()
    }

    /// Appends a put.
    pub fn put(&mut self, space: Space, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> &mut Batch {
        self.push(WriteOp::Put { space, key: RowKey::from(key.as_ref()), value: value.into() })
    }

    /// Appends a removal.
    pub fn remove(&mut self, space: Space, key: impl AsRef<[u8]>) -> &mut Batch {
        self.push(WriteOp::Remove { space, key: RowKey::from(key.as_ref()) })
    }

    pub(crate) fn push(&mut self, write: WriteOp) -> &mut Batch {
        Arc::make_mut(&mut self.writes).push(write);
        self
    }

    /// Returns the writes in order.
    #[must_use]
    pub fn writes(&self) -> &[WriteOp] {
        &self.writes
    }

    /// Returns the size of all keys and values, plus `overhead_bytes` for each write.
    pub(crate) fn bytes_with_overhead(&self, overhead_bytes: usize) -> usize {
        let writes = self.writes.iter().map(WriteOp::as_parts);
        writes.map(|(_, key, value)| overhead_bytes + key.len() + value.map_or(0, Bytes::len)).sum()
    }

    /// Returns whether the batch contains no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

impl From<Vec<WriteOp>> for Batch {
    fn from(writes: Vec<WriteOp>) -> Batch {
        Batch { writes: Arc::new(writes), kind: BatchKind::Ordinary }
    }
}

/// A bulk load counts as paused if it has not written for this long.
pub(crate) const LOAD_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

/// The lower and upper bound of a range of keys.
pub(crate) type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The callback of a range read, which receives each key and value in key order. It must not call the engine.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The callback of a reverse range read, which receives each key. It must not call the engine.
pub type KeyVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// The disk usage of an engine, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The stored data, including garbage.
    pub stored: u64,
    /// The free space that the engine needs to compact its data.
    pub headroom: u64,
    /// An estimate of the unused space inside the engine's files. The engine fills this space before it grows
    /// the files.
    pub reusable: u64,
}

/// The maximum number of damaged records that recovery removes. If more records are damaged, the whole engine
/// is considered damaged.
pub const DAMAGED_RECORDS_MAX: usize = 10_000;

/// A group of rows that the engine stores together, and that fails its checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedPage {
    /// The space to which the rows belonged.
    pub space: Space,
    /// The engine's identifier of the page within its space.
    pub id: Box<[u8]>,
    /// The raw contents of the page.
    pub bytes: Bytes,
}

/// The inputs to an engine's background maintenance.
pub struct MaintenanceContext<'a> {
    /// Whether the disk is nearly full, in which case the node rejects new values.
    pub disk_is_low: bool,
    /// Whether maintenance that rewrites data may run now. Such work is postponed while deletes are in
    /// progress, but only for a limited time.
    pub may_rewrite_data: bool,
    /// A cancellation check. Long-running work calls it periodically and stops early if it returns false.
    pub should_continue: &'a dyn Fn() -> bool,
}

/// An engine's way of writing many sorted records directly to their final files, without logging them first.
pub trait Ingest {
    /// Returns the preferred amount of memory for the records of one call, in bytes.
    fn batch_bytes(&self) -> usize;

    /// Writes rows of [`Space::Entries`], whose keys are strictly ascending and whose values are small enough to
    /// be stored inline. A crash leaves either none of them, or all of them and all earlier writes.
    ///
    /// # Errors
    /// See [`Engine::apply`].
    fn ingest(&self, records: &[(&[u8], &Bytes)]) -> Result<(), EngineError>;
}

/// An ordered key-value store of bytes.
///
/// Reads see every applied write, whether or not it is durable. All methods may be called from multiple
/// threads. If concurrent batches write the same key, their order is unspecified.
///
/// Only `get`, which is a shorthand, has a default, so a wrapper that forgets to forward a method does not compile.
pub trait Engine: Send + Sync {
    /// Returns the value of a key, without copying it if the engine allows that.
    ///
    /// # Errors
    /// Returns an error if the read fails or the data is damaged. The engine's state does not change.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_if(space, key, &mut |_| true)
    }

    /// Like `get`, but first passes the length of a large value to `should_read`, and returns `None` if that
    /// returns false. An engine need not ask about a value that it already has in memory.
    ///
    /// # Errors
    /// See [`Engine::get`].
    fn get_if(
        &self,
        space: Space,
        key: &[u8],
        should_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Bytes>, EngineError>;

    /// Like `get`, but for a large value returns only the prefix that is cheap to read (see
    /// [`ValuePart::InlineOrPrefix`]).
    ///
    /// # Errors
    /// See [`Engine::get`].
    fn get_value_head(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Calls `visit` for each key between the bounds in ascending order, until `visit` breaks. An empty or
    /// inverted range visits nothing. Concurrent writes may or may not be visible.
    ///
    /// # Errors
    /// See [`Engine::get`]. The rows that were visited before the error are valid.
    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError>;

    /// Like [`Engine::range`], but visits only the keys, in descending order.
    ///
    /// # Errors
    /// See [`Engine::range`].
    fn range_keys_rev(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: KeyVisitor<'_>,
    ) -> Result<(), EngineError>;

    /// Applies the writes in order. They are durable only after the next flush.
    ///
    /// # Errors
    /// Returns an error if the engine failed. A prefix of the batch may have been applied, and the caller
    /// must not write to this engine again.
    fn apply(&self, batch: &Batch) -> Result<(), EngineError>;

    /// Blocks until every write that was applied before the call is on stable storage.
    ///
    /// # Errors
    /// Returns an error if durability cannot be confirmed. The caller must not write to this engine again.
    fn flush(&self) -> Result<(), EngineError>;

    /// Reads all data, and returns up to `limit` of the pages that cause [`EngineError::DamagedPage`].
    ///
    /// # Errors
    /// See [`Engine::get`].
    fn find_damaged_pages(&self, limit: usize) -> Result<Vec<DamagedPage>, EngineError>;

    /// Discards the rows of a damaged page, so that its keys can be read and written again. The change is
    /// durable after the next flush.
    ///
    /// # Errors
    /// See [`Engine::apply`].
    fn clear_page(&self, page: &DamagedPage) -> Result<(), EngineError>;

    /// Returns whether the disk is keeping up with writes. If it is not, the next write may block.
    fn has_write_capacity(&self) -> bool;

    /// Blocks until the disk has caught up with writes. Call this before taking any lock that is held while
    /// writing, so that the wait does not block other threads.
    fn wait_for_write_capacity(&self);

    /// Returns the engine's current disk usage.
    fn disk_usage(&self) -> DiskUsage;

    /// Runs any routine background work that is due. Most calls find nothing to do. Reads and writes continue
    /// in the meantime.
    ///
    /// # Errors
    /// Returns an error if the engine failed. The caller must not write to this engine again.
    fn run_maintenance(&self, maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError>;

    /// Rewrites the live data, so that the disk space of removed values returns to the file system or becomes
    /// reusable. Reads and writes continue in the meantime. Returns false if the engine gave up, either
    /// because the disk has too little free space or because the compaction would free too little.
    ///
    /// # Errors
    /// See [`Engine::run_maintenance`].
    fn compact(&self, maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError>;

    /// Returns the engine's constants.
    fn properties(&self) -> EngineProperties;

    /// Returns the write buffer, if this engine has one.
    fn as_buffer(&self) -> Option<&dyn BufferControl>;

    /// Returns the place for the store's cache files, if the engine has one. Only members' engines do.
    fn cache_files(&self) -> Option<&dyn CacheFiles> {
        None
    }
}

/// The operations that exist only below the write buffer.
pub(crate) trait BaseEngine: Engine {
    /// Returns the engine's interface for bulk loads, if it has a faster one than [`Engine::apply`].
    fn as_ingest(&self) -> Option<&dyn Ingest>;

    /// Returns the size of the pages on disk, if the engine must read a page to change a row in it. Otherwise returns 0.
    fn paged_bytes(&self) -> u64;

    /// Implements [`BufferControl::prepare_for_restart`].
    fn prepare_for_restart(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// The operations that only the write buffer has.
pub trait BufferControl {
    /// Durably moves the writes of the commit log, if there is one, to the engine's own files, and removes the log.
    /// Later writes bypass it.
    ///
    /// # Errors
    /// See [`Engine::flush`].
    fn close_log(&self) -> Result<(), EngineError>;

    /// Does optional work that shortens the next start. Call this after the last flush.
    fn prepare_for_restart(&self);

    /// Forgets any copies of records that only gets use, so that gets and scans agree again after damage.
    fn clear_record_cache(&self);

    /// Sets the reserve: a preallocated file whose space the engine may release when the disk is full. Only
    /// the first call has an effect.
    fn set_reserve(&self, reserve: Arc<Reserve>);
}

/// The constants to which the store adapts its use of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineProperties {
    /// Whether damaged files can make the engine silently lose some writes while it retains later ones. With such an
    /// engine, the store maintains its own checksum to detect such losses.
    pub may_lose_writes_out_of_order: bool,
    /// The approximate cost of starting a range read, as the number of rows that a scan reads in the same time.
    pub seek_cost_in_rows: u64,
    /// The number of threads on which a full scan can usefully run.
    pub max_reader_threads: usize,
    /// The configured size of the cache, which indicates how much memory the store's own buffers may use.
    pub cache_bytes: u64,
}

/// An error from a storage engine.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// A file system operation failed, for example because the disk is full or faulty.
    #[error("{operation}: {reason}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The kind of the I/O error.
        kind: io::ErrorKind,
        /// The operating system's error message.
        reason: String,
    },
    /// The data on disk is corrupt.
    #[error("{operation}: damaged data: {reason}")]
    Damaged {
        /// The operation that failed.
        operation: &'static str,
        /// A description of the damage.
        reason: String,
    },
    /// A page of rows is corrupt, but the engine is otherwise intact. See [`Engine::find_damaged_pages`].
    #[error("a page of rows does not match its checksum")]
    DamagedPage,
    /// The engine panicked, and the panic was caught.
    #[error("{operation}: the engine panicked: {reason}")]
    Panicked {
        /// The operation that failed.
        operation: &'static str,
        /// The panic message.
        reason: String,
    },
    /// Another process or another handle has the engine's files open.
    #[error("{operation}: in use elsewhere: {reason}")]
    InUse {
        /// The operation that failed.
        operation: &'static str,
        /// The engine's error message.
        reason: String,
    },
    /// The directory belongs to a different engine.
    #[error("the directory was created by the engine {created_by}, so {requested} cannot open it")]
    WrongEngine {
        /// The name of the engine that created the directory.
        created_by: &'static str,
        /// The name of the engine that tried to open it.
        requested: &'static str,
    },
    /// A fault that a test injected.
    #[error("injected fault: {0}")]
    Injected(&'static str),
}

impl EngineError {
    /// Wraps an I/O error together with the operation that failed.
    #[must_use]
    pub fn io(operation: &'static str, error: &io::Error) -> EngineError {
        EngineError::Io { operation, kind: error.kind(), reason: error.to_string() }
    }

    /// Returns whether the data on disk caused the error, so that a retry would fail in the same way. Other
    /// errors may be temporary.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, EngineError::Damaged { .. } | EngineError::DamagedPage | EngineError::Panicked { .. })
    }
}

/// Returns whether the bounds describe an empty or inverted range. Engines use this check so that they all
/// treat such ranges in the same way.
#[must_use]
pub(crate) fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to))
        | (Bound::Excluded(from), Bound::Included(to)) => from >= to,
    }
}

/// Converts a panic in a third-party engine's write path into an error, and rejects all later writes.
#[derive(Debug, Default)]
pub(crate) struct PanicGuard {
    /// Set once a panic has left the engine in an unknown state.
    poisoned: AtomicBool,
}

impl PanicGuard {
    /// Runs `write`, unless an earlier write panicked.
    pub(crate) fn run<T>(
        &self,
        operation: &'static str,
        write: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(EngineError::Panicked { operation, reason: "an earlier write panicked".into() });
        }
        let result = catch_panic(operation, write);
        if matches!(result, Err(EngineError::Panicked { .. })) {
            self.poisoned.store(true, Ordering::Release);
        }
        result
    }
}

/// Runs `call` and converts a panic into an error. Corrupt data on disk can make an engine fail an assertion
/// and panic.
pub(crate) fn catch_panic<T>(
    operation: &'static str,
    call: impl FnOnce() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|payload| Err(EngineError::Panicked { operation, reason: panic_message(&*payload) }))
}

pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> String {
    let message = payload
        .downcast_ref::<&str>()
        .map(|s| (*s).to_owned())
        .or_else(|| payload.downcast_ref::<String>().cloned());
    message.unwrap_or_else(|| "no panic message".to_owned())
}

pub(crate) fn damaged_error(operation: &'static str, reason: &str) -> EngineError {
    EngineError::Damaged { operation, reason: reason.to_owned() }
}
