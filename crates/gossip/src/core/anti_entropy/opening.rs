//! Opens anti-entropy sessions, as initiator and as responder.
//!
//! The open request and its response carry *stability information*, which is the input for tombstone garbage
//! collection. It includes:
//!
//! - The sender's *GC bounds*: the times up to which it collects tombstones and expired values.
//! - The sender's *summary vector*: for each member, the time up to which the sender has that member's data.
//! - *Publications*: short extracts of the members' summary vectors. Each member gossips its own
//!   periodically.
//!
//! A node is *behind* if it may lack data that the other members assume it has; otherwise it is *caught up*.
//! A session becomes a *repair* if the two Merkle roots differ. A node has a limited number of *slots*, and
//! each open session occupies one.

use model::NodeId;
use rand::RngExt;

use crate::core::{Core, Env};
use crate::repair::session::{
    AbortReason, Direction, OpenRequest, OpenResponse, Session, SessionError, SessionFrame, SessionId,
    SessionOutcome, SessionParams,
};
use crate::wire::Frame;

impl Core {
    /// Returns whether there is capacity for another repair. If this node and the peer are both behind, their
    /// repair must be the only one, so that no other repair changes their stores meanwhile.
    pub(super) fn can_start_repair(&self, peer_behind: bool) -> bool {
        let may_run_concurrently = self.node.meta.caught_up || !peer_behind;
        self.repair.can_start_repair(may_run_concurrently)
    }

    fn session_params(&mut self, peer: NodeId) -> SessionParams {
        let (membership_version, diff_preference) =
            (self.node.membership_version, self.node.config.sessions.diff_preference);
        let stability = self.gc.build_stability_info(peer, &mut self.node, &self.peers);
        SessionParams {
            peer,
            membership_version,
            behind: !self.node.meta.caught_up,
            diff_preference,
            stability,
            rules: self.node.config.rules,
        }
    }

    pub(super) fn start_session(&mut self, peer: NodeId, env: Env<'_>) {
        self.peers.ensure_membership_sent(peer, &mut self.node);
        self.type_support.ask(peer, &mut self.node);
        let id = SessionId { initiator: self.node.meta.node, number: self.node.rng.random() };
        let params = self.session_params(peer);
        match Session::initiate(id, params, self.session_env(peer, env)) {
            Ok((session, actions)) => {
                self.repair.insert(session, env.now.mono);
                self.node.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to start a session");
                // `session_params` marked the publications as sent, but they never left this node.
                self.gc.resend_all_publications(peer);
            }
        }
    }

    /// Applies the stability information in the response to an open request.
    pub(super) fn handle_open_response(
        &mut self,
        from: NodeId,
        id: SessionId,
        response: &OpenResponse,
        env: Env<'_>,
    ) {
        // The response identifies members by their index in the membership. Ignore it if the membership has
        // changed since the session started.
        if self.repair.session(id).map(Session::membership_version) != Some(self.node.membership_version) {
            return;
        }
        match response {
            OpenResponse::Identical { stability, .. } | OpenResponse::Different { stability, .. } => {
                let peer_vector = self.gc.apply_peer_stability_info(from, stability, &mut self.node, env);
                if let Some(session) = self.repair.session_mut(id) {
                    session.set_peer_vector(peer_vector);
                }
            }
            OpenResponse::GcBoundsMismatch(stability) => {
                self.gc.apply_peer_stability_info(from, stability, &mut self.node, env);
                self.gc.raise_gc_bounds(stability.gc_bounds(), &mut self.node, &mut self.repair, env);
            }
            OpenResponse::MembershipMismatch(_) | OpenResponse::Busy => return,
        }
        // A restarted node waits to hear from a peer before it serves clients. It has now heard from one.
        self.node.finish_startup_wait();
    }

    pub(super) fn handle_open_request(
        &mut self,
        from: NodeId,
        id: SessionId,
        request: &OpenRequest,
        env: Env<'_>,
    ) {
        let session_frame = |body| Frame::Session { id, body };
        if self.repair.session(id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, SessionError::Protocol("duplicate open request"), env);
        }
        if id.initiator != from || self.repair.session(id).is_some() {
            return self.node.send(from, session_frame(SessionFrame::Abort(AbortReason::Protocol)));
        }
        if request.membership_version != self.node.membership_version {
            let membership = Box::new(self.node.meta.membership.clone());
            return self.node.send(
                from,
                session_frame(SessionFrame::Opened(OpenResponse::MembershipMismatch(membership))),
            );
        }
        if self.node.store_error.is_some() {
            // `Busy` would invite a retry, but a failed store accepts no more data.
            return self.node.send(from, session_frame(SessionFrame::Abort(AbortReason::Stopped)));
        }
        if !self.node.is_active_member() {
            return self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        let peer_vector = self.gc.apply_peer_stability_info(from, &request.stability, &mut self.node, env);
        self.node.finish_startup_wait();
        let local_bounds = self.node.meta.stability.gc_bounds();
        if request.stability.gc_bounds() != local_bounds {
            self.gc.raise_gc_bounds(request.stability.gc_bounds(), &mut self.node, &mut self.repair, env);
            let stability = self.gc.build_stability_info(from, &mut self.node, &self.peers);
            return self
                .node
                .send(from, session_frame(SessionFrame::Opened(OpenResponse::GcBoundsMismatch(stability))));
        }
        // The Merkle root keeps changing until the store has removed all entries below the GC bounds, so it
        // cannot be compared yet.
        if !self.gc.has_store_applied_gc_bounds(&self.node) || !self.try_make_session_slot(from, env) {
            return self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        self.peers.record_root(from, request.behind, request.tree.root, &mut self.node);
        let decline_repair = self.should_decline_repair(from, request.behind, env);
        let params = self.session_params(from);
        match Session::respond(id, params, request, peer_vector, decline_repair, self.session_env(from, env))
        {
            Ok(Some((session, actions))) => {
                self.repair.insert(session, env.now.mono);
                self.repair.record_frame(
                    id,
                    Direction::Received,
                    &SessionFrame::Open(Box::new(request.clone())),
                    env.now.mono,
                );
                self.node.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            // The roots differ, but this node declined the repair.
            Ok(None) => {
                self.gc.resend_all_publications(from);
                self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to accept a session");
                self.gc.resend_all_publications(from);
                self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
        }
    }

    /// Returns whether to decline a repair that `peer` requests.
    ///
    /// While this node waits for a response to its own open request, it accepts repairs only from peers with
    /// a smaller ID. This breaks the tie if several nodes send requests in a cycle (A to B, B to C, C to A).
    fn should_decline_repair(&self, peer: NodeId, peer_behind: bool, env: Env<'_>) -> bool {
        let now = env.now.mono;
        !self.can_start_repair(peer_behind)
            || self.repair.is_backed_off(peer, now)
            || (peer > self.node.meta.node && self.repair.has_unanswered_open_request(now))
    }

    /// Makes a slot available for a session that `peer` initiates, and returns whether that succeeded.
    ///
    /// Two nodes can have only one session with each other. If the peer initiated the existing session, its
    /// new request shows that it has abandoned that session, so this node ends it too. If both nodes have
    /// sent each other an open request, the request from the smaller ID wins. A second request of the
    /// loser shows that its response to the winner was lost.
    fn try_make_session_slot(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let local_id = self.node.meta.node;
        let existing = self.repair.session_with(peer).map(|session| (session.id(), session.is_opening()));
        match existing {
            None => self.repair.has_free_slot(),
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, SessionOutcome::Failed(SessionError::Replaced), env);
                true
            }
            Some((id, true)) if peer < local_id || self.repair.record_crossing_request(id) => {
                self.end_session(id, SessionOutcome::Busy, env);
                true
            }
            Some(_) => false,
        }
    }
}
