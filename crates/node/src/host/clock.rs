//! The wall clock, the monotonic clocks, and a member's hybrid logical clock, which client writes and the protocol
//! thread share.
//!
//! The hybrid clock issues timestamps only up to its *reservation*, an upper bound that is saved on disk. A
//! restarted node begins above that bound, so it never reuses a timestamp. A background thread renews the
//! reservation before it runs out.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gossip::clock::{Clock, ExpiryClock, ExpiryClockReading, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::Hlc;
use parking_lot::{Mutex, MutexGuard};
use storage::small_file::{self, SmallFileError};
use tokio::time::Instant;

/// The format version of the reservation file.
const FILE_VERSION: u32 = 1;
/// How often the renewal thread checks whether the reservation needs renewal, while the clock is in use.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between two log lines about a persistent failure.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Returns the wall-clock time in milliseconds since the Unix epoch, or 0 if the system clock is set before
/// the epoch.
pub fn wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Converts between `Instant` and the protocol's monotonic time, which is a `Duration` since a fixed origin.
#[derive(Clone, Copy, Debug)]
pub struct MonotonicClock {
    origin: Instant,
}

impl MonotonicClock {
    /// Creates a clock whose origin is the current instant.
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// Returns the current monotonic and wall-clock time.
    pub fn now(&self) -> Now {
        Now { mono: self.origin.elapsed(), wall_ms: wall_ms() }
    }

    /// Returns the monotonic part of [`Self::now`].
    pub fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Returns the instant that is `offset` after the origin.
    pub fn to_instant(self, offset: Duration) -> Instant {
        self.origin + offset
    }
}

/// A thread-safe hybrid logical clock that saves its reservation in a file.
#[derive(Debug)]
pub struct SharedClock {
    clock: Mutex<Clock>,
    /// The path of the reservation file. The lock is held during a write, so that reservations reach the disk
    /// in order.
    reservation_path: Mutex<PathBuf>,
    /// True if the clock has been used since the renewal thread last checked.
    recently_used: AtomicBool,
    /// The thread that renews the reservation. It is parked while the clock is idle.
    renewal_thread: OnceLock<Thread>,
    /// The error of the last attempt to save a reservation, if that attempt failed.
    last_save_error: Mutex<Option<String>>,
}

impl SharedClock {
    /// Opens the clock whose reservation is stored in `file`. New timestamps are greater than that
    /// reservation. A missing file means that this is the node's first start.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read. The file is left unchanged.
    pub fn open(file: PathBuf) -> Result<Arc<Self>, SmallFileError> {
        let saved = small_file::load(&file)?;
        let reservation_bits =
            saved.and_then(|saved| Some(u64::from_be_bytes(saved.bytes.try_into().ok()?))).unwrap_or(0);
        let clock = Arc::new(Self {
            clock: Mutex::new(Clock::new(Hlc::from_u64(reservation_bits))),
            reservation_path: Mutex::new(file),
            recently_used: AtomicBool::new(true),
            renewal_thread: OnceLock::new(),
            last_save_error: Mutex::default(),
        });
        let weak = Arc::downgrade(&clock);
        // If the thread cannot be spawned, writes save the reservations themselves, which only costs latency.
        let _ = thread::Builder::new().name("clock".into()).spawn(move || run_renewal_loop(&weak));
        Ok(clock)
    }

    /// Marks the clock as used, and wakes the renewal thread if the clock was idle.
    fn mark_used(&self) {
        if !self.recently_used.load(Ordering::Relaxed) && !self.recently_used.swap(true, Ordering::AcqRel) {
            self.wake_renewal_thread();
        }
    }

    fn wake_renewal_thread(&self) {
        if let Some(renewal_thread) = self.renewal_thread.get() {
            renewal_thread.unpark();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Clock> {
        self.clock.lock()
    }

    /// Returns a new timestamp. It is greater than `observed`, unless `observed` is too far ahead of the wall
    /// clock.
    ///
    /// # Errors
    /// Returns an error if the reservation is exhausted. Call [`SharedClock::reserve`] and try again.
    pub fn try_tick_after(&self, observed: Hlc) -> Result<Hlc, ReservationRequired> {
        let now = wall_ms();
        self.mark_used();
        let mut clock = self.lock();
        clock.observe(observed, now);
        clock.tick(now)
    }

    /// Saves a reservation of at least `min_reservation`. This blocks until the reservation is durable.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. The previous reservation then remains the limit.
    pub fn reserve(&self, min_reservation: Hlc) -> Result<(), SmallFileError> {
        let file = self.reservation_path.lock();
        let clock = self.lock();
        if clock.reservation() >= min_reservation {
            return Ok(());
        }
        let new_reservation =
            clock.next_reservation(wall_ms()).unwrap_or(min_reservation).max(min_reservation);
        drop(clock);
        let saved = small_file::save(&file, FILE_VERSION, &new_reservation.as_u64().to_be_bytes());
        let save_error = saved.as_ref().err().map(ToString::to_string);
        *self.last_save_error.lock() = save_error;
        saved?;
        self.lock().confirm_reservation(new_reservation);
        Ok(())
    }

    /// Returns the error if the last attempt to save a reservation failed. Writes are rejected until a retry
    /// succeeds.
    pub fn last_save_error(&self) -> Option<String> {
        self.last_save_error.lock().clone()
    }

    /// Returns a new timestamp, saving a new reservation first if necessary. Returns `None` if that fails.
    pub fn tick(&self) -> Option<Hlc> {
        loop {
            match self.try_tick_after(Hlc::ZERO) {
                Ok(timestamp) => return Some(timestamp),
                Err(needed) => self.reserve(needed.min_reservation).ok()?,
            }
        }
    }

    /// Makes all future timestamps greater than `timestamp`. This is for timestamps that the node may have
    /// sent to peers before it restarted.
    pub fn advance_past(&self, timestamp: Hlc) {
        self.lock().advance_past(timestamp);
    }

    fn renew(&self) -> Result<(), SmallFileError> {
        let next_reservation = self.lock().next_reservation(wall_ms());
        next_reservation.map_or(Ok(()), |reservation| self.reserve(reservation))
    }
}

/// A thread-safe [`ExpiryClock`], which decides when values expire.
#[derive(Debug, Default)]
pub struct SharedExpiryClock(Mutex<ExpiryClock>);

impl SharedExpiryClock {
    pub fn read(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        self.0.lock().time_at(horizon, now, rules)
    }
}

/// The clock of one incarnation (one run of the node as a member). It combines the process-wide `SharedClock`
/// with the incarnation's own expiry clock, which decides when values expire.
#[derive(Debug)]
pub struct IncarnationClock {
    clock: Arc<SharedClock>,
    pub expiry: Arc<SharedExpiryClock>,
}

impl IncarnationClock {
    /// Creates the clock for a new incarnation.
    pub fn new(clock: &Arc<SharedClock>) -> Self {
        Self { clock: Arc::clone(clock), expiry: Arc::default() }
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

    fn tick_after(&self, observed: Hlc, _wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        self.clock.try_tick_after(observed)
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        self.lock().observe(remote, wall_ms)
    }

    fn advance_past(&self, timestamp: Hlc) {
        self.clock.advance_past(timestamp);
    }

    /// Returns the current time for expiry checks. The cluster has already removed the values that expired
    /// before `horizon`.
    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        self.expiry.read(horizon, now, rules)
    }
}

impl Drop for SharedClock {
    fn drop(&mut self) {
        self.wake_renewal_thread();
    }
}

/// Renews the reservation before it runs out, until the clock is dropped. Parks the thread while the clock is
/// idle.
fn run_renewal_loop(clock: &Weak<SharedClock>) {
    if let Some(clock) = clock.upgrade() {
        clock.renewal_thread.get_or_init(thread::current);
    }
    thread::sleep(RENEWAL_INTERVAL);
    let mut last_logged: Option<Instant> = None;
    while let Some(clock) = clock.upgrade() {
        let is_active =
            clock.recently_used.swap(false, Ordering::AcqRel) || clock.last_save_error().is_some();
        if is_active {
            match clock.renew() {
                Err(error) if last_logged.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) => {
                    tracing::error!(%error, "the clock's reservation cannot be written: writes are rejected until a retry succeeds");
                    last_logged = Some(Instant::now());
                }
                Ok(()) if last_logged.take().is_some() => {
                    tracing::info!("the clock's reservation can be written again")
                }
                _ => {}
            }
        }
        drop(clock);
        if is_active {
            thread::sleep(RENEWAL_INTERVAL);
        } else {
            // No wakeup is lost: if the clock was used or dropped since the check, `park` returns
            // immediately.
            thread::park();
        }
    }
}

/// Returns a monotonic time. On Linux, it includes the time for which the machine was suspended,
/// so that a laptop that wakes up does not report old data as fresh.
pub fn time_since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The renewal thread parks while the clock is idle, and the next use wakes it before the reservation is
    /// exhausted.
    #[test]
    fn renews_reservation_when_used_after_idle_period() {
        let dir = tempfile::tempdir().unwrap();
        let clock = SharedClock::open(dir.path().join("clock")).unwrap();
        let weak = Arc::downgrade(&clock);
        clock.reserve(Hlc::new(wall_ms(), 0)).unwrap();
        let initial_reservation = clock.lock().reservation();
        thread::sleep(3 * RENEWAL_INTERVAL);
        assert!(!clock.recently_used.load(Ordering::Relaxed), "the clock should be idle");
        let start = std::time::Instant::now();
        while clock.lock().reservation() <= initial_reservation {
            assert!(start.elapsed() < Duration::from_secs(30), "the reservation was never renewed");
            let _ = clock.try_tick_after(Hlc::ZERO);
            thread::sleep(Duration::from_millis(20));
        }
        drop(clock);
        // Only the renewal thread can still hold a reference, and only briefly.
        while weak.strong_count() > 0 {
            thread::yield_now();
        }
    }
}
