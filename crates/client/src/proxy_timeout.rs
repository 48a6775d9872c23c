//! Recognizes a wait that a proxy's timeout has cut, and chooses a shorter one.

use std::time::{Duration, Instant};

use crate::error::Error;

/// A wait that fails sooner than this was not ended by a proxy's timeout.
const PROXY_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// A wait that misses its timeout by more than this was ended early, or was repeated at another node.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);

/// Returns whether a proxy's timeout may be the reason why a wait has ended with this error.
pub(crate) fn was_cut(error: &Error, started_at: Instant, wait: Duration) -> bool {
    matches!(error, Error::Unreachable { sent: true, .. } | Error::Decode { .. })
        && (PROXY_TIMEOUT_MIN..wait.saturating_add(TOLERANCE)).contains(&started_at.elapsed())
}

/// Returns a wait that fits the timeout of a proxy which has cut one after this time.
pub(crate) fn shorter_wait(cut_after: Duration) -> Duration {
    cut_after * 2 / 3
}
