//! Removes journals whose writes are all in the tables.
//!
//! fjall keeps up to three journals of 64 MB, and at every start it decodes each of their rows, if only to skip it. A clean
//! stop therefore writes the memtables to tables, and the next start removes the journals before fjall sees them.
//!
//! A follower removes its journals at the stop already. Damage to a journal would cost it its whole copy, because the lost
//! keys are unknown, whereas damage to a table only fails the reads of some keys.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use fjall::AbstractTree;

use super::check::{self, JournalScan};
use super::gate::FREE_BYTES_TO_RESUME_MERGE;
use super::pacer::{journal_numbers, journal_path};
use super::{OpenDatabase, salvage, to_engine_error};
use crate::engine::reserve::free_bytes;
use crate::engine::{EngineError, catch_panic};

/// The replay of smaller journals is too short to be worth new tables.
const JOURNAL_BYTES_MIN: u64 = 2 << 20;
/// The unit in which `stat` counts the blocks of a file.
const STAT_BLOCK_BYTES: u64 = 512;

impl OpenDatabase {
    /// Implements [`crate::engine::BaseEngine::prepare_for_restart`].
    pub(super) fn make_journals_obsolete(&self) -> Result<(), EngineError> {
        if journal_bytes(&self.dir) < JOURNAL_BYTES_MIN {
            return Ok(());
        }
        self.write_memtables_if_they_fit()
    }

    /// Tries to write the memtables, and returns whether the tables now have all writes. The caller must block writes.
    pub(super) fn write_all_to_tables(&self) -> Result<bool, EngineError> {
        self.write_memtables_if_they_fit()?;
        let is_written = self.trees.all().iter().all(|tree| tree.tree.get_highest_memtable_seqno().is_none());
        Ok(is_written && !salvage::is_verification_requested(&self.dir))
    }

    fn write_memtables_if_they_fit(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "write the memtables";
        if free_bytes(&self.dir) < self.memtable_bytes() + FREE_BYTES_TO_RESUME_MERGE {
            return Ok(());
        }
        self.panic_guard
            .run(OPERATION, || self.write_memtables().map_err(|error| self.record_failure(OPERATION, error)))
    }

    /// Writes the active memtables to tables on the calling thread.
    pub(super) fn write_memtables(&self) -> fjall::Result<()> {
        for tree in self.trees.all() {
            tree.tree.flush_active_memtable(self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
        }
        Ok(())
    }
}

/// Removes the journals of a locked directory if fjall would skip all of their batches. After a failure, fjall replays
/// those that remain.
pub(super) fn remove_if_obsolete(dir: &Path, scans: &[JournalScan]) {
    const OPERATION: &str = "remove the obsolete journals";
    // After a failed sync, the tables may be only in the page cache.
    if journal_bytes(dir) < JOURNAL_BYTES_MIN || salvage::is_verification_requested(dir) {
        return;
    }
    let remove = || -> fjall::Result<()> {
        // The process may have been killed before it synced a new list of tables.
        sync_trees(dir)?;
        let in_tables = check::sequence_in_tables(dir)?;
        if scans.iter().all(|scan| scan.last_sequence <= in_tables) {
            replace_journals(dir)?;
        }
        Ok(())
    };
    if let Err(error) = catch_panic(OPERATION, || remove().map_err(|error| to_engine_error(OPERATION, error)))
    {
        tracing::debug!(%error, "the journals will be replayed");
    }
}

pub(super) fn sync_trees(dir: &Path) -> io::Result<()> {
    fs::read_dir(dir.join("keyspaces"))?.try_for_each(|tree| files::sync(&tree?.path()))
}

/// Replaces the journals with an empty one. The new journal is created first, because fjall requires at least
/// one. The old journals are removed oldest first, so that a crash leaves no gap in their sequence.
pub(super) fn replace_journals(dir: &Path) -> io::Result<()> {
    let numbers = journal_numbers(dir)?;
    File::create(journal_path(dir, numbers.last().map_or(0, |last| last + 1)))?.sync_all()?;
    for number in numbers {
        files::sync(dir)?;
        fs::remove_file(journal_path(dir, number))?;
    }
    files::sync(dir)
}

/// Returns the disk space that the journals use. It is computed from the block count, because journals are
/// sparse files.
pub(super) fn journal_bytes(dir: &Path) -> u64 {
    let files = journal_numbers(dir)
        .into_iter()
        .flatten()
        .filter_map(|number| journal_path(dir, number).metadata().ok());
    files.map(|metadata| metadata.blocks() * STAT_BLOCK_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::disk::EngineOptions;
    use crate::engine::fjall::directory::WorkerThreads;
    use crate::engine::fjall::prefixed_key;
    use crate::engine::{Batch, Space};

    #[test]
    fn start_removes_the_journals_only_if_the_tables_have_all_of_their_writes() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        let open = || {
            let opened = OpenDatabase::open(&dir, &EngineOptions::default(), WorkerThreads::Disabled);
            let (database, data_loss) = opened.ok().unwrap();
            assert_eq!(data_loss, None);
            database
        };
        let write = |database: &OpenDatabase, count: u64, byte: u8| {
            let mut batch = Batch::new();
            for number in 0..count {
                batch.put(Space::Entries, number.to_be_bytes(), vec![byte; 1_000]);
            }
            database.apply(&batch).unwrap();
        };
        for (round, writes_afterwards) in [(10, false), (20, true), (30, false)] {
            let database = open();
            write(&database, 3_000, round);
            database.flush().unwrap();
            database.make_journals_obsolete().unwrap();
            if writes_afterwards {
                write(&database, 1, round + 1);
            }
            drop(database);

            let database = open();
            assert_eq!(journal_bytes(&dir) >= JOURNAL_BYTES_MIN, writes_afterwards);
            let last_byte = |number: u64| {
                let value = database.trees.entries.get(prefixed_key(Space::Entries, &number.to_be_bytes()));
                *value.unwrap().unwrap().last().unwrap()
            };
            assert_eq!([0, 2_999].map(last_byte), [round + u8::from(writes_afterwards), round]);
        }
    }
}
