//! Tests of what an operator sees of a node: its start and stop, memory, metrics, traces, history and dashboard.

mod dashboard;
mod drain;
pub mod history;
mod memory_limit;
pub mod metrics;
mod notifications;
mod proxies;
mod quotas;
#[cfg(target_os = "linux")]
mod service_manager;
mod sighup;
mod startup;
mod traces;
