//! Routes requests to join, evict and leave, and applies the membership changes that result from them.

use bytes::Bytes;
use model::NodeId;

use super::eviction::{EvictError, EvictionResult};
use super::joining::{Admission, PENDING_JOINS_MAX, PendingJoin};
use super::leaving::{LeaveError, LeavingStatus};
use super::{Action, Core, CoreResponse, Env, ReplyId, eviction, joining};
use crate::bootstrap::JoinResponse;

impl Core {
    pub(super) fn handle_join_request(
        &mut self,
        reply: ReplyId,
        request: &Bytes,
        is_address_verified: bool,
        env: Env<'_>,
    ) {
        if let Some(join) = joining::decode_request(reply, request, is_address_verified, &mut self.node, env)
        {
            match self.peers.is_in_join_burst(&self.node, env)
                && self.joins.pending_count() < PENDING_JOINS_MAX
            {
                true => self.joins.defer(join, env),
                false => self.process_join(join, env),
            }
        }
    }

    /// Decides the deferred requests, and persists all resulting admissions in one write.
    pub(super) fn poll_joins(&mut self, env: Env<'_>) {
        let first_action = self.node.queued_action_count();
        for join in self.joins.take_due_joins(env.now.mono) {
            self.process_join(join, env);
        }
        self.node.combine_persists(first_action);
    }

    fn process_join(&mut self, join: PendingJoin, env: Env<'_>) {
        // Some requests need no admission decision, such as those from another cluster.
        let response = joining::early_response(&join.request, &mut self.node, &mut self.peers, env)
            .unwrap_or_else(|| self.admit_or_reject(&join, env));
        self.joins.respond_or_defer(join, &response, &mut self.node, &self.peers, &self.evictions, env);
    }

    fn admit_or_reject(&mut self, join: &PendingJoin, env: Env<'_>) -> JoinResponse {
        let request = &join.request;
        if let Some(exited_member) =
            self.joins.exited_member_with_same_name(join, &self.node, &self.peers, env)
        {
            // The requested name belongs to a member whose process has exited, so declare that member down
            // immediately. The suspicion timeout exists only to give a paused process time to resume.
            self.peers.declare_exited(exited_member, env);
            self.dispatch_liveness_changes(env);
        }
        let member_to_replace = match self.joins.handle_admission_request(
            request,
            &mut self.node,
            &self.peers,
            &self.gc,
            &mut self.evictions,
            env,
        ) {
            Admission::Rejected(rejection) => return JoinResponse::Rejected(rejection),
            Admission::Accepted { member_to_replace } => member_to_replace,
        };
        let removal = member_to_replace
            .and_then(|member| eviction::remove_member(member, &mut self.node, &self.peers, env));
        self.handle_optional_membership_change(removal, env);
        self.gc.record_admission(&self.node);
        let (response, addition) = joining::admit_node(request, &mut self.node, env);
        self.handle_optional_membership_change(addition, env);
        response
    }

    pub(super) fn handle_evict_request(&mut self, reply: ReplyId, target: NodeId, force: bool, env: Env<'_>) {
        let is_target_self = self.node.meta.node == target;
        let result = match (force, is_target_self) {
            (true, true) => self.evict_self(env).map(Some),
            (true, false) => eviction::evict_by_force(target, &mut self.node, env).map(|(change, result)| {
                self.handle_membership_change(change, env);
                Some(result)
            }),
            // The result is `None` for now, because the response is sent when the vote has ended.
            (false, _) => self
                .evictions
                .evict_with_majority(reply, target, &mut self.node, &self.peers, &self.gc, env)
                .map(|()| None),
        };
        if let Some(result) = result.transpose() {
            eviction::respond_to_evict(reply, result, &mut self.node);
        }
    }

    fn evict_self(&mut self, env: Env<'_>) -> Result<EvictionResult, EvictError> {
        let force = true;
        let result =
            self.leave(force, env).map(|()| EvictionResult { promise_counts: None, last_in_sync_ms: None });
        result.map_err(|error| match error {
            LeaveError::NotAMember => EvictError::NotAMember,
            _ => EvictError::NotReady,
        })
    }

    pub(super) fn poll_evictions(&mut self, env: Env<'_>) {
        if self.evictions.is_idle() {
            return;
        }
        for approved_eviction in self.evictions.poll(
            |name| self.joins.is_name_requested(name),
            &mut self.node,
            &mut self.peers,
            &self.gc,
            env,
        ) {
            let change = eviction::remove_member(approved_eviction.target, &mut self.node, &self.peers, env);
            self.handle_optional_membership_change(change, env);
            eviction::finish_eviction(approved_eviction, &mut self.node);
        }
        // A *promise* is a member's persisted vote for an eviction. When an eviction that this node proposed
        // has ended, the node no longer needs its own promise.
        self.evictions.release_own_promises(&mut self.node);
    }

    /// Returns the *established* members. A member is established once anti-entropy sessions have shown that
    /// all members know of it. An eviction needs a majority of the established members. Only the simulator's
    /// checkers call this.
    pub fn established_members(&self) -> &[NodeId] {
        self.evictions.established_members()
    }

    /// Handles an operator's request to leave. With `force`, the node leaves without handing over its data to
    /// another member.
    pub(super) fn handle_leave_request(&mut self, reply: ReplyId, force: bool, env: Env<'_>) {
        let result = self.leave(force, env);
        self.node.emit(Action::Respond { reply, response: CoreResponse::Leave(result) });
    }

    pub(super) fn leave(&mut self, force: bool, env: Env<'_>) -> Result<(), LeaveError> {
        let Some(change) = self.leave_state.handle_leave_request(force, &mut self.node, env)? else {
            return Ok(());
        };
        self.handle_membership_change(change, env);
        if force {
            // Quarantined values are saved to a file, for an operator to inspect.
            tracing::warn!(
                "this node left by force; quarantining values that no other member is known to have"
            );
            self.unreplicated_scan.request(&mut self.node);
        }
        Ok(())
    }

    /// Starts to leave, now that the membership marks this node as leaving. Usually an operator has just
    /// requested it. A node can also learn of the mark from a peer, if it was restored from a backup that
    /// predates the request.
    pub(super) fn start_leave(&mut self, env: Env<'_>) {
        tracing::info!("leaving the cluster; no longer accepting writes");
        // A peer that is also leaving must not finish handing over its data to this node.
        self.sessions(env).abort_all_sessions_as_busy();
        self.leave_state.close_writes(&mut self.node);
    }

    /// Called once the node rejects new client writes and all running writes have finished. Starts to hand
    /// over this node's data, or to scan for values that no other member has.
    pub(super) fn handle_writes_closed(&mut self, env: Env<'_>) {
        self.unreplicated_scan.handle_writes_closed(&self.node);
        let change = self.leave_state.handle_writes_closed(&mut self.node, &self.repair, env);
        self.handle_optional_membership_change(change, env);
    }

    /// Returns the progress of this node's departure, or `None` if it is not leaving.
    pub fn leaving_status(&self) -> Option<LeavingStatus> {
        self.leave_state.status()
    }
}
