//! Uses connections as a sign of life when heartbeats do not get through.
//!
//! A member whose heartbeats are missing still counts as alive while it is connected in both directions. When
//! heartbeats stop, only the connections count that were opened afterward or have carried a response during the
//! suspicion. The others may be half-open connections to a dead machine.
//!
//! Heartbeats are not sent over the connections. If datagrams are blocked, a dead machine is therefore detected only
//! when its connections time out, after 24 s. A process exit closes the connections, so it is still detected immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::{Liveness, LivenessState};
use crate::clock::Now;

/// The open connections to each peer. This includes non-members, because a new member may connect before this
/// node learns of its addition.
#[derive(Default)]
pub(super) struct PeerConnections {
    by_peer: BTreeMap<NodeId, ConnectionState>,
}

#[derive(Clone, Copy, Default)]
struct ConnectionState {
    /// Whether the connection on which this node sends frames is open.
    outbound: bool,
    /// Whether the connection on which the peer sends frames is open.
    inbound: bool,
    /// Whether a long-running repair is using the connections. Its traffic can crowd out heartbeats.
    in_long_repair: bool,
    /// The time at which this node sent the latest frame that the peer has responded to.
    confirmed_at: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionChange {
    Opened,
    Closed,
}

impl PeerConnections {
    /// Combines a member's heartbeat state with the state of its connections.
    pub(super) fn effective_state(&self, node: NodeId, heartbeat_state: LivenessState) -> LivenessState {
        let is_bidirectional =
            || self.by_peer.get(&node).is_some_and(|connection| connection.outbound && connection.inbound);
        if heartbeat_state == LivenessState::Down && is_bidirectional() {
            LivenessState::Alive
        } else {
            heartbeat_state
        }
    }

    /// Stops counting a member's current connections as a sign of life, unless a long repair is using them or they
    /// have worked since `suspected_at`.
    pub(super) fn forget_unless_working(&mut self, node: NodeId, suspected_at: Option<Duration>) {
        let is_working = |connection: &ConnectionState| {
            connection.in_long_repair || suspected_at.is_some_and(|at| connection.confirmed_at >= Some(at))
        };
        if !self.by_peer.get(&node).is_some_and(is_working) {
            self.by_peer.remove(&node);
        }
    }

    fn apply_change(&mut self, node: NodeId, outbound: bool, change: ConnectionChange) {
        let connection = self.by_peer.entry(node).or_default();
        let is_open = change == ConnectionChange::Opened;
        *(if outbound { &mut connection.outbound } else { &mut connection.inbound }) = is_open;
        if !connection.outbound && !connection.inbound {
            self.by_peer.remove(&node);
        }
    }
}

impl Liveness {
    /// Records that an outbound or inbound connection was opened. Announces this node to the member if its
    /// heartbeats are missing.
    pub fn handle_connected(&mut self, now: Now, node: NodeId, outbound: bool) {
        self.update_connection(now, node, outbound, ConnectionChange::Opened);
        self.idle.record_connected(node);
        if self.members.get(&node).is_some_and(|liveness| liveness.state == LivenessState::Down) {
            self.announce_to(now, node);
        }
    }

    /// Records that the member has responded to a frame that this node sent at `sent_at`.
    pub fn confirm_connections(&mut self, node: NodeId, sent_at: Duration) {
        if let Some(connection) = self.connections.by_peer.get_mut(&node) {
            connection.confirmed_at = Some(sent_at);
        }
    }

    /// Records that a connection was closed by agreement, which says nothing about the member's health.
    pub fn handle_released(&mut self, now: Now, node: NodeId, outbound: bool) {
        self.update_connection(now, node, outbound, ConnectionChange::Closed);
    }

    /// Records that a connection was closed. That is the first sign of a process exit, so probing resumes
    /// immediately if it was suspended.
    pub fn handle_disconnected(&mut self, now: Now, node: NodeId, outbound: bool) {
        self.update_connection(now, node, outbound, ConnectionChange::Closed);
        self.probe_soon(now, node);
    }

    /// Records that the member has sent data in a long repair, which implies connections in both directions.
    /// Until [`Liveness::finish_transfer`], the member counts as alive even if its heartbeats fail.
    pub fn record_transfer(&mut self, now: Now, node: NodeId) {
        for outbound in [true, false] {
            self.update_connection(now, node, outbound, ConnectionChange::Opened);
        }
        self.connections.by_peer.entry(node).or_default().in_long_repair = true;
    }

    /// Records that the long repair with the member has ended (see [`Liveness::record_transfer`]).
    pub fn finish_transfer(&mut self, node: NodeId) {
        if let Some(connection) = self.connections.by_peer.get_mut(&node) {
            connection.in_long_repair = false;
        }
    }

    /// Returns whether a connection with the node is open in either direction, and counts as a sign of life.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.connections.by_peer.contains_key(&node)
    }

    /// Returns whether datagrams appear to be blocked: a member is connected, but no member's heartbeats arrive.
    pub fn relies_on_connections(&self) -> bool {
        self.down_count == self.members.len() && self.has_connection_only_member()
    }

    /// Returns whether some member is connected while its heartbeats are missing.
    pub fn has_connection_only_member(&self) -> bool {
        self.members.keys().any(|node| self.connection_only_since(*node).is_some())
    }

    /// Returns the time of the last state change if the member counts as alive only because it is connected,
    /// while its heartbeats are missing. Otherwise returns `None`.
    pub fn connection_only_since(&self, node: NodeId) -> Option<Duration> {
        let liveness = self.members.get(&node).filter(|liveness| liveness.state == LivenessState::Down)?;
        (self.state(node) != LivenessState::Down).then_some(liveness.since)
    }

    fn update_connection(&mut self, now: Now, node: NodeId, outbound: bool, change: ConnectionChange) {
        let previous_state = self.state(node);
        self.connections.apply_change(node, outbound, change);
        let current_state = self.state(node);
        if let Some(liveness) = self.members.get_mut(&node).filter(|_| previous_state != current_state) {
            liveness.since = now.mono;
            self.output.changes.push((node, current_state));
        }
    }
}
