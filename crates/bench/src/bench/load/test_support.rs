//! Parses `LoadArgs` from a command line, for the tests of the load benchmark.

use clap::Parser;

use super::args::LoadArgs;

#[derive(Debug, Parser)]
pub(super) struct TestCli {
    #[command(flatten)]
    args: LoadArgs,
}

pub(super) fn parse_args(arguments: &[&str]) -> LoadArgs {
    TestCli::try_parse_from(["load"].iter().chain(arguments)).unwrap().args
}
