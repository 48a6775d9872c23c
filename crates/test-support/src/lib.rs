//! Helpers shared by the tests of several crates and by the fuzz targets. Use this crate only as a
//! dev-dependency.
//!
//! | module | feature | contents |
//! |---|---|---|
//! | `golden` | | golden-file tests of binary formats |
//! | `frozen_lines` | | golden-file tests of public names, such as flags and metrics |
//! | `ports` | | ports that no other test uses |
//! | `set_on_drop` | | a flag that stops background threads, also after a panic |
//! | `authority` | `authority` | a certificate authority for TLS tests |
//! | `fake`, `router` | `http` | an in-memory service, and the HTTP router on top of it |
//! | `followers` | `follow` | a member and a follower on in-memory stores |
//! | `hashes` | `follow`, `gossip` | edits of a hash, for the tests of patches |
//! | `small_disk` | `small-disk` | a small file system for tests that fill a disk |
//! | `fuzz` | `bundle`, `follow`, `gossip`, `http`, `merkle` | the entry points of the fuzz targets |
//!
//! Some helpers use the types of the crate under test. They work in that crate's integration tests, but not
//! in its unit tests. Cargo compiles a second copy of the crate for the unit tests, and the types of the two
//! copies are incompatible.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is how a test helper reports a failure"
)]
#![allow(clippy::new_without_default, reason = "no test needs `Default`")]

#[cfg(feature = "authority")]
pub mod authority;
#[cfg(feature = "http")]
pub mod fake;
#[cfg(feature = "follow")]
pub mod followers;
pub mod frozen_lines;
pub mod fuzz;
pub mod golden;
#[cfg(any(feature = "follow", feature = "gossip"))]
pub mod hashes;
pub mod ports;
#[cfg(feature = "http")]
pub mod router;
pub mod set_on_drop;
#[cfg(feature = "small-disk")]
pub mod small_disk;
