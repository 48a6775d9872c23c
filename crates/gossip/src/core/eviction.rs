//! Evicts a member that is down, by running the protocol in [`crate::promise`].
//!
//! An eviction needs promises from a majority of all members, and from a majority of the *established*
//! members, which are those that every member is known to know. An operator can force an eviction without
//! promises.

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

/// The interval at which promise requests are resent to members that have not promised.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which an eviction without enough promises fails. The caller may start another.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a successful eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionResult {
    /// The promises that authorized the eviction. `None` if it was forced, or if another member removed the
    /// target first.
    pub promise_counts: Option<PromiseCounts>,
    /// The start of the last session that verified the target in sync with this node, in Unix milliseconds.
    pub last_identical_ms: Option<u64>,
}

/// The reason why a member was not evicted. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EvictError {
    /// This node is not a member, or is starting or stopping.
    #[error("this node is not a member, or is starting or stopping")]
    NotReady,
    /// This node is behind, so its membership may be outdated.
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
    #[error("too few members are reachable: {} of {} could promise the removal, {} are needed", .0.limiting_counts().0, .1, .0.limiting_counts().1)]
    NoMajority(PromiseCounts, usize),
    /// Too few members promised before the timeout.
    #[error("only {} of the {} required members promised the removal", .counts.limiting_counts().0, .counts.limiting_counts().1)]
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
    /// The operator requests that await the result.
    replies: Vec<ReplyId>,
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
    /// The timestamp that the stamps of new attempts must exceed, as learned from earlier attempts.
    stamp_floor: Hlc,
    /// The last set of members in which every member was verified to know all others.
    established: Vec<NodeId>,
}

impl Evictions {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.resend_at.min(pending.deadline)).min()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn established(&self) -> &[NodeId] {
        &self.established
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
        let now = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
        // The stamp must exceed that of any promise that this node gave the target, whose clock may be ahead.
        let stamp_floor =
            node.meta.promises.latest_stamp_for(target).unwrap_or_default().max(self.stamp_floor);
        let stamp = stamp_floor.next().map_or(now, |stamp_floor| stamp_floor.max(now));
        let watermark = established_watermark(node);
        self.update_established_members(node, gc);
        let (local_id, membership, own_promises) =
            (node.meta.node, &node.meta.membership, &node.meta.promises);
        let name = membership.display_name(target);
        match Eviction::start(
            local_id,
            target,
            stamp,
            membership,
            watermark,
            own_promises,
            is_down(target, node, peers, env),
        ) {
            Err(rejection) => {
                tracing::warn!(member = %name, reason = %rejection, "cannot evict the member");
                Err(EvictError::PromiseConflict(rejection))
            }
            Ok((mut eviction, promises)) => {
                eviction.add_established(&self.established);
                tracing::info!(member = %name, "requesting promises to evict the member");
                node.meta.promises = promises;
                node.persist();
                let now = env.now.mono;
                let (deadline, replies) = (now + EVICTION_TIMEOUT, Vec::new());
                self.pending.insert(target, PendingEviction { eviction, resend_at: now, deadline, replies });
                Ok(())
            }
        }
    }

    /// Marks all members as established if this node has been verified in sync with each of them since the
    /// last reconfiguration (a membership change or restart).
    ///
    /// A session requires equal memberships, so every member then knows all others. The watermark shows the
    /// same, but later. It would never show it if a member failed first, because it would wait for the very
    /// member that must be evicted.
    pub(super) fn update_established_members(&mut self, node: &LocalNode, gc: &GarbageCollector) {
        let (local_id, reconfigured_ms) = (node.meta.node, node.meta.stability.reconfigured_at.millis());
        let is_verified = |id: &NodeId| {
            *id == local_id
                || node
                    .meta
                    .last_identical_ms
                    .get(id)
                    .is_some_and(|identical_ms| *identical_ms > reconfigured_ms)
        };
        let is_enabled = node.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority);
        if let Some(members) =
            gc.reconfigured_members().filter(|members| is_enabled && members.iter().all(is_verified))
        {
            members.clone_into(&mut self.established);
        }
    }

    /// Starts an eviction or joins the one in progress. The response is sent when the eviction ends.
    pub(super) fn evict_by_promises(
        &mut self,
        reply: ReplyId,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Result<(), EvictError> {
        if !node.can_repair() {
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
            let members = node.meta.membership.len();
            if pending.replies.is_empty() {
                self.pending.remove(&target);
                self.release_own_promises(node);
            }
            return Err(EvictError::NoMajority(best_case, members));
        }
        pending.replies.push(reply);
        Ok(())
    }

    /// Returns the promise counts of the eviction of `target`, or `None` if none is in progress.
    pub(super) fn promise_counts(&self, target: NodeId) -> Option<PromiseCounts> {
        self.pending.get(&target).map(|pending| pending.eviction.counts())
    }

    /// Returns the counts that the eviction would reach if every live member promised, except those that have
    /// promised to evict this node.
    pub(super) fn best_case_promise_counts(
        &self,
        target: NodeId,
        node: &LocalNode,
        peers: &Peers,
    ) -> Option<PromiseCounts> {
        let (local_id, live) = (node.meta.node, peers.live_peers(node));
        let eviction = &self.pending.get(&target)?.eviction;
        let has_rejected =
            |id: NodeId| eviction.rejections().get(&id) == Some(&PromiseRejection::EvictorBeingEvicted);
        Some(
            eviction.counts_assuming(|id| {
                id == local_id || (live.binary_search(&id).is_ok() && !has_rejected(id))
            }),
        )
    }

    /// Resends promise requests, restarts or fails the evictions that have ended, and returns those that have
    /// enough promises. `is_name_requested` tells whether a joining node waits for a name.
    pub(super) fn poll(
        &mut self,
        is_name_requested: impl Fn(&str) -> bool,
        node: &mut LocalNode,
        peers: &mut Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) -> Vec<ApprovedEviction> {
        let (live, established_watermark) = (peers.live_peers(node), established_watermark(node));
        let mut requests: Vec<(NodeId, PromiseRequest)> = Vec::new();
        let (mut approved, mut ended) = (Vec::new(), Vec::new());
        let membership = &node.meta.membership;
        let (stamp_floor, established) = (&mut self.stamp_floor, &self.established);
        let skip_promises = !node.config.rules.is_enabled(Rule::EvictionNeedsMajority);
        // Remove the target only while someone still waits for that. The joining node that triggered the
        // eviction may be gone, and the target may come back.
        let is_requested = |target: NodeId, pending: &PendingEviction| {
            !pending.replies.is_empty()
                || membership.addition(target).is_some_and(|add| is_name_requested(&add.name))
        };
        self.pending.retain(|target, pending| {
            pending.eviction.update_watermark(membership, established_watermark);
            pending.eviction.add_established(established);
            let can_remove = pending.eviction.can_remove(membership) && is_requested(*target, pending);
            if can_remove || skip_promises {
                let replies = std::mem::take(&mut pending.replies);
                let last_identical_ms = node.meta.last_identical_ms.get(target).copied();
                let result =
                    EvictionResult { promise_counts: Some(pending.eviction.counts()), last_identical_ms };
                approved.push(ApprovedEviction { target: *target, result, replies });
                return false;
            }
            // Promises are valid for only one membership version.
            let has_ended = env.now.mono >= pending.deadline
                || pending.eviction.request().membership != membership.version();
            if has_ended {
                *stamp_floor = pending.eviction.stamp_floor().max(*stamp_floor);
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
                        .filter(|id| live.binary_search(id).is_ok())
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
            self.restart(pending, target, node, peers, gc, env);
        }
        approved
    }

    /// Retries an eviction if time remains and the target is still a member, and fails it otherwise.
    fn restart(
        &mut self,
        previous: PendingEviction,
        target: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        gc: &GarbageCollector,
        env: Env<'_>,
    ) {
        let can_retry = env.now.mono < previous.deadline && node.meta.membership.contains(target);
        let restarted = can_retry && self.start(target, node, peers, gc, env).is_ok();
        match self.pending.get_mut(&target).filter(|_| restarted) {
            Some(pending) => (pending.replies, pending.deadline) = (previous.replies, previous.deadline),
            None => fail_eviction(&previous, target, node),
        }
    }

    /// Releases the promises that this node gave to its own evictions that have ended.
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

fn is_down(member: NodeId, node: &LocalNode, peers: &Peers, env: Env<'_>) -> bool {
    member != node.meta.node && peers.confirmed_liveness(member, env) == LivenessState::Down
}

/// Returns the time up to which added members count as established. Without a majority of those, one side
/// of a partition could create a majority by adding members (`Rule::EvictionNeedsEstablishedMajority`).
fn established_watermark(node: &LocalNode) -> Hlc {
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

/// Removes a member without promises. Data that only the target has is lost, unless an operator imports
/// it from the target's quarantine file.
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
    let last_identical_ms = node.meta.last_identical_ms.get(&target).copied();
    tracing::warn!(member = %node.meta.membership.display_name(target), last_identical_ms = last_identical_ms,
        "evicted by force, without promises from the other members; writes that it accepted since it was last \
         verified in sync and did not replicate are lost to the cluster");
    let previous = node.meta.membership.clone();
    let result =
        node.meta.membership.remove(target, Removal { removed_at: timestamp, removed_by: node.meta.node });
    result.map_err(|_| EvictError::NotAMember)?;
    Ok((MembershipChange { previous }, EvictionResult { promise_counts: None, last_identical_ms }))
}

/// Responds to the operators after the attempt to remove the target of an approved eviction.
pub(super) fn finish_eviction(approved: ApprovedEviction, node: &mut LocalNode) {
    let is_removed = !node.meta.membership.contains(approved.target);
    for reply in approved.replies {
        respond_to_evict(
            reply,
            if is_removed { Ok(approved.result) } else { Err(EvictError::TargetNotDown) },
            node,
        );
    }
}

/// Responds to the operators after an eviction has ended without this node removing the target. They get
/// a success if another member removed it.
fn fail_eviction(pending: &PendingEviction, target: NodeId, node: &mut LocalNode) {
    let counts = pending.eviction.counts();
    let is_removed = !node.meta.membership.contains(target);
    if !is_removed && !counts.is_sufficient() {
        let (promised, needed) = counts.limiting_counts();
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
            Ok(EvictionResult { promise_counts: None, last_identical_ms: None })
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
