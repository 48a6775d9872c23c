//! Syncs and new tables, in step with the writes.
//!
//! The engine begins a new table in memory whenever one is full, syncs its journal for that, and has every write wait meanwhile. So
//! it is told to only where all but the newest writes have just been synced by somebody who holds up nobody, and where the tables
//! before have left memory. If writes are quicker than the disk, clients' writes wait for it before they take the store's lock.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, PersistMode};

use super::Trees;
use super::gate::{FREE_BYTES_MIN, MergeGate};
use crate::marker::WriteFailureFlag;
use crate::reserve::free_bytes;
use crate::sync_thread::SyncThread;

/// So many bytes of writes at most are begun before those in front of them are synced.
const SYNC_WINDOW_BYTES: i64 = 4 << 20;
/// A table in memory, at most and at least, in bytes.
const MEMTABLE_BYTES: std::ops::RangeInclusive<u64> = (4 << 20)..=(64 << 20);
/// A table in memory takes such a part of what the cache may.
const MEMTABLE_CACHE_DIVISOR: u64 = 16;
/// So many tables of a tree wait in memory to be written. With four, the engine itself would wait.
const SEALED_MEMTABLES_MAX: usize = 2;
/// So many tables wait on disk to be merged. With twenty, the engine itself would wait.
const L0_RUNS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Only a new table has the engine merge. After so many pauses in which none was merged or written, one more is begun.
const STALLED_POLLS_MAX: u32 = 400;

pub(super) struct WritePacer {
    sync_thread: SyncThread,
    shutdown: Arc<AtomicBool>,
    /// In bytes, since the engine was opened.
    bytes_written: AtomicI64,
}

impl WritePacer {
    pub(super) fn start(
        journal: Journal,
        trees: Trees,
        gate: MergeGate,
        cache_bytes: u64,
    ) -> io::Result<WritePacer> {
        let (memtable_limit, shutdown) = (memtable_bytes(cache_bytes), Arc::new(AtomicBool::new(false)));
        let thread_shutdown = Arc::clone(&shutdown);
        let sync_thread = SyncThread::start(SYNC_WINDOW_BYTES, 0, move |_| {
            journal.sync().map_err(to_io_error)?;
            // A paused merge may never finish, and deletes must not wait for it.
            let should_abort = || thread_shutdown.load(Ordering::Relaxed) || gate.has_paused_merge();
            trees
                .all()
                .into_iter()
                .try_for_each(|tree| rotate_memtable_if_full(&journal, tree, memtable_limit, &should_abort))
        })?;
        Ok(WritePacer { sync_thread, shutdown, bytes_written: AtomicI64::new(0) })
    }

    /// To be called after each write, which may have to wait.
    pub(super) fn record_write(&self, bytes: usize) -> io::Result<()> {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let old_offset = self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
        let new_offset = old_offset + bytes;
        if self.sync_thread.window_start(new_offset) > old_offset {
            self.sync_thread.advance_to(new_offset)
        } else {
            Ok(())
        }
    }

    /// Whether the disk has kept up with the writes.
    pub(super) fn has_write_capacity(&self) -> bool {
        self.sync_thread.has_write_capacity(self.bytes_written.load(Ordering::Relaxed))
    }

    /// Waits until it has.
    pub(super) fn wait_for_write_capacity(&self) {
        self.sync_thread.wait_for_write_capacity(self.bytes_written.load(Ordering::Relaxed));
    }
}

impl Drop for WritePacer {
    fn drop(&mut self) {
        self.shutdown.store(true, Ordering::Relaxed);
    }
}

/// How much memory a table may take where the cache has so much.
pub(super) fn memtable_bytes(cache_bytes: u64) -> u64 {
    (cache_bytes / MEMTABLE_CACHE_DIVISOR).clamp(*MEMTABLE_BYTES.start(), *MEMTABLE_BYTES.end())
}

/// Begins a new table where this one is full, once there is room for it.
fn rotate_memtable_if_full(
    journal: &Journal,
    tree: &Keyspace,
    memtable_limit: u64,
    should_abort: &dyn Fn() -> bool,
) -> io::Result<()> {
    let bytes = tree.tree.active_memtable().size();
    // A table that does not fit on the disk stays in memory. It can grow only by what still fits into the journal.
    if bytes < memtable_limit || free_bytes(&journal.dir) < bytes + FREE_BYTES_MIN {
        return Ok(());
    }
    let backlog = || (tree.tree.sealed_memtable_count(), tree.tree.l0_run_count());
    let (mut previous, mut stalled_polls) = (backlog(), 0);
    while previous.0 >= SEALED_MEMTABLES_MAX || previous.1 >= L0_RUNS_MAX {
        if should_abort() {
            return Ok(());
        }
        // Fails once the engine's threads have.
        journal.flush_to_os().map_err(to_io_error)?;
        std::thread::sleep(POLL_INTERVAL);
        let current = backlog();
        stalled_polls =
            if current == previous && journal.db.active_compactions() == 0 { stalled_polls + 1 } else { 0 };
        if stalled_polls > STALLED_POLLS_MAX && current.0 == 0 {
            break;
        }
        previous = current;
    }
    tree.rotate_memtable().map(drop).map_err(to_io_error)
}

/// The system's own error, if it is one.
fn to_io_error(error: fjall::Error) -> io::Error {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => error,
        error => io::Error::other(error),
    }
}

/// The engine's journal, as all see it who sync it: the system tells of what it could not write once, so they share one handle.
#[derive(Clone)]
pub(super) struct Journal {
    db: Database,
    dir: PathBuf,
    sync_state: Arc<Mutex<JournalSyncState>>,
}

#[derive(Default)]
struct JournalSyncState {
    /// The newest file, by its number.
    newest: Option<(u64, File)>,
    /// Why nothing more will be.
    failure: Option<(io::ErrorKind, String)>,
}

impl Journal {
    pub(super) fn new(db: &Database, dir: &Path) -> Journal {
        Journal { db: db.clone(), dir: dir.into(), sync_state: Arc::default() }
    }

    /// Has the engine hand to the system what it has written.
    fn flush_to_os(&self) -> fjall::Result<()> {
        self.db.persist(PersistMode::Buffer)
    }

    /// Returns when every write so far is on stable storage. Once that has failed it fails for good.
    pub(super) fn sync(&self) -> fjall::Result<()> {
        let mut sync_state = self.sync_state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((kind, reason)) = &sync_state.failure {
            return Err(io::Error::new(*kind, reason.clone()).into());
        }
        self.flush_to_os()?;
        // To find the newest file takes handles: where there are none, that says nothing of the disk.
        let number =
            journal_numbers(&self.dir)?.pop().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let previous = match &sync_state.newest {
            Some((open_number, _)) if *open_number == number => None,
            _ => {
                let file = File::open(journal_path(&self.dir, number))?;
                sync_state.newest.replace((number, file))
            }
        };
        // The engine has synced each file before it begins the next one; but it goes on with this one where it could not.
        let result = previous.iter().chain(&sync_state.newest).try_for_each(|(_, file)| file.sync_data());
        if let Err(error) = result {
            sync_state.failure = Some((error.kind(), error.to_string()));
            let _ = WriteFailureFlag::open(&self.dir.join("mark")).and_then(|flag| flag.set());
            return Err(error.into());
        }
        // It may have met an error itself meanwhile, of which this handle is not told.
        self.flush_to_os()
    }
}

/// The file of this number.
pub(super) fn journal_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.jnl"))
}

/// The numbers of the files there are, ascending.
pub(super) fn journal_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in fs::read_dir(dir)? {
        let name = file?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
