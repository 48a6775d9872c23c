//! Finds the child relays that callers cannot reach, because such a relay holds a slot that a leaf could use.
//!
//! A *referral* is a redirect to a relay. It has failed if the caller returns and excludes that relay. This is only the
//! caller's word, so it never counts against a relay that has children.

use std::collections::BTreeMap;
use std::time::Duration;

/// A relay is unreachable once this many referrals have failed, over at least `FAILING_FOR`.
const FAILURES_MIN: u32 = 3;
const FAILING_FOR: Duration = Duration::from_secs(10);
/// A failure is forgotten unless another follows within this time.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);
/// An unreachable relay counts as a leaf for a time that doubles with each new finding.
const DEMOTION_MIN: Duration = Duration::from_secs(30);
const DEMOTION_MAX: Duration = Duration::from_secs(30 * 60);
const DEMOTIONS_MAX: usize = 1_024;

/// The current series of failed referrals to one relay.
#[derive(Default)]
pub(super) struct FailedReferrals {
    count: u32,
    first_at: Duration,
    last_at: Duration,
}

impl FailedReferrals {
    /// Records a failure, and returns whether the relay counts as unreachable.
    pub fn record(&mut self, now: Duration) -> bool {
        if self.count == 0 || now > self.last_at + FAILURE_LIFETIME {
            (self.count, self.first_at) = (0, now);
        }
        (self.count, self.last_at) = (self.count.saturating_add(1), now);
        self.count >= FAILURES_MIN && now >= self.first_at + FAILING_FOR
    }
}

/// The URLs of the relays that were unreachable, each with the end and the length of its last demotion.
#[derive(Default)]
pub(super) struct Demotions(BTreeMap<String, (Duration, Duration)>);

impl Demotions {
    pub fn demote(&mut self, url: &str, now: Duration) {
        self.0.retain(|_, (end, _)| now < *end + DEMOTION_MAX);
        let length = self.0.get(url).map_or(DEMOTION_MIN, |(_, length)| DEMOTION_MAX.min(2 * *length));
        if self.0.len() < DEMOTIONS_MAX || self.0.contains_key(url) {
            self.0.insert(url.to_owned(), (now + length, length));
        }
    }

    /// Returns the end of the relay's demotion, if it is demoted.
    pub fn demoted_until(&self, url: &str, now: Duration) -> Option<Duration> {
        self.0.get(url).map(|(end, _)| *end).filter(|end| now < *end)
    }

    /// Returns whether the relay was unreachable recently, in which case one more failure suffices.
    pub fn was_demoted(&self, url: &str, now: Duration) -> bool {
        self.0.get(url).is_some_and(|(end, _)| now < *end + DEMOTION_MAX)
    }
}
