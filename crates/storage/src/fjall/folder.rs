//! The engine's folder: made as a whole, and looked at before the engine reads it.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::path::Path;

use fjall::{Database, KeyspaceCreateOptions};

use super::check::{self, Readable};
use super::pace::{Journal, journal, journals, table_bytes};
use super::{FLUSHES, Trees, count};
use crate::leftovers;
use crate::mark::{FailedWrite, Mark};
use crate::mend::beside;
use crate::opening::EngineOptions;
use crate::small_file::{create_dir_durably, gone, sync_files_in, sync_parent};

/// What the engine calls the trees.
const NAMES: [&str; 3] = ["entries", "rows", "large"];
/// How the name of a folder goes on that is being made.
const MAKING: &str = ".making";
/// So many bytes of journals are kept before all that is in the oldest is written to tables.
const JOURNALS_BYTES: u64 = 128 << 20;
/// The engine's first thread only writes tables from memory. It hands requests to merge back to the queue, and spins on them as long as
/// no other thread is free. So there is one more for each tree.
const THREADS: usize = 1 + NAMES.len();

/// Makes a folder with all trees, durably and in one step.
pub(super) fn make(dir: &Path) -> fjall::Result<()> {
    let making = beside(dir, MAKING)?;
    gone(fs::remove_dir_all(&making))?;
    create_dir_durably(&making)?;
    {
        let db = Database::builder(&making).manual_journal_persist(true).worker_threads(1).open()?;
        let trees = trees(&db)?;
        count(&db, &trees, 0)?;
        Journal::new(&db, &making).sync()?;
    }
    // The engine syncs this folder before it has put the trees there.
    sync_parent(&making.join("keyspaces/0"))?;
    sync_files_in(&making)?;
    fs::rename(&making, dir)?;
    Ok(sync_parent(dir)?)
}

/// Makes a folder ready to be read, or says what is wrong with it.
///
/// What a killed process had written is synced, and what the system could not write forgotten: see `leftovers`. Of the newest journal
/// what no sync has covered may be there in part: it is cut off. Those in front of it were synced as a whole, and so was all in front
/// of the last flush that is known.
///
/// Another process, or an engine that has just been dropped, may still write there: the lock is held meanwhile.
pub(super) fn clear(dir: &Path) -> fjall::Result<Result<FailedWrite, String>> {
    let lock = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("lock"))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(fjall::Error::Locked),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    if let Err(why) = check::trees(dir)? {
        return Ok(Err(why));
    }
    // The log of the other engine is a file of this name: a program that knows only that one does not take the folder for an empty one.
    match fs::create_dir(dir.join("db")) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error.into()),
        _ => {}
    }
    let failed = FailedWrite::open(&dir.join("mark"))?;
    // That a write has failed is noted for all journals, and the first of them would take the note away.
    let has_failed = failed.is_left()?;
    let mut read = Vec::new();
    for number in journals(dir)? {
        let file = OpenOptions::new().read(true).write(true).open(journal(dir, number))?;
        if has_failed {
            failed.leave()?;
        }
        leftovers::settle_log(&file, &failed)?;
        let readable = check::journal(&file)?;
        read.push((number, file, readable));
    }
    // As it stands in a journal: the length of its key, that of its value twice, and both.
    let (_, flushes) = Mark::open(&dir.join("mark"))?;
    let flush = [&[1, 0, 8, 0, 0, 0, 8, 0, 0, 0][..], &FLUSHES, &flushes.to_be_bytes()].concat();
    // Behind it there may be one that could not be begun.
    let newest = read.iter().rposition(|(_, _, readable)| readable.end > 0).unwrap_or(0);
    for (place, (number, file, Readable { end, behind })) in read.into_iter().enumerate() {
        if behind > 0 && (place < newest || check::has(&file, end, behind, &flush)?) {
            return Ok(Err(format!("the journal {number}.jnl is damaged at {end}")));
        }
        if behind > 0 {
            file.set_len(end)?;
            file.sync_all()?;
        }
    }
    Ok(Ok(failed))
}

/// How much is in a folder.
pub(super) fn bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let each = entries.map(|entry| match entry.metadata() {
        Ok(is) if is.is_dir() => bytes(&entry.path()),
        is => is.map_or(0, |is| is.len()),
    });
    each.sum()
}

/// Copies a folder, of its journals what can be read.
pub(super) fn copy(dir: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else {
            let file = File::open(&from)?;
            let is_journal = from.extension().is_some_and(|ends| ends == "jnl");
            let bytes = if is_journal { check::journal(&file)?.end } else { file.metadata()?.len() };
            io::copy(&mut File::open(&from)?.take(bytes), &mut File::create(to)?)?;
        }
    }
    sync_files_in(to)
}

pub(super) fn open(dir: &Path, options: &EngineOptions) -> fjall::Result<(Database, Trees)> {
    let cache_bytes = options.cache_bytes.max(8 << 20);
    let db = Database::builder(dir)
        .cache_size(cache_bytes - table_bytes(cache_bytes))
        .max_journaling_size(JOURNALS_BYTES)
        .manual_journal_persist(true)
        .worker_threads(THREADS)
        .open()?;
    if !NAMES.into_iter().all(|name| db.keyspace_exists(name)) {
        return Err(fjall::Error::Unrecoverable);
    }
    let trees = trees(&db)?;
    Ok((db, trees))
}

fn trees(db: &Database) -> fjall::Result<Trees> {
    let options =
        || KeyspaceCreateOptions::default().manual_journal_persist(true).max_memtable_size(u64::MAX);
    let [entries, rows, large] = NAMES.map(|name| db.keyspace(name, options));
    Ok(Trees { entries: entries?, rows: rows?, large: large? })
}
