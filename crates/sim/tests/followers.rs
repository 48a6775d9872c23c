//! Tests followers in the simulator: the scenario of each safety rule, random runs, and the fleet experiment.

use sim::experiments::fleet::{INITIAL_SYNC, SLOTS, measure};
use sim::fleet::{Rule, Rules};
use sim::plan::{Plan, PlanOptions};
use sim::run::{run, run_untraced};
use sim::scenarios;

/// The seeds that have failed with five followers.
const REGRESSION_SEEDS: &[u64] = &[
    // The members were restored from backups during a follower's initial sync, which then never completed.
    4_858, 5_282,
    // The members lost a value, and then the record of an evicted node, which was the last copy, was corrupted.
    101_430,
    // A follower merged two concurrent writes, and one of them expired before the members merged them.
    423_816,
    // A member with a slow clock advanced the expiry horizon by elapsed time, exactly to the millisecond.
    444_467,
    // A restored member announced a new address with an earlier timestamp than that of its old address.
    446_448,
    // Datagrams were blocked, and two members marked each other down during a repair. They never reconnected.
    508_474, 579_277,
    // A follower received a write from a member that then exited permanently, before the other members had it.
    641_861,
    // A follower's disk was full when a reset began. The members lost the reset, so it went back to its old store.
    758_495,
    // Two `If-Match` writes at one node both named a sibling that reached the node between them.
    816_458,
    // Like 423,816, but a clock that was years ahead had timestamped the expired write.
    831_526,
    // A restored member still stored an expired value that a client with a newer context token had overwritten.
    899_014,
];

fn plan(seed: u64) -> Plan {
    Plan::random(seed, PlanOptions { followers: 5, ..PlanOptions::default() })
}

/// The check that must fail if a rule is disabled.
fn check_of(rule: Rule) -> &'static str {
    match rule {
        Rule::RejectOlderRounds
        | Rule::BehindNodeStartsNoRound
        | Rule::RaiseBoundsBeforeApplying
        | Rule::FramesCarryBounds
        | Rule::MergeUnseenWrites
        | Rule::RestartEmptyAfterLoss
        | Rule::HorizonOnlyFromUpstream => "monotonic",
        Rule::ReplaceSeenEntries => "converged",
        Rule::MergeCoversWatermark
        | Rule::FeedCompletesOnlyExactReplica
        | Rule::FlushBeforeSavingComplete
        | Rule::VouchOnlyForComplete => "complete",
        Rule::StalenessFromHeartbeat | Rule::BehindFollowerStaysStale | Rule::FeedHasEveryChange => {
            "staleness"
        }
        Rule::WatchIdsBelongToOneRun => "watches",
        Rule::ReportBlocked => "blocked",
        Rule::ResetNeedsSeed => "lineage",
        Rule::BoundChildResources => "window",
        Rule::NeverDowngrade | Rule::RelayNeedsRight | Rule::RecheckTokens => "token",
    }
}

#[test]
fn every_rule_has_a_scenario_that_fails_only_without_it() {
    let scenarios = scenarios::followers::all();
    assert_eq!(scenarios.iter().map(|scenario| scenario.rule).collect::<Vec<_>>(), Rule::ALL);
    for (scenario, seed) in scenarios.iter().flat_map(|scenario| (0..3).map(move |seed| (scenario, seed))) {
        let violation =
            |rules| scenario.run_with_follower_rules(seed, Default::default(), rules, false).violation;
        let rule = scenario.rule;
        assert_eq!(violation(Rules::default()), None, "{rule}, all rules enabled, seed {seed}");
        let without_rule = violation(Rules::default().without(rule));
        let failed_check = without_rule.as_ref().map(|violation| violation.check);
        assert_eq!(failed_check, Some(check_of(rule)), "{rule} disabled, seed {seed}: {without_rule:?}");
    }
}

#[test]
fn seed_range_has_no_violations() {
    for seed in 0..20 {
        assert_eq!(run_untraced(&plan(seed)).0, None, "seed {seed}");
    }
}

#[test]
fn seeds_that_once_failed_have_no_violations() {
    for seed in REGRESSION_SEEDS {
        assert_eq!(run_untraced(&plan(*seed)).0, None, "seed {seed}");
    }
}

#[test]
fn relay_stays_listed_when_its_upstream_becomes_its_child() {
    let options = PlanOptions { followers: 5, use_types: true, ..PlanOptions::default() };
    assert_eq!(run_untraced(&Plan::random(9_001_535, options)).0, None);
}

#[test]
fn expired_value_with_future_timestamp_does_not_hide_later_write() {
    let options = PlanOptions { followers: 5, use_types: true, ..PlanOptions::default() };
    assert_eq!(run_untraced(&Plan::random(9_001_731, options)).0, None);
}

#[test]
fn seed_determines_the_run() {
    let trace_hash = |seed| run(&plan(seed), false).trace_hash;
    assert_eq!(trace_hash(3), trace_hash(3));
    assert_ne!(trace_hash(3), run(&Plan::random(3, PlanOptions::default()), false).trace_hash);
}

#[test]
fn random_runs_detect_a_disabled_rule() {
    for rule in [Rule::VouchOnlyForComplete, Rule::HorizonOnlyFromUpstream, Rule::StalenessFromHeartbeat] {
        let follower_rules = Rules::default().without(rule);
        let options = PlanOptions { followers: 5, follower_rules, ..PlanOptions::default() };
        assert!((0..100).any(|seed| run_untraced(&Plan::random(seed, options)).0.is_some()), "{rule}");
    }
}

/// The fleet is larger than the members' slots, so it needs relays. All times are simulated.
#[test]
fn fleet_of_300_meets_the_targets() {
    let report = measure(300, 1, &mut |_| {}).unwrap();
    assert!(report.depth_max >= 2 && report.online > 240, "{report:?}");
    assert!(report.latencies.p99.as_secs() < 1 && report.latencies.p999.as_secs() < 10, "{report:?}");
    assert!((1.0..=1.1).contains(&report.copies_received), "{report:?}");
    assert!(report.busiest_node_copies <= 1.1 * SLOTS as f64, "{report:?}");
    assert!(report.member_failure_recovery.max(report.relay_failure_recovery).as_secs() < 10, "{report:?}");
    assert!(report.roster.naming_time.as_secs() < 30 && report.roster.falsely_missing == 0, "{report:?}");
    assert!(
        report.roster.idle_bytes_per_second < 10_000 && report.roster.wait_time.as_secs() < 15,
        "{report:?}"
    );
    assert!(report.fill_time < 100 * INITIAL_SYNC, "{report:?}");
}
