//! The status of a member: a snapshot for operators and clients that is rebuilt after each change.
//!
//! A node is *behind* if it may lack data that the other members assume it has. The *watermark* is the time
//! up to which every member has every write. Tombstones up to that time can be garbage-collected. The
//! *quarantine file* preserves values for an operator to inspect. A *session* is one run of anti-entropy with
//! a peer.

pub(super) mod report;
pub(super) mod timer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::{RepairSession, RepairTotals};
use model::{ClusterId, Hlc, NodeId};

use super::leaving::LeavingStatus;
use super::unreplicated::ReplicatedBound;
use crate::clock::Now;
use crate::liveness::LivenessState;
use crate::membership::MembershipVersion;
use crate::repair::LastSessionError;
use crate::repair::governor::GovernorStatus;
use crate::repair::session::SessionCounters;
use crate::stability::{BehindReason, MemberPair, WatermarkBlocker};

/// Whether this node serves client requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServingState {
    /// The node serves all requests.
    Ready,
    /// The node has restarted, and waits briefly for a peer to confirm that it is still a member.
    Starting,
    /// The node may lack data, for example after joining, and rejects clients until a session has repaired
    /// it.
    Behind,
    /// The node is leaving, and serves only reads.
    Leaving,
    /// The node has left the cluster or was removed.
    Removed,
    /// The store has failed for the given reason, and the node serves only reads.
    StoreFailed(String),
    /// The node is shutting down.
    Stopping,
}

/// Describes a member that is *catching up*: it has returned from a restart or a partition, and a peer that it reaches
/// may have newer data. The member serves all requests meanwhile, but its local reads may be stale.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The start of the catch-up, as a [`crate::clock::Now::mono`] value.
    pub since: Duration,
    /// Whether the member has just started, and must not report that it is ready. This lasts at most
    /// [`crate::core::CoreConfig::catch_up_wait`], and only a start sets it.
    pub is_waiting: bool,
    /// The peers that may have newer data.
    pub sources: Vec<NodeId>,
}

/// A running session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// The start time, in Unix milliseconds.
    pub started_ms: u64,
    /// The work done so far.
    pub counters: SessionCounters,
}

/// The state of one member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: NodeId,
    /// The member's name, made unique for display.
    pub name: String,
    /// The member's last known zone.
    pub zone: Option<String>,
    /// Whether the member's last known incarnation has stated `zone` itself.
    pub is_zone_confirmed: bool,
    /// The member's state according to the failure detector.
    pub state: LivenessState,
    /// Set if the member's heartbeats do not arrive although its connection works. The value is the time at
    /// which that began, as a [`crate::clock::Now::mono`] value.
    pub connection_only_since: Option<Duration>,
    /// Set if the member is alive, but this node's frames have not reached it since this [`crate::clock::Now::mono`] time.
    pub link_broken_since: Option<Duration>,
    /// Whether the member is leaving.
    pub leaving: bool,
    /// Whether the member has announced that it is catching up.
    pub is_catching_up: bool,
    /// Whether a peer has last reported that it is behind. Always false for this node.
    pub is_behind: bool,
    /// When the member was admitted, in Unix milliseconds on the admitting member's clock.
    pub joined_ms: Option<u64>,
    /// The start of the member's last known incarnation (run), in Unix milliseconds on its own clock.
    pub started_ms: Option<u64>,
    /// The member's gossip address, if known.
    pub gossip: Option<String>,
    /// The address of the member's HTTP API, if known.
    pub http: Option<String>,
    /// The hash of the member's last known Merkle root, for display. `None` for this node, whose root is in
    /// the store.
    pub root: Option<[u8; 16]>,
    /// When the member was last verified in sync with this node, in Unix milliseconds. This is the start time
    /// of the last completed session that this node initiated, or a later time as of which other members have passed the
    /// member's data on to this node.
    pub last_identical_ms: Option<u64>,
    /// The time up to which the member is known to have all members' writes, in Unix milliseconds.
    pub has_all_data_until_ms: Option<u64>,
    /// The running session with the member, if any.
    pub session: Option<SessionStatus>,
    /// How far the member's timestamps were ahead of this node's clock when skew was last detected, in
    /// milliseconds. Zero if no skew was detected.
    pub skew_ms: u64,
}

/// A former member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedStatus {
    /// The former member's ID, which is never reused.
    pub id: NodeId,
    /// The former member's name, which another member may have now.
    pub name: String,
    /// The time of the removal, on the clock of `removed_by`.
    pub removed_at: Hlc,
    /// The name of the member that made the removal. After a voluntary leave, this is the former member's own
    /// name.
    pub removed_by: String,
}

/// This node's last session activity with any other member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastExchange {
    /// When a session last completed, made progress or got a "busy" response, as a
    /// [`crate::clock::Now::mono`] value. Before the first session, this is when the node first had a peer.
    pub at: Duration,
    /// The longest gap between exchanges in a healthy cluster. `None` if no session is expected, because this
    /// node is the only member, is no longer a member, or does not start sessions.
    pub max_expected_gap: Option<Duration>,
}

impl LastExchange {
    /// Returns the time of the last exchange if the next one is overdue.
    #[must_use]
    pub fn isolated_since(&self, now: Duration) -> Option<Duration> {
        self.max_expected_gap.filter(|max_gap| now > self.at.saturating_add(*max_gap)).map(|_| self.at)
    }
}

/// Shows whether this node regularly completes sessions with a majority of the members, counting itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MajorityRepairStatus {
    /// The latest time since which this node has synced with enough peers to form a majority, as a
    /// [`crate::clock::Now::mono`] value. If it has never synced with that many, this is when it first had a
    /// peer.
    pub completed_at: Duration,
    /// The input of [`Status::majority_data_as_of`]. `None` in a cluster of one, and until this node has verified
    /// enough peers, itself or through other members.
    pub has_majority_data_as_of: Option<Now>,
    /// The maximum age of `completed_at` in a healthy cluster. `None` if no session is expected, as in
    /// [`LastExchange::max_expected_gap`].
    pub max_expected_age: Option<Duration>,
    /// The most recent session error. Only peers whose last session failed are considered.
    pub last_error: Option<LastSessionError>,
}

impl MajorityRepairStatus {
    /// Returns the age of `completed_at` if it exceeds `max_expected_age`.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.completed_at);
        self.max_expected_age.filter(|max_age| age > *max_age).map(|_| age)
    }
}

/// A member's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// This node's ID.
    pub node: NodeId,
    /// This node's name.
    pub name: String,
    /// The first timestamp of this node's incarnation.
    pub started_at: Hlc,
    /// Whether this node serves client requests.
    pub serving: ServingState,
    /// Set while this node is catching up.
    pub catch_up: Option<CatchUpStatus>,
    /// Set while this node's clock is more than [`crate::clock::SKEW_MS_MAX`] ahead of a majority's, or that far behind if
    /// the value is negative. The node then serves no clients.
    pub clock_error_ms: Option<i64>,
    /// Whether this node's clock is that far ahead of any neighbour's, so that a value which it takes for expired may be live.
    pub is_clock_ahead_of_a_peer: bool,
    /// Whether this node, as far as it knows, still has all data that it ever acknowledged. False while the
    /// node is behind or is still recovering lost records.
    pub has_complete_data: bool,
    /// The version of the membership.
    pub membership_version: MembershipVersion,
    /// All members, including this node, sorted by name.
    pub members: Vec<MemberStatus>,
    /// This node's last session activity with any other member.
    pub last_exchange: LastExchange,
    /// Whether this node regularly completes sessions with a majority of the members.
    pub majority_repair: MajorityRepairStatus,
    /// The time at which each pair of members was last verified in sync. Empty if there are more than
    /// [`crate::stability::PAIRWISE_MEMBERS_MAX`] members.
    pub pairs: Vec<MemberPair>,
    /// The latest time at which the cluster is known to have converged, in Unix milliseconds. Garbage
    /// collection uses [`GcStatus::watermark`] instead of this time.
    pub converged_ms: Option<u64>,
    /// The members that were removed or have left, most recent first.
    pub removed: Arc<[RemovedStatus]>,
    /// The current state of the governor, which limits the rate of repair.
    pub governor: GovernorStatus,
    /// The running sessions, followed by the last 64 that ended, most recent first. Sessions that found equal
    /// roots are listed only if they were explicitly requested.
    pub repairs: Vec<RepairSession>,
    /// The number of sessions that found equal roots since this node started.
    pub equal_root_sessions: u64,
    /// The number of sessions that ended since this node started, by outcome.
    pub session_outcomes: BTreeMap<&'static str, u64>,
    /// The number of sessions that failed since this node started, by reason.
    pub session_failures: BTreeMap<String, u64>,
    /// The summed counters of all sessions that ended since this node started.
    pub totals: RepairTotals,
    /// The progress of garbage collection.
    pub gc: GcStatus,
    /// How conditional writes are decided.
    pub decisions: DecisionStatus,
    /// The progress of this node's departure, if it is leaving.
    pub leaving: Option<LeavingStatus>,
    /// The time up to which this node's data is known to exist on at least one other member.
    pub replicated_bound: ReplicatedBound,
    /// Whether this node was removed and has not finished writing its quarantine file. That file preserves
    /// the values that may exist only on this node.
    pub quarantine_pending: bool,
    /// Whether this node, since its start, has recovered from a state in which all members were behind. If
    /// so, data that this node lost may still be missing, because the recovery could only merge the members'
    /// incomplete copies.
    pub recovered_after_all_members_were_behind: bool,
    /// The reason why the store has failed, if it has. It is set regardless of `serving`.
    pub store_error: Option<String>,
}

impl Status {
    /// Returns a time such that this node has every write that a majority of the members had then, if it knows one.
    /// This is the source of both the member's `Mangrove-As-Of` and the staleness of its followers.
    #[must_use]
    pub fn majority_data_as_of(&self, now: Now) -> Option<Now> {
        match self.members.len() {
            // A single node is its own majority.
            1 => Some(now),
            _ => self.majority_repair.has_majority_data_as_of.filter(|_| self.has_complete_data),
        }
    }
}

/// How a member decides conditional writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecisionStatus {
    /// Whether this node is the only member and has no open proposal, so that its own check is the majority's.
    pub is_sole_voter: bool,
    /// The time since which this member's oldest slot has waited, if that is more than five seconds. An open slot stops garbage
    /// collection.
    pub slot_open_since: Option<Duration>,
}

/// The progress of garbage collection, and the member that holds it back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStatus {
    /// Whether this node collects tombstones, and gossips the progress reports that the other members need to
    /// collect theirs.
    pub enabled: bool,
    /// The time up to which every member has every write.
    pub watermark: Hlc,
    /// The time up to which this node has every write. Another member's watermark may already have reached it.
    pub complete_until: Hlc,
    /// The expiry horizon. Values that expire at or below it have expired on every member.
    pub horizon: Hlc,
    /// The member that holds the watermark back, with the time at which its progress is stuck. The slowest
    /// member determines the watermark, so this is set even in a healthy cluster. `None` if GC is disabled or
    /// the watermark has not been computed yet.
    pub blocker: Option<WatermarkBlocker>,
    /// The reason why that member holds the watermark back.
    pub blocker_reason: Option<WaitsWhy>,
    /// The reason why this node is behind, if it is.
    pub behind_reason: Option<BehindReason>,
    /// The members with which this node must still sync. Used only if this node and all live members are
    /// behind.
    pub awaited_members: Vec<NodeId>,
    /// The number of received siblings that were rejected since this node started, because they had already
    /// been replaced or deleted.
    pub resurrections_blocked: u64,
    /// The number of siblings that were quarantined since this node started.
    pub quarantined: u64,
}

/// The reason why a member holds the watermark back. The less obvious variants are:
///
/// * `Silent`: the member has GC disabled, or has not learned the current membership yet.
/// * `Started`: the member has restarted, possibly from an old backup, and no session has ruled that out yet.
/// * `Slow`: the member's clock is slow, or its progress reports rarely arrive.
/// * `Apart`: the member is not yet known to have another member's recent writes.
///
/// This crate never reports `Wire` (no common protocol version). The server's networking code sets it.
pub use api::WaitsWhy;

/// The size and the limit of one in-memory queue, map or set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// A description of the items.
    pub name: &'static str,
    /// The current number of items.
    pub count: usize,
    /// The maximum number of items, inclusive.
    pub limit: usize,
}
