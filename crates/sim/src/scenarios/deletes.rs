//! Scenarios for tombstones, and for the ways in which a deleted value could reappear.
//!
//! The *watermark* is the time up to which every member has every write. Members compute it from progress
//! reports that they *publish* every ten seconds. Once the watermark has passed a tombstone, the tombstone is
//! *garbage-collected* (removed from the Merkle tree). After a grace period, it is also *purged* from disk.
//!
//! A *session* is one round of anti-entropy between two members, and a *rumor* is a new write that is
//! gossiped immediately. A *dot* is the ID of a write or delete, and includes its timestamp.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled.
//!
//! In the scripts, `h(1)` is host 1. Keys are given by number, so `put_acked(h(2), 1, ...)` writes key 1 at
//! host 2.

use std::time::Duration;

use gossip::repair::session::SessionFrame;
use gossip::rules::Rule;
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
        description: "A partitioned node deletes an old value that every member has. If the delete got no \
                timestamp of its own, its tombstone would already be below the watermark and would be \
                garbage-collected. The value would reappear when the partition ends.",
        configure: short_purge_grace_without_rumors,
        script: delete_of_old_value,
    },
    Scenario {
        rule: Rule::ExactContexts,
        description: "A value reaches all three members. While one is down, the others overwrite it \
                repeatedly and restart between writes. If they dropped old writer IDs to keep the version \
                vector small, the first value would reappear as a sibling when the member returns.",
        configure: default_config,
        script: restarts_and_overwrites_while_member_is_down,
    },
    Scenario {
        rule: Rule::SessionUsesSnapshotRoots,
        description: "Two nodes receive continuous writes, so their current Merkle roots are never equal. \
                Sessions must still complete, or the watermark would not advance until the writes stop.",
        configure: high_latency_without_rumors,
        script: continuous_writes,
    },
    Scenario {
        rule: Rule::RejectStaleRumorSiblings,
        description: "A value is deleted, and its tombstone is purged everywhere. A node is restored from an \
                older backup, and a client adds a sibling there before the node's first session. The rumor \
                for that write contains the deleted value, which the other members must reject.",
        configure: rumors_without_sessions,
        script: rumor_from_restored_node,
    },
    Scenario {
        rule: Rule::PurgeAfterGrace,
        description: "A connection stalls while a session is sending a value. Meanwhile the value is \
                deleted, and the watermark passes the delete. The value then arrives, and its session is \
                still open. If the tombstone had been purged, the value would reappear.",
        configure: long_session_timeout,
        script: delayed_session_frame,
    },
    Scenario {
        rule: Rule::RejectStaleRumorEntries,
        description: "The rumor for a delete is stuck in a connection. Meanwhile all members receive the \
                delete by another route, and purge its tombstone. If the late rumor were accepted as new, \
                the tombstone would spread and be purged over and over.",
        configure: rumors_without_sessions,
        script: delayed_rumor,
    },
];

fn short_purge_grace_without_rumors(config: &mut SimConfig) {
    without_rumors(config);
    config.core.purge_grace = secs(2);
}

/// Raises the network latency so that a session takes longer than the interval between two writes.
fn high_latency_without_rumors(config: &mut SimConfig) {
    without_rumors(config);
    (config.network.delay_min, config.network.normal_delay_max) =
        (Duration::from_millis(15), Duration::from_millis(25));
}

fn rumors_without_sessions(config: &mut SimConfig) {
    manual_sessions(config);
    // `manual_sessions` also disables rumors. A non-zero fanout enables them again.
    config.core.fanout = 4;
    config.core.purge_grace = secs(2);
}

/// Lets a stalled session stay open for a minute. Sessions start only on request, rumors are enabled, and the
/// purge grace period keeps its default.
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
    let watermark_passed = |world: &World| {
        world.current_watermark(h(1)) > write_time && world.current_watermark(h(2)) > write_time
    };
    if !world.run_until(secs(60), watermark_passed)? {
        return world.scenario_error("the watermark did not pass the write");
    }
    // Wait until the watermark advances once more.
    let previous_watermark = world.current_watermark(h(1));
    world.run_until(secs(60), |world| world.current_watermark(h(1)) > previous_watermark)?;
    world.inject(&Fault::Partition { group: vec![h(1)], one_way: false, duration: secs(12) });
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(20))
}

fn restarts_and_overwrites_while_member_is_down(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(3), 1, "first", None)?;
    world.run_for(secs(1))?;
    world.inject(&Fault::Crash {
        host: h(2),
        // The argument is the share of unflushed writes that survive, in thousandths. Here all survive.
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
    let (sibling_count, _) = world.read_all_siblings(h(1), 1)?;
    if sibling_count == 1 { Ok(()) } else { world.scenario_error("an overwritten value reappeared") }
}

fn continuous_writes(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    let started_at = world.now();
    let mut first_write_time = model::Hlc::ZERO;
    for round in 0..600_u16 {
        for host in [h(1), h(2)] {
            let result = world.put(host, &key(round % 20), round.to_string().into(), None);
            if let OpResult::Refused(reason) = result {
                return world.scenario_error(&reason);
            }
            world.run_for(Duration::from_millis(20))?;
        }
        if round == 0 {
            first_write_time = world.last_write_time(h(1), 0);
        }
    }
    let watermark_passed =
        world.current_watermark(h(1)) > first_write_time && world.current_watermark(h(2)) > first_write_time;
    let elapsed_secs = (world.now() - started_at).as_secs();
    let result = if watermark_passed {
        Ok(())
    } else {
        Err(format!(
            "the watermark of two healthy nodes did not advance during {elapsed_secs} s of writes, \
             because no session completed"
        ))
    };
    world.record_check("watermark", result);
    world.run_for(secs(1))
}

/// Runs sessions until the watermarks of all three hosts have passed the last write to the given key.
fn advance_watermark_past_write(world: &mut World, key_number: u16) -> Result<(), Violation> {
    let write_time = world.last_write_time(h(1), key_number);
    let all_hosts = [h(1), h(2), h(3)];
    world.sync_all_pairs(&all_hosts)?;
    world.run_past_next_publication(secs(1))?;
    world.sync_all_pairs(&all_hosts)?;
    if all_hosts.iter().all(|host| world.current_watermark(*host) > write_time) {
        return Ok(());
    }
    world.scenario_error("the watermark did not pass a fully replicated write")
}

fn rumor_from_restored_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "before", None)?;
    let (_, context_token) = world.read_winner(h(1), 1)?;
    // The restart gives host 1 a new writer ID, so the context token from the earlier read does not cover the
    // next write.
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
    // `last_write_time` is zero if the host has no entry for the key.
    let is_purged =
        |world: &World| [h(1), h(2), h(3)].iter().all(|host| world.last_write_time(*host, 1).millis() == 0);
    if !world.run_until(secs(10), is_purged)? {
        return world.scenario_error("a fully replicated tombstone was not purged");
    }
    world.inject(&Fault::Restore { host: h(3), downtime: Duration::from_millis(100) });
    world.wait_until_serving(&[h(3)])?;
    // The restored node reconnects, but without a session it does not learn the watermark.
    world.run_for(secs(1))?;
    // The context token does not cover "old", so this write becomes a sibling of that deleted value.
    world.put_acked(h(3), 1, "beside", context_token.as_ref())?;
    world.run_for(secs(5))?;
    world.restart_with_automatic_sessions()
}

fn delayed_session_frame(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // Host 3 misses the value. A rumor is queued for an unreachable member for at most five seconds, and the
    // partition lasts longer than that after the write.
    world.inject(&Fault::Partition { group: vec![h(3)], one_way: false, duration: secs(14) });
    world.run_for(secs(7))?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(3))?;
    world.run_past_next_publication(Duration::from_millis(7_500))?;
    let Some(peer) = world.hosts.get(&h(3)).and_then(|host| host.member()).map(|member| member.node) else {
        return world.scenario_error("the host has no running member");
    };
    world.handle_core_event(h(1), gossip::core::Event::RepairRequest { peer });
    let is_data = |frame: &Frame| matches!(frame, Frame::Session { body: SessionFrame::Data(_), .. });
    if !world.run_until(secs(5), |world| world.is_frame_in_flight(h(1), h(3), is_data))? {
        return world.scenario_error("the value was not sent");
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
    if world.current_watermark(h(3)) <= delete_time || delete_time.millis() == 0 {
        return world.scenario_error("the watermark did not pass the delete in time");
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
        return world.scenario_error("no rumor was sent");
    }
    world.inject(&partition_pair(1, 2, secs(12)));
    world.run_for(secs(1))?;
    let delete_time = world.last_write_time(h(3), 1);
    world.run_session(h(3), h(2))?;
    world.run_past_next_publication(secs(1))?;
    for (a, b) in [(3, 1), (3, 2), (3, 1), (3, 2), (3, 1), (3, 2)] {
        world.run_session(h(a), h(b))?;
    }
    if [h(1), h(2), h(3)].iter().any(|host| world.current_watermark(*host) <= delete_time) {
        return world.scenario_error("the watermark did not pass the delete in time");
    }
    world.run_for(secs(12))?;
    world.restart_with_automatic_sessions()
}
