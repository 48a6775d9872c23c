//! Creates fjall's directory atomically, checks it before fjall opens it, and copies it for recovery.
//!
//! A *table* is an SSTable, a *merge* is an LSM compaction, a *journal* is a write-ahead log, and a *tree* is
//! a fjall keyspace (one LSM tree). Calls of `Engine::flush` are numbered. Each call writes its number, the
//! *flush count*, to the journal, so a gap in these numbers reveals a missing journal. The file `mark` stores
//! the last flush count and a flag for failed writes.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

use files::{create_dir_durably, ignore_not_found, sync_files_in, sync_parent};
use fjall::config::{CompressionPolicy, PartitioningPolicy};
use fjall::{CompressionType, Database, DatabaseBuilder, KeyspaceCreateOptions};

use super::check::{self, JournalScan};
use super::gate::MergeGate;
use super::pacer::{Journal, journal_numbers, journal_path, memtable_size_limit};
use super::{FLUSH_COUNT_KEY, Trees, old_journals, write_flush_count};
use crate::engine::catch_panic;
use crate::engine::crash_cleanup;
use crate::engine::disk::{EngineOptions, EngineProfile};
use crate::engine::marker::{FlushMarker, WriteFailureFlag};
use crate::engine::paths::path_with_suffix;
use crate::engine::read_retry::copy_readable_dir;
use crate::engine::small_file;

/// The names of the trees on disk. The tree `rows` holds the indexes, and `large` holds the large values.
const TREE_NAMES: [&str; 3] = ["entries", "rows", "large"];
/// The suffix of a directory that is still being created.
const STAGING_SUFFIX: &str = ".making";
/// Once the journals reach this total size, fjall writes the contents of the oldest one to tables.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;
/// The number of fjall's worker threads. The first worker only writes memtables to disk. If it receives a
/// merge request, it puts the request back in the queue, and busy-loops until another worker takes the
/// request. One additional worker per tree prevents that loop.
const WORKER_THREADS: usize = 1 + TREE_NAMES.len();
/// The maximum number of open table files. fjall's default of 900 exceeds the node's budget of file
/// descriptors.
const OPEN_TABLES_MAX: usize = 128;
/// Recovery adds a file with this name to its copy of a damaged directory. The file stores the highest flush
/// count that is known to be missing, so that the same loss is not reported again.
const REPORTED_GAP_FILE: &str = "reported-gap";
const REPORTED_GAP_VERSION: u32 = 1;

/// Creates an engine directory with all of its trees, atomically and durably.
pub(super) fn create(dir: &Path) -> fjall::Result<()> {
    let staging = path_with_suffix(dir, STAGING_SUFFIX)?;
    ignore_not_found(fs::remove_dir_all(&staging))?;
    create_dir_durably(&staging)?;
    {
        let db = database_builder(&staging).worker_threads(1).open()?;
        let trees = open_trees(&db)?;
        write_flush_count(&db, &trees, 0)?;
        Journal::new(&db, &staging).sync()?;
    }
    // fjall syncs the `keyspaces` directory before it creates the trees there, but not afterwards. Sync it
    // again.
    sync_parent(&staging.join("keyspaces/0"))?;
    sync_files_in(&staging)?;
    fs::rename(&staging, dir)?;
    Ok(sync_parent(dir)?)
}

/// Checks the directory and prepares it for fjall to open. The inner error describes any damage.
///
/// The function syncs the journals, and drops their page cache if a write has failed (see `crash_cleanup`).
/// It then truncates a torn write at the end of the newest journal.
///
/// A crash cannot tear data that was already synced. Invalid data therefore counts as damage if it is in an
/// older journal or precedes the last known flush.
///
/// The directory lock is held throughout, because another process or a recently dropped engine may still be
/// writing.
pub(super) fn prepare_for_open(dir: &Path) -> fjall::Result<Result<WriteFailureFlag, String>> {
    let lock = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("lock"))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(fjall::Error::Locked),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    if let Err(reason) = check::verify_trees(dir)? {
        return Ok(Err(reason));
    }
    // Older Mangrove releases support only sled, and would treat this engine directory as empty. sled's log
    // file is named `db`, so a directory with that name makes them fail instead.
    match fs::create_dir(dir.join("db")) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error.into()),
        _ => {}
    }
    let failure_flag = WriteFailureFlag::open(&dir.join("mark"))?;
    // The failure flag applies to all journals, but syncing one journal clears it. The loop therefore sets
    // the flag again before each journal.
    let has_failed = failure_flag.is_set()?;
    let (file_numbers, mut files) = (journal_numbers(dir)?, Vec::new());
    for journal_number in &file_numbers {
        let file = OpenOptions::new().read(true).write(true).open(journal_path(dir, *journal_number))?;
        if has_failed {
            failure_flag.set()?;
        }
        crash_cleanup::sync_log_after_crash(&file, &failure_flag)?;
        files.push(file);
    }
    if files.is_empty() {
        // Without a journal, fjall would restart its sequence numbers at 0, and the tables would shadow every
        // new write.
        return Ok(Err("there is no journal".into()));
    }
    let scans = check::scan_journals(&files)?;
    // Build the bytes that the last known flush wrote to the journal: the key length, the value length twice,
    // the key and the value. If these bytes appear after invalid data, the flush had synced that data. The
    // invalid data is then damage and not a torn write.
    let (_, flush_count) = FlushMarker::open(&dir.join("mark"))?;
    let last_flush_bytes =
        [&[1, 0, 8, 0, 0, 0, 8, 0, 0, 0][..], &FLUSH_COUNT_KEY, &flush_count.to_be_bytes()].concat();
    // Find the newest journal with data. It may not be the last file: fjall may have created another journal
    // and then failed to switch to it.
    let newest_journal_index = scans.iter().rposition(|scan| scan.valid_end > 0).unwrap_or(0);
    for (index, ((number, file), scan)) in file_numbers.iter().zip(&files).zip(&scans).enumerate() {
        let JournalScan { valid_end: end, trailing_bytes, has_bad_sequence, .. } = *scan;
        if has_bad_sequence {
            return Ok(Err(format!(
                "the journal {number}.jnl is damaged at byte {end}: a sequence number is out of order"
            )));
        }
        if trailing_bytes > 0
            && (index < newest_journal_index
                || check::contains_bytes(file, end, trailing_bytes, &last_flush_bytes)?)
        {
            return Ok(Err(format!("the journal {number}.jnl is damaged at byte {end}")));
        }
    }
    if let Err(reason) = check_no_journal_is_lost(dir, &scans)? {
        return Ok(Err(reason));
    }
    for (file, scan) in files.iter().zip(&scans).filter(|(_, scan)| scan.trailing_bytes > 0) {
        file.set_len(scan.valid_end)?;
        file.sync_all()?;
    }
    if !has_failed {
        old_journals::remove_if_obsolete(dir, &scans);
    }
    Ok(Ok(failure_flag))
}

/// Checks that the tables contain every flush that is missing from the journals. fjall deletes a journal only
/// after the tables contain its writes. If a flush is in neither place, a journal was lost.
fn check_no_journal_is_lost(dir: &Path, scans: &[JournalScan]) -> fjall::Result<Result<(), String>> {
    let last_missing_flush = check::last_missing_flush(scans);
    let reported_gap_file = small_file::load(&dir.join(REPORTED_GAP_FILE)).ok().flatten();
    let last_reported_flush =
        reported_gap_file.and_then(|file| file.bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
    if last_missing_flush <= last_reported_flush {
        return Ok(Ok(()));
    }
    let last_flush_in_tables = match catch_panic("read the tables", || Ok(check::flush_count_in_tables(dir)))
    {
        Ok(last_flush_in_tables) => last_flush_in_tables?,
        Err(panic) => return Ok(Err(panic.to_string())),
    };
    if last_flush_in_tables >= last_missing_flush {
        return Ok(Ok(()));
    }
    Ok(Err(format!(
        "a journal is missing or incomplete: no journal contains flush {last_missing_flush}, and the last \
         flush in the tables is {last_flush_in_tables}"
    )))
}

/// Returns the total size of the files in `dir` and its subdirectories.
pub(super) fn total_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => total_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    });
    sizes.sum()
}

/// Copies a damaged directory, keeping only the readable prefix of each journal. The caller reports the data
/// loss, so gaps between the copied journals are marked as already reported.
pub(super) fn copy_readable(dir: &Path, to: &Path) -> io::Result<()> {
    copy_readable_dir(dir, to)?;
    for path in
        journal_numbers(to)?.into_iter().map(|number| journal_path(to, number)).filter(|path| path.is_dir())
    {
        fs::remove_dir_all(path)?;
    }
    let file_numbers = journal_numbers(to)?;
    let files = file_numbers
        .iter()
        .map(|number| OpenOptions::new().read(true).write(true).open(journal_path(to, *number)))
        .collect::<io::Result<Vec<_>>>()?;
    let scans = check::scan_journals(&files)?;
    files.iter().zip(&scans).try_for_each(|(file, scan)| file.set_len(scan.valid_end))?;
    if file_numbers.is_empty() {
        File::create(journal_path(to, 0))?;
    }
    let last_missing_flush = check::last_missing_flush(&scans).to_be_bytes();
    small_file::save(&to.join(REPORTED_GAP_FILE), REPORTED_GAP_VERSION, &last_missing_flush)
        .map_err(io::Error::other)?;
    sync_files_in(to)
}

/// Whether fjall runs background threads that write memtables to disk and merge tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerThreads {
    Enabled,
    Disabled,
}

pub(super) fn open(
    dir: &Path,
    options: &EngineOptions,
    gate: &MergeGate,
    threads: WorkerThreads,
) -> fjall::Result<(Database, Trees)> {
    let cache_bytes = options.total_cache_bytes();
    // The two main trees each have an active memtable, and often a sealed one. A small cache cannot spare that much.
    let memtable_bytes = memtable_size_limit(cache_bytes);
    let memtable_share = (cache_bytes / 4).clamp(memtable_bytes, 4 * memtable_bytes);
    let worker_threads = match (threads, options.profile) {
        (WorkerThreads::Disabled, _) => 0,
        // A worker that is alone also runs merges, so it does not busy-loop.
        (WorkerThreads::Enabled, EngineProfile::Follower) => 1,
        (WorkerThreads::Enabled, EngineProfile::Member) => WORKER_THREADS,
    };
    let db = database_builder(dir)
        .cache_size(options.engine_cache_bytes() - memtable_share)
        .max_cached_files(Some(OPEN_TABLES_MAX))
        .max_journaling_size(JOURNAL_BYTES_MAX)
        .worker_threads_unchecked(worker_threads)
        .with_compaction_filter_factories(gate.filter_factories())
        .open()?;
    if !TREE_NAMES.into_iter().all(|name| db.keyspace_exists(name)) {
        return Err(fjall::Error::Unrecoverable);
    }
    let trees = open_trees(&db)?;
    Ok((db, trees))
}

fn database_builder(dir: &Path) -> DatabaseBuilder<Database> {
    // The `check` module treats a compressed item in the journal as damage.
    Database::builder(dir).manual_journal_persist(true).journal_compression(CompressionType::None)
}

/// Opens or creates the trees. A tree keeps the options with which it was created.
fn open_trees(db: &Database) -> fjall::Result<Trees> {
    let options = || {
        KeyspaceCreateOptions::default()
            .manual_journal_persist(true)
            // The unlimited size disables automatic memtable rotation. The `pacer` module rotates memtables.
            .max_memtable_size(u64::MAX)
            // All levels are compressed, because the tables of a refill move to the last level without a rewrite.
            .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
            // The cache rejects a block that nearly fills one of its shards, so a whole filter or index could be read
            // again for each key.
            .filter_block_partitioning_policy(PartitioningPolicy::all(true))
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
    };
    let [entries, indexes, large_values] = TREE_NAMES.map(|name| db.keyspace(name, options));
    Ok(Trees { entries: entries?, indexes: indexes?, large_values: large_values? })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use fjall::AbstractTree;

    use super::*;

    #[test]
    fn compresses_tables_but_not_the_journal() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (dir, value) = (temp_dir.path().join("engine"), r#"{"enabled":true}"#.repeat(1_000));
        create(&dir).unwrap();
        let open = || open(&dir, &EngineOptions::default(), &MergeGate::new(&dir), WorkerThreads::Disabled);
        let (database, trees) = open().unwrap();
        trees.entries.insert("key", &value).unwrap();
        Journal::new(&database, &dir).sync().unwrap();
        trees.entries.tree.flush_active_memtable(0).unwrap();
        assert!((1..value.len() as u64 / 4).contains(&trees.entries.disk_space()));
        drop((trees, database));

        prepare_for_open(&dir).unwrap().unwrap();
        let journal = fs::read(journal_path(&dir, 0)).unwrap();
        assert!(journal.windows(value.len()).any(|window| window == value.as_bytes()));
        let (_database, trees) = open().unwrap();
        assert_eq!(trees.entries.get("key").unwrap().unwrap(), value.as_bytes());
    }

    #[test]
    fn bounds_open_files_when_reading_many_tables() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().canonicalize().unwrap().join("engine");
        create(&dir).unwrap();
        let (_database, trees) =
            open(&dir, &EngineOptions::default(), &MergeGate::new(&dir), WorkerThreads::Disabled).unwrap();
        let all_trees = trees.all();
        let keys = || (0..2 * OPEN_TABLES_MAX).map(usize::to_be_bytes).zip(all_trees.into_iter().cycle());
        for ((key, tree), sequence) in keys().zip(1_000..) {
            tree.tree.insert(key, "value", sequence);
            tree.tree.flush_active_memtable(0).unwrap();
        }
        assert!(keys().all(|(key, tree)| tree.tree.get(key, u64::MAX).unwrap().is_some()));
        let files = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open_count = files
            .filter(|file| fs::read_link(file.path()).is_ok_and(|target| target.starts_with(&dir)))
            .count();
        // The margin allows for other open files, such as the lock and the journal.
        assert!(open_count <= OPEN_TABLES_MAX + 16, "{open_count} files are open");
    }
}
