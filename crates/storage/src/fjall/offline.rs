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
use super::gate::{FLOOR_BYTES, RESUME_BYTES};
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

/// Compacts the folder if the disk is nearly full, the live data fits, and it is worth it. A failure changes no data.
pub(super) fn compact_if_needed(dir: &Path, options: &EngineOptions) -> Result<(), Unopened> {
    let free = free_bytes(dir);
    if free >= AMPLE_BYTES || (free >= folder::bytes(dir) + RESUME_BYTES && !has_large_journals(dir)) {
        return Ok(());
    }
    let (database, lost) = OpenDatabase::open(dir, options, Threads::None)?;
    // A merge that does not fit then fails instead of waiting.
    database.gate.close();
    // The regular opening reports a loss, and finds any damage again.
    if lost.is_some() {
        return Ok(());
    }
    let merged = guarded(DOING, || database.merge_offline().map_err(|error| failed(DOING, error)));
    drop(database);
    let done = match merged {
        Ok(true) => replace_journals(dir).map_err(|error| EngineError::io(DOING, &error)),
        other => other.map(drop),
    };
    if let Err(error) = done {
        tracing::warn!(%error, "the store could not be compacted before it was opened");
    }
    Ok(())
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
        let gain = (tables + journal_bytes(&self.dir)).saturating_sub(live);
        Ok(free >= self.merge_bytes(live) + FLOOR_BYTES && gain >= (live / GAIN_FRACTION).max(GAIN_BYTES_MIN))
    }

    /// Returns true if the tables now hold all data, so that the journals are obsolete.
    fn merge_offline(&self) -> fjall::Result<bool> {
        if !self.can_shrink()? {
            return Ok(false);
        }
        tracing::info!("the disk is nearly full: compacting the store before it is opened");
        let [entries, rows, large] = self.trees.each();
        for tree in [large, entries, rows] {
            self.release_old_versions()?;
            tree.tree.flush_active_memtable(self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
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
