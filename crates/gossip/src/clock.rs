//! The node's hybrid logical clock: where dots and published times come from.
//!
//! A timestamp must never be made twice, not even over a crash or a wall clock that steps back (H19).
//! So the clock only issues timestamps at or under a *reservation* that is already on disk, and a start
//! begins above the reservation it finds. The reservation is kept a little ahead of use, so that no write
//! waits for it, but not far: a restarted node begins there, and its clock would look fast.
//!
//! The guard against fast clocks acts on the clock alone, never on data: what carries a far timestamp is
//! stored as ever, this clock just does not follow it.

use std::time::Duration;

use model::{Expiry, Hlc};
use thiserror::Error;

use crate::rules::{Rule, Rules};

/// A remote timestamp further ahead of the wall clock than this does not move the clock, milliseconds.
pub const SKEW_MS_MAX: u64 = 5_000;

/// A new reservation is wanted when less than this is left of the last one, milliseconds.
pub const RESERVATION_RENEW_MARGIN_MS: u64 = 1_000;

/// How far over the wall clock a reservation reaches, milliseconds: the most that a restarted node's
/// clock is ahead of its wall clock by its own doing.
pub const RESERVATION_AHEAD_MS: u64 = 3_000;

/// What is reserved over the last timestamp when that is itself ahead of the wall clock, milliseconds.
/// Small, so that a node that restarts over and over does not climb by [`RESERVATION_AHEAD_MS`] each
/// time; each millisecond holds 65,536 timestamps.
pub const RESERVATION_STEP_MS: u64 = 100;

/// Wall clock readings beyond the year 9999 count as this, so that the counting room above can never be
/// used up, milliseconds since 1970.
pub const WALL_MS_MAX: u64 = 253_402_300_799_999;

/// Nothing was issued and the clock did not change: a reservation up to `at_least` must be on disk first.
///
/// [`Clock::next_reservation`] at the same wall time names how much to reserve, never less than this.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the clock may go no further before a reservation of {at_least} or more is on disk")]
pub struct ReservationRequired {
    /// The timestamp that could not be issued.
    pub at_least: Hlc,
}

/// How a remote timestamp compares with this node's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skew {
    /// How far the timestamp lies ahead of the wall clock, milliseconds; 0 when it does not.
    pub ahead_ms: u64,
    /// Whether that is more than [`SKEW_MS_MAX`], so that the clock was not moved by it.
    pub too_far_ahead: bool,
}

/// A hybrid logical clock that never issues above what is reserved on disk.
#[derive(Clone, Debug)]
pub struct Clock {
    /// Greatest timestamp issued or observed.
    last: Hlc,
    /// Greatest timestamp that may be issued.
    reserved: Hlc,
}

impl Clock {
    /// The clock of a node that starts and finds `reserved` on its disk ([`Hlc::ZERO`] on a first start).
    /// All it issues lies above that, since anything up to it may have been issued before.
    pub fn new(reserved: Hlc) -> Self {
        Self { last: reserved, reserved }
    }

    /// Issues the next timestamp: at or after the wall clock, above all that was issued or observed.
    ///
    /// # Errors
    /// [`ReservationRequired`] when it would lie above the reservation; the clock is unchanged.
    pub fn tick(&mut self, now_wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        let Some(after_last) = self.last.next() else {
            return Err(ReservationRequired { at_least: Hlc::MAX });
        };
        let next = after_last.max(wall_timestamp(now_wall_ms));
        if next > self.reserved {
            return Err(ReservationRequired { at_least: next });
        }
        self.last = next;
        Ok(next)
    }

    /// Learns of a timestamp made elsewhere. What is issued from now on lies above it, unless it is too
    /// far ahead of the wall clock; then the clock is unchanged and the answer says how far.
    pub fn observe(&mut self, remote: Hlc, now_wall_ms: u64) -> Skew {
        let ahead_ms = remote.millis().saturating_sub(wall_timestamp(now_wall_ms).millis());
        let too_far_ahead = ahead_ms > SKEW_MS_MAX;
        if !too_far_ahead {
            self.last = self.last.max(remote);
        }
        Skew { ahead_ms, too_far_ahead }
    }

    /// Moves the clock to `at` whatever the wall clock says: a joiner's timestamps must lie above its
    /// add's (H11), a node's above what it once published.
    pub fn start_above(&mut self, timestamp: Hlc) {
        self.last = self.last.max(timestamp.min(max_timestamp()));
    }

    /// The reservation to put on disk now, or none when enough is left of the last one. Asks again until
    /// [`Clock::reserved`] is called, so the caller keeps one write of it under way at a time.
    pub fn next_reservation(&self, now_wall_ms: u64) -> Option<Hlc> {
        let wall_ms = wall_timestamp(now_wall_ms).millis();
        let threshold = last_timestamp_after(wall_ms, RESERVATION_RENEW_MARGIN_MS)
            .max(last_timestamp_after(self.last.millis(), RESERVATION_STEP_MS / 2));
        if self.reserved >= threshold {
            return None;
        }
        let limit = last_timestamp_after(wall_ms, RESERVATION_AHEAD_MS)
            .max(last_timestamp_after(self.last.millis(), RESERVATION_STEP_MS));
        Some(limit)
    }

    /// The reservation up to `upto` is on disk. A lower one than before changes nothing.
    pub fn confirm_reservation(&mut self, limit: Hlc) {
        self.reserved = self.reserved.max(limit);
    }

    /// The greatest timestamp issued or observed so far; at a start, the reservation that was found.
    pub fn last(&self) -> Hlc {
        self.last
    }

    /// The greatest timestamp that may be issued.
    pub fn reservation(&self) -> Hlc {
        self.reserved
    }
}

fn wall_timestamp(now_wall_ms: u64) -> Hlc {
    Hlc::new(now_wall_ms.min(WALL_MS_MAX), 0)
}

/// A hostile introducer must not push a joiner's clock to its end, where it could issue nothing.
fn max_timestamp() -> Hlc {
    Hlc::new(WALL_MS_MAX, 0)
}

/// All counters of the millisecond `more` after `millis`.
fn last_timestamp_after(millis: u64, offset_ms: u64) -> Hlc {
    Hlc::new(millis.saturating_add(offset_ms), u16::MAX)
}

// The time by which values expire at a node: what its machine's clock shows, as long as that can be.
//
// The expiry horizon never falls. Where clocks were ahead of the true time for a while it may lie a year ahead of clocks that are
// right again, and what is to live for five seconds must outlive it, or no member would take it. So there time goes
// on from the horizon, by a stopwatch, and a value lives for as long as it was given (H48). People are told when that is by
// the machine's clock.

/// The time by which values expire is moved ahead of the machine's clock in no smaller steps, milliseconds: else people would be
/// told another time for one value with each look.
const EXPIRY_OFFSET_STEP_MS: u64 = 1_000;

/// Finds that time: a horizon is ahead where it lies more than [`SKEW_MS_MAX`] over the machine's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiryClock {
    /// The horizon less the stopwatch, at its most, in milliseconds.
    horizon_base_ms: u64,
    ahead_ms: u64,
}

/// That time at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryTime {
    /// Milliseconds since 1970: what expires at or before it has expired here.
    pub now_ms: u64,
    /// How far that is ahead of the machine's clock, milliseconds.
    pub ahead_ms: u64,
}

impl ExpiryClock {
    /// The time at this instant, where the horizon stands there.
    pub fn time_at(&mut self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime {
        let elapsed_ms = u64::try_from(now.mono.as_millis()).unwrap_or(u64::MAX);
        self.horizon_base_ms = self.horizon_base_ms.max(horizon.millis().saturating_sub(elapsed_ms));
        let counts_from_horizon =
            rules.is_enabled(Rule::TtlCountsFromHorizon) && rules.is_enabled(Rule::AdvanceByElapsedTime);
        let ahead_ms = self.horizon_base_ms.saturating_add(elapsed_ms).saturating_sub(now.wall_ms);
        if ahead_ms <= SKEW_MS_MAX || !counts_from_horizon {
            self.ahead_ms = 0;
        } else if ahead_ms < self.ahead_ms || ahead_ms >= self.ahead_ms + EXPIRY_OFFSET_STEP_MS {
            self.ahead_ms = ahead_ms;
        }
        ExpiryTime { now_ms: now.wall_ms.saturating_add(self.ahead_ms), ahead_ms: self.ahead_ms }
    }
}

impl ExpiryTime {
    /// When the machine's clock will show that this has come, in milliseconds since 1970; none where it never comes.
    pub fn to_wall_ms(self, expiry: Expiry) -> Option<u64> {
        expiry.time().map(|expires_at| expires_at.millis().saturating_sub(self.ahead_ms))
    }
}

#[cfg(test)]
mod expiry_tests {
    use std::time::Duration;

    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;
    const YEAR_MS: u64 = 31_536_000_000;

    fn time_at(clock: &mut ExpiryClock, horizon_ms: u64, secs: u64) -> ExpiryTime {
        let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
        clock.time_at(Hlc::new(horizon_ms, 0), now, Rules::default())
    }

    #[test]
    fn expiry_follows_wall_clock_unless_horizon_is_ahead() {
        let mut clock = ExpiryClock::default();
        for secs in [0, 7, 5_000] {
            let horizon_ms = WALL_MS + secs * 1_000 + SKEW_MS_MAX;
            let time = time_at(&mut clock, horizon_ms, secs);
            assert_eq!(time, ExpiryTime { now_ms: WALL_MS + secs * 1_000, ahead_ms: 0 });
        }
    }

    #[test]
    fn expiry_advances_from_future_horizon() {
        let (mut clock, horizon_ms) = (ExpiryClock::default(), WALL_MS + YEAR_MS);
        let start = time_at(&mut clock, horizon_ms, 0);
        assert_eq!(start, ExpiryTime { now_ms: horizon_ms, ahead_ms: YEAR_MS });
        let expiry = Expiry::at(Hlc::new(start.now_ms + 5_000, 0));
        assert_eq!(start.to_wall_ms(expiry), Some(WALL_MS + 5_000));
        assert_eq!(start.to_wall_ms(Expiry::NEVER), None);
        // The horizon follows in steps of its own, and later.
        assert_eq!(time_at(&mut clock, horizon_ms, 5).now_ms, horizon_ms + 5_000);
        assert_eq!(time_at(&mut clock, horizon_ms + 10_000, 25).now_ms, horizon_ms + 25_000);
    }

    #[test]
    fn expiry_offset_ignores_small_horizon_changes() {
        let (mut clock, horizon_ms) = (ExpiryClock::default(), WALL_MS + YEAR_MS);
        time_at(&mut clock, horizon_ms, 0);
        assert_eq!(time_at(&mut clock, horizon_ms + EXPIRY_OFFSET_STEP_MS - 1, 0).ahead_ms, YEAR_MS);
        assert_eq!(time_at(&mut clock, horizon_ms + 10_000, 0).ahead_ms, YEAR_MS + 10_000);
    }

    #[test]
    fn expiry_follows_wall_clock_again_after_correction() {
        let mut clock = ExpiryClock::default();
        let slow = Now { mono: Duration::ZERO, wall_ms: WALL_MS - YEAR_MS };
        assert_eq!(clock.time_at(Hlc::new(WALL_MS, 0), slow, Rules::default()).now_ms, WALL_MS);
        assert_eq!(time_at(&mut clock, WALL_MS, 60), ExpiryTime { now_ms: WALL_MS + 60_000, ahead_ms: 0 });
    }
}

// The time as it is handed to the protocol. Nothing in this crate reads a clock.

/// One instant, as the driver saw it when it called.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Since the node's start; never falls. All timers count by it.
    pub mono: Duration,
    /// The wall clock, in milliseconds since 1970. May step in either direction; orders siblings for
    /// display and is shown to people, nothing more.
    pub wall_ms: u64,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_750_000_000_000;

    /// A clock whose reservation is always written at once.
    fn tick(clock: &mut Clock, wall_ms: u64) -> Hlc {
        if let Some(limit) = clock.next_reservation(wall_ms) {
            clock.confirm_reservation(limit);
        }
        clock.tick(wall_ms).unwrap()
    }

    #[test]
    fn new_clock_requires_reservation() {
        let mut clock = Clock::new(Hlc::ZERO);
        let error = clock.tick(NOW_MS).unwrap_err();
        assert_eq!(error.at_least, Hlc::new(NOW_MS, 0));
        let limit = clock.next_reservation(NOW_MS).unwrap();
        assert!(limit >= error.at_least);
        clock.confirm_reservation(limit);
        assert_eq!(clock.tick(NOW_MS), Ok(Hlc::new(NOW_MS, 0)));
        assert_eq!(clock.next_reservation(NOW_MS), None);
    }

    #[test]
    fn reservation_stays_one_to_three_seconds_ahead() {
        let mut clock = Clock::new(Hlc::ZERO);
        for ms in 0..20_000 {
            let wall_ms = NOW_MS + ms;
            let timestamp = tick(&mut clock, wall_ms);
            let ahead_ms = clock.reservation().millis() - timestamp.millis();
            assert!((1_000..=3_000).contains(&ahead_ms), "{ahead_ms} ms ahead");
        }
    }

    #[test]
    fn counter_overflows_into_next_millisecond() {
        let mut clock = Clock::new(Hlc::ZERO);
        let mut last = Hlc::ZERO;
        for _ in 0..200_000 {
            let timestamp = tick(&mut clock, NOW_MS);
            assert!(timestamp > last);
            last = timestamp;
        }
        assert_eq!(last.millis(), NOW_MS + 3);
    }

    #[test]
    fn stays_monotonic_when_wall_clock_steps_back() {
        let mut clock = Clock::new(Hlc::ZERO);
        let before = tick(&mut clock, NOW_MS);
        let after = tick(&mut clock, NOW_MS - 3_600_000);
        assert_eq!(after, before.next().unwrap());
    }

    #[test]
    fn follows_large_wall_clock_jumps_without_overflow() {
        let mut clock = Clock::new(Hlc::ZERO);
        let before = tick(&mut clock, NOW_MS);
        let far = tick(&mut clock, NOW_MS * 2);
        let extreme = tick(&mut clock, u64::MAX);
        let after_correction = tick(&mut clock, NOW_MS);
        assert!(before < far && far < extreme && extreme < after_correction);
        assert_eq!(extreme.millis(), WALL_MS_MAX);
    }

    #[test]
    fn exhausted_clock_issues_no_timestamp() {
        let mut clock = Clock::new(Hlc::MAX);
        assert_eq!(clock.tick(NOW_MS), Err(ReservationRequired { at_least: Hlc::MAX }));
        assert_eq!(clock.next_reservation(NOW_MS), None);
    }

    #[test]
    fn reports_and_ignores_far_future_timestamp() {
        let mut clock = Clock::new(Hlc::ZERO);
        tick(&mut clock, NOW_MS);
        let near = Hlc::new(NOW_MS + SKEW_MS_MAX, 3);
        assert_eq!(clock.observe(near, NOW_MS), Skew { ahead_ms: 5_000, too_far_ahead: false });
        assert!(tick(&mut clock, NOW_MS) > near);
        let far = Hlc::new(NOW_MS + SKEW_MS_MAX + 1, 0);
        assert_eq!(clock.observe(far, NOW_MS), Skew { ahead_ms: 5_001, too_far_ahead: true });
        assert_eq!(clock.observe(Hlc::new(1, 0), NOW_MS), Skew { ahead_ms: 0, too_far_ahead: false });
        assert!(tick(&mut clock, NOW_MS) < far);
    }

    #[test]
    fn joining_node_starts_above_its_addition_despite_skew() {
        let mut clock = Clock::new(Hlc::ZERO);
        let add = Hlc::new(NOW_MS + 86_400_000, 9);
        clock.start_above(add);
        assert!(tick(&mut clock, NOW_MS) > add);
        clock.start_above(Hlc::MAX);
        tick(&mut clock, NOW_MS);
    }

    #[test]
    fn repeated_restarts_do_not_drift_from_wall_clock() {
        let mut persisted = Hlc::ZERO;
        for start in 0..100 {
            let wall_ms = NOW_MS + start * 200;
            let mut clock = Clock::new(persisted);
            tick(&mut clock, wall_ms);
            persisted = clock.reservation();
            let ahead_ms = persisted.millis() - wall_ms;
            assert!(ahead_ms <= RESERVATION_AHEAD_MS + RESERVATION_STEP_MS, "{ahead_ms} ms ahead");
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Tick,
        Observe(u64),
        ShiftWallClock(i64),
        Reserve,
        Crash,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => Just(Step::Tick),
            2 => (0..20_000_u64).prop_map(Step::Observe),
            2 => prop_oneof![-10_000..10_000_i64, -100_000_000_000..100_000_000_000_i64].prop_map(Step::ShiftWallClock),
            4 => Just(Step::Reserve),
            1 => Just(Step::Crash),
        ];
        prop::collection::vec(step, 1..300)
    }

    proptest! {
        /// Over any wall clock, reservations and crashes: strictly rising, so unique, and never above what
        /// was on disk.
        #[test]
        fn timestamps_increase_and_stay_within_reservation(steps in steps()) {
            let mut wall_ms = NOW_MS;
            let mut persisted = Hlc::ZERO;
            let mut clock = Clock::new(persisted);
            let mut last = Hlc::ZERO;
            for step in steps {
                match step {
                    Step::Tick => match clock.tick(wall_ms) {
                        Ok(timestamp) => {
                            prop_assert!(timestamp > last);
                            prop_assert!(timestamp <= persisted);
                            last = timestamp;
                        }
                        Err(error) => {
                            let reservation = clock.next_reservation(wall_ms);
                            prop_assert!(reservation.is_some_and(|limit| limit >= error.at_least));
                        }
                    },
                    Step::Observe(ahead_ms) => {
                        let remote = Hlc::new(wall_ms + ahead_ms, 1);
                        let skew = clock.observe(remote, wall_ms);
                        prop_assert_eq!(skew.too_far_ahead, ahead_ms > SKEW_MS_MAX);
                    }
                    Step::ShiftWallClock(delta_ms) => wall_ms = wall_ms.saturating_add_signed(delta_ms),
                    Step::Reserve => {
                        if let Some(limit) = clock.next_reservation(wall_ms) {
                            prop_assert!(limit > persisted);
                            persisted = limit;
                            clock.confirm_reservation(limit);
                        }
                    }
                    Step::Crash => clock = Clock::new(persisted),
                }
            }
        }
    }
}
