//! Clocks: what a machine takes for the time, and the hybrid clock of the node on it with its reservation on disk.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use gossip::clock::{Clock, ExpiryClock, ExpiryTime, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::Hlc;

use crate::disk::SmallFiles;

/// The true time at the beginning of every run, milliseconds since 1970.
const START_MS: i64 = 1_700_000_000_000;

/// A machine's clock: off by something, too fast or too slow.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WallClock {
    offset_ms: i64,
    drift_ppm: i64,
    /// Since when it drifts so.
    drift_since: Duration,
}

impl WallClock {
    /// What it shows, milliseconds since 1970.
    pub(crate) fn unix_ms(&self, now: Duration) -> u64 {
        let reading = START_MS + to_millis(now) + self.offset_at(now);
        u64::try_from(reading).unwrap_or(0)
    }

    fn offset_at(&self, now: Duration) -> i64 {
        self.offset_ms + to_millis(now.saturating_sub(self.drift_since)) * self.drift_ppm / 1_000_000
    }

    /// Sets it by so much, forwards or back.
    pub(crate) fn jump(&mut self, delta_ms: i64) {
        self.offset_ms += delta_ms;
    }

    /// From now on it gains (or loses) so many millionths.
    pub(crate) fn set_drift(&mut self, now: Duration, ppm: i64) {
        *self = Self { offset_ms: self.offset_at(now), drift_ppm: ppm, drift_since: now };
    }
}

fn to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The hybrid clock of a running node: shared by its core and by the coordinators of its clients' writes.
#[derive(Debug)]
pub(crate) struct NodeClock {
    clock: RefCell<Clock>,
    expiry: RefCell<ExpiryClock>,
    files: Rc<RefCell<SmallFiles>>,
}

impl NodeClock {
    /// The clock of a node that starts: above the reservation that it finds.
    pub(crate) fn start(files: Rc<RefCell<SmallFiles>>) -> Self {
        let reservation = files.borrow().clock_reservation;
        Self { clock: RefCell::new(Clock::new(reservation)), expiry: RefCell::default(), files }
    }

    /// Puts a reservation on disk; says whether the disk took it.
    pub(crate) fn reserve(&self, at_least: Hlc, wall_ms: u64) -> bool {
        let mut clock = self.clock.borrow_mut();
        let reserved_until = clock.next_reservation(wall_ms).unwrap_or(at_least).max(at_least);
        let mut files = self.files.borrow_mut();
        if files.is_full {
            return false;
        }
        files.clock_reservation = reserved_until;
        clock.confirm_reservation(reserved_until);
        true
    }

    /// The timestamp that would come next, without taking it.
    pub(crate) fn peek_next(&self, wall_ms: u64) -> Option<Hlc> {
        let mut clock = self.clock.borrow().clone();
        clock.confirm_reservation(Hlc::MAX);
        clock.tick(wall_ms).ok()
    }
}

impl TimeSource for NodeClock {
    fn tick(&self, wall_ms: u64) -> Option<Hlc> {
        loop {
            match self.stamp(Hlc::ZERO, wall_ms) {
                Ok(stamp) => return Some(stamp),
                Err(needed) => self.reserve(needed.at_least, wall_ms).then_some(())?,
            }
        }
    }

    fn stamp(&self, observed: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        let mut clock = self.clock.borrow_mut();
        clock.observe(observed, wall_ms);
        clock.tick(wall_ms)
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        self.clock.borrow_mut().observe(remote, wall_ms)
    }

    fn start_above(&self, at: Hlc) {
        self.clock.borrow_mut().start_above(at);
    }

    fn expiry_time(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime {
        self.expiry.borrow_mut().time_at(horizon, now, rules)
    }
}
