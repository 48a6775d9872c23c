//! Syncs the journal (fjall's write-ahead log) and rotates memtables in the background. Also applies
//! backpressure to writes. Rotating a memtable seals it and queues it to be written to disk. In this file, a
//! *tree* is an LSM tree, and a *merge* is a compaction.
//!
//! By default, fjall rotates a memtable as soon as it is full, and blocks all writes while it syncs the
//! journal for the rotation. Here, a background thread first syncs the journal without blocking writers. The
//! thread then waits until the backlog of earlier memtables is small enough, and rotates any full memtable.
//! If writes outpace the disk, a follower's writes wait before they take the store's lock.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, PersistMode};
use parking_lot::Mutex;

use super::Trees;
use super::gate::{FREE_BYTES_MIN, MergeGate};
use crate::engine::disk::{EngineOptions, EngineProfile};
use crate::engine::marker::WriteFailureFlag;
use crate::engine::reserve::free_bytes;
use crate::engine::sync_thread::SyncThread;

/// A background sync starts each time this many bytes (one *window*) have been written.
const SYNC_WINDOW_BYTES: i64 = 4 << 20;
/// The bounds on the size of a memtable.
const MEMTABLE_BYTES_RANGE: std::ops::RangeInclusive<u64> = (4 << 20)..=(64 << 20);
/// The size of a memtable is the cache size divided by this number, clamped to `MEMTABLE_BYTES_RANGE`.
const MEMTABLE_CACHE_DIVISOR: u64 = 16;
/// An idle engine writes a memtable of this size to disk, to free its memory.
const IDLE_MEMTABLE_BYTES_MAX: u64 = 512 << 10;
/// A follower is idle after this many maintenance steps without a write, which take about a second.
const FOLLOWER_IDLE_CHECKS: u32 = 4;
/// A member waits about ten seconds, because a client's write would wait while a table is added.
const MEMBER_IDLE_CHECKS: u32 = 40;
/// Rotation waits while a tree has this many sealed memtables. fjall itself stalls writes at four.
const SEALED_MEMTABLES_MAX: usize = 2;
/// Large values arrive much faster than a follower's only worker thread merges them, so their memtables fill whatever
/// backlog is allowed.
const FOLLOWER_SEALED_LARGE_MEMTABLES_MAX: usize = 1;
/// A follower counts the bytes of a large value this many times, which shortens its windows. A memtable can exceed its
/// limit by two windows before writers wait.
pub(super) const FOLLOWER_LARGE_VALUE_WEIGHT: usize = 2;
/// Rotation waits while level 0 of a tree has this many sorted runs. fjall itself stalls writes at twenty.
pub(super) const L0_RUNS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// If only level-0 runs delay a rotation, and no merge runs for this many polls, the memtable is rotated
/// anyway. fjall starts a merge only when a new table appears, so further waiting would not help.
const STALLED_POLLS_MAX: u32 = 400;

/// Owns the background sync thread, and makes writers wait when that thread falls behind.
pub(super) struct WritePacer {
    sync_thread: SyncThread,
    shutdown: Arc<AtomicBool>,
    /// The number of bytes written since the engine was opened.
    bytes_written: AtomicI64,
    /// The value of `bytes_written` at the last call of `rotate_if_idle`, and the number of calls since it changed.
    idle_checks: Mutex<(i64, u32)>,
}

impl WritePacer {
    pub(super) fn start(
        journal: Journal,
        trees: Trees,
        merge_gate: MergeGate,
        options: &EngineOptions,
    ) -> io::Result<WritePacer> {
        let (memtable_limit, shutdown) =
            (memtable_size_limit(options.cache_bytes), Arc::new(AtomicBool::new(false)));
        let thread_shutdown = Arc::clone(&shutdown);
        let large_sealed_max = match options.profile {
            EngineProfile::Follower => FOLLOWER_SEALED_LARGE_MEMTABLES_MAX,
            EngineProfile::Member => SEALED_MEMTABLES_MAX,
        };
        let initial_offset = 0;
        let sync_thread = SyncThread::start(SYNC_WINDOW_BYTES, initial_offset, move |_| {
            journal.sync().map_err(to_io_error)?;
            // Stop waiting for the backlog if a merge is paused because the disk is full. That merge may
            // never finish, and the deletes that would free space must not wait for it.
            let should_abort = || thread_shutdown.load(Ordering::Relaxed) || merge_gate.has_paused_merge();
            let rotate = |tree, sealed_max| {
                rotate_memtable_if_full(&journal, tree, memtable_limit, sealed_max, &should_abort)
            };
            rotate(&trees.entries, SEALED_MEMTABLES_MAX)?;
            rotate(&trees.indexes, SEALED_MEMTABLES_MAX)?;
            rotate(&trees.large_values, large_sealed_max)
        })?;
        Ok(WritePacer {
            sync_thread,
            shutdown,
            bytes_written: AtomicI64::new(0),
            idle_checks: Mutex::default(),
        })
    }

    /// Counts `bytes` as written. Must be called after each write. Blocks if the background sync is too far
    /// behind.
    pub(super) fn record_write(&self, bytes: usize) -> io::Result<()> {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let old_offset = self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
        let new_offset = old_offset + bytes;
        // Notify the sync thread only if this write has crossed into a new window.
        if self.sync_thread.window_start(new_offset) > old_offset {
            self.sync_thread.advance_to(new_offset)
        } else {
            Ok(())
        }
    }

    /// Rotates the memtables that occupy significant memory, once enough calls in a row have seen no write.
    pub(super) fn rotate_if_idle(
        &self,
        profile: EngineProfile,
        journal: &Journal,
        trees: &Trees,
    ) -> io::Result<()> {
        let bytes_written = self.bytes_written.load(Ordering::Relaxed);
        let mut idle_checks = self.idle_checks.lock();
        let count = if idle_checks.0 == bytes_written { idle_checks.1.saturating_add(1) } else { 0 };
        *idle_checks = (bytes_written, count);
        let is_large = |tree: &Keyspace| tree.tree.active_memtable().size() >= IDLE_MEMTABLE_BYTES_MAX;
        let idle_count = match profile {
            EngineProfile::Follower => FOLLOWER_IDLE_CHECKS,
            EngineProfile::Member => MEMBER_IDLE_CHECKS,
        };
        if count != idle_count || !trees.all().into_iter().any(is_large) {
            return Ok(());
        }
        journal.sync().map_err(to_io_error)?;
        // This rotation is optional, so it does not wait for a backlog.
        let rotate = |tree| {
            rotate_memtable_if_full(journal, tree, IDLE_MEMTABLE_BYTES_MAX, SEALED_MEMTABLES_MAX, &|| true)
        };
        trees.all().into_iter().try_for_each(rotate)
    }

    /// Returns whether the background sync is keeping up with writes.
    pub(super) fn has_write_capacity(&self) -> bool {
        self.sync_thread.has_write_capacity(self.bytes_written.load(Ordering::Relaxed))
    }

    pub(super) fn wait_for_write_capacity(&self) {
        self.sync_thread.wait_for_write_capacity(self.bytes_written.load(Ordering::Relaxed));
    }
}

impl Drop for WritePacer {
    fn drop(&mut self) {
        self.shutdown.store(true, Ordering::Relaxed);
    }
}

/// Returns the memtable size limit for a given cache size.
pub(super) fn memtable_size_limit(cache_bytes: u64) -> u64 {
    (cache_bytes / MEMTABLE_CACHE_DIVISOR).clamp(*MEMTABLE_BYTES_RANGE.start(), *MEMTABLE_BYTES_RANGE.end())
}

/// Rotates the tree's memtable if it is full. First waits until the backlog of flushes and merges is within
/// its limits.
fn rotate_memtable_if_full(
    journal: &Journal,
    tree: &Keyspace,
    memtable_limit: u64,
    sealed_max: usize,
    should_abort: &dyn Fn() -> bool,
) -> io::Result<()> {
    let memtable_bytes = tree.tree.active_memtable().size();
    // A memtable that does not fit on the disk stays in memory. The memtable cannot grow without limit,
    // because every write also goes to the journal and therefore fails once the disk is full.
    if memtable_bytes < memtable_limit || free_bytes(&journal.dir) < memtable_bytes + FREE_BYTES_MIN {
        return Ok(());
    }
    // The backlog is a pair: the number of sealed memtables and the number of runs in level 0.
    let backlog = || (tree.tree.sealed_memtable_count(), tree.tree.l0_run_count());
    let (mut previous_backlog, mut stalled_polls) = (backlog(), 0);
    while previous_backlog.0 >= sealed_max || previous_backlog.1 >= L0_RUNS_MAX {
        if should_abort() {
            return Ok(());
        }
        // Call fjall only to detect a failure of one of its threads, which would otherwise make this wait
        // endless.
        journal.flush_to_os().map_err(to_io_error)?;
        std::thread::sleep(POLL_INTERVAL);
        let current_backlog = backlog();
        stalled_polls = if current_backlog == previous_backlog && journal.db.active_compactions() == 0 {
            stalled_polls + 1
        } else {
            0
        };
        if stalled_polls > STALLED_POLLS_MAX && current_backlog.0 == 0 {
            break;
        }
        previous_backlog = current_backlog;
    }
    tree.rotate_memtable().map(drop).map_err(to_io_error)
}

/// Converts a fjall error to an I/O error, preserving the underlying OS error if there is one.
fn to_io_error(error: fjall::Error) -> io::Error {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => error,
        error => io::Error::other(error),
    }
}

/// A shared handle for syncing fjall's journal. The OS reports a writeback error only once, so all callers
/// share one file handle and its failure state.
#[derive(Clone)]
pub(super) struct Journal {
    db: Database,
    dir: PathBuf,
    sync_state: Arc<Mutex<JournalSyncState>>,
}

#[derive(Default)]
struct JournalSyncState {
    /// The number and the handle of the newest journal file.
    newest: Option<(u64, File)>,
    /// The error of a failed sync, which all later syncs also return.
    failure: Option<(io::ErrorKind, String)>,
}

impl Journal {
    pub(super) fn new(db: &Database, dir: &Path) -> Journal {
        Journal { db: db.clone(), dir: dir.into(), sync_state: Arc::default() }
    }

    /// Makes fjall write its journal buffer to the OS, without a sync.
    fn flush_to_os(&self) -> fjall::Result<()> {
        self.db.persist(PersistMode::Buffer)
    }

    /// Returns whether the journal `number` is still the newest. This is cheaper than listing the directory.
    /// fjall deletes journals oldest first, so if the successor was created and deleted again, the second check
    /// fails.
    fn is_newest(&self, number: u64) -> io::Result<bool> {
        Ok(!journal_path(&self.dir, number + 1).try_exists()?
            && journal_path(&self.dir, number).try_exists()?)
    }

    /// Blocks until all earlier writes are on stable storage. After one failed sync, all later calls fail.
    pub(super) fn sync(&self) -> fjall::Result<()> {
        let mut sync_state = self.sync_state.lock();
        if let Some((kind, reason)) = &sync_state.failure {
            return Err(io::Error::new(*kind, reason.clone()).into());
        }
        self.flush_to_os()?;
        // Finding the newest file can fail if the process runs out of file descriptors. That is not a disk
        // failure, so errors here are not stored in `failure`.
        let previous_journal = match &sync_state.newest {
            Some((number, _)) if self.is_newest(*number)? => None,
            _ => {
                let number =
                    journal_numbers(&self.dir)?.pop().ok_or(io::Error::from(io::ErrorKind::NotFound))?;
                let file = File::open(journal_path(&self.dir, number))?;
                sync_state.newest.replace((number, file))
            }
        };
        // fjall syncs each journal before it switches to the next. If the switch fails, fjall keeps writing
        // to the old journal. The previous journal is therefore synced as well.
        let result =
            previous_journal.iter().chain(&sync_state.newest).try_for_each(|(_, file)| file.sync_data());
        if let Err(error) = result {
            sync_state.failure = Some((error.kind(), error.to_string()));
            // Set a flag in the marker file. It warns that the page cache may hold data that is not on disk.
            let _ = WriteFailureFlag::open(&self.dir.join("mark")).and_then(|flag| flag.set());
            return Err(error.into());
        }
        // Check whether fjall has hit an error in the meantime, which this file handle would not report.
        self.flush_to_os()
    }
}

pub(super) fn journal_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.jnl"))
}

/// Returns the numbers of the journal files in `dir`, in ascending order.
pub(super) fn journal_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in fs::read_dir(dir)? {
        let name = file?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::fjall::{OpenDatabase, prefixed_key};
    use crate::engine::{Batch, MaintenanceContext, Space};

    #[test]
    fn journal_is_newest_until_it_has_a_successor_or_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (database, _) = OpenDatabase::open(
            &dir.path().join("engine"),
            &EngineOptions::default(),
            WorkerThreads::Disabled,
        )
        .ok()
        .unwrap();
        let journal = Journal::new(&database.db, dir.path());
        let [first, second] = [7, 8].map(|number| journal_path(dir.path(), number));
        File::create(&first).unwrap();
        assert!(journal.is_newest(7).unwrap());
        File::create(&second).unwrap();
        assert!(!journal.is_newest(7).unwrap());
        fs::remove_file(first).and_then(|()| fs::remove_file(second)).unwrap();
        assert!(!journal.is_newest(7).unwrap());
    }

    #[test]
    fn idle_engine_frees_its_memtable() {
        for (profile, idle_checks) in
            [(EngineProfile::Follower, FOLLOWER_IDLE_CHECKS), (EngineProfile::Member, MEMBER_IDLE_CHECKS)]
        {
            let (dir, options) =
                (tempfile::tempdir().unwrap(), EngineOptions { profile, ..EngineOptions::default() });
            let (database, _) =
                OpenDatabase::open(&dir.path().join("engine"), &options, WorkerThreads::Enabled)
                    .ok()
                    .unwrap();
            let mut batch = Batch::new();
            for number in 0..5_000_u64 {
                batch.put(Space::Entries, number.to_be_bytes(), vec![7; 200]);
            }
            database.apply(&batch).unwrap();
            let is_empty_after_maintenance = || {
                let context = MaintenanceContext {
                    disk_is_low: false,
                    may_rewrite_data: true,
                    should_continue: &|| true,
                };
                database.run_maintenance(&context).unwrap();
                database.trees.entries.tree.active_memtable().size() == 0
            };
            assert!((0..idle_checks).all(|_| !is_empty_after_maintenance()));
            assert!(is_empty_after_maintenance());
            assert!(
                database
                    .trees
                    .entries
                    .get(prefixed_key(Space::Entries, &7_u64.to_be_bytes()))
                    .unwrap()
                    .is_some()
            );
        }
    }
}
