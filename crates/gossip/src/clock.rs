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
pub const RESERVATION_LEFT_MS_MIN: u64 = 1_000;

/// How far over the wall clock a reservation reaches, milliseconds: the most that a restarted node's
/// clock is ahead of its wall clock by its own doing.
pub const RESERVATION_AHEAD_MS: u64 = 3_000;

/// What is reserved over the last timestamp when that is itself ahead of the wall clock, milliseconds.
/// Small, so that a node that restarts over and over does not climb by [`RESERVATION_AHEAD_MS`] each
/// time; each millisecond holds 65,536 timestamps.
pub const RESERVATION_CLIMB_MS: u64 = 100;

/// Wall clock readings beyond the year 9999 count as this, so that the counting room above can never be
/// used up, milliseconds since 1970.
pub const WALL_MS_MAX: u64 = 253_402_300_799_999;

/// Nothing was issued and the clock did not change: a reservation up to `at_least` must be on disk first.
///
/// [`Clock::wants_reservation`] at the same wall time names how much to reserve, never less than this.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the clock may go no further before a reservation of {at_least} or more is on disk")]
pub struct NeedReservation {
    /// The timestamp that could not be issued.
    pub at_least: Hlc,
}

/// How a remote timestamp compares with this node's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skew {
    /// How far the timestamp lies ahead of the wall clock, milliseconds; 0 when it does not.
    pub ahead_ms: u64,
    /// Whether that is more than [`SKEW_MS_MAX`], so that the clock was not moved by it.
    pub too_far: bool,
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
    /// [`NeedReservation`] when it would lie above the reservation; the clock is unchanged.
    pub fn tick(&mut self, now_wall_ms: u64) -> Result<Hlc, NeedReservation> {
        let Some(after_last) = self.last.next() else {
            return Err(NeedReservation { at_least: Hlc::MAX });
        };
        let next = after_last.max(wall(now_wall_ms));
        if next > self.reserved {
            return Err(NeedReservation { at_least: next });
        }
        self.last = next;
        Ok(next)
    }

    /// Learns of a timestamp made elsewhere. What is issued from now on lies above it, unless it is too
    /// far ahead of the wall clock; then the clock is unchanged and the answer says how far.
    pub fn observe(&mut self, remote: Hlc, now_wall_ms: u64) -> Skew {
        let ahead_ms = remote.millis().saturating_sub(wall(now_wall_ms).millis());
        let too_far = ahead_ms > SKEW_MS_MAX;
        if !too_far {
            self.last = self.last.max(remote);
        }
        Skew { ahead_ms, too_far }
    }

    /// Moves the clock to `at` whatever the wall clock says: a joiner's timestamps must lie above its
    /// add's (H11), a node's above what it once published.
    pub fn start_above(&mut self, at: Hlc) {
        self.last = self.last.max(at.min(ceiling()));
    }

    /// The reservation to put on disk now, or none when enough is left of the last one. Asks again until
    /// [`Clock::reserved`] is called, so the caller keeps one write of it under way at a time.
    pub fn wants_reservation(&self, now_wall_ms: u64) -> Option<Hlc> {
        let wall_ms = wall(now_wall_ms).millis();
        let low =
            after(wall_ms, RESERVATION_LEFT_MS_MIN).max(after(self.last.millis(), RESERVATION_CLIMB_MS / 2));
        if self.reserved >= low {
            return None;
        }
        let upto = after(wall_ms, RESERVATION_AHEAD_MS).max(after(self.last.millis(), RESERVATION_CLIMB_MS));
        Some(upto)
    }

    /// The reservation up to `upto` is on disk. A lower one than before changes nothing.
    pub fn reserved(&mut self, upto: Hlc) {
        self.reserved = self.reserved.max(upto);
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

fn wall(now_wall_ms: u64) -> Hlc {
    Hlc::new(now_wall_ms.min(WALL_MS_MAX), 0)
}

/// A hostile introducer must not push a joiner's clock to its end, where it could issue nothing.
fn ceiling() -> Hlc {
    Hlc::new(WALL_MS_MAX, 0)
}

/// All counters of the millisecond `more` after `millis`.
fn after(millis: u64, more: u64) -> Hlc {
    Hlc::new(millis.saturating_add(more), u16::MAX)
}

// The time by which values expire at a node: what its machine's clock shows, as long as that can be.
//
// The expiry horizon never falls. Where clocks were ahead of the true time for a while it may lie a year ahead of clocks that are
// right again, and what is to live for five seconds must outlive it, or no member would take it. So there time goes
// on from the horizon, by a stopwatch, and a value lives for as long as it was given (H48). People are told when that is by
// the machine's clock.

/// The time by which values expire is moved ahead of the machine's clock in no smaller steps, milliseconds: else people would be
/// told another time for one value with each look.
const MOVES_MS_MIN: u64 = 1_000;

/// Finds that time: a horizon is ahead where it lies more than [`SKEW_MS_MAX`] over the machine's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiryClock {
    /// The horizon less the stopwatch, at its most, in milliseconds.
    from_ms: u64,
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
    pub fn at(&mut self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryTime {
        let passed = u64::try_from(now.mono.as_millis()).unwrap_or(u64::MAX);
        self.from_ms = self.from_ms.max(horizon.millis().saturating_sub(passed));
        let counts_from_horizon = rules.hold(Rule::H36) && rules.hold(Rule::H48);
        let ahead_ms = self.from_ms.saturating_add(passed).saturating_sub(now.wall_ms);
        if ahead_ms <= SKEW_MS_MAX || !counts_from_horizon {
            self.ahead_ms = 0;
        } else if ahead_ms < self.ahead_ms || ahead_ms >= self.ahead_ms + MOVES_MS_MIN {
            self.ahead_ms = ahead_ms;
        }
        ExpiryTime { now_ms: now.wall_ms.saturating_add(self.ahead_ms), ahead_ms: self.ahead_ms }
    }
}

impl ExpiryTime {
    /// When the machine's clock will show that this has come, in milliseconds since 1970; none where it never comes.
    pub fn shown(self, expiry: Expiry) -> Option<u64> {
        expiry.time().map(|at| at.millis().saturating_sub(self.ahead_ms))
    }
}

#[cfg(test)]
mod expiry_tests {
    use std::time::Duration;

    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;
    const YEAR_MS: u64 = 31_536_000_000;

    fn at(clock: &mut ExpiryClock, horizon_ms: u64, secs: u64) -> ExpiryTime {
        let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
        clock.at(Hlc::new(horizon_ms, 0), now, Rules::default())
    }

    #[test]
    fn values_expire_by_the_machines_clock_where_the_horizon_is_no_further() {
        let mut clock = ExpiryClock::default();
        for secs in [0, 7, 5_000] {
            let horizon_ms = WALL_MS + secs * 1_000 + SKEW_MS_MAX;
            let time = at(&mut clock, horizon_ms, secs);
            assert_eq!(time, ExpiryTime { now_ms: WALL_MS + secs * 1_000, ahead_ms: 0 });
        }
    }

    #[test]
    fn time_goes_on_from_a_horizon_that_is_a_year_ahead() {
        let (mut clock, horizon_ms) = (ExpiryClock::default(), WALL_MS + YEAR_MS);
        let begun = at(&mut clock, horizon_ms, 0);
        assert_eq!(begun, ExpiryTime { now_ms: horizon_ms, ahead_ms: YEAR_MS });
        let expiry = Expiry::at(Hlc::new(begun.now_ms + 5_000, 0));
        assert_eq!(begun.shown(expiry), Some(WALL_MS + 5_000));
        assert_eq!(begun.shown(Expiry::NEVER), None);
        // The horizon follows in steps of its own, and later.
        assert_eq!(at(&mut clock, horizon_ms, 5).now_ms, horizon_ms + 5_000);
        assert_eq!(at(&mut clock, horizon_ms + 10_000, 25).now_ms, horizon_ms + 25_000);
    }

    #[test]
    fn a_step_of_the_horizon_moves_it_and_a_breath_does_not() {
        let (mut clock, horizon_ms) = (ExpiryClock::default(), WALL_MS + YEAR_MS);
        at(&mut clock, horizon_ms, 0);
        assert_eq!(at(&mut clock, horizon_ms + MOVES_MS_MIN - 1, 0).ahead_ms, YEAR_MS);
        assert_eq!(at(&mut clock, horizon_ms + 10_000, 0).ahead_ms, YEAR_MS + 10_000);
    }

    #[test]
    fn a_machine_whose_clock_is_set_right_counts_by_that_again() {
        let mut clock = ExpiryClock::default();
        let slow = Now { mono: Duration::ZERO, wall_ms: WALL_MS - YEAR_MS };
        assert_eq!(clock.at(Hlc::new(WALL_MS, 0), slow, Rules::default()).now_ms, WALL_MS);
        assert_eq!(at(&mut clock, WALL_MS, 60), ExpiryTime { now_ms: WALL_MS + 60_000, ahead_ms: 0 });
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

    const NOON: u64 = 1_750_000_000_000;

    /// A clock whose reservation is always written at once.
    fn tick(clock: &mut Clock, wall_ms: u64) -> Hlc {
        if let Some(upto) = clock.wants_reservation(wall_ms) {
            clock.reserved(upto);
        }
        clock.tick(wall_ms).unwrap()
    }

    #[test]
    fn a_new_clock_needs_a_reservation_first() {
        let mut clock = Clock::new(Hlc::ZERO);
        let need = clock.tick(NOON).unwrap_err();
        assert_eq!(need.at_least, Hlc::new(NOON, 0));
        let upto = clock.wants_reservation(NOON).unwrap();
        assert!(upto >= need.at_least);
        clock.reserved(upto);
        assert_eq!(clock.tick(NOON), Ok(Hlc::new(NOON, 0)));
        assert_eq!(clock.wants_reservation(NOON), None);
    }

    #[test]
    fn the_reservation_stays_one_to_three_seconds_ahead() {
        let mut clock = Clock::new(Hlc::ZERO);
        for ms in 0..20_000 {
            let wall_ms = NOON + ms;
            let t = tick(&mut clock, wall_ms);
            let ahead = clock.reservation().millis() - t.millis();
            assert!((1_000..=3_000).contains(&ahead), "{ahead} ms ahead");
        }
    }

    #[test]
    fn the_counter_runs_over_into_the_next_millisecond() {
        let mut clock = Clock::new(Hlc::ZERO);
        let mut last = Hlc::ZERO;
        for _ in 0..200_000 {
            let t = tick(&mut clock, NOON);
            assert!(t > last);
            last = t;
        }
        assert_eq!(last.millis(), NOON + 3);
    }

    #[test]
    fn a_wall_clock_that_steps_back_is_outwaited() {
        let mut clock = Clock::new(Hlc::ZERO);
        let before = tick(&mut clock, NOON);
        let after = tick(&mut clock, NOON - 3_600_000);
        assert_eq!(after, before.next().unwrap());
    }

    #[test]
    fn a_wall_clock_that_jumps_years_is_followed_and_never_exhausts_the_clock() {
        let mut clock = Clock::new(Hlc::ZERO);
        let before = tick(&mut clock, NOON);
        let far = tick(&mut clock, NOON * 2);
        let mad = tick(&mut clock, u64::MAX);
        let back = tick(&mut clock, NOON);
        assert!(before < far && far < mad && mad < back);
        assert_eq!(mad.millis(), WALL_MS_MAX);
    }

    #[test]
    fn a_clock_at_its_end_issues_nothing() {
        let mut clock = Clock::new(Hlc::MAX);
        assert_eq!(clock.tick(NOON), Err(NeedReservation { at_least: Hlc::MAX }));
        assert_eq!(clock.wants_reservation(NOON), None);
    }

    #[test]
    fn a_timestamp_far_ahead_is_named_and_not_followed() {
        let mut clock = Clock::new(Hlc::ZERO);
        tick(&mut clock, NOON);
        let near = Hlc::new(NOON + SKEW_MS_MAX, 3);
        assert_eq!(clock.observe(near, NOON), Skew { ahead_ms: 5_000, too_far: false });
        assert!(tick(&mut clock, NOON) > near);
        let far = Hlc::new(NOON + SKEW_MS_MAX + 1, 0);
        assert_eq!(clock.observe(far, NOON), Skew { ahead_ms: 5_001, too_far: true });
        assert_eq!(clock.observe(Hlc::new(1, 0), NOON), Skew { ahead_ms: 0, too_far: false });
        assert!(tick(&mut clock, NOON) < far);
    }

    #[test]
    fn a_joiner_starts_above_its_add_whatever_the_skew() {
        let mut clock = Clock::new(Hlc::ZERO);
        let add = Hlc::new(NOON + 86_400_000, 9);
        clock.start_above(add);
        assert!(tick(&mut clock, NOON) > add);
        clock.start_above(Hlc::MAX);
        tick(&mut clock, NOON);
    }

    #[test]
    fn restarting_over_and_over_does_not_run_away_from_the_wall_clock() {
        let mut on_disk = Hlc::ZERO;
        for start in 0..100 {
            let wall_ms = NOON + start * 200;
            let mut clock = Clock::new(on_disk);
            tick(&mut clock, wall_ms);
            on_disk = clock.reservation();
            let ahead = on_disk.millis() - wall_ms;
            assert!(ahead <= RESERVATION_AHEAD_MS + RESERVATION_CLIMB_MS, "{ahead} ms ahead");
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Tick,
        Observe(u64),
        Wall(i64),
        Reserve,
        Crash,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => Just(Step::Tick),
            2 => (0..20_000_u64).prop_map(Step::Observe),
            2 => prop_oneof![-10_000..10_000_i64, -100_000_000_000..100_000_000_000_i64].prop_map(Step::Wall),
            4 => Just(Step::Reserve),
            1 => Just(Step::Crash),
        ];
        prop::collection::vec(step, 1..300)
    }

    proptest! {
        /// Over any wall clock, reservations and crashes: strictly rising, so unique, and never above what
        /// was on disk.
        #[test]
        fn timestamps_rise_and_stay_reserved(steps in steps()) {
            let mut wall_ms = NOON;
            let mut on_disk = Hlc::ZERO;
            let mut clock = Clock::new(on_disk);
            let mut last = Hlc::ZERO;
            for step in steps {
                match step {
                    Step::Tick => match clock.tick(wall_ms) {
                        Ok(t) => {
                            prop_assert!(t > last);
                            prop_assert!(t <= on_disk);
                            last = t;
                        }
                        Err(need) => {
                            let wanted = clock.wants_reservation(wall_ms);
                            prop_assert!(wanted.is_some_and(|upto| upto >= need.at_least));
                        }
                    },
                    Step::Observe(ahead) => {
                        let remote = Hlc::new(wall_ms + ahead, 1);
                        let skew = clock.observe(remote, wall_ms);
                        prop_assert_eq!(skew.too_far, ahead > SKEW_MS_MAX);
                    }
                    Step::Wall(by) => wall_ms = wall_ms.saturating_add_signed(by),
                    Step::Reserve => {
                        if let Some(upto) = clock.wants_reservation(wall_ms) {
                            prop_assert!(upto > on_disk);
                            on_disk = upto;
                            clock.reserved(upto);
                        }
                    }
                    Step::Crash => clock = Clock::new(on_disk),
                }
            }
        }
    }
}
