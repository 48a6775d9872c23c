//! The hybrid logical clock of a test node.

use std::cell::RefCell;

use gossip::clock::{Clock, ExpiryClock, ExpiryClockReading, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::Hlc;

/// A clock that confirms its reservations immediately. A real node must first persist each reservation, which
/// is the upper limit for the timestamps that it may issue.
pub struct TestClock(RefCell<Clock>, RefCell<ExpiryClock>);

impl TestClock {
    /// Creates the clock of a node whose persisted reservation is `reserved`.
    pub fn new(reserved: Hlc) -> Self {
        Self(RefCell::new(Clock::new(reserved)), RefCell::default())
    }
}

impl TimeSource for TestClock {
    fn tick(&self, wall_ms: u64) -> Option<Hlc> {
        let mut clock = self.0.borrow_mut();
        if let Some(limit) = clock.next_reservation(wall_ms) {
            clock.confirm_reservation(limit);
        }
        clock.tick(wall_ms).ok()
    }

    fn tick_after(&self, above: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        let mut clock = self.0.borrow_mut();
        clock.observe(above, wall_ms);
        clock.tick(wall_ms)
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        self.0.borrow_mut().observe(remote, wall_ms)
    }

    fn advance_past(&self, timestamp: Hlc) {
        self.0.borrow_mut().advance_past(timestamp);
    }

    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        self.1.borrow_mut().time_at(horizon, now, rules)
    }
}
