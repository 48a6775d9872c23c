//! Scenarios for joining a cluster, replacing members, failure detection and the pruning of removed node IDs.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n, and
//! `put_acked(host, n, ..)` writes key n.

use std::time::Duration;

use gossip::rules::Rule;
use model::Hlc;

use super::{Scenario, default_config, h, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::network::DatagramDirections;
use crate::world::{SimConfig, World, seed_name};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::EvictionNeedsMajority,
        description: "Two members are partitioned, and on each side a new node asks to join under the other \
                member's name. If each member evicted the other, the merged membership would contain \
                neither.",
        configure: default_config,
        script: mutual_eviction,
    },
    Scenario {
        rule: Rule::RandomClusterId,
        description: "Two nodes that are allowed to create a cluster start on opposite sides of a partition, \
                and each creates one. Both clusters have data when the partition ends, so they must stay \
                separate.",
        configure: default_config,
        script: two_founders,
    },
    Scenario {
        rule: Rule::BehindNodeRejectsClients,
        description: "A node joins a cluster that has data, and clients read from it immediately. It must \
                not report an existing key as missing.",
        configure: default_config,
        script: read_at_joining_node,
    },
    Scenario {
        rule: Rule::JoinReplacesDownMember,
        description: "A member's disk is wiped, and it rejoins under the same name with a new ID. If the new \
                ID did not replace the old one, the old ID would stay in the membership forever.",
        configure: default_config,
        script: wiped_member_rejoins,
    },
    Scenario {
        rule: Rule::ReplacementIsEviction,
        description: "A member is cut off from one of its two peers. A new node asks that peer for admission \
                under the member's name. A single peer must not be able to replace the member.",
        configure: default_config,
        script: second_node_with_same_name,
    },
    Scenario {
        rule: Rule::ConnectionImpliesAlive,
        description: "All datagrams between the members are lost, but connections work. Each member accepts \
                writes. If only heartbeats could show that a member is alive, these writes would never \
                replicate.",
        configure: default_config,
        script: all_datagrams_lost,
    },
    Scenario {
        rule: Rule::CollectRemovedMembers,
        description: "A partitioned member admits a new node. On the other side, nodes join and leave until \
                the members start to prune removed IDs. An unknown ID that was added before the pruning \
                cutoff counts as removed. If these members took the cutoff from their clocks, they would \
                treat the new node as already removed when the partition ends.",
        configure: low_id_pruning_threshold,
        script: join_during_id_pruning,
    },
];

fn mutual_eviction(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.add_and_start_host(h(3), "n2", &[h(1)]);
    world.add_and_start_host(h(4), "n1", &[h(2)]);
    world.inject(&Fault::Partition { group: vec![h(1), h(3)], one_way: false, duration: secs(20) });
    world.run_for(secs(15))?;
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(2), 1, "two", None)?;
    world.run_for(secs(15))
}

fn two_founders(world: &mut World) -> Result<(), Violation> {
    for (id, other) in [(1, 2), (2, 1)] {
        let settings = HostSettings {
            name: format!("n{id}"),
            seeds: vec![seed_name(h(other))],
            can_create_cluster_despite_seeds: true,
        };
        world.add_host(h(id), settings);
    }
    world.inject(&Fault::Partition { group: vec![h(1)], one_way: false, duration: secs(12) });
    world.start(h(1));
    world.start(h(2));
    let both_hosts: [HostId; 2] = [h(1), h(2)];
    world.wait_until_serving(&both_hosts)?;
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(2), 1, "two", None)?;
    world.run_for(secs(20))?;
    // A cluster's *watermark* is the time up to which all of its members have every write. By now, each
    // cluster's watermark is later than the other cluster's write. If the clusters merged, each member would
    // receive an unknown value from before its watermark. The member would conclude that this value had been
    // replaced, and the value would end up in a quarantine file.
    for (id, value) in both_hosts.iter().zip(["one", "two"]) {
        let result = world.get(*id, &key(1), /* all_siblings */ true);
        if !matches!(&result, OpResult::Read(values, _) if *values == [value]) {
            let reason = format!("{id} returned {result:?}, but its own cluster has {value}");
            // "knowing" is the check that a node's responses reflect the writes that the node must have.
            world.record_check("knowing", Err(reason));
        }
    }
    world.check_all()
}

fn read_at_joining_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    for key_number in 0..30 {
        world.put_acked(h(1), key_number, "value", None)?;
    }
    world.run_for(secs(3))?;
    world.add_and_start_host(h(3), "n3", &[h(1)]);
    // Read every 50 µs for up to two seconds, to hit the short time in which the node has no data yet.
    for _ in 0..40_000 {
        world.run_for(Duration::from_micros(50))?;
        // The read may be refused. If it succeeds, the invariant checks verify its result.
        let _ = world.get(h(3), &key(7), /* all_siblings */ false);
        if world.accepts_writes(h(3)) {
            return world.run_for(secs(2));
        }
    }
    world.scenario_error("the new node never started serving")
}

fn wiped_member_rejoins(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(3), 1, "value", None)?;
    world.run_for(secs(2))?;
    world.inject(&Fault::WipeDisk { host: h(3), downtime: secs(1) });
    world.run_for(secs(2))?;
    world.wait_until_serving(&[h(1), h(2), h(3)])
}

fn second_node_with_same_name(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.add_and_start_host(h(4), "n3", &[h(1)]);
    world.inject(&Fault::Partition { group: vec![h(1), h(4)], one_way: false, duration: secs(20) });
    world.run_for(secs(15))?;
    world.put_acked(h(3), 1, "value", None)?;
    world.run_for(secs(10))
}

/// Two members lose their disks in quick succession. The second member must be able to rejoin without waiting
/// for the *watermark*, the time up to which every member has every write. The watermark cannot advance while
/// that member's old ID is down, so such a wait would never end.
///
/// The watermark normally advances every ten seconds, so the test tries each of the ten offsets in that
/// cycle.
#[test]
fn second_wiped_member_rejoins_soon_after_first() {
    for extra_secs in 0..10 {
        let mut world = World::new(&crate::world::SimConfig { seed: extra_secs, ..Default::default() });
        world.start_cluster(3).unwrap();
        world.run_for(secs(12 + extra_secs)).unwrap();
        for host in [h(2), h(3)] {
            world.inject(&Fault::WipeDisk { host, downtime: secs(1) });
            world.run_for(secs(2)).unwrap();
            world.wait_until_serving(&[h(1), h(2), h(3)]).unwrap();
            world.run_for(secs(3)).unwrap();
        }
    }
}

// The next scenario covers members that are reachable by connections but not by heartbeats.

/// Long enough to outlast the scenario and the wait for convergence that follows it.
const FOREVER: std::time::Duration = secs(3_600);

fn all_datagrams_lost(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    write_with_datagrams_dropped(world, &[h(1), h(2)], DatagramDirections { outgoing: true, incoming: true })
}

/// Drops the datagrams of `hosts` from now on, and then writes at hosts 1 and 2.
fn write_with_datagrams_dropped(
    world: &mut World,
    hosts: &[HostId],
    DatagramDirections { outgoing, incoming }: DatagramDirections,
) -> Result<(), Violation> {
    world.inject(&Fault::DropDatagrams { hosts: hosts.to_vec(), outgoing, incoming, duration: FOREVER });
    world.run_for(secs(10))?;
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(2), 2, "two", None)?;
    world.run_for(secs(10))
}

// The next scenario covers a cluster whose machines are replaced repeatedly, so that the IDs of removed nodes
// must eventually be pruned.

/// Lowers the threshold for pruning removed node IDs to eight.
fn low_id_pruning_threshold(config: &mut SimConfig) {
    config.core.membership_gc_threshold = 8;
}

impl World {
    /// Adds hosts without starting them. A partition separates its group only from the hosts that exist when
    /// it is injected. A host that will start later, outside the group, must therefore be added beforehand.
    fn add_stopped_hosts(&mut self, host_numbers: impl IntoIterator<Item = u16>) {
        for id in host_numbers {
            let seeds = vec![seed_name(h(1))];
            self.add_host(
                h(id),
                HostSettings { name: format!("n{id}"), seeds, can_create_cluster_despite_seeds: false },
            );
        }
    }

    /// Starts a host, waits until it has joined, and then makes it leave.
    fn join_and_leave(&mut self, id: HostId) -> Result<(), Violation> {
        self.start(id);
        self.wait_until_serving(&[id])?;
        self.inject(&Fault::Leave { host: id, force: false });
        self.wait_until("the node has left", |world| {
            world.hosts.get(&id).is_some_and(|host| host.permanent_exit_reason.is_some())
        })
    }

    fn has_pruned_ids(&self, host: HostId) -> bool {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.is_some_and(|member| member.core.meta().membership.gc_cutoff() > Hlc::ZERO)
    }
}

fn join_during_id_pruning(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.add_stopped_hosts([4, 5, 6, 7, 9]);
    for id in 4..=5 {
        world.join_and_leave(h(id))?;
    }
    world.inject(&Fault::Partition { group: [h(3), h(8)].into(), one_way: false, duration: secs(90) });
    world.add_and_start_host(h(8), "n8", &[h(3)]);
    world.wait_until_serving(&[h(8)])?;
    world.put_acked(h(8), 1, "the new node's value", None)?;
    for id in 6..=7 {
        world.join_and_leave(h(id))?;
    }
    // This lets the clocks of the connected members pass the time at which host 8 was added.
    world.run_for(secs(15))?;
    world.join_and_leave(h(9))?;
    let all_hosts = [1, 2, 3, 8].map(h);
    world.wait_until("all members have pruned the removed IDs", |world| {
        all_hosts.iter().all(|host| world.has_pruned_ids(*host))
    })?;
    world.wait_until_serving(&all_hosts)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use gossip::core::CoreConfig;
    use gossip::membership::IDS_MAX;

    use super::*;
    use crate::client::key;
    use crate::disk::SurvivingWrites;
    use crate::throttle::ThrottledLink;
    use crate::world::gossip_address;

    /// Asserts that three members converge with a fourth that joins while datagrams are being dropped.
    fn assert_converges(hosts: &[HostId], directions: DatagramDirections) {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        world.start_cluster(3).unwrap();
        write_with_datagrams_dropped(&mut world, hosts, directions).unwrap();
        world.add_and_start_host(h(4), "n4", &[h(1)]);
        world.wait_until_serving(&[h(4)]).unwrap();
        world.put_acked(h(4), 3, "three", None).unwrap();
        world.run_until_quiescent().unwrap();
    }

    #[test]
    fn converges_when_datagrams_from_one_node_are_dropped() {
        assert_converges(&[h(2)], DatagramDirections { outgoing: true, incoming: false });
    }

    /// Writes that are in flight on a slow link start a repair every second. In some of the runs, both members
    /// therefore mark each other down during a repair, which keeps the connections open.
    #[test]
    fn reconnects_when_heartbeats_stop_during_a_repair() {
        for seed in 0..10 {
            let mut world = World::new(&SimConfig { seed, ..SimConfig::default() });
            world.start_cluster(2).unwrap();
            let (hosts, round_trip) = (vec![h(1), h(2)], Duration::from_millis(100));
            let link = ThrottledLink { bytes_per_second: 1 << 20, round_trip, loss_permille: 0 };
            world.inject(&Fault::Throttle { a: h(1), b: h(2), link, duration: secs(20) });
            world.inject(&Fault::DropDatagrams { hosts, outgoing: true, incoming: true, duration: FOREVER });
            for number in 0..100 {
                world.put(h(1 + number % 2), &key(number), "value".into(), None);
                world.run_for(round_trip / 2).unwrap();
            }
            assert_eq!(world.run_until_quiescent(), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn converges_when_datagrams_to_one_node_are_dropped() {
        assert_converges(&[h(2)], DatagramDirections { outgoing: false, incoming: true });
    }

    #[test]
    fn converges_when_datagrams_to_and_from_one_node_are_dropped() {
        assert_converges(&[h(2)], DatagramDirections { outgoing: true, incoming: true });
    }

    #[test]
    fn converges_when_all_datagrams_are_dropped() {
        assert_converges(&[h(1), h(2), h(3), h(4)], DatagramDirections { outgoing: true, incoming: true });
    }

    /// Wipes the disk of one of four members in each round, after which the node rejoins under its old name.
    /// Returns the largest number of IDs that a membership contained.
    fn replace_nodes_repeatedly(rounds: u16, gc_threshold: usize) -> usize {
        let mut config = SimConfig { seed: 1, ..SimConfig::default() };
        config.core.membership_gc_threshold = gc_threshold;
        let mut world = World::new(&config);
        let mut scenario = || {
            world.start_cluster(4)?;
            let mut max_ids = 0;
            for round in 0..rounds {
                let host = h(round % 3 + 2);
                world.inject(&Fault::WipeDisk { host, downtime: secs(1) });
                world.run_for(secs(2))?;
                world.wait_until("the node has rejoined", |world| world.accepts_writes(host))?;
                world.run_for(secs(5))?;
                let member = world.hosts.get(&host).and_then(|host| host.member());
                max_ids = max_ids.max(member.map_or(0, |member| member.core.meta().membership.id_count()));
            }
            Ok::<_, Violation>(max_ids)
        };
        scenario().unwrap()
    }

    #[test]
    fn repeated_replacement_keeps_membership_bounded() {
        let max_ids = replace_nodes_repeatedly(200, 64);
        assert!((32..128).contains(&max_ids), "a membership had {max_ids} IDs");
    }

    #[test]
    #[ignore = "heavy: .ci/run heavy runs it"]
    fn default_id_limit_keeps_membership_bounded() {
        let max_ids = replace_nodes_repeatedly(1_100, CoreConfig::default().membership_gc_threshold);
        assert!((512..IDS_MAX).contains(&max_ids), "a membership had {max_ids} IDs");
    }

    /// A node is evicted while it is down, and restarts after all members have pruned its ID.
    #[test]
    fn node_with_pruned_id_neither_serves_nor_resurrects_data() {
        let mut config = SimConfig { seed: 1, ..SimConfig::default() };
        low_id_pruning_threshold(&mut config);
        let mut world = World::new(&config);
        let mut scenario = || {
            world.start_cluster(4)?;
            world.put_acked(h(1), 1, "old", None)?;
            world.run_for(secs(25))?;
            let downtime = secs(240);
            world.inject(&Fault::Crash {
                host: h(4),
                // `Prefix` is in thousandths, so all unflushed writes survive.
                surviving: SurvivingWrites::Prefix(1_000),
                power_loss: false,
                downtime,
                new_address: false,
            });
            world.run_for(secs(15))?;
            world.inject(&Fault::Evict { host: h(1), target: h(4), force: false });
            world.run_for(secs(5))?;
            let delete_result = world.delete(h(1), &crate::client::key(1), None);
            assert!(matches!(delete_result, crate::client::OpResult::Written(_)), "{delete_result:?}");
            world.add_stopped_hosts(5..=8);
            for id in 5..=8 {
                world.join_and_leave(h(id))?;
            }
            world.wait_until("the ID is pruned", |world| (1..=3).all(|id| world.has_pruned_ids(h(id))))?;
            world.run_for(secs(250))?;
            assert!(!world.accepts_writes(h(4)), "the evicted node is serving");
            let frames_before = world.stats().frames;
            world.run_for(secs(60))?;
            let frames = world.stats().frames - frames_before;
            assert!(frames < 2_000, "{frames} frames in an idle minute");
            let value_counts =
                (1..=3).map(|id| world.read_all_siblings(h(id), 1).map(|(value_count, _)| value_count));
            value_counts.collect::<Result<Vec<_>, _>>()
        };
        assert_eq!(scenario().unwrap(), [0, 0, 0]);
    }

    // The following tests cover a member that restarts and finds that its seeds belong to another cluster.

    impl World {
        /// Starts one cluster on hosts 1 to 3 and another on hosts 4 and 5, and writes a key to each.
        fn start_two_clusters(&mut self) -> Result<(), Violation> {
            self.start_cluster(3)?;
            self.add_and_start_host(h(4), "n4", &[]);
            self.add_and_start_host(h(5), "n5", &[h(4)]);
            self.wait_until_serving(&[h(4), h(5)])?;
            self.put_acked(h(1), 1, "one", None)?;
            self.put_acked(h(4), 1, "other", None)?;
            self.run_for(secs(2))
        }

        /// Stops a node and replaces its seeds.
        fn stop_and_set_seeds(&mut self, host: HostId, seeds: &[String]) {
            self.stop(host);
            if let Some(host) = self.hosts.get_mut(&host) {
                host.settings.seeds = seeds.to_vec();
            }
        }

        /// Starts a node and returns whether it is serving after it has had time to contact its seeds.
        fn serves_after_start(&mut self, host: HostId) -> Result<bool, Violation> {
            self.start(host);
            self.run_for(secs(20))?;
            Ok(self.accepts_writes(host))
        }
    }

    fn world_with_two_clusters() -> World {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        world.start_two_clusters().unwrap();
        world
    }

    #[test]
    fn exits_if_all_seeds_are_in_another_cluster() {
        let mut world = world_with_two_clusters();
        // The node's own address is one of its seeds, as happens when all nodes share one configuration.
        world.stop_and_set_seeds(h(3), &[4, 5, 3].map(|id| seed_name(h(id))));
        assert!(!world.serves_after_start(h(3)).unwrap());
        // A single seed in the node's own cluster keeps it running.
        world.stop_and_set_seeds(h(2), &[4, 1].map(|id| seed_name(h(id))));
        assert!(world.serves_after_start(h(2)).unwrap());
    }

    #[test]
    fn keeps_running_if_a_seed_is_unreachable() {
        let mut world = world_with_two_clusters();
        world.stop(h(1));
        world.stop_and_set_seeds(h(3), &[4, 1].map(|id| seed_name(h(id))));
        assert!(world.serves_after_start(h(3)).unwrap());
    }

    /// Hosts 1 and 2 lose their disks, and each creates a new cluster by mistake. Host 3 still lists their
    /// addresses as members, so it must not conclude that its own data belongs to the wrong cluster.
    #[test]
    fn keeps_running_if_seeds_are_members_that_created_new_clusters() {
        let mut world = world_with_two_clusters();
        world.stop_and_set_seeds(h(3), &[1, 2].map(|id| gossip_address(h(id), 0)));
        for id in [1, 2] {
            world.stop_and_set_seeds(h(id), &[]);
            world.inject(&Fault::WipeDisk { host: h(id), downtime: secs(1) });
            world.start(h(id));
            world.wait_until_serving(&[h(id)]).unwrap();
            world.put_acked(h(id), 1, "astray", None).unwrap();
        }
        assert!(world.serves_after_start(h(3)).unwrap());
    }
}
