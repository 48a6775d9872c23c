//! The steps that a node takes before it runs as a member.

pub(super) mod bootstrap;
pub(super) mod connection_limits;
pub(super) mod duplicate_node;
mod http_server;
pub(super) mod open_store;
pub(super) mod resources;
pub(super) mod retry;
pub(super) mod systemd;
