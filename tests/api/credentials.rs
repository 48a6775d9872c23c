//! Tests the rotation of access tokens, the notices of their expiry, and client certificates.

pub mod certificates;
mod reloading;
pub mod tokens;
