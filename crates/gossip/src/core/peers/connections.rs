//! Tracks the connections, incarnations and addresses of peers.

use std::time::Duration;

use model::{NodeId, WriterId};

use super::{PeerState, Peers, skew};
use crate::capabilities::Capabilities;
use crate::core::local::{LocalNode, MembershipChange};
use crate::core::{Action, Env};
use crate::liveness::LivenessState;
use crate::membership::{Contact, check_address};
use crate::repair::RepairScheduler;
use crate::rules::Rule;

/// The interval at which members that are down are sent this node's membership, which includes its address.
/// Heartbeats alone cannot restore contact with a member that knows only an old address.
pub(in crate::core) const RETRY_DOWN_INTERVAL: Duration = Duration::from_secs(5);
/// The most nodes that are dialed at a time at addresses that are not in the membership. The limit is needed
/// because a requester can claim any ID and address.
pub(in crate::core) const ALTERNATE_ADDRESSES_MAX: usize = 64;

impl Peers {
    /// Records a new connection. Returns false if either side is not a member, or if the connection may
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
            self.liveness.handle_connected(env.now, peer, address.is_none());
        }
        if !node.are_both_members(peer) {
            // A member that was removed while it was down must learn of it, or it would keep serving alone.
            if let Some(address) = address.filter(|_| self.should_notify_of_removal(peer, node, env)) {
                node.emit(Action::SetAddress { peer, address });
                node.send_membership(peer);
            }
            return false;
        }
        let peer_state = self.table.entry(peer).or_default();
        if let Some(address) = address.filter(|_| peer_state.previous_incarnation == Some(incarnation)) {
            // Either this connection from the previous incarnation was processed late, or two nodes share an
            // ID and the newer one has stopped. Dialing the address shows which.
            self.try_alternate_address(peer, &address, node, env);
            return false;
        }
        true
    }

    /// Returns whether to tell a connecting non-member that it was removed. Once removed members have been
    /// collected, any unknown ID may be one of them, so only a limited number of unknown IDs are notified at
    /// a time.
    fn should_notify_of_removal(&mut self, peer: NodeId, node: &LocalNode, env: Env<'_>) -> bool {
        let is_removed = node.meta.membership.removal(peer).is_some();
        let may_be_removed = node.meta.membership.may_be_removed(peer)
            && self.alternate_address_attempts.len() < ALTERNATE_ADDRESSES_MAX;
        if may_be_removed && !is_removed {
            self.alternate_address_attempts.insert(peer, env.now.mono);
        }
        is_removed || may_be_removed
    }

    pub(in crate::core) fn record_capabilities(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        capabilities: Capabilities,
    ) {
        if let Some(peer_state) =
            self.table.get_mut(&peer).filter(|state| state.incarnation == Some(incarnation))
        {
            peer_state.capabilities = capabilities;
        }
    }

    pub(in crate::core) fn record_disconnect(&mut self, peer: NodeId, dialed: bool, env: Env<'_>) {
        if let Some(peer_state) = self.table.get_mut(&peer) {
            peer_state.membership_sent = false;
        }
        self.liveness.handle_disconnected(env.now, peer, dialed);
    }

    pub(in crate::core) fn is_current_incarnation(&self, peer: NodeId, incarnation: WriterId) -> bool {
        self.table.get(&peer).is_some_and(|state| state.incarnation == Some(incarnation))
    }

    pub(in crate::core) fn is_previous_incarnation(&self, peer: NodeId, incarnation: WriterId) -> bool {
        self.table.get(&peer).is_some_and(|state| state.previous_incarnation == Some(incarnation))
    }

    /// Resets the entry of a peer that has started a new incarnation, and schedules a session with it.
    pub(in crate::core) fn reset_peer(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        env: Env<'_>,
    ) {
        repair.reset_backoff(peer);
        let peer_state = self.table.entry(peer).or_default();
        let previous_incarnation = peer_state.incarnation;
        let (up, root) = (peer_state.up, peer_state.root);
        *peer_state = PeerState {
            incarnation: Some(incarnation),
            previous_incarnation,
            up,
            root,
            needs_first_session: true,
            ..PeerState::default()
        };
        if let Some(ahead_ms) = self.skews_ms.get(&incarnation) {
            skew::warn_of_skew(peer, *ahead_ms, node);
        }
        self.ensure_membership_sent(peer, node);
        repair.reset_interval(env.now.mono, &mut node.rng);
        // In a large cluster, most connections are the first contact between two members and not a restart.
        if previous_incarnation.is_some() || self.should_contact_now(node) {
            repair.schedule(peer, env.now.mono);
        }
    }

    /// Contacts the members that are down, because they may know only an old address of this
    /// node. Also ends attempts at alternate addresses that have expired.
    pub(in crate::core) fn retry_down_members(&mut self, node: &mut LocalNode, env: Env<'_>) {
        let down = |id: &NodeId| self.liveness.state(*id) == LivenessState::Down;
        let down: Vec<NodeId> = node.other_members().filter(down).collect();
        let has_expired = |since: &Duration| env.now.mono >= *since + RETRY_DOWN_INTERVAL;
        let expired = self.alternate_address_attempts.iter().filter(|(_, since)| has_expired(since));
        for peer in expired.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.alternate_address_attempts.remove(&peer);
            set_peer_address(peer, node);
            if node.meta.membership.removal(peer).is_none() && node.meta.membership.may_be_removed(peer) {
                node.emit(Action::Disconnect { peer, permanent: true });
            }
        }
        // Use a sample, because most members appear down in a large cluster that has just started.
        for peer in self.sample_peers(&down, node) {
            self.send_membership_or_version(peer, node);
        }
    }

    /// Announces this node's contact again if the membership contains a different one. For example, an
    /// introducer with a fast clock may have stamped an old address later than the start of this incarnation.
    ///
    /// This runs infrequently, so that two nodes with the same ID do not flood the cluster by overwriting
    /// each other's contact.
    pub(in crate::core) fn refresh_local_contact(
        &mut self,
        node: &mut LocalNode,
        env: Env<'_>,
    ) -> Option<MembershipChange> {
        let local_id = node.meta.node;
        // A removed node has no reason to announce its address.
        let stored = node.meta.membership.contact(local_id).filter(|_| node.is_member())?;
        // If the stored contact is not this incarnation's, the others have not learned of this incarnation.
        // That can happen after a restore, when the clock may have gone back too.
        if *stored == self.local_contact {
            return None;
        }
        let (Some(now), Some(min_stamp)) = (env.clock.tick(env.now.wall_ms), stored.stamp.next()) else {
            return None;
        };
        let previous = node.meta.membership.clone();
        self.local_contact.stamp = now.max(min_stamp);
        let contact = self.local_contact.clone();
        match node.meta.membership.set_contact(local_id, contact) {
            Ok(_) => Some(MembershipChange { previous }),
            Err(error) => {
                tracing::warn!(%error, "this node's addresses could not be made known");
                None
            }
        }
    }

    /// Handles a member's new address or new incarnation.
    pub(super) fn handle_contact_change(
        &mut self,
        peer: NodeId,
        previous: Option<&Contact>,
        node: &mut LocalNode,
        env: Env<'_>,
    ) {
        let current = node.meta.membership.contact(peer);
        if previous == current {
            return;
        }
        let address = |contact: Option<&Contact>| contact.map(|contact| contact.gossip.clone());
        let has_moved = address(previous) != address(current);
        // In a large cluster, members learn of a restart by heartbeat, so that they do not all dial at once.
        let is_large = self.is_large_cluster();
        if has_moved || !is_large {
            self.add_peer(peer, node, env);
        }
        if !is_large || (has_moved && self.should_contact_now(node)) {
            self.liveness.announce_to(env.now, peer);
            self.table.entry(peer).or_default().membership_sent = false;
            self.ensure_membership_sent(peer, node);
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

pub(super) fn set_peer_address(peer: NodeId, node: &mut LocalNode) {
    if let Some(contact) = node.meta.membership.contact(peer) {
        node.emit(Action::SetAddress { peer, address: contact.gossip.clone() });
    }
}
