//! The engine's folder: made as a whole, and looked at before the engine reads it.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::path::Path;

use fjall::{Database, KeyspaceCreateOptions};

use super::check::{self, Readable};
use super::gate::MergeGate;
use super::pace::{Journal, journal, journals, table_bytes};
use super::{FLUSHES, Trees, count};
use crate::engine::guarded;
use crate::leftovers;
use crate::mark::{FailedWrite, Mark};
use crate::mend::beside;
use crate::opening::EngineOptions;
use crate::small_file::{self, create_dir_durably, gone, sync_files_in, sync_parent};

/// What the engine calls the trees.
const NAMES: [&str; 3] = ["entries", "rows", "large"];
/// How the name of a folder goes on that is being made.
const MAKING: &str = ".making";
/// So many bytes of journals are kept before all that is in the oldest is written to tables.
const JOURNALS_BYTES: u64 = 128 << 20;
/// The engine's first thread only writes tables from memory. It hands requests to merge back to the queue, and spins on them as long as
/// no other thread is free. So there is one more for each tree.
const THREADS: usize = 1 + NAMES.len();
/// The engine keeps at most this many tables open. Its default of 900 exceeds what the node reserves for files.
const OPEN_TABLES_MAX: usize = 128;
/// A small file in a repaired copy. It holds the highest missing flush number whose loss has been reported already.
const REPORTED: &str = "reported-gap";
const REPORTED_VERSION: u32 = 1;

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
    let (numbers, mut files) = (journals(dir)?, Vec::new());
    for number in &numbers {
        let file = OpenOptions::new().read(true).write(true).open(journal(dir, *number))?;
        if has_failed {
            failed.leave()?;
        }
        leftovers::settle_log(&file, &failed)?;
        files.push(file);
    }
    if files.is_empty() {
        // The engine would restart its sequence numbers at 0, and the tables would hide every new write.
        return Ok(Err("there is no journal".into()));
    }
    let read = check::journals(&files)?;
    // As it stands in a journal: the length of its key, that of its value twice, and both.
    let (_, flushes) = Mark::open(&dir.join("mark"))?;
    let flush = [&[1, 0, 8, 0, 0, 0, 8, 0, 0, 0][..], &FLUSHES, &flushes.to_be_bytes()].concat();
    // Behind it there may be one that could not be begun.
    let newest = read.iter().rposition(|readable| readable.end > 0).unwrap_or(0);
    for (place, ((number, file), readable)) in numbers.iter().zip(&files).zip(&read).enumerate() {
        let Readable { end, behind, out_of_order, .. } = *readable;
        if out_of_order {
            return Ok(Err(format!(
                "the journal {number}.jnl is damaged at {end}: a sequence number is out of order"
            )));
        }
        if behind > 0 && (place < newest || check::has(file, end, behind, &flush)?) {
            return Ok(Err(format!("the journal {number}.jnl is damaged at {end}")));
        }
    }
    if let Err(why) = check_no_journal_is_lost(dir, &read)? {
        return Ok(Err(why));
    }
    for (file, readable) in files.iter().zip(&read).filter(|(_, readable)| readable.behind > 0) {
        file.set_len(readable.end)?;
        file.sync_all()?;
    }
    Ok(Ok(failed))
}

/// Checks that the tables contain every flush that the journals do not.
fn check_no_journal_is_lost(dir: &Path, journals: &[Readable]) -> fjall::Result<Result<(), String>> {
    let missing = check::last_missing_flush(journals);
    let reported = small_file::load(&dir.join(REPORTED)).ok().flatten();
    if missing <= reported.and_then(|file| file.bytes.try_into().ok()).map_or(0, u64::from_be_bytes) {
        return Ok(Ok(()));
    }
    let in_tables = match guarded("read the tables", || Ok(check::flushes_in_tables(dir))) {
        Ok(in_tables) => in_tables?,
        Err(panic) => return Ok(Err(panic.to_string())),
    };
    if in_tables >= missing {
        return Ok(Ok(()));
    }
    Ok(Err(format!(
        "a journal is missing or incomplete: flush {missing} is in no journal, and the tables end at {in_tables}"
    )))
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

/// Copies a damaged folder with the readable part of its journals. The caller reports the loss, so the copy notes its gaps as reported.
pub(super) fn copy(dir: &Path, to: &Path) -> io::Result<()> {
    copy_except_journals(dir, to)?;
    let mut numbers = journals(dir)?;
    numbers.retain(|number| journal(dir, *number).is_file());
    let files =
        numbers.iter().map(|number| File::open(journal(dir, *number))).collect::<io::Result<Vec<_>>>()?;
    let read = check::journals(&files)?;
    for (number, readable) in numbers.iter().zip(&read) {
        let mut from = File::open(journal(dir, *number))?.take(readable.end);
        io::copy(&mut from, &mut File::create(journal(to, *number))?)?;
    }
    if numbers.is_empty() {
        File::create(journal(to, 0))?;
    }
    let missing = check::last_missing_flush(&read).to_be_bytes();
    small_file::save(&to.join(REPORTED), REPORTED_VERSION, &missing).map_err(io::Error::other)?;
    sync_files_in(to)
}

fn copy_except_journals(dir: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.extension().is_some_and(|ends| ends == "jnl") {
            continue;
        }
        if entry.file_type()?.is_dir() {
            copy_except_journals(&from, &to)?;
        } else {
            io::copy(&mut File::open(&from)?, &mut File::create(to)?)?;
        }
    }
    sync_files_in(to)
}

/// Whether the engine flushes and merges on threads of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Threads {
    Running,
    None,
}

pub(super) fn open(
    dir: &Path,
    options: &EngineOptions,
    gate: &MergeGate,
    threads: Threads,
) -> fjall::Result<(Database, Trees)> {
    let cache_bytes = options.cache_bytes.max(8 << 20);
    let db = Database::builder(dir)
        .cache_size(cache_bytes - table_bytes(cache_bytes))
        .max_cached_files(Some(OPEN_TABLES_MAX))
        .max_journaling_size(JOURNALS_BYTES)
        .manual_journal_persist(true)
        .worker_threads_unchecked(if threads == Threads::Running { THREADS } else { 0 })
        .with_compaction_filter_factories(gate.filters())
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use fjall::AbstractTree;

    use super::*;

    #[test]
    fn reading_many_tables_keeps_a_bounded_number_of_files_open() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().canonicalize().unwrap().join("engine");
        make(&dir).unwrap();
        let (_database, trees) =
            open(&dir, &EngineOptions::default(), &MergeGate::new(&dir), Threads::None).unwrap();
        let all = trees.each();
        let keys = || (0..2 * OPEN_TABLES_MAX).map(usize::to_be_bytes).zip(all.into_iter().cycle());
        for ((key, tree), sequence) in keys().zip(1_000..) {
            tree.tree.insert(key, "value", sequence);
            tree.tree.flush_active_memtable(0).unwrap();
        }
        assert!(keys().all(|(key, tree)| tree.tree.get(key, u64::MAX).unwrap().is_some()));
        let files = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open =
            files.filter(|file| fs::read_link(file.path()).is_ok_and(|to| to.starts_with(&dir))).count();
        // The lock and the journal are open, too.
        assert!(open <= OPEN_TABLES_MAX + 16, "{open} files are open");
    }
}
