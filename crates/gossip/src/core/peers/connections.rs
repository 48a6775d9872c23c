//! Tracks the connections, incarnations and addresses of peers.
//!
//! An *incarnation* is one run of a node. It is identified by the `WriterId` that the node uses for its
//! writes during that run. The membership holds a *contact record* (`ContactRecord`) for each member. The
//! record contains the member's addresses and the start time of its incarnation (`stamp`).
//!
//! A `Rule` is a safety rule that only the simulator can disable.

use std::time::Duration;

use model::{NodeId, WriterId};

use super::{PeerState, Peers, skew};
use crate::capabilities::Capabilities;
use crate::core::local::{LocalNode, MembershipChange};
use crate::core::{Action, Env};
use crate::liveness::LivenessState;
use crate::membership::{ContactRecord, Membership, check_address};
use crate::repair::RepairScheduler;
use crate::rules::Rule;

/// How often this node sends its membership, which includes its address, to members that are down. Such a
/// member may know only an old address of this node, and heartbeats alone would not correct that.
pub(in crate::core) const DOWN_MEMBER_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The delay of the first such attempt by a node that has contacted only a sample of its peers. It is shorter
/// than `FIRST_HEARTBEAT_TIMEOUT`, after which a silent member can be evicted.
pub(super) const FIRST_DOWN_MEMBER_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of concurrent dials to *alternate addresses*, which are addresses that the membership
/// does not list. The limit is needed because a connecting node can claim any ID and address.
pub(in crate::core) const ALTERNATE_ADDRESSES_MAX: usize = 64;

impl Peers {
    /// Records a new connection. `address` is the peer's advertised address if the connection is inbound, and
    /// `None` if it is outbound. Returns false if either side is not a member, or if the connection may
    /// belong to a previous incarnation.
    pub(in crate::core) fn accept_connection(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        address: Option<String>,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> bool {
        if node.config.rules.is_enabled(Rule::ConnectionImpliesAlive) {
            let is_outbound = address.is_none();
            self.liveness.handle_connected(env.now, peer, is_outbound);
        }
        if !node.are_self_and_peer_members(peer) {
            // A member that was removed while it was down must learn of its removal, or it would keep serving
            // alone.
            if let Some(address) = address.filter(|_| self.should_notify_of_removal(peer, node, env)) {
                node.emit(Action::SetAddress { peer, address });
                node.send_membership(peer);
            }
            return false;
        }
        let peer_state = self.peer_states.entry(peer).or_default();
        if let Some(address) = address.filter(|_| peer_state.previous_incarnation == Some(incarnation)) {
            // The connection comes from the peer's previous incarnation. Either it is an old connection that
            // was processed late, or two processes share a node ID and the newer one has stopped. Dialing the
            // address shows whether the previous incarnation is still running.
            self.try_alternate_address(peer, &address, node, env);
            return false;
        }
        true
    }

    /// Returns whether to tell a connecting non-member that it was removed. After removal records have been
    /// garbage-collected, any unknown ID may belong to a removed member. This node therefore notifies unknown
    /// IDs too. Each such notification dials an alternate address, so it counts towards
    /// `ALTERNATE_ADDRESSES_MAX`.
    fn should_notify_of_removal(&mut self, peer: NodeId, node: &LocalNode, env: Env<'_>) -> bool {
        let is_removed = node.meta.membership.removal(peer).is_some();
        let may_have_been_removed = node.meta.membership.may_have_been_removed(peer)
            && self.alternate_address_attempts.len() < ALTERNATE_ADDRESSES_MAX;
        if may_have_been_removed && !is_removed {
            self.alternate_address_attempts.insert(peer, env.now.mono);
        }
        is_removed || may_have_been_removed
    }

    pub(in crate::core) fn record_capabilities(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        capabilities: Capabilities,
    ) {
        if let Some(peer_state) =
            self.peer_states.get_mut(&peer).filter(|state| state.incarnation == Some(incarnation))
        {
            peer_state.capabilities = Some(capabilities);
        }
    }

    /// Returns the capabilities that were negotiated with the peer's current incarnation, or none if it is down.
    pub(in crate::core) fn capabilities(&self, peer: NodeId) -> Capabilities {
        self.peer_states.get(&peer).and_then(|state| state.capabilities).unwrap_or_default()
    }

    /// Returns whether the peer's current incarnation has had a connection with this node, and has not gone down since.
    pub(in crate::core) fn has_connected(&self, peer: NodeId) -> bool {
        self.peer_states.get(&peer).is_some_and(|state| state.capabilities.is_some())
    }

    /// `is_released` means that the connection was closed by agreement.
    pub(in crate::core) fn record_disconnect(
        &mut self,
        peer: NodeId,
        is_outbound: bool,
        is_released: bool,
        env: Env<'_>,
    ) {
        if let Some(peer_state) = self.peer_states.get_mut(&peer) {
            peer_state.membership_sent = false;
        }
        if is_outbound {
            self.links.handle_disconnected(peer, env.now.mono);
        }
        match is_released {
            true => self.liveness.handle_released(env.now, peer, is_outbound),
            false => self.liveness.handle_disconnected(env.now, peer, is_outbound),
        }
    }

    pub(in crate::core) fn has_known_incarnation(&self, peer: NodeId) -> bool {
        self.peer_states.get(&peer).is_some_and(|state| state.incarnation.is_some())
    }

    pub(in crate::core) fn is_current_incarnation(&self, peer: NodeId, incarnation: WriterId) -> bool {
        self.peer_states.get(&peer).is_some_and(|state| state.incarnation == Some(incarnation))
    }

    pub(in crate::core) fn is_previous_incarnation(&self, peer: NodeId, incarnation: WriterId) -> bool {
        self.peer_states.get(&peer).is_some_and(|state| state.previous_incarnation == Some(incarnation))
    }

    /// Resets the state of a peer that has started a new incarnation, and schedules an anti-entropy session
    /// with it.
    pub(in crate::core) fn reset_peer(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        repair.reset_backoff(peer);
        node.zones.record_incarnation(peer, incarnation);
        let peer_state = self.peer_states.entry(peer).or_default();
        let previous_incarnation = peer_state.incarnation;
        let (up, root) = (peer_state.up, peer_state.reported_root);
        *peer_state = PeerState {
            incarnation: Some(incarnation),
            previous_incarnation,
            up,
            has_been_down: peer_state.has_been_down,
            reported_root: root,
            needs_first_session: true,
            ..PeerState::default()
        };
        if previous_incarnation.is_some() {
            self.links.forget_failure(peer);
            self.handle_link_change(node);
        }
        if let Some(ahead_ms) = self.skews_ms.get(&incarnation) {
            skew::log_skew_warning(peer, *ahead_ms, node);
        }
        self.ensure_membership_sent(peer, node);
        repair.reset_session_interval(env.now.mono, &mut node.rng);
        // Always schedule a session if the peer has restarted. Otherwise, this is the first connection with
        // the peer. With sampling, only a few random first connections get a session.
        if previous_incarnation.is_some() || self.is_sampled_for_immediate_contact(node) {
            repair.schedule_session(peer, env.now.mono);
        }
    }

    /// Sends the membership to members that are down, because they may know only an old address of this node.
    /// Also ends the expired attempts to dial alternate addresses.
    pub(in crate::core) fn retry_down_members(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let is_down = |id: &NodeId| self.liveness.state(*id) == LivenessState::Down;
        let down: Vec<NodeId> = node.other_members().filter(is_down).collect();
        let has_expired = |started_at: &Duration| env.now.mono >= *started_at + DOWN_MEMBER_RETRY_INTERVAL;
        let expired =
            self.alternate_address_attempts.iter().filter(|(_, started_at)| has_expired(started_at));
        for peer in expired.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.alternate_address_attempts.remove(&peer);
            use_membership_address(peer, node);
            if node.meta.membership.removal(peer).is_none()
                && node.meta.membership.may_have_been_removed(peer)
            {
                node.emit(Action::Disconnect { peer, permanent: true });
            }
        }
        // Only its neighbours dial a member, or each one that is down would cost the whole cluster a connection
        // attempt. Where datagrams are blocked, however, only a connection shows that a member is alive.
        let misses_datagrams = self.liveness.has_connection_only_member();
        let neighbours = self.regular_neighbours(node);
        let down: Vec<NodeId> =
            down.into_iter().filter(|peer| misses_datagrams || neighbours.contains(peer)).collect();
        let needs_all = self.liveness.relies_on_connections() && !self.is_large_cluster();
        for peer in if needs_all { down } else { self.sample_peers(&down, node) } {
            self.send_membership_or_version(peer, node);
        }
    }

    /// Announces this node's contact record again if the membership contains a different one. That can happen
    /// if the member that admitted this node had a fast clock. The record from the admission then has a later
    /// timestamp than the current record, and wins every merge.
    ///
    /// This runs infrequently, so that two nodes with the same ID do not flood the cluster by overwriting
    /// each other's contact record.
    pub(in crate::core) fn refresh_own_contact_record(
        &mut self,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Option<MembershipChange> {
        let local_id = node.meta.node;
        // A removed node has no reason to announce its address.
        let stored = node.meta.membership.contact(local_id).filter(|_| node.is_member())?;
        // If the stored record differs, the other members have not learned of this incarnation. This also
        // happens after a restore from a backup.
        if *stored == self.local_contact {
            return None;
        }
        // The new record must win the merge, even if the clock is behind the stored timestamp.
        let (Some(timestamp), Some(min_timestamp)) = (env.clock.tick(env.now.wall_ms), stored.stamp.next())
        else {
            return None;
        };
        let previous = node.meta.membership.clone();
        self.local_contact.stamp = timestamp.max(min_timestamp);
        let contact = self.local_contact.clone();
        match node.meta.membership.set_contact(local_id, contact) {
            Ok(_) => Some(MembershipChange { previous }),
            Err(error) => {
                tracing::warn!(%error, "this node's addresses could not be announced");
                None
            }
        }
    }

    /// Handles a member's new address or new incarnation.
    pub(super) fn handle_contact_change(
        &mut self,
        peer: NodeId,
        previous: Option<&ContactRecord>,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let current = node.meta.membership.contact(peer);
        if previous == current {
            return;
        }
        let gossip_address = |contact: Option<&ContactRecord>| contact.map(|contact| contact.gossip.clone());
        let has_moved = gossip_address(previous) != gossip_address(current);
        if has_moved || !self.is_large_cluster() {
            self.add_peers(&[peer], node, env);
        }
        // With sampling, members learn by heartbeat that the peer is up, so that they do not all dial at once.
        if !self.uses_sampling(node) || (has_moved && self.regular_neighbours(node).contains(&peer)) {
            self.liveness.announce_to(env.now, peer);
            self.peer_states.entry(peer).or_default().membership_sent = false;
            self.ensure_membership_sent(peer, node);
        }
    }

    /// Dials a member that appears to be down at the address that it has announced itself, if that address
    /// loses the merge against an older one. This happens after the member's clock and disk were both set
    /// back. The member announces its address again once it has received the record that won.
    pub(in crate::core) fn try_superseded_address(
        &mut self,
        peer: NodeId,
        announced: &Membership,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        if let Some(contact) = announced.contact(peer)
            && node.meta.membership.contact(peer).is_some_and(|stored| stored > contact)
            && self.liveness.state(peer) == LivenessState::Down
        {
            self.try_alternate_address(peer, &contact.gossip, node, env);
        }
    }

    /// Temporarily dials a member at an address that differs from its address in the membership.
    pub(in crate::core) fn try_alternate_address(
        &mut self,
        peer: NodeId,
        address: &str,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let attempts = &self.alternate_address_attempts;
        if attempts.contains_key(&peer) || attempts.len() >= ALTERNATE_ADDRESSES_MAX {
            return;
        }
        let is_current_address =
            node.meta.membership.contact(peer).is_some_and(|contact| contact.gossip == address);
        if !is_current_address && check_address(address).is_ok() {
            node.emit(Action::SetAddress { peer, address: address.to_owned() });
            self.alternate_address_attempts.insert(peer, env.now.mono);
            self.send_membership_or_version(peer, node);
        }
    }
}

/// Tells the transport to dial `peer` at the address that the membership lists.
pub(super) fn use_membership_address(peer: NodeId, node: &mut LocalNode) {
    if let Some(contact) = node.meta.membership.contact(peer) {
        node.emit(Action::SetAddress { peer, address: contact.gossip.clone() });
    }
}
