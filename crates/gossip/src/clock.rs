//! Defines the node's two clocks. The hybrid logical clock (HLC) issues timestamps, for example for writes.
//! The expiry clock determines when values expire.
//!
//! A timestamp must never be issued twice, even after a crash or a backward step of the wall clock. The node
//! therefore persists an upper bound for its timestamps, called the *reservation*. The HLC never exceeds the
//! reservation, and a restarted node resumes above it. The reservation stays slightly ahead of the clock, so
//! that writes do not wait for the disk. It must not be far ahead, or a restarted node's clock would appear
//! fast.
//!
//! A remote timestamp that is too far in the future does not advance the HLC. The data that carries it is
//! still stored, so that the writes of a node with a fast clock are replicated
//! (`Rule::SkewNeverRejectsData`).

use std::time::Duration;

use model::{Expiry, Hlc};
use thiserror::Error;

use crate::rules::{Rule, Rules};

/// How far a remote timestamp may be ahead of the wall clock and still advance the HLC.
pub const SKEW_MS_MAX: u64 = 5_000;

/// The reservation is renewed when it is less than this far ahead of the wall clock.
pub const RESERVATION_RENEW_MARGIN_MS: u64 = 1_000;

/// How far a new reservation is ahead of the wall clock. A restarted node resumes at its reservation, so a
/// restart can put the HLC this far ahead.
pub const RESERVATION_AHEAD_MS: u64 = 3_000;

/// How far a new reservation is ahead of the last timestamp, if the HLC is already ahead of the wall clock.
///
/// It is small so that a node in a restart loop does not gain [`RESERVATION_AHEAD_MS`] with each restart. A
/// small step suffices because each millisecond has 65,536 timestamps.
pub const RESERVATION_STEP_MS: u64 = 100;

/// The end of the year 9999 in Unix milliseconds. Wall clock readings are clamped to it so that the HLC
/// cannot run out of timestamps.
pub const WALL_MS_MAX: u64 = 253_402_300_799_999;

/// The error returned when the next timestamp would exceed the persisted reservation.
///
/// To continue, call [`Clock::next_reservation`] with the same wall-clock time. It returns a reservation of
/// `min_reservation` or more.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the clock cannot advance until a reservation of at least {min_reservation} is persisted")]
pub struct ReservationRequired {
    /// The timestamp that could not be issued.
    pub min_reservation: Hlc,
}

/// The offset of a remote timestamp from this node's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skew {
    /// How far the timestamp is ahead of the wall clock, or 0 if it is not ahead.
    pub ahead_ms: u64,
    /// Whether the offset exceeds [`SKEW_MS_MAX`], in which case the clock ignored the timestamp.
    pub too_far_ahead: bool,
}

/// A hybrid logical clock that issues timestamps only up to a persisted reservation.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The greatest timestamp issued or observed.
    last: Hlc,
    /// The greatest timestamp that may be issued.
    reserved_until: Hlc,
}

impl Clock {
    /// Creates a clock from the reservation stored on disk, or from [`Hlc::ZERO`] on the first start. All new
    /// timestamps are above `reserved_until`, because any lower one may have been issued already.
    pub fn new(reserved_until: Hlc) -> Self {
        Self { last: reserved_until, reserved_until }
    }

    /// Issues the next timestamp, which is at or after the wall clock and above every timestamp issued or
    /// observed so far.
    ///
    /// # Errors
    /// Returns [`ReservationRequired`] and leaves the clock unchanged if the timestamp would exceed the
    /// reservation.
    pub fn tick(&mut self, now_wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        let Some(after_last) = self.last.next() else {
            return Err(ReservationRequired { min_reservation: Hlc::MAX });
        };
        let next = after_last.max(wall_timestamp(now_wall_ms));
        if next > self.reserved_until {
            return Err(ReservationRequired { min_reservation: next });
        }
        self.last = next;
        Ok(next)
    }

    /// Advances the clock to a remote timestamp, unless that timestamp is too far ahead of the wall clock.
    /// Returns the observed skew.
    pub fn observe(&mut self, remote: Hlc, now_wall_ms: u64) -> Skew {
        let ahead_ms = remote.millis().saturating_sub(wall_timestamp(now_wall_ms).millis());
        let too_far_ahead = ahead_ms > SKEW_MS_MAX;
        if !too_far_ahead {
            self.last = self.last.max(remote);
        }
        Skew { ahead_ms, too_far_ahead }
    }

    /// Advances the clock to `timestamp`, ignoring the skew limit.
    ///
    /// A node calls this with the timestamp of its join, and with the timestamps that it has reported to its
    /// peers. The peers assume that they already have all of this node's writes up to those timestamps. They
    /// would treat a new write with an earlier timestamp as already replaced, and discard it
    /// (`Rule::ClockStartsAboveWatermark`).
    pub fn advance_past(&mut self, timestamp: Hlc) {
        self.last = self.last.max(timestamp.min(forced_advance_max()));
    }

    /// Returns the reservation to persist next, or `None` if the current one is sufficient.
    ///
    /// This keeps returning a reservation until [`Clock::confirm_reservation`] is called, so the caller
    /// should persist only one reservation at a time.
    pub fn next_reservation(&self, now_wall_ms: u64) -> Option<Hlc> {
        let wall_ms = wall_timestamp(now_wall_ms).millis();
        let renew_threshold = end_of_millisecond(wall_ms, RESERVATION_RENEW_MARGIN_MS)
            .max(end_of_millisecond(self.last.millis(), RESERVATION_STEP_MS / 2));
        if self.reserved_until >= renew_threshold {
            return None;
        }
        let reservation = end_of_millisecond(wall_ms, RESERVATION_AHEAD_MS)
            .max(end_of_millisecond(self.last.millis(), RESERVATION_STEP_MS));
        Some(reservation)
    }

    /// Records that `reservation` has been persisted. The reservation never decreases.
    pub fn confirm_reservation(&mut self, reservation: Hlc) {
        self.reserved_until = self.reserved_until.max(reservation);
    }

    /// Returns the greatest timestamp issued or observed. Initially this is the reservation read from disk.
    pub fn last(&self) -> Hlc {
        self.last
    }

    /// Returns the greatest timestamp that may be issued.
    pub fn reservation(&self) -> Hlc {
        self.reserved_until
    }
}

fn wall_timestamp(now_wall_ms: u64) -> Hlc {
    Hlc::new(now_wall_ms.min(WALL_MS_MAX), 0)
}

/// Returns the limit to which `advance_past` clamps its argument. The timestamp of a join comes from the
/// admitting member. Without the limit, a faulty member could leave the joining node with no timestamps to
/// issue.
fn forced_advance_max() -> Hlc {
    Hlc::new(WALL_MS_MAX, 0)
}

/// Returns the last timestamp of the millisecond `millis + offset_ms`.
fn end_of_millisecond(millis: u64, offset_ms: u64) -> Hlc {
    Hlc::end_of_millisecond(millis.saturating_add(offset_ms))
}

/// The expiry clock increases its offset from the wall clock only in steps of at least this size. Otherwise a
/// value's displayed expiry time would change on every read.
const EXPIRY_OFFSET_STEP_MS: u64 = 1_000;

/// The clock that determines when values expire on this node. It normally equals the wall clock.
///
/// The *expiry horizon* is the time up to which the cluster removes expired values. It never decreases, so it
/// can remain far in the future after fast clocks are corrected. A new value must expire after the horizon,
/// or no member would accept it.
///
/// If the horizon is more than [`SKEW_MS_MAX`] ahead of the wall clock, the expiry clock therefore starts at
/// the horizon and advances with the monotonic clock. Values then still live for their TTL
/// (`Rule::AdvanceByElapsedTime`). Expiry times are converted back to wall-clock time for display.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiryClock {
    /// The greatest value of `horizon - uptime` seen so far. Adding the current uptime gives a time that
    /// advances with the monotonic clock and is never below the horizon.
    horizon_minus_uptime_ms: u64,
    /// How far this clock is currently ahead of the wall clock.
    ahead_ms: u64,
}

/// A reading of the `ExpiryClock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryClockReading {
    /// The time in Unix milliseconds. Values whose expiry is at or before this time have expired.
    pub now_ms: u64,
    /// How far `now_ms` is ahead of the wall clock.
    pub ahead_ms: u64,
}

impl ExpiryClock {
    /// Returns the clock's reading at `now`, given the current expiry horizon.
    pub fn time_at(&mut self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        let uptime_ms = u64::try_from(now.mono.as_millis()).unwrap_or(u64::MAX);
        self.horizon_minus_uptime_ms =
            self.horizon_minus_uptime_ms.max(horizon.millis().saturating_sub(uptime_ms));
        let may_run_ahead =
            rules.is_enabled(Rule::TtlCountsFromHorizon) && rules.is_enabled(Rule::AdvanceByElapsedTime);
        let ahead_ms = self.horizon_minus_uptime_ms.saturating_add(uptime_ms).saturating_sub(now.wall_ms);
        if ahead_ms <= SKEW_MS_MAX || !may_run_ahead {
            self.ahead_ms = 0;
        } else if ahead_ms < self.ahead_ms || ahead_ms >= self.ahead_ms + EXPIRY_OFFSET_STEP_MS {
            self.ahead_ms = ahead_ms;
        }
        ExpiryClockReading { now_ms: now.wall_ms.saturating_add(self.ahead_ms), ahead_ms: self.ahead_ms }
    }
}

impl ExpiryClockReading {
    /// Converts `expiry` to wall-clock time in Unix milliseconds. Returns `None` if it never expires.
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

    fn time_at(clock: &mut ExpiryClock, horizon_ms: u64, secs: u64) -> ExpiryClockReading {
        let now = Now { mono: Duration::from_secs(secs), wall_ms: WALL_MS + secs * 1_000 };
        clock.time_at(Hlc::new(horizon_ms, 0), now, Rules::default())
    }

    #[test]
    fn expiry_follows_wall_clock_unless_horizon_is_ahead() {
        let mut clock = ExpiryClock::default();
        for secs in [0, 7, 5_000] {
            let horizon_ms = WALL_MS + secs * 1_000 + SKEW_MS_MAX;
            let time = time_at(&mut clock, horizon_ms, secs);
            assert_eq!(time, ExpiryClockReading { now_ms: WALL_MS + secs * 1_000, ahead_ms: 0 });
        }
    }

    #[test]
    fn expiry_advances_from_future_horizon() {
        let (mut clock, horizon_ms) = (ExpiryClock::default(), WALL_MS + YEAR_MS);
        let start = time_at(&mut clock, horizon_ms, 0);
        assert_eq!(start, ExpiryClockReading { now_ms: horizon_ms, ahead_ms: YEAR_MS });
        let expiry = Expiry::at(Hlc::new(start.now_ms + 5_000, 0));
        assert_eq!(start.to_wall_ms(expiry), Some(WALL_MS + 5_000));
        assert_eq!(start.to_wall_ms(Expiry::NEVER), None);
        // The clock advances steadily, even though the horizon lags and moves in steps.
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
        let now_on_slow_clock = Now { mono: Duration::ZERO, wall_ms: WALL_MS - YEAR_MS };
        assert_eq!(clock.time_at(Hlc::new(WALL_MS, 0), now_on_slow_clock, Rules::default()).now_ms, WALL_MS);
        assert_eq!(
            time_at(&mut clock, WALL_MS, 60),
            ExpiryClockReading { now_ms: WALL_MS + 60_000, ahead_ms: 0 }
        );
    }
}

/// The current time, as passed in by the caller. This crate never reads a system clock itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time since the node started. All timers use it.
    pub mono: Duration,
    /// The wall clock in Unix milliseconds. It may jump in either direction, so timers must not use it.
    pub wall_ms: u64,
}

impl Now {
    /// Returns this past moment in Unix milliseconds, by the wall clock as it is set `now`. The result may be too
    /// early, but is never too late.
    ///
    /// The recorded wall time is too late if the clock was set back since. The monotonic age is too short if the
    /// machine was suspended since. The earlier of the two results covers both cases.
    #[must_use]
    pub fn wall_ms_seen_from(self, now: Self) -> u64 {
        let age_ms = u64::try_from(now.mono.saturating_sub(self.mono).as_millis()).unwrap_or(u64::MAX);
        self.wall_ms.min(now.wall_ms.saturating_sub(age_ms))
    }

    /// Returns the moment that lies `duration` before this one, or `None` if the node had not started then.
    #[must_use]
    pub fn checked_sub(self, duration: Duration) -> Option<Self> {
        let mono = self.mono.checked_sub(duration)?;
        Some(Self { mono, wall_ms: self.wall_ms.saturating_sub(duration.as_millis() as u64) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_750_000_000_000;

    /// Issues a timestamp, confirming any required reservation immediately.
    fn tick(clock: &mut Clock, wall_ms: u64) -> Hlc {
        if let Some(reservation) = clock.next_reservation(wall_ms) {
            clock.confirm_reservation(reservation);
        }
        clock.tick(wall_ms).unwrap()
    }

    #[test]
    fn new_clock_requires_reservation() {
        let mut clock = Clock::new(Hlc::ZERO);
        let error = clock.tick(NOW_MS).unwrap_err();
        assert_eq!(error.min_reservation, Hlc::new(NOW_MS, 0));
        let reservation = clock.next_reservation(NOW_MS).unwrap();
        assert!(reservation >= error.min_reservation);
        clock.confirm_reservation(reservation);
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
        assert_eq!(clock.tick(NOW_MS), Err(ReservationRequired { min_reservation: Hlc::MAX }));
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
    fn joining_node_issues_timestamps_after_join_time_despite_skew() {
        let mut clock = Clock::new(Hlc::ZERO);
        let added_at = Hlc::new(NOW_MS + 86_400_000, 9);
        clock.advance_past(added_at);
        assert!(tick(&mut clock, NOW_MS) > added_at);
        clock.advance_past(Hlc::MAX);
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
        /// Under any sequence of wall clock jumps, reservations and crashes, timestamps strictly increase and
        /// never exceed the persisted reservation.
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
                            prop_assert!(reservation.is_some_and(|next| next >= error.min_reservation));
                        }
                    },
                    Step::Observe(ahead_ms) => {
                        let remote = Hlc::new(wall_ms + ahead_ms, 1);
                        let skew = clock.observe(remote, wall_ms);
                        prop_assert_eq!(skew.too_far_ahead, ahead_ms > SKEW_MS_MAX);
                    }
                    Step::ShiftWallClock(delta_ms) => wall_ms = wall_ms.saturating_add_signed(delta_ms),
                    Step::Reserve => {
                        if let Some(reservation) = clock.next_reservation(wall_ms) {
                            prop_assert!(reservation > persisted);
                            persisted = reservation;
                            clock.confirm_reservation(reservation);
                        }
                    }
                    Step::Crash => clock = Clock::new(persisted),
                }
            }
        }
    }
}
