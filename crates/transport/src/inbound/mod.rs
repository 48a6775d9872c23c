//! Accepts inbound connections, performs their handshakes and forwards their frames to the driver (the code
//! that runs the protocol).
//!
//! One limit applies to the total number of connections, and another to the unfinished handshakes per IP
//! address. Each peer has at most one connection on which it sends frames to this node, called its *link*.

mod handshake;
mod limiter;
mod links;
mod listener;
mod receiver;

pub(crate) use links::InboundLinks;
pub(crate) use listener::run;
