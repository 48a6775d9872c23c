//! Runs the failure detector, and records heartbeats and goodbyes. A *goodbye* is a node's announcement that
//! it is shutting down. A *session* is one anti-entropy exchange with a peer.

use std::time::Duration;

use bytes::Bytes;
use model::NodeId;
use rand::RngExt;

use super::Peers;
use crate::core::local::LocalNode;
use crate::core::timers::Timer;
use crate::core::{Action, Env};
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::wire::Frame;

/// The maximum random delay before the first session with a member that has come up. It keeps all members
/// from connecting at the same moment.
const FIRST_SESSION_JITTER: Duration = Duration::from_millis(50);
/// How long a newly started node waits for a member's first heartbeat. Only then does it conclude that the
/// member is down.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells the caller to end the session with a peer that has gone down.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct PeerDown {
    /// Whether to close the connections too.
    pub(in crate::core) should_disconnect: bool,
}

impl Peers {
    pub(in crate::core) fn handle_heartbeat(&mut self, bytes: &Bytes, env: Env<'_>) {
        if let Err(error) = self.liveness.handle_packet(env.now, bytes) {
            tracing::debug!(%error, "rejected a heartbeat");
        }
    }

    /// Runs the failure detector's due timers.
    pub(in crate::core) fn poll_liveness(&mut self, env: Env<'_>) {
        if self.liveness.next_deadline().is_some_and(|deadline| deadline <= env.now.mono) {
            self.liveness.poll_timers(env.now);
        }
    }

    /// Sends the failure detector's packets, and returns the peers whose state has changed.
    pub(in crate::core) fn process_liveness_output(
        &mut self,
        node: &mut LocalNode,
    ) -> Vec<(NodeId, LivenessState)> {
        let output = self.liveness.take_output();
        if !output.changes.is_empty() {
            // Invalidate the cached lists of live peers.
            self.live_peers.take();
            self.neighbours.take();
        }
        for (to, bytes) in output.packets {
            if let Some(contact) = node.meta.membership.contact(to) {
                let address = contact.gossip.clone();
                node.emit(Action::SendHeartbeat { to, address, bytes: bytes.into() });
            }
        }
        for peer in output.goodbyes {
            self.record_goodbye(peer, node);
        }
        output.changes
    }

    /// Records a peer's new state. Returns `Some` if the peer went down and the session with it must end.
    pub(in crate::core) fn handle_liveness_change(
        &mut self,
        peer: NodeId,
        state: LivenessState,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) -> Option<PeerDown> {
        node.status_dirty = true;
        let peer_state = self.peer_states.entry(peer).or_default();
        let is_up = state != LivenessState::Down;
        let was_up = std::mem::replace(&mut peer_state.up, is_up);
        let was_suspected = std::mem::replace(&mut peer_state.suspected, state == LivenessState::Suspect);
        if is_up != was_up {
            repair.reset_session_interval(env.now.mono, &mut node.rng);
            self.links.forget_failure(peer);
            self.handle_link_change(node);
        }
        match state {
            LivenessState::Alive if !was_up => {
                tracing::info!(member = %node.meta.membership.display_name(peer), "up");
                let peer_state = self.peer_states.entry(peer).or_default();
                (peer_state.needs_first_session, peer_state.goodbye_received) = (true, false);
                // With sampling, its neighbours contact a peer that returns. If this node sees the peer for
                // the first time, one of the two has just started, and has already contacted a sample.
                let needs_contact = peer_state.has_been_down || !self.uses_sampling(node);
                if needs_contact && self.is_neighbour(peer, node) {
                    self.ensure_membership_sent(peer, node);
                    let jitter = FIRST_SESSION_JITTER.mul_f64(node.rng.random_range(0.0..1.0));
                    repair.schedule_session(peer, env.now.mono + jitter);
                }
            }
            LivenessState::Down if was_up => {
                let peer_state = self.peer_states.entry(peer).or_default();
                peer_state.has_been_down = true;
                peer_state.membership_sent = false;
                let member = node.meta.membership.display_name(peer);
                match (peer_state.goodbye_received, was_suspected) {
                    (true, _) => {}
                    (false, true) => tracing::warn!(%member, "down"),
                    // Other members reported the peer down before this node suspected it. The peer may have
                    // sent its goodbye only to them, so log no warning. The docs tell operators to look for
                    // this exact message.
                    (false, false) => tracing::info!(%member, "down, as others say"),
                }
                if !peer_state.goodbye_received {
                    // The peer may be alive while only its heartbeats are blocked. Dial it now to find out.
                    node.timers.set(Timer::RetryDownMembers, env.now.mono);
                }
                // Do not end a session that is repairing differences. Heartbeats get lost on a link that a
                // repair saturates, and a node that is busy storing data responds late. A repair therefore
                // ends only when it times out or its connection closes.
                if !peer_state.goodbye_received && repair.is_repairing_with(peer) {
                    peer_state.disconnect_deferred = true;
                    return None;
                }
                // The peer may come back with a different release.
                peer_state.capabilities = None;
                // After a goodbye datagram, keep the connection open, because the datagram may have overtaken
                // the peer's last writes. The peer also sends a goodbye frame after those writes, and that
                // frame closes the connection.
                return Some(PeerDown { should_disconnect: !peer_state.goodbye_received });
            }
            LivenessState::Suspect => {
                tracing::debug!(member = %node.meta.membership.display_name(peer), "suspected");
                // A receipt keeps the connections open, whatever becomes of the suspicion.
                if self.link_state(peer, env.now.mono).delivers() {
                    self.probe_link(peer, node, env.now.mono);
                }
            }
            _ => {}
        }
        None
    }

    /// Returns a member's liveness for decisions that cannot be undone. If this node has not heard from the
    /// member yet, the result is `Suspect` instead of `Down` until `FIRST_HEARTBEAT_TIMEOUT` has passed.
    pub(in crate::core) fn conservative_liveness(&self, member: NodeId, env: Env<'_>) -> LivenessState {
        // The epoch rises when the member restarts or rejoins after being declared down. It is zero until
        // this node hears from the member.
        let is_down_state_trusted = self.liveness.members().any(|(id, liveness)| {
            let has_timed_out = || {
                self.liveness.has_announced_to(id) && env.now.mono >= liveness.since + FIRST_HEARTBEAT_TIMEOUT
            };
            id == member && (liveness.epoch != 0 || has_timed_out())
        });
        match self.liveness.state(member) {
            LivenessState::Down if !is_down_state_trusted => LivenessState::Suspect,
            state => state,
        }
    }

    pub(in crate::core) fn declare_down(&mut self, peer: NodeId, env: Env<'_>) {
        self.liveness.declare_down(env.now, peer);
    }

    /// Declares a member down that is about to be evicted. The update is sent at once, because a voter that lacks
    /// it rejects the request for its promise until that is repeated.
    pub(in crate::core) fn declare_exited(&mut self, peer: NodeId, env: Env<'_>) {
        if self.liveness.state(peer) != LivenessState::Down {
            self.liveness.declare_down(env.now, peer);
            self.liveness.gossip_now(env.now);
        }
    }

    /// Treats session data from `peer` as proof that it is alive, until [`Self::finish_transfer`].
    pub(in crate::core) fn record_transfer(&mut self, peer: NodeId, env: Env<'_>) {
        self.liveness.record_transfer(env.now, peer);
    }

    pub(in crate::core) fn finish_transfer(&mut self, peer: NodeId) {
        self.liveness.finish_transfer(peer);
    }

    /// Returns whether to close the connections that were left open for a repair that has now ended. Only a new
    /// connection shows that a peer without heartbeats is alive, and none is opened while the old ones exist.
    pub(in crate::core) fn take_deferred_disconnect(&mut self, peer: NodeId) -> bool {
        let Some(peer_state) = self.peer_states.get_mut(&peer) else { return false };
        let was_deferred = std::mem::take(&mut peer_state.disconnect_deferred);
        if !was_deferred || self.liveness.state(peer) != LivenessState::Down {
            return false;
        }
        peer_state.capabilities = None;
        !peer_state.goodbye_received
    }

    /// Records a goodbye. It arrives both as a datagram and as a frame, but is logged only once.
    pub(in crate::core) fn record_goodbye(&mut self, from: NodeId, node: &LocalNode) {
        let peer_state = self.peer_states.entry(from).or_default();
        if !std::mem::replace(&mut peer_state.goodbye_received, true) {
            tracing::info!(member = %node.meta.membership.display_name(from), "said goodbye");
        }
    }

    pub(in crate::core) fn send_goodbye(&mut self, node: &mut LocalNode, env: Env<'_>) {
        for peer in self.live_peers(node).iter() {
            if self.is_neighbour(*peer, node) || self.liveness.is_connected(*peer) {
                node.send(*peer, Frame::Goodbye);
            }
        }
        self.liveness.send_goodbye(env.now);
    }
}
