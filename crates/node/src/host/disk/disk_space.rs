//! Monitors free disk space and limits writes when it runs low.
//!
//! A store whose disk is completely full stops until there is room again. The node therefore rejects values
//! from clients when free space falls below a threshold, so that deletes, repair and compaction still have
//! space.
//!
//! The threshold is the sum of two parts:
//!
//! - `min_free` is the `disk_kept_free` setting. A value of 0 disables all limits.
//! - The engine's *headroom* is the free space that the engine needs for compaction.
//!
//! A lower threshold applies to values from other members, because a node that rejects them diverges from its
//! peers. That threshold is half of the headroom plus a few megabytes. Deletes are always accepted.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use service::ServiceError;
use storage::{DiskUsage, Store};
use tokio::sync::Notify;

/// How often the disk is measured. The next measurement comes early if clients spend half of
/// `DiskSpace::client_budget`.
pub const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a member measures its disk while the store does not change. The first write ends that wait.
const IDLE_MEASURE_INTERVAL: Duration = Duration::from_secs(3);

/// By default, `min_free` is the disk size divided by this number, but at most `DEFAULT_MIN_FREE_CAP_BYTES`.
const MIN_FREE_DIVISOR: u64 = 20;
const DEFAULT_MIN_FREE_CAP_BYTES: u64 = 256 << 20;
/// If `disk_kept_free` is set, the headroom is capped at this size. That is enough for the compactions that
/// the fjall engine starts on its own.
const HEADROOM_BYTES_MAX: u64 = 4 << 30;
/// Once free space is low, client writes resume only when it exceeds the threshold by
/// `min_free / HYSTERESIS_DIVISOR`.
const HYSTERESIS_DIVISOR: u64 = 10;
/// A write temporarily needs up to this many times the size of its value. The engine stores the value both in
/// its log and in its data files, and then needs more headroom to compact those files.
const WRITE_AMPLIFICATION: u64 = 4;
/// The approximate size of a record and its index keys, excluding the key and value themselves.
const RECORD_OVERHEAD_BYTES: u64 = 128;

/// Writes from other members must leave this many bytes free, in addition to half of the engine's headroom.
const PEER_MIN_FREE_BYTES: u64 = 4 << 20;

/// The history leaves at least this much space above the threshold, for the writes between two measurements.
const HISTORY_MARGIN_BYTES: u64 = 8 << 20;

/// Hints may take the spare space divided by this number.
const HINT_SHARE_DIVISOR: u64 = 4;

/// A disk *has room* if a store on it would accept this many bytes from peers.
pub const ROOM_BYTES_MIN: u64 = 256 << 10;

/// Admits or rejects client writes based on the last measurement of the disk.
#[derive(Debug)]
pub struct DiskSpace {
    /// The free bytes at the last measurement.
    free: AtomicU64,
    /// Client writes are rejected when the usable space falls below this many bytes. The usable space is the
    /// free space plus the unused space inside the engine's files.
    threshold: AtomicU64,
    is_low: AtomicBool,
    /// The bytes that clients may write before the next measurement. Without this budget, a fast client could
    /// fill a small disk between two measurements.
    client_budget: AtomicU64,
    /// The bytes charged to the budget since the last measurement.
    spent: AtomicU64,
    /// Whether a write exceeded the budget. Compaction then runs as if free space were low.
    was_over_budget: AtomicBool,
    /// Whether the next measurement waits for `IDLE_MEASURE_INTERVAL`.
    is_idle: AtomicBool,
    /// Whether the store has changed since the last wait for a measurement began.
    has_store_changed: AtomicBool,
    pub measurement_request: Notify,
}

impl Default for DiskSpace {
    fn default() -> Self {
        Self {
            free: 0.into(),
            threshold: 0.into(),
            is_low: false.into(),
            client_budget: u64::MAX.into(),
            spent: 0.into(),
            was_over_budget: false.into(),
            is_idle: false.into(),
            has_store_changed: true.into(),
            measurement_request: Notify::new(),
        }
    }
}

/// One measurement, in bytes: the disk's free space, its size, and how much of it the engine uses.
#[derive(Debug, Clone, Copy)]
pub struct DiskMeasurement {
    free: u64,
    pub size: u64,
    engine: DiskUsage,
}

impl DiskMeasurement {
    pub fn measure(engine_dir: &Path, store: Option<&Store>) -> Option<Self> {
        let engine = store.map(Store::disk_usage).unwrap_or_default();
        // The engine directory may be on a separate disk, so measure it directly. If it does not exist yet,
        // measure its parent.
        let (free, size) = engine_dir.ancestors().take(2).find_map(free_and_total_bytes)?;
        Some(Self { free, size, engine })
    }

    /// Returns the bytes that other members may write before the next measurement. `configured_min_free` is
    /// the `disk_kept_free` setting.
    pub fn peer_budget(self, configured_min_free: Option<u64>) -> u64 {
        if configured_min_free == Some(0) {
            return u64::MAX;
        }
        // `reusable` estimates the unused space inside the engine's files. Count it only while the disk
        // itself has some free space.
        let reusable = if self.free >= PEER_MIN_FREE_BYTES { self.engine.reusable } else { 0 };
        let required_free = PEER_MIN_FREE_BYTES + self.engine.headroom.min(HEADROOM_BYTES_MAX) / 2;
        self.free.saturating_add(reusable).saturating_sub(required_free).min(self.free) / WRITE_AMPLIFICATION
    }

    /// Returns `min_free` and the threshold.
    fn limits(self, configured_min_free: Option<u64>) -> (u64, u64) {
        let (min_free, headroom) = match configured_min_free {
            Some(min_free) => (min_free, self.engine.headroom.min(HEADROOM_BYTES_MAX)),
            None => ((self.size / MIN_FREE_DIVISOR).min(DEFAULT_MIN_FREE_CAP_BYTES), self.engine.headroom),
        };
        (min_free, min_free.saturating_add(headroom))
    }

    /// Returns the space that the history may add, which is negative if it must release some.
    pub fn spare_bytes(self, configured_min_free: Option<u64>) -> i64 {
        let (min_free, threshold) = self.limits(configured_min_free);
        let needed = threshold.saturating_sub(self.engine.reusable).max(min_free);
        let margin = min_free.clamp(HISTORY_MARGIN_BYTES, DEFAULT_MIN_FREE_CAP_BYTES);
        i64::try_from(self.free).unwrap_or(i64::MAX).saturating_sub_unsigned(needed.saturating_add(margin))
    }

    /// Returns the space that hints may take. The measurement must count the present hints as free space.
    pub fn hint_budget(self, configured_min_free: Option<u64>) -> u64 {
        u64::try_from(self.spare_bytes(configured_min_free)).unwrap_or(0) / HINT_SHARE_DIVISOR
    }

    /// Returns what the measurement would be if the engine needed only half of its headroom.
    pub fn with_half_headroom(self) -> Self {
        Self { engine: DiskUsage { headroom: self.engine.headroom / 2, ..self.engine }, ..self }
    }

    /// Returns what the measurement would be with `bytes` more free space.
    pub fn after_freeing(self, bytes: u64) -> Self {
        Self { free: self.free.saturating_add(bytes), ..self }
    }
}

impl DiskSpace {
    /// Waits until the next measurement is due.
    pub async fn wait_for_measurement(&self) {
        self.is_idle.store(true, Ordering::SeqCst);
        let is_idle = !self.has_store_changed.swap(false, Ordering::SeqCst) && !self.is_low();
        self.is_idle.fetch_and(is_idle, Ordering::SeqCst);
        let interval = if is_idle { IDLE_MEASURE_INTERVAL } else { MEASURE_INTERVAL };
        let _ = tokio::time::timeout(interval, self.measurement_request.notified()).await;
    }

    pub fn record_store_change(&self) {
        self.has_store_changed.store(true, Ordering::SeqCst);
        if self.is_idle.swap(false, Ordering::SeqCst) {
            self.measurement_request.notify_one();
        }
    }

    /// Returns whether the node refuses new values.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// A follower has no client writes to measure for. Its space is low while it leaves out values of its upstream.
    pub fn set_low(&self, is_low: bool) {
        self.is_low.store(is_low, Ordering::Relaxed);
    }

    /// Returns whether space is low, or a write has exceeded the budget since the last call.
    pub fn take_shortage(&self) -> bool {
        self.was_over_budget.swap(false, Ordering::Relaxed) || self.is_low()
    }

    /// Returns an error if the disk is too full for clients to write values.
    pub fn check_free_space(&self) -> Result<(), ServiceError> {
        if self.is_low.load(Ordering::Relaxed) { Err(self.disk_full_error()) } else { Ok(()) }
    }

    /// Charges a client write of `bytes` to the budget, or returns an error if it does not fit.
    pub fn admit_write(&self, bytes: usize) -> Result<(), ServiceError> {
        self.check_free_space()?;
        let cost = (bytes as u64).saturating_add(RECORD_OVERHEAD_BYTES).saturating_mul(WRITE_AMPLIFICATION);
        let budget = self.client_budget.load(Ordering::Relaxed);
        let spend = |spent: u64| spent.checked_add(cost).filter(|spent| *spent <= budget);
        let Ok(spent_before) = self.spent.try_update(Ordering::Relaxed, Ordering::Relaxed, spend) else {
            self.was_over_budget.store(true, Ordering::Relaxed);
            return Err(self.disk_full_error());
        };
        if spent_before + cost > budget / 2 {
            self.measurement_request.notify_one();
        }
        Ok(())
    }

    /// Builds the error for a rejected write. Its `reserved_bytes` is the threshold.
    fn disk_full_error(&self) -> ServiceError {
        let (free_bytes, reserved_bytes) =
            (self.free.load(Ordering::Relaxed), self.threshold.load(Ordering::Relaxed));
        ServiceError::DiskNearlyFull { free_bytes, reserved_bytes }
    }

    /// Applies a measurement and returns true if `is_low` changed. `configured_min_free` is the
    /// `disk_kept_free` setting.
    pub fn apply_measurement(
        &self,
        measurement @ DiskMeasurement { free, engine, .. }: DiskMeasurement,
        configured_min_free: Option<u64>,
    ) -> bool {
        if configured_min_free == Some(0) {
            return false;
        }
        let (min_free, threshold) = measurement.limits(configured_min_free);
        // `reusable`, the unused space inside the engine's files, is only an estimate. Count it only while at
        // least a quarter of `min_free` is really free.
        let usable = if free >= min_free / 4 { free.saturating_add(engine.reusable) } else { free };
        let was_low = self.is_low.load(Ordering::Relaxed);
        let is_low =
            usable < threshold.saturating_add(if was_low { min_free / HYSTERESIS_DIVISOR } else { 0 });
        // The budget lets clients write until the usable space is `min_free / 2` below the threshold. With
        // this margin, a measurement normally sets `is_low` before the budget runs out. Only very large or
        // very fast writes exceed the budget.
        let budget = usable.saturating_sub(threshold).saturating_add(min_free / 2).min(free);
        self.free.store(free, Ordering::Relaxed);
        self.threshold.store(threshold, Ordering::Relaxed);
        self.client_budget.store(budget, Ordering::Relaxed);
        self.spent.store(0, Ordering::Relaxed);
        self.is_low.store(is_low, Ordering::Relaxed);
        is_low != was_low
    }
}

pub fn log_low_space_transition(space: &DiskSpace) {
    let (free, threshold) = (space.free.load(Ordering::Relaxed), space.threshold.load(Ordering::Relaxed));
    if space.check_free_space().is_ok() {
        tracing::info!(free, threshold, "the disk has free space again");
    } else {
        tracing::error!(
            free,
            threshold,
            "the disk is nearly full: client writes are refused, deletes and repair continue; delete keys, free space, or lower disk_kept_free"
        );
    }
}

/// Returns the free and total bytes of the file system that contains `directory`, or `None` if they cannot be
/// read.
pub fn free_and_total_bytes(directory: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(directory).ok()?;
    Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(free: u64, size: u64, headroom: u64, reusable: u64) -> DiskMeasurement {
        DiskMeasurement { free, size, engine: DiskUsage { stored: 0, headroom, reusable } }
    }

    #[test]
    fn low_space_state_has_hysteresis() {
        let space = DiskSpace::default();
        for (free, expect_change, accepts_writes) in [
            (1_500, false, true),
            (1_499, true, false),
            (1_500, false, false),
            (1_599, false, false),
            (1_600, true, true),
        ] {
            let changed = space.apply_measurement(disk(free, 0, 500, 0), Some(1_000));
            assert_eq!(
                (changed, space.check_free_space().is_ok()),
                (expect_change, accepts_writes),
                "{free}"
            );
        }
        let full = Err(ServiceError::DiskNearlyFull { free_bytes: 7, reserved_bytes: 9 });
        assert_eq!(
            (space.apply_measurement(disk(7, 0, 1, 0), Some(8)), space.check_free_space()),
            (true, full)
        );
    }

    #[test]
    fn threshold_is_setting_plus_engine_headroom() {
        let threshold = |size, headroom, configured_min_free| {
            let space = DiskSpace::default();
            space.apply_measurement(disk(0, size, headroom, 0), configured_min_free);
            space.threshold.load(Ordering::Relaxed)
        };
        assert_eq!(threshold(40 << 20, 7, None), (2 << 20) + 7);
        assert_eq!(threshold(1 << 40, 100 << 30, None), (256 << 20) + (100 << 30));
        assert_eq!(threshold(1 << 40, 100 << 30, Some(5)), 5 + (4 << 30));
        assert_eq!(threshold(1 << 40, 100 << 30, Some(0)), 0);
    }

    #[test]
    fn reusable_space_counts_unless_the_disk_is_almost_full() {
        for (free, accepts_writes) in [(250, true), (249, false)] {
            let space = DiskSpace::default();
            space.apply_measurement(disk(free, 0, 0, 5_000), Some(1_000));
            assert_eq!(space.check_free_space().is_ok(), accepts_writes, "{free}");
        }
    }

    #[test]
    fn hints_get_a_quarter_of_the_space_above_the_threshold_and_its_margin() {
        let budget_mib =
            |free_mib: u64| disk(free_mib << 20, 1 << 40, 10 << 20, 0).hint_budget(Some(20 << 20)) >> 20;
        assert_eq!([0, 30, 50, 90].map(budget_mib), [0, 0, 0, 10]);
    }

    #[test]
    fn budget_limits_writes_between_measurements() {
        let (space, measurement) = (DiskSpace::default(), disk(30 << 20, 400 << 20, 0, 0));
        space.apply_measurement(measurement, None);
        assert!(space.admit_write(16 << 20).is_err(), "one large value");
        assert_eq!((0..100).filter(|_| space.admit_write(1 << 20).is_ok()).count(), 4);
        space.apply_measurement(measurement, None);
        assert!(space.admit_write(1 << 20).is_ok());
    }
}
