//! Who belongs and who answers: memberships merged and told on, heartbeats, incarnations, goodbyes.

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

/// A session with a member that has just come is begun within this time, so that not everyone begins at once.
const FIRST_SESSION_JITTER: Duration = Duration::from_millis(50);

/// So many members are told, or meet who has come, where there are too many to do it with each.
const LARGE_CLUSTER_FANOUT: usize = 8;

impl Core {
    /// The members are made known to the heartbeats and the transport, and hear where this node is now.
    pub(super) fn init_membership(&mut self, env: Env<'_>) {
        let (local_id, contact) = (self.meta.node, self.local_contact.clone());
        let others: Vec<NodeId> = self.other_members().collect();
        for peer in &others {
            self.peers.entry(*peer).or_default();
        }
        // Where many would have to hear it, only what is new is said; of one that is no member any more nothing.
        let is_unchanged = self
            .meta
            .membership
            .contact(local_id)
            .is_some_and(|is_unchanged| is_unchanged.has_same_addresses(&contact));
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

    /// All of them; in a large cluster a few, drawn at random, which tell others in turn.
    fn sample_peers(&mut self, peers: &[NodeId]) -> Vec<NodeId> {
        if self.is_large_cluster() {
            peers.sample(&mut self.rng, LARGE_CLUSTER_FANOUT).copied().collect()
        } else {
            peers.to_vec()
        }
    }

    /// Whether to meet a member at once that has come: someone does, in a large cluster.
    fn should_contact_now(&mut self) -> bool {
        let members = self.peers.len();
        !self.is_large_cluster() || self.rng.random_range(0..members) < LARGE_CLUSTER_FANOUT
    }

    /// Tries the members that are down, for ever: one of them may know this node by a former address.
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
        // In a large cluster that has just started most have not been heard of yet.
        for peer in self.sample_peers(&down) {
            self.send_membership_or_version(peer);
        }
    }

    /// Says again where this node is, where the membership says otherwise: an introducer whose clock is fast may have stamped a
    /// former address with a later time than this incarnation began at. Seldom, so that two nodes of one id do not go on and
    /// on about it.
    fn refresh_local_contact(&mut self, env: Env<'_>) {
        let local_id = self.meta.node;
        // Of one that is no member any more nobody wants to know where it is.
        let Some(stored) = self.meta.membership.contact(local_id).filter(|_| self.is_member()) else {
            return;
        };
        // An incarnation that did not stamp it itself is one that the others have not learned of: of a disk that was put back the
        // clock may have gone back, too.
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

    /// Tells a peer this node's membership, once a connection: memberships come before data.
    pub(super) fn ensure_membership_sent(&mut self, peer: NodeId) {
        let peer_state = self.peers.entry(peer).or_default();
        if !peer_state.membership_sent {
            peer_state.membership_sent = true;
            self.send_membership_or_version(peer);
        }
    }

    /// Tells a peer this node's membership; in a large cluster where this node is, or no answer could come, and the version:
    /// whoever has another one answers with that.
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
        // The sender lacks something that this node knows; or it was removed, and must learn it; or it has left, and wants
        // to hear that this is known.
        let local = &self.meta.membership;
        // One that knows nothing of forgetting keeps ids that are forgotten here, and lacks nothing for that.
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

    /// Joins a peer's membership into this node's; what is new is on disk before it is acted on, and is told on. Returns
    /// whether anything was.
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
                tracing::warn!(%error, "a peer's roster could not be merged");
                return false;
            }
        }
        true
    }

    /// The version of a membership and of the incarnations of its members, by which publications count.
    pub(super) fn version_of(&self, membership: &Membership) -> MembershipVersion {
        if !self.config.rules.is_enabled(Rule::MembershipVersionIsHash) {
            // As if it were enough to count the changes.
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

    /// Everything that follows from a membership that is another than before.
    pub(super) fn handle_membership_change(&mut self, previous: &Membership, env: Env<'_>) {
        let local_id = self.meta.node;
        self.live_peers.take();
        self.contacts_version.take();
        self.display_names.take();
        self.meta.promises.release(&self.meta.membership);
        if previous.len() <= 1 {
            self.repair.restart_progress(env.now.mono);
        }
        // Who was alone, and has lost records, is behind as soon as it hears of somebody.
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
        // With the removal, in one record: what is not searched now is at the next start. Who was put back to before it left, and
        // hears that it has, has handed over nothing of what it took since.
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
                    "this node was removed from the cluster; it serves nothing any more, its data is kept"
                );
            }
            self.end_all_sessions(env);
            self.resume_unreplicated_scan();
        } else if self.is_member() && self.is_leaving() && !previous.is_leaving(local_id) {
            self.start_leave(env);
        }
    }

    /// A member may be reached elsewhere, or has begun another incarnation.
    fn handle_contact_change(&mut self, peer: NodeId, previous: Option<&Contact>, env: Env<'_>) {
        let current = self.meta.membership.contact(peer);
        if previous == current {
            return;
        }
        let address = |contact: Option<&Contact>| contact.map(|contact| contact.gossip.clone());
        let has_moved = address(previous) != address(current);
        // In a large cluster not all dial at once whoever has begun an incarnation: that is heard of by heartbeats.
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
            tracing::debug!(refused = %error, "a heartbeat is refused");
        }
    }

    /// Timers of the heartbeats, then what came of them and of what was done since.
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
                // It may come back with another program.
                (peer_state.membership_sent, peer_state.supports_gc) = (false, false);
                let member = membership.display_name(peer);
                match (peer_state.goodbye_received, was_suspected) {
                    (true, _) => {}
                    (false, true) => tracing::warn!(%member, "down"),
                    // It may have said goodbye to others first.
                    (false, false) => tracing::info!(%member, "down, as others say"),
                }
                if !peer_state.goodbye_received {
                    // Perhaps heartbeats alone do not get through: a new connection shows it.
                    self.retry_down_deadline = env.now.mono;
                }
                // Heartbeats get lost on a link that a repair saturates, and a node that is busy storing answers them late. So a
                // repair ends by its own timeouts, or with its connection.
                if !peer_state.goodbye_received && self.repair.is_repairing_with(peer) {
                    return;
                }
                // A goodbye by datagram may have overtaken its last writes. The one on the connection comes after them.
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
            // A member that was removed while it was away must learn it, or it would serve on alone.
            if let Some(address) = address.filter(|_| self.should_notify_of_removal(peer, env)) {
                self.actions.push_back(Action::SetAddress { peer, address });
                self.send_membership(peer);
            }
            return;
        }
        let peer_state = self.peers.entry(peer).or_default();
        if let Some(address) = address.filter(|_| peer_state.previous_incarnation == Some(incarnation)) {
            // A connection of an earlier incarnation that was looked at late; or of two copies of a node the later one has ended.
            return self.try_alternate_address(peer, &address, env);
        }
        // What has just answered when this node dialed it does live: if that is the incarnation before, then it was the
        // connection of the other one that came late.
        if peer_state.incarnation != Some(incarnation) {
            self.handle_peer_incarnation(peer, incarnation, env);
        }
        if self.liveness.state(peer) == LivenessState::Down {
            // By a connection of its own this node finds out whether there is a way back.
            self.ensure_membership_sent(peer);
        }
    }

    /// Whether somebody who calls and is no member was removed, or may have been: by an id that is forgotten anybody may call, so that
    /// few of these are told at a time.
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

    /// The peer has begun another incarnation: frames of the earlier one count no more, and it may have lost or gained
    /// anything in between.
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
        // In a large cluster most connections are the first one of two members, and no incarnation has ended.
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

    /// It comes by datagram and on the connection: the first one is news.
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

/// How many times members were added and removed.
fn change_count(membership: &Membership) -> u64 {
    (membership.id_count() + membership.removed().count()) as u64
}

// What has changed in the membership of a large cluster, told on by itself: gathered for a moment, so that a thousand members
// that start together do not send each other a thousand whole memberships for each.
//
// Any of it may be lost. A session of two members compares the versions of their memberships and exchanges them whole where
// they differ.

/// What members say of themselves is gathered for so long before it is told on.
const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// So long after the last change whole memberships are not sent to those who have another one: what differs is on its way.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// What is to be told on.
#[derive(Debug, Default)]
pub(super) struct MembershipUpdates {
    /// Heard, and not in this node's membership yet.
    received: Membership,
    /// Of whom the others do not know all.
    changed_ids: BTreeSet<NodeId>,
    flush_at: Option<Duration>,
    changed_at: Option<Duration>,
}

impl Core {
    /// A peer tells what has changed. Who belongs is taken over at once; where somebody is reached can wait a moment.
    pub(super) fn handle_membership_update(&mut self, update: &Membership, env: Env<'_>) {
        // A part that says what is forgotten would remove all that it does not name. One that knows nothing of that may send it.
        let partial = (update.gc_cutoff() > Hlc::ZERO)
            .then(|| update.subset(&update.changed_ids(&Membership::default())));
        let update = partial.as_ref().unwrap_or(update);
        let missing = self.meta.membership.preview_merge(update);
        if !missing.any() {
            return;
        }
        if let Err(error) = self.membership_updates.received.merge(update) {
            tracing::warn!(%error, "what a peer tells of the roster could not be merged");
            return;
        }
        let delay = if missing.members { Duration::ZERO } else { UPDATE_BATCH_DELAY };
        self.schedule_membership_update(delay, env);
        if missing.members {
            self.poll_membership_updates(env);
        }
    }

    /// This node's membership is another than before: a few members are told what is new, and tell it on.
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
        // Jittered: where many hear of one thing they do not all tell it on at one time.
        let deadline = env.now.mono + delay.mul_f64(self.rng.random_range(0.5..1.0));
        self.membership_updates.flush_at =
            Some(self.membership_updates.flush_at.map_or(deadline, |flush_at| flush_at.min(deadline)));
    }

    pub(super) fn membership_update_deadline(&self) -> Option<Duration> {
        self.membership_updates.flush_at
    }

    /// Takes over what was heard, and tells on what is new.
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

    /// Whether the membership has been as it is for a while.
    fn is_membership_settled(&self, env: Env<'_>) -> bool {
        self.membership_updates.changed_at.is_none_or(|changed_at| env.now.mono >= changed_at + SETTLE_DELAY)
    }

    /// A peer says which membership it has: where that is another one it is told this one, and answers with what it knows
    /// beyond it.
    pub(super) fn handle_membership_version(
        &mut self,
        from: NodeId,
        (members, contacts): (MembershipVersion, MembershipVersion),
        env: Env<'_>,
    ) {
        let is_same = (members, contacts) == (self.gc.membership_version, self.contacts_version());
        // One that does not know this node as a member gets nothing else from it.
        if !is_same && (self.is_membership_settled(env) || !self.are_both_members(from)) {
            self.send_membership(from);
        }
    }
}

// What this node may do by what it is, and forgetting who was removed long ago.

/// A member that is up is heard of within this time after a start.
const INITIAL_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// More other members than that are a large cluster.
const LARGE_CLUSTER_THRESHOLD: usize = 64;

impl Core {
    pub(super) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let local_id = self.meta.node;
        self.meta.membership.members().filter(move |id| *id != local_id)
    }

    /// The other members that answer, ascending. Listed again only once somebody came or went.
    pub(super) fn live_peers(&self) -> Arc<[NodeId]> {
        let collect_live =
            || self.other_members().filter(|id| self.liveness.state(*id) != LivenessState::Down).collect();
        Arc::clone(self.live_peers.get_or_init(collect_live))
    }

    /// Whether a member answers, for what cannot be undone: one that has not been heard of since this node started
    /// is taken for down only after a while.
    pub(super) fn confirmed_liveness(&self, member: NodeId, env: Env<'_>) -> LivenessState {
        let is_conclusive = self.liveness.members().any(|(id, liveness)| {
            id == member && (liveness.epoch != 0 || env.now.mono >= liveness.since + INITIAL_CONTACT_TIMEOUT)
        });
        match self.liveness.state(member) {
            LivenessState::Down if !is_conclusive => LivenessState::Suspect,
            state => state,
        }
    }

    /// Whether there are so many members that none may do with each of them what costs much.
    pub(super) fn is_large_cluster(&self) -> bool {
        self.peers.len() > LARGE_CLUSTER_THRESHOLD
    }

    pub(super) fn is_member(&self) -> bool {
        self.meta.membership.contains(self.meta.node)
    }

    pub(super) fn are_both_members(&self, peer: NodeId) -> bool {
        self.is_member() && self.meta.membership.contains(peer)
    }

    /// A membership remembers who was removed, so that nobody comes back. Once there are many of them the watermark stands for all
    /// that were added and removed by then: every member knows the additions under it (H49).
    pub(super) fn collect_removed_members(&mut self, env: Env<'_>) {
        let membership = &self.meta.membership;
        let is_up_to_date =
            self.can_repair() && self.meta.caught_up && self.meta.stability.unvalidated_limit.is_none();
        if membership.id_count() < self.config.membership_gc_threshold || !is_up_to_date {
            return;
        }
        // Whoever cannot know what that means would keep them, and call its membership another one for ever. One that is down could
        // come back with a program of before.
        let supports_gc = |id| {
            let is_down = self.liveness.state(id) == LivenessState::Down;
            !is_down && self.peers.get(&id).is_some_and(|peer_state| peer_state.supports_gc)
        };
        let (cutoff, can_collect) = match self.config.rules.is_enabled(Rule::CollectRemovedMembers) {
            true => (self.meta.stability.watermark, self.other_members().all(supports_gc)),
            false => (self.meta.stability.published_at, true),
        };
        // Where there are very many members few removed ones are many.
        let headroom = IDS_MAX.saturating_sub(membership.len()) / 2;
        let (count, cutoff) = membership.collectable(cutoff);
        if count < (self.config.membership_gc_threshold / 4).min(headroom).max(1) || !can_collect {
            return;
        }
        let previous = membership.clone();
        self.meta.membership.collect_removed(cutoff, self.meta.node);
        tracing::info!(ids = previous.id_count() - self.meta.membership.id_count(), upto = %cutoff, "forgot who was removed long ago");
        self.handle_membership_change(&previous, env);
    }

    pub(super) fn can_repair(&self) -> bool {
        self.is_member() && self.store_error.is_none() && !self.stopping
    }

    /// A node that is behind neither takes, sends nor passes rumors (H27).
    pub(super) fn can_spread_rumors(&self) -> bool {
        let is_up_to_date =
            self.meta.caught_up || !self.config.rules.is_enabled(Rule::BehindNodeIgnoresRumors);
        self.can_repair() && is_up_to_date && self.config.fanout > 0
    }

    /// An add at or under this node's own watermark comes too late: what that member writes may lie under floors, and
    /// nobody could say what of it was replaced. It is removed at once (H32). Where this node let it in itself and does
    /// not remember, it is its own disk that is old: then it is behind, and removes nobody.
    fn remove_late_additions(&mut self, previous: &Membership, env: Env<'_>) {
        if !self.config.rules.is_enabled(Rule::RemoveLateAdditions) {
            return;
        }
        let (local_id, watermark) = (self.meta.node, self.meta.stability.watermark);
        // Of two adds of one node the earlier stands: it may be the other one that this node has not heard of.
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
                "this node let it in, and does not remember: its disk is older than its watermark, as after a restored \
                 backup. It is behind until a session with a member that is not has completed");
            return self.mark_restored();
        }
        for member in late_members {
            let timestamp = env.clock.tick(env.now.wall_ms).unwrap_or(watermark);
            tracing::warn!(member = %self.meta.membership.display_name(member),
                "was let in by a member that was cut off for too long; it is removed, and must join again");
            if let Err(error) =
                self.meta.membership.remove(member, Removal { at: timestamp, removed_by: local_id })
            {
                tracing::warn!(%error, "not removed");
            }
        }
    }
}
