//! Detects a hung disk: an operation that neither returns nor fails, for example on a disconnected network
//! volume.
//!
//! The node cannot cancel such an operation. It rejects writes and reports that it is not ready until the
//! operation returns.
//!
//! The watchdog has its own thread, because a hung operation may block a worker of the runtime. Tokio's other
//! workers can then stay parked while nobody polls the sockets and timers (tokio-rs/tokio#4730). The thread
//! therefore also wakes a worker at short intervals while a client's operation is running.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use command::exit::FatalError;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval after a check that has found no operation running.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a worker is woken while operations of clients are running.
const WAKE_INTERVAL: Duration = Duration::from_millis(50);
/// A follower shares its machine with an application, and wakes up less often.
const FOLLOWER_WAKE_INTERVAL: Duration = Duration::from_millis(250);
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

/// Tracks the store operations of clients. They overlap, so one can hang while others finish.
///
/// Each operation is counted in the *epoch* in which it started. A check starts a new epoch only once the previous
/// one has no operations left, so the epoch stays the same while an operation hangs.
#[derive(Debug, Default)]
pub struct ClientOperations {
    epoch: AtomicU64,
    /// The running operations of the even and the odd epochs.
    running: [AtomicUsize; 2],
    /// Whether an operation has started since the watchdog last looked. If none has, it sleeps until its next check.
    has_activity: AtomicBool,
    watchdog_thread: OnceLock<Thread>,
}

/// Ends an operation when it is dropped, so that a panic does not look like a hang.
struct RunningOperation<'a>(&'a AtomicUsize);

impl Drop for RunningOperation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ClientOperations {
    /// Runs an operation that may block on the disk.
    pub fn track<T>(&self, operation: impl FnOnce() -> T) -> T {
        let running = RunningOperation(self.running_in(self.epoch.load(Ordering::Relaxed)));
        running.0.fetch_add(1, Ordering::SeqCst);
        if !self.has_activity.load(Ordering::SeqCst) {
            self.has_activity.store(true, Ordering::SeqCst);
            self.watchdog_thread.get().map(Thread::unpark);
        }
        operation()
    }

    fn running_in(&self, epoch: u64) -> &AtomicUsize {
        let [even, odd] = &self.running;
        if epoch.is_multiple_of(2) { even } else { odd }
    }

    fn is_any_running(&self) -> bool {
        self.running.iter().any(|count| count.load(Ordering::SeqCst) > 0)
    }

    /// Returns the epoch if an operation of the previous one is still running. Otherwise starts a new epoch.
    fn running_id(&self) -> Option<u64> {
        let epoch = self.epoch.load(Ordering::Relaxed);
        if self.running_in(epoch + 1).load(Ordering::SeqCst) > 0 {
            return Some(epoch);
        }
        self.epoch.store(epoch + 1, Ordering::Relaxed);
        None
    }

    /// Sleeps until `deadline`, and keeps the runtime polling its sockets in the meantime.
    fn wake_runtime_until(&self, deadline: Instant, wake_interval: Duration, runtime: &Handle) {
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            if !self.has_activity.swap(false, Ordering::SeqCst) && !self.is_any_running() {
                thread::park_timeout(remaining);
                continue;
            }
            thread::sleep(wake_interval);
            if self.is_any_running() {
                // A parked worker runs this task, and then takes over the polling.
                runtime.spawn(async {});
            }
        }
    }
}

/// Monitors the node's disk operations for hangs.
#[derive(Debug, Default)]
pub struct Watchdog {
    trackers: [OperationTracker; DiskOperation::ALL.len()],
    pub client_operations: Arc<ClientOperations>,
    /// A description of the hung operation, or `None` while the disk is responsive.
    hang_reason: watch::Sender<Option<String>>,
}

/// For each kind of operation: the running operation's ID at the last check, and the number of consecutive
/// checks in which that ID has not changed. The last element is for the operations of clients.
type Observations = [(Option<u64>, u32); DiskOperation::ALL.len() + 1];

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

    /// Starts a thread that checks for hangs until the returned guard is dropped. `data_dir` is used only in
    /// messages.
    ///
    /// # Panics
    /// Panics if called outside a runtime.
    pub fn start(self: &Arc<Self>, data_dir: &Path, is_follower: bool) -> Result<DropGuard, FatalError> {
        let wake_interval = if is_follower { FOLLOWER_WAKE_INTERVAL } else { WAKE_INTERVAL };
        let (watchdog, stop, runtime) = (Arc::clone(self), CancellationToken::new(), Handle::current());
        let (data_dir, guard) = (settings::values::absolute_path(data_dir), stop.clone().drop_guard());
        thread::Builder::new()
            .name("watchdog".into())
            .spawn(move || watchdog.run(&data_dir, wake_interval, &runtime, &stop))
            .map_err(|error| FatalError::Failed(format!("cannot start the watchdog thread: {error}")))?;
        Ok(guard)
    }

    fn run(&self, data_dir: &Path, wake_interval: Duration, runtime: &Handle, stop: &CancellationToken) {
        let _ = self.client_operations.watchdog_thread.set(thread::current());
        let (mut observations, mut last_healthy) = (Observations::default(), Instant::now());
        loop {
            let is_idle = observations.iter().all(|(running, _)| running.is_none())
                && !self.client_operations.is_any_running();
            let interval = if is_idle { IDLE_CHECK_INTERVAL } else { CHECK_INTERVAL };
            self.client_operations.wake_runtime_until(Instant::now() + interval, wake_interval, runtime);
            // mimalloc returns freed memory to the system only while the process allocates, so an idle node must ask for that.
            // Waking up is most of what such a node costs, so this has no timer of its own.
            mimalloc::collect(/* force */ false);
            if stop.is_cancelled() {
                return;
            }
            let reason = self.check(&mut observations, data_dir);
            match (self.hang_reason(), &reason) {
                (None, None) => last_healthy = Instant::now(),
                (None, Some(reason)) => tracing::error!("{reason}; this node is not ready in the meantime"),
                (Some(_), None) => {
                    tracing::info!(
                        refused_s = last_healthy.elapsed().as_secs(),
                        "the disk is responsive again"
                    );
                }
                (Some(_), Some(_)) => {}
            }
            self.hang_reason.send_if_modified(|current| std::mem::replace(current, reason.clone()) != reason);
        }
    }

    fn check(&self, observations: &mut Observations, data_dir: &Path) -> Option<String> {
        let running_ids = self
            .trackers
            .iter()
            .map(OperationTracker::running_id)
            .chain([self.client_operations.running_id()]);
        for (running, (previous_id, unchanged_checks)) in running_ids.zip(observations.iter_mut()) {
            *unchanged_checks = if running.is_some() && running == *previous_id {
                unchanged_checks.saturating_add(1)
            } else {
                0
            };
            *previous_id = running;
        }
        let descriptions = DiskOperation::ALL.map(DiskOperation::description);
        let (description, _) = descriptions
            .into_iter()
            .chain(["a read or write for a client"])
            .zip(observations)
            .find(|(_, (_, unchanged_checks))| *unchanged_checks >= HANG_THRESHOLD_CHECKS)?;
        let (path, seconds) = (data_dir.display(), (CHECK_INTERVAL * HANG_THRESHOLD_CHECKS).as_secs());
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

    #[test]
    fn detects_a_hung_read_while_other_reads_finish() {
        let (watchdog, mut observations) = (Watchdog::default(), Observations::default());
        let reads = &watchdog.client_operations;
        let mut check_during_a_read =
            || reads.track(|| watchdog.check(&mut observations, Path::new("/data")));
        assert!((0..3 * HANG_THRESHOLD_CHECKS).all(|_| check_during_a_read().is_none()));
        let reason = reads.track(|| (0..HANG_THRESHOLD_CHECKS + 2).find_map(|_| check_during_a_read()));
        assert!(reason.unwrap().contains("a read or write for a client"));
        assert!((0..2).any(|_| check_during_a_read().is_none()));
    }
}
