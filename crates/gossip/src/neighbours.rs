//! Chooses the few peers with which a member gossips.
//!
//! A member's *neighbours* are the peers to which it sends rumors, and with which it opens its periodic sessions. In a small
//! cluster, all peers are neighbours. Otherwise the members are placed on several *rings*, each in another pseudorandom
//! order, and a member's neighbours are the peers before and after it on each ring. This is the expander graph of Rapid
//! (Suresh et al., 2018). Every member knows the membership and the liveness of all, so the choice needs no messages:
//!
//! * Members with the same view choose each other, so incoming connections are bounded too.
//! * Each ring alone connects all live members, because it closes over those that are down.
//! * A member that joins or fails changes only the neighbours of the members next to it.
//!
//! With [zones](crate::zones), half of the rings contain only the members of one zone, which keeps each zone connected
//! in itself. The other rings contain all members, and connect the zones.

use model::NodeId;

use crate::zones::Zones;

/// The default limit on the neighbours of a member.
pub const NEIGHBOURS_MAX: usize = 16;

/// Returns the neighbours of `local` among `peers`, which are at most `count_max` unless that is below four. Both lists are
/// in ascending order.
pub fn choose_neighbours(local: NodeId, peers: &[NodeId], zones: &Zones, count_max: usize) -> Vec<NodeId> {
    if peers.len() <= count_max {
        return peers.to_vec();
    }
    let ring_count = (count_max / 2).max(1 + usize::from(zones.own().is_some()));
    let not_distant: Vec<NodeId> =
        peers.iter().copied().filter(|peer| zones.of_distant(*peer).is_none()).collect();
    let mut neighbours = Vec::new();
    for ring in 0..ring_count as u64 {
        let members = if ring.is_multiple_of(2) { &not_distant } else { peers };
        let by_distance = members.iter().map(|peer| (distance(ring, local, *peer), *peer));
        neighbours.extend(by_distance.clone().min().map(|(_, next)| next));
        neighbours.extend(by_distance.max().map(|(_, previous)| previous));
    }
    neighbours.sort_unstable();
    neighbours.dedup();
    neighbours
}

/// Returns the peer that follows `local` on the first ring. A rumor that each member passes to its successor misses none.
pub fn successor(local: NodeId, peers: impl Iterator<Item = NodeId>) -> Option<NodeId> {
    peers.min_by_key(|peer| distance(0, local, *peer))
}

fn distance(ring: u64, from: NodeId, to: NodeId) -> u64 {
    position(ring, to).wrapping_sub(position(ring, from))
}

/// This is the output function of SplitMix64. Releases that differed in it would need twice as many connections.
fn position(ring: u64, member: NodeId) -> u64 {
    let state = member.0.wrapping_add((ring + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use model::WriterId;
    use proptest::prelude::*;

    use super::*;
    use crate::zones::ZoneAnnouncement;

    type Graph = BTreeMap<NodeId, Vec<NodeId>>;

    /// Returns the neighbours of each member. Zone 0 stands for a cluster without zones.
    fn graph(zone_by_id: &BTreeMap<u64, u8>) -> Graph {
        let name = |zone: &u8| (*zone > 0).then(|| format!("z{zone}"));
        let neighbours_of = |(local, own_zone): (&u64, &u8)| {
            let mut zones = Zones::new(name(own_zone));
            let mut peers = Vec::new();
            for (id, zone) in zone_by_id.iter().filter(|(id, _)| *id != local) {
                let announcement = ZoneAnnouncement { own: name(zone), others: Vec::new() };
                zones.record(NodeId(*id), WriterId(1), announcement, &Default::default());
                peers.push(NodeId(*id));
            }
            (NodeId(*local), choose_neighbours(NodeId(*local), &peers, &zones, NEIGHBOURS_MAX))
        };
        zone_by_id.iter().map(neighbours_of).collect()
    }

    fn is_connected(graph: &Graph, is_included: impl Fn(NodeId) -> bool) -> bool {
        let included: BTreeSet<NodeId> = graph.keys().copied().filter(|id| is_included(*id)).collect();
        let mut queue = Vec::from_iter(included.first().copied());
        let mut reached = BTreeSet::new();
        while let Some(member) = queue.pop() {
            if included.contains(&member) && reached.insert(member) {
                queue.extend(&graph[&member]);
            }
        }
        reached == included
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn graph_is_bounded_mutual_and_connected_within_and_between_zones(
            zone_by_id in prop_oneof![
                prop::collection::btree_map(any::<u64>(), Just(0_u8), 1..80),
                prop::collection::btree_map(any::<u64>(), prop_oneof![20 => Just(1_u8), 5 => Just(2), 1 => 3..9_u8], 1..80),
            ],
        ) {
            let graph = graph(&zone_by_id);
            for (member, neighbours) in &graph {
                prop_assert!(neighbours.len() <= NEIGHBOURS_MAX);
                prop_assert!(graph.len() > NEIGHBOURS_MAX + 1 || neighbours.len() == graph.len() - 1);
                prop_assert!(neighbours.iter().all(|neighbour| graph[neighbour].contains(member)));
            }
            prop_assert!(is_connected(&graph, |_| true));
            for zone in zone_by_id.values() {
                prop_assert!(is_connected(&graph, |id| zone_by_id[&id.0] == *zone));
            }
        }
    }

    #[test]
    fn failure_changes_only_the_neighbours_of_adjacent_members() {
        let mut members: BTreeMap<u64, u8> = (1..=100).map(|id| (id, 0)).collect();
        let before = graph(&members);
        members.remove(&7);
        for (member, neighbours) in graph(&members) {
            assert!(neighbours == before[&member] || before[&NodeId(7)].contains(&member), "{member}");
        }
    }
}
