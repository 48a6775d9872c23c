//! Tests of the public API. They are unit tests so that they can share `support` with the tests of private code.

mod cost;
mod malformed_messages;
mod sketch;
mod sketch_diff;
mod snapshot;
pub(crate) mod support;
mod tree;
mod tree_diff;
