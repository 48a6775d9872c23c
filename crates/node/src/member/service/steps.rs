//! Sizes the *steps* of an operation on any number of keys, which waits for the quorum after each.

use std::time::Duration;

/// A link's burst allowance can make a small step look fast.
const STEP_GROWTH_MAX: f64 = 16.0;

/// Returns the size of the step that follows one of `size`: what the members can confirm in half of the `timeout` at the same
/// rate.
pub(super) fn next_step_size(size: usize, elapsed: Duration, timeout: Duration) -> usize {
    ((size as f64 * (timeout / 2).div_duration_f64(elapsed).min(STEP_GROWTH_MAX)) as usize).max(1)
}
