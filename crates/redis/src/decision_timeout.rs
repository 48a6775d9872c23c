//! Chooses the time that a majority has to decide a command.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A step of [`crate::retries`] ends an eighth later than these, which is still before a client repeats its command: after
/// 3 s with older releases of go-redis, and after 5 s with newer ones and with redis-py.
const SHORTEST: Duration = Duration::from_millis(2_500);
const LONGEST: Duration = Duration::from_millis(4_200);
/// Distant members take turns on a busy key, so a decision can last this many times as long as the average one.
const AVERAGES_PER_TIMEOUT: u32 = 20;
/// Each duration enters the average with the inverse of this weight.
const SMOOTHING: u64 = 8;

/// The timeout of a node's decisions. It is short unless the recent ones were slow.
#[derive(Debug)]
pub struct DecisionTimeout {
    shortest: Duration,
    longest: Duration,
    average_micros: AtomicU64,
}

impl DecisionTimeout {
    /// The timeout starts at its longest. Tests can lengthen both limits with `adjust`.
    pub fn new(adjust: fn(Duration) -> Duration) -> Self {
        let average_micros = AtomicU64::new(to_micros(LONGEST / AVERAGES_PER_TIMEOUT));
        Self { shortest: adjust(SHORTEST), longest: adjust(LONGEST), average_micros }
    }

    pub(crate) fn get(&self) -> Duration {
        let average = Duration::from_micros(self.average_micros.load(Ordering::Relaxed));
        (average * AVERAGES_PER_TIMEOUT).min(self.longest).max(self.shortest)
    }

    /// Records the duration of a successful decision. Concurrent calls may lose one, which an average tolerates.
    pub(crate) fn record(&self, duration: Duration) {
        let average = self.average_micros.load(Ordering::Relaxed);
        let sum = average * (SMOOTHING - 1) + to_micros(duration);
        self.average_micros.store(sum / SMOOTHING, Ordering::Relaxed);
    }
}

fn to_micros(duration: Duration) -> u64 {
    duration.min(LONGEST).as_micros() as u64
}

#[test]
fn timeout_follows_the_recent_decisions_within_its_limits() {
    let timeout = DecisionTimeout::new(|limit| limit);
    for (millis, expected) in [(5, SHORTEST), (240, LONGEST), (60_000, LONGEST), (100, SHORTEST)] {
        (0..100).for_each(|_| timeout.record(Duration::from_millis(millis)));
        assert_eq!(timeout.get(), expected);
    }
    assert!(SHORTEST * 9 / 8 < Duration::from_secs(3) && LONGEST * 9 / 8 < Duration::from_secs(5));
}
