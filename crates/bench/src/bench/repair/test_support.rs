//! Test helpers for `mangrove bench repair`, which parse arguments and build example results.

use std::time::Duration;

use clap::Parser;

use super::args::RepairArgs;
use super::results::{BenchCase, CaseResult, Sample};
use super::session::{RepairCosts, SessionTotals};

#[derive(Debug, Parser)]
struct TestCli {
    #[command(flatten)]
    args: RepairArgs,
}

pub(super) fn parse_args(arguments: &[&str]) -> RepairArgs {
    TestCli::try_parse_from(["repair"].iter().chain(arguments)).unwrap().args
}

/// Returns a result with realistic values, and one `Sample` (measurement) per run.
pub(super) fn example_case_result(differing_count: u64, run_count: u64) -> CaseResult {
    let case = BenchCase {
        key_count: 1_000_000,
        differing_count,
        divergence_pattern: "random",
        requested_method: "auto",
        node_count: 2,
        rtt: Some(Duration::ZERO),
        request_rate: 0,
        key_bytes: 16,
        value_bytes: 128,
    };
    let sample = |run_number: u64| {
        let costs = RepairCosts {
            sessions: 1,
            round_trips: 2,
            differences_found: differing_count,
            diff_bytes: 150 + 12 * differing_count,
            offer_bytes: 20 * differing_count,
            total_bytes: 500 + 200 * differing_count,
            ideal_bytes: 170 * differing_count,
            wall_time: Duration::from_micros(1_500 + 20 * differing_count + run_number),
        };
        let totals = SessionTotals { costs, methods: vec!["sketch"] };
        Sample {
            wall_time: costs.wall_time,
            totals,
            cpu: Some(Duration::from_micros(900 + 15 * differing_count)),
            keys_before_run: 1_000_000,
            foreground: Default::default(),
        }
    };
    CaseResult { case, samples: (0..run_count).map(sample).collect() }
}
