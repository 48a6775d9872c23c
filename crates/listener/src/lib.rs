//! Accepts client connections, and enforces the limits that all client protocols share.
//!
//! [`serve`] runs one accept loop for all [`Port`]s, so they have one limit on connections, one TLS configuration and
//! one shutdown. [`RequestLimits`] bounds the requests and the memory of all ports together.

mod accept;
mod bind;
mod budget;
mod connections;
mod drain;
mod log_throttle;
mod requester;
mod shares;
mod socket;
mod tls;

pub use accept::{CloseSignal, Connection, Port, ServeOptions, TLS_FIRST_BYTE, serve};
pub use bind::bind;
pub use budget::{BudgetExhausted, BudgetReservation, MemoryBudget, RequestLimits};
pub use connections::{ActiveRequest, ConnectionActivity};
pub use drain::{ClientDrain, DrainGuard};
pub use log_throttle::LogThrottle;
pub use requester::Requester;
pub use shares::ConnectionShare;
pub use socket::ClientSocket;
pub use tls::TlsConfig;
