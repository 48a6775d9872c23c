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

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use service::ServiceError;
use storage::{CompactionScheduler, DiskState, DiskUsage, Reserve, Store};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::files::NodeFiles;
use crate::driver::state::NodeState;
use crate::driver::telemetry::metrics;
use crate::settings::Settings;

/// How often the disk is measured. The next measurement comes early if clients spend half of
/// `DiskSpace::client_budget`.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);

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
    measurement_request: Notify,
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
            measurement_request: Notify::new(),
        }
    }
}

/// One measurement, in bytes: the disk's free space, its size, and how much of it the engine uses.
#[derive(Debug, Clone, Copy)]
struct DiskMeasurement {
    free: u64,
    size: u64,
    engine: DiskUsage,
}

impl DiskMeasurement {
    fn measure(engine_dir: &Path, store: Option<&Store>) -> Option<Self> {
        let engine = store.map(Store::disk_usage).unwrap_or_default();
        // The engine directory may be on a separate disk, so measure it directly. If it does not exist yet,
        // measure its parent.
        let (free, size) = engine_dir.ancestors().take(2).find_map(metrics::free_and_total_bytes)?;
        Some(Self { free, size, engine })
    }

    /// Returns the bytes that other members may write before the next measurement. `configured_min_free` is
    /// the `disk_kept_free` setting.
    fn peer_budget(self, configured_min_free: Option<u64>) -> u64 {
        if configured_min_free == Some(0) {
            return u64::MAX;
        }
        // `reusable` estimates the unused space inside the engine's files. Count it only while the disk
        // itself has some free space.
        let reusable = if self.free >= PEER_MIN_FREE_BYTES { self.engine.reusable } else { 0 };
        let required_free = PEER_MIN_FREE_BYTES + self.engine.headroom.min(HEADROOM_BYTES_MAX) / 2;
        self.free.saturating_add(reusable).saturating_sub(required_free).min(self.free) / WRITE_AMPLIFICATION
    }
}

/// Sets the initial limit on writes from other members for a newly opened store. [`spawn_monitor`] then keeps
/// it up to date.
pub fn init_peer_budget(store: &Store, engine_dir: &Path, configured_min_free: Option<u64>) {
    if let Some(measurement) = DiskMeasurement::measure(engine_dir, Some(store)) {
        store.set_peer_budget(measurement.peer_budget(configured_min_free));
    }
}

/// Returns the limit that [`init_peer_budget`] would set if the disk had `freed_bytes` more free space.
pub fn peer_budget_after_freeing(
    store: Option<&Store>,
    engine_dir: &Path,
    configured_min_free: Option<u64>,
    freed_bytes: u64,
) -> u64 {
    DiskMeasurement::measure(engine_dir, store).map_or(u64::MAX, |measured| {
        DiskMeasurement { free: measured.free.saturating_add(freed_bytes), ..measured }
            .peer_budget(configured_min_free)
    })
}

/// Returns whether a store in `engine_dir` could be opened again after a failed write. This may block on the disk.
pub fn has_room(files: &NodeFiles, engine_dir: &Path) -> bool {
    peer_budget_after_freeing(None, engine_dir, None, 0) >= ROOM_BYTES_MIN
        && files.dir().check_writable().is_ok()
}

impl DiskSpace {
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
        let Ok(spent_before) = self.spent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend) else {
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
    fn apply_measurement(
        &self,
        DiskMeasurement { free, size, engine }: DiskMeasurement,
        configured_min_free: Option<u64>,
    ) -> bool {
        let (min_free, headroom) = match configured_min_free {
            Some(0) => return false,
            Some(min_free) => (min_free, engine.headroom.min(HEADROOM_BYTES_MAX)),
            None => ((size / MIN_FREE_DIVISOR).min(DEFAULT_MIN_FREE_CAP_BYTES), engine.headroom),
        };
        let threshold = min_free.saturating_add(headroom);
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

/// Spawns a task that measures the disk until `stop` is cancelled, and a thread that runs compaction.
///
/// Call this before opening the store. If the disk is full, this function frees space by releasing the
/// *reserve*, a file that is preallocated for emergencies.
pub fn spawn_monitor(
    node_state: &Arc<NodeState>,
    settings: &Settings,
    files: &NodeFiles,
    stop: CancellationToken,
) {
    let configured_min_free = settings.disk_kept_free;
    let reserve = (configured_min_free != Some(0)).then(|| files.open_reserve());
    let display_engine_dir = settings.data_dir.join("engine");
    let monitor = Arc::new(DiskMonitor {
        node_state: Arc::clone(node_state),
        engine_dir: files.engine_dir(),
        display_engine_dir,
        reserve,
        configured_min_free,
    });
    let (measured_tx, measured_rx) = sync_channel(1);
    let weak_node_state = Arc::downgrade(node_state);
    if let Err(error) = std::thread::Builder::new()
        .name("reclaim".into())
        .spawn(move || run_compaction_loop(&weak_node_state, &measured_rx))
    {
        tracing::error!(%error, "cannot start the compaction thread: the space of deleted values will not be reclaimed");
    }
    tokio::spawn(async move {
        let space = &monitor.node_state.disk_space;
        loop {
            // Each measurement is awaited, so a hung disk ties up only one blocking thread.
            let task_monitor = Arc::clone(&monitor);
            if let Ok(Some(measurement)) = tokio::task::spawn_blocking(move || task_monitor.measure()).await {
                if space.apply_measurement(measurement, configured_min_free) {
                    log_low_space_transition(space);
                }
                // A full channel means that the compaction thread is busy. It will read the latest state when
                // it finishes.
                let _ = measured_tx.try_send(());
            }
            let next_measurement =
                tokio::time::timeout(MEASURE_INTERVAL, space.measurement_request.notified());
            if stop.run_until_cancelled(next_measurement).await.is_none() {
                return;
            }
        }
    });
}

/// The part of disk monitoring that may block on the disk.
struct DiskMonitor {
    node_state: Arc<NodeState>,
    engine_dir: PathBuf,
    /// The path of the engine directory as the user configured it, for use in messages.
    display_engine_dir: PathBuf,
    reserve: Option<Arc<Reserve>>,
    configured_min_free: Option<u64>,
}

impl DiskMonitor {
    fn measure(&self) -> Option<DiskMeasurement> {
        // Also refresh the list of damaged engine directories that were moved aside, since that needs the
        // disk too.
        self.node_state.set_damaged_engine_dirs(storage::list_damaged_dirs(&self.display_engine_dir));
        let store = self.node_state.member().map(|member| Arc::clone(&member.replica.store));
        if let (Some(store), Some(reserve)) = (&store, &self.reserve) {
            store.set_reserve(Arc::clone(reserve));
            reserve.release_or_refill();
        }
        let measurement = DiskMeasurement::measure(&self.engine_dir, store.as_deref())?;
        if let Some(store) = store {
            store.set_peer_budget(measurement.peer_budget(self.configured_min_free));
        }
        Some(measurement)
    }
}

/// Runs one step of the engine's background work after each measurement.
fn run_compaction_loop(node_state: &Weak<NodeState>, measurements: &Receiver<()>) {
    let mut current_scheduler = None;
    for () in measurements {
        let Some(node_state) = node_state.upgrade() else { return };
        let Some((incarnation, store)) =
            node_state.member().map(|member| (member.incarnation, Arc::clone(&member.replica.store)))
        else {
            continue;
        };
        // The node opens a new store each time it starts as a member (a new incarnation). Each store needs
        // its own scheduler.
        current_scheduler.take_if(|(previous, _)| *previous != incarnation);
        let (_, scheduler) =
            current_scheduler.get_or_insert_with(|| (incarnation, CompactionScheduler::new(&store)));
        let space = &node_state.disk_space;
        let is_low =
            space.was_over_budget.swap(false, Ordering::Relaxed) || space.check_free_space().is_err();
        let disk = DiskState { free: space.free.load(Ordering::Relaxed), is_low };
        let bytes_before = store.disk_usage().stored;
        // Errors are ignored here, because the store reports its own failures.
        if let Ok(true) = scheduler.step(&store, disk) {
            tracing::info!(
                bytes_before = bytes_before,
                bytes = store.disk_usage().stored,
                "the store was compacted"
            );
            space.measurement_request.notify_one();
        }
    }
}

fn log_low_space_transition(space: &DiskSpace) {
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
    fn budget_limits_writes_between_measurements() {
        let (space, measurement) = (DiskSpace::default(), disk(30 << 20, 400 << 20, 0, 0));
        space.apply_measurement(measurement, None);
        assert!(space.admit_write(16 << 20).is_err(), "one large value");
        assert_eq!((0..100).filter(|_| space.admit_write(1 << 20).is_ok()).count(), 4);
        space.apply_measurement(measurement, None);
        assert!(space.admit_write(1 << 20).is_ok());
    }
}
