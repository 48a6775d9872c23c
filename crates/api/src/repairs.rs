//! What `/v1/repairs` and `/v1/drills` answer with.

use std::collections::BTreeMap;
use std::fmt;

use model::NodeId;
use serde::{Deserialize, Serialize};

use crate::text;

/// The sessions of one node: those that run, then those that ended last, the newest first.
///
/// Sessions that found equal roots come every second and are only counted, unless they were asked
/// for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RepairsView))]
pub struct Repairs {
    /// The name of the node that answers.
    pub node: String,
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// Its clock as it answers, in milliseconds since 1970.
    pub now_ms: u64,
    /// The sessions.
    pub repairs: Vec<RepairSession>,
    /// Sessions since this node started that found equal roots: nothing to repair.
    pub checks: u64,
    /// Sessions that have ended since this node started: how many, by outcome.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub outcomes: BTreeMap<String, u64>,
    /// Sessions since this node started that failed: how many, by reason.
    pub failures: BTreeMap<String, u64>,
    /// What all sessions did that have ended since this node started.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub totals: RepairTotals,
    /// How fast repair may go at the moment; null before the node is a member.
    pub governor: Option<Governor>,
}

/// What ended sessions did, those that found equal roots too, from this node's side.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TotalsView))]
pub struct RepairTotals {
    /// How many there were.
    pub sessions: u64,
    /// Keys that either side named as differing.
    pub found: u64,
    /// Entries sent.
    pub sent: u64,
    /// Entries received.
    pub received: u64,
    /// Bytes of whole frames sent.
    pub bytes_sent: u64,
    /// Bytes of whole frames received.
    pub bytes_received: u64,
}

/// One session with one peer, from this node's side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = SessionView))]
pub struct RepairSession {
    /// Names the session; its two sides show the same.
    pub id: String,
    /// The peer's name.
    pub peer: String,
    /// The peer's id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub peer_id: NodeId,
    /// Whether this node began it.
    pub initiated: bool,
    /// When it began by this node's clock, in milliseconds since 1970.
    pub started_ms: u64,
    /// How long it has run or ran, in milliseconds.
    pub elapsed_ms: u64,
    /// The same in microseconds.
    pub elapsed_us: u64,
    /// How far it is.
    pub phase: RepairPhase,
    /// How it ended; null while it runs.
    pub outcome: Option<RepairOutcome>,
    /// Why it was given up, for people; null unless the outcome is aborted or failed.
    pub failure: Option<String>,
    /// How what differs is found; null before that is known.
    pub method: Option<RepairMethod>,
    /// Why this method was chosen, for people; empty before that is known.
    pub reason: String,
    /// Keys that differ, as estimated when it began.
    pub estimate: u64,
    /// Keys that either side named as differing.
    pub found: u64,
    /// Entries sent.
    pub sent: u64,
    /// Entries received.
    pub received: u64,
    /// Bytes of whole frames sent.
    pub bytes_sent: u64,
    /// Bytes of whole frames received.
    pub bytes_received: u64,
    /// Of both, bytes that served to find what differs.
    pub bytes_find: u64,
    /// Of both, bytes that named what differs.
    pub bytes_names: u64,
    /// Bytes of exactly the keys and siblings that the other side lacked, both directions.
    pub bytes_ideal: u64,
    /// Round trips until both sides knew what differs.
    pub round_trips: u32,
    /// Frames, both directions.
    pub frames: u32,
    /// Bytes a second lately, both directions.
    pub rate_bytes_per_second: u64,
    /// How long it will still take, in milliseconds; null while that is not known.
    pub remaining_ms: Option<u64>,
}

impl RepairSession {
    /// Bytes of whole frames, both directions.
    pub fn bytes_total(&self) -> u64 {
        self.bytes_sent.saturating_add(self.bytes_received)
    }
}

/// How far a session is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairPhase {
    /// The two compare their roots.
    Opening,
    /// They find what differs.
    Finding,
    /// They exchange what the other lacks.
    Exchanging,
    /// They prove that nothing was missed, and put it on disk.
    Closing,
    /// It is over.
    Ended,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

/// How what differs is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairMethod {
    /// Down the range tree.
    Tree,
    /// By sketch.
    Sketch,
    /// Not at all: whole ranges are sent.
    Bulk,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

impl RepairMethod {
    /// The word for it, as the API has it; `?` for one of a later version.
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

/// How a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RepairOutcome {
    /// The two were proven identical as of its start.
    Identical,
    /// As much as one session takes was exchanged; the next goes on at once.
    More,
    /// The peer had no time.
    Busy,
    /// The peer gave up.
    Aborted,
    /// This node gave up.
    Failed,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

impl RepairOutcome {
    /// The word for it, as the API has it; `?` for one of a later version.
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

/// How fast repair may go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = GovernorView))]
pub struct Governor {
    /// Bytes a second that repair is held to now; null if it may go as fast as it can.
    pub limit_bytes_per_second: Option<u64>,
    /// What holds it to that.
    pub brake: Brake,
    /// The same in words for people.
    pub reason: String,
    /// Bytes a second of repair lately, all sessions together, both directions.
    pub rate_bytes_per_second: u64,
    /// The latest p99 of clients' requests in microseconds; null if there were too few.
    pub p99_us: Option<u64>,
    /// The p99 that it is compared with; null before there is one.
    pub baseline_p99_us: Option<u64>,
}

/// What holds repair back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Brake {
    /// Nothing.
    #[default]
    None,
    /// The cap of the settings.
    Cap,
    /// Clients wait longer than they did lately.
    Foreground,
    /// They do not any more, and repair speeds up step by step.
    Recovering,
    /// The same, and repair is as slow as it ever gets.
    Floor,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

/// In words for people: [`Governor::reason`].
impl fmt::Display for Brake {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::None => "nothing holds repair back",
            Self::Cap => "the limit that was set",
            Self::Foreground => "clients wait longer than they did lately",
            Self::Recovering => "clients are served; repair speeds up step by step",
            Self::Floor => "clients wait longer than they did lately, and repair goes no slower than this",
            Self::Unknown => "?",
        })
    }
}

/// A repair that was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RepairBegun {
    /// The peer's name.
    pub peer: String,
    /// The peer's id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub peer_id: NodeId,
    /// This node's clock when it was asked, in milliseconds since 1970: the session that does it
    /// begins at or after it, unless one was running.
    pub since_ms: u64,
}

/// The drills of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DrillsView))]
pub struct Drills {
    /// The name of the node that answers.
    pub node: String,
    /// Whether the node takes any: it was started with `--allow-drills`.
    pub allowed: bool,
    /// Until when the node is cut off from the others by its own clock, in milliseconds since
    /// 1970; null if it is not.
    pub isolated_until_ms: Option<u64>,
    /// How long that still is, in milliseconds; null if it is not.
    pub remaining_ms: Option<u64>,
}
