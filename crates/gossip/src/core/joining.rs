//! Handles the requests of nodes that want to join the cluster.
//!
//! Most requests get an immediate response. However, the requested node name may already belong to a member,
//! the name's *owner*. If the owner is about to be declared down or evicted, the request is deferred briefly.
//! A rejection would make the requester back off and join seconds later than necessary. During a burst of joins,
//! requests are also deferred, so that several admissions share one disk write.
//!
//! A node that keeps requesting the name of a live member is a *duplicate*, such as a second process that an
//! operator forgot to stop. The duplicate must not replace the member while the member restarts.
//!
//! An eviction needs the votes (*promises*) of a majority. A `Rule` is a safety rule that only the simulator
//! can disable.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;

use super::eviction::Evictions;
use super::gc::GarbageCollector;
use super::local::{LocalNode, MembershipChange};
use super::peers::Peers;
use super::{Action, Env, ReplyId};
use crate::bootstrap::{
    ClusterSummary, JoinDecision, JoinRejection, JoinRequest, JoinResponse, admit, decide_join,
};
use crate::liveness::{LivenessState, MemberLiveness};
use crate::membership::ContactRecord;
use crate::promise::PromiseCounts;
use crate::rules::Rule;

/// How long a join request can be deferred. The response must arrive within the requester's
/// [`crate::policy::seeds::SEED_REQUEST_TIMEOUT`], which also includes the time to connect.
const DEFERRAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which deferred requests are evaluated again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of deferred requests. Further requests get an immediate response.
pub(super) const PENDING_JOINS_MAX: usize = 64;
/// How long a node must keep requesting a live member's name to count as a duplicate. The failure detector
/// suspects a stopped member sooner than this, so a legitimate replacement does not count as a duplicate.
const DUPLICATE_DETECTION_DELAY: Duration = Duration::from_secs(5);
/// How long a member must be down before its duplicate is admitted. If the member is removed earlier, the
/// duplicate does not have to wait.
const DUPLICATE_ADMIT_DELAY: Duration = Duration::from_secs(300);
/// How long a name conflict is remembered after the node's last request.
const NAME_CONFLICT_TTL: Duration = Duration::from_secs(60);
/// The maximum number of tracked name conflicts.
pub(super) const NAME_CONFLICTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
struct NameConflict {
    first_request_at: Duration,
    last_request_at: Duration,
}

/// A join request that has no response yet. It can be deferred until `deadline`.
#[derive(Debug)]
pub(super) struct PendingJoin {
    reply: ReplyId,
    pub(super) request: JoinRequest,
    is_address_verified: bool,
    deadline: Duration,
}

/// The decision on a request for admission.
pub(super) enum Admission {
    Rejected(JoinRejection),
    /// The node is admitted. If `member_to_replace` is set, that member is removed first.
    Accepted {
        member_to_replace: Option<NodeId>,
    },
}

/// The deferred join requests and recent name conflicts.
#[derive(Debug, Default)]
pub(super) struct Joins {
    /// The deferred requests.
    pending: Vec<PendingJoin>,
    /// The time at which the deferred requests are evaluated next.
    recheck_at: Duration,
    /// The nodes that have requested the name of a live member.
    name_conflicts: BTreeMap<NodeId, NameConflict>,
}

impl Joins {
    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn name_conflict_count(&self) -> usize {
        self.name_conflicts.len()
    }

    /// Returns whether a deferred request is waiting for this name.
    pub(super) fn is_name_requested(&self, name: &str) -> bool {
        self.pending.iter().any(|join| join.request.name == name)
    }

    /// Records that `requester` has requested a name that is in use.
    fn record_name_conflict(&mut self, requester: NodeId, now: Duration) {
        self.name_conflicts.retain(|_, conflict| now < conflict.last_request_at + NAME_CONFLICT_TTL);
        if self.name_conflicts.len() < NAME_CONFLICTS_MAX || self.name_conflicts.contains_key(&requester) {
            self.name_conflicts
                .entry(requester)
                .or_insert(NameConflict { first_request_at: now, last_request_at: now })
                .last_request_at = now;
        }
    }

    fn is_duplicate(&self, requester: NodeId, now: Duration) -> bool {
        let conflict = self
            .name_conflicts
            .get(&requester)
            .filter(|conflict| now < conflict.last_request_at + NAME_CONFLICT_TTL);
        conflict.is_some_and(|conflict| {
            conflict.last_request_at >= conflict.first_request_at + DUPLICATE_DETECTION_DELAY
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.pending.is_empty()).then_some(self.recheck_at)
    }

    pub(super) fn cancel(&mut self, reply: ReplyId) {
        self.pending.retain(|join| join.reply != reply);
    }

    /// Returns the deferred requests if it is time to evaluate them again.
    pub(super) fn take_due_joins(&mut self, now: Duration) -> Vec<PendingJoin> {
        let is_due = self.next_deadline().is_some_and(|deadline| deadline <= now);
        if is_due { std::mem::take(&mut self.pending) } else { Vec::new() }
    }

    pub(super) fn defer(&mut self, join: PendingJoin, env: Env<'_>) {
        if self.pending.is_empty() {
            self.recheck_at = env.now.mono + RECHECK_INTERVAL;
        }
        self.pending.push(join);
    }

    pub(super) fn respond_or_defer(
        &mut self,
        join: PendingJoin,
        response: &JoinResponse,
        node: &mut LocalNode,
        peers: &Peers,
        evictions: &Evictions,
        env: Env<'_>,
    ) {
        let should_defer = match response {
            JoinResponse::Rejected(rejection) => {
                self.is_replacement_in_progress(&join.request, rejection, node, peers, evictions, env)
            }
            _ => false,
        };
        if should_defer && env.now.mono < join.deadline && self.pending_count() < PENDING_JOINS_MAX {
            self.defer(join, env);
        } else {
            respond_to_join(join.reply, response, node);
        }
    }

    /// Returns whether the member that owns the requested name is about to be declared down or evicted.
    fn is_replacement_in_progress(
        &self,
        request: &JoinRequest,
        rejection: &JoinRejection,
        node: &LocalNode,
        peers: &Peers,
        evictions: &Evictions,
        env: Env<'_>,
    ) -> bool {
        match rejection {
            JoinRejection::NameInUse { owner } => {
                peers.liveness().state(*owner) == LivenessState::Suspect
                    || self.has_taken_over_address(request, *owner, node, peers, env)
            }
            JoinRejection::NoMajority { owner, .. } => evictions
                .best_case_promise_counts(*owner, node, peers)
                .is_some_and(PromiseCounts::is_sufficient),
            _ => false,
        }
    }

    /// Returns whether the requester is a duplicate and `member` went down only recently. The member may just
    /// be restarting, so the duplicate must not replace it yet.
    fn must_wait_to_replace(
        &self,
        request: &JoinRequest,
        member: NodeId,
        peers: &Peers,
        env: Env<'_>,
    ) -> bool {
        let has_changed_state_recently = |(id, liveness): (NodeId, MemberLiveness)| {
            id == member && env.now.mono < liveness.since + DUPLICATE_ADMIT_DELAY
        };
        self.is_duplicate(request.node, env.now.mono)
            && peers.liveness().members().any(has_changed_state_recently)
    }

    /// Returns whether `member` appears to have exited and the requester now has its address.
    ///
    /// A process that exits closes its connections, whereas a paused process keeps them open. A missing
    /// connection therefore suggests an exit. This does not hold if nodes connect only to a sample of their
    /// peers.
    fn has_taken_over_address(
        &self,
        request: &JoinRequest,
        member: NodeId,
        node: &LocalNode,
        peers: &Peers,
        env: Env<'_>,
    ) -> bool {
        let has_same_address = |contact: &ContactRecord| contact.gossip == request.gossip;
        let is_duplicate = self.is_duplicate(request.node, env.now.mono);
        let can_detect_takeover = member != node.meta.node && !peers.uses_sampling(node) && !is_duplicate;
        can_detect_takeover
            && !peers.liveness().is_connected(member)
            && node.meta.membership.contact(member).is_some_and(has_same_address)
    }

    /// Returns the owner of the requested name if its process appears to have exited. This requires that the
    /// requester now has the owner's address, and that a probe of the owner has failed or is certain to fail.
    pub(super) fn exited_member_with_same_name(
        &self,
        PendingJoin { request, is_address_verified, .. }: &PendingJoin,
        node: &LocalNode,
        peers: &Peers,
        env: Env<'_>,
    ) -> Option<NodeId> {
        let JoinDecision::Reject(JoinRejection::NameInUse { owner }) =
            evaluate_join(request, node, peers, env)
        else {
            return None;
        };
        let is_suspected = peers.liveness().state(owner) == LivenessState::Suspect;
        // Direct and indirect probes all go to the address at which the requester has just responded.
        let is_unreachable = *is_address_verified && peers.liveness().is_silent_since_disconnect(owner);
        ((is_suspected || is_unreachable) && self.has_taken_over_address(request, owner, node, peers, env))
            .then_some(owner)
    }

    /// Decides whether to admit the requester. If the owner of the requested name is down, starts to evict
    /// the owner.
    pub(super) fn handle_admission_request(
        &mut self,
        request: &JoinRequest,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        evictions: &mut Evictions,
        env: Env<'_>,
    ) -> Admission {
        let rules = node.config.rules;
        match self.decide_admission(request, node, peers, env) {
            JoinDecision::Reject(rejection) => Admission::Rejected(rejection),
            JoinDecision::Add | JoinDecision::AlreadyMember => {
                Admission::Accepted { member_to_replace: None }
            }
            JoinDecision::EvictFirst { .. } if !rules.is_enabled(Rule::JoinReplacesDownMember) => {
                Admission::Accepted { member_to_replace: None }
            }
            JoinDecision::EvictFirst { owner } if !rules.is_enabled(Rule::ReplacementIsEviction) => {
                Admission::Accepted { member_to_replace: Some(owner) }
            }
            JoinDecision::EvictFirst { owner } => {
                // The error is ignored, because `Evictions::start` logs a conflict with another eviction
                // itself. The requester only learns how many members have voted for the eviction
                // (`promised`), and how many votes are needed.
                let _ = evictions.start(owner, node, peers, gc, env);
                let counts = evictions.promise_counts(owner);
                let (promised, needed) = counts.map_or((0, 0), PromiseCounts::promised_and_needed);
                let (promised, needed) = (promised as u32, needed as u32);
                Admission::Rejected(JoinRejection::NoMajority { owner, promised, needed })
            }
        }
    }

    /// Like `evaluate_join`, but also records name conflicts and rejects duplicates.
    fn decide_admission(
        &mut self,
        request: &JoinRequest,
        node: &LocalNode,
        peers: &Peers,
        env: Env<'_>,
    ) -> JoinDecision {
        let decision = evaluate_join(request, node, peers, env);
        // A peer counts as alive while it has an open connection, even without heartbeats. That is not enough
        // here, because a connection can stay open for a while after the peer's machine has died.
        let is_responsive = |id| {
            peers.liveness().state(id) == LivenessState::Alive
                && peers.liveness().connection_only_since(id).is_none()
        };
        let name_owner = match decision {
            JoinDecision::Reject(JoinRejection::NameInUse { owner }) if is_responsive(owner) => owner,
            JoinDecision::EvictFirst { owner } if self.must_wait_to_replace(request, owner, peers, env) => {
                owner
            }
            _ => return decision,
        };
        self.record_name_conflict(request.node, env.now.mono);
        JoinDecision::Reject(JoinRejection::NameInUse { owner: name_owner })
    }
}

/// Decodes a join request, or rejects it if it is malformed.
pub(super) fn decode_request(
    reply: ReplyId,
    request: &Bytes,
    is_address_verified: bool,
    node: &mut LocalNode,
    env: Env<'_>,
) -> Option<PendingJoin> {
    match JoinRequest::decode(request) {
        Ok(request) => Some(PendingJoin {
            reply,
            request,
            is_address_verified,
            deadline: env.now.mono + DEFERRAL_TIMEOUT,
        }),
        Err(error) => {
            respond_to_join(reply, &JoinResponse::Rejected(error.into()), node);
            None
        }
    }
}

/// Returns the response to a request that needs no admission decision, such as a request from an existing
/// member. Returns `None` if the caller must decide whether to admit the requester.
pub(super) fn early_response(
    request: &JoinRequest,
    node: &mut LocalNode,
    peers: &mut Peers,
    env: Env<'_>,
) -> Option<JoinResponse> {
    if request.node == node.meta.node && request.cluster.is_some() {
        // This node is one of its own seeds, and has nothing to learn from itself.
        // `can_found` means "may create a new cluster".
        return Some(JoinResponse::NotJoinedYet { node: node.meta.node, can_found: false });
    }
    if let Some(remote_cluster) =
        request.cluster.filter(|remote_cluster| *remote_cluster != node.meta.cluster)
    {
        tracing::warn!(node = %request.name, %remote_cluster,
            "a node of another cluster uses this node as a seed");
        let summary = ClusterSummary::from_store(node.meta.cluster, node.meta.membership.len(), env.store);
        return Some(JoinResponse::Rejected(JoinRejection::OtherCluster(summary)));
    }
    // A removed member may not know of its removal. Send it the membership, which records the removal.
    let is_removed = node.meta.membership.removal(request.node).is_some();
    if is_removed && request.cluster.is_some() {
        return Some(joined_response(node));
    }
    // `request.cluster` is set if the requester already belongs to this cluster. Such a requester only needs
    // the members' addresses, so this node sends it the membership. If that membership omits the requester,
    // the requester sends back the record of its original admission. This node must not admit the requester
    // again (`Rule::NeverReadmitMember`). A member's writes must be newer than its admission, and a second
    // admission would be later than the writes that the requester has already made.
    //
    // This node responds even if it is *behind* (it may lack data, and `caught_up` is false). Otherwise two
    // nodes that are both behind and have both changed address would never find each other. Likewise, a node
    // that was restored from a backup at a new address would never find the members that joined since then.
    let is_member = node.meta.membership.contains(request.node);
    let already_in_cluster =
        request.cluster.is_some() && (is_member || node.config.rules.is_enabled(Rule::NeverReadmitMember));
    if node.is_active_member() && already_in_cluster {
        try_requester_address(request, node, peers, env);
        return Some(joined_response(node));
    }
    // A node that is behind admits no one, because its membership may be outdated. A leaving node admits no
    // one either, with two exceptions:
    //
    // * All members are leaving, so they need a new member to hand their data over to.
    // * The requester is already a member. It may have stopped before it persisted the response to its
    //   earlier request.
    let is_staying = |id: NodeId| !node.meta.membership.is_leaving(id);
    let should_reject_as_leaving = node.is_leaving() && !is_member && node.other_members().any(is_staying);
    if !node.is_active_member() || !node.meta.caught_up || should_reject_as_leaving {
        return Some(JoinResponse::Rejected(JoinRejection::NotReady));
    }
    None
}

/// Decides a join request from the membership and the members' liveness, without side effects.
fn evaluate_join(request: &JoinRequest, node: &LocalNode, peers: &Peers, env: Env<'_>) -> JoinDecision {
    let liveness = |id| peers.conservative_liveness(id, env);
    decide_join(&node.meta.membership, node.meta.node, liveness, node.config.wire_versions, request)
}

/// If the requester appears to be down, dials the address in its request, because the requester may have
/// moved. The requester announces a new address only to the members that it knows. It may know that this node
/// was removed, while this node still considers itself a member.
fn try_requester_address(request: &JoinRequest, node: &mut LocalNode, peers: &mut Peers, env: Env<'_>) {
    if peers.liveness().state(request.node) == LivenessState::Down {
        peers.try_alternate_address(request.node, &request.gossip, node, env);
    }
}

/// Adds the requester to the membership, with a timestamp from this node's clock. The new member starts its
/// own clock above that timestamp. All of its writes are therefore newer than its admission, and than the
/// watermark, the time up to which every member has every write (`Rule::ClockStartsAboveWatermark`). The
/// membership is persisted before the response is sent.
pub(super) fn admit_node(
    request: &JoinRequest,
    node: &mut LocalNode,
    env: Env<'_>,
) -> (JoinResponse, Option<MembershipChange>) {
    // An electorate orders the admissions by their times.
    let latest_admission = node.meta.membership.additions().map(|(_, addition)| addition.added_at).max();
    env.clock.observe(latest_admission.unwrap_or_default(), env.now.wall_ms);
    let Some(timestamp) = env.clock.tick(env.now.wall_ms) else {
        return (JoinResponse::Rejected(JoinRejection::NotReady), None);
    };
    let previous = node.meta.membership.clone();
    match admit(&mut node.meta.membership, node.meta.node, timestamp, request) {
        Ok(change) => (joined_response(node), change.has_changes().then_some(MembershipChange { previous })),
        Err(error) => {
            node.meta.membership = previous;
            (JoinResponse::Rejected(JoinRejection::BadRequest(error.to_string())), None)
        }
    }
}

fn joined_response(node: &LocalNode) -> JoinResponse {
    JoinResponse::Joined {
        cluster: node.meta.cluster,
        digest_key: node.meta.digest_key.clone(),
        membership: Box::new(node.meta.membership.clone()),
    }
}

fn respond_to_join(reply: ReplyId, response: &JoinResponse, node: &mut LocalNode) {
    if let JoinResponse::Rejected(rejection) = response {
        tracing::debug!(reason = %rejection, "rejected a join request");
    }
    node.emit(Action::RespondToJoin { reply, response: response.encode().into() });
}
