//! All tests of whole systems, in one program: it is linked once, and a test that waits leaves its place to others.
//!
//! `cargo test --workspace --test system access::` runs those of one file.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod access;
mod advice;
mod api;
mod arrows;
mod as_typed;
mod bench;
mod chaos;
mod clocks;
mod command_line;
mod conflicts;
mod containers;
mod crashes;
mod damage;
mod dashboard;
mod dev;
mod docs;
mod edit;
mod engines;
mod expiry;
mod faults;
mod file_damage;
mod flips;
mod folders;
mod frozen;
mod governor;
mod hangup;
mod heal;
mod idle_connections;
mod leave;
mod lost_disks;
mod maintenance;
mod many;
mod membership;
mod metrics;
mod nearby;
mod openapi;
#[path = "../crates/transport/src/tests/operator.rs"]
mod operator;
mod quorum;
mod reached;
mod refusals;
mod repairs;
mod replication;
mod restored;
mod restoring;
mod saved;
#[cfg(target_os = "linux")]
mod service_manager;
mod simulate;
mod slow_readers;
mod source_tree;
mod stalls;
mod starts;
mod style;
mod support;
mod tls;
mod tools;
mod traces;
mod transfer;
mod twins;
mod upkeep;
mod verify;
mod volumes;
mod watch;
