//! Tracks the zone of each member.
//!
//! A *zone* is a group of nodes that are near each other and can fail together. A *near* peer is in this node's
//! zone, and a *distant* peer is in another one. A peer is neither if one of the two has no zone.
//!
//! Zones are not stored, so a restart can change one. Each member states its own on every connection that it opens. It passes
//! on those of the others, because the members of a large cluster are not all connected. Any known zone guides the choice of
//! peers, but only a *confirmed* one, which the peer's current incarnation has stated, counts for a write.

use std::collections::BTreeMap;

use model::{NodeId, WriterId};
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
    /// The value of `Zones::revision` after the name was learned.
    revision: u64,
}

#[derive(Debug, Default)]
pub struct Zones {
    own: Option<String>,
    peers: BTreeMap<NodeId, PeerZone>,
    current_incarnations: BTreeMap<NodeId, WriterId>,
    /// The number of names that this node has learned.
    revision: u64,
    /// For each peer, the revision up to which it was sent the names.
    announced_revisions: BTreeMap<NodeId, u64>,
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

    /// Returns the announcement for a new connection to `peer`.
    pub fn first_announcement(&mut self, peer: NodeId) -> ZoneAnnouncement {
        self.announced_revisions.remove(&peer);
        self.next_announcement(peer)
            .unwrap_or_else(|| ZoneAnnouncement { own: self.own.clone(), others: Vec::new() })
    }

    /// Returns an announcement with the oldest names that `peer` has not been sent, if there are any.
    pub fn next_announcement(&mut self, peer: NodeId) -> Option<ZoneAnnouncement> {
        let announced = self.announced_revisions.get(&peer).copied().unwrap_or(0);
        if announced == self.revision {
            return None;
        }
        let mut unsent: Vec<(u64, NodeId, &String)> = (self.peers.iter())
            .filter(|(_, zone)| zone.revision > announced)
            .filter_map(|(member, zone)| Some((zone.revision, *member, zone.name.as_ref()?)))
            .collect();
        unsent.sort_unstable();
        unsent.truncate(ANNOUNCED_PEERS_MAX);
        self.announced_revisions
            .insert(peer, unsent.last().map_or(self.revision, |(revision, ..)| *revision));
        let others = unsent.into_iter().map(|(_, member, name)| (member, name.clone())).collect();
        Some(ZoneAnnouncement { own: self.own.clone(), others })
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
            self.announced_revisions.retain(|peer, _| membership.contains(*peer));
        }
        let name = announcement.own.filter(|name| check_name(name).is_ok());
        self.insert(from, name, Some(incarnation));
        for (peer, name) in announcement.others.into_iter().take(ANNOUNCED_PEERS_MAX) {
            let is_valid =
                membership.contains(from) && membership.contains(peer) && check_name(&name).is_ok();
            if is_valid && !self.peers.contains_key(&peer) {
                self.insert(peer, Some(name), None);
            }
        }
    }

    /// Returns the members for which `announcement` has another name than this node. Only they can say which is right.
    pub fn disputed_members(&self, announcement: &ZoneAnnouncement) -> Vec<NodeId> {
        let is_disputed = |(peer, name): &&(NodeId, String)| {
            self.peers.get(peer).is_some_and(|known| known.name.as_ref() != Some(name))
        };
        announcement
            .others
            .iter()
            .take(ANNOUNCED_PEERS_MAX)
            .filter(is_disputed)
            .map(|(peer, _)| *peer)
            .collect()
    }

    fn insert(&mut self, peer: NodeId, name: Option<String>, stated_by: Option<WriterId>) {
        let unchanged = self.peers.get(&peer).filter(|known| known.name == name).map(|known| known.revision);
        self.revision += u64::from(unchanged.is_none() && name.is_some());
        self.peers.insert(peer, PeerZone { name, stated_by, revision: unchanged.unwrap_or(self.revision) });
    }

    pub fn record_incarnation(&mut self, member: NodeId, incarnation: WriterId) {
        self.current_incarnations.insert(member, incarnation);
    }

    pub fn remove(&mut self, member: NodeId) {
        self.peers.remove(&member);
        self.current_incarnations.remove(&member);
        self.announced_revisions.remove(&member);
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
