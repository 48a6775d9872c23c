//! Tests of the crate's public API. They are unit tests so that they can share the helpers in `support` with
//! the tests of private code.

mod cost;
mod malformed_messages;
mod sketch;
mod sketch_diff;
mod snapshot;
pub(crate) mod support;
mod tree;
mod tree_diff;
