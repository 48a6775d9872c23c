//! What the store needs of an engine: ordered keys, ordered writes, a flush that means it.

use std::any::Any;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::reserve::Reserve;

/// The spaces of an engine: independent ordered maps from bytes to bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// Token and key to record: everything that is stored, in token order.
    Entries,
    /// Key to nothing: the live keys in key order, for listing.
    KeyIndex,
    /// Time, token and key to nothing: what expires when.
    Expiry,
    /// What the store notes about itself: little.
    Metadata,
    /// Time, token and key to nothing: the tombstones, by the newest dot that each has seen.
    Tombstones,
}

impl Space {
    /// Every space, in the order of [`Space::index`].
    pub const ALL: [Space; 5] =
        [Space::Entries, Space::KeyIndex, Space::Expiry, Space::Metadata, Space::Tombstones];

    /// A small number that never changes for a space: 0 to 4.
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

/// How much of each value a range read needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValuePart {
    /// The whole value.
    Full,
    /// At least the first so many bytes (or all of a shorter value); an engine may give more. Cheap
    /// up to [`INLINE_PREFIX_BYTES`] even where values are large.
    Prefix(usize),
    /// All of a value that is small or still in memory. Of one that the engine keeps apart for its size, exactly the first [`INLINE_PREFIX_BYTES`] bytes.
    Small,
}

/// Up to this many first bytes, [`ValuePart::Prefix`] never reads a large value.
pub const INLINE_PREFIX_BYTES: usize = 64;

/// One write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// The key has this value afterwards.
    Put {
        /// Where.
        space: Space,
        /// Under which key.
        key: Box<[u8]>,
        /// What.
        value: Bytes,
    },
    /// The key is not there afterwards.
    Remove {
        /// Where.
        space: Space,
        /// Which key.
        key: Box<[u8]>,
    },
}

impl WriteOp {
    /// Where, under which key, and what: none where the key is removed.
    pub(crate) fn as_parts(&self) -> (Space, &[u8], Option<&Bytes>) {
        match self {
            WriteOp::Put { space, key, value } => (*space, key, Some(value)),
            WriteOp::Remove { space, key } => (*space, key, None),
        }
    }
}

/// Writes in order. After a crash the engine holds the effect of a prefix of all writes ever
/// applied, and of at least those applied before the last flush that returned; a batch may be cut.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// Shared with whoever writes them later.
    writes: Arc<Vec<WriteOp>>,
}

impl Batch {
    /// A batch without writes.
    #[must_use]
    pub fn new() -> Batch {
        Batch::default()
    }

    /// A batch without writes, and memory for so many.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Batch {
        Batch { writes: Arc::new(Vec::with_capacity(capacity)) }
    }

    /// Adds a put behind the writes that are there.
    pub fn put(&mut self, space: Space, key: impl Into<Box<[u8]>>, value: impl Into<Bytes>) -> &mut Batch {
        self.push(WriteOp::Put { space, key: key.into(), value: value.into() })
    }

    /// Adds a removal behind the writes that are there.
    pub fn remove(&mut self, space: Space, key: impl Into<Box<[u8]>>) -> &mut Batch {
        self.push(WriteOp::Remove { space, key: key.into() })
    }

    fn push(&mut self, write: WriteOp) -> &mut Batch {
        Arc::make_mut(&mut self.writes).push(write);
        self
    }

    /// The writes, first to last.
    #[must_use]
    pub fn writes(&self) -> &[WriteOp] {
        &self.writes
    }

    /// The same, without a copy unless the batch was cloned.
    pub(crate) fn into_writes(self) -> Vec<WriteOp> {
        Arc::unwrap_or_clone(self.writes)
    }

    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

impl From<Vec<WriteOp>> for Batch {
    fn from(writes: Vec<WriteOp>) -> Batch {
        Batch { writes: Arc::new(writes) }
    }
}

/// What a range read is called with for each key and value, in key order. It must not call the engine.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// What a backwards read is called with for each key. It must not call the engine.
pub type KeyVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// The space that an engine takes and needs on the disk, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The stored data, including garbage.
    pub stored: u64,
    /// The free space that the engine needs to compact its data.
    pub headroom: u64,
    /// An estimate of the unused space inside its files, which it fills before they grow.
    pub reusable: u64,
}

/// The circumstances of an engine's background work.
pub struct MaintenanceContext<'a> {
    /// Whether the node refuses values for lack of space.
    pub disk_is_low: bool,
    /// Whether this is a good moment for work that writes: deletes have paused, or the work has waited long enough.
    pub deletes_settled: bool,
    /// Long work asks this now and then, and ends early if it returns false.
    pub should_continue: &'a dyn Fn() -> bool,
}

/// An ordered store of bytes. Reads see every write that was applied, durable or not. All methods
/// may be called from many threads; two batches applied at once are ordered in some way per key.
pub trait Engine: Send + Sync {
    /// The value under a key, shared and not copied where the engine can.
    ///
    /// # Errors
    /// When the engine cannot tell: what it read is damaged, or reading failed. Nothing changes.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// [`ValuePart::Small`] of that value: a large one is not read.
    ///
    /// # Errors
    /// As [`Engine::get`].
    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(space, key)
    }

    /// Calls `visit` for each key between the bounds, ascending, until it breaks. An empty or
    /// inverted range visits nothing. Writes applied meanwhile may or may not be seen.
    ///
    /// # Errors
    /// As [`Engine::get`]; what was visited until then is right.
    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: ValuePart,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError>;

    /// Calls `visit` for each key between the bounds, descending, until it breaks; else as [`Engine::range`].
    ///
    /// # Errors
    /// As [`Engine::range`].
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
    /// When the engine failed; a prefix of the batch may have been applied, and nothing more may be
    /// written to this engine.
    fn apply(&self, batch: &Batch) -> Result<(), EngineError>;

    /// Returns when every write applied before the call is on stable storage.
    ///
    /// # Errors
    /// When that is not certain; nothing more may be written to this engine.
    fn flush(&self) -> Result<(), EngineError>;

    /// Whether the disk has kept up with what was written. Where it has not, a write may have to wait for it.
    fn has_write_capacity(&self) -> bool {
        true
    }

    /// Returns once it has: to be called before a lock is taken that others need, too, and that is held while writing.
    fn wait_for_write_capacity(&self) {}

    /// Whether damaged files can make it open without some writes, with later ones, and say nothing. The store then keeps a checksum
    /// of its own in it.
    fn may_leave_gaps(&self) -> bool {
        false
    }

    /// About how many rows a range read steps over in the time that it takes to begin another one.
    fn seek_cost_in_rows(&self) -> u64 {
        8
    }

    /// How many threads read everything faster than fewer do, at most.
    fn max_reader_threads(&self) -> usize {
        usize::MAX
    }

    /// The space that it takes and needs on the disk.
    fn disk_usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// Does the routine background work that is due, which is usually none. Reads and writes continue meanwhile.
    ///
    /// # Errors
    /// When the engine failed; nothing more may be written to it.
    fn run_maintenance(&self, _maintenance: &MaintenanceContext<'_>) -> Result<(), EngineError> {
        Ok(())
    }

    /// Rewrites the live data, so that the space of removed values returns to the file system or becomes reusable. Reads and writes
    /// continue meanwhile. Returns false if the engine did not finish, because the work does not fit on the disk or is not worth its cost.
    ///
    /// # Errors
    /// As [`Engine::run_maintenance`].
    fn compact(&self, _maintenance: &MaintenanceContext<'_>) -> Result<bool, EngineError> {
        Ok(true)
    }

    /// Lets writes draw on this reserve when the disk is full. Only the first call has an effect.
    fn set_reserve(&self, _reserve: Arc<Reserve>) {}
}

/// Why an engine could not do what it was asked to.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// The file system refused, or a disk is full or failing.
    #[error("{operation}: {reason}")]
    Io {
        /// What was tried.
        operation: &'static str,
        /// The operating system's kind of error.
        kind: io::ErrorKind,
        /// The operating system's words.
        reason: String,
    },
    /// What is on disk is not what was written.
    #[error("{operation}: damaged data: {reason}")]
    Damaged {
        /// What was tried.
        operation: &'static str,
        /// What was found.
        reason: String,
    },
    /// The engine's own code panicked; the panic was caught.
    #[error("{operation}: the engine panicked: {reason}")]
    Panicked {
        /// What was tried.
        operation: &'static str,
        /// The panic's message.
        reason: String,
    },
    /// Another process or another handle has the engine's files open.
    #[error("{operation}: in use elsewhere: {reason}")]
    InUse {
        /// What was tried.
        operation: &'static str,
        /// What the engine said.
        reason: String,
    },
    /// The folder is another engine's.
    #[error("the folder was made by the engine {created_by}, and {requested} cannot open it")]
    WrongEngine {
        /// The name of the engine that can.
        created_by: &'static str,
        /// The name of the one that was to.
        requested: &'static str,
    },
    /// A fault that a test asked for.
    #[error("injected fault: {0}")]
    Injected(&'static str),
}

impl EngineError {
    /// An I/O error with what was being done.
    #[must_use]
    pub fn io(operation: &'static str, error: &io::Error) -> EngineError {
        EngineError::Io { operation, kind: error.kind(), reason: error.to_string() }
    }

    /// Whether what is on disk is at fault: another try would end the same. Otherwise the system refused, for now.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, EngineError::Damaged { .. } | EngineError::Panicked { .. })
    }
}

/// Whether a key lies between two bounds that no key can satisfy; engines answer those alike.
#[must_use]
pub(crate) fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to))
        | (Bound::Excluded(from), Bound::Included(to)) => from >= to,
    }
}

// Calls into somebody else's engine: a panic in one is an error, and ends all writing.

/// Whether an engine may still be written to.
#[derive(Debug, Default)]
pub(crate) struct PanicGuard {
    /// A panic left the engine in an unknown state: nothing more is written.
    poisoned: AtomicBool,
}

impl PanicGuard {
    /// Guards a write: after a panic in one, no other is tried.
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

/// Turns a panic into an error. Panics come from the engine's assertions about bytes it has read.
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
    message.unwrap_or_else(|| "without a message".to_owned())
}

pub(crate) fn damaged_error(operation: &'static str, reason: &str) -> EngineError {
    EngineError::Damaged { operation, reason: reason.to_owned() }
}
