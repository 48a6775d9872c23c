//! Scenarios for members that leave or are evicted.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n, and
//! `put_acked(host, n, ..)` writes key n. The scenarios use these terms:
//!
//! - The *watermark* is the time up to which every member has every write. It is computed from the *summary
//!   vectors*, in which the members publish how much of each other's data they have.
//! - A *context* is the version vector of the writes that a client has seen. It also covers every write up to
//!   its *floor*, a time that is taken from the watermark.
//! - A *rumor* is a new write that is gossiped immediately. Without rumors, writes spread only through
//!   anti-entropy *sessions*.
//! - A member's *addition* is the record of its admission. Its *introducer* is the member that admitted it.
//! - An *orphan* is a node that joined during a partition. The members on the other side evicted its
//!   introducer without knowing of the new node.

use gossip::core::ServingState;
use gossip::meta::Meta;
use gossip::rules::Rule;
use model::{Hlc, NodeId};

use super::{Scenario, h, partition, secs, without_clock_check, without_rumors};
use crate::checks::Violation;
use crate::client::{OpResult, ReceivedContextToken, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::ResyncAfterReconfiguration,
        description: "One of three members, whose clock is slow, deletes a value and is then evicted. One \
                remaining member has the delete, and the other was partitioned. If their old summary vectors \
                still counted, the watermark would pass the delete immediately. The tombstone would be \
                collected, and the value would reappear.",
        configure: |config| {
            short_purge_grace_without_rumors(config);
            without_clock_check(config);
        },
        script: delete_by_removed_member,
    },
    Scenario {
        rule: Rule::HandOverBeforeLeaving,
        description: "A partitioned node accepts a write and is then asked to leave. If it left immediately, \
                the write would be lost.",
        configure: without_rumors,
        script: leave_with_unreplicated_write,
    },
    Scenario {
        rule: Rule::RemoveLateAdditions,
        description: "A partitioned member admits a new node. The other members evict that member, and their \
                watermark passes the time of the admission. Every write replaces those values of its key \
                that are older than the watermark. If the new node remained a member, the others would \
                therefore overwrite its values without having seen them.",
        configure: gc_without_rumors,
        script: orphan_reaches_cluster_after_partition,
    },
    Scenario {
        rule: Rule::NeverReadmitMember,
        description: "A partitioned member admits a new node and is then evicted. The new node later \
                contacts its seed to find the other members. If the seed admitted it again, the seed would \
                wrongly assume that the node wrote nothing before that second admission.",
        configure: gc_without_rumors,
        script: orphan_contacts_seed,
    },
    Scenario {
        rule: Rule::EvictionNeedsEstablishedMajority,
        description: "One of three members is partitioned and admits two new nodes, which gives its side \
                three of five members. If the new nodes could form a majority, each side would evict the \
                other's members, and the merged membership would contain none of the original three.",
        configure: gc_without_rumors,
        script: majority_of_new_members,
    },
    Scenario {
        rule: Rule::NoHandOverToLeavingNode,
        description: "Two nodes are asked to leave at the same time. Each has a write that the third, \
                partitioned member lacks. If they handed over to each other, both would exit and the writes \
                would be lost.",
        configure: without_rumors,
        script: two_nodes_leave_concurrently,
    },
    Scenario {
        rule: Rule::ClientFloorIsBounded,
        description: "A partitioned member accepts a write. The others evict it, and their watermark passes \
                that write. A client reads at one of them and uses the context token at the evicted node, \
                which does not know of its eviction. If that node trusted the token's floor, the client \
                would overwrite a value that it never saw.",
        configure: gc_without_rumors,
        script: context_token_used_at_removed_member,
    },
];

fn gc_without_rumors(config: &mut SimConfig) {
    without_rumors(config);
    config.core.gc_enabled = true;
}

fn short_purge_grace_without_rumors(config: &mut SimConfig) {
    gc_without_rumors(config);
    config.core.purge_grace = secs(1);
}

impl World {
    fn meta(&self, host: HostId) -> Result<Meta, Violation> {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.map_or_else(
            || self.scenario_error("the host has no running member"),
            |member| Ok(member.core.meta().clone()),
        )
    }

    /// Waits until each host's watermark has reached the addition of every member. The members are then
    /// *established*, which means that all members know of them. An eviction needs a majority of the
    /// established members.
    fn wait_until_members_established(&mut self, hosts: &[HostId]) -> Result<(), Violation> {
        let has_watermark_past_additions = |world: &Self, host: &HostId| {
            let meta = world.meta(*host).ok();
            let all_below_watermark = |meta: Meta| {
                let mut additions = meta.membership.members().filter_map(|id| meta.membership.addition(id));
                additions.all(|addition| addition.added_at <= meta.stability.watermark)
            };
            meta.is_some_and(all_below_watermark)
        };
        if self
            .run_until(secs(90), |world| hosts.iter().all(|host| has_watermark_past_additions(world, host)))?
        {
            return Ok(());
        }
        self.scenario_error("the watermark did not pass the additions")
    }

    fn has_exited(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.permanent_exit_reason.is_some())
    }

    /// Returns whether the membership of `host` records the removal of the node on `other`.
    fn knows_of_removal(&self, host: HostId, other: HostId) -> bool {
        let node = self.hosts.get(&other).and_then(|host| host.stored_meta()).map(|meta| meta.node);
        let meta = self.meta(host).ok();
        meta.zip(node).is_some_and(|(meta, node)| meta.membership.removal(node).is_some())
    }
}

fn delete_by_removed_member(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(25))?;
    // Set host 3's clock back. Timestamps never decrease, so host 3's timestamps stand still for a minute
    // while those of the other hosts advance.
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: -60_000 });
    world.run_for(secs(10))?;
    // This write makes the members publish new summary vectors, which an idle member does not do.
    world.put_acked(h(1), 2, "an idle member would not publish", None)?;
    world.run_for(secs(30))?;
    world.inject(&partition(&[1], secs(20)));
    world.run_for(secs(8))?;
    let delete_dot = match world.delete(h(3), &key(1), None) {
        OpResult::Written(Some(dot)) => dot,
        other => return world.scenario_error(&format!("the delete was not accepted: {other:?}")),
    };
    world.run_for(secs(6))?;
    let (value_count, _) = world.read_all_siblings(h(2), 1)?;
    if value_count > 0 {
        return world.scenario_error("host 2 did not receive the delete");
    }
    world.inject(&Fault::Crash {
        host: h(3),
        // `Prefix` is in thousandths, so all unflushed writes survive.
        surviving: SurvivingWrites::Prefix(1_000),
        power_loss: true,
        downtime: secs(300),
        new_address: false,
    });
    world.inject(&Fault::Evict { host: h(2), target: h(3), force: true });
    // Host 1 must learn of the eviction and publish its summary vector before it completes a session with
    // host 2. The slow link ensures this order, and the partition then interrupts the session.
    world.inject(&Fault::SlowNetwork { a: h(1), b: h(2), factor: 400, duration: secs(60) });
    if !world.run_until(secs(30), |world| world.knows_of_removal(h(1), h(3)))? {
        return world.scenario_error("host 1 did not learn of the removal");
    }
    world.inject(&partition(&[1], secs(3)));
    let watermark_passed = |world: &World| {
        world
            .meta(h(2))
            .is_ok_and(|meta: Meta| meta.stability.watermark >= delete_dot.hlc && delete_dot.hlc > Hlc::ZERO)
    };
    // If the watermark passes the delete, keep host 1 cut off until host 2 has purged the tombstone.
    if world.run_until(secs(30), watermark_passed)? {
        world.inject(&partition(&[1], secs(60)));
        world.run_for(secs(60))?;
    }
    world.run_for(secs(30))?;
    for host in [h(1), h(2)] {
        let (value_count, _) = world.read_all_siblings(host, 1)?;
        if value_count > 0 {
            // "quiet" is the name of the check that the cluster converges to the right data.
            world.record_check(
                "quiet",
                Err(format!("{host} has a deleted value although {} had seen the delete", h(2))),
            );
        }
    }
    world.check_all()
}

fn leave_with_unreplicated_write(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&partition(&[1], secs(8)));
    world.put_acked(h(1), 1, "value", None)?;
    world.inject(&Fault::Leave { host: h(1), force: false });
    if world.run_until(secs(60), |world| world.has_exited(h(1)))? {
        return world.check_all();
    }
    world.scenario_error("the node did not leave")
}

/// Partitions host 1 for 90 s. Host 1 admits host 4, and the other members evict host 1. Returns host 4's
/// node ID once the watermark of the remaining members has passed host 4's addition.
fn create_orphan(world: &mut World, seeds: &[HostId]) -> Result<NodeId, Violation> {
    world.start_cluster(3)?;
    world.wait_until_members_established(&[h(1), h(2), h(3)])?;
    world.inject(&partition(&[1, 4], secs(90)));
    world.add_and_start_host(h(4), "n4", seeds);
    world.wait_until_serving(&[h(4)])?;
    // The contexts of hosts 2 and 3 will cover this write through their floors, although neither host has it.
    world.put_acked(h(4), 1, "the orphan's value", None)?;
    world.run_for(secs(10))?;
    world.inject(&Fault::Evict { host: h(2), target: h(1), force: false });
    if !world.run_until(secs(7), |world| world.knows_of_removal(h(2), h(1)))? {
        return world.scenario_error("the majority did not evict host 1");
    }
    let meta = world.meta(h(4))?;
    let added_at = meta.membership.addition(meta.node).map_or(Hlc::MAX, |addition| addition.added_at);
    let watermark_passed = |world: &World| {
        world.meta(h(2)).is_ok_and(|meta| meta.stability.watermark >= added_at.next().unwrap_or(added_at))
    };
    if !world.run_until(secs(60), watermark_passed)? {
        return world.scenario_error("the watermark did not pass the addition");
    }
    Ok(meta.node)
}

/// Waits until the cluster learns of the orphan, and then writes to the key that the orphan wrote.
fn write_to_orphan_key(world: &mut World, orphan: NodeId) -> Result<(), Violation> {
    let knows_addition =
        |world: &World| world.meta(h(2)).is_ok_and(|meta| meta.membership.addition(orphan).is_some());
    if !world.run_until(secs(120), knows_addition)? {
        return world.scenario_error("the cluster did not learn of the addition");
    }
    world.put_acked(h(2), 1, "a value of host 2", None)?;
    world.run_for(secs(30))
}

fn orphan_reaches_cluster_after_partition(world: &mut World) -> Result<(), Violation> {
    let orphan = create_orphan(world, &[h(1)])?;
    world.run_for(secs(10))?;
    write_to_orphan_key(world, orphan)
}

fn orphan_contacts_seed(world: &mut World) -> Result<(), Violation> {
    let orphan = create_orphan(world, &[h(1), h(2)])?;
    // The members move to new addresses, so the orphan can reach the cluster only through its seed's host
    // name.
    for host in [h(2), h(3)] {
        world.inject(&Fault::Restart { host, downtime: secs(1), new_address: true });
        world.run_for(secs(5))?;
    }
    write_to_orphan_key(world, orphan)
}

fn majority_of_new_members(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.wait_until_members_established(&[h(1), h(2), h(3)])?;
    world.inject(&partition(&[1, 4, 5], secs(40)));
    for id in [4, 5] {
        world.add_and_start_host(h(id), &format!("n{id}"), &[h(1)]);
    }
    world.wait_until_serving(&[h(4), h(5)])?;
    world.run_for(secs(8))?;
    for (host, target) in [(1, 2), (1, 3), (2, 1)] {
        world.inject(&Fault::Evict { host: h(host), target: h(target), force: false });
        world.run_for(secs(1))?;
    }
    if !world.run_until(secs(8), |world| world.knows_of_removal(h(2), h(1)))? {
        return world.scenario_error("the majority did not evict host 1");
    }
    world.run_for(secs(60))?;
    let is_serving = |id: u16| {
        let member = world.hosts.get(&h(id)).and_then(|host| host.member());
        member.is_some_and(|member| {
            member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready)
        })
    };
    if is_serving(2) && is_serving(3) {
        Ok(())
    } else {
        world.scenario_error("hosts 2 and 3 stopped serving")
    }
}

fn two_nodes_leave_concurrently(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.inject(&partition(&[3], secs(12)));
    for host in [h(1), h(2)] {
        world.put_acked(host, host.0, "value", None)?;
    }
    for host in [h(1), h(2)] {
        world.inject(&Fault::Leave { host, force: false });
    }
    if world.run_until(secs(60), |world| world.has_exited(h(1)) && world.has_exited(h(2)))? {
        return world.check_all();
    }
    world.scenario_error("the nodes did not leave")
}

fn context_token_used_at_removed_member(world: &mut World) -> Result<(), Violation> {
    let context_token = world.context_token_covering_unreplicated_write()?;
    // This write must replace only the values that the client was shown.
    world.put_acked(h(2), 1, "over what was shown", Some(&context_token))?;
    world.run_for(secs(30))
}

impl World {
    /// Partitions host 2 and writes a value there. The other members then evict host 2, which does not learn
    /// of its eviction. Returns a context token from host 1. The token's floor covers that write, although
    /// host 1 never received it.
    fn context_token_covering_unreplicated_write(&mut self) -> Result<ReceivedContextToken, Violation> {
        self.start_cluster(3)?;
        self.put_acked(h(1), 1, "known to all", None)?;
        self.wait_until_members_established(&[h(1), h(2), h(3)])?;
        self.inject(&partition(&[2], secs(90)));
        let write_time = match self.put(h(2), &key(1), "known to one".into(), None) {
            OpResult::Written(Some(dot)) => dot.hlc,
            other => return self.scenario_error(&format!("the write was not accepted: {other:?}")),
        };
        self.run_for(secs(10))?;
        self.inject(&Fault::Evict { host: h(1), target: h(2), force: false });
        if !self.run_until(secs(7), |world| world.knows_of_removal(h(1), h(2)))? {
            return self.scenario_error("the majority did not evict host 2");
        }
        let watermark_passed =
            |world: &World| world.meta(h(1)).is_ok_and(|meta| meta.stability.watermark > write_time);
        if !self.run_until(secs(60), watermark_passed)? {
            return self.scenario_error("the watermark did not pass the write");
        }
        self.put_acked(h(1), 1, "known to two", None)?;
        self.run_for(secs(1))?;
        let (_, context_token) = self.read_all_siblings(h(1), 1)?;
        context_token.map_or_else(|| self.scenario_error("the read returned no context token"), Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::HostSettings;
    use crate::world::seed_name;

    /// Hosts 1 and 3 evict the partitioned host 2, which then force-evicts both of them. From then on, host
    /// 2's watermark does not imply that they have its writes. Host 2 must therefore not trust the floor of
    /// their context tokens, even if its own watermark has passed that floor.
    #[test]
    fn context_token_from_force_evicted_member_does_not_overwrite_unseen_value() {
        let mut config = SimConfig { seed: 1, ..SimConfig::default() };
        gc_without_rumors(&mut config);
        let mut world = World::new(&config);
        let mut scenario = || {
            let context_token = world.context_token_covering_unreplicated_write()?;
            for target in [h(1), h(3)] {
                world.inject(&Fault::Evict { host: h(2), target, force: true });
            }
            world.run_for(secs(10))?;
            world.put_acked(h(2), 1, "over what was shown", Some(&context_token))?;
            let (value_count, _) = world.read_all_siblings(h(2), 1)?;
            assert_eq!(value_count, 2, "the unseen value must survive");
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// A new node is admitted but cannot persist its membership, because its disk is full. Its introducer
    /// then starts to leave, and the new node sends a second join request. A leaving member normally rejects
    /// join requests. The introducer must accept this request, because the new node is already a member and
    /// no other member can take over the data. The random run with seed 700049931 found this case.
    #[test]
    fn leaving_member_accepts_repeated_join_request() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            world.start_cluster(1)?;
            world.put_acked(h(1), 1, "one", None)?;
            world.add_host(
                h(2),
                HostSettings {
                    name: "n2".into(),
                    seeds: vec![seed_name(h(1))],
                    can_create_cluster_despite_seeds: false,
                },
            );
            world.inject(&Fault::DiskFull { host: h(2), duration: secs(30) });
            world.start(h(2));
            let has_two_members =
                |world: &World| world.meta(h(1)).is_ok_and(|meta| meta.membership.len() == 2);
            world.wait_until("host 2 is admitted", has_two_members)?;
            world.run_for(secs(1))?;
            assert!(world.hosts.get(&h(2)).is_some_and(crate::host::Host::is_down), "host 2 should be down");
            world.inject(&Fault::Leave { host: h(1), force: false });
            world.run_for(secs(60))?;
            world.start(h(2));
            world.wait_until("host 1 has left", |world| world.has_exited(h(1)))?;
            assert!(world.has_record(h(2), &key(1)), "the key was not handed over");
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// Both members start to leave before either learns that the other is leaving. Neither can hand over its
    /// data until a new node joins, so one of them must admit that node.
    #[test]
    fn admits_new_node_when_all_members_are_leaving() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            world.start_cluster(2)?;
            world.put_acked(h(1), 1, "one", None)?;
            for host in [h(1), h(2)] {
                world.inject(&Fault::Leave { host, force: false });
            }
            world.run_for(secs(5))?;
            world.add_and_start_host(h(3), "n3", &[h(1), h(2)]);
            world.wait_until_serving(&[h(3)])?;
            world.wait_until("hosts 1 and 2 have left", |world| {
                [h(1), h(2)]
                    .iter()
                    .all(|id| world.hosts.get(id).is_some_and(|host| host.permanent_exit_reason.is_some()))
            })?;
            assert!(world.has_record(h(3), &key(1)), "the key was not handed over");
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }
}
