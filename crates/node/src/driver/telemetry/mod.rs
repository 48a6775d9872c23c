//! The status, readiness, metrics and traces that a node reports.

pub(super) mod cluster_view;
pub(super) mod connectivity;
pub(super) mod history;
pub(super) mod latency;
pub(super) mod metrics;
pub(super) mod readiness;
pub(super) mod repair_stall;
pub(super) mod traces;
