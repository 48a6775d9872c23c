//! The node's files, and the monitors that guard its disk.

pub(super) mod blocking_limiter;
pub(super) mod damage;
pub(super) mod disk_space;
pub(super) mod files;
pub(super) mod watchdog;
