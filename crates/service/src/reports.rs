//! The interface to the reports that a member has received from the agents of bundles.

use std::collections::BTreeMap;

use api::reports::{AgentReport, AgentState, ReportReceipt, ReportsView};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportsRequest {
    pub bundle: String,
    /// The first name of an agent.
    pub start: String,
    pub state: Option<AgentState>,
    /// A page exceeds this number rather than separate the reports that share a name.
    pub limit: usize,
}

/// The number of agents in each state, by bundle.
pub type ReportCounts = BTreeMap<String, BTreeMap<AgentState, u64>>;

pub trait ReportService: Send + Sync {
    /// Stores a report, and charges its memory to the access token with the name `account`.
    fn put(&self, account: &str, bundle: &str, agent: &str, report: AgentReport) -> ReportReceipt;

    fn list(&self, request: &ReportsRequest) -> ReportsView;

    /// Counts the agents of the largest bundles. Their number is bounded, because each adds series to the metrics.
    fn counts(&self) -> ReportCounts;
}
