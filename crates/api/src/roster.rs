//! The types of the *roster*, which is each member's list of all followers by name.

use serde::{Deserialize, Serialize};

/// The state of a follower in the roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FollowerState {
    /// The follower replicates from a member, directly or through relays.
    Connected,
    /// The follower reports that it receives no updates, or it has lost its connection only moments ago.
    Disconnected,
    /// The follower has vanished without a clean stop.
    Missing,
    /// The follower has stopped cleanly.
    Stopped,
    /// A state that only a newer version knows.
    #[serde(other)]
    Unknown,
}

impl FollowerState {
    /// The states that this version reports.
    pub const ALL: [Self; 4] = [Self::Connected, Self::Disconnected, Self::Missing, Self::Stopped];

    /// Returns the name used in JSON and in queries.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::Missing => "missing",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the state with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }
}

/// Selects the followers that meet all of its conditions. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RosterFilter {
    /// Text that the name contains, in any case.
    pub name: Option<String>,
    /// The exact zone.
    pub zone: Option<String>,
    /// The exact version.
    pub version: Option<String>,
    /// The exact name of the upstream.
    pub upstream: Option<String>,
    /// The state.
    pub state: Option<FollowerState>,
    /// Whether to select only the followers that have warnings.
    pub warnings: bool,
}

impl RosterFilter {
    /// Returns the query parameters of this filter, before percent-encoding.
    pub fn parameters(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [
            ("name", self.name.as_deref()),
            ("zone", self.zone.as_deref()),
            ("version", self.version.as_deref()),
            ("upstream", self.upstream.as_deref()),
            ("state", self.state.map(FollowerState::name)),
            ("warnings", self.warnings.then_some("true")),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

/// One page of the roster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RosterView {
    /// The name of the responding member.
    pub node: String,
    /// The counts of all followers, whatever the filters select.
    pub counts: RosterCounts,
    /// The selected followers, sorted by name.
    pub followers: Vec<RosterEntry>,
    /// The value of `start` for the next page, or null if this is the last one.
    pub next: Option<String>,
}

/// The number of followers in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RosterCounts {
    /// The named followers that replicate.
    pub connected: u64,
    /// The followers that report that they receive no updates, or that were lost only moments ago.
    pub disconnected: u64,
    /// The followers that have vanished without a clean stop.
    pub missing: u64,
    /// The followers that have stopped cleanly.
    pub stopped: u64,
    /// The connected followers that have warnings.
    pub with_warnings: u64,
    /// The connected followers that the roster lacks, because it is full. This is too high for
    /// a few seconds after a follower has moved or gone.
    pub unnamed: u64,
}

/// A follower, as it has last described itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RosterEntry {
    /// The follower's name.
    pub name: String,
    /// The follower's state.
    pub state: FollowerState,
    /// The follower's zone, or null if it has none.
    pub zone: Option<String>,
    /// The version that the follower runs.
    pub version: String,
    /// Whether the follower accepts children.
    pub relay: bool,
    /// The name of its upstream, or null if it has none.
    pub upstream: Option<String>,
    /// A coarse upper bound on its staleness in milliseconds. Null if it no longer reports, or has not synced since it started.
    pub staleness_ms: Option<u64>,
    /// Its warnings when it was last seen.
    pub warnings: Vec<RosterWarning>,
    /// The time at which its connection was last considered open, or of its last report (RFC 3339).
    #[cfg_attr(feature = "schema", schema(format = DateTime))]
    pub last_seen: String,
    /// The percent-encoded key prefixes that the follower holds. Omitted if it holds all data, and in the result of a
    /// wait. A long list ends with a count such as `(3 more)`, and only admins see the prefixes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(nullable = false))]
    pub scope: Option<Vec<String>>,
}

impl RosterEntry {
    /// Creates the entry of a leaf that holds all data, and has no zone, upstream or warnings.
    pub fn new(name: String, state: FollowerState, version: String, last_seen: String) -> Self {
        Self {
            name,
            state,
            zone: None,
            version,
            relay: false,
            upstream: None,
            staleness_ms: None,
            warnings: Vec::new(),
            last_seen,
            scope: None,
        }
    }
}

/// A problem of a follower.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RosterWarning {
    /// The type of a warning in the follower's `/readyz`, or `not-ready` or `duplicate-name`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A human-readable description of the problem, which only admins see.
    pub detail: String,
}

/// The result of waiting for the followers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FollowersWaited {
    /// Whether every selected follower has all writes that a majority of the members had when the wait began.
    pub complete: bool,
    /// The number of followers that have confirmed those writes.
    pub confirmed: u64,
    /// The number of followers that have not, without those that have stopped cleanly.
    pub unconfirmed: u64,
    /// The first 1,000 of the unconfirmed followers.
    pub followers: Vec<RosterEntry>,
    /// Another reason why the wait is not complete, or null.
    pub reason: Option<String>,
}

/// The result of removing followers from the roster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FollowersForgotten {
    /// The names that were removed.
    pub forgotten: Vec<String>,
    /// The requested names that stay, because those followers are running.
    pub running: Vec<String>,
    /// The requested names that the roster does not have.
    pub unknown: Vec<String>,
}
