//! Tests followers in the simulator: the scenario of each safety rule, random runs, and the fleet experiment.

use sim::experiments::fleet::{INITIAL_SYNC, SLOTS, measure};
use sim::experiments::scoped_fleet;
use sim::fleet::{Rule, Rules};
use sim::plan::{Plan, PlanOptions};
use sim::run::{run, run_untraced};
use sim::scenarios;

use crate::exemptions::{assert_exemptions, run_passing};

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
        | Rule::HigherBoundsNeedData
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
        Rule::MemberServesHigherBounds => "stranded",
        Rule::ReportBlocked => "blocked",
        Rule::ResetNeedsSeed => "lineage",
        Rule::BoundChildResources => "window",
        Rule::NeverDowngrade | Rule::RelayNeedsRight | Rule::RecheckTokens => "token",
        Rule::SendOnlyScope | Rule::TokenLimitsScope | Rule::NewScopeFillsNewStore => "scope",
        Rule::UpstreamHoldsScope => "monotonic",
        Rule::ScopeHasOwnRoot
        | Rule::SkipChangesOutsideScope
        | Rule::FeedContinuesInWalk
        | Rule::CollectedTombstoneIsExact => "effort",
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
    assert_exemptions("followers", (0..20).map(|seed| run_passing(&plan(seed), "five followers")));
}

#[test]
fn seeds_with_scopes_have_no_violations() {
    let options = PlanOptions { followers: 5, use_scopes: true, ..PlanOptions::default() };
    assert_exemptions("scopes", (0..20).map(|seed| run_passing(&Plan::random(seed, options), "scopes")));
    for rule in [Rule::SendOnlyScope, Rule::UpstreamHoldsScope, Rule::NewScopeFillsNewStore] {
        let options = PlanOptions { follower_rules: Rules::default().without(rule), ..options };
        assert!((0..100).any(|seed| run_untraced(&Plan::random(seed, options)).0.is_some()), "{rule}");
    }
}

/// The follower's scope is widened after its cluster has been replaced, so it serves nothing and needs a reset.
#[test]
fn follower_with_a_wider_scope_is_reset() {
    let options = PlanOptions { followers: 5, use_scopes: true, use_quotas: true, ..PlanOptions::default() };
    run_passing(&Plan::random(102_011_401, options), "scopes");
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

fn assert_writes_reach_only_their_leaves(leaves: u32) {
    let report = scoped_fleet::measure(leaves, 1).unwrap();
    println!("{report:?}");
    assert_eq!(report.entries_received, u64::from(scoped_fleet::WRITES));
}

#[test]
fn fleet_of_400_with_a_prefix_each_converges() {
    assert_writes_reach_only_their_leaves(400);
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn fleet_of_10000_with_a_prefix_each_converges() {
    assert_writes_reach_only_their_leaves(10_000);
}
