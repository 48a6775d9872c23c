//! Exponential backoff. The default delays are those between attempts to connect to a peer.

use std::time::Duration;

/// The initial delay after a failed connection attempt.
pub const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The maximum delay between connection attempts.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection that lasts at least this long resets the backoff.
const HEALTHY_CONNECTION_LIFETIME: Duration = Duration::from_secs(1);

/// Exponential backoff between attempts.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    current_delay: Duration,
    min: Duration,
    max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(BACKOFF_MIN, BACKOFF_MAX)
    }
}

impl Backoff {
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { current_delay: min, min, max }
    }

    /// Resets the delay to its minimum.
    pub fn reset(&mut self) {
        self.current_delay = self.min;
    }

    /// Resets the backoff if the connection that just closed lasted long enough to count as healthy.
    pub fn reset_if_long_lived(&mut self, lifetime: Duration) {
        if lifetime >= HEALTHY_CONNECTION_LIFETIME {
            self.reset();
        }
    }

    /// Sets the delay to its maximum, for a peer that should not be dialed again soon.
    pub fn set_to_max(&mut self) {
        self.current_delay = self.max;
    }

    /// Returns the current delay scaled by `jitter`, and doubles the next delay. `jitter` should be random
    /// between 0.5 and 1, so that the peers of a restarted node do not all reconnect at the same time.
    pub fn next_delay(&mut self, jitter: f64) -> Duration {
        let delay = self.current_delay.mul_f64(jitter);
        self.current_delay = self.current_delay.saturating_mul(2).min(self.max);
        delay
    }
}
