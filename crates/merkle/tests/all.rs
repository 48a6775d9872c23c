//! All integration tests of this crate, in one binary. Building one binary per file would take minutes.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod cost;
mod malformed_messages;
#[expect(clippy::disallowed_methods, reason = "these tests read and write the fuzz seeds")]
mod seeds;
mod sketch;
mod sketch_diff;
mod snapshot;
mod support;
mod tree;
mod tree_diff;
