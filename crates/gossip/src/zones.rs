//! Tracks the zone of each member.
//!
//! A *zone* is a group of nodes that are near each other and can fail together. A *near* peer is in this node's
//! zone, and a *distant* peer is in another one. A peer is neither if one of the two has no zone.
//!
//! Zones are not stored, so a restart can change one. Each member states its own on every connection that it opens. It adds
//! those of some others, because the members of a large cluster are not all connected. Any known zone guides the choice of
//! peers, but only a *confirmed* one, which the peer's current incarnation has stated, counts for a write.

use std::collections::BTreeMap;

use model::{NodeId, WriterId};
use rand::Rng;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use crate::membership::{IDS_MAX, Membership, check_name};

/// The number of other members in one announcement.
const ANNOUNCED_PEERS_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneAnnouncement {
    pub own: Option<String>,
    pub others: Vec<(NodeId, String)>,
}

#[derive(Debug)]
struct PeerZone {
    name: Option<String>,
    /// The incarnation that has stated the name, or `None` if a third member has.
    stated_by: Option<WriterId>,
}

#[derive(Debug, Default)]
pub struct Zones {
    own: Option<String>,
    peers: BTreeMap<NodeId, PeerZone>,
    current_incarnations: BTreeMap<NodeId, WriterId>,
}

impl Zones {
    pub fn new(own: Option<String>) -> Self {
        Self { own, ..Self::default() }
    }

    pub fn own(&self) -> Option<&str> {
        self.own.as_deref()
    }

    /// Returns the last known zone of a peer.
    pub fn of(&self, peer: NodeId) -> Option<&str> {
        self.peers.get(&peer)?.name.as_deref()
    }

    /// Returns whether the peer's current incarnation has stated its zone, or that it has none.
    pub fn is_confirmed(&self, peer: NodeId) -> bool {
        let stated_by = self.peers.get(&peer).and_then(|zone| zone.stated_by.as_ref());
        stated_by.is_some() && stated_by == self.current_incarnations.get(&peer)
    }

    /// Returns the peer's zone if the peer is distant.
    pub fn of_distant(&self, peer: NodeId) -> Option<&str> {
        let own = self.own()?;
        self.of(peer).filter(|zone| *zone != own)
    }

    pub fn is_near(&self, peer: NodeId) -> bool {
        self.own.is_some() && self.of(peer) == self.own()
    }

    pub fn distant_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied().filter(|peer| self.of_distant(*peer).is_some())
    }

    pub fn announcement(&self, rng: &mut impl Rng) -> ZoneAnnouncement {
        let others = self.peers.iter().filter_map(|(peer, zone)| Some((*peer, zone.name.clone()?)));
        ZoneAnnouncement { own: self.own.clone(), others: others.sample(rng, ANNOUNCED_PEERS_MAX) }
    }

    /// Records an announcement. Its sender may have joined so recently that `membership` lacks it.
    pub fn record(
        &mut self,
        from: NodeId,
        incarnation: WriterId,
        announcement: ZoneAnnouncement,
        membership: &Membership,
    ) {
        if self.peers.len() > membership.id_count() + IDS_MAX {
            self.peers.retain(|peer, _| membership.contains(*peer));
        }
        let name = announcement.own.filter(|name| check_name(name).is_ok());
        self.peers.insert(from, PeerZone { name, stated_by: Some(incarnation) });
        for (peer, name) in announcement.others.into_iter().take(ANNOUNCED_PEERS_MAX) {
            if membership.contains(from) && membership.contains(peer) && check_name(&name).is_ok() {
                self.peers.entry(peer).or_insert(PeerZone { name: Some(name), stated_by: None });
            }
        }
    }

    pub fn record_incarnation(&mut self, member: NodeId, incarnation: WriterId) {
        self.current_incarnations.insert(member, incarnation);
    }

    pub fn remove(&mut self, member: NodeId) {
        self.peers.remove(&member);
        self.current_incarnations.remove(&member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_needs_a_new_confirmation() {
        let (mut zones, peer) = (Zones::new(Some("a".into())), NodeId(2));
        for (incarnation, stated, expected) in [(1, "b", Some("b")), (2, "a", None), (3, "no name", None)] {
            zones.record_incarnation(peer, WriterId(incarnation));
            assert!(!zones.is_confirmed(peer));
            let announcement = ZoneAnnouncement { own: Some(stated.into()), others: Vec::new() };
            zones.record(peer, WriterId(incarnation), announcement, &Membership::default());
            assert_eq!((zones.is_confirmed(peer), zones.of_distant(peer)), (true, expected));
        }
    }
}
