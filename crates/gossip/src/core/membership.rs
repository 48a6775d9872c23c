//! Who belongs and who answers: memberships merged and told on, heartbeats, incarnations, goodbyes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{Hlc, NodeId, WriterId};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::joining::TRIED_MAX;
use super::{Action, Core, Env, Peer};
use crate::liveness::LivenessState;
use crate::membership::{Contact, IDS_MAX, Membership, MembershipVersion, Removal};
use crate::rules::Rule;
use crate::wire::Frame;

/// A session with a member that has just come is begun within this time, so that not everyone begins at once.
const WELCOME_JITTER: Duration = Duration::from_millis(50);

/// So many members are told, or meet who has come, where there are too many to do it with each.
const SOME: usize = 8;

impl Core {
    /// The members are made known to the heartbeats and the transport, and hear where this node is now.
    pub(super) fn begin_membership(&mut self, env: Env<'_>) {
        let (me, contact) = (self.meta.node, self.here.clone());
        let others: Vec<NodeId> = self.others().collect();
        for peer in &others {
            self.peers.entry(*peer).or_default();
        }
        // Where many would have to hear it, only what is new is said; of one that is no member any more nothing.
        let known = self.meta.membership.contact(me).is_some_and(|known| known.is_same_place(&contact));
        if self.is_member() && !(self.is_large() && known) {
            match self.meta.membership.set_contact(me, contact) {
                Ok(change) if change.any() => {
                    self.forgetting.version = self.version_of(&self.meta.membership);
                    self.persist();
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "this node's addresses could not be made known"),
            }
        }
        for peer in &others {
            self.meet(*peer, env);
        }
        for peer in self.some_of(&others) {
            self.introduce(peer);
        }
    }

    /// All of them; in a large cluster a few, drawn at random, which tell others in turn.
    fn some_of(&mut self, peers: &[NodeId]) -> Vec<NodeId> {
        if self.is_large() { peers.sample(&mut self.rng, SOME).copied().collect() } else { peers.to_vec() }
    }

    /// Whether to meet a member at once that has come: someone does, in a large cluster.
    fn is_chosen(&mut self) -> bool {
        let members = self.peers.len();
        !self.is_large() || self.rng.random_range(0..members) < SOME
    }

    /// Tries the members that are down, for ever: one of them may know this node by a former address.
    pub(super) fn retry_down(&mut self, env: Env<'_>) {
        if env.now.mono < self.retry_down_at {
            return;
        }
        self.retry_down_at = env.now.mono + super::RETRY_DOWN;
        self.put_contact_right(env);
        let down = |id: &NodeId| self.liveness.state(*id) == LivenessState::Down;
        let down: Vec<NodeId> = self.others().filter(down).collect();
        let over = |since: &Duration| env.now.mono >= *since + super::RETRY_DOWN;
        let tried = self.tried_elsewhere.iter().filter(|(_, since)| over(since));
        for peer in tried.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.tried_elsewhere.remove(&peer);
            self.reach_where_known(peer);
            if self.meta.membership.removal(peer).is_none() && self.meta.membership.may_be_removed(peer) {
                self.out.push_back(Action::Disconnect { peer, forget: true });
            }
        }
        // In a large cluster that has just started most have not been heard of yet.
        for peer in self.some_of(&down) {
            self.tell_or_name_membership(peer);
        }
    }

    /// Says again where this node is, where the membership says otherwise: an introducer whose clock is fast may have stamped a
    /// former address with a later time than this incarnation began at. Seldom, so that two nodes of one id do not go on and
    /// on about it.
    fn put_contact_right(&mut self, env: Env<'_>) {
        let me = self.meta.node;
        // Of one that is no member any more nobody wants to know where it is.
        let Some(known) = self.meta.membership.contact(me).filter(|_| self.is_member()) else { return };
        // An incarnation that did not stamp it itself is one that the others have not learned of: of a disk that was put back the
        // clock may have gone back, too.
        if *known == self.here {
            return;
        }
        let (Some(now), Some(above)) = (env.time.tick(env.now.wall_ms), known.stamp.next()) else { return };
        let before = self.meta.membership.clone();
        self.here.stamp = now.max(above);
        let contact = self.here.clone();
        match self.meta.membership.set_contact(me, contact) {
            Ok(_) => self.membership_changed(&before, env),
            Err(error) => tracing::warn!(%error, "this node's addresses could not be made known"),
        }
    }

    fn reach_where_known(&mut self, peer: NodeId) {
        if let Some(contact) = self.meta.membership.contact(peer) {
            self.out.push_back(Action::Contact { peer, address: contact.gossip.clone() });
        }
    }

    fn meet(&mut self, peer: NodeId, env: Env<'_>) {
        self.reach_where_known(peer);
        self.liveness.add_member(env.now, peer);
    }

    fn part(&mut self, peer: NodeId, env: Env<'_>) {
        self.end_sessions_with(peer, env);
        self.liveness.remove_member(env.now, peer);
        self.repair.forget(peer);
        self.peers.remove(&peer);
        self.trim_skews();
        self.forget_told(peer);
        self.meta.identical.remove(&peer);
        self.out.push_back(Action::Disconnect { peer, forget: true });
    }

    /// Tells a peer this node's membership, once a connection: memberships come before data.
    pub(super) fn introduce(&mut self, peer: NodeId) {
        let known = self.peers.entry(peer).or_default();
        if !known.introduced {
            known.introduced = true;
            self.tell_or_name_membership(peer);
        }
    }

    /// Tells a peer this node's membership; in a large cluster where this node is, or no answer could come, and the version:
    /// whoever has another one answers with that.
    pub(super) fn tell_or_name_membership(&mut self, peer: NodeId) {
        if self.is_large() {
            let own = self.meta.membership.of(&[self.meta.node].into());
            self.say(peer, Frame::MembershipNews(Box::new(own)));
            let (members, contacts) = (self.forgetting.version, self.contacts_version());
            self.say(peer, Frame::MembershipIs { members, contacts });
        } else {
            self.tell_membership(peer);
        }
    }

    pub(super) fn contacts_version(&self) -> MembershipVersion {
        *self.contacts.get_or_init(|| self.meta.membership.contacts_version())
    }

    pub(super) fn tell_membership(&mut self, peer: NodeId) {
        let membership = Box::new(self.meta.membership.clone());
        self.say(peer, Frame::Membership(membership));
    }

    pub(super) fn membership_came(&mut self, from: NodeId, membership: &Membership, env: Env<'_>) {
        self.merge_membership(membership, env);
        self.heard_of_leaving(membership);
        // The sender lacks something that this node knows; or it was removed, and must learn it; or it has left, and wants
        // to hear that this is known.
        let own = &self.meta.membership;
        // One that knows nothing of forgetting keeps ids that are forgotten here, and lacks nothing for that.
        let lacks =
            if own.forgotten() > Hlc::ZERO { membership.lacks_of(own).any() } else { own != membership };
        if lacks && own.contains(from) {
            self.tell_membership(from);
        } else if own.may_be_removed(from) {
            let told = Box::new(own.told_to(from, membership));
            self.say(from, Frame::Membership(told));
        }
    }

    /// Joins a peer's membership into this node's; what is new is on disk before it is acted on, and is told on. Returns
    /// whether anything was.
    pub(super) fn merge_membership(&mut self, membership: &Membership, env: Env<'_>) -> bool {
        if !self.meta.membership.lacks_of(membership).any() {
            return false;
        }
        let before = self.meta.membership.clone();
        if !self.config.rules.hold(Rule::H12) && changes(membership) <= changes(&before) {
            return false;
        }
        match self.meta.membership.merge_at(self.meta.node, membership) {
            Ok(change) if change.any() => {
                self.answer_late_adds(&before, env);
                self.membership_changed(&before, env);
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
        if !self.config.rules.hold(Rule::H12) {
            // As if it were enough to count the changes.
            let mut count = [0; 16];
            count.iter_mut().zip(changes(membership).to_le_bytes()).for_each(|(to, byte)| *to = byte);
            return MembershipVersion(count);
        }
        if self.config.rules.hold(Rule::H26) {
            membership.incarnations_version()
        } else {
            membership.version()
        }
    }

    /// Everything that follows from a membership that is another than before.
    pub(super) fn membership_changed(&mut self, before: &Membership, env: Env<'_>) {
        let me = self.meta.node;
        self.live.take();
        self.contacts.take();
        self.names.take();
        self.meta.promises.release(&self.meta.membership);
        if before.len() <= 1 {
            self.repair.restart_progress(env.now.mono);
        }
        // Who was alone, and has lost records, is behind as soon as it hears of somebody.
        if self.config.rules.hold(Rule::H30) && before.len() == 1 {
            self.test_behind();
        }
        let version = self.version_of(&self.meta.membership);
        if self.forgetting.version != version {
            self.incarnations_began(before, env);
            self.doubt(before, env);
            self.removals_heard(before);
            self.membership_adopted(version, env);
        }
        let removed = before.contains(me) && !self.is_member();
        // With the removal, in one record: what is not searched now is at the next start. Who was put back to before it left, and
        // hears that it has, has handed over nothing of what it took since.
        if removed && !self.is_telling() {
            self.stay();
            self.meta.unsearched = true;
            if self.has_left() {
                self.be_restored();
            }
        }
        self.persist();
        self.sessions_needed(env);
        for peer in before.members().filter(|id| *id != me) {
            if !self.meta.membership.contains(peer) {
                tracing::info!(member = %before.shown_name(peer), "removed from the roster");
                self.part(peer, env);
            }
        }
        for peer in &self.others().collect::<Vec<_>>() {
            self.peers.entry(*peer).or_default();
            if !before.contains(*peer) {
                tracing::info!(member = %self.meta.membership.shown_name(*peer), "added to the roster");
                self.meet(*peer, env);
            } else {
                self.contact_changed(*peer, before.contact(*peer), env);
            }
        }
        if self.is_large() {
            self.tell_news(before, env);
        } else {
            self.live().iter().for_each(|peer| self.tell_membership(*peer));
        }
        if removed {
            if !self.is_telling() {
                tracing::error!(
                    "this node was removed from the cluster; it serves nothing any more, its data is kept"
                );
            }
            self.end_all_sessions(env);
            self.begin_unreplicated();
        } else if self.is_member() && self.is_leaving() && !before.is_leaving(me) {
            self.leave_begins(env);
        }
    }

    /// A member may be reached elsewhere, or has begun another incarnation.
    fn contact_changed(&mut self, peer: NodeId, before: Option<&Contact>, env: Env<'_>) {
        let now = self.meta.membership.contact(peer);
        if before == now {
            return;
        }
        let address = |contact: Option<&Contact>| contact.map(|contact| contact.gossip.clone());
        let moved = address(before) != address(now);
        // In a large cluster not all dial at once whoever has begun an incarnation: that is heard of by heartbeats.
        let large = self.is_large();
        if moved || !large {
            self.meet(peer, env);
        }
        if !large || (moved && self.is_chosen()) {
            self.liveness.introduce(env.now, peer);
            self.peers.entry(peer).or_default().introduced = false;
            self.introduce(peer);
        }
    }

    pub(super) fn heartbeat(&mut self, bytes: &Bytes, env: Env<'_>) {
        if let Err(refused) = self.liveness.heartbeat(env.now, bytes) {
            tracing::debug!(%refused, "a heartbeat is refused");
        }
    }

    /// Timers of the heartbeats, then what came of them and of what was done since.
    pub(super) fn liveness_due(&mut self, env: Env<'_>) {
        if self.liveness.next_wake().is_some_and(|at| at <= env.now.mono) {
            self.liveness.wake(env.now);
        }
        self.liveness_drain(env);
    }

    pub(super) fn liveness_drain(&mut self, env: Env<'_>) {
        let output = self.liveness.drain();
        if !output.changes.is_empty() {
            self.live.take();
        }
        for (to, bytes) in output.packets {
            if let Some(contact) = self.meta.membership.contact(to) {
                let address = contact.gossip.clone();
                self.out.push_back(Action::SendHeartbeat { to, address, bytes: bytes.into() });
            }
        }
        for peer in output.goodbyes {
            self.goodbye_heard(peer);
        }
        for (peer, state) in output.changes {
            self.liveness_changed(peer, state, env);
        }
    }

    fn liveness_changed(&mut self, peer: NodeId, state: LivenessState, env: Env<'_>) {
        self.changed = true;
        self.reckon_anew();
        let known = self.peers.entry(peer).or_default();
        let was_up = std::mem::replace(&mut known.up, state != LivenessState::Down);
        let suspected = std::mem::replace(&mut known.suspected, state == LivenessState::Suspect);
        if was_up == (state == LivenessState::Down) {
            self.sessions_needed(env);
        }
        let membership = &self.meta.membership;
        match state {
            LivenessState::Alive if !was_up => {
                tracing::info!(member = %membership.shown_name(peer), "up");
                let known = self.peers.entry(peer).or_default();
                (known.returned, known.said_goodbye) = (true, false);
                if self.is_chosen() {
                    self.introduce(peer);
                    let jitter = WELCOME_JITTER.mul_f64(self.rng.random_range(0.0..1.0));
                    self.repair.schedule(peer, env.now.mono + jitter);
                }
            }
            LivenessState::Down if was_up => {
                let known = self.peers.entry(peer).or_default();
                // It may come back with another program.
                (known.introduced, known.forgets) = (false, false);
                let member = membership.shown_name(peer);
                match (known.said_goodbye, suspected) {
                    (true, _) => {}
                    (false, true) => tracing::warn!(%member, "down"),
                    // It may have said goodbye to others first.
                    (false, false) => tracing::info!(%member, "down, as others say"),
                }
                if !known.said_goodbye {
                    // Perhaps heartbeats alone do not get through: a new connection shows it.
                    self.retry_down_at = env.now.mono;
                }
                // Heartbeats get lost on a link that a repair saturates, and a node that is busy storing answers them late. So a
                // repair ends by its own timeouts, or with its connection.
                if !known.said_goodbye && self.repair.is_repairing_with(peer) {
                    return;
                }
                // A goodbye by datagram may have overtaken its last writes. The one on the connection comes after them.
                let disconnect = (!known.said_goodbye).then_some(Action::Disconnect { peer, forget: false });
                self.end_sessions_with(peer, env);
                self.repair.cancel_request(peer);
                self.out.extend(disconnect);
            }
            LivenessState::Suspect => tracing::debug!(member = %membership.shown_name(peer), "suspected"),
            _ => {}
        }
    }

    pub(super) fn connected(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        address: Option<String>,
        env: Env<'_>,
    ) {
        if self.config.rules.hold(Rule::H44) {
            self.liveness.connected(env.now, peer, address.is_none());
        }
        if !self.both_members(peer) {
            // A member that was removed while it was away must learn it, or it would serve on alone.
            if let Some(address) = address.filter(|_| self.is_to_learn_of_removal(peer, env)) {
                self.out.push_back(Action::Contact { peer, address });
                self.tell_membership(peer);
            }
            return;
        }
        let known = self.peers.entry(peer).or_default();
        if let Some(address) = address.filter(|_| known.left == Some(incarnation)) {
            // A connection of an earlier incarnation that was looked at late; or of two copies of a node the later one has ended.
            return self.try_at(peer, &address, env);
        }
        // What has just answered when this node dialed it does live: if that is the incarnation before, then it was the
        // connection of the other one that came late.
        if known.incarnation != Some(incarnation) {
            self.new_incarnation(peer, incarnation, env);
        }
        if self.liveness.state(peer) == LivenessState::Down {
            // By a connection of its own this node finds out whether there is a way back.
            self.introduce(peer);
        }
    }

    /// Whether somebody who calls and is no member was removed, or may have been: by an id that is forgotten anybody may call, so that
    /// few of these are told at a time.
    fn is_to_learn_of_removal(&mut self, peer: NodeId, env: Env<'_>) -> bool {
        let is_known = self.meta.membership.removal(peer).is_some();
        let may = self.meta.membership.may_be_removed(peer) && self.tried_elsewhere.len() < TRIED_MAX;
        if may && !is_known {
            self.tried_elsewhere.insert(peer, env.now.mono);
        }
        is_known || may
    }

    pub(super) fn disconnected(&mut self, peer: NodeId, dialed: bool, env: Env<'_>) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.introduced = false;
        }
        self.forget_told(peer);
        self.liveness.disconnected(env.now, peer, dialed);
        self.sessions_needed(env);
        self.end_sessions_with(peer, env);
    }

    /// The peer has begun another incarnation: frames of the earlier one count no more, and it may have lost or gained
    /// anything in between.
    pub(super) fn new_incarnation(&mut self, peer: NodeId, incarnation: WriterId, env: Env<'_>) {
        self.end_sessions_with(peer, env);
        self.forget_told(peer);
        self.heard_of_incarnation(peer, env.now.mono);
        self.repair.reset_backoff(peer);
        let known = self.peers.entry(peer).or_default();
        let left = known.incarnation;
        let (up, root) = (known.up, known.root);
        *known = Peer { incarnation: Some(incarnation), left, up, root, returned: true, ..Peer::default() };
        if let Some(ahead_ms) = self.skews_ms.get(&incarnation) {
            self.warn_of_skew(peer, *ahead_ms);
        }
        self.introduce(peer);
        self.sessions_needed(env);
        // In a large cluster most connections are the first one of two members, and no incarnation has ended.
        if left.is_some() || self.is_chosen() {
            self.repair.schedule(peer, env.now.mono);
        }
    }

    pub(super) fn goodbye_came(&mut self, from: NodeId, env: Env<'_>) {
        self.goodbye_heard(from);
        self.liveness.declare_down(env.now, from);
        self.end_sessions_with(from, env);
        self.out.push_back(Action::Disconnect { peer: from, forget: false });
    }

    /// It comes by datagram and on the connection: the first one is news.
    fn goodbye_heard(&mut self, from: NodeId) {
        let known = self.peers.entry(from).or_default();
        if !std::mem::replace(&mut known.said_goodbye, true) {
            tracing::info!(member = %self.meta.membership.shown_name(from), "said goodbye");
        }
    }

    pub(super) fn say_goodbye(&mut self, env: Env<'_>) {
        for peer in self.live().iter() {
            self.say(*peer, Frame::Goodbye);
        }
        self.liveness.goodbye(env.now);
        self.liveness_drain(env);
    }
}

/// How many times members were added and removed.
fn changes(membership: &Membership) -> u64 {
    (membership.ids() + membership.removed().count()) as u64
}

// What has changed in the membership of a large cluster, told on by itself: gathered for a moment, so that a thousand members
// that start together do not send each other a thousand whole memberships for each.
//
// Any of it may be lost. A session of two members compares the versions of their memberships and exchanges them whole where
// they differ.

/// What members say of themselves is gathered for so long before it is told on.
const GATHERED_FOR: Duration = Duration::from_millis(500);
/// So long after the last change whole memberships are not sent to those who have another one: what differs is on its way.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// What is to be told on.
#[derive(Debug, Default)]
pub(super) struct News {
    /// Heard, and not in this node's membership yet.
    heard: Membership,
    /// Of whom the others do not know all.
    of: BTreeSet<NodeId>,
    due: Option<Duration>,
    changed: Option<Duration>,
}

impl Core {
    /// A peer tells what has changed. Who belongs is taken over at once; where somebody is reached can wait a moment.
    pub(super) fn membership_news_came(&mut self, news: &Membership, env: Env<'_>) {
        // A part that says what is forgotten would remove all that it does not name. One that knows nothing of that may send it.
        let part = (news.forgotten() > Hlc::ZERO).then(|| news.of(&news.differing(&Membership::default())));
        let news = part.as_ref().unwrap_or(news);
        let lacks = self.meta.membership.lacks_of(news);
        if !lacks.any() {
            return;
        }
        if let Err(error) = self.news.heard.merge(news) {
            tracing::warn!(%error, "what a peer tells of the roster could not be merged");
            return;
        }
        let wait = if lacks.members { Duration::ZERO } else { GATHERED_FOR };
        self.tell_news_within(wait, env);
        if lacks.members {
            self.membership_news_due(env);
        }
    }

    /// This node's membership is another than before: a few members are told what is new, and tell it on.
    fn tell_news(&mut self, before: &Membership, env: Env<'_>) {
        self.news.of.extend(self.meta.membership.differing(before));
        self.news.changed = Some(env.now.mono);
        let members = before.lacks_of(&self.meta.membership).members;
        self.tell_news_within(if members { Duration::ZERO } else { GATHERED_FOR }, env);
    }

    fn tell_news_within(&mut self, wait: Duration, env: Env<'_>) {
        // Jittered: where many hear of one thing they do not all tell it on at one time.
        let at = env.now.mono + wait.mul_f64(self.rng.random_range(0.5..1.0));
        self.news.due = Some(self.news.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn news_wakes(&self) -> Option<Duration> {
        self.news.due
    }

    /// Takes over what was heard, and tells on what is new.
    pub(super) fn membership_news_due(&mut self, env: Env<'_>) {
        if self.news.due.is_none_or(|due| due > env.now.mono) {
            return;
        }
        let heard = std::mem::take(&mut self.news.heard);
        if heard.ids() > 0 {
            self.merge_membership(&heard, env);
            self.heard_of_leaving(&heard);
        }
        self.news.due = None;
        let of = std::mem::take(&mut self.news.of);
        let news = self.meta.membership.of(&of);
        if news.ids() == 0 {
            return;
        }
        let live = self.live();
        for peer in self.some_of(&live) {
            self.say(peer, Frame::MembershipNews(Box::new(news.clone())));
        }
    }

    /// Whether the membership has been as it is for a while.
    fn is_settled(&self, env: Env<'_>) -> bool {
        self.news.changed.is_none_or(|at| env.now.mono >= at + SETTLED_AFTER)
    }

    /// A peer says which membership it has: where that is another one it is told this one, and answers with what it knows
    /// beyond it.
    pub(super) fn membership_is(
        &mut self,
        from: NodeId,
        (members, contacts): (MembershipVersion, MembershipVersion),
        env: Env<'_>,
    ) {
        let same = (members, contacts) == (self.forgetting.version, self.contacts_version());
        // One that does not know this node as a member gets nothing else from it.
        if !same && (self.is_settled(env) || !self.both_members(from)) {
            self.tell_membership(from);
        }
    }
}

// What this node may do by what it is, and forgetting who was removed long ago.

/// A member that is up is heard of within this time after a start.
const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// More other members than that are a large cluster.
const LARGE: usize = 64;

impl Core {
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        let me = self.meta.node;
        self.meta.membership.members().filter(move |id| *id != me)
    }

    /// The other members that answer, ascending. Listed again only once somebody came or went.
    pub(super) fn live(&self) -> Arc<[NodeId]> {
        let list = || self.others().filter(|id| self.liveness.state(*id) != LivenessState::Down).collect();
        Arc::clone(self.live.get_or_init(list))
    }

    /// Whether a member answers, for what cannot be undone: one that has not been heard of since this node started
    /// is taken for down only after a while.
    pub(super) fn surely(&self, member: NodeId, env: Env<'_>) -> LivenessState {
        let heard_or_waited = self
            .liveness
            .members()
            .any(|(id, seen)| id == member && (seen.epoch != 0 || env.now.mono >= seen.since + HEARD_WITHIN));
        match self.liveness.state(member) {
            LivenessState::Down if !heard_or_waited => LivenessState::Suspect,
            state => state,
        }
    }

    /// Whether there are so many members that none may do with each of them what costs much.
    pub(super) fn is_large(&self) -> bool {
        self.peers.len() > LARGE
    }

    pub(super) fn is_member(&self) -> bool {
        self.meta.membership.contains(self.meta.node)
    }

    pub(super) fn both_members(&self, peer: NodeId) -> bool {
        self.is_member() && self.meta.membership.contains(peer)
    }

    /// A membership remembers who was removed, so that nobody comes back. Once there are many of them the watermark stands for all
    /// that were added and removed by then: every member knows the additions under it (H49).
    pub(super) fn forget_removed(&mut self, env: Env<'_>) {
        let membership = &self.meta.membership;
        let knows = self.may_repair() && self.meta.caught_up && self.meta.stability.unproven.is_none();
        if membership.ids() < self.config.ids_kept || !knows {
            return;
        }
        // Whoever cannot know what that means would keep them, and call its membership another one for ever. One that is down could
        // come back with a program of before.
        let forgets = |id| {
            let is_down = self.liveness.state(id) == LivenessState::Down;
            !is_down && self.peers.get(&id).is_some_and(|known| known.forgets)
        };
        let (upto, may) = match self.config.rules.hold(Rule::H49) {
            true => (self.meta.stability.watermark, self.others().all(forgets)),
            false => (self.meta.stability.published, true),
        };
        // Where there are very many members few removed ones are many.
        let room = IDS_MAX.saturating_sub(membership.len()) / 2;
        let (count, upto) = membership.forgettable(upto);
        if count < (self.config.ids_kept / 4).min(room).max(1) || !may {
            return;
        }
        let before = membership.clone();
        self.meta.membership.forget(upto, self.meta.node);
        tracing::info!(ids = before.ids() - self.meta.membership.ids(), %upto, "forgot who was removed long ago");
        self.membership_changed(&before, env);
    }

    pub(super) fn may_repair(&self) -> bool {
        self.is_member() && self.stopped.is_none() && !self.stopping
    }

    /// A node that is behind neither takes, sends nor passes rumors (H27).
    pub(super) fn may_spread(&self) -> bool {
        let knows = self.meta.caught_up || !self.config.rules.hold(Rule::H27);
        self.may_repair() && knows && self.config.fanout > 0
    }

    /// An add at or under this node's own watermark comes too late: what that member writes may lie under floors, and
    /// nobody could say what of it was replaced. It is removed at once (H32). Where this node let it in itself and does
    /// not remember, it is its own disk that is old: then it is behind, and removes nobody.
    fn answer_late_adds(&mut self, before: &Membership, env: Env<'_>) {
        if !self.config.rules.hold(Rule::H32) {
            return;
        }
        let (me, watermark) = (self.meta.node, self.meta.stability.watermark);
        // Of two adds of one node the earlier stands: it may be the other one that this node has not heard of.
        let is_late = |id: &NodeId| {
            let was_late = before.added(*id).is_some_and(|add| add.at <= watermark);
            let is_late = self.meta.membership.added(*id).is_some_and(|add| add.at <= watermark);
            *id != me && is_late && !was_late
        };
        let late: Vec<NodeId> = self.meta.membership.members().filter(is_late).collect();
        let by_me = |id: &&NodeId| self.meta.membership.added(**id).is_some_and(|add| add.introducer == me);
        if let Some(forgotten) = late.iter().find(by_me).copied() {
            tracing::error!(member = %self.meta.membership.shown_name(forgotten),
                "this node let it in, and does not remember: its disk is older than its watermark, as after a restored \
                 backup. It is behind until a session with a member that is not has completed");
            return self.be_restored();
        }
        for late in late {
            let at = env.time.tick(env.now.wall_ms).unwrap_or(watermark);
            tracing::warn!(member = %self.meta.membership.shown_name(late),
                "was let in by a member that was cut off for too long; it is removed, and must join again");
            if let Err(error) = self.meta.membership.remove(late, Removal { at, by: me }) {
                tracing::warn!(%error, "not removed");
            }
        }
    }
}
