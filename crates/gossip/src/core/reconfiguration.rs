//! Notifies the core's state machines when the membership changes, or when a peer's liveness, connection or
//! incarnation changes.
//!
//! * An *incarnation* is one run of a node.
//! * A *reconfiguration* is a membership change or a member's restart.
//! * A *publication* is a member's gossiped report of how much data it has. Tombstone garbage collection (GC)
//!   depends on these reports, and keeps what it learns from them as *evidence*.
//! * A *session* is one round of anti-entropy (repair) with a peer.
//! * A *promise* is a member's vote for an eviction.
//! * A member is *established* once all other members are known to have it in their membership.
//! * A *contact record* holds a member's addresses.
//! * The *watermark* is the time up to which every member has every write.
//! * A `Rule` is a safety rule that only the simulator can disable.

use model::{NodeId, WriterId};

use super::local::MembershipChange;
use super::peers::connections::DOWN_MEMBER_RETRY_INTERVAL;
use super::peers::exchange;
use super::timers::Timer;
use super::{Action, Core, Env};
use crate::liveness::LivenessState;
use crate::membership::Membership;
use crate::rules::Rule;

impl Core {
    /// Merges the membership that a peer has sent, and responds if the peer needs an update.
    pub(super) fn handle_membership(&mut self, from: NodeId, membership: &Membership, env: Env<'_>) {
        self.merge_membership_and_check_leave(membership, env);
        exchange::respond_to_membership(from, membership, &mut self.node);
    }

    /// Merges a membership from a peer or a seed. If this node is leaving and that membership records its
    /// removal, the leave is complete.
    pub(super) fn merge_membership_and_check_leave(&mut self, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.leave_state.finish_if_peer_knows_removal(membership, &mut self.node);
    }

    /// Merges a peer's membership into the local one, and returns whether anything changed. Changes are
    /// persisted before they take effect or are gossiped.
    pub(super) fn merge_membership(&mut self, membership: &Membership, env: Env<'_>) -> bool {
        let Some(change) = exchange::merge_remote_membership(membership, &mut self.node) else {
            return false;
        };
        // Remove any newly discovered member that was added at or before the watermark. The tombstones that
        // supersede its writes may already have been garbage-collected.
        self.gc.remove_late_additions(&change.previous, &mut self.node, &mut self.repair, env);
        self.handle_membership_change(change, env);
        true
    }

    /// Calls `handle_membership_change` if there is a change.
    pub(super) fn handle_optional_membership_change(
        &mut self,
        change: Option<MembershipChange>,
        env: Env<'_>,
    ) {
        if let Some(change) = change {
            self.handle_membership_change(change, env);
        }
    }

    /// Persists, applies and gossips a change of the membership.
    pub(super) fn handle_membership_change(&mut self, change: MembershipChange, env: Env<'_>) {
        let previous = &change.previous;
        let local_id = self.node.meta.node;
        self.peers.clear_caches();
        self.node.member_set_hash = self.node.meta.membership.member_set_hash();
        // Clear the cached display names.
        self.display_names.take();
        self.node.meta.promises.release_for_former_members(&self.node.meta.membership);
        // A node cannot repair while it has no peers, so that period must not be reported as a stalled
        // repair.
        if previous.len() <= 1 {
            self.repair.restart_progress_tracking(env.now.mono);
        }
        // A node whose store has lost data keeps serving while it is the only member, because no peer can
        // repair it. Once it learns of another member, it enters the *behind* state: it rejects clients until
        // a session has repaired it.
        if self.node.config.rules.is_enabled(Rule::MarkBehindIfBelowWatermark) && previous.len() == 1 {
            self.gc.mark_behind_if_below_watermark(&mut self.node, &mut self.repair);
        }
        let version = self.node.version_of(&self.node.meta.membership);
        if self.node.membership_version != version {
            self.gc.handle_new_incarnations(previous, &mut self.node, env);
            self.gc.discard_evidence_after_membership_change(previous, &mut self.node, env);
            let removed =
                previous.members().filter(|id| *id != local_id && !self.node.meta.membership.contains(*id));
            self.node.meta.stability.record_removals(removed, previous);
            self.evictions.update_established_members(&self.node, &self.gc);
            self.gc.handle_reconfiguration(version, &mut self.node, &mut self.repair, env);
        }
        let was_removed = previous.contains(local_id) && !self.node.is_member();
        // A node that others have removed scans its store for unreplicated values, and saves them to the
        // *quarantine* file for an operator to recover. Persist `quarantine_pending` together with the
        // removal, so that an interrupted scan resumes at the next start.
        if was_removed && !self.leave_state.is_announcing_own_removal() {
            self.leave_state.cancel();
            self.node.meta.quarantine_pending = true;
            // If the membership shows a voluntary leave that this node had no record of, its disk must have
            // been restored from an earlier backup. The node has then not handed over the writes that it
            // accepted since the restore.
            if self.node.has_left() {
                self.gc.mark_restored(&mut self.node, &mut self.repair);
            }
        }
        self.node.persist();
        self.repair.reset_session_interval(env.now.mono, &mut self.node.rng);
        for peer in previous.members().filter(|id| *id != local_id) {
            if !self.node.meta.membership.contains(peer) {
                tracing::info!(member = %previous.display_name(peer), "removed from the membership");
                self.sessions(env).end_session_with_peer(peer);
                self.gc.resend_all_publications(peer);
                self.catch_up.remove_peer(peer);
                self.clock_check.remove_peer(peer);
                self.absences.forget(peer, env);
                self.verifications.remove(peer);
                self.peers.remove_peer(peer, &mut self.node, &mut self.repair, env);
            }
        }
        self.peers.apply_and_gossip(previous, &mut self.node, env);
        if let Some(until) = self.peers.record_joins(previous, &self.node, env) {
            self.repair.pause_sessions(until);
            self.gc.pause_publications(until);
        }
        if was_removed {
            if !self.leave_state.is_announcing_own_removal() {
                tracing::error!(
                    "this node was removed from the cluster; it no longer serves requests, but keeps its data"
                );
            }
            self.sessions(env).fail_all_sessions();
            self.unreplicated_scan.request_if_needed(&mut self.node);
        } else if self.node.is_member() && self.node.is_leaving() && !previous.is_leaving(local_id) {
            self.start_leave(env);
        }
    }

    /// Merges the batch of membership updates from peers and forwards the changes, if the batch is due.
    pub(super) fn poll_membership_updates(&mut self, env: Env<'_>) {
        let Some(batched_updates) = self.peers.take_due_updates(env.now.mono) else { return };
        if batched_updates.id_count() > 0 {
            self.merge_membership_and_check_leave(&batched_updates, env);
        }
        self.peers.forward_updates(&mut self.node);
    }

    pub(super) fn poll_down_members(&mut self, env: Env<'_>) {
        if self.node.timers.is_expired(Timer::RetryDownMembers, env.now.mono) {
            self.node.timers.set(Timer::RetryDownMembers, env.now.mono + DOWN_MEMBER_RETRY_INTERVAL);
            let change = self.peers.refresh_own_contact_record(&mut self.node, env);
            self.handle_optional_membership_change(change, env);
            self.peers.retry_down_members(&mut self.node, env);
            self.absences.poll(&self.peers, env);
            self.poll_links(env.now.mono);
        }
    }

    pub(super) fn poll_failure_detector(&mut self, env: Env<'_>) {
        self.peers.poll_liveness(env);
        self.dispatch_liveness_changes(env);
    }

    /// Passes the failure detector's output to the state machines that depend on liveness.
    pub(super) fn dispatch_liveness_changes(&mut self, env: Env<'_>) {
        for (peer, state) in self.peers.process_liveness_output(&mut self.node) {
            self.gc.handle_liveness_change();
            // The peer may have been up only between two of the periodic checks.
            self.auto_eviction.restart_downtime(peer);
            match state {
                LivenessState::Alive => self.absences.record_return(peer, env),
                _ => self.absences.record_absence(peer, &self.node, &self.peers, env),
            }
            let Some(peer_down) =
                self.peers.handle_liveness_change(peer, state, &mut self.node, &mut self.repair, env)
            else {
                continue;
            };
            self.sessions(env).end_session_with_peer(peer);
            self.repair.cancel_request(peer);
            self.catch_up.handle_peer_down(peer, &self.node, env.now.mono);
            self.clock_check.remove_peer(peer);
            if peer_down.should_disconnect {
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
        let is_outbound = address.is_none();
        if !self.peers.accept_connection(peer, incarnation, address, &mut self.node, env) {
            return;
        }
        // Make `incarnation` the current one, even if this node believed that it had ended. That mistake
        // happens when two connections are processed out of order. `accept_connection` accepts such an
        // incarnation only on an outbound connection, where the peer's response proves that it is running.
        if !self.peers.is_current_incarnation(peer, incarnation) {
            self.handle_peer_incarnation(peer, incarnation, env);
        }
        if self.peers.liveness().state(peer) == LivenessState::Down {
            // Sending opens an outbound connection, which shows whether the peer is reachable from here.
            self.peers.ensure_membership_sent(peer, &mut self.node);
        }
        self.catch_up.handle_connected(peer, is_outbound, &mut self.node);
        if is_outbound {
            self.absences.record_return(peer, env);
        }
    }

    pub(super) fn handle_disconnected(&mut self, peer: NodeId, is_outbound: bool, env: Env<'_>) {
        let is_released = self.peers.links.is_released(peer, env.now.mono);
        self.peers.record_disconnect(peer, is_outbound, is_released, env);
        self.gc.resend_all_publications(peer);
        if is_released {
            self.catch_up.remove_peer(peer);
        } else {
            self.absences.record_absence(peer, &self.node, &self.peers, env);
            self.repair.reset_session_interval(env.now.mono, &mut self.node.rng);
        }
        self.sessions(env).end_session_with_peer(peer);
    }

    /// Resets the state of a peer that has started a new incarnation. The peer may have been restored from a
    /// backup, so nothing that is known about its data still holds. Frames from its previous incarnation are
    /// dropped from now on.
    pub(super) fn handle_peer_incarnation(&mut self, peer: NodeId, incarnation: WriterId, env: Env<'_>) {
        // With sampling, a session often opens the first connection to a peer. That session can continue, because
        // no other incarnation has taken part in it.
        if self.peers.has_known_incarnation(peer) || !self.peers.uses_sampling(&self.node) {
            self.sessions(env).end_session_with_peer(peer);
        }
        self.gc.resend_all_publications(peer);
        self.gc.record_incarnation(peer, env.now.mono);
        if self.peers.has_known_incarnation(peer) {
            self.clock_check.remove_peer(peer);
        }
        self.peers.reset_peer(peer, incarnation, &mut self.node, &mut self.repair, env);
    }

    /// Handles a peer's announcement that it is shutting down.
    pub(super) fn handle_goodbye(&mut self, from: NodeId, env: Env<'_>) {
        self.peers.record_goodbye(from, &self.node);
        self.peers.declare_down(from, env);
        self.sessions(env).end_session_with_peer(from);
        self.node.emit(Action::Disconnect { peer: from, permanent: false });
    }
}
