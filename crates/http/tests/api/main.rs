//! Tests the HTTP API against an in-memory service, both by calling the router directly and over a real
//! socket.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod access;
mod batch;
mod dashboard;
mod followers;
mod forwarding;
mod fuzzed;
mod keys;
mod listing;
mod membership;
mod metrics;
mod node_state;
mod openapi;
mod options;
mod problems;
mod raw_http;
mod repairs;
mod reports;
mod socket;
mod standards;
mod traces;
mod transfer;
mod watch;
