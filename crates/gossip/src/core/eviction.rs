//! Removing a member that is down, by promises: the driver side of [`crate::promise`] within the core. An operator may
//! have it done without, by force.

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

/// Members that have not answered are asked again after this time.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// An eviction without enough promises is given up after this time; who still wants it begins again.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The evictions this node has under way, by target.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    pending: BTreeMap<NodeId, PendingEviction>,
    /// What the stamps of new attempts must be above, by what earlier ones were told.
    stamp_floor: Hlc,
    /// Members whose additions every member was known to know, at one time.
    established: Vec<NodeId>,
}

#[derive(Clone, Debug)]
pub(crate) struct PendingEviction {
    eviction: Eviction,
    resend_at: Duration,
    deadline: Duration,
    /// Operators that wait for it.
    replies: Vec<ReplyId>,
}

/// A member was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionResult {
    /// By whose promises; none where that was forced, or where another had done it already.
    pub promise_counts: Option<PromiseCounts>,
    /// When the last session began that proved it identical to this node, milliseconds since 1970, if ever one did.
    pub last_identical_ms: Option<u64>,
}

/// Why a member was not removed. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EvictError {
    /// Whoever asks must be a member that starts nothing and stops nothing.
    #[error("this node is no member, or is starting or stopping")]
    NotReady,
    /// Of a node that is behind: its membership may be older than the others'.
    #[error("this node is behind, and may not know who belongs")]
    Behind,
    /// The target is none.
    #[error("there is no such member")]
    NotAMember,
    /// A node removes itself by leaving.
    #[error("a node does not evict itself: it leaves")]
    TargetIsSelf,
    /// The target answers, or it is too early to say that it does not.
    #[error("the member answers, or this node has not looked for it for long enough")]
    TargetNotDown,
    /// Even if all that answer promised, they would be too few.
    #[error("too few members answer: {} of {} could promise it, {} are needed", .0.limiting_counts().0, .1, .0.limiting_counts().1)]
    NoMajority(PromiseCounts, usize),
    /// Too few promised it in time.
    #[error("only {} of the {} members needed promised it", .counts.limiting_counts().0, .counts.limiting_counts().1)]
    TooFewPromises {
        /// How far it came.
        counts: PromiseCounts,
        /// Who refused, and why.
        rejections: Vec<(NodeId, PromiseRejection)>,
    },
    /// This node has promised something that stands in the way.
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

    /// Begins to remove a member that is down, unless that is under way already. Promises are on disk before anyone
    /// is asked.
    pub(super) fn start_eviction(&mut self, target: NodeId, env: Env<'_>) -> Result<(), EvictError> {
        if self.evictions.pending.contains_key(&target) {
            return Ok(());
        }
        let now = env.clock.tick(env.now.wall_ms).ok_or(EvictError::NotReady)?;
        // What this node has promised the target itself may have come from a clock that is ahead.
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
                tracing::warn!(member = %name, refusal = %rejection, "not to be removed");
                Err(EvictError::PromiseConflict(rejection))
            }
            Ok((mut eviction, promises)) => {
                eviction.add_established(&self.evictions.established);
                tracing::info!(member = %name, "asking the others to promise its removal");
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

    /// Whose additions everybody knows: without the promises of most of those a majority may be made up by one side alone
    /// (H33).
    fn established_watermark(&self) -> Hlc {
        if self.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority) {
            self.meta.stability.watermark
        } else {
            Hlc::ZERO
        }
    }

    /// Every member is known to know the additions of all, once this node was proven identical to each other one since its
    /// last adoption: memberships are equal before data flows. The watermark says the same later, and not at all where a member is
    /// gone before that: it would wait for the very one that is to be removed.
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
        let is_reconfigured = !self.gc.reconfiguration_pending
            && self.config.rules.is_enabled(Rule::EvictionNeedsEstablishedMajority);
        if is_reconfigured && self.gc.members.iter().all(is_verified) {
            self.evictions.established.clone_from(&self.gc.members);
        }
    }

    /// Members whose additions every member was known to know, at one time, by more than the watermark: for whoever judges a core
    /// from outside.
    pub fn established_members(&self) -> &[NodeId] {
        &self.evictions.established
    }

    /// An operator wants a member to be removed.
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

    /// Begins, or joins what has begun; the answer comes when that ends.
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

    /// Asks nobody. What the member alone holds is lost, unless somebody brings it back from its quarantine file.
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
            "removed by force, without the promises of the others: what it took since it was last proven identical, and \
             told nobody, is lost to them");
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

    /// How far the removal of this member has come; none when none is under way.
    pub(super) fn promise_counts(&self, target: NodeId) -> Option<PromiseCounts> {
        self.evictions.pending.get(&target).map(|pending| pending.eviction.counts())
    }

    /// How far it could come if all that answer promised it, but for those that help to remove this node.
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
        // Whoever asked to join may have gone, and the member may come back.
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
            // Promises count under one membership.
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

    /// If there is time left, and the member is still there.
    fn restart_eviction(&mut self, previous: PendingEviction, target: NodeId, env: Env<'_>) {
        let can_retry = env.now.mono < previous.deadline && self.meta.membership.contains(target);
        let restarted = can_retry && self.start_eviction(target, env).is_ok();
        match self.evictions.pending.get_mut(&target).filter(|_| restarted) {
            Some(pending) => (pending.replies, pending.deadline) = (previous.replies, previous.deadline),
            None => self.fail_eviction(&previous, target),
        }
    }

    /// What this node has promised itself counts for no attempt that has ended.
    pub(super) fn release_own_promises(&mut self) {
        let pending = &self.evictions.pending;
        if self.meta.promises.release_abandoned(self.meta.node, |target| pending.contains_key(&target)) {
            self.persist();
        }
    }

    /// Not enough have promised in time, or another has removed it.
    fn fail_eviction(&mut self, pending: &PendingEviction, target: NodeId) {
        let counts = pending.eviction.counts();
        let is_removed = !self.meta.membership.contains(target);
        if !is_removed && !counts.is_sufficient() {
            let (promised, needed) = counts.limiting_counts();
            tracing::warn!(
                member = %self.meta.membership.display_name(target), promised, needed,
                refusals = ?pending.eviction.rejections(), "too few promises to remove it"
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

    /// Enough have promised. A target that came back in the meantime stays.
    pub(super) fn remove_member(&mut self, target: NodeId, env: Env<'_>) {
        let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(Hlc::ZERO);
        if !self.is_down(target, env) || timestamp == Hlc::ZERO {
            return;
        }
        let previous = self.meta.membership.clone();
        match self.meta.membership.remove(target, Removal { at: timestamp, removed_by: self.meta.node }) {
            Ok(_) => self.handle_membership_change(&previous, env),
            Err(error) => tracing::warn!(%error, "not removed"),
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
            tracing::info!(member = %self.meta.membership.display_name(request.target), by = %self.meta.membership.display_name(from), "promised its removal");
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
