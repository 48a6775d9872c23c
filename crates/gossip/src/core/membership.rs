//! Merges and gossips the membership, and reacts to heartbeats, connections, peer restarts and goodbyes.
//!
//! A member's *contact* is its addresses, stamped with the start of its incarnation. In a large cluster, a
//! node sends only membership changes and contacts only a random sample of its peers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{Hlc, NodeId, WriterId};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::joining::ALTERNATE_ADDRESSES_MAX;
use super::{Action, Core, Env, PeerState};
use crate::liveness::LivenessState;
use crate::membership::{Contact, IDS_MAX, Membership, MembershipVersion, Removal};
use crate::rules::Rule;
use crate::wire::Frame;

/// The longest random delay before the first session with a member that has come up. It keeps all members
/// from connecting at the same moment.
const FIRST_SESSION_JITTER: Duration = Duration::from_millis(50);

/// The number of peers that a node notifies in a large cluster. It is also the average number of members that
/// contact a peer that has come up.
const LARGE_CLUSTER_FANOUT: usize = 8;

impl Core {
    /// Registers the members with the failure detector and the transport, and announces this node's contact.
    pub(super) fn init_membership(&mut self, env: Env<'_>) {
        let (local_id, contact) = (self.meta.node, self.local_contact.clone());
        let others: Vec<NodeId> = self.other_members().collect();
        for peer in &others {
            self.peers.entry(*peer).or_default();
        }
        // A large cluster announces the contact only if its addresses have changed. A removed node never
        // does.
        let is_unchanged =
            self.meta.membership.contact(local_id).is_some_and(|stored| stored.has_same_addresses(&contact));
        if self.is_member() && !(self.is_large_cluster() && is_unchanged) {
            match self.meta.membership.set_contact(local_id, contact) {
                Ok(change) if change.any() => {
                    self.gc.membership_version = self.version_of(&self.meta.membership);
                    self.persist();
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "this node's addresses could not be made known"),
            }
        }
        for peer in &others {
            self.add_peer(*peer, env);
        }
        for peer in self.sample_peers(&others) {
            self.ensure_membership_sent(peer);
        }
    }

    /// Returns all of `peers`, or a random sample in a large cluster, where the recipients relay the message.
    fn sample_peers(&mut self, peers: &[NodeId]) -> Vec<NodeId> {
        if self.is_large_cluster() {
            peers.sample(&mut self.rng, LARGE_CLUSTER_FANOUT).copied().collect()
        } else {
            peers.to_vec()
        }
    }

    /// Returns whether to contact a peer that has come up. In a large cluster only a random few members do.
    fn should_contact_now(&mut self) -> bool {
        let members = self.peers.len();
        !self.is_large_cluster() || self.rng.random_range(0..members) < LARGE_CLUSTER_FANOUT
    }

    /// Periodically contacts the members that are down, because they may know only an old address of this
    /// node. Also ends attempts at alternate addresses that have expired.
    pub(super) fn poll_down_members(&mut self, env: Env<'_>) {
        if env.now.mono < self.retry_down_deadline {
            return;
        }
        self.retry_down_deadline = env.now.mono + super::RETRY_DOWN_INTERVAL;
        self.refresh_local_contact(env);
        let down = |id: &NodeId| self.liveness.state(*id) == LivenessState::Down;
        let down: Vec<NodeId> = self.other_members().filter(down).collect();
        let has_expired = |since: &Duration| env.now.mono >= *since + super::RETRY_DOWN_INTERVAL;
        let expired = self.alternate_address_attempts.iter().filter(|(_, since)| has_expired(since));
        for peer in expired.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.alternate_address_attempts.remove(&peer);
            self.set_peer_address(peer);
            if self.meta.membership.removal(peer).is_none() && self.meta.membership.may_be_removed(peer) {
                self.actions.push_back(Action::Disconnect { peer, permanent: true });
            }
        }
        // Use a sample, because most members appear down in a large cluster that has just started.
        for peer in self.sample_peers(&down) {
            self.send_membership_or_version(peer);
        }
    }

    /// Announces this node's contact again if the membership contains a different one. For example, an
    /// introducer with a fast clock may have stamped an old address later than the start of this incarnation.
    ///
    /// This runs infrequently, so that two nodes with the same ID do not flood the cluster by overwriting
    /// each other's contact.
    fn refresh_local_contact(&mut self, env: Env<'_>) {
        let local_id = self.meta.node;
        // A removed node has no reason to announce its address.
        let Some(stored) = self.meta.membership.contact(local_id).filter(|_| self.is_member()) else {
            return;
        };
        // If the stored contact is not this incarnation's, the others have not learned of this incarnation.
        // That can happen after a restore, when the clock may have gone back too.
        if *stored == self.local_contact {
            return;
        }
        let (Some(now), Some(min_stamp)) = (env.clock.tick(env.now.wall_ms), stored.stamp.next()) else {
            return;
        };
        let previous = self.meta.membership.clone();
        self.local_contact.stamp = now.max(min_stamp);
        let contact = self.local_contact.clone();
        match self.meta.membership.set_contact(local_id, contact) {
            Ok(_) => self.handle_membership_change(&previous, env),
            Err(error) => tracing::warn!(%error, "this node's addresses could not be made known"),
        }
    }

    fn set_peer_address(&mut self, peer: NodeId) {
        if let Some(contact) = self.meta.membership.contact(peer) {
            self.actions.push_back(Action::SetAddress { peer, address: contact.gossip.clone() });
        }
    }

    fn add_peer(&mut self, peer: NodeId, env: Env<'_>) {
        self.set_peer_address(peer);
        self.liveness.add_member(env.now, peer);
    }

    fn remove_peer(&mut self, peer: NodeId, env: Env<'_>) {
        self.end_session_with(peer, env);
        self.liveness.remove_member(env.now, peer);
        self.repair.remove_peer(peer);
        self.peers.remove(&peer);
        self.trim_skews();
        self.reset_sent_seq(peer);
        self.meta.last_identical_ms.remove(&peer);
        self.actions.push_back(Action::Disconnect { peer, permanent: true });
    }

    /// Sends the membership to `peer` once per connection, because memberships must be exchanged before data.
    pub(super) fn ensure_membership_sent(&mut self, peer: NodeId) {
        let peer_state = self.peers.entry(peer).or_default();
        if !peer_state.membership_sent {
            peer_state.membership_sent = true;
            self.send_membership_or_version(peer);
        }
    }

    /// Sends the membership to `peer`. In a large cluster, sends only this node's contact, which the peer
    /// needs to respond, and the membership's version. A peer with another version responds with its
    /// membership.
    pub(super) fn send_membership_or_version(&mut self, peer: NodeId) {
        if self.is_large_cluster() {
            let local = self.meta.membership.subset(&[self.meta.node].into());
            self.send(peer, Frame::MembershipUpdate(Box::new(local)));
            let (members, contacts) = (self.gc.membership_version, self.contacts_version());
            self.send(peer, Frame::MembershipVersions { members, contacts });
        } else {
            self.send_membership(peer);
        }
    }

    pub(super) fn contacts_version(&self) -> MembershipVersion {
        *self.contacts_version.get_or_init(|| self.meta.membership.contacts_version())
    }

    pub(super) fn send_membership(&mut self, peer: NodeId) {
        let membership = Box::new(self.meta.membership.clone());
        self.send(peer, Frame::Membership(membership));
    }

    pub(super) fn handle_membership(&mut self, from: NodeId, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.check_leave_acknowledged(membership);
        // Respond if the sender's membership is outdated, or if the sender is no longer a member. A removed
        // node must learn of its removal, and a node that has left waits for an acknowledgement.
        let local = &self.meta.membership;
        // A peer without membership GC retains IDs that were collected here, so inequality does not imply
        // that it is outdated.
        let is_peer_outdated = if local.gc_cutoff() > Hlc::ZERO {
            membership.preview_merge(local).any()
        } else {
            local != membership
        };
        if is_peer_outdated && local.contains(from) {
            self.send_membership(from);
        } else if local.may_be_removed(from) {
            let notice = Box::new(local.for_removed_node(from, membership));
            self.send(from, Frame::Membership(notice));
        }
    }

    /// Merges a peer's membership into the local one, and returns whether anything changed. Changes are
    /// persisted before they take effect or are gossiped.
    pub(super) fn merge_membership(&mut self, membership: &Membership, env: Env<'_>) -> bool {
        if !self.meta.membership.preview_merge(membership).any() {
            return false;
        }
        let previous = self.meta.membership.clone();
        if !self.config.rules.is_enabled(Rule::MembershipVersionIsHash)
            && change_count(membership) <= change_count(&previous)
        {
            return false;
        }
        match self.meta.membership.merge_as(self.meta.node, membership) {
            Ok(change) if change.any() => {
                self.remove_late_additions(&previous, env);
                self.handle_membership_change(&previous, env);
            }
            Ok(_) => return false,
            Err(error) => {
                tracing::warn!(%error, "failed to merge a peer's membership");
                return false;
            }
        }
        true
    }

    /// Returns the version under which publications are compared. It covers both the members and their
    /// incarnations.
    pub(super) fn version_of(&self, membership: &Membership) -> MembershipVersion {
        if !self.config.rules.is_enabled(Rule::MembershipVersionIsHash) {
            // Without the rule, the version is just the number of changes.
            let mut count = [0; 16];
            count
                .iter_mut()
                .zip(change_count(membership).to_le_bytes())
                .for_each(|(target, byte)| *target = byte);
            return MembershipVersion(count);
        }
        if self.config.rules.is_enabled(Rule::RestartIsReconfiguration) {
            membership.incarnations_version()
        } else {
            membership.version()
        }
    }

    /// Persists, applies and gossips a change of the membership.
    pub(super) fn handle_membership_change(&mut self, previous: &Membership, env: Env<'_>) {
        let local_id = self.meta.node;
        self.live_peers.take();
        self.contacts_version.take();
        self.display_names.take();
        self.meta.promises.release(&self.meta.membership);
        if previous.len() <= 1 {
            self.repair.restart_progress(env.now.mono);
        }
        // A sole member that has lost records is behind as soon as it learns of another member.
        if self.config.rules.is_enabled(Rule::BehindOwnWatermark) && previous.len() == 1 {
            self.check_behind();
        }
        let version = self.version_of(&self.meta.membership);
        if self.gc.membership_version != version {
            self.handle_new_incarnations(previous, env);
            self.invalidate_evidence(previous, env);
            self.handle_removals(previous);
            self.handle_reconfiguration(version, env);
        }
        let was_removed = previous.contains(local_id) && !self.is_member();
        // Persist `quarantine_pending` together with the removal, so that an interrupted scan resumes at the
        // next start. A node that learns of its own leave was restored from an earlier backup, and has not
        // handed over the writes that it accepted since the restore.
        if was_removed && !self.is_announcing_leave() {
            self.cancel_leave();
            self.meta.quarantine_pending = true;
            if self.has_left() {
                self.mark_restored();
            }
        }
        self.persist();
        self.reset_session_interval(env);
        for peer in previous.members().filter(|id| *id != local_id) {
            if !self.meta.membership.contains(peer) {
                tracing::info!(member = %previous.display_name(peer), "removed from the roster");
                self.remove_peer(peer, env);
            }
        }
        for peer in &self.other_members().collect::<Vec<_>>() {
            self.peers.entry(*peer).or_default();
            if !previous.contains(*peer) {
                tracing::info!(member = %self.meta.membership.display_name(*peer), "added to the roster");
                self.add_peer(*peer, env);
            } else {
                self.handle_contact_change(*peer, previous.contact(*peer), env);
            }
        }
        if self.is_large_cluster() {
            self.queue_membership_update(previous, env);
        } else {
            self.live_peers().iter().for_each(|peer| self.send_membership(*peer));
        }
        if was_removed {
            if !self.is_announcing_leave() {
                tracing::error!(
                    "this node was removed from the cluster; it no longer serves requests, but keeps its data"
                );
            }
            self.end_all_sessions(env);
            self.resume_unreplicated_scan();
        } else if self.is_member() && self.is_leaving() && !previous.is_leaving(local_id) {
            self.start_leave(env);
        }
    }

    /// Handles a member's new address or new incarnation.
    fn handle_contact_change(&mut self, peer: NodeId, previous: Option<&Contact>, env: Env<'_>) {
        let current = self.meta.membership.contact(peer);
        if previous == current {
            return;
        }
        let address = |contact: Option<&Contact>| contact.map(|contact| contact.gossip.clone());
        let has_moved = address(previous) != address(current);
        // In a large cluster, members learn of a restart by heartbeat, so that they do not all dial at once.
        let is_large = self.is_large_cluster();
        if has_moved || !is_large {
            self.add_peer(peer, env);
        }
        if !is_large || (has_moved && self.should_contact_now()) {
            self.liveness.announce_to(env.now, peer);
            self.peers.entry(peer).or_default().membership_sent = false;
            self.ensure_membership_sent(peer);
        }
    }

    pub(super) fn handle_heartbeat(&mut self, bytes: &Bytes, env: Env<'_>) {
        if let Err(error) = self.liveness.handle_packet(env.now, bytes) {
            tracing::debug!(%error, "rejected a heartbeat");
        }
    }

    /// Runs the failure detector's due timers and processes its output.
    pub(super) fn poll_liveness(&mut self, env: Env<'_>) {
        if self.liveness.next_deadline().is_some_and(|deadline| deadline <= env.now.mono) {
            self.liveness.poll_timers(env.now);
        }
        self.drain_liveness(env);
    }

    pub(super) fn drain_liveness(&mut self, env: Env<'_>) {
        let output = self.liveness.take_output();
        if !output.changes.is_empty() {
            self.live_peers.take();
        }
        for (to, bytes) in output.packets {
            if let Some(contact) = self.meta.membership.contact(to) {
                let address = contact.gossip.clone();
                self.actions.push_back(Action::SendHeartbeat { to, address, bytes: bytes.into() });
            }
        }
        for peer in output.goodbyes {
            self.record_goodbye(peer);
        }
        for (peer, state) in output.changes {
            self.handle_liveness_change(peer, state, env);
        }
    }

    fn handle_liveness_change(&mut self, peer: NodeId, state: LivenessState, env: Env<'_>) {
        self.status_dirty = true;
        self.recompute_gc_on_liveness_change();
        let peer_state = self.peers.entry(peer).or_default();
        let was_up = std::mem::replace(&mut peer_state.up, state != LivenessState::Down);
        let was_suspected = std::mem::replace(&mut peer_state.suspected, state == LivenessState::Suspect);
        if was_up == (state == LivenessState::Down) {
            self.reset_session_interval(env);
        }
        let membership = &self.meta.membership;
        match state {
            LivenessState::Alive if !was_up => {
                tracing::info!(member = %membership.display_name(peer), "up");
                let peer_state = self.peers.entry(peer).or_default();
                (peer_state.needs_first_session, peer_state.goodbye_received) = (true, false);
                if self.should_contact_now() {
                    self.ensure_membership_sent(peer);
                    let jitter = FIRST_SESSION_JITTER.mul_f64(self.rng.random_range(0.0..1.0));
                    self.repair.schedule(peer, env.now.mono + jitter);
                }
            }
            LivenessState::Down if was_up => {
                let peer_state = self.peers.entry(peer).or_default();
                // The peer may come back with a different version.
                (peer_state.membership_sent, peer_state.supports_gc) = (false, false);
                let member = membership.display_name(peer);
                match (peer_state.goodbye_received, was_suspected) {
                    (true, _) => {}
                    (false, true) => tracing::warn!(%member, "down"),
                    // The peer may have sent its goodbye to other members first.
                    (false, false) => tracing::info!(%member, "down, as others say"),
                }
                if !peer_state.goodbye_received {
                    // Only the heartbeats may be blocked. A new connection will show whether the peer is
                    // alive.
                    self.retry_down_deadline = env.now.mono;
                }
                // Heartbeats get lost on a link that a repair saturates, and a node that is busy storing data
                // responds late. A repair therefore ends only by its own timeouts or when its connection
                // closes.
                if !peer_state.goodbye_received && self.repair.is_repairing_with(peer) {
                    return;
                }
                // After a goodbye, keep the connection open. The goodbye datagram may have overtaken the
                // peer's last writes, whereas the goodbye frame follows them.
                let disconnect =
                    (!peer_state.goodbye_received).then_some(Action::Disconnect { peer, permanent: false });
                self.end_session_with(peer, env);
                self.repair.cancel_request(peer);
                self.actions.extend(disconnect);
            }
            LivenessState::Suspect => tracing::debug!(member = %membership.display_name(peer), "suspected"),
            _ => {}
        }
    }

    pub(super) fn handle_connected(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        address: Option<String>,
        env: Env<'_>,
    ) {
        if self.config.rules.is_enabled(Rule::ConnectionImpliesAlive) {
            self.liveness.handle_connected(env.now, peer, address.is_none());
        }
        if !self.are_both_members(peer) {
            // A member that was removed while it was down must learn of it, or it would keep serving alone.
            if let Some(address) = address.filter(|_| self.should_notify_of_removal(peer, env)) {
                self.actions.push_back(Action::SetAddress { peer, address });
                self.send_membership(peer);
            }
            return;
        }
        let peer_state = self.peers.entry(peer).or_default();
        if let Some(address) = address.filter(|_| peer_state.previous_incarnation == Some(incarnation)) {
            // Either this connection from the previous incarnation was processed late, or two nodes share an
            // ID and the newer one has stopped. Dialing the address shows which.
            return self.try_alternate_address(peer, &address, env);
        }
        // An incarnation that accepts an outbound connection is certainly alive. If it is recorded as the
        // previous one, the connections of the two incarnations were processed out of order.
        if peer_state.incarnation != Some(incarnation) {
            self.handle_peer_incarnation(peer, incarnation, env);
        }
        if self.liveness.state(peer) == LivenessState::Down {
            // Sending opens an outbound connection, which shows whether the peer is reachable from here.
            self.ensure_membership_sent(peer);
        }
    }

    /// Returns whether to tell a connecting non-member that it was removed. Once removed members have been
    /// collected, any unknown ID may be one of them, so only a limited number of unknown IDs are notified at
    /// a time.
    fn should_notify_of_removal(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let is_removed = self.meta.membership.removal(peer).is_some();
        let may_be_removed = self.meta.membership.may_be_removed(peer)
            && self.alternate_address_attempts.len() < ALTERNATE_ADDRESSES_MAX;
        if may_be_removed && !is_removed {
            self.alternate_address_attempts.insert(peer, env.now.mono);
        }
        is_removed || may_be_removed
    }

    pub(super) fn handle_disconnected(&mut self, peer: NodeId, dialed: bool, env: Env<'_>) {
        if let Some(peer_state) = self.peers.get_mut(&peer) {
            peer_state.membership_sent = false;
        }
        self.reset_sent_seq(peer);
        self.liveness.handle_disconnected(env.now, peer, dialed);
        self.reset_session_interval(env);
        self.end_session_with(peer, env);
    }

    /// Resets the state of a peer that has started a new incarnation, because its data may have changed
    /// arbitrarily. Frames from its previous incarnation are dropped from now on.
    pub(super) fn handle_peer_incarnation(&mut self, peer: NodeId, incarnation: WriterId, env: Env<'_>) {
        self.end_session_with(peer, env);
        self.reset_sent_seq(peer);
        self.record_incarnation(peer, env.now.mono);
        self.repair.reset_backoff(peer);
        let peer_state = self.peers.entry(peer).or_default();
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
            self.warn_of_skew(peer, *ahead_ms);
        }
        self.ensure_membership_sent(peer);
        self.reset_session_interval(env);
        // In a large cluster, most connections are the first contact between two members and not a restart.
        if previous_incarnation.is_some() || self.should_contact_now() {
            self.repair.schedule(peer, env.now.mono);
        }
    }

    pub(super) fn handle_goodbye(&mut self, from: NodeId, env: Env<'_>) {
        self.record_goodbye(from);
        self.liveness.declare_down(env.now, from);
        self.end_session_with(from, env);
        self.actions.push_back(Action::Disconnect { peer: from, permanent: false });
    }

    /// Records a goodbye. It arrives both as a datagram and as a frame, and only the first is logged.
    fn record_goodbye(&mut self, from: NodeId) {
        let peer_state = self.peers.entry(from).or_default();
        if !std::mem::replace(&mut peer_state.goodbye_received, true) {
            tracing::info!(member = %self.meta.membership.display_name(from), "said goodbye");
        }
    }

    pub(super) fn send_goodbye(&mut self, env: Env<'_>) {
        for peer in self.live_peers().iter() {
            self.send(*peer, Frame::Goodbye);
        }
        self.liveness.send_goodbye(env.now);
        self.drain_liveness(env);
    }
}

/// Returns the total number of additions and removals.
fn change_count(membership: &Membership) -> u64 {
    (membership.id_count() + membership.removed().count()) as u64
}

// Incremental membership gossip for large clusters. Changes are batched briefly, so that a thousand members
// that start together do not send a full membership for each change.
//
// Any update may be lost. Each session compares membership versions, and exchanges the full memberships if
// they differ.

/// The longest time for which contact changes are batched before they are merged and forwarded.
const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// The time after a membership change during which a version mismatch does not trigger a full exchange,
/// because updates are probably still in flight.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Batched membership updates.
#[derive(Debug, Default)]
pub(super) struct MembershipUpdates {
    /// Updates that were received but not merged yet.
    received: Membership,
    /// The members whose changes have not been forwarded yet.
    changed_ids: BTreeSet<NodeId>,
    flush_at: Option<Duration>,
    changed_at: Option<Duration>,
}

impl Core {
    /// Handles an incremental update from a peer. Additions and removals are merged immediately, while
    /// contact changes are batched.
    pub(super) fn handle_membership_update(&mut self, update: &Membership, env: Env<'_>) {
        // Strip any GC cutoff, which would make the merge drop all members that the update omits. A peer
        // without membership GC may send one.
        let partial = (update.gc_cutoff() > Hlc::ZERO)
            .then(|| update.subset(&update.changed_ids(&Membership::default())));
        let update = partial.as_ref().unwrap_or(update);
        let missing = self.meta.membership.preview_merge(update);
        if !missing.any() {
            return;
        }
        if let Err(error) = self.membership_updates.received.merge(update) {
            tracing::warn!(%error, "failed to merge a peer's membership update");
            return;
        }
        let delay = if missing.members { Duration::ZERO } else { UPDATE_BATCH_DELAY };
        self.schedule_membership_update(delay, env);
        if missing.members {
            self.poll_membership_updates(env);
        }
    }

    /// Queues the changes since `previous` to be sent to a few peers, which forward them in turn.
    fn queue_membership_update(&mut self, previous: &Membership, env: Env<'_>) {
        self.membership_updates.changed_ids.extend(self.meta.membership.changed_ids(previous));
        self.membership_updates.changed_at = Some(env.now.mono);
        let members_changed = previous.preview_merge(&self.meta.membership).members;
        self.schedule_membership_update(
            if members_changed { Duration::ZERO } else { UPDATE_BATCH_DELAY },
            env,
        );
    }

    fn schedule_membership_update(&mut self, delay: Duration, env: Env<'_>) {
        // The jitter keeps members that learn of the same change from forwarding it simultaneously.
        let deadline = env.now.mono + delay.mul_f64(self.rng.random_range(0.5..1.0));
        self.membership_updates.flush_at =
            Some(self.membership_updates.flush_at.map_or(deadline, |flush_at| flush_at.min(deadline)));
    }

    pub(super) fn membership_update_deadline(&self) -> Option<Duration> {
        self.membership_updates.flush_at
    }

    /// Merges the batched updates and forwards the changes, if the batch is due.
    pub(super) fn poll_membership_updates(&mut self, env: Env<'_>) {
        if self.membership_updates.flush_at.is_none_or(|flush_at| flush_at > env.now.mono) {
            return;
        }
        let received = std::mem::take(&mut self.membership_updates.received);
        if received.id_count() > 0 {
            self.merge_membership(&received, env);
            self.check_leave_acknowledged(&received);
        }
        self.membership_updates.flush_at = None;
        let changed_ids = std::mem::take(&mut self.membership_updates.changed_ids);
        let update = self.meta.membership.subset(&changed_ids);
        if update.id_count() == 0 {
            return;
        }
        let live = self.live_peers();
        for peer in self.sample_peers(&live) {
            self.send(peer, Frame::MembershipUpdate(Box::new(update.clone())));
        }
    }

    /// Returns whether the membership has been unchanged for `SETTLE_DELAY`.
    fn is_membership_settled(&self, env: Env<'_>) -> bool {
        self.membership_updates.changed_at.is_none_or(|changed_at| env.now.mono >= changed_at + SETTLE_DELAY)
    }

    /// Sends the full membership to a peer whose version differs. The peer responds with its own membership
    /// if it knows more.
    pub(super) fn handle_membership_version(
        &mut self,
        from: NodeId,
        (members, contacts): (MembershipVersion, MembershipVersion),
        env: Env<'_>,
    ) {
        let is_same = (members, contacts) == (self.gc.membership_version, self.contacts_version());
        // Do not delay if either node is a non-member, because then no other frames are exchanged.
        if !is_same && (self.is_membership_settled(env) || !self.are_both_members(from)) {
            self.send_membership(from);
        }
    }
}

// Queries on the membership, and garbage collection of removed members.

/// The time after a start within which this node expects to hear from every live member.
const INITIAL_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster is large if a node has more peers than this.
const LARGE_CLUSTER_THRESHOLD: usize = 64;

impl Core {
    pub(super) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let local_id = self.meta.node;
        self.meta.membership.members().filter(move |id| *id != local_id)
    }

    /// Returns the peers that are not down, in ascending order. The list is cached until the membership or a
    /// peer's liveness changes.
    pub(super) fn live_peers(&self) -> Arc<[NodeId]> {
        let collect_live =
            || self.other_members().filter(|id| self.liveness.state(*id) != LivenessState::Down).collect();
        Arc::clone(self.live_peers.get_or_init(collect_live))
    }

    /// Returns a member's liveness for decisions that cannot be undone. A member that has been silent since
    /// this node started is only `Suspect` until `INITIAL_CONTACT_TIMEOUT` has passed.
    pub(super) fn confirmed_liveness(&self, member: NodeId, env: Env<'_>) -> LivenessState {
        let is_conclusive = self.liveness.members().any(|(id, liveness)| {
            id == member && (liveness.epoch != 0 || env.now.mono >= liveness.since + INITIAL_CONTACT_TIMEOUT)
        });
        match self.liveness.state(member) {
            LivenessState::Down if !is_conclusive => LivenessState::Suspect,
            state => state,
        }
    }

    /// Returns whether the cluster is too large for expensive work with every peer.
    pub(super) fn is_large_cluster(&self) -> bool {
        self.peers.len() > LARGE_CLUSTER_THRESHOLD
    }

    pub(super) fn is_member(&self) -> bool {
        self.meta.membership.contains(self.meta.node)
    }

    pub(super) fn are_both_members(&self, peer: NodeId) -> bool {
        self.is_member() && self.meta.membership.contains(peer)
    }

    /// Garbage-collects removed members once there are many of them.
    ///
    /// The membership records removals so that a removed member cannot return. Every member knows all
    /// additions below the watermark, so a single cutoff can replace the records of all members that were
    /// added and removed by then (`Rule::CollectRemovedMembers`).
    pub(super) fn collect_removed_members(&mut self, env: Env<'_>) {
        let membership = &self.meta.membership;
        let is_up_to_date =
            self.can_repair() && self.meta.caught_up && self.meta.stability.unvalidated_limit.is_none();
        if membership.id_count() < self.config.membership_gc_threshold || !is_up_to_date {
            return;
        }
        // A peer without membership GC would retain the IDs, and its membership version would never match
        // again. A peer that is down could come back with such an older version.
        let supports_gc = |id| {
            let is_down = self.liveness.state(id) == LivenessState::Down;
            !is_down && self.peers.get(&id).is_some_and(|peer_state| peer_state.supports_gc)
        };
        let (cutoff, can_collect) = match self.config.rules.is_enabled(Rule::CollectRemovedMembers) {
            true => (self.meta.stability.watermark, self.other_members().all(supports_gc)),
            false => (self.meta.stability.published_at, true),
        };
        // A membership with very many members has little space left, so fewer removed IDs justify a
        // collection.
        let headroom = IDS_MAX.saturating_sub(membership.len()) / 2;
        let (count, cutoff) = membership.collectable(cutoff);
        if count < (self.config.membership_gc_threshold / 4).min(headroom).max(1) || !can_collect {
            return;
        }
        let previous = membership.clone();
        self.meta.membership.collect_removed(cutoff, self.meta.node);
        tracing::info!(ids = previous.id_count() - self.meta.membership.id_count(), %cutoff, "garbage-collected removed members");
        self.handle_membership_change(&previous, env);
    }

    pub(super) fn can_repair(&self) -> bool {
        self.is_member() && self.store_error.is_none() && !self.stopping
    }

    /// Returns whether this node may send and accept rumors. A node that is behind may not
    /// (`Rule::BehindNodeIgnoresRumors`).
    pub(super) fn can_spread_rumors(&self) -> bool {
        let is_up_to_date =
            self.meta.caught_up || !self.config.rules.is_enabled(Rule::BehindNodeIgnoresRumors);
        self.can_repair() && is_up_to_date && self.config.fanout > 0
    }

    /// Removes new members whose addition is at or below the watermark (`Rule::RemoveLateAdditions`).
    ///
    /// Such a member's writes may also be below the watermark, where no member can tell whether they were
    /// superseded. If this node itself admitted the member but has no record of it, this node's disk is a
    /// restored backup. It then marks itself as behind and removes no member.
    fn remove_late_additions(&mut self, previous: &Membership, env: Env<'_>) {
        if !self.config.rules.is_enabled(Rule::RemoveLateAdditions) {
            return;
        }
        let (local_id, watermark) = (self.meta.node, self.meta.stability.watermark);
        // If a node was added twice, the earlier addition wins. A known member can therefore become late too.
        let is_late = |id: &NodeId| {
            let was_late = previous.addition(*id).is_some_and(|add| add.at <= watermark);
            let is_late = self.meta.membership.addition(*id).is_some_and(|add| add.at <= watermark);
            *id != local_id && is_late && !was_late
        };
        let late_members: Vec<NodeId> = self.meta.membership.members().filter(is_late).collect();
        let is_admitted_locally =
            |id: &&NodeId| self.meta.membership.addition(**id).is_some_and(|add| add.introducer == local_id);
        if let Some(member) = late_members.iter().find(is_admitted_locally).copied() {
            tracing::error!(member = %self.meta.membership.display_name(member),
                "this node admitted the member but has no record of it, so its disk is older than its watermark, as \
                 after restoring a backup; it is behind until it completes a session with an up-to-date member");
            return self.mark_restored();
        }
        for member in late_members {
            let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(watermark);
            tracing::warn!(member = %self.meta.membership.display_name(member),
                "removing a member that was admitted by a node that was partitioned for too long; it must join again");
            if let Err(error) =
                self.meta.membership.remove(member, Removal { at: timestamp, removed_by: local_id })
            {
                tracing::warn!(%error, "failed to remove a member");
            }
        }
    }
}
