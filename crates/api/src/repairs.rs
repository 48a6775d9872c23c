//! The responses of `/v1/repairs` and `/v1/drills`. A drill is a simulated network partition.
//!
//! A repair session is one anti-entropy exchange: two members compare their Merkle roots, find the keys that
//! differ, and send each other the missing entries. The *responding node* is the node that answers the HTTP
//! request. It can be on either side of a session.

use std::collections::BTreeMap;
use std::fmt;

use model::NodeId;
use serde::{Deserialize, Serialize};

use crate::text;

/// The repair sessions and repair statistics of one node.
///
/// Sessions that find equal roots run about once a second, so they are counted in `checks` instead of being
/// listed in `repairs`. A session that an operator requested is always listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RepairsView))]
pub struct Repairs {
    /// The name of the responding node.
    pub node: String,
    /// The ID of the responding node, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// The node's current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The running sessions, followed by the most recently finished ones, newest first.
    pub repairs: Vec<RepairSession>,
    /// The number of sessions that found equal roots and had nothing to repair, since the node started.
    pub checks: u64,
    /// The number of sessions that have finished since the node started, by outcome.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub outcomes: BTreeMap<String, u64>,
    /// The number of sessions that have failed since the node started, by reason.
    pub failures: BTreeMap<String, u64>,
    /// The totals of all sessions that have finished since the node started.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub totals: RepairTotals,
    /// The state of the governor, which limits the repair rate. Null until the node is a member.
    pub governor: Option<Governor>,
}

/// The totals of a node's finished repair sessions, including those that found equal roots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TotalsView))]
pub struct RepairTotals {
    /// The number of sessions.
    pub sessions: u64,
    /// The number of differing keys that either side found.
    pub found: u64,
    /// The number of entries sent.
    pub sent: u64,
    /// The number of entries received.
    pub received: u64,
    /// The number of bytes sent, including framing.
    pub bytes_sent: u64,
    /// The number of bytes received, including framing.
    pub bytes_received: u64,
}

/// A repair session with one peer, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = SessionView))]
pub struct RepairSession {
    /// The session ID, which is the same on both sides.
    pub id: String,
    /// The peer's name.
    pub peer: String,
    /// The peer's node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub peer_id: NodeId,
    /// Whether the responding node initiated the session.
    pub initiated: bool,
    /// The start time by the responding node's clock, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The duration of the session so far, in milliseconds.
    pub elapsed_ms: u64,
    /// The duration of the session so far, in microseconds.
    pub elapsed_us: u64,
    /// The current phase.
    pub phase: RepairPhase,
    /// The outcome, or null while the session is running.
    pub outcome: Option<RepairOutcome>,
    /// A human-readable description of the error that ended the session, or null if there was none.
    pub failure: Option<String>,
    /// The method used to find the differences, or null until one is chosen.
    pub method: Option<RepairMethod>,
    /// A human-readable reason for the choice of method. Empty until a method is chosen.
    pub reason: String,
    /// The number of differing keys, as estimated at the start of the session.
    pub estimate: u64,
    /// The number of differing keys that either side found.
    pub found: u64,
    /// The number of entries sent.
    pub sent: u64,
    /// The number of entries received.
    pub received: u64,
    /// The number of bytes sent, including framing.
    pub bytes_sent: u64,
    /// The number of bytes received, including framing.
    pub bytes_received: u64,
    /// The bytes used to find the differences, in both directions.
    pub bytes_find: u64,
    /// The bytes used to list the differing keys and to request their entries, in both directions.
    pub bytes_names: u64,
    /// The theoretical minimum of the transfer, in bytes: the size of the keys and values that either side
    /// lacked.
    pub bytes_ideal: u64,
    /// The number of round trips until both sides knew the differences.
    pub round_trips: u32,
    /// The number of frames, in both directions.
    pub frames: u32,
    /// The recent transfer rate in both directions, in bytes per second.
    pub rate_bytes_per_second: u64,
    /// The estimated remaining time in milliseconds, or null if unknown.
    pub remaining_ms: Option<u64>,
}

impl RepairSession {
    /// Returns the number of bytes sent and received, including framing.
    pub fn bytes_total(&self) -> u64 {
        self.bytes_sent.saturating_add(self.bytes_received)
    }
}

/// The phase of a repair session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairPhase {
    /// The two members compare their root hashes.
    Opening,
    /// The members find the keys that differ.
    Finding,
    /// The members send each other the missing entries.
    Exchanging,
    /// The members verify that no difference was missed, and flush the received entries to disk.
    Closing,
    /// The session has finished.
    Ended,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

/// The method by which a repair session finds the differences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairMethod {
    /// The members descend the Merkle tree into the ranges that differ.
    Tree,
    /// The members decode the differences from a sketch (a rateless IBLT).
    Sketch,
    /// The members skip the search and send whole ranges.
    Bulk,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

impl RepairMethod {
    /// Returns the name used in JSON, or `?` for `Unknown`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tree => "tree",
            Self::Sketch => "sketch",
            Self::Bulk => "bulk",
            Self::Unknown => "?",
        }
    }
}

impl fmt::Display for RepairMethod {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The outcome of a repair session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairOutcome {
    /// The two members were verified to be in sync as of the start of the session.
    Identical,
    /// The session reached its transfer limit, and more differences remain. The next session continues
    /// immediately.
    More,
    /// The peer was busy and declined the session.
    Busy,
    /// The peer aborted the session.
    Aborted,
    /// The responding node aborted the session.
    Failed,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

impl RepairOutcome {
    /// Returns the name used in JSON, or `?` for `Unknown`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Identical => "identical",
            Self::More => "more",
            Self::Busy => "busy",
            Self::Aborted => "aborted",
            Self::Failed => "failed",
            Self::Unknown => "?",
        }
    }
}

/// The state of the governor, which throttles repair to protect the latency of client requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = GovernorView))]
pub struct Governor {
    /// The current limit on repair traffic in bytes per second, or null if repair is not throttled.
    pub limit_bytes_per_second: Option<u64>,
    /// The reason why the governor throttles ("brakes") repair.
    pub brake: Brake,
    /// The same reason as `brake`, as human-readable text.
    pub reason: String,
    /// The recent repair traffic of all sessions in both directions, in bytes per second.
    pub rate_bytes_per_second: u64,
    /// The recent p99 latency of client requests in microseconds, or null if there were too few requests.
    pub p99_us: Option<u64>,
    /// The p99 latency when repair was last idle, or null until it has been measured.
    pub baseline_p99_us: Option<u64>,
}

/// The reason why the governor throttles repair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Brake {
    /// Repair is not throttled.
    #[default]
    None,
    /// Repair is limited by the `repair_max_bytes_per_second` setting.
    Cap,
    /// Repair is throttled because the latency of client requests has risen.
    Foreground,
    /// Client latency has recovered, and the limit is being raised gradually.
    Recovering,
    /// Client latency is still high, but repair is already at its minimum rate.
    Floor,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

/// Formats the human-readable text for [`Governor::reason`]. The documentation lists these texts, so they are
/// stable. "Longer than they did lately" means that client latency is above its baseline.
impl fmt::Display for Brake {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::None => "repair is not throttled",
            Self::Cap => "the limit that was set",
            Self::Foreground => "clients wait longer than they did lately",
            Self::Recovering => "client latency has recovered; repair is speeding up gradually",
            Self::Floor => "clients wait longer than they did lately, but repair is at its minimum rate",
            Self::Unknown => "?",
        })
    }
}

/// The response to a request to start a repair session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RepairBegun {
    /// The peer's name.
    pub peer: String,
    /// The peer's node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub peer_id: NodeId,
    /// The time of the request by the responding node's clock, in milliseconds since the Unix epoch. The
    /// requested session starts at or after this time, unless a session with the peer was already running.
    pub since_ms: u64,
}

/// The state of drills on one node. A drill simulates a network partition by isolating the node from its
/// peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DrillsView))]
pub struct Drills {
    /// The name of the responding node.
    pub node: String,
    /// Whether the node accepts drills, which requires `--allow-drills`.
    pub allowed: bool,
    /// The time at which the isolation ends by the node's clock, in milliseconds since the Unix epoch. Null
    /// if the node is not isolated.
    pub isolated_until_ms: Option<u64>,
    /// The remaining time of the isolation in milliseconds, or null if the node is not isolated.
    pub remaining_ms: Option<u64>,
}
