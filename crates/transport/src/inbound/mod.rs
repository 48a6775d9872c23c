//! Accepts inbound connections, performs their handshakes and forwards their frames to the driver.
//!
//! The number of connections is limited in total, and per IP address during the handshake. Each peer has at
//! most one inbound frame connection, called its *link*.

mod handshake;
mod limiter;
mod links;
mod listener;
mod receiver;

pub(crate) use links::InboundLinks;
pub(crate) use listener::run;
