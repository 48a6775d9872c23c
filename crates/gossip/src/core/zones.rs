//! Exchanges zones with other members, and chooses the peers that receive a write.
//! [`crate::zones`] defines the terms.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{NodeId, WriterId};
use rand::seq::SliceRandom;

use super::local::LocalNode;
use super::peers::Peers;
use super::{Core, Env};
use crate::links::LinkState;
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::wire::Frame;
use crate::zones::{ZoneAnnouncement, Zones};

/// The round trips to gateways are compared in steps of this size, so that those of one region share the load.
const GATEWAY_ROUND_TRIP_STEP: Duration = Duration::from_millis(250);

impl Core {
    pub(super) fn announce_zones(&mut self, peer: NodeId) {
        let announcement = self.node.zones.first_announcement(peer);
        self.node.send(peer, Frame::Zones(announcement));
    }

    /// Passes on the zones that this node has learned since its last announcement to `peer`. In a small cluster, each
    /// member hears from all others.
    pub(super) fn announce_new_zones(&mut self, peer: NodeId) {
        if self.peers.uses_sampling(&self.node)
            && let Some(announcement) = self.node.zones.next_announcement(peer)
        {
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
        // A member that answers a probe opens a connection, on which it states its zone.
        for peer in node.zones.disputed_members(&announcement) {
            if self.peers.link_state(peer, env.now.mono) == LinkState::Unconnected
                && self.peers.liveness().state(peer) != LivenessState::Down
            {
                self.peers.probe_link(peer, node, env.now.mono);
            }
        }
        node.zones.record(from, incarnation, announcement, &node.meta.membership);
        node.status_dirty = true;
        self.peers.clear_neighbours();
        self.sessions(env).handle_zones_recorded(from);
    }
}

/// Returns whether a live peer shows a sign that it may not store a write.
pub(super) fn is_doubtful(
    peer: NodeId,
    node: &LocalNode,
    peers: &Peers,
    repair: &RepairScheduler,
    now: Duration,
) -> bool {
    peers.liveness().state(peer) != LivenessState::Alive
        || peers.link_state(peer, now).is_failing()
        || peers.liveness().is_silent_since_disconnect(peer)
        || peers.reported_behind(peer) == Some(true)
        || node.meta.membership.is_leaving(peer)
        || repair.has_last_session_failed(peer)
}

/// Returns one of the `distant` neighbours for each of their zones: a random one of those with the best link.
pub(super) fn choose_gateways(
    mut distant: Vec<NodeId>,
    node: &mut LocalNode,
    peers: &Peers,
    repair: &RepairScheduler,
    now: Duration,
) -> Vec<NodeId> {
    distant.shuffle(&mut node.rng);
    distant.sort_by_cached_key(|peer| {
        let steps = peers.liveness().round_trip(*peer).as_millis() / GATEWAY_ROUND_TRIP_STEP.as_millis();
        (is_doubtful(*peer, node, peers, repair, now), peers.link_state(*peer, now), steps)
    });
    retain_one_per_zone(&mut distant, 0, &node.zones);
    distant
}

/// Keeps the first `count` candidates, and the first one of each further zone.
pub(super) fn retain_one_per_zone(candidates: &mut Vec<NodeId>, count: usize, zones: &Zones) {
    let (mut reached, mut position) = (BTreeSet::from_iter(zones.own()), 0);
    candidates.retain(|peer| {
        position += 1;
        zones.of(*peer).is_some_and(|zone| reached.insert(zone)) || position <= count
    });
}
