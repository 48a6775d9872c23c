//! Evicts a member that is down, by running the protocol in [`crate::promise`].
//!
//! The evicting node asks the other members for *promises*, which are persisted votes as in Paxos. It needs
//! promises from a majority of all members, and also from a majority of the *established* members. A member
//! is established once this node knows that all members have learned of it. The second majority keeps one
//! side of a partition from gaining a majority by adding members.
//!
//! An operator can force an eviction without promises.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Hlc, NodeId};
use thiserror::Error;

use super::gc::GarbageCollector;
use super::local::{LocalNode, MembershipChange};
use super::peers::Peers;
use super::{Action, CoreResponse, Env, ReplyId};
use crate::liveness::LivenessState;
use crate::membership::Removal;
use crate::promise::{
    Eviction, PromiseCounts, PromiseDecision, PromiseRejection, PromiseRequest, PromiseResponse,
};
use crate::rules::Rule;
use crate::wire::Frame;

/// How often promise requests are resent to members that have not promised yet.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// An eviction fails if it does not get enough promises within this time. The caller may start another.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a successful eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionResult {
    /// The promises that authorized the eviction. `None` if it was forced, or if another member removed the
    /// target first.
    pub promise_counts: Option<PromiseCounts>,
    /// When the target was last verified to be in sync with this node, in Unix milliseconds. This is the
    /// start time of the verifying session.
    pub last_in_sync_ms: Option<u64>,
}

/// The reason why a member was not evicted. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EvictError {
    /// This node is not a member, or is starting or stopping.
    #[error("this node is not a member, or is starting or stopping")]
    NotReady,
    /// This node is behind (it may lack data that the others have), so its membership may be outdated too.
    #[error("this node is behind, so its membership may be outdated")]
    Behind,
    /// The target is not a member.
    #[error("there is no such member")]
    NotAMember,
    /// The target is this node, which must leave instead.
    #[error("a node cannot evict itself; it must leave instead")]
    TargetIsSelf,
    /// The target is alive, or it is too early to declare it down.
    #[error("the member is reachable, or this node has not probed it for long enough")]
    TargetNotDown,
    /// The live members are too few for a majority. The second field is the number of members.
    #[error("too few members are reachable: {} of {} could promise the removal, {} are needed", .0.promised_and_needed().0, .1, .0.promised_and_needed().1)]
    NoMajority(PromiseCounts, usize),
    /// Too few members promised before the timeout.
    #[error("only {} of the {} required members promised the removal", .counts.promised_and_needed().0, .counts.promised_and_needed().1)]
    TooFewPromises {
        /// The promises that were received and required.
        counts: PromiseCounts,
        /// The members that refused, each with its reason.
        rejections: Vec<(NodeId, PromiseRejection)>,
    },
    /// An earlier promise of this node conflicts with the eviction.
    #[error("{0}")]
    PromiseConflict(PromiseRejection),
}

#[derive(Clone, Debug)]
struct PendingEviction {
    eviction: Eviction,
    resend_at: Duration,
    deadline: Duration,
    /// The operator requests that are waiting for the result.
    replies: Vec<ReplyId>,
    /// Whether the target has been down for longer than `CoreConfig::evict_after`.
    is_automatic: bool,
}

/// An eviction that has enough promises.
pub(super) struct ApprovedEviction {
    pub(super) target: NodeId,
    result: EvictionResult,
    replies: Vec<ReplyId>,
}

/// The evictions that this node is coordinating.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    pending: BTreeMap<NodeId, PendingEviction>,
    /// Each attempt to evict has a *stamp*: a timestamp that works like a Paxos ballot number. This is the
    /// highest stamp seen in earlier attempts or in their rejections. A new stamp must exceed it.
    highest_known_stamp: Hlc,
    /// The established members. The list is updated whenever all members are verified to have the same
    /// membership.
    established_members: Vec<NodeId>,
}

impl Evictions {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.resend_at.min(pending.deadline)).min()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn established_members(&self) -> &[NodeId] {
        &self.established_members
    }

    /// Starts to evict a member that is down, unless that is already in progress. This node's own promise is
    /// persisted before any request is sent.
    pub(super) fn start(
        &mut self,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Result<(), EvictError> {
        if self.pending.contains_key(&target) {
            return Ok(());
        }
        let clock_timestamp = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
        // The target may have tried to evict a member earlier, and this node may have promised to support
        // that attempt. Voters that made such a promise reject the new attempt unless its stamp is higher.
        // The clock alone does not ensure that, because the earlier stamp came from the target's clock.
        let highest_known_stamp = node
            .meta
            .promises
            .latest_stamp_promised_to(target)
            .unwrap_or_default()
            .max(self.highest_known_stamp);
        let stamp =
            highest_known_stamp.next().map_or(clock_timestamp, |next_stamp| next_stamp.max(clock_timestamp));
        let established_cutoff = established_cutoff_time(node);
        self.update_established_members(node, gc);
        let (local_id, membership, own_promises) =
            (node.meta.node, &node.meta.membership, &node.meta.promises);
        let name = membership.display_name(target);
        match Eviction::start(
            local_id,
            target,
            stamp,
            membership,
            established_cutoff,
            own_promises,
            is_down(target, node, peers, env),
        ) {
            Err(rejection) => {
                tracing::warn!(member = %name, reason = %rejection, "cannot evict the member");
                Err(EvictError::PromiseConflict(rejection))
            }
            Ok((mut eviction, promises)) => {
                eviction.add_established(&self.established_members);
                tracing::info!(member = %name, "requesting promises to evict the member");
                node.meta.promises = promises;
                node.persist();
                let now = env.now.mono;
                let pending = PendingEviction {
                    eviction,
                    resend_at: now,
                    deadline: now + EVICTION_TIMEOUT,
                    replies: Vec::new(),
                    is_automatic: false,
                };
                self.pending.insert(target, pending);
                Ok(())
            }
        }
    }

    /// Marks all members as established if this node has been verified in sync with each of them since the
    /// last reconfiguration (a membership change or restart).
    ///
    /// An anti-entropy session runs only between nodes with equal memberships, so every member then knows all
    /// others. A publication under the current membership shows the same for a member that is no neighbour.
    ///
    /// A member also becomes established when the GC watermark (the time up to which every member has every
    /// write) passes the time at which it joined. See `established_cutoff_time`. Eviction cannot rely on that
    /// rule alone, because the watermark stops advancing while the target is down.
    pub(super) fn update_established_members(&mut self, node: &LocalNode, gc: &GarbageCollector) {
        let (local_id, reconfigured_ms) = (node.meta.node, node.meta.stability.reconfigured_at.millis());
        let is_verified_in_sync = |id: &NodeId| {
            *id == local_id
                || gc.has_current_publication(*id, node)
                || node.meta.last_identical_ms.get(id).is_some_and(|in_sync_ms| *in_sync_ms > reconfigured_ms)
        };
        let needs_established_majority = node.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority);
        if let Some(members) = gc
            .members_at_last_reconfiguration()
            .filter(|members| needs_established_majority && members.iter().all(is_verified_in_sync))
        {
            members.clone_into(&mut self.established_members);
        }
    }

    /// Starts an eviction or joins the one in progress. The response is sent when the eviction ends.
    pub(super) fn evict_with_majority(
        &mut self,
        reply: ReplyId,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Result<(), EvictError> {
        if !node.is_active_member() {
            return Err(EvictError::NotReady);
        }
        if target == node.meta.node {
            return Err(EvictError::TargetIsSelf);
        }
        if !node.meta.membership.contains(target) {
            return Err(EvictError::NotAMember);
        }
        if !node.meta.caught_up {
            return Err(EvictError::Behind);
        }
        if !is_down(target, node, peers, env) {
            return Err(EvictError::TargetNotDown);
        }
        self.start(target, node, peers, gc, env)?;
        let best_case = self.best_case_promise_counts(target, node, peers);
        let Some((pending, best_case)) = self.pending.get_mut(&target).zip(best_case) else {
            return Err(EvictError::NotReady);
        };
        if !best_case.is_sufficient() && node.config.rules.is_enabled(Rule::EvictionNeedsMajority) {
            let member_count = node.meta.membership.len();
            if pending.replies.is_empty() {
                self.pending.remove(&target);
                self.release_own_promises(node);
            }
            return Err(EvictError::NoMajority(best_case, member_count));
        }
        pending.replies.push(reply);
        Ok(())
    }

    /// Starts to evict a member that has been down for too long. Returns `false` if the attempt cannot
    /// succeed. No request waits for the result, so it is only logged.
    pub(super) fn evict_automatically(
        &mut self,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> bool {
        if self.pending.contains_key(&target) {
            return true;
        }
        let member = node.meta.membership.display_name(target);
        tracing::warn!(%member, "the member has been down for longer than evict_after; trying to evict it");
        if self.start(target, node, peers, gc, env).is_err() {
            return false;
        }
        let best_case = self.best_case_promise_counts(target, node, peers);
        let Some((pending, best_case)) = self.pending.get_mut(&target).zip(best_case) else { return false };
        if best_case.is_sufficient() && pending.eviction.has_established_lead(best_case) {
            pending.is_automatic = true;
            return true;
        }
        // Send no requests. A voter's promise would keep the target from evicting others after it returns.
        tracing::warn!(
            %member,
            "cannot evict the member automatically, because too few reachable members are known to the whole \
             cluster; run mangrove evict if it will not return"
        );
        self.pending.remove(&target);
        self.release_own_promises(node);
        false
    }

    /// Returns the promise counts of the eviction of `target`, or `None` if none is in progress.
    pub(super) fn promise_counts(&self, target: NodeId) -> Option<PromiseCounts> {
        self.pending.get(&target).map(|pending| pending.eviction.counts())
    }

    /// Returns the counts that the eviction would reach if every live member promised. Members that have
    /// already promised to evict this node are not counted, because they reject its requests.
    pub(super) fn best_case_promise_counts(
        &self,
        target: NodeId,
        node: &LocalNode,
        peers: &Peers,
    ) -> Option<PromiseCounts> {
        let (local_id, live_peers) = (node.meta.node, peers.live_peers(node));
        let eviction = &self.pending.get(&target)?.eviction;
        let has_promised_to_evict_us =
            |id: NodeId| eviction.rejections().get(&id) == Some(&PromiseRejection::EvictorBeingEvicted);
        Some(eviction.counts_assuming(|id| {
            id == local_id || (live_peers.binary_search(&id).is_ok() && !has_promised_to_evict_us(id))
        }))
    }

    /// Resends promise requests, and retries or fails the attempts that have timed out or were invalidated by
    /// a membership change. Returns the evictions that have enough promises.
    ///
    /// `is_replacement_requested` returns whether a joining node wants to replace the member with the given
    /// name.
    pub(super) fn poll(
        &mut self,
        is_replacement_requested: impl Fn(&str) -> bool,
        node: &mut LocalNode,
        peers: &mut Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Vec<ApprovedEviction> {
        let (live_peers, established_cutoff) = (peers.live_peers(node), established_cutoff_time(node));
        let mut requests: Vec<(NodeId, PromiseRequest)> = Vec::new();
        let (mut approved, mut ended) = (Vec::new(), Vec::new());
        let membership = &node.meta.membership;
        let (highest_known_stamp, established_members) =
            (&mut self.highest_known_stamp, &self.established_members);
        // Only the simulator disables this rule.
        let skip_promises = !node.config.rules.is_enabled(Rule::EvictionNeedsMajority);
        // Unless the eviction is automatic, an operator or a joining node must still be waiting for it. If
        // the node that wanted to replace the target has given up, the target stays, because it may return.
        let is_still_wanted = |target: NodeId, pending: &PendingEviction| {
            (pending.is_automatic && pending.eviction.has_established_lead(pending.eviction.counts()))
                || !pending.replies.is_empty()
                || membership
                    .addition(target)
                    .is_some_and(|addition| is_replacement_requested(&addition.name))
        };
        self.pending.retain(|target, pending| {
            pending.eviction.establish_members_added_up_to(membership, established_cutoff);
            pending.eviction.add_established(established_members);
            let can_remove = pending.eviction.can_remove(membership) && is_still_wanted(*target, pending);
            if can_remove || skip_promises {
                let replies = std::mem::take(&mut pending.replies);
                let last_in_sync_ms = node.meta.last_identical_ms.get(target).copied();
                let result =
                    EvictionResult { promise_counts: Some(pending.eviction.counts()), last_in_sync_ms };
                approved.push(ApprovedEviction { target: *target, result, replies });
                return false;
            }
            // Promises are valid for only one membership version.
            let has_ended = env.now.mono >= pending.deadline
                || pending.eviction.request().membership_version != membership.member_set_hash();
            if has_ended {
                *highest_known_stamp = pending.eviction.next_stamp_lower_bound().max(*highest_known_stamp);
                ended.push((pending.clone(), *target));
                return false;
            }
            if env.now.mono >= pending.resend_at {
                pending.resend_at = env.now.mono + RESEND_INTERVAL;
                let request = *pending.eviction.request();
                requests.extend(
                    pending
                        .eviction
                        .pending_members()
                        .filter(|id| live_peers.binary_search(id).is_ok())
                        .map(|id| (id, request)),
                );
            }
            true
        });
        for (to, request) in requests {
            peers.ensure_membership_sent(to, node);
            node.send(to, Frame::PromiseRequest(request));
        }
        for (pending, target) in ended {
            self.retry_or_fail(pending, target, node, peers, gc, env);
        }
        approved
    }

    /// Retries an eviction if time remains and the target is still a member, and fails it otherwise.
    fn retry_or_fail(
        &mut self,
        previous: PendingEviction,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) {
        let can_retry = env.now.mono < previous.deadline && node.meta.membership.contains(target);
        let has_retried = can_retry && self.start(target, node, peers, gc, env).is_ok();
        match self.pending.get_mut(&target).filter(|_| has_retried) {
            Some(pending) => {
                (pending.replies, pending.deadline) = (previous.replies, previous.deadline);
                pending.is_automatic = previous.is_automatic;
            }
            None => fail_eviction(&previous, target, node),
        }
    }

    /// Releases the promises that this node made for its own evictions, if it has since abandoned those
    /// evictions. (A node always votes for an eviction that it coordinates.)
    pub(super) fn release_own_promises(&mut self, node: &mut LocalNode) {
        let pending = &self.pending;
        if node.meta.promises.release_abandoned(node.meta.node, |target| pending.contains_key(&target)) {
            node.persist();
        }
    }

    pub(super) fn handle_promise_response(&mut self, from: NodeId, response: &PromiseResponse) {
        if let Some(pending) = self.pending.get_mut(&response.request.target) {
            pending.eviction.handle_response(from, response);
        }
    }
}

/// Returns whether `member` is down. A member that this node has never heard from counts as down only after a
/// timeout.
fn is_down(member: NodeId, node: &LocalNode, peers: &Peers, env: Env<'_>) -> bool {
    member != node.meta.node && peers.conservative_liveness(member, env) == LivenessState::Down
}

/// Returns the cutoff for established members: a member is established if it was added at or before this
/// time. The cutoff is the GC watermark. Every member has every write up to the watermark, and therefore
/// knows of every member that was added by then.
fn established_cutoff_time(node: &LocalNode) -> Hlc {
    if node.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority) {
        node.meta.stability.watermark
    } else {
        Hlc::ZERO
    }
}

pub(super) fn respond_to_evict(
    reply: ReplyId,
    result: Result<EvictionResult, EvictError>,
    node: &mut LocalNode,
) {
    node.emit(Action::Respond { reply, response: CoreResponse::Evict(result) });
}

/// Removes a member without promises. The cluster loses any data that only the target has. If the target
/// returns, it saves that data to its quarantine file, from which an operator can import it.
pub(super) fn evict_by_force(
    target: NodeId,
    node: &mut LocalNode,
    env: Env<'_>,
) -> Result<(MembershipChange, EvictionResult), EvictError> {
    if node.stopping || !node.is_member() {
        return Err(EvictError::NotReady);
    }
    if !node.meta.membership.contains(target) {
        return Err(EvictError::NotAMember);
    }
    let timestamp = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
    let last_in_sync_ms = node.meta.last_identical_ms.get(&target).copied();
    tracing::warn!(member = %node.meta.membership.display_name(target), last_identical_ms = last_in_sync_ms,
        "evicted by force, without promises from the other members; the evicted member's unreplicated \
         writes since it was last verified in sync are lost to the cluster");
    let previous = node.meta.membership.clone();
    let result =
        node.meta.membership.remove(target, Removal { removed_at: timestamp, removed_by: node.meta.node });
    result.map_err(|_| EvictError::NotAMember)?;
    Ok((MembershipChange { previous }, EvictionResult { promise_counts: None, last_in_sync_ms }))
}

/// Responds to the waiting operators after this node has tried to remove the target of an approved eviction.
pub(super) fn finish_eviction(approved: ApprovedEviction, node: &mut LocalNode) {
    // The target is still a member if it came back up before it could be removed.
    let is_removed = !node.meta.membership.contains(approved.target);
    for reply in approved.replies {
        respond_to_evict(
            reply,
            if is_removed { Ok(approved.result) } else { Err(EvictError::TargetNotDown) },
            node,
        );
    }
}

/// Responds to the waiting operators after an eviction has failed. If another member has removed the target
/// meanwhile, the response reports success.
fn fail_eviction(pending: &PendingEviction, target: NodeId, node: &mut LocalNode) {
    let counts = pending.eviction.counts();
    let is_removed = !node.meta.membership.contains(target);
    if !is_removed && !counts.is_sufficient() {
        let (promised, needed) = counts.promised_and_needed();
        tracing::warn!(
            member = %node.meta.membership.display_name(target), promised, needed,
            rejections = ?pending.eviction.rejections(), "too few promises to evict the member"
        );
    }
    let rejections: Vec<_> =
        pending.eviction.rejections().iter().map(|(id, rejection)| (*id, *rejection)).collect();
    for reply in &pending.replies {
        let error = EvictError::TooFewPromises { counts, rejections: rejections.clone() };
        let result = if is_removed {
            Ok(EvictionResult { promise_counts: None, last_in_sync_ms: None })
        } else {
            Err(error)
        };
        respond_to_evict(*reply, result, node);
    }
}

/// Removes `target` after enough members have promised, unless it has come back up.
pub(super) fn remove_member(
    target: NodeId,
    node: &mut LocalNode,
    peers: &Peers,
    env: Env<'_>,
) -> Option<MembershipChange> {
    let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(Hlc::ZERO);
    if !is_down(target, node, peers, env) || timestamp == Hlc::ZERO {
        return None;
    }
    let previous = node.meta.membership.clone();
    match node.meta.membership.remove(target, Removal { removed_at: timestamp, removed_by: node.meta.node }) {
        Ok(_) => Some(MembershipChange { previous }),
        Err(error) => {
            tracing::warn!(%error, "failed to remove a member");
            None
        }
    }
}

pub(super) fn handle_promise_request(
    from: NodeId,
    request: PromiseRequest,
    node: &mut LocalNode,
    peers: &Peers,
    env: Env<'_>,
) {
    if request.evictor != from {
        return;
    }
    let is_target_down = is_down(request.target, node, peers, env);
    let (response, promises) =
        node.meta.promises.handle_request(node.meta.node, &node.meta.membership, &request, is_target_down);
    if let Some(promises) = promises {
        tracing::info!(member = %node.meta.membership.display_name(request.target), evictor = %node.meta.membership.display_name(from), "promised to evict the member");
        node.meta.promises = promises;
        node.persist();
    }
    if matches!(response.decision, PromiseDecision::Rejected(PromiseRejection::MembershipMismatch)) {
        node.send_membership(from);
    }
    node.send(from, Frame::PromiseResponse(response));
}
