//! Hazards of deletes: what they leave behind, and what brings back what they took.

use std::time::Duration;

use gossip::rules::Rule;
use gossip::session::SessionFrame;
use gossip::wire::Frame;

use super::{Scenario, default_config, h, manual_sessions, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::DeleteMakesDot,
        description: "A value is old and everywhere. One node deletes it while it is cut off. Did the delete make no dot, all \
                that it has seen would lie under the watermark, and nobody would remember it when the other node, which \
                still holds the value, is back.",
        configure: short_grace,
        script: delete_of_old_value,
    },
    Scenario {
        rule: Rule::ExactContexts,
        description: "A value reaches all three. While one node is down, the others overwrite it again and again, in several \
                lives. Did they forget the writers of long ago to keep the context short, the first value would be a \
                sibling again when the node is back.",
        configure: default_config,
        script: many_writers_while_member_is_down,
    },
    Scenario {
        rule: Rule::SessionUsesSnapshotRoots,
        description: "Two nodes are written to without a pause: their roots are never equal at one moment. Sessions must \
                complete all the same, or the watermark stands still for as long as anybody writes.",
        configure: high_latency,
        script: continuous_writes,
    },
    Scenario {
        rule: Rule::RejectStaleRumorSiblings,
        description: "A value is deleted, and that is forgotten everywhere. A node is put back to a backup from before, and \
                before it meets anybody a client writes there beside the value. The rumor of that write has the value in \
                it, which nobody else knows of any more.",
        configure: rumors_without_sessions,
        script: rumor_from_restored_node,
    },
    Scenario {
        rule: Rule::PurgeAfterGrace,
        description: "In a session a value is on its way to a node when the connection stalls. Meanwhile the value is deleted, \
                all know it, and the watermark passes the delete. Then the frame arrives, in a session that is still \
                open.",
        configure: long_session_timeout,
        script: delayed_session_frame,
    },
    Scenario {
        rule: Rule::RejectStaleRumorEntries,
        description: "The rumor of a delete is stuck in a connection while everyone learns of it in another way, the watermark \
                passes it, and it is forgotten. Then the rumor arrives: were it taken for news, it would go round and be \
                forgotten again and again.",
        configure: rumors_without_sessions,
        script: delayed_rumor,
    },
];

fn short_grace(config: &mut SimConfig) {
    without_rumors(config);
    config.core.purge_grace = secs(2);
}

/// A session takes longer than the time between two writes.
fn high_latency(config: &mut SimConfig) {
    without_rumors(config);
    (config.network.delay_min, config.network.delay_typical) =
        (Duration::from_millis(15), Duration::from_millis(25));
}

fn rumors_without_sessions(config: &mut SimConfig) {
    manual_sessions(config);
    config.core.fanout = 4;
    config.core.purge_grace = secs(2);
}

/// As long a grace as usual, and sessions that wait for a long time.
fn long_session_timeout(config: &mut SimConfig) {
    manual_sessions(config);
    config.core.fanout = 4;
    config.core.sessions.repair_idle_timeout = secs(60);
}

fn partition_pair(a: u16, b: u16, duration: Duration) -> Fault {
    Fault::PartitionPair { a: HostId(a), b: HostId(b), duration }
}

fn delete_of_old_value(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    let write_time = world.last_write_time(h(1), 1);
    let watermark_passed =
        |world: &World| world.watermark(h(1)) > write_time && world.watermark(h(2)) > write_time;
    if !world.run_until(secs(60), watermark_passed)? {
        return world.scenario_error("the watermark does not pass a write");
    }
    let watermark = world.watermark(h(1));
    world.run_until(secs(60), |world| world.watermark(h(1)) > watermark)?;
    world.inject(&Fault::Partition { group: vec![h(1)], one_way: false, duration: secs(12) });
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(20))
}

fn many_writers_while_member_is_down(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(3), 1, "first", None)?;
    world.run_for(secs(1))?;
    world.inject(&Fault::Crash {
        host: h(2),
        surviving: SurvivingWrites::Prefix(1_000),
        power_loss: false,
        downtime: secs(25),
        new_address: false,
    });
    for round in 0..3 {
        for host in [h(1), h(3)] {
            world.put_acked(host, 1, &format!("{host} {round}"), None)?;
            world.run_for(secs(1))?;
            world.inject(&Fault::Restart { host, downtime: Duration::from_millis(100), new_address: false });
            world.wait_until_serving(&[h(1), h(3)])?;
            world.run_for(secs(1))?;
        }
    }
    world.run_for(secs(20))?;
    let (siblings, _) = world.read(h(1), 1, true)?;
    if siblings == 1 { Ok(()) } else { world.scenario_error("a value that was replaced is back") }
}

fn continuous_writes(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    let started_at = world.now();
    let mut first_write_time = model::Hlc::ZERO;
    for number in 0..600_u16 {
        for host in [h(1), h(2)] {
            let result = world.put(host, &key(number % 20), number.to_string().into(), None);
            if let OpResult::Refused(reason) = result {
                return world.scenario_error(&reason);
            }
            world.run_for(Duration::from_millis(20))?;
        }
        if number == 0 {
            first_write_time = world.last_write_time(h(1), 0);
        }
    }
    let watermark_passed =
        world.watermark(h(1)) > first_write_time && world.watermark(h(2)) > first_write_time;
    let elapsed_secs = (world.now() - started_at).as_secs();
    let result = if watermark_passed {
        Ok(())
    } else {
        Err(format!(
            "for {elapsed_secs} s two healthy nodes were written to, no session has completed, and the watermark stands still"
        ))
    };
    world.record_check("watermark", result);
    world.run_for(secs(1))
}

/// A write of `key` is under the watermark of all three.
fn advance_watermark_past_write(world: &mut World, number: u16) -> Result<(), Violation> {
    let write_time = world.last_write_time(h(1), number);
    let all = [h(1), h(2), h(3)];
    world.sync_all_pairs(&all)?;
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all)?;
    if all.iter().all(|host| world.watermark(*host) > write_time) {
        return Ok(());
    }
    world.scenario_error("the watermark does not pass what all know")
}

fn rumor_from_restored_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "before", None)?;
    let (_, token) = world.read(h(1), 1, false)?;
    // Another incarnation, so that what was read before does not cover what is written now.
    world.inject(&Fault::Restart { host: h(1), downtime: Duration::from_millis(100), new_address: false });
    world.wait_until_serving(&[h(1)])?;
    world.run_for(secs(2))?;
    world.put_acked(h(1), 1, "old", None)?;
    world.run_for(secs(2))?;
    world.inject(&Fault::BackUp { host: h(3) });
    if let OpResult::Refused(reason) = world.delete(h(2), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(1))?;
    advance_watermark_past_write(world, 1)?;
    let is_purged =
        |world: &World| [h(1), h(2), h(3)].iter().all(|host| world.last_write_time(*host, 1).millis() == 0);
    if !world.run_until(secs(10), is_purged)? {
        return world.scenario_error("a delete that all know is not forgotten");
    }
    world.inject(&Fault::Restore { host: h(3), downtime: Duration::from_millis(100) });
    world.wait_until_serving(&[h(3)])?;
    // Its connections stand again; nobody has told it of a watermark.
    world.run_for(secs(1))?;
    world.put_acked(h(3), 1, "beside", token.as_ref())?;
    world.run_for(secs(5))?;
    world.restart_with_automatic_sessions()
}

fn delayed_session_frame(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // Host 3 does not hear of the value: the rumor waits for it no longer than five seconds.
    world.inject(&Fault::Partition { group: vec![h(3)], one_way: false, duration: secs(14) });
    world.run_for(secs(7))?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(3))?;
    world.run_past_next_publication(Duration::from_millis(7_500))?;
    let Some(peer) = world.hosts.get(&h(3)).and_then(|h| h.member()).map(|member| member.node) else {
        return world.scenario_error("no member runs there");
    };
    world.handle_core_event(h(1), gossip::core::Event::RepairRequest { peer });
    let is_data = |frame: &Frame| matches!(frame, Frame::Session { body: SessionFrame::Data(_), .. });
    if !world.run_until(secs(5), |world| world.is_frame_in_flight(h(1), h(3), is_data))? {
        return world.scenario_error("the value is not sent");
    }
    world.inject(&partition_pair(1, 3, secs(10)));
    if let OpResult::Refused(reason) = world.delete(h(2), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(1))?;
    let delete_time = world.last_write_time(h(3), 1);
    world.run_past_next_publication(secs(1))?;
    for (a, b) in [(2, 1), (2, 3), (2, 1), (2, 3), (2, 1), (2, 3)] {
        world.run_session(h(a), h(b))?;
    }
    if world.watermark(h(3)) <= delete_time || delete_time.millis() == 0 {
        return world.scenario_error("the watermark does not pass the delete in time");
    }
    world.run_for(secs(15))?;
    world.restart_with_automatic_sessions()
}

fn delayed_rumor(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_past_next_publication(secs(1))?;
    advance_watermark_past_write(world, 1)?;
    world.run_past_next_publication(Duration::from_millis(8_500))?;
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    let is_rumor = |frame: &Frame| matches!(frame, Frame::Rumor(_));
    if !world.run_until(secs(1), |world| world.is_frame_in_flight(h(1), h(2), is_rumor))? {
        return world.scenario_error("no rumor is sent");
    }
    world.inject(&partition_pair(1, 2, secs(12)));
    world.run_for(secs(1))?;
    let delete_time = world.last_write_time(h(3), 1);
    world.run_session(h(3), h(2))?;
    world.run_past_next_publication(secs(1))?;
    for (a, b) in [(3, 1), (3, 2), (3, 1), (3, 2), (3, 1), (3, 2)] {
        world.run_session(h(a), h(b))?;
    }
    if [h(1), h(2), h(3)].iter().any(|host| world.watermark(*host) <= delete_time) {
        return world.scenario_error("the watermark does not pass the delete in time");
    }
    world.run_for(secs(12))?;
    world.restart_with_automatic_sessions()
}
