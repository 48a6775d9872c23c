//! The status of a member: a snapshot for operators and clients that is rebuilt after each change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::{RepairSession, RepairTotals};
use model::{ClusterId, Hlc, NodeId};

use super::{Core, LeavingStatus, ReplicatedBound, joining, quorum, rumors};
use crate::governor::GovernorStatus;
use crate::liveness::LivenessState;
use crate::membership::{Membership, MembershipVersion, Removal};
use crate::repair::{LastSessionError, REPORTS_MAX};
use crate::rumor::{AWAITED_RESPONSES_MAX, PENDING_KEYS_MAX};
use crate::session::{Session, SessionCounters};
use crate::stability::{BehindReason, ConvergenceReport, MemberPair, WatermarkBlocker};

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
    Stopped(String),
    /// The node is shutting down.
    Stopping,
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
    /// The member's state according to the failure detector.
    pub state: LivenessState,
    /// The time, on [`crate::clock::Now::mono`], since which the member is reachable by connection but not by
    /// heartbeat. `None` if heartbeats arrive or the member is unreachable.
    pub connection_only_since: Option<Duration>,
    /// Whether the member is leaving.
    pub leaving: bool,
    /// The time at which the member was admitted, in Unix milliseconds on its introducer's clock.
    pub joined_ms: Option<u64>,
    /// The start of the member's last known incarnation, in Unix milliseconds on its own clock.
    pub started_ms: Option<u64>,
    /// The member's gossip address, if known.
    pub gossip: Option<String>,
    /// The address of the member's HTTP API, if known.
    pub http: Option<String>,
    /// The hash of the member's last known root, for display. `None` for this node, whose root is in the
    /// store.
    pub root: Option<[u8; 16]>,
    /// The start of the last session that verified the member in sync with this node, in Unix milliseconds.
    pub last_identical_ms: Option<u64>,
    /// The time up to which the member is known to have the data of all members, in Unix milliseconds.
    pub complete_until_ms: Option<u64>,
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
    /// The time of the removal, on the clock of the member that removed it.
    pub removed_at: Hlc,
    /// The name of the member that removed it, which is its own name if it left.
    pub removed_by: String,
}

/// This node's last contact with any other member through a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastExchange {
    /// The time, on [`crate::clock::Now::mono`], at which a session last completed, made progress or found
    /// the peer busy. Before the first session, it is the time since which this node has had peers.
    pub at: Duration,
    /// The longest gap between exchanges in a healthy cluster. `None` if no session is expected, because this
    /// node is the only member, is no longer a member, or does not start sessions.
    pub expected_within: Option<Duration>,
}

impl LastExchange {
    /// Returns the time of the last exchange if the next one is overdue.
    #[must_use]
    pub fn isolated_since(&self, now: Duration) -> Option<Duration> {
        self.expected_within
            .filter(|expected_within| now > self.at.saturating_add(*expected_within))
            .map(|_| self.at)
    }
}

/// Whether this node completes repairs with a majority of the members, including itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MajorityRepairStatus {
    /// The time, on [`crate::clock::Now::mono`], since which sessions have completed with enough distinct
    /// peers to form a majority. Until that first happens, it is the time since which this node has had
    /// peers.
    pub completed_at: Duration,
    /// The maximum age of `completed_at` in a healthy cluster. `None` if no session is expected, as in
    /// [`LastExchange::expected_within`].
    pub expected_within: Option<Duration>,
    /// The latest error among the peers whose last session failed.
    pub last_error: Option<LastSessionError>,
}

impl MajorityRepairStatus {
    /// Returns the age of `completed_at` if it exceeds `expected_within`.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.completed_at);
        self.expected_within.filter(|expected_within| age > *expected_within).map(|_| age)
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
    /// Whether this node serves client requests.
    pub serving: ServingState,
    /// Whether this node, as far as it knows, still has all data that it ever acknowledged. It is false while
    /// the node is behind or is still recovering lost records.
    pub has_complete_data: bool,
    /// The version of the membership.
    pub membership: MembershipVersion,
    /// All members, including this node, sorted by name.
    pub members: Vec<MemberStatus>,
    /// This node's last contact with any other member.
    pub last_exchange: LastExchange,
    /// This node's last repairs with a majority of the members.
    pub majority_repair: MajorityRepairStatus,
    /// The time at which each pair of members was last verified in sync. Empty if there are more than
    /// [`crate::stability::PAIRWISE_MEMBERS_MAX`] members.
    pub pairs: Vec<MemberPair>,
    /// The time up to which every member is known to have the data of all members, in Unix milliseconds.
    pub converged_ms: Option<u64>,
    /// The time up to which this node is known to have the data of a majority, including itself, in Unix
    /// milliseconds. `None` in a cluster of one, and while this node may lack records.
    pub majority_synced_ms: Option<u64>,
    /// The members that were removed or have left, most recent first.
    pub removed: Arc<[RemovedStatus]>,
    /// The current rate limits of repair.
    pub governor: GovernorStatus,
    /// The running sessions, followed by the last 64 that ended, most recent first. Sessions that found equal
    /// roots are listed only if they were requested.
    pub repairs: Vec<RepairSession>,
    /// The number of sessions that found equal roots since this node started.
    pub checks: u64,
    /// The number of sessions that ended since this node started, by outcome.
    pub session_outcomes: BTreeMap<&'static str, u64>,
    /// The number of sessions that failed since this node started, by reason.
    pub session_failures: BTreeMap<String, u64>,
    /// The summed counters of all sessions that ended since this node started.
    pub totals: RepairTotals,
    /// The progress of garbage collection.
    pub gc: GcStatus,
    /// The progress of this node's departure, if it is leaving.
    pub leaving: Option<LeavingStatus>,
    /// The time up to which this node's data is known to exist on another member.
    pub replicated: ReplicatedBound,
    /// Whether this node was removed and has not yet quarantined all values that may exist only in its store.
    pub quarantine_pending: bool,
    /// Whether this incarnation recovered from a state in which every member was behind. If so, no member was
    /// certain to have the data that this node had lost.
    pub recovered_from_all_behind: bool,
    /// The reason why the store has failed, if it has. It is set regardless of `serving`.
    pub store_error: Option<String>,
}

/// The progress of garbage collection, and the member that limits it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStatus {
    /// Whether this node collects tombstones and publishes the information that the others need to do so.
    pub enabled: bool,
    /// The watermark. Every member has all writes at or below it.
    pub watermark: Hlc,
    /// The expiry horizon. Values that expire at or below it have expired on every member.
    pub horizon: Hlc,
    /// The member that limits the watermark, with its last known timestamp. While GC is enabled, there is
    /// always such a member once the watermark has been computed.
    pub blocker: Option<WatermarkBlocker>,
    /// The reason why that member limits the watermark.
    pub blocker_reason: Option<WaitsWhy>,
    /// The reason why this node is behind, if it is.
    pub behind_reason: Option<BehindReason>,
    /// The members that this node must still sync with, if it and all live members are behind.
    pub awaited_members: Vec<NodeId>,
    /// The number of received siblings that were rejected since this node started, because they had been
    /// superseded below the watermark.
    pub resurrections_blocked: u64,
    /// The number of siblings that were quarantined since this node started.
    pub quarantined: u64,
}

/// The reason why a member limits the watermark.
///
/// * `Silent`: the member has GC disabled, or has not learned the current membership yet.
/// * `Started`: the member's disk is unvalidated, so it may be a restored backup.
/// * `Slow`: the member's clock is slow, or its publications rarely arrive.
///
/// Only the driver reports `Wire`.
pub use api::WaitsWhy;

/// A member counts as slow if its last publication is this much older than this node's.
const SLOW_MEMBER_LAG_MS: u64 = 60_000;

/// The extra time that a session may take before it is reported as overdue.
const SESSION_OVERDUE_MARGIN: Duration = Duration::from_secs(14);

/// The interval between status updates while a session makes progress.
const PROGRESS_STATUS_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest interval between status updates in a large cluster, unless the serving state changes.
const LARGE_CLUSTER_STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The cluster size above which that interval grows in proportion, so that status updates take a constant
/// share of a node's time.
const STATUS_INTERVAL_BASE_MEMBERS: u32 = 256;

/// The display names of current and former members, cached until the membership changes.
#[derive(Debug)]
pub(super) struct DisplayNames {
    /// The current members, sorted by name.
    members: Vec<(NodeId, String)>,
    /// The former members, most recent first.
    removed: Arc<[RemovedStatus]>,
}

impl DisplayNames {
    fn new(membership: &Membership) -> Self {
        let mut members = membership.display_names();
        members.sort_by(|(a_id, a_name), (b_id, b_name)| (a_name, a_id).cmp(&(b_name, b_id)));
        // Most removals were made by a current member, whose name is already computed.
        let name = |id| match members.iter().find(|(member, _)| *member == id) {
            Some((_, name)) => name.clone(),
            None => membership.display_name(id),
        };
        let status = |(id, removal): (NodeId, Removal)| RemovedStatus {
            id,
            name: name(id),
            removed_at: removal.at,
            removed_by: name(removal.removed_by),
        };
        let mut removed: Vec<RemovedStatus> = membership.removed().map(status).collect();
        removed.sort_by_key(|removed| (std::cmp::Reverse(removed.removed_at), removed.id));
        Self { members, removed: removed.into() }
    }
}

impl Core {
    /// Returns whether a status update is due. Updates are rate-limited in a large cluster, where they are
    /// expensive.
    pub(super) fn poll_status_due(&mut self, now: Duration) -> bool {
        let serving = self.serving_state();
        let immediately = self.last_serving_state.as_ref() != Some(&serving) || !self.is_large_cluster();
        let is_due = if self.status_dirty {
            immediately || now >= self.last_status_at + self.status_interval()
        } else {
            self.has_session_progress && now >= self.last_status_at + PROGRESS_STATUS_INTERVAL && immediately
        };
        if is_due {
            self.last_serving_state = Some(serving);
        }
        is_due
    }

    /// Returns the time at which a deferred status update is due.
    pub(super) fn status_deadline(&self) -> Option<Duration> {
        let progress = self.has_session_progress.then_some(self.last_status_at + PROGRESS_STATUS_INTERVAL);
        self.status_dirty.then(|| self.last_status_at + self.status_interval()).or(progress)
    }

    fn status_interval(&self) -> Duration {
        let members = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        LARGE_CLUSTER_STATUS_INTERVAL * members.max(STATUS_INTERVAL_BASE_MEMBERS)
            / STATUS_INTERVAL_BASE_MEMBERS
    }

    pub(super) fn build_status(&self, evidence: ConvergenceReport, now: Duration) -> Status {
        let names = self.display_names.get_or_init(|| DisplayNames::new(&self.meta.membership));
        let complete_until = |id: &NodeId| {
            let index = evidence.complete_until_ms.binary_search_by_key(id, |(member, _)| *member).ok();
            index.and_then(|index| evidence.complete_until_ms.get(index)).and_then(|(_, at_ms)| *at_ms)
        };
        let members: Vec<MemberStatus> = names
            .members
            .iter()
            .map(|(id, name)| self.member_status(*id, name.clone(), complete_until(id)))
            .collect();
        let (has_complete_data, history) = (self.has_complete_data(), self.repair.history());
        Status {
            cluster: self.meta.cluster,
            node: self.meta.node,
            name: self.meta.name.clone(),
            serving: self.serving_state(),
            membership: self.meta.membership.version(),
            majority_synced_ms: has_complete_data
                .then(|| majority_synced_ms(&members, self.meta.node))
                .flatten(),
            repairs: self.session_reports(&members, now),
            members,
            last_exchange: self.last_exchange(),
            majority_repair: self.majority_repair(),
            pairs: evidence.pairs,
            converged_ms: Some(self.meta.converged_ms).filter(|at_ms| *at_ms > 0),
            removed: Arc::clone(&names.removed),
            governor: self.repair.governor_status(now),
            checks: history.checks,
            session_outcomes: history.outcomes.clone(),
            session_failures: history.failures.clone(),
            totals: history.totals,
            gc: self.gc_status(),
            leaving: self.leaving_status(),
            replicated: self.replicated_bound(),
            has_complete_data,
            quarantine_pending: self.is_quarantine_pending(),
            recovered_from_all_behind: self.gc.recovered_from_all_behind,
            store_error: self.store_error.clone(),
        }
    }

    /// Returns the time within which a healthy node completes a session with some peer.
    fn session_expected_within(&self) -> Option<Duration> {
        let sessions = self.config.sessions;
        let expects_sessions = sessions.enabled && self.can_repair() && self.meta.has_other_members();
        expects_sessions.then(|| sessions.interval_max() * 2 + SESSION_OVERDUE_MARGIN)
    }

    fn last_exchange(&self) -> LastExchange {
        LastExchange { at: self.repair.last_exchange(), expected_within: self.session_expected_within() }
    }

    fn majority_repair(&self) -> MajorityRepairStatus {
        let peers = self.meta.membership.len() / 2;
        // An idle node checks its peers round-robin, so reaching a majority takes longer in a larger cluster.
        let rotation_time =
            self.config.sessions.interval_max() * 2 * u32::try_from(peers).unwrap_or(u32::MAX);
        MajorityRepairStatus {
            completed_at: self.repair.completed_with_peers_since(peers),
            expected_within: self
                .session_expected_within()
                .map(|expected_within| expected_within + rotation_time),
            last_error: self.repair.last_error().cloned(),
        }
    }

    fn gc_status(&self) -> GcStatus {
        let stability = &self.meta.stability;
        let blocker = self.gc.blocker.filter(|_| self.config.gc_enabled);
        GcStatus {
            enabled: self.config.gc_enabled,
            watermark: stability.watermark,
            horizon: stability.horizon,
            blocker,
            blocker_reason: blocker.map(|blocker| self.blocker_reason(blocker.member)),
            behind_reason: stability.behind_reason.filter(|_| !self.meta.caught_up),
            awaited_members: self.awaited_members(),
            resurrections_blocked: self.gc.resurrections_blocked,
            quarantined: self.gc.quarantined,
        }
    }

    fn blocker_reason(&self, member: NodeId) -> WaitsWhy {
        let local_id = self.meta.node;
        let is_behind = if member == local_id {
            !self.meta.caught_up
        } else {
            self.peer_reported_behind(member) == Some(true)
        };
        match self.gc.publications.get_for_version(self.gc.membership_version, member) {
            _ if member != local_id && self.liveness.state(member) == LivenessState::Down => WaitsWhy::Down,
            _ if is_behind => WaitsWhy::Behind,
            None => WaitsWhy::Silent,
            Some(publication) if publication.unvalidated => WaitsWhy::Started,
            Some(publication)
                if publication.published_at.millis() + SLOW_MEMBER_LAG_MS
                    < self.meta.stability.published_at.millis() =>
            {
                WaitsWhy::Slow
            }
            Some(_) => WaitsWhy::Apart,
        }
    }

    fn session_reports(&self, members: &[MemberStatus], now: Duration) -> Vec<RepairSession> {
        let mut running: Vec<RepairSession> = self
            .repair
            .sessions()
            .filter(|session| !session.is_check_only())
            .map(|session| session.report(now))
            .collect();
        running.sort_by_key(|report| report.started_ms);
        let with_peer_name = |report: RepairSession| {
            let peer = members.iter().find(|member| member.id == report.peer_id);
            // A former member has no name here, so its ID is displayed.
            let peer = peer.map_or_else(|| report.peer_id.to_string(), |peer| peer.name.clone());
            RepairSession { peer, ..report }
        };
        running.into_iter().chain(self.repair.history().reports.iter().cloned()).map(with_peer_name).collect()
    }

    fn serving_state(&self) -> ServingState {
        if !self.is_member() {
            ServingState::Removed
        } else if self.stopping {
            ServingState::Stopping
        } else if !self.meta.caught_up {
            // This takes precedence over the states below, because a node that is behind must not serve reads
            // either (`Rule::BehindNodeRejectsClients`).
            ServingState::Behind
        } else if let Some(reason) = &self.store_error {
            ServingState::Stopped(reason.clone())
        } else if self.is_leaving() {
            ServingState::Leaving
        } else if self.first_response_deadline.is_some() {
            ServingState::Starting
        } else {
            ServingState::Ready
        }
    }

    fn member_status(&self, id: NodeId, name: String, complete_until_ms: Option<u64>) -> MemberStatus {
        let contact = self.meta.membership.contact(id);
        let peer = self.peers.get(&id);
        let running: Option<&Session> = self.repair.session_with(id).filter(|session| !session.is_opening());
        MemberStatus {
            id,
            name,
            state: if id == self.meta.node { LivenessState::Alive } else { self.liveness.state(id) },
            connection_only_since: self.liveness.connection_only_since(id),
            leaving: self.meta.membership.is_leaving(id),
            joined_ms: self.meta.membership.addition(id).map(|add| add.at.millis()),
            started_ms: contact.map(|contact| contact.stamp.millis()),
            gossip: contact.map(|c| c.gossip.clone()),
            http: contact.map(|c| c.http.clone()),
            root: peer.and_then(|p| p.root).map(|root| root.root_hash(&self.meta.digest_key.0)),
            last_identical_ms: self.meta.last_identical_ms.get(&id).copied(),
            complete_until_ms,
            session: running.map(|session| SessionStatus {
                started_ms: session.started_at().wall_ms,
                counters: session.counters(),
            }),
            skew_ms: peer.and_then(|p| self.skews_ms.get(&p.incarnation?)).copied().unwrap_or(0),
        }
    }
}

/// Returns the time up to which this node has the data of a majority. It follows either from this node's
/// `complete_until_ms` or from its sessions with individual peers, whichever is later.
fn majority_synced_ms(members: &[MemberStatus], local_id: NodeId) -> Option<u64> {
    let complete_until_ms =
        members.iter().find(|member| member.id == local_id).and_then(|local| local.complete_until_ms);
    let others = members.iter().filter(|member| member.id != local_id);
    let mut identical: Vec<u64> = others.filter_map(|member| member.last_identical_ms).collect();
    identical.sort_unstable_by(|a, b| b.cmp(a));
    // Together with this node, `members.len() / 2` peers form a majority.
    let majority_index = (members.len() / 2).checked_sub(1)?;
    complete_until_ms.max(identical.get(majority_index).copied())
}

/// The size and the limit of one bounded collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// A description of the collection.
    pub name: &'static str,
    /// The current number of items.
    pub count: usize,
    /// The maximum number of items, inclusive.
    pub limit: usize,
}

impl Core {
    /// Returns the size and the limit of each collection that grows with remote input. Tests and the
    /// simulator use this to check the limits.
    pub fn resource_usage(&self) -> [ResourceUsage; 13] {
        let usage = |name, count, limit| ResourceUsage { name, count, limit };
        // The limit includes former members, because a requested peer may have been removed since.
        let ids = self.meta.membership.id_count();
        let repairs = self.repair.sessions().filter(|session| !session.is_check_only()).count();
        [
            usage("open sessions", self.repair.sessions().count(), self.config.sessions.open_max),
            usage("repairing sessions", repairs, self.config.sessions.repairs_max),
            usage("ended sessions", self.repair.history().reports.len(), REPORTS_MAX),
            usage("requested sessions", self.repair.requested().len(), ids),
            usage(
                "members tried at another address",
                self.alternate_address_attempts.len(),
                joining::ALTERNATE_ADDRESSES_MAX,
            ),
            usage("deferred join requests", self.join_state.pending_count(), joining::PENDING_JOINS_MAX),
            usage("name conflicts", self.join_state.name_conflict_count(), joining::NAME_CONFLICTS_MAX),
            usage(
                "writers with clock skew",
                self.skews_ms.len(),
                self.peers.len() + rumors::UNKNOWN_WRITER_SKEWS_MAX,
            ),
            usage("pending rumor keys", self.rumors.pending_count(), PENDING_KEYS_MAX),
            usage("awaited rumor responses", self.rumors.awaited_count(), AWAITED_RESPONSES_MAX),
            usage(
                "requests that wait for members",
                self.quorum_requests.pending_count(),
                quorum::PENDING_REQUESTS_MAX,
            ),
            usage("pending range requests", self.range_requests.pending_count(), quorum::PENDING_RANGES_MAX),
            usage(
                "reads awaiting late responses",
                self.quorum_requests.late_read_count(),
                quorum::LATE_READS_MAX,
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_synced_time_requires_enough_identical_peers() {
        let member = |id: u64, last_identical_ms, complete_until_ms| MemberStatus {
            id: NodeId(id),
            name: id.to_string(),
            state: LivenessState::Alive,
            connection_only_since: None,
            leaving: false,
            joined_ms: None,
            started_ms: None,
            gossip: None,
            http: None,
            root: None,
            last_identical_ms,
            complete_until_ms,
            session: None,
            skew_ms: 0,
        };
        let synced_ms = |identical: &[Option<u64>], complete_until_ms| {
            let others = (2..).zip(identical).map(|(id, at_ms)| member(id, *at_ms, Some(900)));
            majority_synced_ms(
                &others.chain([member(1, Some(800), complete_until_ms)]).collect::<Vec<_>>(),
                NodeId(1),
            )
        };
        assert_eq!(synced_ms(&[], Some(1)), None);
        assert_eq!(synced_ms(&[Some(5)], None), Some(5));
        assert_eq!(synced_ms(&[Some(5), Some(7)], None), Some(7));
        assert_eq!(synced_ms(&[Some(5), Some(7), None], None), Some(5));
        assert_eq!(synced_ms(&[None, Some(7), None], None), None);
        assert_eq!(synced_ms(&[None, Some(7), None], Some(6)), Some(6));
    }
}
