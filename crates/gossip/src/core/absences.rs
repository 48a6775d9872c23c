//! Tells the store for which peers it must record hints. [`storage::Hints`] defines them.
//!
//! A peer is *away* from the first sign of its failure until it answers again. Each absence starts hints only once, so a
//! member that never returns costs nothing after its hints have been discarded. Only its regular neighbours keep hints, because it
//! catches up with them.

use std::collections::BTreeSet;

use model::NodeId;

use super::Env;
use super::local::LocalNode;
use super::peers::Peers;
use crate::liveness::LivenessState;

#[derive(Debug, Default)]
pub(super) struct Absences {
    away: BTreeSet<NodeId>,
}

impl Absences {
    /// Starts with all peers away, because this node has not heard from any yet.
    pub(super) fn new(node: &LocalNode, peers: &Peers, env: Env<'_>) -> Self {
        env.store.hints().expire(env.now.wall_ms);
        let mut absences = Self::default();
        for peer in node.other_members() {
            absences.record_absence(peer, node, peers, env);
        }
        absences
    }

    pub(super) fn record_absence(&mut self, peer: NodeId, node: &LocalNode, peers: &Peers, env: Env<'_>) {
        if node.is_member() && peers.regular_neighbours(node).contains(&peer) && self.away.insert(peer) {
            env.store.hints().start_recording(peer, env.now.wall_ms);
        }
    }

    /// Rumors reach the peer again. Its hints stay until a session has used or replaced them.
    pub(super) fn record_return(&mut self, peer: NodeId, env: Env<'_>) {
        if self.away.remove(&peer) {
            env.store.hints().stop_recording(peer);
        }
    }

    /// Drops the hints of a peer that is verified in sync or is no longer a member.
    pub(super) fn forget(&mut self, peer: NodeId, env: Env<'_>) {
        self.away.remove(&peer);
        env.store.hints().remove_peer(peer);
    }

    /// Finds the peers that have only lost a connection, and discards old hints. Call this periodically.
    pub(super) fn poll(&mut self, peers: &Peers, env: Env<'_>) {
        let liveness = peers.liveness();
        let returned: Vec<NodeId> = (self.away.iter().copied())
            .filter(|peer| liveness.state(*peer) == LivenessState::Alive)
            .filter(|peer| !liveness.is_silent_since_disconnect(*peer))
            .collect();
        for peer in returned {
            self.record_return(peer, env);
        }
        env.store.hints().expire(env.now.wall_ms);
    }
}
