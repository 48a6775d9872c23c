//! Runs that test a rare situation, and fail if they no longer reach it. [`Case`] describes the situations.

use std::time::Duration;

use model::{Entry, HowMany};

use super::{Scenario, default_config, h, manual_sessions, partition, secs, without_clock_check};
use crate::cases::{Case, watch};
use crate::checks::Violation;
use crate::client::{Condition, OpRequest, OpResult, RequestOptions, key};
use crate::exemption::ExemptionCounts;
use crate::fault::Fault;
use crate::fleet::{Chunking, FollowerFault, FollowerId, FollowerSettings, Node};
use crate::plan::{Plan, PlanOptions};
use crate::run::run_untraced;
use crate::typed::TypedOp;
use crate::world::{SimConfig, World};

const LEAF: FollowerId = FollowerId(1);
/// In an idle cluster, the horizon passes a short TTL within this time.
const EXPIRY_DELAY: Duration = secs(400);

fn plain(seed: u64, followers: u16) -> Plan {
    Plan::random(seed, PlanOptions { followers, ..PlanOptions::default() })
}

fn typed(seed: u64, followers: u16) -> Plan {
    Plan::random(seed, PlanOptions { followers, use_types: true, ..PlanOptions::default() })
}

/// Keeps the plan's faults and requests, but takes delays and other random choices from another seed.
fn retimed(mut plan: Plan, seed: u64) -> Plan {
    plan.config.seed = seed;
    plan
}

/// Lets members with wrong clocks serve, as they do while they reach too few peers to compare.
fn with_unnoticed_clocks(mut plan: Plan) -> Plan {
    without_clock_check(&mut plan.config);
    plan
}

fn unpadded(mut plan: Plan) -> Plan {
    plan.config.pads_values = false;
    plan
}

#[test]
fn seeds_reach_their_cases_without_violations() {
    let runs = [
        (Case::SyncAbandoned, plain(4_858, 5)),
        (Case::SyncAbandoned, retimed(plain(5_282, 5), 1)),
        (Case::LastCopyOnEvictedNode, retimed(plain(101_430, 5), 3)),
        (Case::ExpiredWriteWhileGcBlocked, plain(423_816, 5)),
        (Case::HorizonAtLimit, retimed(plain(444_467, 5), 5)),
        (Case::AddressSuperseded, plain(446_448, 5)),
        (Case::DownDuringRepair, retimed(plain(236, 5), 6)),
        (Case::WriteOfExitedMember, plain(641_861, 5)),
        (Case::OverwrittenValueHidden, plain(899_014, 5)),
        (Case::PeerNotYetMember, typed(1_006_945, 0)),
        (Case::ReplacedAfterPurge, typed(2_053_660, 0)),
        (Case::FloorAheadOfClock, retimed(with_unnoticed_clocks(typed(2_077_345, 0)), 33)),
        (Case::BackupLacksRemovedMember, typed(3_093_636, 0)),
        (Case::TtlUpdateAndDeleteRemoved, typed(3_099_362, 0)),
        (Case::RelaysSwapped, retimed(unpadded(typed(9_001_535, 5)), 190)),
        (Case::DotOnlyInToken, retimed(plain(68_000_180, 0), 6)),
        (Case::ResetAtAnotherMember, typed(180, 5)),
    ];
    let (mut failures, mut exemptions) = (Vec::new(), ExemptionCounts::default());
    for (case, plan) in runs {
        let ((violation, stats), missed) = watch(&[case], || run_untraced(&plan));
        exemptions = exemptions.plus(stats.exemptions);
        if let Some(violation) = violation {
            failures.push(format!("{case:?}, seed {}: {violation}", plan.config.seed));
        } else if !missed.is_empty() {
            let reaches_case =
                |seed: &u64| watch(&[case], || run_untraced(&retimed(plan.clone(), *seed))).1.is_empty();
            let advice = (1..=400)
                .find(reaches_case)
                .map_or("write a script".into(), |seed| format!("retime it with {seed}"));
            failures.push(format!("seed {} does not reach {case:?}; {advice}", plan.config.seed));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    insta::assert_debug_snapshot!("exemptions", exemptions);
}

fn assert_reaches(
    case: Case,
    configure: fn(&mut SimConfig),
    script: fn(&mut World) -> Result<(), Violation>,
) {
    let scenario = Scenario { rule: (), description: "", configure, script };
    let (outcome, missed) =
        watch(&[case], || scenario.run_with_follower_rules(1, Default::default(), Default::default(), false));
    assert_eq!(outcome.violation, None);
    assert!(missed.is_empty(), "the script does not reach {case:?}");
}

#[test]
#[should_panic(expected = "does not reach")]
fn script_that_misses_its_case_fails() {
    assert_reaches(Case::FloorAheadOfClock, default_config, |world| {
        world.start_cluster(2)?;
        world.put_acked(h(1), 1, "value", None)
    });
}

/// Frames that are sent together arrive together, so the leaf collects no garbage between them.
fn with_leaf(config: &mut SimConfig) {
    without_clock_check(config);
    config.fleet.member_slots = 2;
    config.fleet.links.chunking = Chunking::Whole;
    config.fleet.followers = vec![(LEAF, FollowerSettings::leaf(vec![Node::Member(h(1))]), secs(1))];
}

fn move_leaf(world: &mut World, host: u16) -> Result<(), Violation> {
    world.inject_follower_fault(LEAF, &FollowerFault::ChangeSeeds(vec![Node::Member(h(host))]));
    world.run_for(secs(2))
}

fn entry_at_leaf(world: &World) -> Option<Entry> {
    world.follower(LEAF).unwrap().served().unwrap().store.get(&key(1)).unwrap()
}

fn write(world: &mut World, host: u16, op: TypedOp) -> Result<(), Violation> {
    let request = OpRequest { host: h(host), key: &key(1), context_token: None, options: None };
    world.write_and_await_ack(h(host), |world| world.execute_typed_op(request, op))?;
    world.run_for(secs(1))
}

/// Leaves a host with a correct wall clock, but with timestamps that are a year ahead.
fn advance_timestamps(world: &mut World, host: u16) -> Result<(), Violation> {
    const YEAR_MS: i64 = 365 * 86_400_000;
    world.inject(&Fault::ClockJump { host: h(host), delta_ms: YEAR_MS });
    world.put_acked(h(host), 2, "from the future", None)?;
    world.inject(&Fault::ClockJump { host: h(host), delta_ms: -YEAR_MS });
    Ok(())
}

#[test]
fn follower_that_merged_expired_write_from_the_future_converges_after_reset() {
    assert_reaches(Case::ExpiredWriteFromFuture, with_leaf, |world| {
        world.start_cluster(3)?;
        world.inject(&partition(&[1], EXPIRY_DELAY));
        advance_timestamps(world, 1)?;
        world.put_acked_with_ttl(h(1), 1, "expires", secs(15))?;
        world.put_acked(h(2), 1, "stays", None)?;
        world.run_for(secs(1))?;
        move_leaf(world, 2)?;
        assert_eq!(entry_at_leaf(world).unwrap().siblings().len(), 2);
        world.run_for(EXPIRY_DELAY)
    });
}

#[test]
fn follower_drops_expired_entry_that_its_upstream_lacks() {
    assert_reaches(Case::ExpiredEntryOnlyOnFollower, with_leaf, |world| {
        world.start_cluster(3)?;
        world.inject(&partition(&[1], 2 * EXPIRY_DELAY));
        write(world, 1, TypedOp::Set(Some(secs(30))))?;
        write(world, 1, TypedOp::UpdateTtl(Some(secs(15))))?;
        world.stop_follower(LEAF);
        world.run_for(EXPIRY_DELAY)?;
        move_leaf(world, 2)?;
        assert_eq!(entry_at_leaf(world), None);
        Ok(())
    });
}

#[test]
fn expired_value_with_future_timestamp_does_not_hide_later_write() {
    assert_reaches(Case::ExpiredEntryFromFutureReplaced, with_leaf, |world| {
        world.start_cluster(3)?;
        advance_timestamps(world, 3)?;
        write(world, 3, TypedOp::Set(Some(secs(5))))?;
        write(world, 3, TypedOp::UpdateTtl(Some(secs(15))))?;
        world.stop_follower(LEAF);
        world.run_for(EXPIRY_DELAY)?;
        write(world, 1, TypedOp::Set(Some(secs(3_600))))?;
        move_leaf(world, 1)?;
        assert!(world.equals_members(LEAF), "{:?}", entry_at_leaf(world));
        Ok(())
    });
}

#[test]
fn follower_returns_to_its_old_store_if_reset_on_full_disk_is_lost() {
    assert_reaches(Case::DiskFullDuringReset, with_leaf, |world| {
        let store = |world: &World| world.follower(LEAF).unwrap().served().unwrap().run_id;
        world.core_config.gc_enabled = false;
        world.start_cluster(1)?;
        let old_store = store(world);
        world.inject(&Fault::BackUp { host: h(1) });
        world.inject_follower_fault(LEAF, &FollowerFault::DiskFull(secs(5)));
        world.reset_followers(h(1), None);
        world.step_until("the reset begins", |world| world.follower(LEAF).unwrap().status().is_resetting)?;
        world.inject(&Fault::Restore { host: h(1), downtime: secs(1) });
        world.run_for(secs(10))?;
        world.put_acked(h(1), 1, "value", None)?;
        world.wait_until("the leaf has the value", |world| entry_at_leaf(world).is_some())?;
        assert_eq!(store(world), old_store);
        Ok(())
    });
}

#[test]
fn two_conditional_writes_may_name_sibling_that_arrives_between_them() {
    assert_reaches(Case::SiblingMatchedTwice, manual_sessions, |world| {
        world.start_cluster(3)?;
        world.put_acked(h(1), 1, "early", None)?;
        world.put_acked(h(3), 1, "late", None)?;
        world.run_session(h(1), h(2))?;
        world.run_session(h(2), h(3))?;
        let condition = Some(Condition::IfMatch { with_context_token: false });
        let options = Some(RequestOptions { condition, ..RequestOptions::new(HowMany::ONE) });
        for value in ["first", "second"] {
            let (_, token) = world.read_all_siblings(h(2), 1)?;
            let request = OpRequest { host: h(1), key: &key(1), context_token: token.as_ref(), options };
            let result = world.put_with_options(request, value.into(), None);
            assert!(matches!(result, OpResult::Written(Some(_))), "{result}");
            world.run_session(h(1), h(2))?;
        }
        world.restart_with_automatic_sessions()
    });
}
