//! Exchanges zones and download claims with other members, and chooses the peers that receive a write.
//! [`crate::zones`] defines the terms.

use std::collections::BTreeSet;

use model::{NodeId, WriterId};
use rand::seq::IndexedRandom;

use super::local::LocalNode;
use super::peers::Peers;
use super::{Core, Env};
use crate::capabilities::Capabilities;
use crate::liveness::LivenessState;
use crate::repair::session::SessionId;
use crate::repair::{DownloadClaim, RepairScheduler};
use crate::wire::Frame;
use crate::zones::{ZoneAnnouncement, Zones};

/// The number of neighbours to which a node passes a download without waiting for the interval of sessions.
const DOWNLOAD_FANOUT: usize = 3;

impl Core {
    pub(super) fn exchange_zones(
        &mut self,
        peer: NodeId,
        incarnation: WriterId,
        is_outbound: bool,
        capabilities: Capabilities,
        env: Env<'_>,
    ) {
        if !capabilities.contains(Capabilities::ZONES) {
            self.handle_zones(peer, incarnation, ZoneAnnouncement::default(), env);
        } else if is_outbound {
            let announcement = self.node.zones.announcement(&mut self.node.rng);
            self.node.send(peer, Frame::Zones(announcement));
        }
    }

    pub(super) fn handle_zones(
        &mut self,
        from: NodeId,
        incarnation: WriterId,
        mut announcement: ZoneAnnouncement,
        env: Env<'_>,
    ) {
        if self.peers.is_previous_incarnation(from, incarnation) {
            return;
        }
        let node = &mut self.node;
        announcement.others.retain(|(peer, _)| *peer != node.meta.node);
        node.zones.record(from, incarnation, announcement, &node.meta.membership);
        node.status_dirty = true;
        self.repair.claims.distant_peers = node.zones.distant_peers().collect();
        if node.zones.is_neighbour(from) {
            self.repair.claims.await_first_session(from, env.now.mono);
        }
    }

    pub(super) fn handle_download_claim(&mut self, from: NodeId, claim: DownloadClaim, env: Env<'_>) {
        // A node that has its data must not wait for one that is being refilled.
        let is_refill = self.node.meta.caught_up && self.peers.reported_behind(from) == Some(true);
        if self.node.zones.is_neighbour(from) && !is_refill {
            self.repair.claims.record(
                from,
                claim,
                /* wins_tie */ from < self.node.meta.node,
                env.now.mono,
            );
        }
    }

    pub(super) fn send_claim_if_due(&mut self, id: SessionId, env: Env<'_>) {
        let Some(claim) = self.repair.poll_claim(id, env.now.mono) else { return };
        for peer in self.connected_neighbours() {
            self.node.send(peer, Frame::DownloadClaim(claim));
        }
    }

    /// Schedules sessions with neighbours, after a claimed download has ended.
    pub(super) fn pass_download_on(&mut self, env: Env<'_>) {
        for peer in self.connected_neighbours().sample(&mut self.node.rng, DOWNLOAD_FANOUT) {
            self.repair.schedule_session(*peer, env.now.mono);
        }
    }

    fn connected_neighbours(&self) -> Vec<NodeId> {
        let is_included =
            |peer: &NodeId| self.node.zones.is_neighbour(*peer) && self.peers.liveness().is_connected(*peer);
        self.peers.live_peers(&self.node).iter().copied().filter(is_included).collect()
    }
}

/// Returns whether a live peer shows a sign that it may not store a write.
pub(super) fn is_doubtful(peer: NodeId, node: &LocalNode, peers: &Peers, repair: &RepairScheduler) -> bool {
    peers.liveness().state(peer) != LivenessState::Alive
        || peers.liveness().is_silent_since_disconnect(peer)
        || peers.reported_behind(peer) == Some(true)
        || node.meta.membership.is_leaving(peer)
        || repair.has_last_session_failed(peer)
}

/// Keeps the first `count` candidates, and the first one of each further zone.
pub(super) fn retain_one_per_zone(candidates: &mut Vec<NodeId>, count: usize, zones: &Zones) {
    let (mut reached, mut position) = (BTreeSet::from_iter(zones.own()), 0);
    candidates.retain(|peer| {
        position += 1;
        zones.of(*peer).is_some_and(|zone| reached.insert(zone)) || position <= count
    });
}
