//! Evicts a member that is down, by running the protocol in [`crate::promise`].
//!
//! An eviction needs promises from a majority of all members, and from a majority of the *established*
//! members, which are those that every member is known to know. An operator can force an eviction without
//! promises.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Hlc, NodeId};
use thiserror::Error;

use super::event::CoreResponse;
use super::{Action, Core, Env, LeaveError, ReplyId};
use crate::liveness::LivenessState;
use crate::membership::{Addition, Removal};
use crate::promise::{
    Eviction, PromiseCounts, PromiseDecision, PromiseRejection, PromiseRequest, PromiseResponse,
};
use crate::rules::Rule;
use crate::wire::Frame;

/// The interval at which promise requests are resent to members that have not promised.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which an eviction without enough promises fails. The caller may start another.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The evictions that this node is coordinating.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    pending: BTreeMap<NodeId, PendingEviction>,
    /// The timestamp that the stamps of new attempts must exceed, as learned from earlier attempts.
    stamp_floor: Hlc,
    /// The last set of members in which every member was verified to know all others.
    established: Vec<NodeId>,
}

#[derive(Clone, Debug)]
pub(crate) struct PendingEviction {
    eviction: Eviction,
    resend_at: Duration,
    deadline: Duration,
    /// The operator requests that await the result.
    replies: Vec<ReplyId>,
}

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

impl Evictions {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.resend_at.min(pending.deadline)).min()
    }
}

impl Core {
    fn is_down(&self, member: NodeId, env: Env<'_>) -> bool {
        member != self.meta.node && self.confirmed_liveness(member, env) == LivenessState::Down
    }

    /// Starts to evict a member that is down, unless that is already in progress. This node's own promise is
    /// persisted before any request is sent.
    pub(super) fn start_eviction(&mut self, target: NodeId, env: Env<'_>) -> Result<(), EvictError> {
        if self.evictions.pending.contains_key(&target) {
            return Ok(());
        }
        let now = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
        // The stamp must exceed that of any promise that this node gave the target, whose clock may be ahead.
        let stamp_floor =
            self.meta.promises.latest_stamp_for(target).unwrap_or_default().max(self.evictions.stamp_floor);
        let stamp = stamp_floor.next().map_or(now, |stamp_floor| stamp_floor.max(now));
        let watermark = self.established_watermark();
        self.update_established_members();
        let (local_id, membership, own_promises) =
            (self.meta.node, &self.meta.membership, &self.meta.promises);
        let name = membership.display_name(target);
        match Eviction::start(
            local_id,
            target,
            stamp,
            membership,
            watermark,
            own_promises,
            self.is_down(target, env),
        ) {
            Err(rejection) => {
                tracing::warn!(member = %name, reason = %rejection, "cannot evict the member");
                Err(EvictError::PromiseConflict(rejection))
            }
            Ok((mut eviction, promises)) => {
                eviction.add_established(&self.evictions.established);
                tracing::info!(member = %name, "requesting promises to evict the member");
                self.meta.promises = promises;
                self.persist();
                let now = env.now.mono;
                let (deadline, replies) = (now + EVICTION_TIMEOUT, Vec::new());
                self.evictions
                    .pending
                    .insert(target, PendingEviction { eviction, resend_at: now, deadline, replies });
                Ok(())
            }
        }
    }

    /// Returns the time up to which added members count as established. Without a majority of those, one side
    /// of a partition could create a majority by adding members (`Rule::EvictionNeedsEstablishedMajority`).
    fn established_watermark(&self) -> Hlc {
        if self.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority) {
            self.meta.stability.watermark
        } else {
            Hlc::ZERO
        }
    }

    /// Marks all members as established if this node has been verified in sync with each of them since the
    /// last reconfiguration (a membership change or restart).
    ///
    /// A session requires equal memberships, so every member then knows all others. The watermark shows the
    /// same, but later. It would never show it if a member failed first, because it would wait for the very
    /// member that must be evicted.
    pub(super) fn update_established_members(&mut self) {
        let (local_id, reconfigured_ms) = (self.meta.node, self.meta.stability.reconfigured_at.millis());
        let is_verified = |id: &NodeId| {
            *id == local_id
                || self
                    .meta
                    .last_identical_ms
                    .get(id)
                    .is_some_and(|identical_ms| *identical_ms > reconfigured_ms)
        };
        let can_update = !self.gc.reconfiguration_pending
            && self.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority);
        if can_update && self.gc.members.iter().all(is_verified) {
            self.evictions.established.clone_from(&self.gc.members);
        }
    }

    /// Returns the members that sessions have shown to be established, independently of the watermark. The
    /// simulator's checkers use this.
    pub fn established_members(&self) -> &[NodeId] {
        &self.evictions.established
    }

    pub(super) fn handle_evict_request(&mut self, reply: ReplyId, target: NodeId, force: bool, env: Env<'_>) {
        let result = match (force, self.meta.node == target) {
            (true, true) => self.evict_self(env).map(Some),
            (true, false) => self.evict_by_force(target, env).map(Some),
            (false, _) => self.evict_by_promises(reply, target, env).map(|()| None),
        };
        if let Some(result) = result.transpose() {
            self.respond_to_evict(reply, result);
        }
    }

    fn respond_to_evict(&mut self, reply: ReplyId, result: Result<EvictionResult, EvictError>) {
        self.actions.push_back(Action::Respond { reply, response: CoreResponse::Evict(result) });
    }

    /// Starts an eviction or joins the one in progress. The response is sent when the eviction ends.
    fn evict_by_promises(&mut self, reply: ReplyId, target: NodeId, env: Env<'_>) -> Result<(), EvictError> {
        if !self.can_repair() {
            return Err(EvictError::NotReady);
        }
        if target == self.meta.node {
            return Err(EvictError::TargetIsSelf);
        }
        if !self.meta.membership.contains(target) {
            return Err(EvictError::NotAMember);
        }
        if !self.meta.caught_up {
            return Err(EvictError::Behind);
        }
        if !self.is_down(target, env) {
            return Err(EvictError::TargetNotDown);
        }
        self.start_eviction(target, env)?;
        let best_case = self.best_case_promise_counts(target);
        let Some((pending, best_case)) = self.evictions.pending.get_mut(&target).zip(best_case) else {
            return Err(EvictError::NotReady);
        };
        if !best_case.is_sufficient() && self.config.rules.is_enabled(Rule::EvictionNeedsMajority) {
            let members = self.meta.membership.len();
            if pending.replies.is_empty() {
                self.evictions.pending.remove(&target);
                self.release_own_promises();
            }
            return Err(EvictError::NoMajority(best_case, members));
        }
        pending.replies.push(reply);
        Ok(())
    }

    /// Removes a member without promises. Data that only the target has is lost, unless an operator imports
    /// it from the target's quarantine file.
    fn evict_by_force(&mut self, target: NodeId, env: Env<'_>) -> Result<EvictionResult, EvictError> {
        if self.stopping || !self.is_member() {
            return Err(EvictError::NotReady);
        }
        if !self.meta.membership.contains(target) {
            return Err(EvictError::NotAMember);
        }
        let timestamp = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
        let last_identical_ms = self.meta.last_identical_ms.get(&target).copied();
        tracing::warn!(member = %self.meta.membership.display_name(target), last_identical_ms = last_identical_ms,
            "evicted by force, without promises from the other members; writes that it accepted since it was last \
             verified in sync and did not replicate are lost to the cluster");
        let previous = self.meta.membership.clone();
        let result =
            self.meta.membership.remove(target, Removal { at: timestamp, removed_by: self.meta.node });
        result.map_err(|_| EvictError::NotAMember)?;
        self.handle_membership_change(&previous, env);
        Ok(EvictionResult { promise_counts: None, last_identical_ms })
    }

    fn evict_self(&mut self, env: Env<'_>) -> Result<EvictionResult, EvictError> {
        let result =
            self.leave(true, env).map(|()| EvictionResult { promise_counts: None, last_identical_ms: None });
        result.map_err(|error| match error {
            LeaveError::NotAMember => EvictError::NotAMember,
            _ => EvictError::NotReady,
        })
    }

    /// Returns the promise counts of the eviction of `target`, or `None` if none is in progress.
    pub(super) fn promise_counts(&self, target: NodeId) -> Option<PromiseCounts> {
        self.evictions.pending.get(&target).map(|pending| pending.eviction.counts())
    }

    /// Returns the counts that the eviction would reach if every live member promised, except those that have
    /// promised to evict this node.
    pub(super) fn best_case_promise_counts(&self, target: NodeId) -> Option<PromiseCounts> {
        let (local_id, live) = (self.meta.node, self.live_peers());
        let eviction = &self.evictions.pending.get(&target)?.eviction;
        let has_rejected =
            |id: NodeId| eviction.rejections().get(&id) == Some(&PromiseRejection::EvictorBeingEvicted);
        Some(
            eviction.counts_assuming(|id| {
                id == local_id || (live.binary_search(&id).is_ok() && !has_rejected(id))
            }),
        )
    }

    pub(super) fn poll_evictions(&mut self, env: Env<'_>) {
        if self.evictions.pending.is_empty() {
            return;
        }
        let (live, established_watermark) = (self.live_peers(), self.established_watermark());
        let mut requests: Vec<(NodeId, PromiseRequest)> = Vec::new();
        let (mut approved, mut ended) = (Vec::new(), Vec::new());
        let membership = &self.meta.membership;
        let (stamp_floor, established) = (&mut self.evictions.stamp_floor, &self.evictions.established);
        let skip_promises = !self.config.rules.is_enabled(Rule::EvictionNeedsMajority);
        // Remove the target only while someone still waits for that. The joining node that triggered the
        // eviction may be gone, and the target may come back.
        let join_state = &self.join_state;
        let is_requested = |target: NodeId, pending: &PendingEviction| {
            let is_name_requested = |add: &Addition| join_state.is_name_requested(&add.name);
            !pending.replies.is_empty() || membership.addition(target).is_some_and(is_name_requested)
        };
        self.evictions.pending.retain(|target, pending| {
            pending.eviction.update_watermark(membership, established_watermark);
            pending.eviction.add_established(established);
            let can_remove = pending.eviction.can_remove(membership) && is_requested(*target, pending);
            if can_remove || skip_promises {
                let replies = std::mem::take(&mut pending.replies);
                approved.push((*target, pending.eviction.counts(), replies));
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
            self.ensure_membership_sent(to);
            self.send(to, Frame::PromiseRequest(request));
        }
        for (pending, target) in ended {
            self.restart_eviction(pending, target, env);
        }
        for (target, counts, replies) in approved {
            let last_identical_ms = self.meta.last_identical_ms.get(&target).copied();
            self.remove_member(target, env);
            let is_removed = !self.meta.membership.contains(target);
            for reply in replies {
                let eviction = EvictionResult { promise_counts: Some(counts), last_identical_ms };
                self.respond_to_evict(
                    reply,
                    if is_removed { Ok(eviction) } else { Err(EvictError::TargetNotDown) },
                );
            }
        }
        self.release_own_promises();
    }

    /// Retries an eviction if time remains and the target is still a member, and fails it otherwise.
    fn restart_eviction(&mut self, previous: PendingEviction, target: NodeId, env: Env<'_>) {
        let can_retry = env.now.mono < previous.deadline && self.meta.membership.contains(target);
        let restarted = can_retry && self.start_eviction(target, env).is_ok();
        match self.evictions.pending.get_mut(&target).filter(|_| restarted) {
            Some(pending) => (pending.replies, pending.deadline) = (previous.replies, previous.deadline),
            None => self.fail_eviction(&previous, target),
        }
    }

    /// Releases the promises that this node gave to its own evictions that have ended.
    pub(super) fn release_own_promises(&mut self) {
        let pending = &self.evictions.pending;
        if self.meta.promises.release_abandoned(self.meta.node, |target| pending.contains_key(&target)) {
            self.persist();
        }
    }

    /// Responds to the operators after an eviction has ended without this node removing the target. They get
    /// a success if another member removed it.
    fn fail_eviction(&mut self, pending: &PendingEviction, target: NodeId) {
        let counts = pending.eviction.counts();
        let is_removed = !self.meta.membership.contains(target);
        if !is_removed && !counts.is_sufficient() {
            let (promised, needed) = counts.limiting_counts();
            tracing::warn!(
                member = %self.meta.membership.display_name(target), promised, needed,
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
            self.respond_to_evict(*reply, result);
        }
    }

    /// Removes `target` after enough members have promised, unless it has come back up.
    pub(super) fn remove_member(&mut self, target: NodeId, env: Env<'_>) {
        let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(Hlc::ZERO);
        if !self.is_down(target, env) || timestamp == Hlc::ZERO {
            return;
        }
        let previous = self.meta.membership.clone();
        match self.meta.membership.remove(target, Removal { at: timestamp, removed_by: self.meta.node }) {
            Ok(_) => self.handle_membership_change(&previous, env),
            Err(error) => tracing::warn!(%error, "failed to remove a member"),
        }
    }

    pub(super) fn handle_promise_request(&mut self, from: NodeId, request: PromiseRequest, env: Env<'_>) {
        if request.evictor != from {
            return;
        }
        let is_target_down = self.is_down(request.target, env);
        let (response, promises) = self.meta.promises.handle_request(
            self.meta.node,
            &self.meta.membership,
            &request,
            is_target_down,
        );
        if let Some(promises) = promises {
            tracing::info!(member = %self.meta.membership.display_name(request.target), evictor = %self.meta.membership.display_name(from), "promised to evict the member");
            self.meta.promises = promises;
            self.persist();
        }
        if matches!(
            response.decision,
            PromiseDecision::Rejected(crate::promise::PromiseRejection::MembershipMismatch)
        ) {
            self.send_membership(from);
        }
        self.send(from, Frame::PromiseResponse(response));
    }

    pub(super) fn handle_promise_response(&mut self, from: NodeId, response: &PromiseResponse) {
        if let Some(pending) = self.evictions.pending.get_mut(&response.request.target) {
            pending.eviction.handle_response(from, response);
        }
    }
}
