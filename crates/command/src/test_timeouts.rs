//! Lets the system tests lengthen the timeouts after which a node or a command gives up on a member. A busy machine
//! then slows a test down instead of failing it.
//!
//! The variables hold whole seconds. Builds without debug assertions ignore them, so they are no settings for users.

use std::sync::LazyLock;
use std::time::Duration;

/// The variable for [`suspicion_timeout`].
pub const SUSPICION_VARIABLE: &str = "TEST_SUSPICION_SECONDS";
/// The variable for [`response_timeout`].
pub const RESPONSE_VARIABLE: &str = "TEST_RESPONSE_SECONDS";

/// Returns how long the failure detector suspects a member before it declares the member down.
pub fn suspicion_timeout(normal: Duration) -> Duration {
    normal.max(read(SUSPICION_VARIABLE))
}

/// Returns how long to wait for a member's response.
pub fn response_timeout(normal: Duration) -> Duration {
    static MINIMUM: LazyLock<Duration> = LazyLock::new(|| read(RESPONSE_VARIABLE));
    normal.max(*MINIMUM)
}

fn read(variable: &str) -> Duration {
    if !cfg!(debug_assertions) {
        return Duration::ZERO;
    }
    let seconds = std::env::var(variable).ok().and_then(|text| text.parse::<u16>().ok());
    Duration::from_secs(seconds.unwrap_or(0).into())
}
