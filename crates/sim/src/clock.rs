//! Simulated clocks: a host's wall clock, and a node's hybrid logical clock.
//!
//! The hybrid logical clock persists an upper bound, called its *reservation*, and issues timestamps only up
//! to that bound. A restarted node starts above the reservation, so it never reuses a timestamp.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use gossip::clock::{Clock, ExpiryClock, ExpiryClockReading, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::Hlc;

use crate::disk::StateFiles;

/// The true time at the start of every run, in milliseconds since the Unix epoch.
const START_MS: i64 = 1_700_000_000_000;

/// A host's wall clock, which can have an offset from the true time and can drift.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WallClock {
    offset_ms: i64,
    drift_ppm: i64,
    /// The simulated time at which `drift_ppm` was last set.
    drift_since: Duration,
}

impl WallClock {
    /// Returns the clock's reading in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self, now: Duration) -> u64 {
        let reading = START_MS + to_millis(now) + self.offset_at(now);
        u64::try_from(reading).unwrap_or(0)
    }

    fn offset_at(&self, now: Duration) -> i64 {
        self.offset_ms + to_millis(now.saturating_sub(self.drift_since)) * self.drift_ppm / 1_000_000
    }

    /// Steps the clock forwards or backwards.
    pub(crate) fn jump(&mut self, delta_ms: i64) {
        self.offset_ms += delta_ms;
    }

    /// Makes the clock gain (or lose) `ppm` parts per million from `now` on.
    pub(crate) fn set_drift(&mut self, now: Duration, ppm: i64) {
        *self = Self { offset_ms: self.offset_at(now), drift_ppm: ppm, drift_since: now };
    }
}

fn to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The hybrid logical clock of a running node, shared by its protocol core and its write coordinators.
#[derive(Debug)]
pub(crate) struct NodeClock {
    clock: RefCell<Clock>,
    /// The clock against which values with a time to live expire. It follows the wall clock, unless the wall
    /// clock is well behind the *horizon*, the time up to which the cluster removes expired values.
    expiry_clock: RefCell<ExpiryClock>,
    files: Rc<RefCell<StateFiles>>,
}

impl NodeClock {
    /// Creates a clock that starts above the reservation on the disk.
    pub(crate) fn start(files: Rc<RefCell<StateFiles>>) -> Self {
        let reservation = files.borrow().clock_reservation;
        Self { clock: RefCell::new(Clock::new(reservation)), expiry_clock: RefCell::default(), files }
    }

    /// Persists a new reservation that covers `min_reservation`. Returns `false` if the disk is full.
    pub(crate) fn reserve(&self, min_reservation: Hlc, wall_ms: u64) -> bool {
        let mut clock = self.clock.borrow_mut();
        let reserved_until = clock.next_reservation(wall_ms).unwrap_or(min_reservation).max(min_reservation);
        let mut files = self.files.borrow_mut();
        if files.is_full {
            return false;
        }
        files.clock_reservation = reserved_until;
        clock.confirm_reservation(reserved_until);
        true
    }

    /// Returns the next timestamp without advancing the clock.
    pub(crate) fn peek_next(&self, wall_ms: u64) -> Option<Hlc> {
        let mut clock = self.clock.borrow().clone();
        // Lift the bound on this copy, so that the tick cannot fail for lack of a reservation.
        clock.confirm_reservation(Hlc::MAX);
        clock.tick(wall_ms).ok()
    }
}

impl TimeSource for NodeClock {
    fn tick(&self, wall_ms: u64) -> Option<Hlc> {
        loop {
            match self.tick_after(Hlc::ZERO, wall_ms) {
                Ok(stamp) => return Some(stamp),
                Err(required) => self.reserve(required.min_reservation, wall_ms).then_some(())?,
            }
        }
    }

    fn tick_after(&self, observed: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        let mut clock = self.clock.borrow_mut();
        clock.observe(observed, wall_ms);
        clock.tick(wall_ms)
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        self.clock.borrow_mut().observe(remote, wall_ms)
    }

    fn advance_past(&self, at: Hlc) {
        self.clock.borrow_mut().advance_past(at);
    }

    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        self.expiry_clock.borrow_mut().time_at(horizon, now, rules)
    }
}
