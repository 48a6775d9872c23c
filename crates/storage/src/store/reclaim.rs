//! Decides when the engine compacts its files to reclaim the space of deleted and replaced values.
//!
//! A compaction rewrites all live data. It therefore runs only when much of the store has been deleted, or
//! when the disk is low on space.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{Store, StoreError};
use crate::engine::reserve::Reserve;
use crate::engine::{DiskUsage, EngineError, MaintenanceContext};

/// Compaction runs only after enough data has been deleted or replaced: `1 / REPLACED_FRACTION_DIVISOR` of
/// the stored bytes, and at least `REPLACED_BYTES_MIN` bytes.
const REPLACED_FRACTION_DIVISOR: u64 = 32;
const REPLACED_BYTES_MIN: u64 = 256 << 10;
/// Unless disk space is low, the live data must also have shrunk by `1 / SHRUNK_FRACTION_DIVISOR` of the
/// stored bytes, and by at least `SHRUNK_BYTES_MIN` bytes.
const SHRUNK_FRACTION_DIVISOR: u64 = 4;
const SHRUNK_BYTES_MIN: u64 = 16 << 20;
/// An empty store takes at most this many bytes.
const EMPTY_STORE_BYTES_MAX: u64 = 4 << 20;
/// The scheduler waits for a pause in deletes and overwrites, so that it does not rewrite data that is about
/// to be deleted. It waits for at most this many steps (calls of `CompactionScheduler::step`).
const POSTPONED_STEPS_MAX: u32 = 20;
/// While disk space is low, a compaction that the engine declined is retried after this many steps. The
/// backoff doubles each time, up to `RETRY_STEPS_MAX`.
const RETRY_STEPS_MIN: u32 = 8;
const RETRY_STEPS_MAX: u32 = 2_400;

/// Counts the bytes of newly written records, and the bytes of the old records that were replaced or deleted.
/// Each scheduler step resets the counters.
#[derive(Debug, Default)]
pub(super) struct ChurnCounters {
    written: AtomicU64,
    replaced: AtomicU64,
}

impl ChurnCounters {
    pub(super) fn add(&self, written: u64, replaced: u64) {
        self.written.fetch_add(written, Ordering::Relaxed);
        self.replaced.fetch_add(replaced, Ordering::Relaxed);
    }

    fn take(&self) -> (u64, u64) {
        (self.written.swap(0, Ordering::Relaxed), self.replaced.swap(0, Ordering::Relaxed))
    }
}

/// The state of the disk at the node's last check.
#[derive(Debug, Clone, Copy)]
pub struct DiskState {
    /// The free space in bytes.
    pub free: u64,
    /// Whether the node is rejecting new values because the disk is nearly full.
    pub is_low: bool,
}

/// Schedules the background work of one store's engine.
#[derive(Debug)]
pub struct CompactionScheduler {
    /// The bytes that were deleted or replaced since the last compaction.
    replaced_bytes: u64,
    /// How far the live data has shrunk, in bytes. This is measured from the largest size that the live data
    /// has had since the last compaction.
    shrunk_bytes: u64,
    postponed_steps: u32,
    /// The free disk space at the last compaction attempt, if the engine declined that attempt. The engine
    /// declines a compaction that would not fit or would free too little.
    free_bytes_when_declined: Option<u64>,
    /// The number of steps since the last compaction attempt.
    steps_since_attempt: u32,
    /// The number of steps after which a declined compaction is retried.
    retry_backoff_steps: u32,
}

impl CompactionScheduler {
    /// Creates a scheduler for a newly opened store. The store's files may contain any amount of garbage from
    /// before the restart, so all of their data counts as replaced.
    #[must_use]
    pub fn new(store: &Store) -> CompactionScheduler {
        let replaced = store.disk_usage().stored.saturating_sub(EMPTY_STORE_BYTES_MAX);
        CompactionScheduler {
            replaced_bytes: replaced,
            shrunk_bytes: 0,
            postponed_steps: 0,
            free_bytes_when_declined: None,
            steps_since_attempt: 0,
            retry_backoff_steps: 0,
        }
    }

    /// Runs any maintenance or compaction that is due, and returns whether the store was compacted. This can
    /// take minutes, so call it from a dedicated thread, a few times per second. Reads and writes continue in
    /// the meantime.
    ///
    /// # Errors
    /// Returns an error if the store is closed or has stopped after a failure. An engine failure during this
    /// call also stops the store.
    pub fn step(&mut self, store: &Store, disk: DiskState) -> Result<bool, StoreError> {
        // Fail early if the store is closed or stopped.
        drop(store.lock_if_open()?);
        let (written, replaced) = store.churn.take();
        self.replaced_bytes = self.replaced_bytes.saturating_add(replaced);
        self.shrunk_bytes = self.shrunk_bytes.saturating_add(replaced).saturating_sub(written);
        self.steps_since_attempt = self.steps_since_attempt.saturating_add(1);
        let may_rewrite_data = replaced == 0 || self.postponed_steps >= POSTPONED_STEPS_MAX;
        self.postponed_steps = if may_rewrite_data { 0 } else { self.postponed_steps + 1 };

        let should_continue = || store.lock_if_open().is_ok();
        let maintenance = MaintenanceContext {
            disk_is_low: disk.is_low,
            may_rewrite_data,
            should_continue: &should_continue,
        };
        let stop_store =
            |error: EngineError| store.stop_for_failure(&format!("background work failed: {error}"));
        store.engine.run_maintenance(&maintenance).map_err(stop_store)?;
        if !may_rewrite_data || !self.is_compaction_due(store.disk_usage().stored, disk) {
            return Ok(false);
        }
        // Deletes must be durable before the engine drops the deleted values.
        store.flush()?;
        let compacted = store.engine.compact(&maintenance).map_err(stop_store)?;
        (self.replaced_bytes, self.steps_since_attempt) = (0, 0);
        if disk.is_low && !compacted && self.retry_backoff_steps == 0 {
            tracing::warn!(
                "a compaction would not fit on the disk or would free too little: delete more keys, or free disk space"
            );
        }
        self.retry_backoff_steps = if compacted {
            0
        } else {
            (2 * self.retry_backoff_steps).clamp(RETRY_STEPS_MIN, RETRY_STEPS_MAX)
        };
        // If the engine declined while disk space was not low, record 0 free bytes. The free space will then
        // appear to have grown, so the compaction is retried as soon as disk space becomes low.
        self.free_bytes_when_declined = (!compacted).then_some(if disk.is_low { disk.free } else { 0 });
        if compacted {
            self.shrunk_bytes = 0;
        }
        Ok(compacted)
    }

    fn is_compaction_due(&self, stored_bytes: u64, disk: DiskState) -> bool {
        let has_enough_garbage =
            self.replaced_bytes >= (stored_bytes / REPLACED_FRACTION_DIVISOR).max(REPLACED_BYTES_MIN);
        if disk.is_low {
            // A declined compaction may fit once the free space has grown by a quarter, and by at least 1
            // MiB.
            let may_fit_now = |previous_free: u64| {
                disk.free > previous_free.saturating_add((previous_free / 4).max(1 << 20))
            };
            has_enough_garbage
                || self.free_bytes_when_declined.is_some_and(|previous_free| {
                    may_fit_now(previous_free) || self.steps_since_attempt >= self.retry_backoff_steps
                })
        } else {
            has_enough_garbage
                && self.shrunk_bytes >= (stored_bytes / SHRUNK_FRACTION_DIVISOR).max(SHRUNK_BYTES_MIN)
        }
    }
}

impl Store {
    /// Returns the engine's disk usage. This may block on disk I/O.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        self.engine.disk_usage()
    }

    /// Lets writes release space from this reserve (a preallocated file) when the disk is full.
    pub fn set_reserve(&self, reserve: std::sync::Arc<Reserve>) {
        if let Some(buffer) = self.engine.as_buffer() {
            buffer.set_reserve(reserve);
        }
    }
}
