//! Scenarios about the way in which a follower applies rounds, and about the watermark and the staleness that
//! it states.

use std::time::Duration;

use super::{KEY, LEAF, MEMBER, NOWHERE, RELAY, with_fleet, without_gc};
use crate::checks::Violation;
use crate::disk::SurvivingWrites;
use crate::fault::Fault;
use crate::fleet::{FollowerFault, FollowerSettings, Node, Rule};
use crate::scenarios::{Scenario, h, partition, secs};
use crate::world::World;

pub(super) const SCENARIOS: &[Scenario<Rule>] = &[
    Scenario {
        rule: Rule::RejectOlderRounds,
        description: "A follower has removed a tombstone, and then asks a relay that still has the value.",
        configure: with_fleet,
        script: stale_relay_after_purge,
    },
    Scenario {
        rule: Rule::BehindNodeStartsNoRound,
        description: "A relay learns a new watermark, but loses its upstream before the entries arrive. Its \
                      child has a key that the relay lacks.",
        configure: with_fleet,
        script: relay_is_behind,
    },
    Scenario {
        rule: Rule::RaiseBoundsBeforeApplying,
        description: "A session removes a deleted key and is interrupted. The follower then asks a relay that \
                      still has the value.",
        configure: with_fleet,
        script: interrupted_session,
    },
    Scenario {
        rule: Rule::FramesCarryBounds,
        description: "A member purges a tombstone during a session. The follower removes the key, and then asks \
                      a relay that is as old as the start of that session.",
        configure: with_fleet,
        script: purge_during_session,
    },
    Scenario {
        rule: Rule::MergeUnseenWrites,
        description: "A follower moves to a relay that has not received the latest write.",
        configure: without_gc,
        script: leaf_ahead_of_relay,
    },
    Scenario {
        rule: Rule::ReplaceSeenEntries,
        description: "A follower receives an overwrite that is then lost with a member's disk. The other \
                      members still have the old value.",
        configure: with_fleet,
        script: lost_overwrite,
    },
    Scenario {
        rule: Rule::MergeCoversWatermark,
        description: "A follower has two siblings. One is deleted and its tombstone purged. The other is lost, \
                      and its timestamp is far above the watermark.",
        configure: with_fleet,
        script: sibling_of_purged_delete,
    },
    Scenario {
        rule: Rule::FeedCompletesOnlyExactReplica,
        description: "A follower has a key that its relay never receives, because the key is deleted and purged \
                      while the relay is disconnected.",
        configure: with_fleet,
        script: relay_never_had_key,
    },
    Scenario {
        rule: Rule::FlushBeforeSavingComplete,
        description: "A follower loses power right after its initial sync.",
        configure: with_fleet,
        script: power_loss_after_initial_sync,
    },
    Scenario {
        rule: Rule::VouchOnlyForComplete,
        description: "A follower returns after a delete was purged. It learns the watermark before it removes \
                      the key.",
        configure: with_fleet,
        script: return_after_purge,
    },
    Scenario {
        rule: Rule::RestartEmptyAfterLoss,
        description: "A follower finds a damaged record when it starts.",
        configure: with_fleet,
        script: damaged_record,
    },
    Scenario {
        rule: Rule::StalenessFromHeartbeat,
        description: "The network holds a round back for seconds, and a key is written meanwhile.",
        configure: without_gc,
        script: delayed_round,
    },
    Scenario {
        rule: Rule::BehindFollowerStaysStale,
        description: "A follower receives a fresh feed round that cannot name a deleted key, because the relay \
                      never had that key.",
        configure: with_fleet,
        script: relay_never_had_key,
    },
    Scenario {
        rule: Rule::FeedHasEveryChange,
        description: "A relay receives the tombstone of a value that only its child has.",
        configure: without_gc,
        script: delete_overtakes_value,
    },
];

fn stale_relay_after_purge(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.add_stale_relay()?;
    world.delete_and_purge()?;
    world.move_leaf_to(Node::Follower(RELAY))
}

fn relay_is_behind(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_stale_relay()?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.inject_at(RELAY, FollowerFault::ChangeSeeds(vec![MEMBER]));
    world.step_until("the relay is behind", |world| {
        world.follower(RELAY).is_some_and(|relay| relay.status().is_behind)
    })?;
    world.inject_at(RELAY, FollowerFault::ChangeSeeds(vec![NOWHERE]));
    world.move_leaf_to(Node::Follower(RELAY))
}

fn interrupted_session(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.add_stale_relay()?;
    world.stop_follower(LEAF);
    world.delete_and_purge()?;
    world.start_follower(LEAF);
    world.step_until("the leaf removes the key", |world| world.values_at_leaf() == Some(0))?;
    world.move_leaf_to(Node::Follower(RELAY))
}

fn purge_during_session(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    // The long interval keeps the link open while the leaf sleeps.
    let settings = FollowerSettings { heartbeat_interval: secs(60), ..FollowerSettings::leaf(vec![MEMBER]) };
    world.add_filled_follower(LEAF, settings)?;
    world.add_stale_relay()?;
    world.stop_follower(LEAF);
    // The key must differ, so that the session sends it.
    world.put_acked(h(1), KEY, "second", None)?;
    world.start_follower(LEAF);
    world.step_until("the leaf has a link", |world| {
        world.follower(LEAF).is_some_and(|leaf| leaf.status().link.is_some())
    })?;
    world.inject_at(LEAF, FollowerFault::Sleep(secs(60)));
    world.delete_and_purge()?;
    world.step_until("the leaf removes the key", |world| world.values_at_leaf() == Some(0))?;
    world.move_leaf_to(Node::Follower(RELAY))
}

/// Gives the leaf a value, and moves the leaf to a relay that lacks it. The relay is cut off for a minute.
fn leaf_ahead_of_relay(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    // This write advances the watermark, which then stays in place for the next steps.
    if world.core_config.gc_enabled {
        world.put_acked(h(1), KEY + 1, "other", None)?;
        world.wait_for_watermark_past_last_write(h(1))?;
        world.run_for(secs(1))?;
    }
    world.add_relay()?;
    world.inject_at(RELAY, FollowerFault::Partition(MEMBER, secs(60)));
    world.inject_at(RELAY, FollowerFault::ResetConnections);
    world.put_acked(h(1), KEY, "first", None)?;
    world.add_leaf()?;
    world.move_leaf_to(Node::Follower(RELAY))?;
    match world.follower(LEAF).and_then(|leaf| leaf.status().link) {
        Some(_) => world.expect_values_at_leaf(1),
        None => world.scenario_error("the relay did not accept the leaf"),
    }
}

fn relay_never_had_key(world: &mut World) -> Result<(), Violation> {
    leaf_ahead_of_relay(world)?;
    world.delete_and_purge()?;
    world.wait_until_equal(LEAF)
}

fn delete_overtakes_value(world: &mut World) -> Result<(), Violation> {
    leaf_ahead_of_relay(world)?;
    world.delete_key()?;
    world.wait_until_equal(LEAF)
}

/// The connections are reset too, because they would deliver their frames after the partition.
fn isolate_third_member(world: &mut World, duration: Duration) {
    world.inject(&partition(&[3], duration));
    [1, 2].into_iter().for_each(|other| world.inject(&Fault::ResetConnections { a: h(3), b: h(other) }));
}

fn lost_overwrite(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    // The sibling keeps the follower's entry from becoming a tombstone, which garbage collection would remove.
    world.put_acked(h(1), KEY, "first", None)?;
    let (_, first) = world.read_all_siblings(h(1), KEY)?;
    world.put_acked(h(1), KEY, "hidden", first.as_ref())?;
    let (_, hidden) = world.read_all_siblings(h(1), KEY)?;
    world.put_acked(h(1), KEY, "sibling", first.as_ref())?;
    world.wait_for_watermark_past_last_write(h(1))?;
    world.add_filled_follower(LEAF, FollowerSettings::leaf(vec![Node::Member(h(3))]))?;
    isolate_third_member(world, secs(2));
    world.put_acked(h(3), KEY, "lost", hidden.as_ref())?;
    world.run_for(secs(1))?;
    world.inject(&Fault::LoseEngine { host: h(3), downtime: secs(2) });
    world.put_acked(h(1), KEY + 1, "other", None)?;
    world.wait_for_watermark_past_last_write(h(1))
}

fn sibling_of_purged_delete(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(3)?;
    isolate_third_member(world, secs(3));
    world.put_acked(h(1), KEY, "deleted", None)?;
    world.add_leaf()?;
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: 3_600_000 });
    world.put_acked(h(3), KEY, "lost", None)?;
    world.move_leaf_to(Node::Member(h(3)))?;
    world.expect_values_at_leaf(2)?;
    world.stop_follower(LEAF);
    world.inject(&Fault::LoseEngine { host: h(3), downtime: secs(3) });
    world.delete_and_purge()?;
    world.move_leaf_to(MEMBER)
}

fn power_loss_after_initial_sync(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::PowerLoss(SurvivingWrites::Nothing, secs(1)));
    world.run_for(secs(2))
}

fn return_after_purge(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.stop_follower(LEAF);
    world.delete_and_purge()?;
    world.move_leaf_to(MEMBER)?;
    world.expect_values_at_leaf(0)
}

fn damaged_record(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.put_below_watermark()?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::DamageWhileStopped(0, secs(1)));
    world.run_for(secs(2))?;
    world.expect_values_at_leaf(1)
}

fn delayed_round(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.add_leaf()?;
    world.inject_at(LEAF, FollowerFault::Partition(MEMBER, secs(4)));
    // The member sends a round at least every two seconds.
    world.run_for(Duration::from_millis(2_500))?;
    world.put_acked(h(1), KEY, "first", None)?;
    world.wait_until_equal(LEAF)
}
