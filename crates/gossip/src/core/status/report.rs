//! Builds the node's status and resource usage from the state of all state machines.
//!
//! A member's `last_identical_ms` is the time at which it was last verified in sync with this node. A
//! *session* is one anti-entropy exchange with a peer. It compares Merkle roots, and becomes a *repair* if
//! they differ.

use std::sync::Arc;
use std::time::Duration;

use api::RepairSession;
use model::NodeId;

use super::{
    DecisionStatus, LastExchange, MajorityRepairStatus, MemberStatus, RemovedStatus, ResourceUsage,
    SessionStatus, Status,
};
use crate::clock::Now;
use crate::core::decisions::coordinator::KEYS_MAX;
use crate::core::decisions::voter::PROMISES_MAX;
use crate::core::joining::{NAME_CONFLICTS_MAX, PENDING_JOINS_MAX};
use crate::core::peers::connections::ALTERNATE_ADDRESSES_MAX;
use crate::core::peers::skew::UNKNOWN_WRITER_SKEWS_MAX;
use crate::core::quorum::coordinator::{LATE_READS_MAX, PENDING_REQUESTS_MAX};
use crate::core::quorum::ranges::PENDING_RANGES_MAX;
use crate::core::{Core, unreplicated};
use crate::liveness::LivenessState;
use crate::membership::{Membership, Removal};
use crate::neighbours::NEIGHBOURS_MAX;
use crate::repair::REPORTS_MAX;
use crate::repair::session::Session;
use crate::rumor::{AWAITED_RESPONSES_MAX, PENDING_KEYS_MAX};
use crate::stability::ConvergenceReport;

/// The extra time that a session may take before it is reported as overdue.
const SESSION_OVERDUE_MARGIN: Duration = Duration::from_secs(14);

/// The display names of current and former members, cached until the membership changes.
#[derive(Debug)]
pub(in crate::core) struct DisplayNames {
    /// The current members, sorted by name.
    members: Vec<(NodeId, String)>,
    /// The former members, most recent first.
    removed: Arc<[RemovedStatus]>,
}

impl DisplayNames {
    fn new(membership: &Membership) -> Self {
        let mut members = membership.display_names();
        members.sort_by(|(a_id, a_name), (b_id, b_name)| (a_name, a_id).cmp(&(b_name, b_id)));
        // Look in `members` first, because the member that made a removal is usually a current member.
        let name = |id| match members.iter().find(|(member, _)| *member == id) {
            Some((_, name)) => name.clone(),
            None => membership.display_name(id),
        };
        let status = |(id, removal): (NodeId, Removal)| RemovedStatus {
            id,
            name: name(id),
            removed_at: removal.removed_at,
            removed_by: name(removal.removed_by),
        };
        let mut removed: Vec<RemovedStatus> = membership.removals().map(status).collect();
        removed.sort_by_key(|removed| (std::cmp::Reverse(removed.removed_at), removed.id));
        Self { members, removed: removed.into() }
    }
}

impl Core {
    pub(in crate::core) fn build_status(&self, convergence: ConvergenceReport, now: Now) -> Status {
        let names = self.display_names.get_or_init(|| DisplayNames::new(&self.node.meta.membership));
        // `complete_until_ms` lists, for each member, the time up to which it has all members' data.
        let has_all_data_until = |id: &NodeId| {
            let index = convergence.complete_until_ms.binary_search_by_key(id, |(member, _)| *member).ok();
            index.and_then(|index| convergence.complete_until_ms.get(index)).and_then(|(_, at_ms)| *at_ms)
        };
        let members: Vec<MemberStatus> = names
            .members
            .iter()
            .map(|(id, name)| self.member_status(*id, name.clone(), has_all_data_until(id), now))
            .collect();
        let (has_complete_data, history) = (self.node.has_complete_data(), self.repair.history());
        Status {
            cluster: self.node.meta.cluster,
            node: self.node.meta.node,
            name: self.node.meta.name.clone(),
            started_at: self.started_at,
            serving: self.node.serving_state(),
            catch_up: self.catch_up.status(),
            clock_error_ms: self.clock_check.error_ms(),
            is_clock_ahead_of_a_peer: self.clock_check.is_ahead_of_a_peer(),
            membership_version: self.node.member_set_hash,
            repairs: self.session_reports(&members, now.mono),
            decisions: self.decision_status(),
            members,
            last_exchange: self.last_exchange(),
            majority_repair: self.majority_repair_status(),
            // The time at which each pair of members was last verified in sync.
            pairs: convergence.pairs,
            converged_ms: Some(self.node.meta.converged_ms).filter(|at_ms| *at_ms > 0),
            removed: Arc::clone(&names.removed),
            // The governor limits the rate of repair.
            governor: self.repair.governor_status(now.mono),
            equal_root_sessions: history.equal_root_sessions,
            session_outcomes: history.outcomes.clone(),
            session_failures: history.failures.clone(),
            totals: history.totals,
            gc: self.gc.status(&self.node, &self.peers),
            leaving: self.leaving_status(),
            // The time up to which this node's data also exists on another member.
            replicated_bound: unreplicated::replicated_bound(&self.node),
            has_complete_data,
            // A removed node saves the values that may exist nowhere else in a quarantine file.
            quarantine_pending: self.unreplicated_scan.is_quarantine_pending(&self.node),
            // A member is *behind* while it may lack data.
            recovered_after_all_members_were_behind: self.gc.has_recovered_from_all_behind(),
            store_error: self.node.store_error.clone(),
        }
    }

    fn decision_status(&self) -> DecisionStatus {
        DecisionStatus {
            is_sole_voter: self.decisions.is_sole_voter(&self.node),
            slot_open_since: self.decisions.stuck_since(),
        }
    }

    /// Returns the longest time that a healthy node goes without completing a session with any peer. Returns
    /// `None` if no sessions are expected.
    fn max_expected_session_gap(&self) -> Option<Duration> {
        let sessions = self.node.config.sessions;
        let expects_sessions =
            sessions.enabled && self.node.is_active_member() && self.node.meta.has_other_members();
        expects_sessions.then(|| sessions.idle_interval() * 2 + SESSION_OVERDUE_MARGIN)
    }

    fn last_exchange(&self) -> LastExchange {
        LastExchange { at: self.repair.last_exchange(), max_expected_gap: self.max_expected_session_gap() }
    }

    /// Reports when this node last completed sessions with enough peers to form a majority, and how often
    /// that should happen.
    fn majority_repair_status(&self) -> MajorityRepairStatus {
        let peers_for_majority = self.node.meta.membership.len() / 2;
        // An idle node checks its peers round-robin, and learns about the other members from its neighbours.
        let session_count = match self.needs_sessions_with_all_peers() {
            true => peers_for_majority,
            false => peers_for_majority.min(NEIGHBOURS_MAX),
        };
        let round_robin_time =
            self.node.config.sessions.idle_interval() * 2 * u32::try_from(session_count).unwrap_or(u32::MAX);
        let as_of = self.verifications.majority_time(&self.node);
        let synced_at = self.repair.nth_latest_sync_time(peers_for_majority);
        MajorityRepairStatus {
            completed_at: as_of.map_or(synced_at, |as_of| synced_at.max(as_of.mono)),
            has_majority_data_as_of: as_of,
            max_expected_age: self.max_expected_session_gap().map(|max_gap| max_gap + round_robin_time),
            last_error: self.repair.last_error().cloned(),
        }
    }

    fn session_reports(&self, members: &[MemberStatus], now: Duration) -> Vec<RepairSession> {
        let mut running: Vec<RepairSession> = self
            .repair
            .sessions()
            .filter(|session| !session.has_only_compared_roots())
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

    fn member_status(
        &self,
        id: NodeId,
        name: String,
        has_all_data_until_ms: Option<u64>,
        now: Now,
    ) -> MemberStatus {
        // A contact record holds a member's addresses. The member gives the record a new timestamp (`stamp`)
        // at each start, so `stamp` is also the member's start time.
        let contact = self.node.meta.membership.contact(id);
        let running_session: Option<&Session> =
            self.repair.session_with(id).filter(|session| !session.is_opening());
        let (zones, is_local) = (&self.node.zones, id == self.node.meta.node);
        let reported = self.peers.root(id);
        let verified = self.verifications.get(id);
        let verified_root = verified.and_then(|verified| Some((verified.root?, verified.at.mono)));
        let root = reported.into_iter().chain(verified_root).max_by_key(|(_, at)| *at);
        let last_identical_ms = self.node.meta.last_identical_ms.get(&id).copied();
        let state = if is_local { LivenessState::Alive } else { self.peers.liveness().state(id) };
        MemberStatus {
            id,
            name,
            zone: if is_local { zones.own() } else { zones.of(id) }.map(str::to_owned),
            is_zone_confirmed: is_local || zones.is_confirmed(id),
            state,
            // Set if the member's connection works but its heartbeats do not arrive.
            connection_only_since: self.peers.liveness().connection_only_since(id),
            link_broken_since: self.peers.links.broken_since(id),
            leaving: self.node.meta.membership.is_leaving(id),
            is_catching_up: self.catch_up.is_catching_up(id, &self.node),
            is_behind: self.peers.reported_behind(id) == Some(true),
            joined_ms: self.node.meta.membership.addition(id).map(|add| add.added_at.millis()),
            started_ms: contact.map(|contact| contact.stamp.millis()),
            gossip: contact.map(|contact| contact.gossip.clone()),
            http: contact.map(|contact| contact.http.clone()),
            root: root.map(|(root, _)| root.root_hash(&self.node.meta.digest_key.0)),
            last_identical_ms: last_identical_ms
                .max(verified.map(|verified| verified.at.wall_ms_seen_from(now))),
            has_all_data_until_ms,
            session: running_session.map(|session| SessionStatus {
                started_ms: session.started_at().wall_ms,
                counters: session.counters(),
            }),
            skew_ms: self.peers.skew_ms(id).unwrap_or(0),
        }
    }

    /// Returns the size and the limit of each collection that can grow because of remote input. Tests and the
    /// simulator use this to check the limits.
    pub fn resource_usage(&self) -> [ResourceUsage; 15] {
        let usage = |name, count, limit| ResourceUsage { name, count, limit };
        // At most one session can be requested per node ID. `id_count` includes former members, because a
        // peer may be removed while a session with it is still requested.
        let id_count = self.node.meta.membership.id_count();
        let repair_count =
            self.repair.sessions().filter(|session| !session.has_only_compared_roots()).count();
        [
            usage(
                "open sessions",
                self.repair.sessions().count(),
                self.node.config.sessions.open_sessions_max,
            ),
            usage("repairing sessions", repair_count, self.node.config.sessions.concurrent_repairs_max),
            usage("ended sessions", self.repair.history().reports.len(), REPORTS_MAX),
            usage("requested sessions", self.repair.requested_peers().len(), id_count),
            usage(
                "alternate address attempts",
                self.peers.alternate_address_count(),
                ALTERNATE_ADDRESSES_MAX,
            ),
            usage("deferred join requests", self.joins.pending_count(), PENDING_JOINS_MAX),
            usage("name conflicts", self.joins.name_conflict_count(), NAME_CONFLICTS_MAX),
            usage(
                "writers with clock skew",
                self.peers.skew_count(),
                self.peers.peer_count() + UNKNOWN_WRITER_SKEWS_MAX,
            ),
            usage("pending rumor keys", self.rumors.pending_count(), PENDING_KEYS_MAX),
            usage("awaited rumor responses", self.rumors.awaited_response_count(), AWAITED_RESPONSES_MAX),
            usage("pending quorum requests", self.quorums.pending_count(), PENDING_REQUESTS_MAX),
            usage("keys that are being decided", self.decisions.key_count(), KEYS_MAX),
            usage("promised ballots", self.decisions.promise_count(), PROMISES_MAX),
            usage("pending range requests", self.range_requests.pending_count(), PENDING_RANGES_MAX),
            usage("reads awaiting late responses", self.quorums.late_read_count(), LATE_READS_MAX),
        ]
    }
}
