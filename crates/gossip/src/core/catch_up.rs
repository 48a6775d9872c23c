//! Tracks whether this member is *catching up*: it was away, and a peer that it reaches may have newer data.
//!
//! Unlike a node that is behind, such a member has lost nothing, so it serves every request. The state only guides
//! the clients that have a choice. No safety rule depends on it.
//!
//! Different roots do not show which side lacks data. A member therefore *presumes* that its peers have newer data if it
//! was the one that was away, because it has just started or has lost the majority. In all other cases it waits for
//! proof, which is a returned peer's entry that changes the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use super::STARTUP_WAIT_TIMEOUT;
use super::local::LocalNode;
use super::peers::Peers;
use super::status::CatchUpStatus;
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::repair::session::{AbortReason, Session, SessionError, SessionOutcome};
use crate::wire::Frame;

/// If all members have restarted, none is current, so a member settles for this many that are catching up too.
const RESTARTED_PEERS_MAX: usize = 4;
/// A shorter catch-up is not logged, because every start has one.
const LOGGED_DURATION_MIN: Duration = Duration::from_secs(1);

/// Why a peer counts as a source of newer data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    Presumed,
    Proven,
}

/// What a peer has announced about itself. A peer that has announced nothing is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerProgress {
    CatchingUp,
    CurrentSince(Duration),
}

#[derive(Debug)]
pub(super) struct CatchUp {
    /// The peers that no session has verified in sync since this node started or since they were down.
    unverified: BTreeSet<NodeId>,
    /// The peers that become sources as soon as this node reaches them.
    presumed: BTreeSet<NodeId>,
    /// The reachable peers that may have newer data.
    sources: BTreeMap<NodeId, Evidence>,
    /// The number of sources that were verified in sync during this catch-up, but were not current.
    verified_count: usize,
    /// The start of the catch-up, while there is one.
    since: Option<Duration>,
    /// Until this time, a node that has started also waits for the peers that it has not reached yet.
    reach_deadline: Option<Duration>,
    /// Until this time, a node that has started is not ready while it catches up.
    wait_deadline: Option<Duration>,
    peer_progress: BTreeMap<NodeId, PeerProgress>,
}

impl CatchUp {
    /// `has_restarted` is false if the node cannot have missed anything, because it has just founded its cluster.
    pub(super) fn new(has_restarted: bool, node: &LocalNode, now: Duration) -> Self {
        let may_lack_data = has_restarted && node.config.sessions.enabled;
        let peers: BTreeSet<NodeId> = node.other_members().filter(|_| may_lack_data).collect();
        Self {
            unverified: peers.clone(),
            presumed: peers,
            sources: BTreeMap::new(),
            verified_count: 0,
            since: may_lack_data.then_some(now),
            reach_deadline: may_lack_data.then(|| now + STARTUP_WAIT_TIMEOUT),
            wait_deadline: may_lack_data.then(|| now.saturating_add(node.config.catch_up_wait)),
            peer_progress: BTreeMap::new(),
        }
    }

    pub(super) fn status(&self) -> Option<CatchUpStatus> {
        Some(CatchUpStatus {
            since: self.since?,
            is_waiting: self.is_waiting(),
            sources: self.sources.keys().copied().collect(),
        })
    }

    /// Returns whether this node has just started, and is not ready yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.wait_deadline.is_some()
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

    pub(super) fn handle_announcement(&mut self, from: NodeId, is_catching_up: bool, now: Duration) {
        if is_catching_up {
            self.peer_progress.insert(from, PeerProgress::CatchingUp);
        } else if let Some(progress @ PeerProgress::CatchingUp) = self.peer_progress.get_mut(&from) {
            *progress = PeerProgress::CurrentSince(now);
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
            return self.handle_announcement(peer, false, now);
        }
        self.announce_to(peer, node);
        if self.presumed.remove(&peer) {
            if self.sources.is_empty() {
                repair.schedule_session(peer, now);
            }
            self.sources.entry(peer).or_insert(Evidence::Presumed);
        }
    }

    /// A peer that has restarted while this node was serving is the one that was away.
    pub(super) fn handle_peer_restart(&mut self, peer: NodeId) {
        if self.reach_deadline.is_none() && !self.is_waiting() {
            self.presumed.remove(&peer);
        }
    }

    pub(super) fn handle_peer_down(&mut self, peer: NodeId, node: &LocalNode, peers: &Peers) {
        self.peer_progress.remove(&peer);
        if !node.config.sessions.enabled || !node.meta.membership.contains(peer) {
            return;
        }
        self.unverified.insert(peer);
        let reachable_count = peers.live_peers(node).len() + 1;
        if reachable_count * 2 <= node.meta.membership.len() {
            self.presumed.extend(node.other_members().filter(|member| is_down(*member, peers)));
        }
    }

    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.unverified.remove(&peer);
        self.presumed.remove(&peer);
        self.sources.remove(&peer);
        self.peer_progress.remove(&peer);
    }

    /// Records that a session with `peer` has changed the store.
    pub(super) fn handle_new_data(&mut self, peer: NodeId) {
        if self.unverified.contains(&peer) {
            self.sources.insert(peer, Evidence::Proven);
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
        match outcome {
            SessionOutcome::Identical => {
                self.unverified.remove(&peer);
                self.presumed.remove(&peer);
                if self.sources.remove(&peer).is_some() {
                    self.handle_source_verified(session, repair, now);
                }
            }
            // Waiting would not help, and other warnings report these states.
            SessionOutcome::EntriesUnmerged
            | SessionOutcome::Aborted(AbortReason::Stopped)
            | SessionOutcome::Failed(SessionError::PeerOutdated) => {
                self.sources.remove(&peer);
            }
            _ => {}
        }
    }

    fn handle_source_verified(&mut self, session: &Session, repair: &mut RepairScheduler, now: Duration) {
        let was_current = match self.peer_progress.get(&session.peer()) {
            Some(PeerProgress::CatchingUp) => false,
            Some(PeerProgress::CurrentSince(since)) => *since <= session.started_at().mono,
            None => true,
        };
        self.verified_count += 1;
        if (was_current && !session.is_peer_behind()) || self.verified_count >= RESTARTED_PEERS_MAX {
            self.presumed.clear();
            self.sources.clear();
        } else if let Some(next) = self.sources.keys().next() {
            repair.schedule_session(*next, now);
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
        self.drop_useless_sources(peers, repair);
        self.reach_deadline.take_if(|deadline| *deadline <= now || self.presumed.is_empty());
        let lacks_data = self.reach_deadline.is_some() || !self.sources.is_empty();
        match self.since {
            None if lacks_data => {
                self.since = Some(now);
                announce(true, node, peers);
            }
            Some(since) if !lacks_data => {
                self.finish(now.saturating_sub(since));
                announce(false, node, peers);
            }
            _ => {}
        }
        if self.wait_deadline.take_if(|deadline| *deadline <= now).is_some() {
            node.status_dirty = true;
            if !node.config.catch_up_wait.is_zero() && node.meta.caught_up {
                tracing::warn!(
                    "this node has not caught up within `catch_up_wait`, and is ready nevertheless"
                );
            }
        }
    }

    /// Drops the sources that are out of reach, and those that turn out to be the side that lacks data.
    fn drop_useless_sources(&mut self, peers: &Peers, repair: &RepairScheduler) {
        self.sources.retain(|peer, evidence| {
            if is_down(*peer, peers) && !repair.is_repairing_with(*peer) {
                self.presumed.insert(*peer);
                return false;
            }
            *evidence == Evidence::Proven || !repair.is_long_upload_to(*peer)
        });
    }

    fn finish(&mut self, duration: Duration) {
        if duration >= LOGGED_DURATION_MIN && self.verified_count > 0 {
            tracing::info!(ms = duration.as_millis() as u64, "this node is current again");
        }
        self.since = None;
        self.wait_deadline = None;
        self.verified_count = 0;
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
