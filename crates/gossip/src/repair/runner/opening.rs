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

use super::SessionRunner;
use crate::repair::host::SessionHost;
use crate::repair::session::{
    AbortReason, Direction, OpenRequest, OpenResponse, Session, SessionError, SessionFrame, SessionId,
    SessionOutcome, SessionParams,
};

impl<H: SessionHost> SessionRunner<'_, H> {
    /// Returns whether there is capacity for another repair. If this node and the peer are both behind, their
    /// repair must be the only one, so that no other repair changes their stores meanwhile.
    pub(super) fn can_start_repair(&self, peer_behind: bool) -> bool {
        let may_run_concurrently = self.host.meta().caught_up || !peer_behind;
        self.host.scheduler().can_start_repair(may_run_concurrently)
    }

    fn session_params(&mut self, peer: NodeId, request: Option<&OpenRequest>) -> SessionParams {
        let stability = self.host.build_stability_info(peer, request);
        SessionParams {
            peer,
            membership_version: self.host.membership_version(),
            behind: !self.host.meta().caught_up,
            diff_preference: self.host.scheduler().config().diff_preference,
            stability,
            rules: self.host.rules(),
        }
    }

    pub(super) fn start_session(&mut self, peer: NodeId) {
        self.host.prepare_session(peer);
        let id = SessionId { initiator: self.host.meta().node, number: self.host.rng().random() };
        let params = self.session_params(peer, None);
        let mut env = self.session_env(peer);
        env.options.is_pull = self.host.scheduler().wants_pull(peer, self.now.mono);
        match Session::initiate(id, params, env) {
            Ok((session, actions)) => {
                self.host.scheduler_mut().insert(session, self.now.mono);
                self.host.record_session_start();
                self.run_session_actions(id, actions);
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to start a session");
                // `session_params` marked the publications as sent, but they never left this node.
                self.host.resend_all_publications(peer);
            }
        }
    }

    /// Applies the stability information in the response to an open request.
    pub(super) fn handle_open_response(&mut self, from: NodeId, id: SessionId, response: &OpenResponse) {
        // The response identifies members by their index in the membership. Ignore it if the membership has
        // changed since the session started.
        if self.host.scheduler().session(id).map(Session::membership_version)
            != Some(self.host.membership_version())
        {
            return;
        }
        match response {
            OpenResponse::Identical { stability, .. } | OpenResponse::Different { stability, .. } => {
                let peer_vector = self.host.apply_peer_stability_info(from, stability);
                if let Some(session) = self.host.scheduler_mut().session_mut(id) {
                    session.set_peer_vector(peer_vector);
                }
            }
            OpenResponse::GcBoundsMismatch(stability) => {
                self.host.apply_peer_stability_info(from, stability);
                self.host.raise_gc_bounds(stability.gc_bounds());
            }
            OpenResponse::MembershipMismatch(_) | OpenResponse::Busy => return,
        }
        // A restarted node waits to hear from a peer before it serves clients. It has now heard from one.
        self.host.finish_startup_wait();
    }

    pub(super) fn handle_open_request(
        &mut self,
        from: NodeId,
        id: SessionId,
        request: &OpenRequest,
        is_pull: bool,
    ) {
        if self.host.scheduler().session(id).is_some_and(|session| session.peer() == from) {
            return self.fail_session(id, SessionError::Protocol("duplicate open request"));
        }
        if id.initiator != from || self.host.scheduler().session(id).is_some() {
            return self.send(from, id, SessionFrame::Abort(AbortReason::Protocol));
        }
        if request.membership_version != self.host.membership_version() {
            let membership = Box::new(self.host.meta().membership.clone());
            return self.send(from, id, SessionFrame::Opened(OpenResponse::MembershipMismatch(membership)));
        }
        if self.host.has_store_failed() {
            // `Busy` would invite a retry, but a failed store accepts no more data.
            return self.send(from, id, SessionFrame::Abort(AbortReason::Stopped));
        }
        if !self.host.is_active_member() {
            return self.send(from, id, SessionFrame::Opened(OpenResponse::Busy));
        }
        let peer_vector = self.host.apply_peer_stability_info(from, &request.stability);
        self.host.finish_startup_wait();
        let local_bounds = self.host.meta().stability.gc_bounds();
        if request.stability.gc_bounds() != local_bounds {
            self.host.raise_gc_bounds(request.stability.gc_bounds());
            let stability = self.host.build_stability_info(from, None);
            return self.send(from, id, SessionFrame::Opened(OpenResponse::GcBoundsMismatch(stability)));
        }
        // The Merkle root keeps changing until the store has removed all entries below the GC bounds, so it
        // cannot be compared yet.
        if !self.host.can_start_sessions() || !self.try_make_session_slot(from) {
            return self.send(from, id, SessionFrame::Opened(OpenResponse::Busy));
        }
        self.host.record_root(from, request.behind, request.tree.root);
        let decline_repair = self.should_decline_repair(from, request.behind)
            || (!is_pull && self.host.scheduler().wants_pull(from, self.now.mono));
        let params = self.session_params(from, Some(request));
        let mut env = self.session_env(from);
        env.options.is_pull = is_pull;
        match Session::respond(id, params, request, peer_vector, decline_repair, env) {
            Ok(Some((session, actions))) => {
                self.host.scheduler_mut().insert(session, self.now.mono);
                self.host.scheduler_mut().record_frame(
                    id,
                    Direction::Received,
                    &SessionFrame::Open(Box::new(request.clone())),
                    self.now.mono,
                );
                self.host.record_session_start();
                self.run_session_actions(id, actions);
            }
            // The roots differ, but this node declined the repair.
            Ok(None) => {
                self.host.resend_all_publications(from);
                self.send(from, id, SessionFrame::Opened(OpenResponse::Busy));
            }
            Err(failure) => {
                tracing::warn!(%failure, "failed to accept a session");
                self.host.resend_all_publications(from);
                self.send(from, id, SessionFrame::Opened(OpenResponse::Busy));
            }
        }
    }

    /// Returns whether to decline a repair that `peer` requests.
    ///
    /// While this node waits for a response to its own open request, it accepts repairs only from peers with
    /// a smaller ID. This breaks the tie if several nodes send requests in a cycle (A to B, B to C, C to A).
    fn should_decline_repair(&self, peer: NodeId, peer_behind: bool) -> bool {
        let now = self.now.mono;
        !self.can_start_repair(peer_behind)
            || self.host.scheduler().is_backed_off(peer, now)
            || (peer > self.host.meta().node && self.host.scheduler().has_unanswered_open_request(now))
    }

    /// Makes a slot available for a session that `peer` initiates, and returns whether that succeeded.
    ///
    /// Two nodes can have only one session with each other. If the peer initiated the existing session, its
    /// new request shows that it has abandoned that session, so this node ends it too. If both nodes have
    /// sent each other an open request, the request from the smaller ID wins. A second request of the
    /// loser shows that its response to the winner was lost.
    fn try_make_session_slot(&mut self, peer: NodeId) -> bool {
        let local_id = self.host.meta().node;
        let existing =
            self.host.scheduler().session_with(peer).map(|session| (session.id(), session.is_opening()));
        match existing {
            None => self.host.scheduler().has_free_slot(),
            Some((id, _)) if id.initiator == peer => {
                self.end_session(id, SessionOutcome::Failed(SessionError::Replaced));
                true
            }
            Some((id, true)) if peer < local_id || self.host.scheduler_mut().record_crossing_request(id) => {
                self.end_session(id, SessionOutcome::Busy);
                true
            }
            Some(_) => false,
        }
    }
}
