//! Compacts a database offline, before it is opened for use, if the disk is nearly full.
//!
//! fjall starts merging its SSTables as soon as it opens. If a delete is only in the memtable, a merge still
//! copies the deleted value. The merge may therefore run out of space even though the live data would fit.
//! fjall also keeps up to 64 MB of journal (write-ahead log), however small the disk is. To avoid both
//! problems, this module opens the database without its worker threads. The *offline compaction* then has
//! three steps: it flushes the memtables, removes the journals, and only then merges.

use std::path::Path;

use super::directory::{self, WorkerThreads};
use super::gate::FREE_BYTES_TO_RESUME_MERGE;
use super::old_journals::{journal_bytes, replace_journals};
use super::{OpenDatabase, to_engine_error};
use crate::engine::disk::{EngineOptions, OpenError};
use crate::engine::reserve::free_bytes;
use crate::engine::{EngineError, catch_panic};

const OPERATION: &str = "compact the closed store";
/// With this much free space, every automatic merge fits on the disk.
const AMPLE_FREE_BYTES: u64 = 4 << 30;
/// The journals count as large if their size exceeds the free space divided by this number.
const LARGE_JOURNAL_DIVISOR: u64 = 4;
/// A compaction is worthwhile only if it reclaims at least `live bytes / RECLAIMED_SPACE_DIVISOR`, and at
/// least `RECLAIMED_BYTES_MIN`.
const RECLAIMED_SPACE_DIVISOR: u64 = 8;
const RECLAIMED_BYTES_MIN: u64 = 1 << 20;
/// The extra space allowed for LSM tombstones and table indexes.
const MARGIN_BYTES: u64 = 1 << 20;

/// Compacts the directory if the disk is nearly full, the live data fits in the free space, and the
/// compaction would free enough space. A failure does not change the stored data.
pub(super) fn compact_if_needed(dir: &Path, options: &EngineOptions) -> Result<(), OpenError> {
    let free = free_bytes(dir);
    if free >= AMPLE_FREE_BYTES
        || (free >= directory::total_bytes(dir) + FREE_BYTES_TO_RESUME_MERGE && !has_large_journals(dir))
    {
        return Ok(());
    }
    // The journals are removed before the merge, which may need their disk space.
    let flushed = run_offline(dir, options, OpenDatabase::flush_offline)?;
    if !flushed {
        return Ok(());
    }
    let replaced = replace_journals(dir).map(|()| true).map_err(|error| EngineError::io(OPERATION, &error));
    if completed_or_warn(replaced) {
        run_offline(dir, options, OpenDatabase::merge_offline)?;
    }
    Ok(())
}

/// Opens the database without worker threads and runs `step`. Returns whether the step completed.
fn run_offline(
    dir: &Path,
    options: &EngineOptions,
    step: fn(&OpenDatabase) -> fjall::Result<bool>,
) -> Result<bool, OpenError> {
    let (database, data_loss) = OpenDatabase::open(dir, options, WorkerThreads::Disabled)?;
    // The merge gate normally pauses a merge that runs out of space. Disable the gate, so that the merge
    // fails instead of waiting.
    database.merge_gate.disable();
    // Data loss and errors need no handling here. The normal open that follows detects them again.
    Ok(data_loss.is_none()
        && completed_or_warn(catch_panic(OPERATION, || {
            step(&database).map_err(|error| to_engine_error(OPERATION, error))
        })))
}

/// Returns whether a step completed. An error is logged and counts as false.
fn completed_or_warn(result: Result<bool, EngineError>) -> bool {
    result
        .inspect_err(|error| tracing::warn!(%error, "the store could not be compacted before it was opened"))
        .unwrap_or(false)
}

impl OpenDatabase {
    /// Returns whether an offline compaction would free space that an online compaction cannot.
    pub(super) fn needs_offline_compaction(&self) -> fjall::Result<bool> {
        Ok((self.merge_gate.has_paused_merge() || has_large_journals(&self.dir)) && self.can_shrink()?)
    }

    /// Returns whether an offline compaction fits on the disk and frees enough space. The output files of an
    /// unfinished merge count as free space, because opening the database deletes them.
    fn can_shrink(&self) -> fjall::Result<bool> {
        let (table_bytes, live_bytes) = (self.current_table_bytes(), self.live_bytes()?);
        let free =
            free_bytes(&self.dir).saturating_add(self.all_table_file_bytes().saturating_sub(table_bytes));
        let (journal_size, flush_size) = (journal_bytes(&self.dir), self.memtable_bytes().min(live_bytes));
        // The memtable flush must fit now. The merge runs after the journals are removed, so it can also use
        // their space.
        let fits = free >= flush_size + MARGIN_BYTES
            && free + journal_size >= flush_size + live_bytes + MARGIN_BYTES;
        Ok(fits
            && (table_bytes + journal_size).saturating_sub(live_bytes)
                >= (live_bytes / RECLAIMED_SPACE_DIVISOR).max(RECLAIMED_BYTES_MIN))
    }

    /// Flushes the memtables if a compaction is worthwhile. Returns true if the tables now contain all data,
    /// which makes the journals obsolete.
    fn flush_offline(&self) -> fjall::Result<bool> {
        if !self.can_shrink()? {
            return Ok(false);
        }
        tracing::info!("the disk is nearly full: compacting the store before it is opened");
        // A *version* is one state of an LSM tree. Releasing old ones lets the flush omit overwritten
        // values.
        self.release_old_versions()?;
        self.write_memtables().map(|()| true)
    }

    fn merge_offline(&self) -> fjall::Result<bool> {
        let [entries, indexes, large_values] = self.trees.all();
        for tree in [large_values, entries, indexes] {
            self.release_old_versions()?;
            tree.major_compact()?;
        }
        self.release_old_versions().map(|()| true)
    }
}

fn has_large_journals(dir: &Path) -> bool {
    journal_bytes(dir) >= (free_bytes(dir) / LARGE_JOURNAL_DIVISOR).max(RECLAIMED_BYTES_MIN)
}
