//! Handles the requests of nodes that want to join the cluster.
//!
//! Most requests get an immediate response. A request for the name of a member that is about to be declared
//! down or evicted is deferred briefly. A rejection would make the node back off, and it would rejoin seconds
//! later than necessary.
//!
//! A node that keeps requesting the name of a live member is a *duplicate*, such as a second process that an
//! operator forgot to stop. It must not replace that member when the member restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;

use super::{Action, Core, Env, ReplyId};
use crate::bootstrap::{
    ClusterSummary, JoinDecision, JoinRejection, JoinRequest, JoinResponse, admit, decide_join,
};
use crate::liveness::{LivenessState, MemberLiveness};
use crate::membership::{Contact, Membership, check_address};
use crate::promise::PromiseCounts;
use crate::rules::Rule;

/// The most nodes that are dialed at a time at addresses that are not in the membership. The limit is needed
/// because a requester can claim any ID and address.
pub(super) const ALTERNATE_ADDRESSES_MAX: usize = 64;

/// The longest time for which a join request is deferred. Together with the time to connect, it must stay
/// below [`crate::policy::seeds::SEED_REQUEST_TIMEOUT`].
const JOIN_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which deferred requests are evaluated again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The most requests that can be deferred. Further requests get an immediate response.
pub(super) const PENDING_JOINS_MAX: usize = 64;

/// The time for which a node must request a live member's name to count as a duplicate. A member that has
/// stopped is suspected sooner than this.
const DUPLICATE_THRESHOLD: Duration = Duration::from_secs(5);
/// The time for which a member must be down before its duplicate is admitted. Removing the member ends the
/// wait.
const DUPLICATE_ADMIT_DELAY: Duration = Duration::from_secs(300);
/// The time after a node's last request at which its name conflict expires.
const NAME_CONFLICT_TTL: Duration = Duration::from_secs(60);
/// The most name conflicts that are tracked.
pub(super) const NAME_CONFLICTS_MAX: usize = 64;

/// The deferred join requests and recent name conflicts.
#[derive(Debug, Default)]
pub(super) struct JoinState {
    pending: Vec<PendingJoin>,
    /// The time at which the deferred requests are evaluated next.
    recheck_at: Duration,
    /// The nodes that have requested the name of a live member.
    name_conflicts: BTreeMap<NodeId, NameConflict>,
}

#[derive(Clone, Copy, Debug)]
struct NameConflict {
    first_at: Duration,
    last_at: Duration,
}

#[derive(Debug)]
struct PendingJoin {
    reply: ReplyId,
    request: JoinRequest,
    deadline: Duration,
}

impl JoinState {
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

    /// Records that `node` has requested the name of a live member, or of a member that it duplicates.
    fn record_name_conflict(&mut self, node: NodeId, now: Duration) {
        self.name_conflicts.retain(|_, conflict| now < conflict.last_at + NAME_CONFLICT_TTL);
        if self.name_conflicts.len() < NAME_CONFLICTS_MAX || self.name_conflicts.contains_key(&node) {
            self.name_conflicts.entry(node).or_insert(NameConflict { first_at: now, last_at: now }).last_at =
                now;
        }
    }

    fn is_duplicate(&self, node: NodeId, now: Duration) -> bool {
        let conflict =
            self.name_conflicts.get(&node).filter(|conflict| now < conflict.last_at + NAME_CONFLICT_TTL);
        conflict.is_some_and(|conflict| conflict.last_at >= conflict.first_at + DUPLICATE_THRESHOLD)
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.pending.is_empty()).then_some(self.recheck_at)
    }

    pub(super) fn cancel(&mut self, reply: ReplyId) {
        self.pending.retain(|join| join.reply != reply);
    }
}

impl Core {
    pub(super) fn handle_join_request(&mut self, reply: ReplyId, request: &Bytes, env: Env<'_>) {
        match JoinRequest::decode(request) {
            Ok(request) => self.respond_or_defer(
                PendingJoin { reply, request, deadline: env.now.mono + JOIN_WAIT_TIMEOUT },
                env,
            ),
            Err(error) => self.respond_to_join(reply, &JoinResponse::Rejected(error.into())),
        }
    }

    pub(super) fn poll_joins(&mut self, env: Env<'_>) {
        if self.join_state.next_deadline().is_some_and(|deadline| deadline <= env.now.mono) {
            let pending = std::mem::take(&mut self.join_state.pending);
            pending.into_iter().for_each(|join| self.respond_or_defer(join, env));
        }
    }

    fn respond_or_defer(&mut self, join: PendingJoin, env: Env<'_>) {
        let response = self.process_join_request(&join.request, env);
        let should_wait = matches!(&response, JoinResponse::Rejected(rejection) if self.is_replacement_in_progress(&join.request, rejection, env));
        if should_wait && env.now.mono < join.deadline && self.join_state.pending_count() < PENDING_JOINS_MAX
        {
            if self.join_state.pending.is_empty() {
                self.join_state.recheck_at = env.now.mono + RECHECK_INTERVAL;
            }
            self.join_state.pending.push(join);
        } else {
            self.respond_to_join(join.reply, &response);
        }
    }

    fn respond_to_join(&mut self, reply: ReplyId, response: &JoinResponse) {
        if let JoinResponse::Rejected(rejection) = response {
            tracing::debug!(reason = %rejection, "rejected a join request");
        }
        self.actions.push_back(Action::RespondToJoin { reply, response: response.encode().into() });
    }

    /// Returns whether the member that owns the requested name is about to be declared down or evicted.
    fn is_replacement_in_progress(
        &self,
        request: &JoinRequest,
        rejection: &JoinRejection,
        env: Env<'_>,
    ) -> bool {
        match rejection {
            JoinRejection::NameInUse { owner } => {
                self.liveness.state(*owner) == LivenessState::Suspect
                    || self.has_taken_over_address(request, *owner, env)
            }
            JoinRejection::NoMajority { owner, .. } => {
                self.best_case_promise_counts(*owner).is_some_and(PromiseCounts::is_sufficient)
            }
            _ => false,
        }
    }

    /// Returns whether the requester is a duplicate of a member that went down recently and may only be
    /// restarting.
    fn is_duplicate_of(&self, request: &JoinRequest, member: NodeId, env: Env<'_>) -> bool {
        let is_recent = |(id, liveness): (NodeId, MemberLiveness)| {
            id == member && env.now.mono < liveness.since + DUPLICATE_ADMIT_DELAY
        };
        self.join_state.is_duplicate(request.node, env.now.mono) && self.liveness.members().any(is_recent)
    }

    /// Returns whether `member` appears to have exited and the requester now has its address.
    ///
    /// A process that exits closes its connections, whereas a paused process keeps them. This test does not
    /// work in a large cluster, where most pairs of members have no connection.
    fn has_taken_over_address(&self, request: &JoinRequest, member: NodeId, env: Env<'_>) -> bool {
        let has_same_address = |contact: &Contact| contact.gossip == request.gossip;
        let is_duplicate = self.join_state.is_duplicate(request.node, env.now.mono);
        let is_eligible = member != self.meta.node && !self.is_large_cluster() && !is_duplicate;
        is_eligible
            && !self.liveness.is_connected(member)
            && self.meta.membership.contact(member).is_some_and(has_same_address)
    }

    fn process_join_request(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinResponse {
        if request.node == self.meta.node && request.cluster.is_some() {
            // This node is one of its own seeds, and has nothing to learn from itself.
            return JoinResponse::NotJoinedYet { node: self.meta.node, can_found: false };
        }
        if let Some(remote_cluster) =
            request.cluster.filter(|remote_cluster| *remote_cluster != self.meta.cluster)
        {
            tracing::warn!(node = %request.name, %remote_cluster, "a node of another cluster has this one as a seed");
            let summary =
                ClusterSummary::from_store(self.meta.cluster, self.meta.membership.len(), env.store);
            return JoinResponse::Rejected(JoinRejection::OtherCluster(summary));
        }
        // A removed member that does not know of its removal learns of it from the membership.
        let is_removed = self.meta.membership.removal(request.node).is_some();
        if is_removed && request.cluster.is_some() {
            return self.joined_response();
        }
        // A requester that already belongs to this cluster only needs the members' addresses. It merges the
        // response, and sends back its own addition if this node lacks it. It must not be admitted again,
        // because its data would then count as written after the new addition (`Rule::NeverReadmitMember`).
        //
        // A node responds even if it is behind. Otherwise, two such nodes that changed address at the same
        // time would never find each other. A restored node with a new address would also never be found by
        // the members that its backup lacks.
        let is_member = self.meta.membership.contains(request.node);
        let in_cluster = request.cluster.is_some()
            && (is_member || self.config.rules.is_enabled(Rule::NeverReadmitMember));
        if self.can_repair() && in_cluster {
            self.try_requester_address(request, env);
            return self.joined_response();
        }
        // A node that is behind admits no one, because its membership may be outdated. Neither does a leaving
        // node, with two exceptions. If all members are leaving, they need a new member to hand over to. And
        // a node that was already admitted may have stopped before it persisted the response.
        let is_staying = |id: NodeId| !self.meta.membership.is_leaving(id);
        let is_leaving = self.is_leaving() && !is_member && self.other_members().any(is_staying);
        if !self.can_repair() || !self.meta.caught_up || is_leaving {
            return JoinResponse::Rejected(JoinRejection::NotReady);
        }
        match self.decide_admission(request, env) {
            JoinDecision::Reject(rejection) => JoinResponse::Rejected(rejection),
            JoinDecision::Add | JoinDecision::AlreadyMember => self.admit_node(request, env),
            JoinDecision::EvictFirst { .. }
                if !self.config.rules.is_enabled(Rule::JoinReplacesDownMember) =>
            {
                self.admit_node(request, env)
            }
            JoinDecision::EvictFirst { owner }
                if !self.config.rules.is_enabled(Rule::ReplacementIsEviction) =>
            {
                self.remove_member(owner, env);
                self.admit_node(request, env)
            }
            JoinDecision::EvictFirst { owner } => {
                // `start_eviction` logs any conflict. The requester only gets the promise counts.
                let _ = self.start_eviction(owner, env);
                let counts = self.promise_counts(owner);
                let (promised, needed) = counts.map_or((0, 0), PromiseCounts::limiting_counts);
                let (promised, needed) = (promised as u32, needed as u32);
                JoinResponse::Rejected(JoinRejection::NoMajority { owner, promised, needed })
            }
        }
    }

    fn decide_admission(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinDecision {
        let wire_versions = self.config.wire_versions;
        let decide = |core: &Self| {
            decide_join(
                &core.meta.membership,
                core.meta.node,
                |id| core.confirmed_liveness(id, env),
                wire_versions,
                request,
            )
        };
        let mut decision = decide(self);
        if let JoinDecision::Reject(JoinRejection::NameInUse { owner }) = decision
            && self.liveness.state(owner) == LivenessState::Suspect
            && self.has_taken_over_address(request, owner, env)
        {
            // Skip the suspicion timeout, which exists for paused processes.
            self.liveness.declare_down(env.now, owner);
            self.drain_liveness(env);
            decision = decide(self);
        }
        // An open connection alone is not proof of life, because it can outlast the peer's machine for a
        // while.
        let is_responsive = |id| {
            self.liveness.state(id) == LivenessState::Alive
                && self.liveness.connection_only_since(id).is_none()
        };
        let duplicated_member = match decision {
            JoinDecision::Reject(JoinRejection::NameInUse { owner }) if is_responsive(owner) => owner,
            JoinDecision::EvictFirst { owner } if self.is_duplicate_of(request, owner, env) => owner,
            _ => return decision,
        };
        self.join_state.record_name_conflict(request.node, env.now.mono);
        JoinDecision::Reject(JoinRejection::NameInUse { owner: duplicated_member })
    }

    /// Dials the requester at the address in its request if it is down at its known address. The requester
    /// may know that this node was removed, in which case it would not send this node its new address.
    fn try_requester_address(&mut self, request: &JoinRequest, env: Env<'_>) {
        if self.liveness.state(request.node) == LivenessState::Down {
            self.try_alternate_address(request.node, &request.gossip, env);
        }
    }

    /// Temporarily dials a member at an address that differs from its address in the membership.
    pub(super) fn try_alternate_address(&mut self, peer: NodeId, address: &str, env: Env<'_>) {
        let attempts = &self.alternate_address_attempts;
        if attempts.contains_key(&peer) || attempts.len() >= ALTERNATE_ADDRESSES_MAX {
            return;
        }
        let is_current_address =
            self.meta.membership.contact(peer).is_some_and(|contact| contact.gossip == address);
        if !is_current_address && check_address(address).is_ok() {
            self.actions.push_back(Action::SetAddress { peer, address: address.to_owned() });
            self.alternate_address_attempts.insert(peer, env.now.mono);
            self.send_membership_or_version(peer);
        }
    }

    /// Adds the requester to the membership. The addition has this node's timestamp, and is persisted before
    /// the response is sent (`Rule::ClockStartsAboveWatermark`).
    fn admit_node(&mut self, request: &JoinRequest, env: Env<'_>) -> JoinResponse {
        self.gc.admitted_while_unvalidated |= self.meta.stability.unvalidated_limit.is_some();
        let Some(timestamp) = env.clock.tick(env.now.wall_ms) else {
            return JoinResponse::Rejected(JoinRejection::NotReady);
        };
        let previous = self.meta.membership.clone();
        match admit(&mut self.meta.membership, self.meta.node, timestamp, request) {
            Ok(change) => {
                if change.any() {
                    self.handle_membership_change(&previous, env);
                }
                self.joined_response()
            }
            Err(error) => {
                self.meta.membership = previous;
                JoinResponse::Rejected(JoinRejection::BadRequest(error.to_string()))
            }
        }
    }

    fn joined_response(&self) -> JoinResponse {
        JoinResponse::Joined {
            cluster: self.meta.cluster,
            digest_key: self.meta.digest_key.clone(),
            membership: Box::new(self.meta.membership.clone()),
        }
    }

    /// Merges the membership that a seed has returned.
    pub(super) fn handle_seed_membership(&mut self, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.check_leave_acknowledged(membership);
    }
}
