//! Tests that random runs detect a disabled safety rule. It covers the rules for which a small seed already
//! fails.

use sim::plan::{Plan, PlanOptions};
use sim::run::run;
use sim::{Rule, Rules};

/// Each row has a rule, the lowest seed that fails without the rule, and the check that fails. If a change to
/// the protocol or to plan generation invalidates a row, the test prints a replacement seed.
const DETECTING_SEEDS: &[(Rule, u64, &str)] = &[
    (Rule::DeleteMakesDot, 0, "purged"),
    (Rule::NoDotReuse, 27, "vector"),
    (Rule::ExactContexts, 0, "covered"),
    (Rule::ContextCoversOnlyReturnedSiblings, 0, "covered"),
    (Rule::MergeAcceptsAnySize, 34, "vector"),
    (Rule::PublishOnlyDurable, 0, "vector"),
    (Rule::ClockStartsAboveWatermark, 6, "dots"),
    (Rule::MembershipVersionIsHash, 0, "roster"),
    (Rule::HandOverBeforeLeaving, 17, "acknowledged"),
    (Rule::EvictionNeedsMajority, 2, "roster"),
    (Rule::DataLossResetsVector, 4, "vector"),
    (Rule::SkewNeverRejectsData, 6, "vector"),
    (Rule::HorizonByMajority, 0, "expired"),
    (Rule::DigestKeyFromCluster, 0, "quiet"),
    (Rule::BehindNodeRejectsClients, 4, "knowing"),
    (Rule::JoinReplacesDownMember, 9, "roster"),
    (Rule::CapOwnComponentUntilValidated, 78, "purged"),
    (Rule::MarkBehindIfBelowWatermark, 1, "watermark"),
    (Rule::ContextDeleteMakesDot, 17, "knowing"),
    (Rule::ReplacementIsEviction, 9, "roster"),
    (Rule::EntryKeepsLatestExpiry, 17, "vector"),
    (Rule::TtlCountsFromHorizon, 29, "expired"),
    (Rule::TwoMemberHorizon, 25, "expired"),
];

/// Like `DETECTING_SEEDS`, but for runs in which clients use quorum options.
const QUORUM_DETECTING_SEEDS: &[(Rule, u64, &str)] = &[
    (Rule::AckWriteOnlyDurable, 0, "copies"),
    (Rule::MergeBeforeReadQuorum, 18, "shown"),
    (Rule::ReadWaitsForContext, 21, "seen"),
];

#[test]
fn random_runs_detect_disabled_rules() {
    let rules: std::collections::BTreeSet<&str> =
        DETECTING_SEEDS.iter().map(|(rule, ..)| rule.id()).collect();
    assert!(rules.len() == DETECTING_SEEDS.len() && rules.len() >= 15, "{rules:?}");
    let with_options = |request_options| {
        move |(rule, seed, check): &(Rule, u64, &'static str)| (*rule, *seed, *check, request_options)
    };
    let plain = DETECTING_SEEDS.iter().map(with_options(false));
    let mut outdated = Vec::new();
    for (rule, seed, check, request_options) in
        plain.chain(QUORUM_DETECTING_SEEDS.iter().map(with_options(true)))
    {
        let failed_check = |seed, rules| {
            let plan = Plan::random(
                seed,
                PlanOptions { rules, use_request_options: request_options, ..PlanOptions::default() },
            );
            run(&plan, false).violation.map(|violation| violation.check)
        };
        assert_eq!(failed_check(seed, Rules::default()), None, "{rule:?}, seed {seed}, with the rule");
        let without_rule = Rules::default().without(rule);
        if failed_check(seed, without_rule) != Some(check) {
            outdated
                .push((rule, (0..2_000).find_map(|seed| Some((seed, failed_check(seed, without_rule)?)))));
        }
    }
    assert!(outdated.is_empty(), "these rules need new seeds: {outdated:?}");
}
