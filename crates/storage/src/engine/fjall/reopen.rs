//! Defines `FjallEngine`, a wrapper that can close and reopen its database. The `offline` module can compact
//! the database only while it is closed.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io, thread};

use bytes::Bytes;
use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::directory::{self, WorkerThreads};
use super::old_journals::{replace_journals, sync_trees};
use super::{OpenDatabase, check, offline, pacer, salvage, to_engine_error};
use crate::engine::disk::{
    self, DiskEngine, EngineKind, EngineOptions, EngineProfile, FoundRowVisitor, OpenError,
};
use crate::engine::{BaseEngine, EngineError, Ingest, catch_panic, damaged_error};

const REOPEN_OPERATION: &str = "reopen the engine";
/// How many times a reopen tries to take the write lock. The lock is free only when no other call is in
/// progress.
const LOCK_ATTEMPTS_MAX: u32 = 5_000;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(1);
/// The size of one ingestion. A flush waits for at most two of them.
const INGESTION_BYTES_MAX: u64 = 16 << 20;

/// A disk engine that is backed by a fjall database.
pub struct FjallEngine {
    /// The open database, or the error of a failed reopen.
    pub(super) database: RwLock<Result<OpenDatabase, EngineError>>,
    dir: PathBuf,
    pub(super) options: EngineOptions,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").finish_non_exhaustive()
    }
}

impl FjallEngine {
    pub(super) fn new(database: OpenDatabase, options: &EngineOptions) -> FjallEngine {
        FjallEngine {
            dir: database.dir.clone(),
            database: RwLock::new(Ok(database)),
            options: options.clone(),
        }
    }

    /// Returns the database, which stays open until the guard is dropped.
    pub(super) fn database(&self) -> Result<MappedRwLockReadGuard<'_, OpenDatabase>, EngineError> {
        RwLockReadGuard::try_map_or_err(self.database.read(), |database| {
            database.as_ref().map_err(Clone::clone)
        })
        .map_err(|(_, error)| error)
    }

    pub(super) fn needs_reopen(&self) -> Result<bool, EngineError> {
        catch_panic(REOPEN_OPERATION, || {
            self.database()?
                .needs_offline_compaction()
                .map_err(|error| to_engine_error(REOPEN_OPERATION, error))
        })
    }

    /// Closes and reopens the database. Opening it runs the offline compaction. All other calls block in the
    /// meantime. Returns false if other calls kept the database locked for too long.
    pub(super) fn reopen(&self) -> Result<bool, EngineError> {
        let Some(mut database) = self.lock_exclusively() else { return Ok(false) };
        database.as_ref().map_err(Clone::clone)?.flush()?;
        // The database must be closed before the directory is opened again. Overwriting it with a placeholder
        // error closes it.
        *database = Err(EngineError::io(REOPEN_OPERATION, &io::ErrorKind::Interrupted.into()));
        *database = match disk::retry_while_locked(|| Self::try_open(&self.dir, &self.options)) {
            Ok((reopened, None)) => reopened.database.into_inner(),
            Ok((_, Some(data_loss))) => Err(damaged_error(REOPEN_OPERATION, &data_loss)),
            Err(error) => Err(error.into_error(REOPEN_OPERATION)),
        };
        database.as_ref().map(|_| true).map_err(Clone::clone)
    }

    /// Moves all writes to the tables and removes the journals, which requires closing the database. It is opened again
    /// without its threads, for the reads that are still in flight.
    fn drop_journals(&self) -> Result<(), EngineError> {
        let Some(mut database) = self.lock_exclusively() else { return Ok(()) };
        if !database.as_ref().map_err(Clone::clone)?.write_all_to_tables()? {
            return Ok(());
        }
        *database = Err(EngineError::io(REOPEN_OPERATION, &io::ErrorKind::Interrupted.into()));
        let removed = sync_trees(&self.dir).and_then(|()| replace_journals(&self.dir));
        let open = || OpenDatabase::open(&self.dir, &self.options, WorkerThreads::Disabled);
        let (reopened, _) =
            disk::retry_while_locked(open).map_err(|error| error.into_error(REOPEN_OPERATION))?;
        *database = Ok(reopened);
        removed.map_err(|error| EngineError::io("remove the journals", &error))
    }

    /// Polls for the write lock. A blocking attempt would make new readers queue behind it. That could
    /// deadlock, because a reader that holds the lock may be waiting for a queued reader.
    fn lock_exclusively(&self) -> Option<RwLockWriteGuard<'_, Result<OpenDatabase, EngineError>>> {
        (0..LOCK_ATTEMPTS_MAX)
            .find_map(|_| self.database.try_write().ok_or_else(|| thread::sleep(LOCK_RETRY_DELAY)).ok())
    }
}

impl DiskEngine for FjallEngine {
    const KIND: EngineKind = EngineKind::Fjall;

    /// Damage to a journal (write-ahead log) is recoverable. Damage to an SSTable is recoverable only if no
    /// live row is affected.
    fn recoverable_bytes(dir: &Path) -> Option<u64> {
        check::verify_trees(dir).is_ok_and(|result| result.is_ok()).then(|| directory::total_bytes(dir))
    }

    fn copy_for_recovery(dir: &Path, to: &Path) -> io::Result<()> {
        if salvage::copy_live_rows(dir, to)? { Ok(()) } else { directory::copy_readable(dir, to) }
    }

    fn scavenge(dir: &Path, visit: FoundRowVisitor<'_>) -> io::Result<()> {
        super::scavenge::scavenge(dir, visit)
    }

    fn try_open(dir: &Path, options: &EngineOptions) -> Result<(FjallEngine, Option<String>), OpenError> {
        offline::compact_if_needed(dir, options)?;
        let (database, data_loss) = OpenDatabase::open(dir, options, WorkerThreads::Enabled)?;
        let engine = FjallEngine::new(database, options);
        salvage::verify_if_requested(&engine, dir).map_err(OpenError::from_engine_error)?;
        Ok((engine, data_loss))
    }
}

impl Ingest for FjallEngine {
    /// The records take the place of a memtable.
    fn batch_bytes(&self) -> usize {
        pacer::memtable_size_limit(self.options.cache_bytes).min(INGESTION_BYTES_MAX) as usize
    }

    fn ingest(&self, records: &[(&[u8], &Bytes)]) -> Result<(), EngineError> {
        self.database()?.ingest(records)
    }
}

impl BaseEngine for FjallEngine {
    fn as_ingest(&self) -> Option<&dyn Ingest> {
        Some(self)
    }

    fn paged_bytes(&self) -> u64 {
        0
    }

    fn prepare_for_restart(&self) -> Result<(), EngineError> {
        match self.options.profile {
            EngineProfile::Member => self.database()?.make_journals_obsolete(),
            EngineProfile::Follower => self.drop_journals(),
        }
    }
}
