//! The node's hybrid logical clock: shared by the coordinators of client writes and the protocol, its
//! reservation kept on disk ahead of use.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gossip::clock::{Clock, ExpiryClock, ExpiryTime, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::Hlc;
use storage::small_file::{self, SmallFileError};
use tokio::time::Instant;

/// The version of the reservation's file.
const FILE_VERSION: u32 = 1;
/// How often the reservation is looked after while the clock is in use.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the log is told of a failure that lasts.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Milliseconds since 1970 by this machine's clock; 0 for a clock before that.
pub fn wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// The protocol's time: an instant that was zero.
#[derive(Clone, Copy, Debug)]
pub struct Timeline {
    origin: Instant,
}

impl Timeline {
    /// Zero is now.
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// This instant.
    pub fn now(&self) -> Now {
        Now { mono: self.origin.elapsed(), wall_ms: wall_ms() }
    }

    /// The instant of a time on the line.
    pub fn to_instant(&self, offset: Duration) -> Instant {
        self.origin + offset
    }
}

/// The clock and the file of its reservation.
#[derive(Debug)]
pub struct SharedClock {
    clock: Mutex<Clock>,
    /// Held while the file is written, so that reservations reach the disk in order.
    file: Mutex<PathBuf>,
    used: AtomicBool,
    /// Looks after the reservation, and sleeps while the clock is not used.
    renewal_thread: OnceLock<Thread>,
    /// Why the last reservation could not be written.
    failure: Mutex<Option<String>>,
}

impl SharedClock {
    /// The clock of the node whose reservation is kept in `file`; all it issues lies above what was ever
    /// reserved there. A file that is missing is a first start.
    ///
    /// # Errors
    /// A file that cannot be read. Nothing is changed.
    pub fn open(file: PathBuf) -> Result<Arc<Self>, SmallFileError> {
        let saved = small_file::load(&file)?;
        let bits =
            saved.and_then(|saved| Some(u64::from_be_bytes(saved.bytes.try_into().ok()?))).unwrap_or(0);
        let clock = Arc::new(Self {
            clock: Mutex::new(Clock::new(Hlc::from_u64(bits))),
            file: Mutex::new(file),
            used: AtomicBool::new(true),
            renewal_thread: OnceLock::new(),
            failure: Mutex::default(),
        });
        let weak = Arc::downgrade(&clock);
        // Without the thread each write would wait for its own reservation: slower, nothing worse.
        let _ = thread::Builder::new().name("clock".into()).spawn(move || run_renewal_loop(&weak));
        Ok(clock)
    }

    /// The first use after a while wakes the thread that renews the reservation.
    fn mark_used(&self) {
        if !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::AcqRel) {
            self.wake_renewal_thread();
        }
    }

    fn wake_renewal_thread(&self) {
        if let Some(renewal_thread) = self.renewal_thread.get() {
            renewal_thread.unpark();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Clock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A new timestamp, above `seen` unless that lies too far ahead of this machine's clock.
    ///
    /// # Errors
    /// No reservation is left: call [`SharedClock::reserve`] and try again.
    pub fn stamp(&self, observed: Hlc) -> Result<Hlc, ReservationRequired> {
        let now = wall_ms();
        self.mark_used();
        let mut clock = self.lock();
        clock.observe(observed, now);
        clock.tick(now)
    }

    /// Puts a reservation on disk that covers at least `at_least`. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The file cannot be written; no timestamp is issued above the former reservation.
    pub fn reserve(&self, at_least: Hlc) -> Result<(), SmallFileError> {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let clock = self.lock();
        if clock.reservation() >= at_least {
            return Ok(());
        }
        let limit = clock.next_reservation(wall_ms()).unwrap_or(at_least).max(at_least);
        drop(clock);
        let saved = small_file::save(&file, FILE_VERSION, &limit.as_u64().to_be_bytes());
        let failure = saved.as_ref().err().map(ToString::to_string);
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
        saved?;
        self.lock().confirm_reservation(limit);
        Ok(())
    }

    /// Why no reservation can be written at the moment, if that is so: then no write is taken. It is tried again.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A new timestamp, once a reservation for it is on disk; none where it cannot be.
    pub fn tick(&self) -> Option<Hlc> {
        loop {
            match self.stamp(Hlc::ZERO) {
                Ok(stamp) => return Some(stamp),
                Err(needed) => self.reserve(needed.at_least).ok()?,
            }
        }
    }

    /// Makes all later timestamps lie above one that an earlier incarnation of this node may have published.
    pub fn start_above(&self, timestamp: Hlc) {
        self.lock().start_above(timestamp);
    }

    fn renew(&self) -> Result<(), SmallFileError> {
        let next_limit = self.lock().next_reservation(wall_ms());
        next_limit.map_or(Ok(()), |limit| self.reserve(limit))
    }
}

/// The clock during one incarnation in one cluster: by what values expire there is of no other one.
#[derive(Debug)]
pub struct IncarnationClock {
    clock: Arc<SharedClock>,
    expiry: Mutex<ExpiryClock>,
}

impl IncarnationClock {
    /// An incarnation begins.
    pub fn new(clock: &Arc<SharedClock>) -> Self {
        Self { clock: Arc::clone(clock), expiry: Mutex::default() }
    }
}

impl Deref for IncarnationClock {
    type Target = SharedClock;

    fn deref(&self) -> &SharedClock {
        &self.clock
    }
}

impl TimeSource for IncarnationClock {
    fn tick(&self, _wall_ms: u64) -> Option<Hlc> {
        self.clock.tick()
    }

    fn stamp(&self, observed: Hlc, _wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        self.clock.stamp(observed)
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        self.lock().observe(remote, wall_ms)
    }

    fn start_above(&self, timestamp: Hlc) {
        self.clock.start_above(timestamp);
    }

    fn expiry_time(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime {
        self.expiry.lock().unwrap_or_else(PoisonError::into_inner).time_at(horizon, now, rules)
    }
}

impl Drop for SharedClock {
    fn drop(&mut self) {
        self.wake_renewal_thread();
    }
}

/// Renews the reservation ahead of use, for as long as the clock lives and is used.
fn run_renewal_loop(clock: &Weak<SharedClock>) {
    if let Some(clock) = clock.upgrade() {
        clock.renewal_thread.get_or_init(thread::current);
    }
    thread::sleep(RENEWAL_INTERVAL);
    let mut last_logged: Option<Instant> = None;
    while let Some(clock) = clock.upgrade() {
        let used = clock.used.swap(false, Ordering::AcqRel) || clock.failure().is_some();
        if used {
            match clock.renew() {
                Err(error) if last_logged.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) => {
                    tracing::error!(%error, "the clock's reservation cannot be written: no write is taken until it can");
                    last_logged = Some(Instant::now());
                }
                Ok(()) if last_logged.take().is_some() => {
                    tracing::info!("the clock's reservation is written again")
                }
                _ => {}
            }
        }
        drop(clock);
        if used {
            thread::sleep(RENEWAL_INTERVAL);
        } else {
            // A use or the clock's end since then has left word: this returns at once.
            thread::park();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keeper sleeps once the clock is not used, and the next use wakes it before the reservation is used up.
    #[test]
    fn renews_reservation_when_used_after_idle_period() {
        let dir = tempfile::tempdir().unwrap();
        let clock = SharedClock::open(dir.path().join("clock")).unwrap();
        let weak = Arc::downgrade(&clock);
        clock.reserve(Hlc::new(wall_ms(), 0)).unwrap();
        let initial_reservation = clock.lock().reservation();
        thread::sleep(3 * RENEWAL_INTERVAL);
        assert!(!clock.used.load(Ordering::Relaxed), "it rests");
        let start = std::time::Instant::now();
        while clock.lock().reservation() <= initial_reservation {
            assert!(start.elapsed() < Duration::from_secs(30), "never renewed");
            let _ = clock.stamp(Hlc::ZERO);
            thread::sleep(Duration::from_millis(20));
        }
        drop(clock);
        // Nothing but the keeper could hold it, for a moment.
        while weak.strong_count() > 0 {
            thread::yield_now();
        }
    }
}
