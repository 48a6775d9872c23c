//! Tracks whether this member is *catching up*: it was away, and a peer that it reaches may have newer data.
//!
//! Unlike a node that is behind, such a member has lost nothing, so it serves every request. The state only guides
//! the clients that have a choice.
//!
//! The *evidence* of a peer is a session that this member has opened since its start or its return, and in which it has
//! received all that the peer had. The member is *current* once it has the evidence of as many members as store a default
//! write, counting itself. It then has every write that a majority had confirmed before. Until then, it waits for each
//! neighbour that can give evidence.
//!
//! A write that only a minority has may be on any other peer. The member therefore also waits for the evidence of one neighbour
//! that is not catching up itself, and of each that sends new entries within a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{HowMany, NodeId};

use super::STARTUP_WAIT_TIMEOUT;
use super::local::LocalNode;
use super::peers::Peers;
use super::status::CatchUpStatus;
use crate::clock::Now;
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::repair::session::{AbortReason, Session, SessionError, SessionOutcome};
use crate::rules::Rule;
use crate::wire::Frame;

/// How long a peer is awaited after it has sent new entries, or has gone down with more to send. That is enough for a restart.
const SOURCE_WAIT: Duration = Duration::from_secs(30);
/// An upload that withholds a peer's evidence for this long is interrupted by a pull.
const UPLOAD_WAIT: Duration = Duration::from_secs(3);
/// A pull may cost a thin link its connection, and so cause the next return. This interval lets the upload finish.
const PULL_INTERVAL: Duration = Duration::from_secs(600);
/// The interval after a pull that did not complete.
const PULL_RETRY_DELAY: Duration = Duration::from_secs(20);
/// The failure detector wakes the core far more often, so a longer gap shows that the process or its machine was paused.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// A shorter catch-up is not logged, because every start has one.
const LOGGED_DURATION_MIN: Duration = Duration::from_secs(1);

/// A peer whose evidence is missing.
#[derive(Debug, Default)]
struct Pending {
    /// Whether the peer's latest entries have changed the store, if it has sent any.
    has_new_entries: Option<bool>,
    /// Until this time, the peer is awaited even if this member is current.
    awaited_until: Duration,
    /// Whether the last session showed that no other would give evidence, because the peer's store has failed or this member's
    /// disk is full. Other warnings report both.
    is_futile: bool,
    /// Whether the last session timed out, as it does if the peer's disk hangs.
    has_timed_out: bool,
    /// Whether the peer went down while this member was fetching its data.
    was_interrupted: bool,
    is_scheduled: bool,
    uploading_since: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct CatchUp {
    pending: BTreeMap<NodeId, Pending>,
    /// The peers that have given evidence since the start or the last return.
    verified: BTreeSet<NodeId>,
    is_current: bool,
    /// Whether this member has yet to get the evidence of a peer that is not catching up.
    lacks_current_peer: bool,
    next_pull_at: BTreeMap<NodeId, Duration>,
    polled_at: Now,
    /// The time of the start or of the last return.
    returned_at: Duration,
    /// Whether a majority was reachable at the last poll.
    reaches_majority: bool,
    /// Whether this member has returned, and has neither discarded its evidence nor got new evidence since.
    has_returned: bool,
    /// Whether there has been a third member since this one last discarded its evidence.
    has_had_third_member: bool,
    /// A peer at the last time when there was one. Another peer of two members shows that a third has replaced it.
    last_peer: Option<NodeId>,
    /// This node's epoch in the failure detector, which changes when it learns that it was declared down.
    epoch: Option<u64>,
    /// The pending peers for which this member waits.
    sources: BTreeSet<NodeId>,
    next_deadline: Option<Duration>,
    /// The start of the catch-up, while there is one.
    since: Option<Duration>,
    is_logged: bool,
    /// Whether this member has told its peers that it is catching up.
    is_announced: bool,
    /// Until this time, a node that has started also waits for the peers that it has not reached yet.
    reach_deadline: Duration,
    /// Until this time, a node that has started is not ready while it catches up.
    wait_deadline: Option<Duration>,
    /// The peers that have announced that they are catching up.
    peers_catching_up: BTreeSet<NodeId>,
}

impl CatchUp {
    /// `has_restarted` is false if the node cannot have missed anything, because it has just founded its cluster.
    pub(super) fn new(has_restarted: bool, node: &LocalNode, polled_at: Now) -> Self {
        let now = polled_at.mono;
        let mut catch_up = Self {
            pending: BTreeMap::new(),
            verified: BTreeSet::new(),
            is_current: true,
            lacks_current_peer: false,
            next_pull_at: BTreeMap::new(),
            polled_at,
            returned_at: now,
            reaches_majority: true,
            // The disk of a sole member may be a backup from before the others joined.
            has_returned: node.meta.membership.len() == 1 && !node.meta.stability.just_founded,
            has_had_third_member: false,
            last_peer: node.other_members().next(),
            epoch: None,
            sources: BTreeSet::new(),
            next_deadline: None,
            since: None,
            is_logged: false,
            is_announced: false,
            reach_deadline: now + STARTUP_WAIT_TIMEOUT,
            wait_deadline: None,
            peers_catching_up: BTreeSet::new(),
        };
        if has_restarted && node.config.sessions.enabled {
            catch_up.discard_evidence(node, now);
            catch_up.since = Some(now);
            catch_up.is_announced = true;
            catch_up.wait_deadline = Some(now.saturating_add(node.config.catch_up_wait));
        }
        catch_up
    }

    pub(super) fn status(&self) -> Option<CatchUpStatus> {
        Some(CatchUpStatus {
            since: self.since?,
            is_waiting: self.is_waiting(),
            sources: self.sources().collect(),
        })
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().copied()
    }

    /// Returns whether this node has just started, and is not ready yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.since.is_some() && self.wait_deadline.is_some()
    }

    pub(super) fn is_catching_up(&self, member: NodeId, node: &LocalNode) -> bool {
        match member == node.meta.node {
            true => self.since.is_some(),
            false => self.peers_catching_up.contains(&member),
        }
    }

    /// Tells `peer` if this node is catching up.
    pub(super) fn announce_to(&self, peer: NodeId, node: &mut LocalNode) {
        if self.is_announced {
            node.send(peer, Frame::CatchingUp(true));
        }
    }

    pub(super) fn handle_announcement(&mut self, from: NodeId, is_catching_up: bool) {
        match is_catching_up {
            true => self.peers_catching_up.insert(from),
            false => self.peers_catching_up.remove(&from),
        };
    }

    pub(super) fn handle_connected(&mut self, peer: NodeId, is_outbound: bool, node: &mut LocalNode) {
        node.status_dirty = true;
        if !is_outbound {
            // The end of the peer's catch-up may have been lost. It repeats the announcement if that still holds.
            return self.handle_announcement(peer, false);
        }
        self.announce_to(peer, node);
        if let Some(pending) = self.pending.get_mut(&peer) {
            (pending.is_futile, pending.is_scheduled) = (false, false);
        }
    }

    /// The peer may accept writes while it is out of reach.
    pub(super) fn handle_peer_down(&mut self, peer: NodeId, node: &LocalNode, now: Duration) {
        let was_catching_up = self.peers_catching_up.remove(&peer);
        if !node.config.sessions.enabled || !node.meta.membership.contains(peer) {
            return;
        }
        let pending = self.pending.entry(peer).or_default();
        let may_have_more = !was_catching_up || pending.has_new_entries == Some(true);
        pending.was_interrupted = self.sources.contains(&peer) && pending.is_scheduled && may_have_more;
        if pending.was_interrupted {
            pending.awaited_until = now + SOURCE_WAIT;
        }
    }

    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.pending.remove(&peer);
        self.next_pull_at.remove(&peer);
        self.peers_catching_up.remove(&peer);
    }

    /// Records that a session has stored entries from `peer`.
    pub(super) fn handle_entries(&mut self, peer: NodeId, has_changed_store: bool, now: Duration) {
        if let Some(pending) = self.pending.get_mut(&peer) {
            pending.has_new_entries = Some(has_changed_store);
            pending.awaited_until = if has_changed_store { now + SOURCE_WAIT } else { now };
        }
    }

    pub(super) fn handle_session_end(&mut self, session: &Session, outcome: &SessionOutcome, now: Duration) {
        if session.is_pull() && session.is_initiator() && matches!(outcome, SessionOutcome::Partial) {
            self.next_pull_at.insert(session.peer(), now + PULL_INTERVAL);
        }
        self.has_returned &= !session.has_received_all();
        let Some(pending) = self.pending.get_mut(&session.peer()) else { return };
        pending.is_futile = matches!(outcome, SessionOutcome::Aborted(AbortReason::Stopped))
            || session.counters().disk_full_keys > 0;
        pending.has_timed_out = matches!(outcome, SessionOutcome::Failed(SessionError::TimedOut));
        pending.uploading_since = None;
        if !session.has_received_all() || session.is_peer_behind() {
            return;
        }
        let is_recent =
            session.time_before_both_snapshots().is_some_and(|time| time.mono >= self.returned_at);
        if !is_recent && !self.is_current {
            pending.is_scheduled = false;
            return;
        }
        self.pending.remove(&session.peer());
        self.verified.insert(session.peer());
        self.lacks_current_peer &= self.peers_catching_up.contains(&session.peer());
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.next_deadline
    }

    pub(super) fn poll(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        time: Now,
    ) {
        if !node.config.sessions.enabled {
            return;
        }
        self.notice_return(node, peers, time);
        let now = time.mono;
        self.update_evidence(node, peers);
        if self.wait_deadline.is_some_and(|deadline| deadline <= now) {
            self.stop_waiting(node);
        }
        let sources = self.find_sources(node, peers, repair, now);
        node.status_dirty |= sources != self.sources || sources.is_empty() == self.since.is_some();
        self.sources = sources;
        self.request_sessions(node, peers, repair, now);
        match self.since {
            None if !self.sources.is_empty() => self.since = Some(now),
            Some(since) if self.sources.is_empty() => self.finish(node, peers, now.saturating_sub(since)),
            Some(since)
                if !self.is_logged && now >= since + LOGGED_DURATION_MIN && now >= self.reach_deadline =>
            {
                tracing::info!("this node is catching up, and its reads may be stale");
                self.is_logged = true;
            }
            _ => {}
        }
        self.update_announcement(node, peers);
        let awaited = self.sources.iter().filter_map(|peer| self.pending.get(peer));
        let deadlines = awaited.map(|pending| pending.awaited_until).chain([self.reach_deadline]);
        self.next_deadline = deadlines.chain(self.wait_deadline).filter(|deadline| *deadline > now).min();
    }

    /// A member returns when a pause ends, or when it reaches a majority again.
    fn notice_return(&mut self, node: &LocalNode, peers: &Peers, now: Now) {
        let member_count = node.meta.membership.len();
        let live_peers = peers.live_peers(node);
        let broken_count = peers.links.broken_peers().filter(|peer| live_peers.contains(peer)).count();
        let reaches_majority = live_peers.len() - broken_count + 1 >= HowMany::Quorum.of(member_count);
        let had_majority = std::mem::replace(&mut self.reaches_majority, reaches_majority);
        let polled_at = std::mem::replace(&mut self.polled_at, now);
        let gap = Duration::from_millis(now.wall_ms.saturating_sub(polled_at.wall_ms_seen_from(now)));
        // The first contacts belong to the start.
        if now.mono >= self.reach_deadline && (gap >= PAUSE_MIN || (reaches_majority && !had_majority)) {
            self.has_returned = true;
        }
        // One of two members is part of every majority, unless others have joined meanwhile or have since left.
        let peer = node.other_members().next().or(self.last_peer);
        let is_peer_replaced = self.last_peer.is_some() && peer != self.last_peer;
        self.last_peer = peer;
        self.has_had_third_member |= member_count > 2 || is_peer_replaced;
        if member_count > 1 && self.has_had_third_member && std::mem::take(&mut self.has_returned) {
            self.has_had_third_member = member_count > 2;
            self.discard_evidence(node, now.mono);
        }
        // A peer that has declared this member down has sent it no writes. That peer may have been the one that was cut off.
        let epoch = peers.liveness().epoch();
        if self.epoch.replace(epoch).is_some_and(|previous| previous != epoch) {
            for peer in peers.neighbours(node).iter() {
                self.pending.entry(*peer).or_default();
            }
        }
    }

    fn discard_evidence(&mut self, node: &LocalNode, now: Duration) {
        for peer in node.other_members() {
            let pending = self.pending.entry(peer).or_default();
            pending.awaited_until = pending.awaited_until.max(now + STARTUP_WAIT_TIMEOUT);
            pending.is_scheduled = false;
        }
        self.verified.clear();
        (self.is_current, self.lacks_current_peer, self.returned_at) = (false, true, now);
    }

    fn update_evidence(&mut self, node: &LocalNode, peers: &Peers) {
        if self.is_current {
            return;
        }
        let member_count = node.meta.membership.len();
        let required = match node.config.rules.is_enabled(Rule::CurrentNeedsMajority) {
            true => HowMany::Default.of(member_count),
            false => member_count.min(2),
        };
        self.verified.retain(|peer| node.meta.membership.contains(*peer));
        // As in a read, a member that has lost writes does not count itself.
        self.is_current = self.verified.len() + usize::from(!node.meta.stability.lost_own_writes) >= required;
        // A neighbour may have joined since the start.
        for peer in
            peers.neighbours(node).iter().filter(|peer| !self.is_current && !self.verified.contains(peer))
        {
            self.pending.entry(*peer).or_default();
        }
    }

    fn stop_waiting(&mut self, node: &mut LocalNode) {
        if self.is_waiting() && !node.config.catch_up_wait.is_zero() && node.meta.caught_up {
            tracing::warn!("this node has not caught up within `catch_up_wait`, and is ready nevertheless");
        }
        node.status_dirty |= self.is_waiting();
        self.wait_deadline = None;
    }

    fn find_sources(
        &mut self,
        node: &LocalNode,
        peers: &Peers,
        repair: &RepairScheduler,
        now: Duration,
    ) -> BTreeSet<NodeId> {
        let mut sources = BTreeSet::new();
        for (&peer, pending) in &mut self.pending {
            // A large cluster has hundreds of such peers after a rolling restart.
            if self.since.is_none()
                && self.is_current
                && !self.lacks_current_peer
                && now >= pending.awaited_until
            {
                continue;
            }
            let is_repairing = repair.is_repairing_with(peer);
            // On a thin link, the first entries take longer than the moment that each neighbour gets.
            if is_repairing
                && pending.has_new_entries.is_none()
                && !repair.is_uploading_to(peer)
                && self.sources.contains(&peer)
            {
                pending.awaited_until = now + STARTUP_WAIT_TIMEOUT;
            }
            let has_new_entries = pending.has_new_entries == Some(true);
            let is_awaited = if pending.is_futile || peers.reported_behind(peer) == Some(true) {
                false
            } else if is_repairing || is_reachable(peer, peers) {
                let is_candidate = is_repairing || has_new_entries || peers.is_neighbour(peer, node);
                let may_be_current_peer = self.lacks_current_peer
                    && !self.peers_catching_up.contains(&peer)
                    && !pending.has_timed_out;
                is_candidate && (!self.is_current || may_be_current_peer || now < pending.awaited_until)
            } else if pending.was_interrupted {
                self.wait_deadline.is_some() && now < pending.awaited_until
            } else {
                now < self.reach_deadline.min(pending.awaited_until)
                    && peers.regular_neighbours(node).contains(&peer)
            };
            if is_awaited {
                sources.insert(peer);
            }
        }
        sources
    }

    /// Opens a session with each source, and a pull with those to which this member is only uploading.
    fn request_sessions(
        &mut self,
        node: &LocalNode,
        peers: &Peers,
        repair: &mut RepairScheduler,
        now: Duration,
    ) {
        for &peer in &self.sources {
            let Some(pending) = self.pending.get_mut(&peer) else { continue };
            // A small cluster connects to all peers at once, and a session that precedes the connection would fail.
            let can_open = peers.links.can_send(peer) || peers.uses_sampling(node);
            if !pending.is_scheduled && can_open && is_reachable(peer, peers) {
                pending.is_scheduled = true;
                repair.schedule_session(peer, now);
            }
            if !repair.is_uploading_to(peer) {
                pending.uploading_since = None;
            } else if now >= *pending.uploading_since.get_or_insert(now) + UPLOAD_WAIT
                && self.next_pull_at.get(&peer).is_none_or(|time| now >= *time)
            {
                self.next_pull_at.insert(peer, now + PULL_RETRY_DELAY);
                repair.request_pull(peer, now);
            }
        }
    }

    /// Tells the connected peers of a change. The others learn of a catch-up when they connect.
    ///
    /// A member that has kept running announces only a catch-up that brings it entries, because its peers may need its own.
    fn update_announcement(&mut self, node: &mut LocalNode, peers: &Peers) {
        let has_new_entries =
            |peer| self.pending.get(peer).is_some_and(|pending| pending.has_new_entries == Some(true));
        let is_announced = self.since.is_some()
            && (self.is_announced || self.is_waiting() || self.sources.iter().any(has_new_entries));
        if std::mem::replace(&mut self.is_announced, is_announced) != is_announced {
            for peer in peers.live_peers(node).iter().filter(|peer| peers.liveness().is_connected(**peer)) {
                node.send(*peer, Frame::CatchingUp(is_announced));
            }
        }
    }

    /// A member that is not current has run out of peers. If one appears within the wait after its start, it waits again.
    fn finish(&mut self, node: &LocalNode, peers: &Peers, duration: Duration) {
        if self.is_current {
            if self.is_logged {
                tracing::info!(ms = duration.as_millis() as u64, "this node is current again");
            }
            self.wait_deadline = None;
            self.lacks_current_peer = false;
            self.pending.retain(|peer, _| !is_reachable(*peer, peers) || peers.is_neighbour(*peer, node));
        }
        self.is_logged = false;
        self.since = None;
    }
}

fn is_reachable(peer: NodeId, peers: &Peers) -> bool {
    peers.liveness().state(peer) != LivenessState::Down && peers.links.broken_since(peer).is_none()
}
