//! The status, readiness and metrics that a member reports.

pub(super) mod broken_links;
mod catch_up;
pub(super) mod cluster_view;
pub(super) mod connectivity;
pub(super) mod history;
pub(super) mod metrics;
mod quotas;
pub(super) mod readiness;
pub(super) mod repair_stall;
