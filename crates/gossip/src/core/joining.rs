//! Letting in a node that asks to join.
//!
//! Nearly all are answered at once. Who asks for the name of a member that is being found down, or removed, waits for that: it would
//! be refused, pause, and ask again seconds after it could have come back.
//!
//! A node that has asked for a name for a while, and its member answered all along, is a second copy that somebody has forgotten. It
//! must not take the place of that member when that one is restarted.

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

/// So many nodes are tried at a time at addresses that the membership does not name: anybody can ask from one, by any id.
pub(super) const ALTERNATE_ADDRESSES_MAX: usize = 64;

/// A request waits for so long at most: with time to connect, less than [`crate::policy::seeds::SEED_REQUEST_TIMEOUT`].
const JOIN_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Meanwhile it is decided again this often.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// So many wait at a time. Others are answered as things stand.
pub(super) const PENDING_JOINS_MAX: usize = 64;

/// A member that has ended is suspected sooner. So whoever is refused for longer because it answers runs beside it.
const DUPLICATE_THRESHOLD: Duration = Duration::from_secs(5);
/// A copy is let in once the member has been down for so long, or was removed.
const DUPLICATE_ADMIT_DELAY: Duration = Duration::from_secs(300);
/// Whoever has not asked for so long is forgotten.
const NAME_CONFLICT_TTL: Duration = Duration::from_secs(60);
/// So many that were refused are remembered.
pub(super) const NAME_CONFLICTS_MAX: usize = 64;

/// Requests that wait, and nodes that were refused.
#[derive(Debug, Default)]
pub(super) struct JoinState {
    pending: Vec<PendingJoin>,
    /// When they are decided again.
    recheck_at: Duration,
    /// Who asks for the name of a member that answers.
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

    /// Whether somebody waits for this name.
    pub(super) fn is_name_requested(&self, name: &str) -> bool {
        self.pending.iter().any(|join| join.request.name == name)
    }

    /// Somebody has asked for the name of a member that answers, or that it has run beside.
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
            tracing::debug!(refusal = %rejection, "a request to join is refused");
        }
        self.actions.push_back(Action::RespondToJoin { reply, response: response.encode().into() });
    }

    /// Whether the member of that name is being found down, or removed.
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

    /// Whether the asker ran beside a member that has ended lately, and may only be restarted.
    fn is_duplicate_of(&self, request: &JoinRequest, member: NodeId, env: Env<'_>) -> bool {
        let is_recent = |(id, liveness): (NodeId, MemberLiveness)| {
            id == member && env.now.mono < liveness.since + DUPLICATE_ADMIT_DELAY
        };
        self.join_state.is_duplicate(request.node, env.now.mono) && self.liveness.members().any(is_recent)
    }

    /// Whether another member has ended, and the asker says that it is now at its address. A process that ends takes its connections
    /// with it; one that pauses keeps them. In a large cluster most members never had one.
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
            // This node is among its own seeds, and has nothing to learn from itself.
            return JoinResponse::NotJoinedYet { node: self.meta.node, can_found: false };
        }
        if let Some(remote_cluster) =
            request.cluster.filter(|remote_cluster| *remote_cluster != self.meta.cluster)
        {
            tracing::warn!(node = %request.name, theirs = %remote_cluster, "a node of another cluster has this one as a seed");
            let summary =
                ClusterSummary::from_store(self.meta.cluster, self.meta.membership.len(), env.store);
            return JoinResponse::Rejected(JoinRejection::OtherCluster(summary));
        }
        // A member that does not know yet that it was removed learns it from the membership.
        let is_removed = self.meta.membership.removal(request.node).is_some();
        if is_removed && request.cluster.is_some() {
            return self.joined_response();
        }
        // A member that asks where the others are merges what it is told, and tells this node in turn how it was let in, if that
        // is not known here. Were it let in again, what it holds would count as written after that (H45). Were it told nothing by
        // those that are behind, two of them that have moved at one time would never find each other; nor would one that is
        // behind, was put back and has moved be found by whom it has forgotten.
        let is_member = self.meta.membership.contains(request.node);
        let in_cluster = request.cluster.is_some()
            && (is_member || self.config.rules.is_enabled(Rule::NeverReadmitMember));
        if self.can_repair() && in_cluster {
            self.try_requester_address(request, env);
            return self.joined_response();
        }
        // Whoever is behind does not know yet whether its membership is the newest.
        // Where all leave at one time somebody must come, for them to hand over to. So must one that was let in before, and
        // has ended before it noted that.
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
                // Why not, if not, is in the log; the asker hears how far it has come.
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
            // The time that a suspect has to answer is for processes that pause.
            self.liveness.declare_down(env.now, owner);
            self.drain_liveness(env);
            decision = decide(self);
        }
        // Connections alone may stand for a while after a machine has gone.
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

    /// A member that is down at the address known here, and asks from another one, is tried there: it may know that this node
    /// was removed, and tells such a one nothing of itself.
    fn try_requester_address(&mut self, request: &JoinRequest, env: Env<'_>) {
        if self.liveness.state(request.node) == LivenessState::Down {
            self.try_alternate_address(request.node, &request.gossip, env);
        }
    }

    /// Dials a member for a while at another address than the membership's.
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

    /// The add carries this node's time and is on its disk before the joiner hears of it (H11).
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

    /// A member that this node asked as a seed told its membership.
    pub(super) fn handle_seed_membership(&mut self, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.check_leave_acknowledged(membership);
    }
}
