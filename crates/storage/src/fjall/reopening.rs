//! The engine that the store sees. It can close its database and open it again, for the compaction in `offline`.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;
use std::{fmt, io, thread};

use bytes::Bytes;

use super::folder::{self, Threads};
use super::{OpenDatabase, check, failed, offline, salvage};
use crate::engine::{
    Batch, DiskUse, Engine, EngineError, Part, Space, Upkeep, Visit, VisitKey, damaged, guarded,
};
use crate::opening::{self, EngineKind, EngineOptions, OnDisk, OpenedEngine, Unopened};

const REOPENING: &str = "reopen the engine";
/// A reopening waits for a moment without other calls, at most this many times and this long each.
const LOCK_TRIES_MAX: u32 = 5_000;
const LOCK_PAUSE: Duration = Duration::from_millis(1);

/// An engine on disk that keeps its data in a folder of fjall's.
pub struct FjallEngine {
    /// The error is that of a reopening that has failed.
    database: RwLock<Result<OpenDatabase, EngineError>>,
    dir: PathBuf,
    options: EngineOptions,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").finish_non_exhaustive()
    }
}

impl FjallEngine {
    /// Opens the engine in `dir`, which it has to itself, creating it if need be. A folder whose contents cannot be opened is
    /// moved aside, never deleted, and an empty engine takes its place: see [`crate::EngineKind::replace`].
    ///
    /// # Errors
    /// The folder is in use elsewhere or cannot be written, the disk fails or is full, or the folder cannot be read and the options
    /// allow no empty one. The folder is left as it is.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<OpenedEngine<FjallEngine>, EngineError> {
        opening::open(dir, options)
    }

    fn with<T>(&self, call: impl FnOnce(&OpenDatabase) -> Result<T, EngineError>) -> Result<T, EngineError> {
        call(self.database.read().unwrap_or_else(PoisonError::into_inner).as_ref().map_err(Clone::clone)?)
    }

    /// Closes the database and opens it again, which compacts it. All other calls wait. Returns false if the engine was never idle.
    fn reopen(&self) -> Result<bool, EngineError> {
        let Some(mut database) = self.lock_exclusively() else { return Ok(false) };
        database.as_ref().map_err(Clone::clone)?.flush()?;
        // This drops the database, which must be closed before the folder is opened again.
        *database = Err(EngineError::io(REOPENING, &io::ErrorKind::Interrupted.into()));
        *database = match opening::open_patiently::<FjallEngine>(&self.dir, &self.options) {
            Ok((reopened, None)) => reopened.database.into_inner().unwrap_or_else(PoisonError::into_inner),
            Ok((_, Some(lost))) => Err(damaged(REOPENING, &lost)),
            Err(unopened) => Err(unopened.into_error(REOPENING)),
        };
        database.as_ref().map(|_| true).map_err(Clone::clone)
    }

    /// It polls, because a waiting writer would block new calls, and a call that is under way may depend on one of those.
    fn lock_exclusively(&self) -> Option<RwLockWriteGuard<'_, Result<OpenDatabase, EngineError>>> {
        (0..LOCK_TRIES_MAX)
            .find_map(|_| self.database.try_write().map_err(|_| thread::sleep(LOCK_PAUSE)).ok())
    }
}

impl OnDisk for FjallEngine {
    const KIND: EngineKind = EngineKind::Fjall;

    /// Damaged journals can be repaired. A damaged table can only if no live row is affected.
    fn bytes_to_mend(dir: &Path) -> Option<u64> {
        check::trees(dir).is_ok_and(|trees| trees.is_ok()).then(|| folder::bytes(dir))
    }

    fn copy_to_mend(dir: &Path, to: &Path) -> io::Result<()> {
        if salvage::copy_live_rows(dir, to)? { Ok(()) } else { folder::copy(dir, to) }
    }

    fn open_once(dir: &Path, options: &EngineOptions) -> Result<(FjallEngine, Option<String>), Unopened> {
        offline::compact_if_needed(dir, options)?;
        let (database, lost) = OpenDatabase::open(dir, options, Threads::Running)?;
        salvage::verify_if_requested(&database).map_err(Unopened::of)?;
        Ok((
            FjallEngine { database: RwLock::new(Ok(database)), dir: dir.into(), options: options.clone() },
            lost,
        ))
    }
}

impl Engine for FjallEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with(|database| database.get(space, key))
    }

    fn get_small(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.with(|database| database.get_small(space, key))
    }

    fn range(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        part: Part,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.with(|database| database.range(space, from, to, part, visit))
    }

    fn keys_back(
        &self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: VisitKey<'_>,
    ) -> Result<(), EngineError> {
        self.with(|database| database.keys_back(space, from, to, visit))
    }

    fn apply(&self, batch: &Batch) -> Result<(), EngineError> {
        self.with(|database| database.apply(batch))
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.with(Engine::flush)
    }

    /// It must not block, and a database that is being reopened does not keep up.
    fn keeps_up(&self) -> bool {
        self.database.try_read().is_ok_and(|database| database.as_ref().map_or(true, Engine::keeps_up))
    }

    fn catch_up(&self) {
        if let Ok(database) = &*self.database.read().unwrap_or_else(PoisonError::into_inner) {
            database.catch_up();
        }
    }

    /// Recovery replays whichever journals it finds, and no checksum covers the sequence number of a batch.
    fn may_leave_gaps(&self) -> bool {
        true
    }

    /// It seeks in each of its tables.
    fn rows_a_seek(&self) -> u64 {
        32
    }

    fn disk_use(&self) -> DiskUse {
        self.with(|database| Ok(database.disk_use())).unwrap_or_default()
    }

    fn tidy(&self, upkeep: &Upkeep<'_>) -> Result<(), EngineError> {
        self.with(|database| database.tidy(upkeep))
    }

    fn compact(&self, upkeep: &Upkeep<'_>) -> Result<bool, EngineError> {
        let needs_reopening = |database: &OpenDatabase| {
            guarded(REOPENING, || {
                database.needs_offline_compaction().map_err(|error| failed(REOPENING, error))
            })
        };
        if upkeep.disk_is_low && self.with(needs_reopening)? && self.reopen()? {
            return Ok(true);
        }
        self.with(|database| database.compact(upkeep))
    }
}
