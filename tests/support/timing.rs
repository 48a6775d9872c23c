//! The time limits of the tests, and of the processes that they start. Each limit exceeds those that it waits for.

use std::time::Duration;

/// How long a member may stall before its peers declare it down, and before a node or a command stops waiting for its
/// response. It equals the longest `timeout` that a request can have.
pub const STALL_TIMEOUT: Duration = service::TIMEOUT_MAX;

/// How long a test waits for an HTTP response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// How long a test waits for a condition or a process that takes a second or two on an idle machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How soon a member declares a silent peer down. A peer that stops cleanly is down at once in either case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureDetector {
    /// Only after [`STALL_TIMEOUT`], so that a busy machine is not taken for a failure.
    Patient,
    /// Within seconds, as in production.
    Normal,
}
