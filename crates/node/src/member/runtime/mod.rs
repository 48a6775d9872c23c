//! A member's background work: the thread that runs the gossip protocol with its workers, the feed for followers, and the
//! disk monitor.

pub(super) mod disk_monitor;
mod join_screen;
pub(super) mod protocol;
pub(super) mod repair_pool;
pub(super) mod upstream;
