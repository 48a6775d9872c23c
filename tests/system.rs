//! All tests of whole systems, in one program: it is linked once, and a test that waits leaves its place to others.
//!
//! Each folder is a subject. `cargo test --workspace --test system disk::` runs the tests of one, and `disk::crashes::` those of a file.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod api;
mod bundles;
mod cli;
mod cluster;
mod deploy;
mod disk;
mod followers;
mod frozen;
mod operations;
mod redis;
mod repo;
mod support;
