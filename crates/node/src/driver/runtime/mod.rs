//! The thread that runs the gossip protocol, and the queues and worker threads around it.

pub(super) mod clock;
pub(super) mod inbound;
pub(super) mod merge_pool;
pub(super) mod pending_requests;
pub(super) mod protocol;
pub(super) mod written_keys;
