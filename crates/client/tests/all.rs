//! Combines the integration tests of this crate into one test binary.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod chooser;
mod client;
mod connections;
mod failures;
mod hanging;
mod lock;
mod long_poll;
mod mirror;
mod moves;
mod newer_nodes;
mod ranges;
mod register;
mod scopes;
mod send;
mod slow_links;
mod support;
mod token_files;
mod transfers;
mod unsent;
mod watch;
