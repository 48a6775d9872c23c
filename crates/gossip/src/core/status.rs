//! What people and programs see of a member: a snapshot, made again when something changed.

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

/// Whether this node answers clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServingState {
    /// It does.
    Ready,
    /// It has restarted, and waits briefly for a peer to confirm that it is still a member.
    Starting,
    /// It has joined, and waits for its first completed session.
    Behind,
    /// It is leaving: it answers reads alone.
    Leaving,
    /// It has found itself removed from the membership, or has left.
    Removed,
    /// Its store failed, for this reason: it answers reads alone.
    Stopped(String),
    /// It is stopping.
    Stopping,
}

/// A running session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// When it began, milliseconds since 1970.
    pub started_ms: u64,
    /// What it did so far.
    pub counters: SessionCounters,
}

/// A member as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Its name, made unique for people.
    pub name: String,
    /// Whether it answers.
    pub state: LivenessState,
    /// Since when it answers by its connections alone, by [`crate::clock::Now::mono`]; none where heartbeats get through, or
    /// nothing does.
    pub connection_only_since: Option<Duration>,
    /// Whether it is leaving.
    pub leaving: bool,
    /// When it was let in, by its introducer's clock, milliseconds since 1970.
    pub joined_ms: Option<u64>,
    /// When it began the incarnation that the membership knows of, by its own clock, milliseconds since 1970.
    pub started_ms: Option<u64>,
    /// Where it is reached for frames, if known.
    pub gossip: Option<String>,
    /// Where its HTTP API is, if known.
    pub http: Option<String>,
    /// Its root as last heard, in the form shown to people; none for this node, whose root is the store's.
    pub root: Option<[u8; 16]>,
    /// The start of the last session that proved the two identical, milliseconds since 1970.
    pub last_identical_ms: Option<u64>,
    /// It holds all that any member held until then, milliseconds since 1970; none where that is not known.
    pub complete_until_ms: Option<u64>,
    /// The session with it that is running.
    pub session: Option<SessionStatus>,
    /// How far its timestamps lay ahead of this node's clock when last noticed, milliseconds; 0 if never.
    pub skew_ms: u64,
}

/// A node that was a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedStatus {
    /// Its id, which never returns.
    pub id: NodeId,
    /// Its name; another may have it now.
    pub name: String,
    /// When it was removed, by the remover's clock.
    pub removed_at: Hlc,
    /// The name of who removed it: its own where it left.
    pub removed_by: String,
}

/// When this node has last exchanged what it holds with another member, whichever, or was told by one that it is busy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastExchange {
    /// When a session last completed, or moved anything, or found the other side busy, by [`crate::clock::Now::mono`]; before
    /// there was one, since when this node has had somebody to meet.
    pub at: Duration,
    /// The next one is over within this time after it, if all is well. None where nothing is to be expected: this node is the
    /// only member, is none any more, or begins no sessions.
    pub expected_within: Option<Duration>,
}

impl LastExchange {
    /// Since when this node has met nobody though it should have.
    #[must_use]
    pub fn isolated_since(&self, now: Duration) -> Option<Duration> {
        self.expected_within
            .filter(|expected_within| now > self.at.saturating_add(*expected_within))
            .map(|_| self.at)
    }
}

/// Whether this node completes repairs with a majority of the members, itself counted in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MajorityRepairStatus {
    /// Since this time, by [`crate::clock::Now::mono`], a session has completed with enough different peers to make a majority.
    /// Before that has happened, it is the time since which this node has had peers.
    pub completed_at: Duration,
    /// The age that `completed` stays below in a healthy cluster. None where no sessions are expected, as in [`LastExchange::expected_within`].
    pub expected_within: Option<Duration>,
    /// The latest error among the peers whose last session failed.
    pub last_error: Option<LastSessionError>,
}

impl MajorityRepairStatus {
    /// For how long no repair with a majority has completed, if that is longer than in a healthy cluster.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.completed_at);
        self.expected_within.filter(|expected_within| age > *expected_within).map(|_| age)
    }
}

/// A member's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Whether it answers clients.
    pub serving: ServingState,
    /// Whether it holds all that it has ever said it does, as far as it knows: it is not behind, and has lost no records that may
    /// not all be back.
    pub has_complete_data: bool,
    /// Who belongs.
    pub membership: MembershipVersion,
    /// Every member, this node among them, by name.
    pub members: Vec<MemberStatus>,
    /// How long ago this node has exchanged anything with another member.
    pub last_exchange: LastExchange,
    /// When it last completed repairs with a majority.
    pub majority_repair: MajorityRepairStatus,
    /// When each two members were last proven identical; none in a cluster of more than [`crate::stability::PAIRWISE_MEMBERS_MAX`].
    pub pairs: Vec<MemberPair>,
    /// The latest time of which is known that every member holds all that any member held then, milliseconds since 1970.
    pub converged_ms: Option<u64>,
    /// The latest time of which is known that this node holds all that more than half of the members held then, itself counted in,
    /// milliseconds since 1970. `None` in a cluster of one, and while it may lack records.
    pub majority_synced_ms: Option<u64>,
    /// Everybody who was removed or has left, the latest first.
    pub removed: Arc<[RemovedStatus]>,
    /// How fast repair may go, as of this snapshot.
    pub governor: GovernorStatus,
    /// Sessions: the running ones, then the last 64 that ended, the latest first. Those whose roots were equal are
    /// only counted, unless they were asked for.
    pub repairs: Vec<RepairSession>,
    /// Sessions that found equal roots, since the start.
    pub checks: u64,
    /// Sessions that have ended since the start, by outcome.
    pub session_outcomes: BTreeMap<&'static str, u64>,
    /// Sessions that failed since the start, by reason.
    pub session_failures: BTreeMap<String, u64>,
    /// What ended sessions did, since the start.
    pub totals: RepairTotals,
    /// How far deletes are forgotten.
    pub gc: GcStatus,
    /// How far this node's own leaving has come, if it is leaving.
    pub leaving: Option<LeavingStatus>,
    /// What other members are known to have seen of what this node holds.
    pub replicated: ReplicatedBound,
    /// Whether this node is no member any more, and values that no other member is known to have may be in its store
    /// alone: the search that puts them into quarantine has not ended.
    pub quarantine_pending: bool,
    /// Whether this incarnation was behind, as was every member, and went on with what they held together: it has met nobody who
    /// surely held what it had lost.
    pub recovered_from_all_behind: bool,
    /// Why its store has stopped, if it has, whatever else is true of the node.
    pub store_error: Option<String>,
}

/// How far deletes are forgotten, and what keeps it from going further.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStatus {
    /// Whether this node forgets deletes, and tells the others what they need to know to do so.
    pub enabled: bool,
    /// The watermark: every write at or under it is known to every member.
    pub watermark: Hlc,
    /// The expiry horizon.
    pub horizon: Hlc,
    /// The member that the watermark waits for, and the last of its times that is known; none where none is known.
    /// Where this node forgets deletes there always is one: the one that holds the watermark where it is.
    pub blocker: Option<WatermarkBlocker>,
    /// Why it has to be waited for.
    pub blocker_reason: Option<WaitsWhy>,
    /// Why this node is behind, if it is.
    pub behind_reason: Option<BehindReason>,
    /// Where it is and every member that answers is, too: whom it waits for. Each has to meet all others.
    pub awaited_members: Vec<NodeId>,
    /// Siblings that were not taken since the start, since they were replaced long ago.
    pub resurrections_blocked: u64,
    /// Siblings put into quarantine since the start.
    pub quarantined: u64,
}

/// A member is `Silent` if it does not forget deletes or has not heard yet who belongs; the disk of one that has `Started` may be an
/// old one; one is `Slow` if its clock is, or if it is seldom heard of. `Wire` is known to the driver alone.
pub use api::WaitsWhy;

/// A member whose times lie so many milliseconds under this node's is slow.
const SLOW_MEMBER_LAG_MS: u64 = 60_000;

/// So much later than it should have a session may complete before anybody is told that there was none.
const SESSION_OVERDUE_MARGIN: Duration = Duration::from_secs(14);

/// While a session runs people are shown its progress this often.
const PROGRESS_STATUS_INTERVAL: Duration = Duration::from_millis(100);

/// In a large cluster people are shown what is new this often, unless it changes who is answered.
const LARGE_CLUSTER_STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// ... for so many members; the more there are, the rarer, so that it takes the same share of a node's time.
const STATUS_INTERVAL_BASE_MEMBERS: u32 = 256;

/// What the ids of a membership are called, as people see them. It lasts until the membership is another.
#[derive(Debug)]
pub(super) struct DisplayNames {
    /// By name.
    members: Vec<(NodeId, String)>,
    /// The latest first.
    removed: Arc<[RemovedStatus]>,
}

impl DisplayNames {
    fn new(membership: &Membership) -> Self {
        let mut members = membership.display_names();
        members.sort_by(|(a_id, a_name), (b_id, b_name)| (a_name, a_id).cmp(&(b_name, b_id)));
        // Most were removed by a member: its name is there already.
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
    /// Whether people are to see something else now than before. To say it of a thousand members takes its time.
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

    /// When there is something to show that was put off.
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

    /// The time within which a healthy node completes a session with some peer.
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
        // A quiet node checks its peers in turn, so a majority takes longer the more members there are.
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
            // One that is no member any more has no name.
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
            // Before what follows: a node that lacks what others have answers no reads either (H22).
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

/// Up to when `me` holds what most members held: by what it holds of all, or by the members with which it was identical.
fn majority_synced_ms(members: &[MemberStatus], local_id: NodeId) -> Option<u64> {
    let complete_until_ms =
        members.iter().find(|member| member.id == local_id).and_then(|local| local.complete_until_ms);
    let others = members.iter().filter(|member| member.id != local_id);
    let mut identical: Vec<u64> = others.filter_map(|member| member.last_identical_ms).collect();
    identical.sort_unstable_by(|a, b| b.cmp(a));
    // With itself they are more than half.
    let majority_index = (members.len() / 2).checked_sub(1)?;
    complete_until_ms.max(identical.get(majority_index).copied())
}

// What comes and goes in a running node, and how much of it there may be.

/// How much there is of something, and how much there may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// What it is, for people.
    pub name: &'static str,
    /// So many there are.
    pub count: usize,
    /// So many there may be, this one included.
    pub limit: usize,
}

impl Core {
    /// What grows with what others send, each with its bound: for whoever judges a core from outside.
    pub fn resource_usage(&self) -> [ResourceUsage; 13] {
        let usage = |name, count, limit| ResourceUsage { name, count, limit };
        // An id that was once added stays: whoever was asked may have been removed since.
        let ids = self.meta.membership.id_count();
        let repairs = self.repair.sessions().filter(|session| !session.is_check_only()).count();
        [
            usage("open sessions", self.repair.sessions().count(), self.config.sessions.open_max),
            usage("sessions that repair", repairs, self.config.sessions.repairs_max),
            usage("ended sessions", self.repair.history().reports.len(), REPORTS_MAX),
            usage("members asked for a session", self.repair.requested().len(), ids),
            usage(
                "members tried at another address",
                self.alternate_address_attempts.len(),
                joining::ALTERNATE_ADDRESSES_MAX,
            ),
            usage("requests to join that wait", self.join_state.pending_count(), joining::PENDING_JOINS_MAX),
            usage(
                "nodes refused for their name",
                self.join_state.name_conflict_count(),
                joining::NAME_CONFLICTS_MAX,
            ),
            usage(
                "writers with a skew",
                self.skews_ms.len(),
                self.peers.len() + rumors::UNKNOWN_WRITER_SKEWS_MAX,
            ),
            usage("keys of rumors", self.rumors.pending_count(), PENDING_KEYS_MAX),
            usage("answers to rumors awaited", self.rumors.awaited_count(), AWAITED_RESPONSES_MAX),
            usage(
                "requests that wait for members",
                self.quorum_requests.pending_count(),
                quorum::PENDING_REQUESTS_MAX,
            ),
            usage("questions about ranges", self.range_requests.pending_count(), quorum::PENDING_RANGES_MAX),
            usage(
                "reads with answers to come",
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
