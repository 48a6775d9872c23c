//! Opens sessions, as initiator and as responder.

use model::NodeId;
use rand::RngExt;

use crate::core::{Core, Env};
use crate::session::{
    AbortReason, Direction, OpenRequest, OpenResponse, Session, SessionError, SessionFrame, SessionId,
    SessionOutcome, SessionParams,
};
use crate::wire::Frame;

impl Core {
    /// Returns whether another repair may start. A repair between two nodes that are both behind must run
    /// alone.
    pub(super) fn has_permit(&self, peer_behind: bool) -> bool {
        self.repair.has_permit(self.node.meta.caught_up || !peer_behind)
    }

    fn session_params(&mut self, peer: NodeId) -> SessionParams {
        let (membership_version, diff_preference) =
            (self.node.membership_version, self.node.config.sessions.diff_preference);
        let stability = self.gc.stability_for(peer, &mut self.node, &self.peers);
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
        let id = SessionId { initiator: self.node.meta.node, number: self.node.rng.random() };
        let params = self.session_params(peer);
        match Session::initiate(id, params, self.session_env(env)) {
            Ok((session, actions)) => {
                self.repair.insert(session, env.now.mono);
                self.node.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to start a session");
                self.gc.reset_sent_seq(peer);
            }
        }
    }

    /// Applies the stability information in the response to an open request.
    pub(super) fn handle_opened(&mut self, from: NodeId, id: SessionId, opened: &OpenResponse, env: Env<'_>) {
        // The response identifies members by their index in the membership, which may have changed since.
        if self.repair.session(id).map(Session::membership_version) != Some(self.node.membership_version) {
            return;
        }
        match opened {
            OpenResponse::Identical { stability, .. } | OpenResponse::Different { stability, .. } => {
                let vector = self.gc.apply_peer_stability(from, stability, &mut self.node, env);
                if let Some(session) = self.repair.session_mut(id) {
                    session.set_peer_vector(vector);
                }
            }
            OpenResponse::GcBoundsMismatch(stability) => {
                self.gc.apply_peer_stability(from, stability, &mut self.node, env);
                self.gc.raise_gc_bounds(stability.gc_bounds(), &mut self.node, &mut self.repair, env);
            }
            OpenResponse::MembershipMismatch(_) | OpenResponse::Busy => return,
        }
        self.node.finish_startup_wait();
    }

    pub(super) fn handle_open(&mut self, from: NodeId, id: SessionId, open: &OpenRequest, env: Env<'_>) {
        let session_frame = |body| Frame::Session { id, body };
        if self.repair.session(id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, SessionError::Protocol("duplicate open request"), env);
        }
        if id.initiator != from || self.repair.session(id).is_some() {
            return self.node.send(from, session_frame(SessionFrame::Abort(AbortReason::Protocol)));
        }
        if open.membership_version != self.node.membership_version {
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
        if !self.node.can_repair() {
            return self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        let vector = self.gc.apply_peer_stability(from, &open.stability, &mut self.node, env);
        self.node.finish_startup_wait();
        let local_bounds = self.node.meta.stability.gc_bounds();
        if open.stability.gc_bounds() != local_bounds {
            self.gc.raise_gc_bounds(open.stability.gc_bounds(), &mut self.node, &mut self.repair, env);
            let stability = self.gc.stability_for(from, &mut self.node, &self.peers);
            return self
                .node
                .send(from, session_frame(SessionFrame::Opened(OpenResponse::GcBoundsMismatch(stability))));
        }
        // The root keeps changing until the store has applied the GC bounds.
        if !self.gc.store_has_gc_bounds(&self.node) || !self.try_free_slot(from, env) {
            return self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
        }
        self.peers.record_root(from, open.behind, open.tree.root, &mut self.node);
        let declines = self.should_decline(from, open.behind, env);
        let params = self.session_params(from);
        match Session::respond(id, params, open, vector, declines, self.session_env(env)) {
            Ok(Some((session, actions))) => {
                self.repair.insert(session, env.now.mono);
                self.repair.record_frame(
                    id,
                    Direction::Received,
                    &SessionFrame::Open(Box::new(open.clone())),
                    env.now.mono,
                );
                self.node.status_dirty = true;
                self.run_session_actions(id, actions, env);
            }
            Ok(None) => {
                self.gc.reset_sent_seq(from);
                self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to accept a session");
                self.gc.reset_sent_seq(from);
                self.node.send(from, session_frame(SessionFrame::Opened(OpenResponse::Busy)));
            }
        }
    }

    /// Returns whether to decline a repair that `peer` requests. While this node has an unanswered open
    /// request, it yields only to peers with a smaller ID. A cycle of open requests therefore breaks at its
    /// smallest member.
    fn should_decline(&self, peer: NodeId, peer_behind: bool, env: Env<'_>) -> bool {
        let now = env.now.mono;
        !self.has_permit(peer_behind)
            || self.repair.is_backed_off(peer, now)
            || (peer > self.node.meta.node && self.repair.has_unanswered_open(now))
    }

    /// Makes a slot available for a session that `peer` initiates, and returns whether that succeeded.
    ///
    /// If two open requests cross, the request from the smaller ID wins. An older session that the same peer
    /// initiated is ended, because the peer has abandoned it.
    fn try_free_slot(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let local_id = self.node.meta.node;
        let existing = self.repair.session_with(peer).map(|session| (session.id(), session.is_opening()));
        match existing {
            None => self.repair.has_free_slot(),
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, &SessionOutcome::Failed(SessionError::Replaced), env);
                true
            }
            Some((id, true)) if peer < local_id => {
                self.end_session(id, &SessionOutcome::Busy, env);
                true
            }
            Some(_) => false,
        }
    }
}
