//! The state that outlives a request: the service, the limits, the audit log and the metrics.

pub(crate) mod app;
pub(crate) mod audit;
pub(crate) mod metrics;
