//! Decides when a member or a follower opens its store again after a failure of the disk.

use std::time::Duration;

/// How often a node with a stopped store checks whether its disk accepts writes again.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The pause before a store is reopened. It grows while the attempts do not last.
#[derive(Debug, Default)]
pub struct ReopenBackoff {
    delay: Duration,
    last_failure_at: Duration,
}

impl ReopenBackoff {
    /// Records a failure at the monotonic time `now`, and returns the pause before the next attempt.
    pub fn record_failure(&mut self, now: Duration) -> Duration {
        let has_lasted = now >= self.last_failure_at + 4 * DELAY_MAX;
        let doubled = if has_lasted { Duration::ZERO } else { 2 * self.delay };
        (self.delay, self.last_failure_at) = (doubled.clamp(DELAY_MIN, DELAY_MAX), now);
        self.delay
    }

    /// Returns whether so many attempts have failed in a row that the pause no longer grows.
    #[must_use]
    pub fn is_at_maximum(&self) -> bool {
        self.delay == DELAY_MAX
    }
}
