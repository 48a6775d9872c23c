//! The node's files, and the monitoring of free space and hung disk operations.

pub mod blocking_limiter;
pub mod disk_space;
pub mod files;
pub mod watchdog;
