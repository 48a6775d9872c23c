//! The tests of this crate as one program: one for each file would take minutes to build.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod cost;
mod malformed_messages;
mod seeds;
mod sketch;
mod sketch_diff;
mod snapshot;
mod support;
mod tree;
mod tree_diff;
