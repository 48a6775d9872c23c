//! Scenarios for summary vectors and the watermark.
//!
//! A node's *summary vector* has one component for each member: the time up to which the node has all of that
//! member's data. Each node *publishes* its vector periodically. The *watermark* is the time up to which
//! every member has every write. It is computed as the minimum over all vectors.
//!
//! A node cannot tell whether it was only restarted or was restored from a backup. After every start it is
//! therefore *unvalidated*, until a session (a round of anti-entropy) with a peer shows that its disk is not
//! an old backup.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n, and
//! `put_acked(host, n, ..)` writes key n.

use std::time::Duration;

use gossip::core::Event;
use gossip::rules::Rule;

use super::{Scenario, default_config, h, manual_sessions, secs, without_clock_check};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::world::{SimConfig, World, seed_name};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::PublishOnlyDurable,
        description: "A session delivers a delete to a node with a slow disk, so the Merkle roots match \
                before the delete is durable. If the node published its summary vector now and then lost \
                power, the others would collect the tombstone while the value is still on its disk.",
        configure: manual_sessions,
        script: crash_with_slow_disk,
    },
    Scenario {
        rule: Rule::ClockStartsAboveWatermark,
        description: "A node whose clock is an hour slow joins a cluster and writes. If its timestamps were \
                not above the watermark, the other members would treat its writes as overwritten long ago.",
        configure: without_clock_check,
        script: join_with_slow_clock,
    },
    Scenario {
        rule: Rule::MembershipVersionIsHash,
        description: "Two partitioned members each admit a new node. If a membership's version were a change \
                counter, two different memberships would have the same version, and each side would trust \
                summary vectors that omit a member.",
        configure: default_config,
        script: concurrent_joins,
    },
    Scenario {
        rule: Rule::CapOwnComponentUntilValidated,
        description: "A node is restored from a backup that lacks one of its own writes, which the watermark \
                has already passed. The other members' clocks are ahead. If the node claimed to have all of \
                its own writes up to the present, its summary vector would look complete. A new write would \
                replace the missing one without having seen it.",
        configure: manual_sessions_without_clock_check,
        script: restored_node_whose_vector_looks_complete,
    },
    Scenario {
        rule: Rule::RestartIsReconfiguration,
        description: "Members A and B have a write that C lacks, and B's clock is ahead. A is restored from \
                a backup without the write, and syncs with C and then with B. If C's earlier session with B \
                still counted, all summary vectors would look complete although C has never seen the write.",
        configure: manual_sessions,
        script: restored_node_advances_peer_vector,
    },
];

fn manual_sessions_without_clock_check(config: &mut SimConfig) {
    manual_sessions(config);
    without_clock_check(config);
}

fn crash_with_slow_disk(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.sync_all_pairs(&[h(1), h(2)])?;
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_past_next_publication(secs(8))?;
    world.inject(&Fault::SlowDisk { host: h(2), factor: 200_000, duration: secs(30) });
    let Some(peer) = world.hosts.get(&h(2)).and_then(|host| host.member()).map(|member| member.node) else {
        return world.scenario_error("the host has no running member");
    };
    world.handle_core_event(h(1), Event::RepairRequest { peer });
    world.run_for(secs(6))?;
    world.inject(&Fault::Crash {
        host: h(2),
        surviving: SurvivingWrites::Nothing,
        power_loss: true,
        downtime: secs(1),
        new_address: false,
    });
    world.run_for(secs(3))?;
    world.restart_with_automatic_sessions()
}

fn join_with_slow_clock(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(25))?;
    let seeds = vec![seed_name(h(1))];
    world.add_host(
        h(3),
        HostSettings { name: "n3".to_owned(), seeds, can_create_cluster_despite_seeds: false },
    );
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: -3_600_000 });
    world.start(h(3));
    world.wait_until_serving(&[h(3)])?;
    world.put_acked(h(3), 2, "from an hour ago", None)?;
    world.run_for(secs(5))
}

fn concurrent_joins(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(15))?;
    for (id, seed) in [(3, 1), (4, 2)] {
        let seeds = vec![seed_name(h(seed))];
        world.add_host(
            h(id),
            HostSettings { name: format!("n{id}"), seeds, can_create_cluster_despite_seeds: false },
        );
    }
    world.inject(&Fault::Partition { group: vec![h(1), h(3)], one_way: false, duration: secs(8) });
    world.start(h(3));
    world.start(h(4));
    world.wait_until_serving(&[h(3), h(4)])?;
    if let OpResult::Refused(reason) = world.delete(h(3), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(40))
}

/// Backs up a host and then writes a key there, so that the backup lacks the write.
fn write_after_backup(world: &mut World, host: HostId) -> Result<(), Violation> {
    world.inject(&Fault::BackUp { host });
    world.run_for(secs(1))?;
    world.put_acked(host, 1, "behind the backup", None)
}

fn restored_node_whose_vector_looks_complete(world: &mut World) -> Result<(), Violation> {
    let all_hosts = [h(1), h(2), h(3)];
    world.start_cluster(3)?;
    for host in [h(1), h(3)] {
        world.inject(&Fault::ClockJump { host, delta_ms: 120_000 });
    }
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all_hosts)?;
    write_after_backup(world, h(2))?;
    let write_time = world.last_write_time(h(2), 1);
    world.sync_all_pairs(&all_hosts)?;
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all_hosts)?;
    if world.current_watermark(h(1)) < write_time {
        return world.scenario_error("the watermark did not pass the write");
    }
    world.inject(&Fault::Restore { host: h(2), downtime: Duration::from_millis(100) });
    let Some(peer) = world.hosts.get(&h(1)).and_then(|host| host.member()).map(|member| member.node) else {
        return world.scenario_error("the host has no running member");
    };
    world.run_for(Duration::from_millis(150))?;
    world.handle_core_event(h(2), Event::RepairRequest { peer });
    // The node serves immediately if the rule is disabled, and otherwise once it has caught up.
    let is_serving_with_new_watermark =
        |world: &World| world.current_watermark(h(2)) >= write_time && world.accepts_writes(h(2));
    if !world.run_until(secs(5), is_serving_with_new_watermark)? {
        return world.scenario_error("the restored node did not start serving");
    }
    world.put_acked(h(2), 1, "after", None)?;
    world.run_for(secs(1))?;
    world.restart_with_automatic_sessions()
}

/// Members A, B and C of the scenario's description are hosts 3, 2 and 1.
fn restored_node_advances_peer_vector(world: &mut World) -> Result<(), Violation> {
    let all_hosts = [h(1), h(2), h(3)];
    world.start_cluster(3)?;
    world.inject(&Fault::ClockJump { host: h(2), delta_ms: 120_000 });
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all_hosts)?;
    write_after_backup(world, h(3))?;
    let write_time = world.last_write_time(h(3), 1);
    world.run_session(h(3), h(2))?;
    world.inject(&Fault::Restore { host: h(3), downtime: Duration::from_millis(100) });
    world.run_for(secs(2))?;
    world.run_past_next_publication(secs(1))?;
    // The sessions with host 1 validate host 3's disk, because host 1 also lacks the write. Host 3 then
    // gets the write back from host 2.
    world.run_session(h(3), h(1))?;
    world.run_session(h(3), h(1))?;
    world.run_session(h(3), h(2))?;
    world.run_session(h(3), h(2))?;
    let Some(peer) = world.hosts.get(&h(3)).and_then(|host| host.member()).map(|member| member.node) else {
        return world.scenario_error("the host has no running member");
    };
    world.handle_core_event(h(1), Event::RepairRequest { peer });
    // Host 1 overwrites the key as soon as it receives the write or its watermark passes the write.
    let should_overwrite = |world: &World| {
        world.current_watermark(h(1)) >= write_time || world.last_write_time(h(1), 1) >= write_time
    };
    world.run_until(secs(5), should_overwrite)?;
    world.put_acked(h(1), 1, "after", None)?;
    world.run_for(secs(1))?;
    world.restart_with_automatic_sessions()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Host 2's clock is fast, so its component in the other members' vectors is in the future. The host is
    /// then restored from a backup, and its clock is corrected. Its new writes now get timestamps that those
    /// vectors already claim to cover. Those components must be ignored. Otherwise host 2's next publication
    /// would move the watermark past a write that no other member has.
    #[test]
    fn reused_timestamps_do_not_advance_watermark() {
        let mut config = SimConfig { seed: 1, ..SimConfig::default() };
        manual_sessions_without_clock_check(&mut config);
        let mut world = World::new(&config);
        let all_hosts = [h(1), h(2), h(3)];
        let mut scenario = || {
            world.start_cluster(3)?;
            world.inject(&Fault::BackUp { host: h(2) });
            for (host, delta_ms) in [(h(1), 60_000), (h(3), 60_000), (h(2), 120_000)] {
                world.inject(&Fault::ClockJump { host, delta_ms });
            }
            world.run_past_next_publication(secs(1))?;
            world.sync_all_pairs(&all_hosts)?;
            world.inject(&Fault::ClockJump { host: h(2), delta_ms: -120_000 });
            world.inject(&Fault::Restore { host: h(2), downtime: Duration::from_millis(100) });
            world.wait_until_serving(&[h(2)])?;
            for _ in 0..2 {
                world.run_past_next_publication(secs(1))?;
                world.sync_all_pairs(&all_hosts)?;
            }
            world.put_acked(h(2), 1, "under its old times", None)?;
            let write_time = world.last_write_time(h(2), 1);
            // After this wait, every member has published its vector again. Host 2's new vector must not
            // move host 2's watermark past the write.
            world.run_past_next_publication(secs(1))?;
            world.run_past_next_publication(secs(1))?;
            assert!(world.current_watermark(h(2)) < write_time, "the watermark passed an unreplicated write");
            world.run_session(h(2), h(1))?;
            world.restart_with_automatic_sessions()
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// Hosts 1 and 2 are restored from backups taken before host 3 joined, and host 3 is briefly unreachable.
    /// Hosts 1 and 2 believe that they are the whole cluster. They must still wait before they validate each
    /// other's disks, in case a member is missing from their backups.
    #[test]
    fn restored_members_wait_for_member_that_joined_after_backup() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            let write_time = world.restore_two_hosts_from_old_backups(secs(40))?;
            world.run_for(secs(38))?;
            assert!(
                world.current_watermark(h(1)) < write_time && world.current_watermark(h(2)) < write_time,
                "the watermark passed a write that only h3 has"
            );
            world.run_for(secs(40))?;
            assert_eq!(
                (world.last_write_time(h(1), 1), world.last_write_time(h(2), 1)),
                (write_time, write_time),
                "the write was not replicated after h3 resumed"
            );
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// Host 1 created the cluster and is restored from a backup taken before host 2 joined. It then admits
    /// host 3 while host 2 is paused. Hosts 1 and 3 both lack host 2's data, so their sessions must not
    /// advance the watermark. The random run with seed 10037219 found this case.
    #[test]
    fn restored_founder_is_not_validated_by_its_new_member() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            world.start_cluster(1)?;
            world.run_for(secs(12))?;
            world.inject(&Fault::BackUp { host: h(1) });
            world.put_acked(h(1), 1, "forgotten", None)?;
            let write_time = world.last_write_time(h(1), 1);
            world.add_and_start_host(h(2), "n2", &[h(1)]);
            world.wait_until_serving(&[h(2)])?;
            world.run_for(secs(2))?;
            world.inject(&Fault::Pause { host: h(2), duration: secs(60) });
            world.inject(&Fault::Restore { host: h(1), downtime: Duration::from_millis(100) });
            world.add_and_start_host(h(3), "n3", &[h(1)]);
            world.wait_until_serving(&[h(1), h(3)])?;
            world.run_for(secs(30))?;
            assert!(
                world.current_watermark(h(1)) < write_time && world.current_watermark(h(3)) < write_time,
                "the watermark passed a write that only h2 has"
            );
            world.run_for(secs(40))?;
            assert_eq!(
                world.last_write_time(h(3), 1),
                write_time,
                "the write was not replicated after h2 resumed"
            );
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }
}
