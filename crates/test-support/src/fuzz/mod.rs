//! The entry points of the fuzz targets. Each accepts arbitrary bytes, always terminates, and panics if an
//! invariant is violated.
//!
//! The targets in `fuzz/` call them with generated input, and the regular tests call them with the files in
//! `fuzz/seeds/`.

#[cfg(feature = "bundle")]
pub mod bundle;
#[cfg(feature = "commit-log")]
pub mod commit_log;
#[cfg(feature = "gossip")]
pub mod decoders;
#[cfg(feature = "merkle")]
pub mod diff;
#[cfg(feature = "follow")]
pub mod follower_link;
#[cfg(feature = "history")]
pub mod history;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "gossip")]
pub mod patch;
#[cfg(feature = "redis")]
pub mod redis;
