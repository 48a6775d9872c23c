//! Detects a disk that hangs: an operation that neither returns nor fails, as on a lost network volume.
//!
//! The node cannot cancel such an operation. It refuses writes and reports that it is not ready until the operation returns.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// An operation hangs once so many checks in a row have seen it. Counting checks ignores time in which the process was suspended.
const CHECKS_MAX: u32 = 10;

/// What the node waits for at its disk.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Flush,
    Reservation,
    Protocol,
    Start,
}

impl Operation {
    const ALL: [Self; 4] = [Self::Flush, Self::Reservation, Self::Protocol, Self::Start];

    fn description(self) -> &'static str {
        match self {
            Self::Flush => "a sync of the store",
            Self::Reservation => "a write of the file clock",
            Self::Protocol => "a read or write for replication",
            Self::Start => "the opening of the data directory",
        }
    }
}

/// Counts the operations of one kind that have begun and ended.
#[derive(Clone, Debug, Default)]
pub struct Tracker(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Tracker {
    pub fn begin(&self) {
        self.0.begun.fetch_add(1, Ordering::SeqCst);
    }

    pub fn end(&self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }

    /// Runs an operation that may block on the disk.
    pub fn track<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.begin();
        let result = operation();
        self.end();
        result
    }

    /// The number of ended operations, if one is running. It stays the same for as long as that one hangs.
    fn running(&self) -> Option<u64> {
        let ended = self.0.ended.load(Ordering::SeqCst);
        (self.0.begun.load(Ordering::SeqCst) > ended).then_some(ended)
    }
}

/// Watches the node's disk operations.
#[derive(Debug, Default)]
pub struct Watchdog {
    trackers: [Tracker; Operation::ALL.len()],
    /// Why the disk counts as hung, while it does.
    hung: watch::Sender<Option<String>>,
}

/// For each kind of operation: the one that the last check saw, and how many checks have seen it since the first.
type Sightings = [(Option<u64>, u32); Operation::ALL.len()];

impl Watchdog {
    /// The tracker for operations of this kind.
    pub fn operation(&self, operation: Operation) -> Tracker {
        self.trackers.get(operation as usize).cloned().unwrap_or_default()
    }

    /// Names the disk and the operation while the disk hangs.
    pub fn hung(&self) -> Option<String> {
        self.hung.borrow().clone()
    }

    /// Waits until the disk hangs, and returns the reason.
    pub async fn until_hung(&self) -> String {
        let mut hung = self.hung.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        hung.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    /// Checks the operations on the disk of `data_dir` until the result is dropped.
    pub fn start(self: &Arc<Self>, data_dir: &Path) -> DropGuard {
        let (watchdog, stop) = (Arc::clone(self), CancellationToken::new());
        let data_dir = crate::settings::values::whole(data_dir);
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            let (mut sightings, mut last_healthy) = (Sightings::default(), Instant::now());
            loop {
                tokio::time::sleep(CHECK_EVERY).await;
                let reason = watchdog.check(&mut sightings, &data_dir);
                match (watchdog.hung(), &reason) {
                    (None, None) => last_healthy = Instant::now(),
                    (None, Some(reason)) => tracing::error!("{reason}; writes are refused until it returns"),
                    (Some(_), None) => {
                        tracing::info!(
                            refused_s = last_healthy.elapsed().as_secs(),
                            "the disk responds again; writes are accepted"
                        );
                    }
                    (Some(_), Some(_)) => {}
                }
                watchdog.hung.send_if_modified(|hung| std::mem::replace(hung, reason.clone()) != reason);
            }
        }));
        stop.drop_guard()
    }

    fn check(&self, sightings: &mut Sightings, data_dir: &Path) -> Option<String> {
        for (tracker, (seen, checks)) in self.trackers.iter().zip(sightings.iter_mut()) {
            let running = tracker.running();
            *checks = if running.is_some() && running == *seen { checks.saturating_add(1) } else { 0 };
            *seen = running;
        }
        let (operation, _) =
            Operation::ALL.iter().zip(sightings).find(|(_, (_, checks))| *checks >= CHECKS_MAX)?;
        let (path, what, seconds) =
            (data_dir.display(), operation.description(), (CHECK_EVERY * CHECKS_MAX).as_secs());
        Some(format!("the disk of {path} hangs: {what} has not returned for more than {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_operation_hangs_and_many_short_ones_do_not() {
        let (watchdog, mut sightings) = (Watchdog::default(), Sightings::default());
        let mut check = || watchdog.check(&mut sightings, Path::new("/data"));
        let flushes = watchdog.operation(Operation::Flush);
        for _ in 0..3 * CHECKS_MAX {
            assert_eq!(flushes.track(&mut check), None);
        }
        flushes.begin();
        assert!((0..CHECKS_MAX).all(|_| check().is_none()));
        assert!(check().unwrap().starts_with("the disk of /data hangs: a sync of the store"));
        flushes.end();
        assert_eq!(check(), None);
    }
}
