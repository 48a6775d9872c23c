//! Hazards of summary vectors and of the watermark: of what members say of each other.

use std::time::Duration;

use gossip::core::Event;
use gossip::rules::Rule;

use super::{Scenario, default_config, h, manual_sessions, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::world::{World, seed_name};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::PublishOnlyDurable,
        description: "A session brings a delete to a node whose disk is slow: roots are equal, and nothing is durable yet. Did the \
                node say now that it holds what the other held, and lost power, the others would forget the delete while \
                the value is still on its disk.",
        configure: manual_sessions,
        script: crash_with_slow_disk,
    },
    Scenario {
        rule: Rule::ClockStartsAboveWatermark,
        description: "A node joins whose clock is an hour slow, and writes. Did its times not lie above the watermark, the others \
                would take what it writes for something that was replaced long ago.",
        configure: default_config,
        script: join_with_slow_clock,
    },
    Scenario {
        rule: Rule::MembershipVersionIsHash,
        description: "Two members that are cut apart each let a node in. Were a roster's version the number of its changes, both \
                would hold the same one for different members, and each count on publications that leave one out.",
        configure: default_config,
        script: concurrent_joins,
    },
    Scenario {
        rule: Rule::UnvalidatedNodeClaimsOnlyDisk,
        description: "A node is put back to a backup from before one of its writes, which the others have, and which lies under \
                the watermark. The clocks of the others are fast, its own stands at now: by its vector nothing is missing. \
                A write there folds the watermark over what it does not hold.",
        configure: manual_sessions,
        script: restored_node_with_complete_vector,
    },
    Scenario {
        rule: Rule::RestartIsReconfiguration,
        description: "A write is on two disks of three, and one of the two is put back to a backup from before. That node meets \
                the third, then the second. All vectors are complete, and the third has never seen the write: the second's \
                clock is fast, so that what it held long ago looks late.",
        configure: manual_sessions,
        script: restored_node_advances_peer_vector,
    },
];

fn crash_with_slow_disk(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.sync_all_pairs(&[h(1), h(2)])?;
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_past_next_publication(secs(8))?;
    world.inject(&Fault::SlowDisk { host: h(2), factor: 200_000, duration: secs(30) });
    let Some(peer) = world.hosts.get(&h(2)).and_then(|h| h.member()).map(|member| member.node) else {
        return world.scenario_error("no member runs there");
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
    world.add_host(h(3), HostSettings { name: "n3".to_owned(), seeds, can_found: false });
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
        world.add_host(h(id), HostSettings { name: format!("n{id}"), seeds, can_found: false });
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

/// A backup is taken of a host, and then the host writes; the others have it, the backup has not.
fn write_after_backup(world: &mut World, host: HostId) -> Result<(), Violation> {
    world.inject(&Fault::BackUp { host });
    world.run_for(secs(1))?;
    world.put_acked(host, 1, "behind the backup", None)
}

fn restored_node_with_complete_vector(world: &mut World) -> Result<(), Violation> {
    let all = [h(1), h(2), h(3)];
    world.start_cluster(3)?;
    for host in [h(1), h(3)] {
        world.inject(&Fault::ClockJump { host, delta_ms: 120_000 });
    }
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all)?;
    write_after_backup(world, h(2))?;
    let write_time = world.last_write_time(h(2), 1);
    world.sync_all_pairs(&all)?;
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all)?;
    if world.watermark(h(1)) < write_time {
        return world.scenario_error("the watermark does not pass the write");
    }
    world.inject(&Fault::Restore { host: h(2), downtime: Duration::from_millis(100) });
    let Some(peer) = world.hosts.get(&h(1)).and_then(|h| h.member()).map(|member| member.node) else {
        return world.scenario_error("no member runs there");
    };
    world.run_for(Duration::from_millis(150))?;
    world.handle_core_event(h(2), Event::RepairRequest { peer });
    // It serves as soon as it may: at once, or once it has been filled.
    let is_serving =
        |world: &World| world.watermark(h(2)) >= write_time && world.refusal_reason(h(2), true).is_none();
    if !world.run_until(secs(5), is_serving)? {
        return world.scenario_error("the restored node does not serve");
    }
    world.put_acked(h(2), 1, "after", None)?;
    world.run_for(secs(1))?;
    world.restart_with_automatic_sessions()
}

fn restored_node_advances_peer_vector(world: &mut World) -> Result<(), Violation> {
    let all = [h(1), h(2), h(3)];
    world.start_cluster(3)?;
    world.inject(&Fault::ClockJump { host: h(2), delta_ms: 120_000 });
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all)?;
    write_after_backup(world, h(3))?;
    let write_time = world.last_write_time(h(3), 1);
    world.run_session(h(3), h(2))?;
    world.inject(&Fault::Restore { host: h(3), downtime: Duration::from_millis(100) });
    world.run_for(secs(2))?;
    world.run_past_next_publication(secs(1))?;
    // The first that it meets lacks the write, and proves it; the second gives it back.
    world.run_session(h(3), h(1))?;
    world.run_session(h(3), h(1))?;
    world.run_session(h(3), h(2))?;
    world.run_session(h(3), h(2))?;
    let Some(peer) = world.hosts.get(&h(3)).and_then(|h| h.member()).map(|member| member.node) else {
        return world.scenario_error("no member runs there");
    };
    world.handle_core_event(h(1), Event::RepairRequest { peer });
    // As soon as the watermark has passed the write, or the write has come.
    let is_ready =
        |world: &World| world.watermark(h(1)) >= write_time || world.last_write_time(h(1), 1) >= write_time;
    world.run_until(secs(5), is_ready)?;
    world.put_acked(h(1), 1, "after", None)?;
    world.run_for(secs(1))?;
    world.restart_with_automatic_sessions()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::SimConfig;

    /// Found by reading: a node whose clock was fast is put back to a backup, and its clock is right. What the others held
    /// of its times then vouches for nothing that it writes when they come again: else the watermark would pass a write
    /// that nobody else has, as soon as the node has published.
    #[test]
    fn reused_timestamps_do_not_advance_watermark() {
        let mut config = SimConfig { seed: 1, ..SimConfig::default() };
        manual_sessions(&mut config);
        let mut world = World::new(&config);
        let all = [h(1), h(2), h(3)];
        let mut scenario = || {
            world.start_cluster(3)?;
            world.inject(&Fault::BackUp { host: h(2) });
            for (host, delta_ms) in [(h(1), 60_000), (h(3), 60_000), (h(2), 120_000)] {
                world.inject(&Fault::ClockJump { host, delta_ms });
            }
            world.run_past_next_publication(secs(1))?;
            world.sync_all_pairs(&all)?;
            world.inject(&Fault::ClockJump { host: h(2), delta_ms: -120_000 });
            world.inject(&Fault::Restore { host: h(2), downtime: Duration::from_millis(100) });
            world.wait_until_serving(&[h(2)])?;
            for _ in 0..2 {
                world.run_past_next_publication(secs(1))?;
                world.sync_all_pairs(&all)?;
            }
            world.put_acked(h(2), 1, "under its old times", None)?;
            let write_time = world.last_write_time(h(2), 1);
            // Everyone has published since, and h2 knows of it but for what itself says.
            world.run_past_next_publication(secs(1))?;
            world.run_past_next_publication(secs(1))?;
            assert!(world.watermark(h(2)) < write_time, "nobody else has the write");
            world.run_session(h(2), h(1))?;
            world.restart_with_automatic_sessions()
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// Two are put back to before the third was added, which cannot be reached for some seconds. To each other they are all
    /// there is; that they prove each other must wait.
    #[test]
    fn restored_members_wait_for_members_added_later() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            let write_time = world.restore_two_to_before_third_joined(secs(40))?;
            world.run_for(secs(38))?;
            assert!(
                world.watermark(h(1)) < write_time && world.watermark(h(2)) < write_time,
                "h3 alone has it"
            );
            world.run_for(secs(40))?;
            assert_eq!(
                (world.last_write_time(h(1), 1), world.last_write_time(h(2), 1)),
                (write_time, write_time),
                "h3 is back"
            );
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }

    /// Seed 10037219: a founder is put back to a backup from when it was alone, and lets a node in before it meets those
    /// that it has forgotten. Neither knows what these hold: no watermark may rise by what the two tell each other.
    #[test]
    fn node_admitted_by_restored_founder_does_not_validate_it() {
        let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
        let mut scenario = || {
            world.start_cluster(1)?;
            world.run_for(secs(12))?;
            world.inject(&Fault::BackUp { host: h(1) });
            world.put_acked(h(1), 1, "forgotten", None)?;
            let write_time = world.last_write_time(h(1), 1);
            world.join(h(2), "n2", &[h(1)], false);
            world.wait_until_serving(&[h(2)])?;
            world.run_for(secs(2))?;
            world.inject(&Fault::Pause { host: h(2), duration: secs(60) });
            world.inject(&Fault::Restore { host: h(1), downtime: Duration::from_millis(100) });
            world.join(h(3), "n3", &[h(1)], false);
            world.wait_until_serving(&[h(1), h(3)])?;
            world.run_for(secs(30))?;
            assert!(
                world.watermark(h(1)) < write_time && world.watermark(h(3)) < write_time,
                "h2 alone has it"
            );
            world.run_for(secs(40))?;
            assert_eq!(world.last_write_time(h(3), 1), write_time, "h2 is back");
            Ok::<_, Violation>(())
        };
        assert_eq!(scenario(), Ok(()));
    }
}
