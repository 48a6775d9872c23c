//! Exchanges zones with other members, and chooses the peers that receive a write.
//! [`crate::zones`] defines the terms.

use std::collections::BTreeSet;

use model::{NodeId, WriterId};

use super::local::LocalNode;
use super::peers::Peers;
use super::{Core, Env};
use crate::capabilities::Capabilities;
use crate::liveness::LivenessState;
use crate::repair::RepairScheduler;
use crate::wire::Frame;
use crate::zones::{ZoneAnnouncement, Zones};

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
        self.sessions(env).handle_zones_recorded(from);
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
