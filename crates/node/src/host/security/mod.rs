//! The secrets and certificates of a node, which can be replaced while it runs.

mod client_ca;
pub mod credentials;
pub mod expiry;
pub mod https;
pub mod reload;
