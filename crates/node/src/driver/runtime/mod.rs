//! The thread that runs the gossip protocol, and the queues and worker threads around it.

pub mod disk_monitor;
mod join_screen;
pub(super) mod pending_requests;
pub(super) mod protocol;
pub(super) mod repair_pool;
pub(super) mod written_keys;
