//! Hazards of nodes that hold less than the others count on: they lost a record, or have only just joined.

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
        description: "A node loses the record of a delete and meets the one member that has the deleted value still. Did it go \
                on to claim that it holds all that the others held, that member would be believed to know of the delete: \
                the others forget it, and the value is back.",
        configure: short_grace,
        script: lost_tombstone,
    },
    Scenario {
        rule: Rule::DigestKeyFromCluster,
        description: "Two members with the same data. Had each a digest key of its own, they would differ for ever.",
        configure: default_config,
        script: shared_digest_key,
    },
    Scenario {
        rule: Rule::DataLossStartsIncarnation,
        description: "A write reaches one member, which is then cut off; its coordinator loses the record, is filled by another \
                that never had it, and writes the key again. Were it the same writer still, the second write would claim \
                to have seen the first.",
        configure: default_config,
        script: record_lost_while_running,
    },
    Scenario {
        rule: Rule::BehindNodeIgnoresRumors,
        description: "A key has an old value and a new one, which is told on while a node joins. It knows how far the others \
                have forgotten and holds nothing yet: it would take the old value for replaced, and tell that on.",
        configure: default_config,
        script: rumor_reaches_joining_node,
    },
    Scenario {
        rule: Rule::WithholdUndecidableEntries,
        description: "Two nodes have each lost another record, and meet while they are cut off from the two that know. Neither \
                can say what was replaced. Did they serve after that, a write would replace what its node has not got.",
        configure: default_config,
        script: session_between_two_behind_nodes,
    },
    Scenario {
        rule: Rule::MergeWhenAllBehind,
        description: "Two members, and each loses a record. Nobody is left to wait for.",
        configure: default_config,
        script: all_members_behind,
    },
    Scenario {
        rule: Rule::BehindOwnWatermark,
        description: "A node that is cut off loses a record. Did it serve before it has met another, a write of that key would \
                claim, by how far all have forgotten, to have seen what it lost.",
        configure: default_config,
        script: write_over_lost_record,
    },
];

fn short_grace(config: &mut SimConfig) {
    config.core.purge_grace = secs(2);
}

/// Nothing passes between any of these pairs for so long.
fn partition_pairs(world: &mut World, pairs: &[(u16, u16)], duration: Duration) {
    for (a, b) in pairs {
        world.inject(&Fault::PartitionPair { a: h(*a), b: h(*b), duration });
    }
}

fn lost_tombstone(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "value", None)?;
    world.run_for(secs(3))?;
    partition_pairs(world, &[(1, 3), (2, 3)], secs(40));
    if let OpResult::Refused(reason) = world.delete(h(1), &key(1), None) {
        return world.scenario_error(&reason);
    }
    world.run_for(secs(40))?;
    partition_pairs(world, &[(1, 2), (1, 3)], secs(40));
    world.lose_record(h(2), &key(1))?;
    world.run_for(secs(40))?;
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
    partition_pairs(world, &[(2, 3)], secs(40));
    partition_pairs(world, &[(1, 2)], secs(4));
    world.put_acked(h(1), 1, "first", None)?;
    world.run_for(secs(3))?;
    partition_pairs(world, &[(1, 3)], secs(35));
    world.lose_record(h(1), &key(1))?;
    world.run_for(secs(2))?;
    world.wait_until_serving(&[h(1)])?;
    world.put_acked(h(1), 1, "second", None)?;
    world.run_for(secs(50))?;
    let (siblings, _) = world.read(h(2), 1, true)?;
    if siblings == 2 { Ok(()) } else { world.scenario_error("the two writes are not both there") }
}

fn rumor_reaches_joining_node(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    world.put_acked(h(1), 1, "replaced by both", None)?;
    let (_, token) = world.read(h(1), 1, true)?;
    world.put_acked(h(1), 1, "old", token.as_ref())?;
    for host in 1..=3 {
        world.wait_for_watermark_past_last_write(h(host))?;
    }
    let watermark = world.store_watermark(h(2));
    world.join(h(4), "n4", &[h(1)], false);
    for _ in 0..100_000 {
        if world.store_watermark(h(4)) >= watermark {
            break;
        }
        world.run_for(Duration::from_micros(50))?;
    }
    // It hears, and is not heard: no session goes on.
    world.inject(&Fault::Partition { group: vec![h(4)], one_way: true, duration: secs(2) });
    if world.has_record(h(4), &key(1)) {
        return world.scenario_error("the joiner was filled at once");
    }
    // One of them knows already that it is there.
    for host in 1..=3 {
        world.put_acked(h(host), 1, "new", token.as_ref())?;
    }
    world.run_for(secs(20))?;
    let (siblings, _) = world.read(h(4), 1, true)?;
    if siblings == 4 { Ok(()) } else { world.scenario_error("the values are not all there") }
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
    // Refused, or taken for what it is: the checkers look. Did they serve, they would soon fill each other.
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
    // Refused, or taken for what it is: the checkers look.
    let _ = world.put(h(1), &key(1), "newer".into(), None);
    world.run_for(secs(15))
}
