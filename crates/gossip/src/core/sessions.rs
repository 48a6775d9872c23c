//! Routes between [`crate::repair`] and the core's other state machines.

use std::collections::BTreeSet;
use std::sync::Arc;

use merkle::RangeDigest;
use model::{Entry, Key, NodeId};
use rand::rngs::StdRng;
use storage::{GcBounds, Seq};

use super::local::LocalNode;
use super::{Action, Core, Env, PendingOp, ingest};
use crate::capabilities::Capabilities;
use crate::liveness::Liveness;
use crate::membership::{Membership, MembershipVersion};
use crate::meta::Meta;
use crate::repair::session::{
    LoadInput, OpenRequest, RepairStep, Session, SessionFrame, SessionId, SessionOutcome, StabilityInfo,
};
use crate::repair::{DownloadClaim, RepairScheduler, SessionHost, SessionRunner};
use crate::rules::Rules;
use crate::stability::SummaryVector;
use crate::wire::Frame;
use crate::zones::Zones;

impl Core {
    /// Lends the core to its sessions for one event.
    pub(super) fn sessions<'a>(&'a mut self, env: Env<'a>) -> SessionRunner<'a, CoreHost<'a>> {
        SessionRunner::new(CoreHost { core: self, env }, env.now, env.store)
    }

    pub(super) fn can_start_sessions(&self) -> bool {
        self.node.is_active_member() && self.gc.has_store_applied_gc_bounds(&self.node)
    }

    /// Returns whether sessions with its neighbours do not suffice for this node. A node may need a session with every
    /// member to recover lost data.
    pub(super) fn needs_sessions_with_all_peers(&self) -> bool {
        let is_behind = |peer: &NodeId| self.peers.reported_behind(*peer) == Some(true);
        self.node.meta.stability.lost_own_writes
            || (!self.node.meta.caught_up && self.peers.neighbours(&self.node).iter().all(is_behind))
    }

    /// Returns whether any session is searching for differences or exchanging data.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_repairing()
    }
}

pub(super) fn request_repair(peer: NodeId, node: &mut LocalNode, repair: &mut RepairScheduler, env: Env<'_>) {
    if peer != node.meta.node && node.meta.membership.contains(peer) {
        repair.reset_session_interval(env.now.mono, &mut node.rng);
        repair.request_session(peer, env.now.mono);
    }
}

pub(super) struct CoreHost<'a> {
    core: &'a mut Core,
    env: Env<'a>,
}

impl SessionHost for CoreHost<'_> {
    fn scheduler(&self) -> &RepairScheduler {
        &self.core.repair
    }

    fn scheduler_and_rng(&mut self) -> (&mut RepairScheduler, &mut StdRng) {
        (&mut self.core.repair, &mut self.core.node.rng)
    }

    fn meta(&self) -> &Meta {
        &self.core.node.meta
    }

    fn membership_version(&self) -> MembershipVersion {
        self.core.node.membership_version
    }

    fn rules(&self) -> Rules {
        self.core.node.config.rules
    }

    fn has_store_failed(&self) -> bool {
        self.core.node.store_error.is_some()
    }

    fn is_active_member(&self) -> bool {
        self.core.node.is_active_member()
    }

    fn can_start_sessions(&self) -> bool {
        self.core.can_start_sessions()
    }

    fn zones(&self) -> &Zones {
        &self.core.node.zones
    }

    fn liveness(&self) -> &Liveness {
        self.core.peers.liveness()
    }

    fn live_peers(&self) -> Arc<[NodeId]> {
        self.core.peers.live_peers(&self.core.node)
    }

    fn periodic_peers(&self) -> BTreeSet<NodeId> {
        let Core { node, peers, catch_up, .. } = &*self.core;
        let candidates = match self.core.needs_sessions_with_all_peers() {
            true => peers.live_peers(node),
            false => peers.neighbours(node),
        };
        let candidates: BTreeSet<NodeId> = candidates.iter().copied().chain(catch_up.sources()).collect();
        // An open request that gets no answer holds up the sessions with all other peers.
        let is_working = |peer: &NodeId| !peers.link_state(*peer, self.env.now.mono).is_failing();
        let working: BTreeSet<NodeId> = candidates.iter().copied().filter(is_working).collect();
        if working.is_empty() { candidates } else { working }
    }

    fn uses_sampling(&self) -> bool {
        self.core.peers.uses_sampling(&self.core.node)
    }

    fn capabilities(&self, peer: NodeId) -> Capabilities {
        self.core.peers.capabilities(peer)
    }

    fn is_peer_behind(&self, peer: NodeId) -> bool {
        self.core.peers.reported_behind(peer) == Some(true)
    }

    fn send_frame(&mut self, peer: NodeId, id: SessionId, frame: SessionFrame, required_seq: Seq) {
        if matches!(frame, SessionFrame::Open(_) | SessionFrame::OpenPull(_) | SessionFrame::Opened(_)) {
            let Core { node, peers, catch_up, clock_check, .. } = &mut *self.core;
            catch_up.announce_to(peer, node);
            clock_check.request_if_due(peer, node, peers, self.env.now.mono);
        }
        if matches!(frame, SessionFrame::Open(_)) && self.core.peers.skips_some_peers(&self.core.node) {
            self.core.node.send(peer, Frame::VerificationRequest(id.number));
        }
        self.core.node.send_when_durable(peer, Frame::Session { id, body: frame }, required_seq);
    }

    fn send_claim(&mut self, peer: NodeId, claim: DownloadClaim) {
        self.core.node.send(peer, Frame::DownloadClaim(claim));
    }

    fn send_membership(&mut self, peer: NodeId) {
        self.core.node.send_membership(peer);
    }

    fn disconnect(&mut self, peer: NodeId) {
        self.core.node.emit(Action::Disconnect { peer, permanent: false });
    }

    fn run_step(&mut self, step: Box<RepairStep>) {
        self.core.node.emit(Action::RunRepairStep(step));
    }

    fn load(&mut self, peer: NodeId, id: SessionId, input: LoadInput) {
        ingest::load(peer, id, input, &mut self.core.node, &mut self.core.peers, self.env);
    }

    fn quarantine(&mut self, peer: NodeId, id: SessionId, entries: Vec<(Key, Entry)>) {
        ingest::quarantine(peer, id, entries, &mut self.core.node);
    }

    fn await_durable(&mut self, id: SessionId, seq: Seq) {
        let op = self.core.node.register_op(PendingOp::SessionFlush(id, seq));
        self.core.node.emit(Action::AwaitDurable { op, seq });
    }

    fn build_stability_info(&mut self, peer: NodeId, request: Option<&OpenRequest>) -> StabilityInfo {
        self.core.gc.build_stability_info(
            peer,
            request,
            &mut self.core.node,
            &self.core.peers,
            self.env.now.mono,
        )
    }

    fn resend_all_publications(&mut self, peer: NodeId) {
        self.core.gc.resend_all_publications(peer);
    }

    fn apply_peer_stability_info(
        &mut self,
        peer: NodeId,
        stability: &StabilityInfo,
    ) -> Option<SummaryVector> {
        self.core.gc.apply_peer_stability_info(peer, stability, &mut self.core.node, self.env)
    }

    fn raise_gc_bounds(&mut self, bounds: GcBounds) {
        self.core.gc.raise_gc_bounds(bounds, &mut self.core.node, &mut self.core.repair, self.env);
    }

    fn record_verified_in_sync(&mut self, session: &Session) {
        self.core.gc.record_verified_in_sync(session, self.env.now, &mut self.core.node);
    }

    fn merge_peer_summary_vector(&mut self, session: &Session) {
        self.core.gc.merge_peer_summary_vector(session, &mut self.core.node, &mut self.core.repair, self.env);
    }

    fn prepare_session(&mut self, peer: NodeId) {
        self.core.peers.ensure_membership_sent(peer, &mut self.core.node);
        self.core.announce_new_zones(peer);
    }

    fn finish_startup_wait(&mut self) {
        self.core.node.finish_startup_wait();
    }

    fn merge_membership(&mut self, membership: &Membership) -> bool {
        self.core.merge_membership(membership, self.env)
    }

    fn leave_if_handed_over(&mut self, session: &Session) {
        let Core { leave_state, node, gc, .. } = self.core;
        let change = leave_state.remove_self_if_handed_over(session, node, gc, self.env);
        self.core.handle_optional_membership_change(change, self.env);
    }

    fn record_transfer(&mut self, peer: NodeId) {
        self.core.peers.record_transfer(peer, self.env);
    }

    fn finish_transfer(&mut self, peer: NodeId) {
        self.core.peers.finish_transfer(peer);
    }

    fn take_deferred_disconnect(&mut self, peer: NodeId) -> bool {
        self.core.peers.take_deferred_disconnect(peer)
    }

    fn take_first_session_flag(&mut self, peer: NodeId) -> bool {
        self.core.peers.take_first_session_flag(peer)
    }

    fn record_session_start(&mut self) {
        self.core.node.status_dirty = true;
    }

    fn record_progress(&mut self) {
        self.core.status_timer.record_session_progress();
    }

    fn record_root(&mut self, peer: NodeId, is_behind: bool, root: RangeDigest) {
        self.core.peers.record_root(peer, is_behind, root, &mut self.core.node, self.env.now.mono);
    }

    fn record_session_end(&mut self, session: &Session, outcome: &SessionOutcome) {
        self.core.catch_up.handle_session_end(session, outcome, self.env.now.mono);
        let is_verified = matches!(outcome, SessionOutcome::Identical);
        self.core.verifications.handle_session_end(session, is_verified, &self.core.node);
        if is_verified {
            self.core.peers.clear_outdated_reports(|peer| Some(self.core.verifications.get(peer)?.at.mono));
            self.core.absences.forget(session.peer(), self.env);
        }
        self.core.node.status_dirty = true;
        // An obsolete sibling is a value that was replaced or deleted long ago, and was therefore rejected.
        self.core.node.counters.resurrections_blocked += session.counters().obsolete_siblings;
        // The merge mode shows whether the session ran while every member of the cluster was behind.
        self.core.gc.record_whether_all_members_were_behind(session.merge_mode());
    }
}
