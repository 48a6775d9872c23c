//! Lets the coordinators of one key take turns. Paxos is safe if they outbid each other, but then none of them finishes.
//!
//! A coordinator waits while a *rival*, which is another coordinator, has a ballot that is not settled. Afterwards, whoever has
//! waited for the most rivals starts first, and the last winner starts last. A rival that takes unusually long may have
//! crashed, so it is outbid.

use std::time::Duration;

use model::Hlc;
use rand::{Rng, RngExt};

/// A coordinator that has waited for this many rivals in a row outbids the next one.
const RIVALS_MAX: u32 = 16;
/// The resolution of the driver's timers, and the time that a member needs to react to a frame.
const REACTION_TIME: Duration = Duration::from_millis(1);
/// Each duration enters the average with the inverse of this weight, as in TCP (RFC 6298).
const SMOOTHING: u32 = 8;
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How long the steps of a decision take in this cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The smoothed time from a prepare until its proposal is chosen.
    proposal_time: Duration,
    /// The longest round trip to a voter.
    pub round_trip: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self { proposal_time: Duration::from_millis(10), round_trip: Duration::ZERO }
    }
}

impl Pace {
    pub fn record_proposal(&mut self, elapsed: Duration) {
        self.proposal_time = (self.proposal_time * (SMOOTHING - 1) + elapsed) / SMOOTHING;
    }

    /// Returns how long a rival may take. The time of disks varies more than that of the network.
    pub fn patience(self) -> Duration {
        let network_time = 2 * self.round_trip;
        2 * network_time + 4 * (self.proposal_time.saturating_sub(network_time) + 2 * REACTION_TIME)
    }

    /// Returns the time after which this node has seen the prepare with which another member reacts to its commit.
    fn handover_time(self) -> Duration {
        self.round_trip + 2 * REACTION_TIME
    }
}

/// A ballot of another coordinator, and when this node learned of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rival {
    pub ballot: Hlc,
    pub seen_at: Duration,
}

/// One coordinator's place in the line for a key.
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// The ballot for which the coordinator waits.
    awaited: Option<Hlc>,
    rivals_passed: u32,
    not_before: Duration,
    failures: u32,
    /// Whether a voter has asked for the next turn.
    is_wanted: bool,
}

impl Turn {
    pub fn is_awaited(&self) -> bool {
        self.awaited.is_some() || self.rivals_passed > 0
    }

    pub fn record_wanted(&mut self) {
        self.is_wanted = true;
    }

    /// Returns the end of the backoff, which even a round that only reads must wait for.
    pub fn backoff_end(&self) -> Duration {
        if self.failures > 0 { self.not_before } else { Duration::ZERO }
    }

    /// Returns the time at which the coordinator may use a ballot, unless `rival` is settled sooner.
    pub fn start_time(
        &mut self,
        rival: Option<Rival>,
        pace: Pace,
        now: Duration,
        rng: &mut impl Rng,
    ) -> Duration {
        let rival = rival.filter(|rival| now < rival.seen_at + pace.patience());
        let ballot = rival.map(|rival| rival.ballot);
        if self.awaited.is_some() && self.awaited != ballot {
            self.rivals_passed += 1;
            // The only other waiter may have waited for longer.
            if self.rivals_passed == 1 {
                self.delay(now + pace.handover_time().mul_f64(rng.random_range(0.0..0.5)));
            }
        }
        self.awaited = ballot;
        match rival {
            Some(rival) if self.rivals_passed < RIVALS_MAX => {
                self.not_before.max(rival.seen_at + pace.patience())
            }
            _ => self.not_before,
        }
    }

    fn delay(&mut self, until: Duration) {
        self.not_before = self.not_before.max(until);
    }

    /// Backs off after a round that has failed.
    pub fn record_failure(&mut self, pace: Pace, now: Duration, rng: &mut impl Rng) {
        let limit = (pace.handover_time() * ((1 << self.failures.min(10)) - 1)).min(BACKOFF_MAX);
        self.delay(now + limit.mul_f64(rng.random_range(0.0..1.0)));
        self.failures += 1;
        self.rivals_passed = self.rivals_passed.min(RIVALS_MAX / 2);
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Goes to the end of the line, after a proposal has been chosen.
    pub fn record_success(&mut self, pace: Pace, now: Duration) {
        let not_before = if self.is_wanted { now + pace.handover_time() } else { now };
        *self = Self { not_before, ..Self::default() };
    }

    /// Keeps the place in the line after a round that has only read.
    pub fn record_read(&mut self) {
        self.failures = 0;
    }
}
