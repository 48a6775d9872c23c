//! The options and the interface that the disk engines share.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::engine::{BaseEngine, EngineError, Space};

/// The number of retries if the directory is locked. Together they take about two seconds.
const LOCK_RETRIES_MAX: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
const CACHE_BYTES_MIN: u64 = 8 << 20;

/// The options for opening a disk engine.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// The approximate size of the cache, in bytes. Values below 8 MiB are raised to 8 MiB.
    pub cache_bytes: u64,
    /// Whether a completely unreadable directory may be replaced by an empty one. This should be false if no
    /// other node has a copy of the data.
    pub allow_empty_replacement: bool,
    pub profile: EngineProfile,
}

/// The kind of node for which an engine is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineProfile {
    /// A damaged directory is recovered. fjall's merges run in parallel, and writes go through a commit log.
    Member,
    /// A damaged directory is an error.
    ///
    /// In fjall, one thread does all background work. A follower does not wait for flushes, so each batch is passed to the
    /// OS before it becomes visible. A crash of the process then never takes back a value that a client has read.
    /// Only bulk loads wait in memory, because a follower flushes a store that it has filled before it serves it.
    Follower,
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            cache_bytes: 256 << 20,
            allow_empty_replacement: true,
            profile: EngineProfile::Member,
        }
    }
}

impl EngineOptions {
    /// Returns the size of all caches together.
    pub(crate) fn total_cache_bytes(&self) -> u64 {
        self.cache_bytes.max(CACHE_BYTES_MIN)
    }

    /// Returns the part of the cache that holds single records in front of the engine. The engine keeps at least
    /// the minimum size for itself.
    pub(crate) fn record_cache_bytes(&self) -> u64 {
        match self.profile {
            EngineProfile::Member => (self.total_cache_bytes() - CACHE_BYTES_MIN) / 8,
            EngineProfile::Follower => 0,
        }
    }

    /// Returns the part of the cache that remains for the engine.
    pub(crate) fn engine_cache_bytes(&self) -> u64 {
        self.total_cache_bytes() - self.record_cache_bytes() - entry_cache_bytes(self.cache_bytes)
    }
}

/// Returns the part of a cache in which the store holds large entries.
pub(crate) fn entry_cache_bytes(cache_bytes: u64) -> u64 {
    cache_bytes.saturating_sub(CACHE_BYTES_MIN) / 16
}

/// The reason that an engine directory could not be opened.
pub(crate) enum OpenError {
    /// The contents are damaged, so a retry would fail in the same way.
    Damaged(String),
    /// The cause is external, such as permissions, a full disk or another process.
    External(EngineError),
}

impl OpenError {
    pub(crate) fn from_engine_error(error: EngineError) -> OpenError {
        if error.is_damage() { OpenError::Damaged(error.to_string()) } else { OpenError::External(error) }
    }

    pub(crate) fn into_error(self, operation: &'static str) -> EngineError {
        match self {
            OpenError::Damaged(reason) => EngineError::Damaged { operation, reason },
            OpenError::External(error) => error,
        }
    }
}

/// A row in damaged files. It may be outdated or corrupt, and its space may be a guess.
pub(crate) struct FoundRow<'a> {
    pub space: Space,
    pub key: &'a [u8],
    /// `None` if the row records a removal.
    pub value: Option<&'a [u8]>,
    /// A later write has a higher order. It is 0 if it is unknown.
    pub order: u64,
}

pub(crate) type FoundRowVisitor<'a> = &'a mut dyn FnMut(FoundRow<'_>) -> io::Result<()>;

/// An engine that stores its data in a directory.
pub(crate) trait DiskEngine: BaseEngine + Sized + 'static {
    const KIND: EngineKind;

    /// Returns the approximate size of the files that are needed to rebuild the engine in `dir`, or `None` if
    /// the engine cannot be rebuilt.
    fn recoverable_bytes(dir: &Path) -> Option<u64>;

    /// Copies the files that are needed to rebuild the engine from `dir` to the empty directory `to`.
    fn copy_for_recovery(dir: &Path, to: &Path) -> io::Result<()>;

    /// Visits every row that can be found in the files of `dir`, without changing them.
    fn scavenge(dir: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()>;

    /// Fails if `try_open` would overwrite intact data because of damage.
    fn check_before_open(_dir: &Path, _profile: EngineProfile) -> Result<(), OpenError> {
        Ok(())
    }

    /// Opens or creates the engine in `dir`, without recovering from damage. Also returns a description of
    /// any data loss that was detected.
    fn try_open(dir: &Path, options: &EngineOptions) -> Result<(Self, Option<String>), OpenError>;
}

/// Returns a description of the data loss if the engine has rolled back, that is, if it recovered fewer
/// flushes than it had completed earlier.
pub(crate) fn describe_rollback(flushes_recovered: u64, flushes_completed: u64) -> Option<String> {
    let lost_flushes =
        flushes_completed.checked_sub(flushes_recovered).filter(|lost_flushes| *lost_flushes > 0)?;
    Some(format!("the newest records were lost: {lost_flushes} of {flushes_completed} flushes are missing"))
}

pub(crate) fn retry_while_locked<T>(open: impl Fn() -> Result<T, OpenError>) -> Result<T, OpenError> {
    for _ in 0..LOCK_RETRIES_MAX {
        match open() {
            Err(OpenError::External(EngineError::InUse { .. })) => std::thread::sleep(LOCK_RETRY_DELAY),
            opened => return opened,
        }
    }
    open()
}

/// The choice of disk engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum EngineKind {
    /// [`SledEngine`](super::sled::SledEngine).
    #[default]
    Sled,
    /// [`FjallEngine`](super::fjall::FjallEngine).
    Fjall,
}

impl EngineKind {
    /// Every engine kind.
    pub const ALL: [EngineKind; 2] = [EngineKind::Sled, EngineKind::Fjall];

    /// Returns the engine's user-facing name, which is stable across versions.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            EngineKind::Sled => "sled",
            EngineKind::Fjall => "fjall",
        }
    }
}
