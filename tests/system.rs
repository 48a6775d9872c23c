//! All tests of whole systems, in one program: it is linked once, and a test that waits leaves its place to others.
//!
//! `cargo test --workspace --test system access::` runs those of one file.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing)]

mod access_control;
mod api;
mod bench;
mod bench_fleet;
mod bit_flips;
mod bulk_operations;
mod chaos;
mod chart;
mod cli_arguments;
mod cli_files;
mod cli_tools;
mod clocks;
mod command_line;
mod conflicts;
mod connection_errors;
mod connectivity;
mod containers;
mod crashes;
mod dashboard;
mod dependencies;
mod dev;
mod directory_transfer;
mod docs;
mod drain;
mod duplicate_node;
mod edit;
mod endpoints;
mod engines;
mod expiry;
mod export_import;
mod faults;
mod file_damage;
mod follower_commands;
mod followers;
mod frozen;
mod gate;
mod governor;
mod idle_connections;
mod import_restore;
mod invalid_input;
mod kubernetes;
mod leave;
mod lost_disks;
mod maintenance;
mod membership;
mod metrics;
mod openapi;
mod operations;
mod quorum;
mod record_recovery;
mod redis;
mod rejoin;
mod repairs;
mod replication;
mod restored;
mod scale_down;
#[cfg(target_os = "linux")]
mod service_manager;
mod sighup;
mod simulate;
mod slow_readers;
mod source_tree;
mod stalls;
mod startup;
mod store_damage;
mod support;
mod tls;
mod traces;
mod types;
mod verify;
mod volumes;
mod watch;
