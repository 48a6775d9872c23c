//! The I/O of the commands.

pub mod directory;
pub mod failover;
pub mod hook;
pub mod members;
pub mod remote;
pub mod source;
