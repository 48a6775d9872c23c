//! Tracks whether this member is *catching up*: it was away, and a peer that it reaches may have newer data.
//!
//! Unlike a node that is behind, such a member has lost nothing, so it serves every request. The state only guides
//! the clients that have a choice. No safety rule depends on it.
//!
//! Different roots do not show which side lacks data. A member therefore *presumes* that its peers have newer data if it
//! was the one that was away, because it has just started or has lost the majority. In all other cases it waits for
//! proof, which is a returned peer's entry that changes the store.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::STARTUP_WAIT_TIMEOUT;
use super::local::LocalNode;
use super::peers::Peers;
use super::status::CatchUpStatus;
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::repair::session::{AbortReason, Session, SessionOutcome};
use crate::wire::Frame;

/// A node that has started waits this long for a connection to a peer whose heartbeats arrive. Over a long link, the
/// handshakes take longer than [`STARTUP_WAIT_TIMEOUT`].
const CONNECTION_WAIT_MAX: Duration = Duration::from_secs(10);
/// If a peer had newer data, some would arrive within this time of an upload to it.
const ONE_WAY_UPLOAD_DURATION: Duration = Duration::from_secs(3);
/// A shorter catch-up is not logged, because every start has one.
const LOGGED_DURATION_MIN: Duration = Duration::from_secs(1);

/// What this node knows about the data of a peer with which it may be out of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// One side was away. The peer becomes a source if its entries change the store.
    Returning,
    /// This node was away. The peer becomes a source as soon as this node reaches it.
    Unreached,
    /// The peer is reachable, and may have newer data.
    Source {
        /// Whether the peer's latest entries have changed the store.
        is_proven: bool,
        /// The time since which this node has mostly sent entries to the peer, and has received none that was new.
        uploading_since: Option<Duration>,
    },
    /// The peer was verified in sync while it was catching up too.
    Compared,
}

impl Standing {
    const PRESUMED_SOURCE: Self = Self::Source { is_proven: false, uploading_since: None };

    fn is_source(self) -> bool {
        matches!(self, Self::Source { .. })
    }
}

/// What a peer has announced about itself. A peer that has announced nothing is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerProgress {
    CatchingUp,
    CurrentSince(Duration),
}

#[derive(Debug)]
pub(super) struct CatchUp {
    standings: BTreeMap<NodeId, Standing>,
    /// Whether a current peer was verified in sync during this catch-up. Only proven sources count from then on.
    is_confirmed: bool,
    started_at: Duration,
    /// This node's epoch in the failure detector, which changes when it learns that it was declared down.
    epoch: Option<u64>,
    /// The start of the catch-up, while there is one.
    since: Option<Duration>,
    is_logged: bool,
    /// Until this time, a node that has started also waits for the peers that it has not reached yet.
    reach_deadline: Option<Duration>,
    /// Until this time, a node that has started may wait to catch up before it is ready.
    wait_deadline: Option<Duration>,
    is_waiting: bool,
    peer_progress: BTreeMap<NodeId, PeerProgress>,
}

impl CatchUp {
    /// `has_restarted` is false if the node cannot have missed anything, because it has just founded its cluster.
    pub(super) fn new(has_restarted: bool, node: &LocalNode, now: Duration) -> Self {
        let may_lack_data = has_restarted && node.config.sessions.enabled;
        let peers = node.other_members().filter(|_| may_lack_data);
        Self {
            standings: peers.map(|peer| (peer, Standing::Unreached)).collect(),
            is_confirmed: false,
            started_at: now,
            epoch: None,
            since: may_lack_data.then_some(now),
            is_logged: false,
            reach_deadline: may_lack_data.then(|| now + STARTUP_WAIT_TIMEOUT),
            wait_deadline: may_lack_data.then(|| now.saturating_add(node.config.catch_up_wait)),
            is_waiting: may_lack_data,
            peer_progress: BTreeMap::new(),
        }
    }

    pub(super) fn status(&self) -> Option<CatchUpStatus> {
        Some(CatchUpStatus {
            since: self.since?,
            is_waiting: self.is_waiting,
            sources: self.sources().collect(),
        })
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = NodeId> {
        self.standings.iter().filter(|(_, standing)| standing.is_source()).map(|(peer, _)| *peer)
    }

    fn unreached_peers(&self) -> impl Iterator<Item = NodeId> {
        self.standings.iter().filter(|(_, standing)| **standing == Standing::Unreached).map(|(peer, _)| *peer)
    }

    /// Returns whether this node has just started, and is not ready yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    pub(super) fn is_catching_up(&self, member: NodeId, node: &LocalNode) -> bool {
        match member == node.meta.node {
            true => self.since.is_some(),
            false => self.peer_progress.get(&member) == Some(&PeerProgress::CatchingUp),
        }
    }

    /// Tells `peer` if this node is catching up. Call this before a frame that carries this node's root.
    pub(super) fn announce_to(&self, peer: NodeId, node: &mut LocalNode) {
        if self.since.is_some() {
            node.send(peer, Frame::CatchingUp(true));
        }
    }

    pub(super) fn handle_announcement(
        &mut self,
        from: NodeId,
        is_catching_up: bool,
        repair: &mut RepairScheduler,
        now: Duration,
    ) {
        if is_catching_up {
            self.peer_progress.insert(from, PeerProgress::CatchingUp);
        } else if let Some(progress @ PeerProgress::CatchingUp) = self.peer_progress.get_mut(&from) {
            *progress = PeerProgress::CurrentSince(now);
            // One more session with this peer ends the catch-up, even if the other sources are busy for long.
            if let Some(standing @ Standing::Compared) = self.standings.get_mut(&from) {
                *standing = Standing::PRESUMED_SOURCE;
                repair.schedule_session(from, now);
            }
        }
    }

    pub(super) fn handle_connected(
        &mut self,
        peer: NodeId,
        is_outbound: bool,
        node: &mut LocalNode,
        repair: &mut RepairScheduler,
        now: Duration,
    ) {
        node.status_dirty = true;
        if !is_outbound {
            // The end of the peer's catch-up may have been lost. It repeats the announcement if that still holds.
            return self.handle_announcement(peer, false, repair, now);
        }
        self.announce_to(peer, node);
        if self.standings.get(&peer) == Some(&Standing::Unreached) {
            if self.sources().next().is_none() {
                repair.schedule_session(peer, now);
            }
            self.standings.insert(peer, Standing::PRESUMED_SOURCE);
        }
    }

    /// A peer that has restarted while this node was serving is the one that was away.
    pub(super) fn handle_peer_restart(&mut self, peer: NodeId) {
        let is_serving = self.reach_deadline.is_none() && !self.is_waiting;
        if is_serving && let Some(standing @ Standing::Unreached) = self.standings.get_mut(&peer) {
            *standing = Standing::Returning;
        }
    }

    pub(super) fn handle_peer_down(&mut self, peer: NodeId, node: &LocalNode, peers: &Peers) {
        self.peer_progress.remove(&peer);
        if !node.config.sessions.enabled || !node.meta.membership.contains(peer) {
            return;
        }
        if matches!(self.standings.get(&peer), None | Some(Standing::Compared)) {
            self.standings.insert(peer, Standing::Returning);
        }
        let reachable_count = peers.live_peers(node).len() + 1;
        if reachable_count * 2 <= node.meta.membership.len() {
            for member in node.other_members().filter(|member| is_down(*member, peers)) {
                if !self.standings.get(&member).is_some_and(|standing| standing.is_source()) {
                    self.standings.insert(member, Standing::Unreached);
                }
            }
        }
    }

    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.standings.remove(&peer);
        self.peer_progress.remove(&peer);
    }

    /// Records that a session has stored entries from `peer`.
    pub(super) fn handle_entries(&mut self, peer: NodeId, has_changed_store: bool) {
        match self.standings.get_mut(&peer) {
            None | Some(Standing::Compared) => {}
            Some(standing) if has_changed_store => {
                *standing = Standing::Source { is_proven: true, uploading_since: None };
            }
            Some(Standing::Source { is_proven, .. }) => *is_proven = false,
            Some(Standing::Returning | Standing::Unreached) => {}
        }
    }

    pub(super) fn handle_session_end(
        &mut self,
        session: &Session,
        outcome: &SessionOutcome,
        repair: &mut RepairScheduler,
        now: Duration,
    ) {
        let peer = session.peer();
        let is_identical = matches!(outcome, SessionOutcome::Identical);
        if is_identical && !self.is_waiting {
            self.wait_deadline = None;
        }
        let Some(&standing) = self.standings.get(&peer) else { return };
        match standing {
            // A peer's session can find equal roots before this node has connected to it.
            Standing::Source { .. } | Standing::Unreached | Standing::Compared if is_identical => {
                self.record_verification(session, repair, now)
            }
            Standing::Source { .. } if is_futile(session, outcome) => {
                self.standings.insert(peer, Standing::Returning);
            }
            Standing::Source { is_proven, .. } => {
                let is_proven = is_proven && matches!(outcome, SessionOutcome::Partial);
                self.standings.insert(peer, Standing::Source { is_proven, uploading_since: None });
                return;
            }
            Standing::Returning if is_identical => {
                self.standings.remove(&peer);
                return;
            }
            Standing::Returning | Standing::Unreached | Standing::Compared => return,
        }
        if let Some(next) = self.sources().next().filter(|_| !self.is_confirmed) {
            repair.schedule_session(next, now);
        }
    }

    fn record_verification(&mut self, session: &Session, repair: &mut RepairScheduler, now: Duration) {
        let peer = session.peer();
        let progress = self.peer_progress.get(&peer).copied();
        let has_just_caught_up =
            matches!(progress, Some(PeerProgress::CurrentSince(since)) if since > session.started_at().mono);
        let was_current = progress != Some(PeerProgress::CatchingUp) && !has_just_caught_up;
        self.standings.remove(&peer);
        if was_current && !session.is_peer_behind() {
            self.is_confirmed = true;
        } else if self.since.is_some() && has_just_caught_up {
            // The peer has become current during the session, so its announcement cannot start the next one.
            self.standings.insert(peer, Standing::PRESUMED_SOURCE);
            repair.schedule_session(peer, now);
        } else if self.since.is_some() {
            self.standings.insert(peer, Standing::Compared);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.reach_deadline.into_iter().chain(self.wait_deadline).min()
    }

    pub(super) fn poll(
        &mut self,
        node: &mut LocalNode,
        peers: &Peers,
        repair: &RepairScheduler,
        now: Duration,
    ) {
        self.notice_own_absence(node, peers);
        self.update_standings(peers, repair, now);
        self.reach_deadline =
            self.reach_deadline.and_then(|deadline| self.next_reach_deadline(deadline, node, peers, now));
        let lacks_data = self.reach_deadline.is_some() || self.sources().next().is_some();
        match self.since {
            None if lacks_data => {
                self.since = Some(now);
                announce(true, node, peers);
            }
            Some(since) if !lacks_data => {
                self.finish(now.saturating_sub(since));
                announce(false, node, peers);
            }
            Some(since)
                if !self.is_logged
                    && now >= since + LOGGED_DURATION_MIN
                    && self.sources().next().is_some() =>
            {
                tracing::info!("this node is catching up, and its reads may be stale");
                self.is_logged = true;
            }
            _ => {}
        }
        self.is_confirmed &= lacks_data;
        self.update_wait(node, now);
    }

    /// A node that has started without its peers is ready, but waits again if a current one turns out to have newer data.
    fn update_wait(&mut self, node: &mut LocalNode, now: Duration) {
        let Some(deadline) = self.wait_deadline else { return };
        let was_waiting = self.is_waiting;
        if now < deadline {
            self.is_waiting = was_waiting || self.has_proven_current_source();
        } else {
            self.wait_deadline = None;
            self.is_waiting = false;
            if was_waiting && !node.config.catch_up_wait.is_zero() && node.meta.caught_up {
                tracing::warn!(
                    "this node has not caught up within `catch_up_wait`, and is ready nevertheless"
                );
            }
        }
        node.status_dirty |= self.is_waiting != was_waiting;
    }

    fn has_proven_current_source(&self) -> bool {
        self.standings.iter().any(|(peer, standing)| {
            matches!(standing, Standing::Source { is_proven: true, .. })
                && self.peer_progress.get(peer) != Some(&PeerProgress::CatchingUp)
        })
    }

    /// A node that was paused has seen no peer fail, and learns only from its peers that it was away.
    fn notice_own_absence(&mut self, node: &LocalNode, peers: &Peers) {
        let epoch = peers.liveness().epoch();
        if self.epoch.replace(epoch).is_some_and(|previous| previous != epoch) && node.config.sessions.enabled
        {
            for member in node.other_members() {
                self.standings.entry(member).or_insert(Standing::Returning);
            }
        }
    }

    /// Drops the presumptions that no longer hold, and the sources that are out of reach or only receive data.
    fn update_standings(&mut self, peers: &Peers, repair: &RepairScheduler, now: Duration) {
        self.standings.retain(|peer, standing| {
            match *standing {
                Standing::Unreached | Standing::Source { is_proven: false, .. } if self.is_confirmed => {
                    *standing = Standing::Returning;
                    return is_down(*peer, peers);
                }
                Standing::Source { .. } if is_down(*peer, peers) && !repair.is_repairing_with(*peer) => {
                    *standing = Standing::Unreached;
                }
                Standing::Source { is_proven, uploading_since } if repair.is_uploading_to(*peer) => {
                    let since = uploading_since.unwrap_or(now);
                    *standing = match now < since + ONE_WAY_UPLOAD_DURATION {
                        true => Standing::Source { is_proven, uploading_since: Some(since) },
                        false => Standing::Returning,
                    };
                }
                Standing::Source { is_proven, .. } => {
                    *standing = Standing::Source { is_proven, uploading_since: None }
                }
                _ => {}
            }
            true
        });
    }

    /// Returns the time until which this node goes on waiting for the neighbours that it has not reached.
    fn next_reach_deadline(
        &self,
        deadline: Duration,
        node: &LocalNode,
        peers: &Peers,
        now: Duration,
    ) -> Option<Duration> {
        if now < deadline {
            return self.unreached_peers().next().map(|_| deadline);
        }
        let is_connecting = self.unreached_peers().any(|peer| peers.is_neighbour(peer, node));
        (is_connecting && now < self.started_at + CONNECTION_WAIT_MAX).then(|| now + STARTUP_WAIT_TIMEOUT)
    }

    fn finish(&mut self, duration: Duration) {
        // A catch-up also ends if its sources go down.
        let is_verified =
            self.is_confirmed || self.standings.values().any(|standing| *standing == Standing::Compared);
        if self.is_logged && is_verified {
            tracing::info!(ms = duration.as_millis() as u64, "this node is current again");
        }
        let is_alone =
            !is_verified && self.standings.values().all(|standing| *standing == Standing::Unreached);
        self.standings.retain(|_, standing| *standing != Standing::Compared);
        self.is_logged = false;
        self.since = None;
        self.is_waiting = false;
        self.wait_deadline = self.wait_deadline.filter(|_| is_alone);
    }
}

/// Returns whether waiting for another session with the same peer would not help. Other warnings report these states.
fn is_futile(session: &Session, outcome: &SessionOutcome) -> bool {
    match outcome {
        // The peer may only have been unable to store this node's hints.
        SessionOutcome::EntriesUnmerged => !session.is_handoff(),
        SessionOutcome::Aborted(AbortReason::Stopped) => true,
        _ => false,
    }
}

fn is_down(peer: NodeId, peers: &Peers) -> bool {
    peers.liveness().state(peer) == LivenessState::Down
}

/// Reports a change to operators and to the connected peers. The others learn of a catch-up when they connect.
fn announce(is_catching_up: bool, node: &mut LocalNode, peers: &Peers) {
    node.status_dirty = true;
    for peer in peers.live_peers(node).iter().filter(|peer| peers.liveness().is_connected(**peer)) {
        node.send(*peer, Frame::CatchingUp(is_catching_up));
    }
}
