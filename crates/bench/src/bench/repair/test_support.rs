//! Arguments and results that the tests of several modules use.

use std::time::Duration;

use clap::Parser;

use super::args::RepairArgs;
use super::results::{BenchCase, CaseResult, Sample};
use super::session::{RepairCosts, RepairTotals};

#[derive(Debug, Parser)]
struct TestCli {
    #[command(flatten)]
    args: RepairArgs,
}

pub(super) fn parse_args(arguments: &[&str]) -> RepairArgs {
    TestCli::try_parse_from(["repair"].iter().chain(arguments)).unwrap().args
}

/// Returns a result with realistic values.
pub(super) fn sample_row(differing: u64, repeats: u64) -> CaseResult {
    let case = BenchCase {
        keys: 1_000_000,
        differing,
        shape: "random",
        method: "auto",
        nodes: 2,
        rtt: Some(Duration::ZERO),
        key_bytes: 16,
        value_bytes: 128,
    };
    let sample = |number: u64| {
        let costs = RepairCosts {
            sessions: 1,
            round_trips: 2,
            differing_found: differing,
            diff_bytes: 150 + 12 * differing,
            offer_bytes: 20 * differing,
            total_bytes: 500 + 200 * differing,
            ideal_bytes: 170 * differing,
            wall_time: Duration::from_micros(1_500 + 20 * differing + number),
        };
        let totals = RepairTotals { costs, methods: vec!["sketch"] };
        Sample {
            wall_time: costs.wall_time,
            totals,
            cpu: Some(Duration::from_micros(900 + 15 * differing)),
            key_count: 1_000_000,
        }
    };
    CaseResult { case, samples: (0..repeats).map(sample).collect() }
}
