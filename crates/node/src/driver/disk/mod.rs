//! The node's files, and the monitoring of free space, damaged records and hung disk operations.

pub(super) mod blocking_limiter;
pub(super) mod damage;
pub(super) mod disk_space;
pub(super) mod files;
pub(super) mod watchdog;
