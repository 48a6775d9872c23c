//! The secrets and certificates of a node, which can be replaced while it runs.

pub(super) mod credentials;
pub(super) mod https;
pub(super) mod reload;
