//! The steps of a node's startup: acquiring its data directory and ports, finding its cluster, opening its
//! store and starting the HTTP server.

pub(super) mod bootstrap;
pub(super) mod client_server;
pub(super) mod duplicate_node;
pub(super) mod open_store;
mod rejoin;
pub(super) mod resources;
