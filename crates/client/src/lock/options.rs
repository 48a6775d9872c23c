//! The options of a lock.

use std::time::Duration;

/// Options for [`crate::Client::lock_with`].
#[derive(Debug, Clone)]
pub struct LockOptions {
    pub(super) ttl: Duration,
    pub(super) wait_max: Option<Duration>,
    pub(super) holder: String,
}

impl LockOptions {
    /// The shortest TTL of a lock.
    pub const TTL_MIN: Duration = Duration::from_secs(1);
    /// The longest TTL of a lock.
    pub const TTL_MAX: Duration = Duration::from_hours(24);

    /// Returns the options with which [`crate::Client::lock`] takes a lock with this TTL.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, wait_max: None, holder: format!("process {}", std::process::id()) }
    }

    /// Limits the wait for another holder, or for the end of an outage. A last attempt follows the wait, so zero means a
    /// single attempt.
    #[must_use]
    pub fn wait(self, wait_max: Duration) -> Self {
        Self { wait_max: Some(wait_max), ..self }
    }

    /// Names the holder in the key's value. The name need not be unique, and is the process ID by default.
    #[must_use]
    pub fn holder(self, name: impl Into<String>) -> Self {
        Self { holder: name.into(), ..self }
    }
}
