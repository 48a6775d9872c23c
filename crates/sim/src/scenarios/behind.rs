//! Scenarios for nodes that are *behind*: they have lost a record (a key's data on disk) or have just joined,
//! so they may lack data that the other members expect them to have.
//!
//! The *watermark* is the time up to which every member has every write. A node's *summary vector* records,
//! for each member, the time up to which the node has that member's data. A *session* is one round of
//! anti-entropy between two members, and a *rumor* is a new write that is gossiped immediately.
//!
//! Each scenario shows what goes wrong if its `rule` is disabled. `h(n)` is host n, and
//! `put_acked(host, n, ..)` writes key n.

use std::time::Duration;

use gossip::rules::Rule;

use super::{Scenario, default_config, h, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::DataLossResetsVector,
        description: "A node loses a tombstone and then syncs with the only member that still has the \
                deleted value. If the node's summary vector still covered the delete, the other member would \
                copy that claim without receiving the tombstone. The tombstone would be garbage-collected, \
                and the value would reappear.",
        configure: short_purge_grace,
        script: lost_tombstone,
    },
    Scenario {
        rule: Rule::DigestKeyFromCluster,
        description: "Two members have the same data. If each hashed the data with its own secret key, their \
                Merkle roots would never match.",
        configure: default_config,
        script: shared_digest_key,
    },
    Scenario {
        rule: Rule::DataLossStartsIncarnation,
        description: "A write reaches one member, which is then partitioned. The coordinator loses the \
                record, catches up from a member that never had it, and writes the key again. If it kept its \
                writer ID, the second write's version vector would cover the first write and replace it.",
        configure: default_config,
        script: record_lost_while_running,
    },
    Scenario {
        rule: Rule::BehindNodeIgnoresRumors,
        description: "A key has an old and a new sibling, and a rumor for it reaches a joining node that \
                knows the watermark but has no data yet. The old sibling is below the watermark, but the \
                node lacks it. If the node accepted the rumor, it would therefore treat that sibling as \
                overwritten and make the other members drop it.",
        configure: default_config,
        script: rumor_reaches_joining_node,
    },
    Scenario {
        rule: Rule::WithholdUndecidableEntries,
        description: "Two nodes each lose a different record, and sync while partitioned from the two intact \
                members. Neither can tell whether a missing value was lost or overwritten. If they served \
                clients after that session, a write could replace a value that its coordinator does not \
                have.",
        configure: default_config,
        script: session_between_two_behind_nodes,
    },
    Scenario {
        rule: Rule::MergeWhenAllBehind,
        description: "Both members of a cluster lose a record. If each waited for an up-to-date member, \
                neither would ever serve again.",
        configure: default_config,
        script: all_members_behind,
    },
    Scenario {
        rule: Rule::MarkBehindIfBelowWatermark,
        description: "A partitioned node loses a record. If it served before syncing with another member, a \
                new write to that key would replace the lost value without having seen it. This is because a \
                write replaces every value that is older than the watermark.",
        configure: default_config,
        script: write_over_lost_record,
    },
];

/// Shortens the time for which a garbage-collected tombstone stays on disk.
fn short_purge_grace(config: &mut SimConfig) {
    config.core.purge_grace = secs(2);
}

/// Drops all traffic between each pair of hosts for `duration`.
fn partition_pairs(world: &mut World, pairs: &[(u16, u16)], duration: Duration) {
    for (a, b) in pairs {
        world.inject(&Fault::PartitionPair { a: h(*a), b: h(*b), duration });
    }
}

fn lost_tombstone(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(3))?;
    // Host 3 misses the delete.
    partition_pairs(world, &[(1, 3), (2, 3)], secs(40));
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    // An idle node does not save its summary vector. A later write makes host 2 save one that covers the delete.
    world.run_for(secs(15))?;
    world.put_acked(h(1), 2, "later", None)?;
    world.run_for(secs(25))?;
    // Host 2 loses the tombstone while it can reach only host 3, which still has the value.
    partition_pairs(world, &[(1, 2), (1, 3)], secs(40));
    world.lose_record(h(2), &key(1))?;
    world.run_for(secs(40))?;
    // Host 3 is cut off again, and hosts 1 and 2 reconnect.
    partition_pairs(world, &[(1, 3), (2, 3)], secs(50));
    world.run_for(secs(60))
}

fn shared_digest_key(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(5))
}

fn record_lost_while_running(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // The first write reaches only host 3.
    partition_pairs(world, &[(2, 3)], secs(40));
    partition_pairs(world, &[(1, 2)], secs(4));
    world.put_acked(h(1), 1, "first", None)?;
    world.run_for(secs(3))?;
    // Host 1 loses the record. It can catch up only from host 2, which never had the write.
    partition_pairs(world, &[(1, 3)], secs(35));
    world.lose_record(h(1), &key(1))?;
    world.run_for(secs(2))?;
    world.wait_until_serving(&[h(1)])?;
    world.put_acked(h(1), 1, "second", None)?;
    world.run_for(secs(50))?;
    let (sibling_count, _) = world.read_all_siblings(h(2), 1)?;
    if sibling_count == 2 { Ok(()) } else { world.scenario_error("expected both writes as siblings") }
}

fn rumor_reaches_joining_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // "old" and "new" are both written with the context token of this value, so they become siblings.
    world.put_acked(h(1), 1, "replaced by both", None)?;
    let (_, context_token) = world.read_all_siblings(h(1), 1)?;
    world.put_acked(h(1), 1, "old", context_token.as_ref())?;
    for host in 1..=3 {
        world.wait_for_watermark_past_last_write(h(host))?;
    }
    let watermark = world.watermark_in_store(h(2));
    world.add_and_start_host(h(4), "n4", &[h(1)]);
    // Advance in small steps, to stop after host 4 learns the watermark but before it receives any data.
    for _ in 0..100_000 {
        if world.watermark_in_store(h(4)) >= watermark {
            break;
        }
        world.run_for(Duration::from_micros(50))?;
    }
    // The new node receives messages but cannot send any. It therefore gets rumors, but cannot catch up
    // through a session.
    world.inject(&Fault::Partition { group: vec![h(4)], one_way: true, duration: secs(2) });
    if world.has_record(h(4), &key(1)) {
        return world.scenario_error("the new node caught up too early");
    }
    // Write at every member, because at least one of them already knows the new node and will send it a
    // rumor.
    for host in 1..=3 {
        world.put_acked(h(host), 1, "new", context_token.as_ref())?;
    }
    world.run_for(secs(20))?;
    let (sibling_count, _) = world.read_all_siblings(h(4), 1)?;
    // The siblings are "old" and the three writes of "new".
    if sibling_count == 4 { Ok(()) } else { world.scenario_error("expected four siblings") }
}

fn session_between_two_behind_nodes(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(4)?;
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(1), 2, "two", None)?;
    for host in 1..=4 {
        world.wait_for_watermark_past_last_write(h(host))?;
    }
    world.inject(&Fault::Partition { group: vec![h(3), h(4)], one_way: false, duration: secs(20) });
    world.lose_record(h(3), &key(1))?;
    world.lose_record(h(4), &key(2))?;
    // The invariant checks verify the result of each write. The writes must be frequent: if the two nodes
    // wrongly resumed serving, they would soon repair each other and hide the bug.
    for _ in 0..5_000 {
        let _ = world.put(h(3), &key(1), "newer".into(), None);
        world.run_for(Duration::from_millis(1))?;
    }
    world.run_for(secs(20))
}

fn all_members_behind(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(2)?;
    world.put_acked(h(1), 1, "one", None)?;
    world.put_acked(h(1), 2, "two", None)?;
    for host in 1..=2 {
        world.wait_for_watermark_past_last_write(h(host))?;
    }
    world.lose_record(h(1), &key(1))?;
    world.lose_record(h(2), &key(2))?;
    world.run_for(secs(10))
}

fn write_over_lost_record(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(2), 1, "value", None)?;
    world.wait_for_watermark_past_last_write(h(1))?;
    world.inject(&Fault::Partition { group: vec![h(1)], one_way: false, duration: secs(10) });
    world.lose_record(h(1), &key(1))?;
    world.run_for(secs(1))?;
    // The write may be refused. If it is accepted, the invariant checks verify it.
    let _ = world.put(h(1), &key(1), "newer".into(), None);
    world.run_for(secs(15))
}
