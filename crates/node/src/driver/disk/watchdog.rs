//! Detects a hung disk: an operation that neither returns nor fails, for example on a disconnected network
//! volume.
//!
//! The node cannot cancel such an operation. It rejects writes and reports that it is not ready until the
//! operation returns.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An operation counts as hung once this many consecutive checks have found it still running. Counting checks
/// rather than elapsed time ignores periods in which the process was suspended.
const HANG_THRESHOLD_CHECKS: u32 = 10;

/// The kinds of disk operation that the watchdog monitors.
#[derive(Clone, Copy, Debug)]
pub enum DiskOperation {
    Flush,
    ClockSave,
    ProtocolStep,
    RepairRead,
    RepairWrite,
    DataDirOpen,
}

impl DiskOperation {
    const ALL: [Self; 6] = [
        Self::Flush,
        Self::ClockSave,
        Self::ProtocolStep,
        Self::RepairRead,
        Self::RepairWrite,
        Self::DataDirOpen,
    ];

    fn description(self) -> &'static str {
        match self {
            Self::Flush => "a flush of the store",
            Self::ClockSave => "a write to the clock file",
            Self::ProtocolStep | Self::RepairRead | Self::RepairWrite => "a read or write for replication",
            Self::DataDirOpen => "the opening of the data directory",
        }
    }
}

/// Counts the started and finished operations of one kind.
#[derive(Clone, Debug, Default)]
pub struct OperationTracker(Arc<OperationCounters>);

#[derive(Debug, Default)]
struct OperationCounters {
    started: AtomicU64,
    finished: AtomicU64,
}

impl OperationTracker {
    pub fn start(&self) {
        self.0.started.fetch_add(1, Ordering::SeqCst);
    }

    pub fn finish(&self) {
        self.0.finished.fetch_add(1, Ordering::SeqCst);
    }

    /// Runs an operation that may block on the disk.
    pub fn track<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.start();
        let result = operation();
        self.finish();
        result
    }

    /// Returns an ID for the running operation, or `None` if none is running. The ID is the count of finished
    /// operations, so it stays the same while the operation hangs.
    fn running_id(&self) -> Option<u64> {
        let finished = self.0.finished.load(Ordering::SeqCst);
        (self.0.started.load(Ordering::SeqCst) > finished).then_some(finished)
    }
}

/// Monitors the node's disk operations for hangs.
#[derive(Debug, Default)]
pub struct Watchdog {
    trackers: [OperationTracker; DiskOperation::ALL.len()],
    /// A description of the hung operation, or `None` while the disk is responsive.
    hang_reason: watch::Sender<Option<String>>,
}

/// For each kind of operation: the running operation's ID at the last check, and the number of consecutive
/// checks in which that ID has not changed.
type Observations = [(Option<u64>, u32); DiskOperation::ALL.len()];

impl Watchdog {
    /// Returns the tracker for operations of the given kind.
    pub fn tracker(&self, operation: DiskOperation) -> OperationTracker {
        self.trackers.get(operation as usize).cloned().unwrap_or_default()
    }

    /// Returns a description of the hung operation, or `None` if the disk is responsive.
    pub fn hang_reason(&self) -> Option<String> {
        self.hang_reason.borrow().clone()
    }

    /// Waits until the disk hangs, and returns the reason.
    pub async fn wait_until_hung(&self) -> String {
        let mut receiver = self.hang_reason.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        receiver.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    /// Spawns a task that checks for hangs until the returned guard is dropped. `data_dir` is used only in
    /// messages.
    pub fn start(self: &Arc<Self>, data_dir: &Path) -> DropGuard {
        let (watchdog, stop) = (Arc::clone(self), CancellationToken::new());
        let data_dir = crate::settings::values::absolute_path(data_dir);
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            let (mut observations, mut last_healthy) = (Observations::default(), Instant::now());
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let reason = watchdog.check(&mut observations, &data_dir);
                match (watchdog.hang_reason(), &reason) {
                    (None, None) => last_healthy = Instant::now(),
                    (None, Some(reason)) => tracing::error!("{reason}; writes are refused in the meantime"),
                    (Some(_), None) => {
                        tracing::info!(
                            refused_s = last_healthy.elapsed().as_secs(),
                            "the disk is responsive again; writes are accepted"
                        );
                    }
                    (Some(_), Some(_)) => {}
                }
                watchdog
                    .hang_reason
                    .send_if_modified(|current| std::mem::replace(current, reason.clone()) != reason);
            }
        }));
        stop.drop_guard()
    }

    fn check(&self, observations: &mut Observations, data_dir: &Path) -> Option<String> {
        for (tracker, (previous_id, unchanged_checks)) in self.trackers.iter().zip(observations.iter_mut()) {
            let running = tracker.running_id();
            *unchanged_checks = if running.is_some() && running == *previous_id {
                unchanged_checks.saturating_add(1)
            } else {
                0
            };
            *previous_id = running;
        }
        let (operation, _) = DiskOperation::ALL
            .iter()
            .zip(observations)
            .find(|(_, (_, unchanged_checks))| *unchanged_checks >= HANG_THRESHOLD_CHECKS)?;
        let (path, description, seconds) =
            (data_dir.display(), operation.description(), (CHECK_INTERVAL * HANG_THRESHOLD_CHECKS).as_secs());
        // The runbook quotes this message. It refers to the disk that holds the data directory.
        Some(format!("the disk of {path} hangs: {description} has not returned for more than {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_one_long_operation_but_not_many_short_ones() {
        let (watchdog, mut observations) = (Watchdog::default(), Observations::default());
        let mut check = || watchdog.check(&mut observations, Path::new("/data"));
        let flushes = watchdog.tracker(DiskOperation::Flush);
        for _ in 0..3 * HANG_THRESHOLD_CHECKS {
            assert_eq!(flushes.track(&mut check), None);
        }
        flushes.start();
        assert!((0..HANG_THRESHOLD_CHECKS).all(|_| check().is_none()));
        assert!(check().unwrap().starts_with("the disk of /data hangs: a flush of the store"));
        flushes.finish();
        assert_eq!(check(), None);
    }
}
