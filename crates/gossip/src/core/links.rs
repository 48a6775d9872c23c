//! Exchanges the messages of [`crate::links`], retries failing links, and closes unused connections.

use std::time::Duration;

use model::NodeId;
use rand::seq::IteratorRandom;
use storage::Seq;

use super::{Action, Core, Env};
use crate::links::LinkMessage;
use crate::liveness::LivenessState;
use crate::wire::Frame;

/// The number of failing links that are probed at a time.
const RETRIED_LINKS_MAX: usize = 16;

impl Core {
    /// Returns the queued actions, followed by the probes that their frames make due.
    pub(super) fn take_actions(&mut self, now: Duration) -> Vec<Action> {
        let mut actions = self.node.take_actions();
        for action in &actions {
            if let Action::Send { to, required_seq, .. } = action
                && *required_seq > Seq::default()
            {
                self.peers.links.record_required_seq(*to, *required_seq);
            }
            if let Action::Send { to, frame, .. } = action
                && !matches!(frame, Frame::Link(_))
                && let Some(probe) = self.peers.links.record_sent(*to, frame.has_writes(), now)
            {
                self.node.send(*to, Frame::Link(probe));
            }
        }
        actions.append(&mut self.node.take_actions());
        actions
    }

    /// Records a member's frame for its link.
    pub(super) fn record_received_frame(&mut self, from: NodeId, frame: &Frame, now: Duration) {
        if !matches!(frame, Frame::Link(_)) {
            self.peers.links.record_use(from, now);
        }
        if matches!(
            frame,
            Frame::KeyResponse { .. }
                | Frame::BatchResponse { .. }
                | Frame::BatchEntries(_)
                | Frame::BatchKeys(_)
                | Frame::VoteResponse(_)
        ) {
            self.peers.links.record_answer(from);
        }
        if frame.has_writes() || matches!(frame, Frame::Session { body, .. } if body.data_bytes() > 0) {
            self.record_data(from, now);
        }
    }

    pub(super) fn handle_partial_frame(&mut self, peer: NodeId, bytes: u64, env: Env<'_>) {
        if self.node.are_self_and_peer_members(peer) {
            self.peers.links.record_use(peer, env.now.mono);
            self.peers.links.record_partial_frame(peer, env.now.mono);
            self.record_data(peer, env.now.mono);
        }
        self.sessions(env).handle_partial_frame(peer, bytes);
    }

    fn record_data(&mut self, from: NodeId, now: Duration) {
        if let Some(receipt) = self.peers.links.record_data(from, now) {
            self.node.send(from, Frame::Link(receipt));
        }
    }

    pub(super) fn handle_link_message(&mut self, from: NodeId, message: LinkMessage, now: Duration) {
        match message {
            LinkMessage::Probe { sent_at_ms } => {
                let receipt = self.peers.links.handle_probe(from, sent_at_ms);
                self.node.send(from, Frame::Link(receipt));
            }
            LinkMessage::Receipt { sent_at_ms } => {
                let sent_at = Duration::from_millis(sent_at_ms).min(now);
                self.peers.handle_receipt(from, Some(sent_at), &mut self.node, now);
            }
            LinkMessage::Progress => self.peers.handle_receipt(from, None, &mut self.node, now),
            LinkMessage::Unused => {
                if self.peers.links.is_unused(from, now) && !self.needs_connection(from) {
                    self.peers.links.record_release(from, now);
                    self.node.emit(Action::Disconnect { peer: from, permanent: false });
                }
            }
        }
    }

    /// Call this every few seconds.
    pub(super) fn poll_links(&mut self, now: Duration) {
        self.peers.poll_breaks(&mut self.node, now);
        if !self.node.is_member() {
            return;
        }
        let is_live = |peer: &NodeId| self.peers.liveness().state(*peer) != LivenessState::Down;
        let overdue = self.peers.links.overdue_peers(now).filter(is_live);
        for peer in overdue.sample(&mut self.node.rng, RETRIED_LINKS_MAX) {
            self.peers.probe_link(peer, &mut self.node, now);
        }
        let unused = self.peers.links.unused_peers(now).filter(|peer| !self.needs_connection(*peer));
        for peer in unused.collect::<Vec<_>>() {
            self.peers.links.record_release(peer, now);
            self.node.send(peer, Frame::Link(LinkMessage::Unused));
        }
    }

    /// A peer whose heartbeats are missing counts as alive only while it is connected.
    fn needs_connection(&self, peer: NodeId) -> bool {
        self.peers.is_neighbour(peer, &self.node)
            || self.repair.session_with(peer).is_some()
            || self.peers.liveness().connection_only_since(peer).is_some()
    }
}
