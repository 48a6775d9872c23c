//! Pins how often the runs of a test need each exemption, so that a change cannot hide violations behind one.

use sim::plan::Plan;
use sim::run::run_untraced;
use sim::{ExemptionCounts, RunStats};

/// Runs a plan that must have no violation.
pub fn run_passing(plan: &Plan, description: &str) -> RunStats {
    let (violation, stats) = run_untraced(plan);
    assert_eq!(violation, None, "seed {}: {description}", plan.config.seed);
    stats
}

/// Compares the total of each exemption with the snapshot `name`. An exemption that is not listed must never apply.
pub fn assert_exemptions(name: &str, runs: impl IntoIterator<Item = RunStats>) {
    let exemptions = runs
        .into_iter()
        .map(|stats| stats.exemptions)
        .fold(ExemptionCounts::default(), ExemptionCounts::plus);
    insta::assert_snapshot!(
        name,
        format!("{exemptions:#?}"),
        "Explain each increase; see docs/internals/testing.md#exemptions"
    );
}
