//! Creates a pre-formed cluster: its members start with the complete membership already on disk, so no node
//! has to join. Joining 1,000 nodes one by one would take a million messages, and the simulator's experiments
//! do not measure joins.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gossip::membership::{Addition, Membership, MembershipError};
use gossip::meta::Meta;
use model::{ClusterId, DigestKey, Hlc, NodeId};
use rand::RngExt;
use storage::MemoryEngine;

use crate::clock::WallClock;
use crate::disk::MetaFile;
use crate::host::{HostId, HostSettings};
use crate::world::{SimEvent, World, build_contact, gossip_address};

/// The largest cluster in which the simulated network has a random number generator for each pair of nodes.
/// Larger clusters have one for each sender.
const PER_PAIR_RNG_NODES_MAX: u16 = 64;
/// Each node starts at a random time within this window.
const STARTUP_WINDOW: Duration = Duration::from_millis(500);

impl World {
    /// Adds hosts 1 to `node_count` as members of one cluster, and schedules them to start.
    ///
    /// # Errors
    /// Returns an error if `node_count` exceeds the capacity of a membership.
    pub(crate) fn add_preformed_cluster(&mut self, node_count: u16) -> Result<(), MembershipError> {
        if node_count > PER_PAIR_RNG_NODES_MAX {
            self.net.use_rng_per_sender();
        }
        let mut rng = self.rng_source.derive("form", [0, 0]);
        let ids: Vec<(HostId, NodeId)> =
            (1..=node_count).map(|n| (HostId(n), NodeId(rng.random()))).collect();
        let membership = build_membership(&ids)?;
        let (cluster, digest_key) = (ClusterId(rng.random()), DigestKey(rng.random()));
        for (id, node) in ids {
            let name = format!("n{}", id.0);
            self.add_host(
                id,
                HostSettings {
                    name: name.clone(),
                    seeds: Vec::new(),
                    can_create_cluster_despite_seeds: false,
                },
            );
            // The metadata of a member that is up to date, with no eviction votes (`promises`) and no
            // progress in tombstone garbage collection (`stability`).
            let meta = Meta {
                node,
                name,
                cluster,
                digest_key: digest_key.clone(),
                membership: membership.clone(),
                promises: Default::default(),
                caught_up: true,
                stability: Default::default(),
                last_identical_ms: Default::default(),
                converged_ms: 0,
                quarantine_pending: false,
            };
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.has_prepopulated_disk = true;
            host.disk.engine = Some(Arc::new(MemoryEngine::new()));
            let mut files = host.disk.files.borrow_mut();
            (files.node_id, files.meta) = (Some(node), Some(MetaFile::new(Rc::new(meta))));
            drop(files);
            let start_time = STARTUP_WINDOW.mul_f64(rng.random_range(0.0..1.0));
            self.event_queue.push(start_time, SimEvent::Start { host: id });
        }
        Ok(())
    }
}

fn build_membership(ids: &[(HostId, NodeId)]) -> Result<Membership, MembershipError> {
    // All members were added just before the simulation starts.
    let added_at = |n: u16| Hlc::new(WallClock::default().unix_ms(Duration::ZERO).saturating_sub(1), n);
    let mut membership = Membership::default();
    // The first node is recorded as the one that admitted every member.
    let introducer = ids.first().map_or(NodeId(0), |(_, node)| *node);
    for (id, node) in ids {
        membership
            .add(*node, Addition { added_at: added_at(id.0), introducer, name: format!("n{}", id.0) })?;
        membership.set_contact(*node, build_contact(&gossip_address(*id, 0), added_at(id.0)))?;
    }
    Ok(membership)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Fault;
    use crate::world::SimConfig;

    /// In a large cluster, a member does not send its new address to every other member directly. The address
    /// must still reach all of them.
    #[test]
    fn large_cluster_learns_new_member_address() {
        let mut config = SimConfig { seed: 4, ..SimConfig::default() };
        config.core.gc_enabled = false;
        let mut world = World::new(&config);
        world.add_preformed_cluster(70).unwrap();
        world.run_for(Duration::from_secs(6)).unwrap();
        let moved_node = world.hosts.get(&HostId(3)).and_then(|host| host.member()).unwrap().node;
        world.inject(&Fault::Restart {
            host: HostId(3),
            downtime: Duration::from_millis(500),
            new_address: true,
        });
        let knows_new_address = |host: &crate::host::Host| {
            let meta = host.member().map(|member| member.core.meta());
            meta.and_then(|meta| meta.membership.contact(moved_node))
                .is_some_and(|contact| contact.gossip == "h3-1:7711")
        };
        let mut waited_secs = 0;
        while world.hosts.values().filter(|host| knows_new_address(host)).count() < 70 {
            assert!(waited_secs < 20, "some nodes lack the new address after {waited_secs} s");
            world.run_for(Duration::from_secs(1)).unwrap();
            waited_secs += 1;
        }
        world.check_all().unwrap();
    }

    /// At startup, every member must learn the new incarnation (the ID of the current run) of every other
    /// member. The members must batch these updates into a few frames. They must neither send one frame per
    /// pair of members nor resend the full membership repeatedly.
    #[test]
    fn large_cluster_startup_traffic_is_bounded() {
        const NODES: u16 = 100;
        let mut config = SimConfig { seed: 5, ..SimConfig::default() };
        config.core.gc_enabled = false;
        let mut world = World::new(&config);
        world.add_preformed_cluster(NODES).unwrap();
        world.monitor = Some(Box::default());
        world.run_for(Duration::from_secs(12)).unwrap();
        let versions: std::collections::BTreeSet<_> = world
            .hosts
            .values()
            .filter_map(|host| host.member().map(|member| member.core.membership_version()))
            .collect();
        assert_eq!(versions.len(), 1, "the membership versions differ");
        let traffic = &world.monitor.as_ref().unwrap().traffic;
        let frames_per_node = traffic.values().map(|sent| sent.frames).sum::<u64>() / u64::from(NODES);
        let bytes_per_node = traffic.values().map(|sent| sent.bytes).sum::<u64>() / u64::from(NODES);
        assert!(
            frames_per_node < 300 && bytes_per_node < 400_000,
            "{frames_per_node} frames, {bytes_per_node} bytes per node"
        );
    }
}
