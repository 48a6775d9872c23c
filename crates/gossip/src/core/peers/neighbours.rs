//! Keeps this node's [neighbours](crate::neighbours) current as members fail and their [links](crate::links) break.

use std::sync::Arc;
use std::time::Duration;

use model::NodeId;

use super::Peers;
use crate::core::local::LocalNode;
use crate::links::LinkState;
use crate::liveness::LivenessState;
use crate::neighbours::choose_neighbours;
use crate::wire::Frame;

impl Peers {
    /// Returns the neighbours among the live peers, in ascending order. Another peer replaces one whose link is broken,
    /// if there are more peers than neighbours.
    pub(in crate::core) fn neighbours(&self, node: &LocalNode) -> Arc<[NodeId]> {
        let choose = || {
            let live = self.live_peers(node);
            let reachable: Vec<NodeId> =
                live.iter().copied().filter(|peer| self.links.broken_since(*peer).is_none()).collect();
            let peers = if live.len() <= node.config.neighbours_max || reachable.is_empty() {
                &*live
            } else {
                &reachable
            };
            choose_among(peers, node)
        };
        Arc::clone(self.neighbours.get_or_init(choose))
    }

    pub(in crate::core) fn is_neighbour(&self, peer: NodeId, node: &LocalNode) -> bool {
        self.neighbours(node).binary_search(&peer).is_ok()
    }

    /// Returns the *regular neighbours*, which are this node's neighbours when nothing has failed. They look after it while
    /// it is down: they keep hints for it, and keep dialing it.
    pub(in crate::core) fn regular_neighbours(&self, node: &LocalNode) -> Arc<[NodeId]> {
        let choose = || choose_among(&node.other_members().collect::<Vec<_>>(), node);
        Arc::clone(self.regular_neighbours.get_or_init(choose))
    }

    /// Returns whether there may be live peers with which this node has no sessions.
    pub(in crate::core) fn skips_some_peers(&self, node: &LocalNode) -> bool {
        self.uses_sampling(node) || node.other_members().any(|peer| self.links.broken_since(peer).is_some())
    }

    pub(in crate::core) fn link_state(&self, peer: NodeId, now: Duration) -> LinkState {
        self.links.state(peer, self.liveness.round_trip(peer), now)
    }

    /// Returns those of `recipients` that do not count as informed, because a frame for them may not arrive.
    pub(in crate::core) fn unreached(&self, recipients: &[NodeId], now: Duration) -> Vec<NodeId> {
        recipients.iter().copied().filter(|peer| !self.link_state(*peer, now).delivers()).collect()
    }

    pub(in crate::core) fn probe_link(&mut self, peer: NodeId, node: &mut LocalNode, now: Duration) {
        node.send(peer, Frame::Link(self.links.probe(peer, now)));
    }

    pub(in crate::core) fn handle_outbound_connection(
        &mut self,
        peer: NodeId,
        node: &mut LocalNode,
        now: Duration,
    ) {
        if self.links.broken_since(peer).is_some() {
            self.handle_link_change(node);
        }
        if let Some(probe) = self.links.handle_connected(peer, now) {
            node.send(peer, Frame::Link(probe));
        }
    }

    /// `probe_sent_at` is `None` for an unasked receipt.
    pub(in crate::core) fn handle_receipt(
        &mut self,
        peer: NodeId,
        probe_sent_at: Option<Duration>,
        node: &mut LocalNode,
        now: Duration,
    ) {
        if self.links.broken_since(peer).is_some() {
            self.handle_link_change(node);
        }
        self.links.handle_receipt(peer, probe_sent_at, self.liveness.round_trip(peer), now);
        if let Some(sent_at) = probe_sent_at {
            // The probe's time was rounded down to a millisecond.
            self.liveness.confirm_connections(peer, sent_at + Duration::from_millis(1));
        }
    }

    pub(in crate::core) fn poll_breaks(&mut self, node: &mut LocalNode, now: Duration) {
        self.links.retain_members(|peer| node.meta.membership.contains(peer));
        if self.links.poll_breaks(|peer| self.liveness.state(peer) == LivenessState::Alive, now) {
            self.handle_link_change(node);
        }
    }

    pub(super) fn handle_link_change(&mut self, node: &mut LocalNode) {
        self.neighbours.take();
        node.status_dirty = true;
    }
}

fn choose_among(peers: &[NodeId], node: &LocalNode) -> Arc<[NodeId]> {
    choose_neighbours(node.meta.node, peers, &node.zones, node.config.neighbours_max).into()
}
