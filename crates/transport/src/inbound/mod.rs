//! Accepts inbound connections, performs their handshakes and forwards their frames (protocol messages) to
//! the driver (the code that runs the protocol).
//!
//! The node limits the total number of connections, and the number of unfinished handshakes per IP address.
//! Each peer sends its frames to this node over a single connection, which is called the peer's *link*.

mod handshake;
mod limiter;
mod links;
mod listener;
mod receiver;

pub(crate) use links::InboundLinks;
pub(crate) use listener::run;
