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
use super::gate::{FLOOR_BYTES, MergeGate};
use crate::behind::Behind;
use crate::mark::FailedWrite;
use crate::reserve::free_bytes;

/// So many bytes of writes at most are begun before those in front of them are synced.
const STEP: i64 = 4 << 20;
/// A table in memory, at most and at least, in bytes.
const TABLE_BYTES: std::ops::RangeInclusive<u64> = (4 << 20)..=(64 << 20);
/// A table in memory takes such a part of what the cache may.
const TABLE_OF_CACHE: u64 = 16;
/// So many tables of a tree wait in memory to be written. With four, the engine itself would wait.
const WAITING_MAX: usize = 2;
/// So many tables wait on disk to be merged. With twenty, the engine itself would wait.
const UNMERGED_MAX: usize = 16;
const PAUSE: Duration = Duration::from_millis(5);
/// Only a new table has the engine merge. After so many pauses in which none was merged or written, one more is begun.
const PAUSES_MAX: u32 = 400;

pub(super) struct Pace {
    behind: Behind,
    ending: Arc<AtomicBool>,
    /// In bytes, since the engine was opened.
    written: AtomicI64,
}

impl Pace {
    pub(super) fn begin(
        journal: Journal,
        trees: Trees,
        gate: MergeGate,
        cache_bytes: u64,
    ) -> io::Result<Pace> {
        let (table_bytes, ending) = (table_bytes(cache_bytes), Arc::new(AtomicBool::new(false)));
        let ends = Arc::clone(&ending);
        let behind = Behind::start(STEP, 0, move |_| {
            journal.sync().map_err(as_io)?;
            // A paused merge may never finish, and deletes must not wait for it.
            let gives_up = || ends.load(Ordering::Relaxed) || gate.has_paused_merge();
            trees.each().into_iter().try_for_each(|tree| begin_table(&journal, tree, table_bytes, &gives_up))
        })?;
        Ok(Pace { behind, ending, written: AtomicI64::new(0) })
    }

    /// To be called after each write, which may have to wait.
    pub(super) fn wrote(&self, bytes: usize) -> io::Result<()> {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let before = self.written.fetch_add(bytes, Ordering::Relaxed);
        let now = before + bytes;
        if self.behind.begins(now) > before { self.behind.comes_to(now) } else { Ok(()) }
    }

    /// Whether the disk has kept up with the writes.
    pub(super) fn keeps_up(&self) -> bool {
        self.behind.keeps_up(self.written.load(Ordering::Relaxed))
    }

    /// Waits until it has.
    pub(super) fn catch_up(&self) {
        self.behind.catch_up(self.written.load(Ordering::Relaxed));
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        self.ending.store(true, Ordering::Relaxed);
    }
}

/// How much memory a table may take where the cache has so much.
pub(super) fn table_bytes(cache_bytes: u64) -> u64 {
    (cache_bytes / TABLE_OF_CACHE).clamp(*TABLE_BYTES.start(), *TABLE_BYTES.end())
}

/// Begins a new table where this one is full, once there is room for it.
fn begin_table(
    journal: &Journal,
    tree: &Keyspace,
    table_bytes: u64,
    gives_up: &dyn Fn() -> bool,
) -> io::Result<()> {
    let bytes = tree.tree.active_memtable().size();
    // A table that does not fit on the disk stays in memory. It can grow only by what still fits into the journal.
    if bytes < table_bytes || free_bytes(&journal.dir) < bytes + FLOOR_BYTES {
        return Ok(());
    }
    let waiting = || (tree.tree.sealed_memtable_count(), tree.tree.l0_run_count());
    let (mut before, mut pauses) = (waiting(), 0);
    while before.0 >= WAITING_MAX || before.1 >= UNMERGED_MAX {
        if gives_up() {
            return Ok(());
        }
        // Fails once the engine's threads have.
        journal.hand_over().map_err(as_io)?;
        std::thread::sleep(PAUSE);
        let now = waiting();
        pauses = if now == before && journal.db.active_compactions() == 0 { pauses + 1 } else { 0 };
        if pauses > PAUSES_MAX && now.0 == 0 {
            break;
        }
        before = now;
    }
    tree.rotate_memtable().map(drop).map_err(as_io)
}

/// The system's own error, if it is one.
fn as_io(error: fjall::Error) -> io::Error {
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
    synced: Arc<Mutex<Synced>>,
}

#[derive(Default)]
struct Synced {
    /// The newest file, by its number.
    newest: Option<(u64, File)>,
    /// Why nothing more will be.
    failed: Option<(io::ErrorKind, String)>,
}

impl Journal {
    pub(super) fn new(db: &Database, dir: &Path) -> Journal {
        Journal { db: db.clone(), dir: dir.into(), synced: Arc::default() }
    }

    /// Has the engine hand to the system what it has written.
    fn hand_over(&self) -> fjall::Result<()> {
        self.db.persist(PersistMode::Buffer)
    }

    /// Returns when every write so far is on stable storage. Once that has failed it fails for good.
    pub(super) fn sync(&self) -> fjall::Result<()> {
        let mut synced = self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((kind, why)) = &synced.failed {
            return Err(io::Error::new(*kind, why.clone()).into());
        }
        self.hand_over()?;
        // To find the newest file takes handles: where there are none, that says nothing of the disk.
        let number = journals(&self.dir)?.pop().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let before = match &synced.newest {
            Some((known, _)) if *known == number => None,
            _ => {
                let file = File::open(journal(&self.dir, number))?;
                synced.newest.replace((number, file))
            }
        };
        // The engine has synced each file before it begins the next one; but it goes on with this one where it could not.
        let done = before.iter().chain(&synced.newest).try_for_each(|(_, file)| file.sync_data());
        if let Err(error) = done {
            synced.failed = Some((error.kind(), error.to_string()));
            let _ = FailedWrite::open(&self.dir.join("mark")).and_then(|failed| failed.leave());
            return Err(error.into());
        }
        // It may have met an error itself meanwhile, of which this handle is not told.
        self.hand_over()
    }
}

/// The file of this number.
pub(super) fn journal(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.jnl"))
}

/// The numbers of the files there are, ascending.
pub(super) fn journals(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in fs::read_dir(dir)? {
        let name = file?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
