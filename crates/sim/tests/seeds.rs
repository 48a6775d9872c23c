//! Tests random runs: a range of seeds finds no violation, a seed determines its run byte for byte, and a
//! failing plan can be shrunk.

use std::time::Duration;

use sim::plan::{Plan, PlanOptions};
use sim::run::{run, run_untraced, shrink};
use sim::{Rule, Rules, RunStats};

use crate::exemptions::{assert_exemptions, run_passing};

#[test]
fn seed_range_has_no_violations() {
    let runs =
        (0..60).map(|seed| run_passing(&Plan::random(seed, PlanOptions::default()), "default options"));
    let total = runs.fold(RunStats::default(), RunStats::plus);
    assert!(total.acknowledged_writes > 1_000, "too few writes were acknowledged: {total:?}");
    assert_exemptions("default", [total]);
}

#[test]
fn typed_operations_cause_no_violations() {
    let runs = (0..40).map(|seed| (seed, 0)).chain([(1, 2)]).map(|(seed, followers)| {
        let options = PlanOptions { use_types: true, followers, ..PlanOptions::default() };
        run_passing(&Plan::random(seed, options), &format!("{followers} followers"))
    });
    assert_exemptions("types", runs);
}

fn plan_with_bursts(seed: u64) -> Plan {
    Plan::random(seed, PlanOptions { use_bursts: true, use_zones: seed % 4 == 3, ..PlanOptions::default() })
}

#[test]
fn groups_of_quorum_writes_cause_no_violations() {
    assert_exemptions("bursts", (0..40).map(|seed| run_passing(&plan_with_bursts(seed), "bursts")));
    let is_detected = (0..40).map(plan_with_bursts).any(|mut plan| {
        plan.config.rules = Rules::default().without(Rule::AckWriteOnlyDurable);
        run(&plan, false).violation.is_some()
    });
    assert!(is_detected, "no seed notices a group that is confirmed before its flush");
}

fn plan_with_majorities(seed: u64) -> Plan {
    let options = PlanOptions {
        use_majorities: true,
        use_types: seed % 3 == 1,
        use_bursts: seed % 3 == 2,
        ..PlanOptions::default()
    };
    Plan::random(seed, options)
}

#[test]
fn writes_that_read_first_cause_no_violations() {
    assert_exemptions(
        "majorities",
        (0..30).map(|seed| run_passing(&plan_with_majorities(seed), "majorities")),
    );
    let is_detected = (0..30).map(plan_with_majorities).any(|mut plan| {
        plan.config.rules = Rules::default().without(Rule::WriteReadsFirst);
        run(&plan, false).violation.is_some_and(|violation| violation.check == "shown")
    });
    assert!(is_detected, "no seed notices a write that misses a confirmed one");
}

fn plan_with_conditions(seed: u64, rules: Rules) -> Plan {
    let options = PlanOptions {
        rules,
        use_conditions: true,
        use_types: seed % 4 == 1,
        use_majorities: seed % 4 == 2,
        ..PlanOptions::default()
    };
    Plan::random(seed, options)
}

#[test]
fn conditions_cause_no_violations() {
    let runs = (0..30).map(|seed| run_passing(&plan_with_conditions(seed, Rules::default()), "conditions"));
    let total = runs.fold(RunStats::default(), RunStats::plus);
    assert!(total.decided_writes > 500, "too few writes had the guarantee: {total:?}");
    assert_exemptions("conditions", [total]);
    for rule in [Rule::BuildOnHighestOpenProposal, Rule::StoreOnlyChosenProposals, Rule::RetryFindsOwnAttempt]
    {
        let rules = Rules::default().without(rule);
        let violation = (0..30).find_map(|seed| run_untraced(&plan_with_conditions(seed, rules)).0);
        assert_eq!(violation.map(|violation| violation.check), Some("decided"), "{rule}");
    }
}

/// Seed 608 recovers large slots over a thin link. In 398 and 1135, a member is ready early, and 1196 filters a proposal.
/// In 111005329, heartbeats resume only at the end. In 111008123, a floor covers a write that only a removed member had.
/// In 111106644, the peer of one of two members is replaced while that member is away.
#[test]
fn regression_seeds_with_conditions_pass() {
    for seed in [398, 608, 1135, 1196, 111_005_329] {
        run_passing(&plan_with_conditions(seed, Rules::default()), "conditions");
    }
    let options = PlanOptions { use_conditions: true, use_majorities: true, ..PlanOptions::default() };
    for seed in [111_008_123, 111_106_644] {
        run_passing(&Plan::random(seed, options), "conditions");
    }
}

fn plan_with_quotas(seed: u64, rules: Rules) -> Plan {
    Plan::random(
        seed,
        PlanOptions { rules, use_quotas: true, use_types: seed % 3 == 2, ..PlanOptions::default() },
    )
}

#[test]
fn random_runs_keep_quotas_only_if_they_are_enforced() {
    for seed in 0..15 {
        run_passing(&plan_with_quotas(seed, Rules::default()), "quotas");
    }
    for rule in [
        Rule::QuotaLimitsGrowth,
        Rule::TwiceQuotaStopsValues,
        Rule::RemovalsIgnoreQuotas,
        Rule::QuotaCheckedPerOperation,
    ] {
        let violation = (0..40)
            .find_map(|seed| run(&plan_with_quotas(seed, Rules::default().without(rule)), false).violation);
        assert_eq!(violation.map(|violation| violation.check), Some("quota"), "{rule}");
    }
}

/// Every fourth seed has values that are large enough for patches. The requests for a key come in pairs, so that
/// patches race with each other and with the creation of their key.
fn plan_with_patches(index: u64) -> Plan {
    let mut plan =
        Plan::random(4 * index + 3, PlanOptions { use_types: true, followers: 3, ..PlanOptions::default() });
    let mut times = std::collections::BTreeMap::new();
    for (at, op) in &mut plan.ops {
        match times.remove(&op.key_number) {
            Some(previous) => *at = previous + Duration::from_micros(200),
            None => _ = times.insert(op.key_number, *at),
        }
    }
    plan.ops.sort_by_key(|(at, _)| *at);
    plan
}

#[test]
fn patches_and_their_fallbacks_cause_no_violations() {
    let mut unseen = vec!["PatchedRumor", "EntryRequest", "operation: Patch", "NeedsEntry"];
    let mut runs = Vec::new();
    for plan in (0..30).map(plan_with_patches) {
        let outcome = run(&plan, !unseen.is_empty());
        assert_eq!(outcome.violation, None, "seed {}", plan.config.seed);
        unseen.retain(|frame| !outcome.log.iter().any(|line| line.contains(frame)));
        runs.push(outcome.stats);
    }
    assert!(unseen.is_empty(), "no run had {unseen:?}");
    assert_exemptions("patches", runs);
}

fn plan_with_hints(seed: u64, rules: Rules) -> Plan {
    Plan::random(
        seed,
        PlanOptions { rules, use_hints: true, use_types: seed % 2 == 1, ..PlanOptions::default() },
    )
}

#[test]
fn lost_and_replayed_hints_cause_no_violations() {
    let runs = (0..30).map(|seed| run_passing(&plan_with_hints(seed, Rules::default()), "hints"));
    assert_exemptions("hints", runs);
    for rule in [Rule::FilterHints, Rule::HandoffProvesNothing] {
        let options =
            PlanOptions { rules: Rules::default().without(rule), use_hints: true, ..PlanOptions::default() };
        // About one seed in a hundred needs the first rule, so the search starts at such a seed.
        let mut plans = (101..400).map(|seed| Plan::random(seed, options));
        assert!(plans.any(|plan| run_untraced(&plan).0.is_some()), "no seed needs {rule}");
    }
}

/// The delay is so short that many of the simulated crashes and partitions end in an eviction.
#[test]
#[ignore = "large: .ci/run large runs it"]
fn automatic_evictions_cause_no_violations() {
    let runs = (0..30).map(|seed| {
        let mut plan = Plan::random(seed, PlanOptions::default());
        plan.config.core.evict_after = Some(Duration::from_secs(5));
        run_passing(&plan, "automatic evictions")
    });
    assert_exemptions("evictions", runs);
    // Without the setting, only an operator or a joining node starts an eviction.
    let count_promise_requests = |seed, evict_after| {
        let mut plan = Plan::random(seed, PlanOptions::default());
        plan.config.core.evict_after = evict_after;
        run(&plan, true).log.iter().filter(|line| line.contains("frame: PromiseRequest")).count()
    };
    assert!((0..30).any(|seed| {
        count_promise_requests(seed, Some(Duration::from_secs(5))) > 0
            && count_promise_requests(seed, None) == 0
    }));
}

#[test]
fn broken_links_and_few_neighbours_cause_no_violations() {
    let run = |seed| {
        run_passing(&Plan::random(seed, PlanOptions { use_links: true, ..PlanOptions::default() }), "links")
    };
    assert_exemptions("links", (0..30).map(run));
}

/// The members join at timestamps that are in a later step than their wall clocks.
#[test]
fn watermark_of_a_large_idle_cluster_passes_a_join_from_a_fast_clock() {
    run_passing(&Plan::random(929, PlanOptions { use_links: true, ..PlanOptions::default() }), "links");
}

/// Random plans have too few members to reach the default limit for broadcasts of the membership.
fn run_with_sampling(seed: u64) -> RunStats {
    let mut plan = Plan::random(seed, PlanOptions::default());
    plan.config.core.neighbours_max = 0;
    run_passing(&plan, "sampling")
}

/// After each publication of one member, its first session is refused because the GC bounds differ.
#[test]
fn vector_is_offered_again_after_a_refused_session() {
    run_with_sampling(829);
}

#[test]
fn incremental_membership_gossip_causes_no_violations() {
    assert_exemptions("sampling", (0..30).map(run_with_sampling));
}

#[test]
#[ignore = "takes minutes: cargo test --release -p mangrove-sim --test all in_many_seeds -- --ignored"]
fn incremental_membership_gossip_causes_no_violations_in_many_seeds() {
    for seed in 30..1_000 {
        run_with_sampling(seed);
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in [1, 7, 23] {
        let plan = Plan::random(seed, PlanOptions::default());
        let (first, second) = (run(&plan, false), run(&Plan::random(seed, PlanOptions::default()), true));
        assert_eq!((first.trace_hash, first.stats), (second.trace_hash, second.stats), "seed {seed}");
    }
    let trace = |seed| run(&Plan::random(seed, PlanOptions::default()), false).trace_hash;
    assert_ne!(trace(1), trace(2));
}

#[test]
fn random_runs_complete_quorum_reads_on_both_paths() {
    let (mut digest_reads, mut full_reads) = (0, 0);
    for seed in 0..6 {
        let outcome = run(&Plan::random(seed, PlanOptions::default()), true);
        let count = |fragment| outcome.log.iter().filter(|line| line.contains(fragment)).count();
        digest_reads += count("finds that all digests");
        full_reads += count("responds with Read(Ok");
    }
    assert!(digest_reads > 0 && full_reads > 0, "{digest_reads} digest reads, {full_reads} full reads");
}

/// With a rule disabled, random runs find a violation, and shrinking removes most of the plan's faults and
/// operations.
#[test]
fn shrinks_failing_plan() {
    let rules = Rules::default().without(Rule::ContextDeleteMakesDot);
    let options = PlanOptions { rules, ..PlanOptions::default() };
    let violation_of = |plan: &Plan| run(plan, false).violation;
    let seed = (0..200).find(|seed| {
        let plan = Plan::random(*seed, options);
        plan.faults.len() > 4 && violation_of(&plan).is_some()
    });
    let plan = Plan::random(seed.expect("no seed failed without the rule"), options);
    let shrunk = shrink(&plan, 400);
    assert_eq!(violation_of(&shrunk).unwrap().check, violation_of(&plan).unwrap().check);
    assert!(shrunk.faults.len() + shrunk.ops.len() < (plan.faults.len() + plan.ops.len()) / 2);
}

/// Seeds that once exposed a bug in the protocol or in an invariant check, each with the situation that it
/// produced. Clients in these runs use no quorum options.
///
/// A seed produces a different run whenever plan generation changes, so the most important cases also have
/// dedicated tests.
const REGRESSION_SEEDS: &[(u64, &str)] = &[
    (20_013_112, "the cluster's convergence target when a slow member joins late"),
    (20_014_924, "two restored nodes validate each other"),
    (30_006_270, "a joining node whose only seed has left"),
    (30_008_752, "reused timestamps start with the new incarnation"),
    (30_017_822, "one node is restored, another is starting and a third is gone"),
    (40_048_281, "two restored nodes validate each other"),
    (40_058_473, "a new member has synced only with a restored node"),
    (50_014_253, "only a removed member has a record"),
    (50_015_480, "the value that replaced another is quarantined"),
    (50_020_005, "a restored founder admits a node and restarts"),
    (50_022_494, "a peer's vector component for a node is above the node's own disk"),
    (50_022_827, "a node in two clusters cannot receive a handover"),
    (70_003_215, "a validated disk continues from its own timestamps"),
    (70_005_024, "both sides of a partition admit the same node"),
    (80_007_637, "an addition turns out to be below the watermark"),
    (90_074_822, "the only remaining node cannot be admitted"),
    (90_079_853, "a late addition is removed without promises"),
    (90_081_611, "a vector from before a record loss must not be published again"),
    (100_034_124, "a founder started alone, and all members are behind"),
    (100_001_123, "a restored node claims data that its backup lacks"),
    (100_020_706, "a restored node claims missing data after its clock goes back an hour"),
    (100_027_335, "three members lose a value that a removed member has"),
    (200_025_230, "only a removed member still has a lost overwrite"),
    (200_067_306, "a removed member knows no peer that could report its removal"),
    (200_080_777, "only a removed member's disk has the latest watermark"),
    (200_101_521, "the last remaining member loses a record"),
    (300_000_780, "two members have both moved and know only stale addresses"),
    (300_012_027, "all members are behind, and one has data that the other two lack"),
    (300_018_545, "a backup taken between founding and the first incarnation"),
    (304_402, "one seed of a joining node has left, and the other is looking for it too"),
    (200_907, "promises that were sufficient under an older watermark"),
    (500_067_373, "an overwrite at a removed member with a token from the cluster"),
    (700_014_274, "a delete at a restored node with a slow clock"),
    (700_048_299, "a node recovers from a removed member, and neither knows of the removal"),
    (700_049_931, "an introducer leaves after the new node fails to persist its admission"),
    (900_002_415, "a value that several successive writes replaced is quarantined"),
    (900_020_239, "a token from before all disks were restored"),
    (910_028_354, "only a removed member has a delete that is below the others' floor"),
    (910_037_900, "a backup from a single-node cluster, and a lost record"),
    (910_045_541, "a restored node is validated by a peer that does not know the watermark"),
    (910_055_511, "all members are restored, one after another"),
    (920_000_723, "a wiped founder founds a new cluster while partitioned"),
    (920_009_004, "a node that is behind has moved and does not know the only peer looking for it"),
    (930_008_689, "the last two members know each other only through their seeds"),
    (930_014_447, "the only member of a cluster loses its records"),
    (950_006_267, "an expiry that only a removed member knows still applies"),
    (950_025_282, "an unacknowledged delete that no member has any longer"),
    (950_025_935, "a delete that only a removed member knows still applies"),
    (3_242, "a node that has left is restored and accepts a write"),
    (20_871, "a leaving node is restored to before the leave request"),
    (22_635, "the last member is leaving and admits no node"),
    (40_146, "a node that has left is restored and learns of its removal from peers"),
    (90_856, "a tombstone arrives late, below a watermark that is not advancing"),
    (102_568, "the watermark advances after a node with a slow clock is restored"),
    (125_191, "a failed eviction blocks its target"),
    (138_756, "promises to a departed node have timestamps from a fast clock"),
    (141_077, "a restored node had handed over data that was later lost"),
    (145_044, "a restored node has moved and does not know the peer that contacts it"),
    (1_000_011_752, "the recipient of a handover loses its disk immediately afterwards"),
    (1_100_061_696, "a write with a token after all disks were restored, one after another"),
    (1_200_035_645, "an unflushed record is corrupted while its node is down"),
    (1_100_093_376, "a restored node with a slow clock reuses timestamps that it had published"),
    (55_927, "a removal raises the summary vector of a restored disk"),
    (1_300_010_894, "a process exits after a failed flush, and its disk is restored"),
    (1_300_090_167, "an eviction's proposer loses its disk, and the target returns"),
    (1_300_095_249, "the clock of a restored node is stuck below its last publication"),
    (1_400_000_171, "a restored node leaves while a third member is permanently down"),
    (1_500_006_621, "a removed member's only copy of a record below the others' floor is corrupted"),
    (1_300_085_634, "a restored node admits a wiped node and is then asked to leave"),
    (1_700_009_670, "a lost record, and a backup from before the node had synced with all peers"),
    (1_800_040_654, "a refilled node purges a tombstone and then receives it again"),
    (1_800_075_364, "an expired write from a slow clock and an old token, after all disks were restored"),
    (2_444, "the Merkle tree grows while one of its records is corrupt"),
    (2_100_039_515, "a wiped founder founds a new cluster, and one of the other two members leaves"),
    (80_017_688, "an introducer is restored to before it added a member"),
    (2_612_260_975_539, "a removed member is restored while only it has a value below the others' floor"),
    (2_217_453_406_528_481, "a node that has left is restored, accepts a delete and restarts"),
];

#[test]
fn regression_seeds_pass() {
    let options = PlanOptions { use_request_options: false, ..PlanOptions::default() };
    let runs = REGRESSION_SEEDS
        .iter()
        .map(|(seed, description)| run_passing(&Plan::random(*seed, options), description));
    assert_exemptions("regressions", runs);
}

/// Regression seeds for runs in which clients use quorum options.
const QUORUM_REGRESSION_SEEDS: &[(u64, &str)] = &[
    (3_000_001_437, "a restored coordinator keeps an overwritten value as a sibling"),
    (3_000_005_339, "the previous case, with no peer responding in time"),
    (
        3_191_234_616_028_916,
        "a restored node still has a value and learns of its delete only from a client's token",
    ),
    (3_168_929_178_549_853, "read repair gives a restored node data that a newer watermark has collected"),
    (2_360_829_664_547_322, "all members are behind, and one accepts a tombstone it had collected"),
    (3_399_901_844_636_235, "a restored coordinator with a slow clock quarantines a pending quorum write"),
    (2_766_269_962_365_557, "a restored node has an expired value that its client saw overwritten"),
];

/// Regression seeds for runs with garbage collection disabled.
const NO_GC_REGRESSION_SEEDS: &[(u64, &str)] = &[
    (3_147_437_017_079_309, "a joining node knows a removed member and one that cannot admit it"),
    (3_975_184_186_141_413, "a large value is in flight when a slow link recovers"),
    (1_798_270_231_662_339, "two clusters admit the same nodes, and one counts the other's member"),
];

#[test]
fn regression_seeds_without_gc_pass() {
    let options = PlanOptions { gc_enabled: false, ..PlanOptions::default() };
    let runs = NO_GC_REGRESSION_SEEDS
        .iter()
        .flat_map(|(seed, description)| assert_passes_on_both_read_paths(*seed, options, description));
    assert_exemptions("regressions_without_gc", runs);
}

#[test]
fn quorum_regression_seeds_pass() {
    let runs = QUORUM_REGRESSION_SEEDS.iter().flat_map(|(seed, description)| {
        assert_passes_on_both_read_paths(*seed, PlanOptions::default(), description)
    });
    assert_exemptions("regressions_with_quorums", runs);
}

/// Runs a seed with and without digest reads. Their messages shift the timing of a run, and a regression seed
/// reproduces its situation only with the timing under which it failed.
fn assert_passes_on_both_read_paths(seed: u64, options: PlanOptions, description: &str) -> [RunStats; 2] {
    let mut plan = Plan::random(seed, options);
    [true, false].map(|disable_digest_reads| {
        plan.config.disable_digest_reads = disable_digest_reads;
        run_passing(&plan, &format!("{description}, disable_digest_reads: {disable_digest_reads}"))
    })
}

/// Seeds that have failed with options that no longer exist, or whose options were not recorded.
const UNKNOWN_OPTIONS_REGRESSION_SEEDS: &[u64] = &[
    45,
    268,
    275,
    314,
    607,
    787,
    791,
    919,
    1_081,
    1_640,
    1_807,
    1_976,
    2_188,
    3_042,
    3_552,
    3_857,
    4_791,
    5_255,
    12_302,
    13_834,
    14_746,
    1_004_493,
    10_037_219,
    2_612_260_031_616,
    2_612_260_975_539,
    2_612_262_011_874,
];

#[test]
fn regression_seeds_with_unknown_options_pass_in_every_mode() {
    let default = PlanOptions::default();
    let mut runs = Vec::new();
    for options in [
        default,
        PlanOptions { use_request_options: false, ..default },
        PlanOptions { gc_enabled: false, ..default },
    ] {
        for seed in UNKNOWN_OPTIONS_REGRESSION_SEEDS {
            // These seeds failed with the timing of runs without digest reads.
            let mut plan = Plan::random(*seed, options);
            plan.config.disable_digest_reads = true;
            runs.push(run_passing(&plan, &format!("{options:?}")));
        }
    }
    assert_exemptions("regressions_with_unknown_options", runs);
}
