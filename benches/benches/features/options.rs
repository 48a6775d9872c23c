//! Parses the benchmark's command line.

use std::path::PathBuf;

use clap::Parser;
use clap::builder::{PathBufValueParser, PossibleValue, PossibleValuesParser, TypedValueParser};
use mangrove_benches::{NameFilter, number_in};

use crate::cases::{CASES, Case};
use crate::inputs::Inputs;
use crate::servers::SystemId;

/// Measures the CPU time of each feature at two sizes, beside the cheapest of its peers. The parts are the cases
#[derive(Parser)]
pub struct Options {
    /// Run only these cases [default: all]
    #[arg(long, value_name = "CASE,...", value_delimiter = ',', value_parser = case_names())]
    cases: Vec<String>,
    /// Measure only these systems [default: all]
    #[arg(long, value_name = "SYSTEM,...", value_delimiter = ',')]
    systems: Vec<SystemId>,
    /// Measure this `mangrove` executable instead of the code that the benchmark was built with
    #[arg(long, value_name = "FILE", value_parser = PathBufValueParser::new().try_map(std::fs::canonicalize))]
    pub binary: Option<PathBuf>,
    /// Use these sizes instead of those of the cases. --scale does not apply to them
    #[arg(long, value_name = "N,...", value_delimiter = ',', requires = "cases")]
    #[arg(value_parser = number_in::<usize>(1..=10_000_000))]
    sizes: Vec<usize>,
    #[command(flatten)]
    pub inputs: Inputs,
    /// Runs that proceed at the same time. More finish sooner, and add noise [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = number_in::<usize>(1..=64))]
    jobs: Option<usize>,
    /// Also write each measured value to FILE, as a line of JSON
    #[arg(long, value_name = "FILE")]
    pub samples: Option<PathBuf>,
    #[command(flatten)]
    filter: NameFilter,
}

fn case_names() -> PossibleValuesParser {
    let describe = |case: &Case| format!("{} and {} {}", case.sizes[0], case.sizes[1], case.dimension.unit);
    PossibleValuesParser::new(CASES.iter().map(|case| PossibleValue::new(case.name).help(describe(case))))
}

impl Options {
    pub fn cases(&self) -> Vec<&'static Case> {
        let is_named = |case: &Case| self.cases.is_empty() || self.cases.iter().any(|name| name == case.name);
        CASES.iter().filter(|case| is_named(case) && self.filter.matches("features", case.name)).collect()
    }

    pub fn systems(&self, case: &Case) -> impl Iterator<Item = SystemId> {
        let all = SystemId::ENGINES.iter().chain(case.peers).copied();
        all.filter(|system| self.systems.is_empty() || self.systems.contains(system))
    }

    /// Returns the sizes of a case. Scaled sizes keep their proportion, and stay within the servers' limits.
    pub fn sizes(&self, case: &Case) -> Vec<usize> {
        if !self.sizes.is_empty() {
            return self.sizes.clone();
        }
        let factor = self.inputs.scale.min(case.dimension.max as f64 / case.sizes[1] as f64);
        case.sizes.map(|size| ((size as f64 * factor).round() as usize).max(1)).to_vec()
    }

    pub fn jobs(&self) -> usize {
        self.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
    }
}
