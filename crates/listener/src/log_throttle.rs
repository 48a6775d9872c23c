//! Limits the rate of a log line that clients can trigger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows one log line per interval.
#[derive(Debug)]
pub struct LogThrottle {
    interval: Duration,
    logged_at: Mutex<Option<Instant>>,
}

impl LogThrottle {
    pub fn new(interval: Duration) -> Self {
        Self { interval, logged_at: Mutex::default() }
    }

    /// Returns whether the caller may log now. If so, the next interval starts.
    pub fn allows(&self) -> bool {
        let mut logged_at = self.logged_at.lock();
        let is_due = logged_at.is_none_or(|logged_at| logged_at.elapsed() >= self.interval);
        if is_due {
            *logged_at = Some(Instant::now());
        }
        is_due
    }
}
