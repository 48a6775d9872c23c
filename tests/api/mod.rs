//! Tests of the HTTP API: keys, listings, typed values, quorums, watches and access control.

mod access_control;
mod bulk_operations;
mod catalogue;
mod combined_writes;
// Other systems limit the backlog to 128 connections by default.
#[cfg(target_os = "linux")]
mod connection_burst;
pub mod credentials;
mod expiry;
mod host_names;
mod idle_connections;
mod invalid_input;
mod openapi;
mod quorum;
mod routes;
mod shares;
mod types;
mod unless_prefix;
mod unread_siblings;
mod watch;
mod watch_renewals;
mod watch_snapshots;
pub(crate) mod write_groups;
mod write_reads;
