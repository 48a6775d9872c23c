//! Routes changes of the membership, and of a peer's liveness, connection or incarnation, to the state
//! machines that depend on them.

use model::{NodeId, WriterId};

use super::local::MembershipChange;
use super::peers::connections::RETRY_DOWN_INTERVAL;
use super::peers::exchange;
use super::timers::Timer;
use super::{Action, Core, Env, gc};
use crate::liveness::LivenessState;
use crate::membership::Membership;
use crate::rules::Rule;

impl Core {
    pub(super) fn handle_membership(&mut self, from: NodeId, membership: &Membership, env: Env<'_>) {
        self.accept_membership(membership, env);
        exchange::respond_to_membership(from, membership, &mut self.node);
    }

    /// Merges a membership from a peer or a seed. It may acknowledge that this node has left.
    pub(super) fn accept_membership(&mut self, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.leave.check_acknowledged(membership, &mut self.node);
    }

    /// Merges a peer's membership into the local one, and returns whether anything changed. Changes are
    /// persisted before they take effect or are gossiped.
    pub(super) fn merge_membership(&mut self, membership: &Membership, env: Env<'_>) -> bool {
        let Some(change) = exchange::merge_remote(membership, &mut self.node) else { return false };
        self.gc.remove_late_additions(&change.previous, &mut self.node, &mut self.repair, env);
        self.handle_membership_change(change, env);
        true
    }

    /// Applies a change of the membership, if there is one.
    pub(super) fn apply_change(&mut self, change: Option<MembershipChange>, env: Env<'_>) {
        if let Some(change) = change {
            self.handle_membership_change(change, env);
        }
    }

    /// Persists, applies and gossips a change of the membership.
    pub(super) fn handle_membership_change(&mut self, change: MembershipChange, env: Env<'_>) {
        let previous = &change.previous;
        let local_id = self.node.meta.node;
        self.peers.clear_caches();
        self.display_names.take();
        self.node.meta.promises.release(&self.node.meta.membership);
        if previous.len() <= 1 {
            self.repair.restart_progress(env.now.mono);
        }
        // A sole member that has lost records is behind as soon as it learns of another member.
        if self.node.config.rules.is_enabled(Rule::BehindOwnWatermark) && previous.len() == 1 {
            self.gc.check_behind(&mut self.node, &mut self.repair);
        }
        let version = self.node.version_of(&self.node.meta.membership);
        if self.node.membership_version != version {
            self.gc.handle_new_incarnations(previous, &mut self.node, env);
            self.gc.invalidate_evidence(previous, &mut self.node, env);
            gc::handle_removals(previous, &mut self.node);
            self.evictions.update_established_members(&self.node, &self.gc);
            self.gc.handle_reconfiguration(version, &mut self.node, &mut self.repair, env);
        }
        let was_removed = previous.contains(local_id) && !self.node.is_member();
        // Persist `quarantine_pending` together with the removal, so that an interrupted scan resumes at the
        // next start. A node that learns of its own leave was restored from an earlier backup, and has not
        // handed over the writes that it accepted since the restore.
        if was_removed && !self.leave.is_announcing() {
            self.leave.cancel();
            self.node.meta.quarantine_pending = true;
            if self.node.has_left() {
                self.gc.mark_restored(&mut self.node, &mut self.repair);
            }
        }
        self.node.persist();
        self.repair.reset_interval(env.now.mono, &mut self.node.rng);
        for peer in previous.members().filter(|id| *id != local_id) {
            if !self.node.meta.membership.contains(peer) {
                tracing::info!(member = %previous.display_name(peer), "removed from the roster");
                self.end_session_with(peer, env);
                self.gc.reset_sent_seq(peer);
                self.peers.remove_peer(peer, &mut self.node, &mut self.repair, env);
            }
        }
        self.peers.apply_and_gossip(previous, &mut self.node, env);
        if was_removed {
            if !self.leave.is_announcing() {
                tracing::error!(
                    "this node was removed from the cluster; it no longer serves requests, but keeps its data"
                );
            }
            self.end_all_sessions(env);
            self.scan.resume(&mut self.node);
        } else if self.node.is_member() && self.node.is_leaving() && !previous.is_leaving(local_id) {
            self.start_leave(env);
        }
    }

    /// Merges the batched updates and forwards the changes, if the batch is due.
    pub(super) fn poll_membership_updates(&mut self, env: Env<'_>) {
        let Some(received) = self.peers.take_due_updates(env.now.mono) else { return };
        if received.id_count() > 0 {
            self.accept_membership(&received, env);
        }
        self.peers.forward_updates(&mut self.node);
    }

    pub(super) fn poll_down_members(&mut self, env: Env<'_>) {
        if self.node.timers.is_expired(Timer::RetryDown, env.now.mono) {
            self.node.timers.set(Timer::RetryDown, env.now.mono + RETRY_DOWN_INTERVAL);
            let change = self.peers.refresh_local_contact(&mut self.node, env);
            self.apply_change(change, env);
            self.peers.retry_down_members(&mut self.node, env);
        }
    }

    pub(super) fn poll_failure_detector(&mut self, env: Env<'_>) {
        self.peers.poll_liveness(env);
        self.drain_liveness(env);
    }

    /// Passes the failure detector's output to the state machines that depend on liveness.
    pub(super) fn drain_liveness(&mut self, env: Env<'_>) {
        for (peer, state) in self.peers.take_liveness_changes(&mut self.node) {
            self.gc.handle_liveness_change();
            let Some(loss) =
                self.peers.handle_liveness_change(peer, state, &mut self.node, &mut self.repair, env)
            else {
                continue;
            };
            self.end_session_with(peer, env);
            self.repair.cancel_request(peer);
            if loss.disconnect {
                self.node.emit(Action::Disconnect { peer, permanent: false });
            }
        }
    }

    pub(super) fn handle_connected(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        address: Option<String>,
        env: Env<'_>,
    ) {
        if !self.peers.accept_connection(peer, incarnation, address, &mut self.node, env) {
            return;
        }
        // An incarnation that accepts an outbound connection is certainly alive. If it is recorded as the
        // previous one, the connections of the two incarnations were processed out of order.
        if !self.peers.is_current_incarnation(peer, incarnation) {
            self.handle_peer_incarnation(peer, incarnation, env);
        }
        if self.peers.liveness().state(peer) == LivenessState::Down {
            // Sending opens an outbound connection, which shows whether the peer is reachable from here.
            self.peers.ensure_membership_sent(peer, &mut self.node);
        }
    }

    pub(super) fn handle_disconnected(&mut self, peer: NodeId, dialed: bool, env: Env<'_>) {
        self.peers.record_disconnect(peer, dialed, env);
        self.gc.reset_sent_seq(peer);
        self.repair.reset_interval(env.now.mono, &mut self.node.rng);
        self.end_session_with(peer, env);
    }

    /// Resets the state of a peer that has started a new incarnation, because its data may have changed
    /// arbitrarily. Frames from its previous incarnation are dropped from now on.
    pub(super) fn handle_peer_incarnation(&mut self, peer: NodeId, incarnation: WriterId, env: Env<'_>) {
        self.end_session_with(peer, env);
        self.gc.reset_sent_seq(peer);
        self.gc.record_incarnation(peer, env.now.mono);
        self.peers.reset_peer(peer, incarnation, &mut self.node, &mut self.repair, env);
    }

    pub(super) fn handle_goodbye(&mut self, from: NodeId, env: Env<'_>) {
        self.peers.record_goodbye(from, &self.node);
        self.peers.declare_down(from, env);
        self.end_session_with(from, env);
        self.node.emit(Action::Disconnect { peer: from, permanent: false });
    }
}
