//! The limits on which several layers of the protocol depend.

/// The maximum number of plain siblings that a client's write may leave. A merge can leave more.
pub const SIBLINGS_MAX: usize = 64;
/// The maximum number of frames queued for one peer, including those being written.
pub const QUEUE_FRAMES_MAX: usize = 1_024;
