//! Compaction of a closed folder, for a disk on which fjall's own work is in the way.
//!
//! fjall starts its merges as soon as it opens. They copy values that deletes in memory have replaced, so they may not fit even
//! though the live data does. It also keeps up to 64 MB of journal, however small the disk is. An opening without its threads avoids both.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use fjall::AbstractTree;

use super::folder::{self, Threads};
use super::gate::RESUME_BYTES;
use super::pace::{journal, journals};
use super::{OpenDatabase, failed};
use crate::engine::{EngineError, guarded};
use crate::opening::{EngineOptions, Unopened};
use crate::reserve::free_bytes;
use crate::small_file::sync_dir;

const DOING: &str = "compact the closed store";
/// With this much free space, every merge that fjall starts on its own fits.
const AMPLE_BYTES: u64 = 4 << 30;
/// The journals count as large if they take more than this fraction of the free space.
const JOURNAL_FRACTION: u64 = 4;
/// A compaction must free this fraction of the live data, and this many bytes.
const GAIN_FRACTION: u64 = 8;
const GAIN_BYTES_MIN: u64 = 1 << 20;
/// The allowance for deletion marks and for the indexes of tables.
const MARGIN_BYTES: u64 = 1 << 20;

/// Compacts the folder if the disk is nearly full, the live data fits, and it is worth it. A failure changes no data.
pub(super) fn compact_if_needed(dir: &Path, options: &EngineOptions) -> Result<(), Unopened> {
    let free = free_bytes(dir);
    if free >= AMPLE_BYTES || (free >= folder::bytes(dir) + RESUME_BYTES && !has_large_journals(dir)) {
        return Ok(());
    }
    // The journals go before the merge, which may need their space.
    let flushed = run_offline(dir, options, OpenDatabase::flush_offline)?;
    if flushed
        && warn_of(replace_journals(dir).map(|()| true).map_err(|error| EngineError::io(DOING, &error)))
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
) -> Result<bool, Unopened> {
    let (database, lost) = OpenDatabase::open(dir, options, Threads::None)?;
    // A merge that does not fit then fails instead of waiting.
    database.gate.close();
    // The regular opening reports a loss, and finds any damage again.
    Ok(lost.is_none() && warn_of(guarded(DOING, || step(&database).map_err(|error| failed(DOING, error)))))
}

fn warn_of(done: Result<bool, EngineError>) -> bool {
    done.inspect_err(|error| tracing::warn!(%error, "the store could not be compacted before it was opened"))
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
        let (journals, flushed) = (journal_bytes(&self.dir), self.memory_bytes().min(live));
        let fits = free >= flushed + MARGIN_BYTES && free + journals >= flushed + live + MARGIN_BYTES;
        Ok(fits && (tables + journals).saturating_sub(live) >= (live / GAIN_FRACTION).max(GAIN_BYTES_MIN))
    }

    /// Returns true if the tables now hold all data, so that the journals are obsolete.
    fn flush_offline(&self) -> fjall::Result<bool> {
        if !self.can_shrink()? {
            return Ok(false);
        }
        tracing::info!("the disk is nearly full: compacting the store before it is opened");
        self.release_old_versions()?;
        for tree in self.trees.each() {
            tree.tree.flush_active_memtable(self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
        }
        Ok(true)
    }

    fn merge_offline(&self) -> fjall::Result<bool> {
        let [entries, rows, large] = self.trees.each();
        for tree in [large, entries, rows] {
            self.release_old_versions()?;
            tree.major_compact()?;
        }
        self.release_old_versions().map(|()| true)
    }
}

/// Replaces the journals with an empty one. fjall needs one at all times, and a crash must leave no gap between those that remain.
fn replace_journals(dir: &Path) -> io::Result<()> {
    let numbers = journals(dir)?;
    File::create(journal(dir, numbers.last().map_or(0, |last| last + 1)))?.sync_all()?;
    for number in numbers {
        sync_dir(dir)?;
        fs::remove_file(journal(dir, number))?;
    }
    sync_dir(dir)
}

fn has_large_journals(dir: &Path) -> bool {
    journal_bytes(dir) >= (free_bytes(dir) / JOURNAL_FRACTION).max(GAIN_BYTES_MIN)
}

/// Counts blocks, because journals are sparse files.
fn journal_bytes(dir: &Path) -> u64 {
    let files = journals(dir).into_iter().flatten().filter_map(|number| journal(dir, number).metadata().ok());
    files.map(|file| file.blocks() * 512).sum()
}
