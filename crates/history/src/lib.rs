//! The files in which a member records the changes that it coordinates.
//!
//! A [`Log`] is a directory of *segments*, which are append-only files of checksummed records. A log may lose records,
//! because it must never hold up a write. Readers detect each loss, and report it as a [`Gap`].
//!
//! All times are Unix microseconds. A record's time also identifies it within its member.

mod id;
mod index;
mod log;
pub mod record;
pub mod removals;
mod scan;
pub mod search;
mod segments;
pub mod states;

pub use id::ChangeId;
pub use log::{Log, LogConfig, LogStats, STALL_TIMEOUT};
pub use scan::{Gap, GapCause, Position};
