//! Compaction of a closed folder, for a disk on which fjall's own work is in the way.
//!
//! fjall starts its merges as soon as it opens. They copy values that deletes in memory have replaced, so they may not fit even
//! though the live data does. It also keeps up to 64 MB of journal, however small the disk is. An opening without its threads avoids both.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use fjall::AbstractTree;

use super::directory::{self, WorkerThreads};
use super::gate::RESUME_FREE_BYTES;
use super::pacer::{journal_numbers, journal_path};
use super::{OpenDatabase, to_engine_error};
use crate::disk_engine::{EngineOptions, OpenError};
use crate::engine::{EngineError, catch_panic};
use crate::reserve::free_bytes;
use crate::small_file::sync_dir;

const OPERATION: &str = "compact the closed store";
/// With this much free space, every merge that fjall starts on its own fits.
const AMPLE_FREE_BYTES: u64 = 4 << 30;
/// The journals count as large if they take more than this fraction of the free space.
const JOURNAL_DIVISOR: u64 = 4;
/// A compaction must free this fraction of the live data, and this many bytes.
const GAIN_DIVISOR: u64 = 8;
const GAIN_BYTES_MIN: u64 = 1 << 20;
/// The allowance for deletion marks and for the indexes of tables.
const MARGIN_BYTES: u64 = 1 << 20;

/// Compacts the folder if the disk is nearly full, the live data fits, and it is worth it. A failure changes no data.
pub(super) fn compact_if_needed(dir: &Path, options: &EngineOptions) -> Result<(), OpenError> {
    let free = free_bytes(dir);
    if free >= AMPLE_FREE_BYTES
        || (free >= directory::total_bytes(dir) + RESUME_FREE_BYTES && !has_large_journals(dir))
    {
        return Ok(());
    }
    // The journals go before the merge, which may need their space.
    let flushed = run_offline(dir, options, OpenDatabase::flush_offline)?;
    if flushed
        && warn_on_error(
            replace_journals(dir).map(|()| true).map_err(|error| EngineError::io(OPERATION, &error)),
        )
    {
        run_offline(dir, options, OpenDatabase::merge_offline)?;
    }
    Ok(())
}

/// Runs one step on a database without threads, and returns whether it was done.
fn run_offline(
    dir: &Path,
    options: &EngineOptions,
    step: fn(&OpenDatabase) -> fjall::Result<bool>,
) -> Result<bool, OpenError> {
    let (database, loss) = OpenDatabase::open(dir, options, WorkerThreads::Disabled)?;
    // A merge that does not fit then fails instead of waiting.
    database.gate.close();
    // The regular opening reports a loss, and finds any damage again.
    Ok(loss.is_none()
        && warn_on_error(catch_panic(OPERATION, || {
            step(&database).map_err(|error| to_engine_error(OPERATION, error))
        })))
}

fn warn_on_error(result: Result<bool, EngineError>) -> bool {
    result
        .inspect_err(|error| tracing::warn!(%error, "the store could not be compacted before it was opened"))
        .unwrap_or(false)
}

impl OpenDatabase {
    /// Whether closing the folder and compacting it would free space that an online compaction cannot.
    pub(super) fn needs_offline_compaction(&self) -> fjall::Result<bool> {
        Ok((self.gate.has_paused_merge() || has_large_journals(&self.dir)) && self.can_shrink()?)
    }

    /// The output of an unfinished merge counts as free, because an opening removes it.
    fn can_shrink(&self) -> fjall::Result<bool> {
        let (tables, live) = (self.table_bytes(), self.live_bytes()?);
        let free = free_bytes(&self.dir).saturating_add(self.table_file_bytes().saturating_sub(tables));
        let (journal_size, flush_size) = (journal_bytes(&self.dir), self.memtable_bytes().min(live));
        let fits =
            free >= flush_size + MARGIN_BYTES && free + journal_size >= flush_size + live + MARGIN_BYTES;
        Ok(fits && (tables + journal_size).saturating_sub(live) >= (live / GAIN_DIVISOR).max(GAIN_BYTES_MIN))
    }

    /// Returns true if the tables now hold all data, so that the journals are obsolete.
    fn flush_offline(&self) -> fjall::Result<bool> {
        if !self.can_shrink()? {
            return Ok(false);
        }
        tracing::info!("the disk is nearly full: compacting the store before it is opened");
        self.release_old_versions()?;
        for tree in self.trees.all() {
            tree.tree.flush_active_memtable(self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
        }
        Ok(true)
    }

    fn merge_offline(&self) -> fjall::Result<bool> {
        let [entries, rows, large] = self.trees.all();
        for tree in [large, entries, rows] {
            self.release_old_versions()?;
            tree.major_compact()?;
        }
        self.release_old_versions().map(|()| true)
    }
}

/// Replaces the journals with an empty one. fjall needs one at all times, and a crash must leave no gap between those that remain.
fn replace_journals(dir: &Path) -> io::Result<()> {
    let numbers = journal_numbers(dir)?;
    File::create(journal_path(dir, numbers.last().map_or(0, |last| last + 1)))?.sync_all()?;
    for number in numbers {
        sync_dir(dir)?;
        fs::remove_file(journal_path(dir, number))?;
    }
    sync_dir(dir)
}

fn has_large_journals(dir: &Path) -> bool {
    journal_bytes(dir) >= (free_bytes(dir) / JOURNAL_DIVISOR).max(GAIN_BYTES_MIN)
}

/// Counts blocks, because journals are sparse files.
fn journal_bytes(dir: &Path) -> u64 {
    let files = journal_numbers(dir)
        .into_iter()
        .flatten()
        .filter_map(|number| journal_path(dir, number).metadata().ok());
    files.map(|metadata| metadata.blocks() * 512).sum()
}
