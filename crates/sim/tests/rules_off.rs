//! Random runs find by themselves that a rule is switched off: the first seed that does, of each rule for which it comes early.

use sim::plan::{Plan, PlanOptions};
use sim::run::run;
use sim::{Rule, Rules};

/// The rule, the first seed from 0 on that fails without it, and the check that finds it. If a change of the protocol or of the
/// plans outdates a row, the test names the seed that replaces it.
const DETECTING_SEEDS: &[(Rule, u64, &str)] = &[
    (Rule::H1, 1, "purged"),
    (Rule::H2, 6, "dots"),
    (Rule::H3, 0, "covered"),
    (Rule::H4, 0, "covered"),
    (Rule::H5, 34, "vector"),
    (Rule::H10, 0, "vector"),
    (Rule::H11, 6, "watermark"),
    (Rule::H12, 0, "roster"),
    (Rule::H14, 17, "acknowledged"),
    (Rule::H15, 2, "roster"),
    (Rule::H17, 4, "vector"),
    (Rule::H19, 6, "vector"),
    (Rule::H20, 0, "expired"),
    (Rule::H21, 0, "quiet"),
    (Rule::H22, 4, "knowing"),
    (Rule::H23, 9, "roster"),
    (Rule::H25, 52, "purged"),
    (Rule::H30, 1, "watermark"),
    (Rule::H31, 1, "knowing"),
    (Rule::H34, 9, "roster"),
    (Rule::H35, 17, "vector"),
    (Rule::H36, 29, "expired"),
    (Rule::H37, 25, "expired"),
];

/// The same of what clients want of several members, by clients that do.
const QUORUM_DETECTING_SEEDS: &[(Rule, u64, &str)] =
    &[(Rule::H41, 0, "copies"), (Rule::H42, 16, "shown"), (Rule::H43, 17, "seen")];

#[test]
fn random_runs_detect_disabled_rules() {
    let rules: std::collections::BTreeSet<&str> =
        DETECTING_SEEDS.iter().map(|(rule, ..)| rule.name()).collect();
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
            let plan = Plan::random(seed, PlanOptions { rules, request_options, ..PlanOptions::default() });
            run(&plan, false).violation.map(|violation| violation.check)
        };
        assert_eq!(failed_check(seed, Rules::default()), None, "{rule:?}, seed {seed}, with the rule");
        let without_rule = Rules::default().without(rule);
        if failed_check(seed, without_rule) != Some(check) {
            outdated
                .push((rule, (0..2_000).find_map(|seed| Some((seed, failed_check(seed, without_rule)?)))));
        }
    }
    assert!(outdated.is_empty(), "other seeds find these rules first: {outdated:?}");
}
