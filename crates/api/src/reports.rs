//! The types of *reports*, in which the agents of a bundle state what they have installed. A member keeps the reports
//! that it receives in memory, and does not replicate them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An idle agent repeats its report at this interval.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// The time that each agent adds to the window over which all spread their reports. It yields 500 reports per second.
pub const SPREAD_PER_AGENT: Duration = Duration::from_millis(2);
/// The maximum length of a report's error, in bytes.
pub const ERROR_BYTES_MAX: usize = 300;
/// The maximum number of reports in a response.
pub const PAGE_MAX: usize = 5_000;
/// Describes the texts that [`is_name`] accepts.
pub const NAME_RULE: &str = "1 to 128 letters, digits, '.', '_' or '-', and start with a letter or digit";

/// An agent is silent once it has missed two reports.
const SILENT_AFTER_MS: u64 = 2 * REPORT_INTERVAL.as_millis() as u64 + 60_000;
/// Two runs must overlap by this long to count as concurrent, because reports and responses take time to arrive.
const OVERLAP_MS_MIN: u64 = 2_000;

/// Returns whether `text` is valid as the name of a bundle or an agent, or as an ID in a report.
pub fn is_name(text: &str) -> bool {
    text.len() <= 128
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns the key that lists the revisions of a bundle. A client that may read it may also read the reports.
pub fn index_key(bundle: &str) -> String {
    format!("bundles/{bundle}/index")
}

/// The state of an agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum AgentState {
    /// The agent could not install or restore a revision.
    Failed,
    /// The health check of the installed revision keeps failing.
    Unhealthy,
    /// The agent cannot read the list of revisions, or does not trust the newest one.
    Blocked,
    /// The agent has stopped reporting. Members derive this state from the age of a report.
    Silent,
    /// The agent is installing a revision.
    Installing,
    /// No revision is meant for the agent yet.
    #[default]
    Waiting,
    /// The installed revision passes its health check.
    Healthy,
    /// The agent has stopped cleanly.
    Stopped,
    /// A state that only a newer version knows.
    #[serde(other)]
    Unknown,
}

impl AgentState {
    /// The states that this version reports, the most urgent first.
    pub const ALL: [Self; 8] = [
        Self::Failed,
        Self::Unhealthy,
        Self::Blocked,
        Self::Silent,
        Self::Installing,
        Self::Waiting,
        Self::Healthy,
        Self::Stopped,
    ];

    /// Returns the name used in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Unhealthy => "unhealthy",
            Self::Blocked => "blocked",
            Self::Silent => "silent",
            Self::Installing => "installing",
            Self::Waiting => "waiting",
            Self::Healthy => "healthy",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }
}

/// What an agent states about itself. A member ignores unknown fields, so agents may be upgraded first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct AgentReport {
    /// A random number that identifies this run of the agent.
    #[cfg_attr(feature = "schema", schema(format = "uint32", maximum = 4_294_967_295_usize))]
    pub run: u32,
    /// The time since the start of the run. It orders the reports of one run.
    #[cfg_attr(feature = "schema", schema(format = "uint64", maximum = 18_446_744_073_709_551_615_usize))]
    pub uptime_ms: u64,
    /// The agent's state.
    pub state: AgentState,
    /// The ID of the revision that the application has loaded.
    #[cfg_attr(feature = "schema", schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"))]
    pub installed: Option<String>,
    /// The ID of the highest revision that is meant for the agent.
    #[cfg_attr(feature = "schema", schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"))]
    pub target: Option<String>,
    /// The name of the newest record that the agent has seen.
    #[cfg_attr(feature = "schema", schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"))]
    pub seen: Option<String>,
    /// How long the installed revision has been healthy since the agent saw that record, or null if it is not healthy.
    #[cfg_attr(feature = "schema", schema(format = "uint64", maximum = 18_446_744_073_709_551_615_usize))]
    pub healthy_ms: Option<u64>,
    /// A description of the agent's problem, of at most 300 bytes.
    pub error: Option<String>,
}

/// The response to a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ReportReceipt {
    /// The agent should delay each report by a random time up to this, unless a stage has failed.
    pub spread_ms: u64,
}

/// The last report of one run of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ReportEntry {
    /// The agent's name.
    pub agent: String,
    /// The time since the member received the report.
    pub age_ms: u64,
    /// The report.
    pub report: AgentReport,
}

impl AgentReport {
    /// Returns the state that applies once the report has this age.
    pub fn state_at(&self, age_ms: u64) -> AgentState {
        if age_ms > SILENT_AFTER_MS && self.state != AgentState::Stopped {
            AgentState::Silent
        } else {
            self.state
        }
    }
}

impl ReportEntry {
    /// Returns the agent's current state.
    pub fn state(&self) -> AgentState {
        self.report.state_at(self.age_ms)
    }

    /// Returns whether this is another run that seems to continue beside that of a `newer` report. If both have one
    /// name, two agents share it.
    pub fn runs_beside(&self, newer: &Self) -> bool {
        self.report.run != newer.report.run
            && !matches!(self.state(), AgentState::Silent | AgentState::Stopped)
            && self.age_ms.saturating_add(OVERLAP_MS_MIN)
                < newer.age_ms.saturating_add(newer.report.uptime_ms)
    }
}

/// One page of the reports that a member has received for a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ReportsView {
    /// The name of the responding member.
    pub node: String,
    /// The reports, ordered by agent. A name that several agents share appears several times.
    pub reports: Vec<ReportEntry>,
    /// The `start` of the next page, or null on the last page.
    pub next: Option<String>,
}
