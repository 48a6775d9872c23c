//! Reclaims the space of removed values in sled's file while the database is open.
//!
//! sled stores *pages* (B-tree nodes) in a log, and divides its file into fixed-size *segments*. It has no
//! compaction API, but its normal operation includes the necessary steps:
//!
//! - It writes to the lowest free segment, and truncates free segments at the end of the file.
//! - It rewrites a page after ten changes.
//! - With each rewrite it also moves one other page out of a *sparse* segment (a segment that is at most half
//!   live). Moving all pages out *drains* the segment and makes it free.
//!
//! These steps run only during writes, so this module triggers them with no-op writes: removals of absent
//! keys. A compaction consists of *passes*. Each pass rewrites most pages, and then drains the sparse
//! segments in one or more *rounds*.
//!
//! The file shrinks reliably only if little live data is left (`SHRINKABLE_LIVE_BYTES_MAX`). With more live
//! data, draining can stall: once half of the segments are free, sled keeps moving the pages that it has just
//! written, and never reaches the pages at the end of the file. The file then keeps its size, and the engine
//! reports the free segments as reusable space.

use std::sync::atomic::Ordering;

use sled::Tree;

use super::{SEGMENT_BYTES, SledEngine};
use crate::engine::chunks::{EncodedValue, decode_value};
use crate::engine::reserve::free_bytes;
use crate::engine::{DiskUsage, MaintenanceContext};

/// The size of a segment in bytes, as a `u64`.
const SEGMENT_LEN: u64 = SEGMENT_BYTES as u64;
/// Deletes and compactions append to the log before they free any space. They therefore need headroom on the
/// disk: the file size divided by this number, plus `HEADROOM_BYTES`.
const HEADROOM_DIVISOR: u64 = 4;
const HEADROOM_BYTES: u64 = 5 * SEGMENT_LEN;
/// A compaction runs only if it makes at least 1/`MIN_RECLAIM_DIVISOR` of the file reusable.
const MIN_RECLAIM_DIVISOR: u64 = 16;
/// A compaction can shrink the file only if the live data is at most this large.
const SHRINKABLE_LIVE_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of passes in one compaction. Shrinking the file may take several passes.
const PASSES_MAX: usize = 3;
/// The number of changes after which sled rewrites a page.
const CHANGES_PER_REWRITE: usize = 10;
/// A pass rewrites the page of every Nth row (key-value pair). Pages have 4 to 16 rows, so most are rewritten
/// once.
const ROWS_PER_REWRITE: usize = 6;
/// sled removes a freed segment from the end of the file once the log has advanced by this many segments.
const TRUNCATION_LAG_SEGMENTS: u64 = 3;
/// A round moves one page per this many bytes of file size.
const FILE_BYTES_PER_MOVE: u64 = 32 << 10;
/// A round stops early after writing this many bytes.
const ROUND_BYTES_MAX: u64 = 8 * SEGMENT_LEN;
/// When disk space is low, maintenance moves one page per this many bytes that other writes have logged.
const APPENDED_BYTES_PER_MOVE: u64 = 2 << 10;
/// If at most 1/`IN_PLACE_DIVISOR` of the file is live, a compaction can run in the file's free segments and
/// needs no extra disk space.
const IN_PLACE_DIVISOR: u64 = 8;
/// A compaction stops when the disk has less free space than this. The limit includes one segment, because
/// sled buffers a whole segment before writing it.
const FREE_BYTES_MIN: u64 = SEGMENT_LEN + CHECK_INTERVAL_BYTES;
/// The approximate size of a row in a page, excluding its key and value.
const ROW_OVERHEAD_BYTES: usize = 16;
/// The free space is checked each time that the log has advanced by this many bytes.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;
/// A large key that is absent from the sled tree that holds the metadata (`meta`). Logging its removal
/// advances the log quickly.
static PADDING_KEY: [u8; 16 << 10] = [0; 16 << 10];

/// The measurements of the last compaction pass, which are used to estimate the free space inside the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct LiveDataEstimate {
    live_bytes: u64,
    /// The length of the file after the pass. sled fills its free segments before it extends the file. If the
    /// file has grown, there are no free segments left and the estimate is obsolete.
    file_bytes: u64,
}

/// The reason that a compaction ended early.
enum CompactionError {
    /// The store is closing, or the compaction has run out of free space.
    Stopped,
    Failed(sled::Error),
}

impl From<sled::Error> for CompactionError {
    fn from(error: sled::Error) -> Self {
        CompactionError::Failed(error)
    }
}

fn row_bytes(key: &[u8], value_bytes: u64) -> u64 {
    (key.len() + ROW_OVERHEAD_BYTES) as u64 + value_bytes
}

/// Returns the approximate space that a row with this encoded value takes, including its chunks.
pub(super) fn live_bytes(key: &[u8], encoded: &[u8]) -> i64 {
    let value_bytes = match decode_value(encoded) {
        Some(EncodedValue::Large(header)) => header.len,
        _ => encoded.len() as u64,
    };
    row_bytes(key, value_bytes).cast_signed()
}

impl SledEngine {
    pub(super) fn measure_disk_usage(&self) -> DiskUsage {
        let file_bytes = self.file_bytes();
        let mut estimate = self.live_data_estimate.lock();
        estimate.take_if(|estimate| file_bytes > estimate.file_bytes);
        // Ignore a net decrease of the live data. That space counts as reusable only after another compaction
        // pass.
        let live_growth_bytes = self.live_growth_bytes.load(Ordering::Relaxed).max(0).cast_unsigned();
        let reusable = estimate.map_or(0, |estimate| {
            file_bytes.saturating_sub(compacted_bytes_max(estimate.live_bytes + live_growth_bytes))
        });
        DiskUsage { stored: file_bytes, headroom: file_bytes / HEADROOM_DIVISOR + HEADROOM_BYTES, reusable }
    }

    /// Compacts the file. Returns false if there is too little free space to finish, or if the compaction
    /// would not free a useful amount of space.
    pub(super) fn compact_file(&self, maintenance: &MaintenanceContext<'_>) -> sled::Result<bool> {
        // A compaction that stops halfway leaves the file larger than before. It therefore starts only if it
        // is expected to fit on the disk and to free enough space.
        let (disk_free_bytes, file_bytes) = (free_bytes(&self.dir), self.file_bytes());
        let should_compact = |live_bytes: u64| {
            (disk_free_bytes >= compaction_growth_bytes(live_bytes) + free_bytes_to_keep(live_bytes)
                || live_bytes <= file_bytes / IN_PLACE_DIVISOR)
                && compacted_bytes_max(live_bytes) + file_bytes / MIN_RECLAIM_DIVISOR <= file_bytes
                && (maintenance.disk_is_low || live_bytes <= SHRINKABLE_LIVE_BYTES_MAX)
        };
        let Some(live_bytes) =
            self.count_live_bytes(&|live| should_compact(live) && (maintenance.should_continue)())?
        else {
            return Ok(false);
        };
        let passes = if live_bytes <= SHRINKABLE_LIVE_BYTES_MAX { PASSES_MAX } else { 1 };
        self.run_compaction(
            maintenance,
            free_bytes_to_keep(live_bytes).min(disk_free_bytes / 2),
            |compaction| compaction.run(passes),
        )
    }

    /// When disk space is low, drains sparse segments. The more bytes were written since the last call, the
    /// more pages it moves. Without this, sled's own cleanup cannot keep up with small writes such as
    /// deletes, and the file grows.
    pub(super) fn reclaim_segments_if_disk_is_low(
        &self,
        maintenance: &MaintenanceContext<'_>,
    ) -> sled::Result<()> {
        let appended_bytes = self.log.end_offset.load(Ordering::Relaxed)
            - self.last_maintenance_offset.load(Ordering::Relaxed);
        let appended_bytes = appended_bytes.max(0).cast_unsigned();
        if maintenance.disk_is_low {
            if appended_bytes < CHECK_INTERVAL_BYTES {
                return Ok(());
            }
            return self
                .run_compaction(maintenance, /* disk_free_bytes_min */ 0, |compaction| {
                    compaction.move_pages(appended_bytes / APPENDED_BYTES_PER_MOVE)
                })
                .map(drop);
        }
        self.last_maintenance_offset.store(self.log.end_offset.load(Ordering::Relaxed), Ordering::Relaxed);
        Ok(())
    }

    /// Runs `work` as a compaction. Returns false if the compaction was cancelled, or if the free disk space
    /// fell below `disk_free_bytes_min`.
    fn run_compaction(
        &self,
        maintenance: &MaintenanceContext<'_>,
        disk_free_bytes_min: u64,
        work: impl FnOnce(&mut Compaction<'_>) -> Result<(), CompactionError>,
    ) -> sled::Result<bool> {
        let disk_free_bytes_min = disk_free_bytes_min.max(FREE_BYTES_MIN);
        // sled may truncate a drained segment before the moved pages are durable. Until the log reaches
        // `truncation_risk_end`, `SledLog` therefore syncs all earlier segments before a new one is written.
        // That offset is unknown until the compaction ends, so it is set to the maximum for now.
        self.log.truncation_risk_end.store(i64::MAX, Ordering::Relaxed);
        let result =
            work(&mut Compaction { engine: self, maintenance, disk_free_bytes_min, last_check_offset: 0 });
        self.last_maintenance_offset.store(self.log.end_offset.load(Ordering::Relaxed), Ordering::Relaxed);
        // The segments that the compaction has drained are truncated during the next few writes.
        let truncation_risk_end = self.log.end_offset.load(Ordering::Relaxed)
            + ((TRUNCATION_LAG_SEGMENTS + 1) * SEGMENT_LEN).cast_signed();
        self.log.truncation_risk_end.store(truncation_risk_end, Ordering::Relaxed);
        match result {
            Ok(()) => Ok(true),
            Err(CompactionError::Stopped) => Ok(false),
            Err(CompactionError::Failed(error)) => Err(error),
        }
    }

    /// Returns the size of the live data. Calls `should_continue` periodically with the running total, and
    /// returns `None` as soon as that callback returns false.
    fn count_live_bytes(&self, should_continue: &dyn Fn(u64) -> bool) -> sled::Result<Option<u64>> {
        let (mut live_bytes, mut live_bytes_at_last_check) = (0, 0);
        for tree in self.trees() {
            // The tracker keeps sled's cache near its configured size during the scan.
            let mut cache_tracker = self.cache_accounting.start_scan();
            for row in tree {
                let (key, value) = row?;
                cache_tracker.record_load(tree, &key, value.len())?;
                live_bytes += row_bytes(&key, value.len() as u64);
                if live_bytes - live_bytes_at_last_check >= CHECK_INTERVAL_BYTES
                    && !should_continue(live_bytes)
                {
                    return Ok(None);
                }
                live_bytes_at_last_check =
                    live_bytes - (live_bytes - live_bytes_at_last_check) % CHECK_INTERVAL_BYTES;
            }
        }
        Ok(should_continue(live_bytes).then_some(live_bytes))
    }

    fn trees(&self) -> impl Iterator<Item = &Tree> {
        self.spaces.iter().map(|table| table.tree()).chain([&self.chunks])
    }

    /// Returns the length of the file, rounded up to whole segments.
    pub(super) fn file_bytes(&self) -> u64 {
        self.dir.join("db").metadata().map_or(0, |metadata| metadata.len().next_multiple_of(SEGMENT_LEN))
    }
}

/// Returns an upper bound on the file space that `live_bytes` of data occupy after a compaction. After a
/// compaction, live data fills more than half of every segment.
fn compacted_bytes_max(live_bytes: u64) -> u64 {
    2 * live_bytes + (TRUNCATION_LAG_SEGMENTS + 1) * SEGMENT_LEN
}

/// Returns how much a compaction may extend the file. The file grows at first, because a segment starts to
/// drain only after half of its pages have been rewritten.
fn compaction_growth_bytes(live_bytes: u64) -> u64 {
    live_bytes / 3 * 2 + TRUNCATION_LAG_SEGMENTS * SEGMENT_LEN
}

/// Returns the free disk space that a compaction must leave untouched. That space is for further deletes, and
/// for a smaller compaction after those deletes.
fn free_bytes_to_keep(live_bytes: u64) -> u64 {
    (FREE_BYTES_MIN + live_bytes).min(HEADROOM_BYTES)
}

struct Compaction<'a> {
    engine: &'a SledEngine,
    maintenance: &'a MaintenanceContext<'a>,
    /// The compaction stops when the disk has fewer free bytes than this, so that deletes still fit.
    disk_free_bytes_min: u64,
    /// The end of the log at the last check.
    last_check_offset: u64,
}

impl Compaction<'_> {
    fn run(&mut self, passes: usize) -> Result<(), CompactionError> {
        self.drain_segments()?;
        for pass in 0..passes {
            self.engine.live_growth_bytes.store(0, Ordering::Relaxed);
            let live_bytes = self.rewrite_pages(pass)?;
            let drain_result = self.drain_segments();
            let file_bytes = self.engine.file_bytes();
            *self.engine.live_data_estimate.lock() = Some(LiveDataEstimate { live_bytes, file_bytes });
            drain_result?;
            if file_bytes <= compacted_bytes_max(live_bytes) {
                break;
            }
        }
        Ok(())
    }

    /// Rewrites most pages, which drops their removed values. The old segments then become sparse, because
    /// only the pages that were not rewritten are still live there. Returns the size of the live data.
    fn rewrite_pages(&mut self, pass: usize) -> Result<u64, CompactionError> {
        let (engine, mut live_bytes) = (self.engine, 0);
        for tree in engine.trees() {
            let mut cache_tracker = engine.cache_accounting.start_scan();
            // The rows are numbered from a different start in each pass, so that each pass selects different
            // rows.
            for (row, row_number) in tree.iter().zip(2 * pass..) {
                let (key, value) = row?;
                cache_tracker.record_load(tree, &key, value.len())?;
                live_bytes += row_bytes(&key, value.len() as u64);
                if row_number.is_multiple_of(ROWS_PER_REWRITE) {
                    // Appending a zero byte gives a key that sorts directly after this row and is normally
                    // absent.
                    self.rewrite_page(tree, &[&key[..], &[0]].concat())?;
                }
            }
        }
        Ok(live_bytes)
    }

    /// Drains sparse segments and lets sled truncate them, until the file stops shrinking.
    fn drain_segments(&mut self) -> Result<(), CompactionError> {
        let meta = &self.engine.meta;
        loop {
            let previous_file_bytes = self.engine.file_bytes();
            self.move_pages(previous_file_bytes / FILE_BYTES_PER_MOVE)?;
            // Pad the log, because sled truncates a freed segment only after the log has advanced far enough.
            for _ in 0..TRUNCATION_LAG_SEGMENTS * SEGMENT_LEN / PADDING_KEY.len() as u64 {
                log_noop_removal(meta, &PADDING_KEY)?;
                self.throttle_and_check()?;
            }
            if self.engine.file_bytes() >= previous_file_bytes {
                return Ok(());
            }
        }
    }

    /// Makes sled move up to this many pages out of sparse segments.
    fn move_pages(&mut self, pages: u64) -> Result<(), CompactionError> {
        let (meta, start_offset) = (&self.engine.meta, self.throttle_and_check()?);
        for _ in 0..pages {
            // Each rewrite also moves one page out of a sparse segment. Rewrite the `meta` page, because it
            // is tiny and adds almost nothing to the write.
            if self.rewrite_page(meta, &[])? - start_offset > ROUND_BYTES_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Rewrites the page whose key range contains `absent_key`. Returns the end offset of the log.
    fn rewrite_page(&mut self, tree: &Tree, absent_key: &[u8]) -> Result<u64, CompactionError> {
        for _ in 0..CHANGES_PER_REWRITE {
            log_noop_removal(tree, absent_key)?;
        }
        self.throttle_and_check()
    }

    /// Waits for the background sync if necessary, and checks whether the compaction may continue. Returns
    /// the end offset of the log.
    fn throttle_and_check(&mut self) -> Result<u64, CompactionError> {
        self.engine.log.wait_for_required_syncs()?;
        let end = self.engine.log.end_offset.load(Ordering::Relaxed).cast_unsigned();
        if end - self.last_check_offset >= CHECK_INTERVAL_BYTES {
            self.last_check_offset = end;
            if free_bytes(&self.engine.dir) < self.disk_free_bytes_min
                || !(self.maintenance.should_continue)()
            {
                return Err(CompactionError::Stopped);
            }
        }
        Ok(end)
    }
}

/// Appends a removal of the absent `key` to sled's log. `Tree::remove` would log nothing for an absent key.
/// If the key is present, this function does nothing.
fn log_noop_removal(tree: &Tree, key: &[u8]) -> sled::Result<()> {
    tree.compare_and_swap(key, None::<&[u8]>, None::<&[u8]>).map(drop)
}
