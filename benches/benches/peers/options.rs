//! Parses the command-line options and environment variables.

use clap::error::ErrorKind;
use clap::{ArgAction, CommandFactory, FromArgMatches, Parser};
use mangrove_benches::{NameFilter, number_in};

const DEFAULT_DIFFERING: [usize; 6] = [0, 1, 100, 1_000, 10_000, 100_000];
/// A sanity limit for `--keys`.
const KEYS_MAX: u64 = 20_000_000;

/// Compares Mangrove's set reconciliation with other methods
#[derive(Parser)]
pub struct Options {
    /// Number of keys that both sides share
    #[arg(long, env = "PEERS_KEYS", value_name = "N", default_value_t = 1_000_000, value_parser = number_in::<usize>(1..=KEYS_MAX))]
    pub keys: usize,
    /// Numbers of differing keys, one run for each [default: 0,1,100,1000,10000,100000, up to --keys]
    #[arg(long = "differ", env = "PEERS_DIFFER", value_name = "A,B,...", value_delimiter = ',')]
    #[arg(value_parser = number_in::<usize>(0..=KEYS_MAX))]
    pub differing_counts: Vec<usize>,
    /// Do not measure the CPU time per write and the memory per key
    #[arg(long = "no-upkeep", action = ArgAction::SetFalse)]
    pub measure_overhead: bool,
    /// If set, the process only measures and prints the memory usage of this method.
    #[arg(long = "memory-of", hide = true)]
    pub memory_probe_method: Option<String>,
    /// Print one JSON object per row instead of a table
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    filter: NameFilter,
}

impl Options {
    /// Parses the options, and exits if they are invalid.
    pub fn from_command_line() -> Options {
        let mut command = Options::command().mut_arg("only", |argument| argument.env("PEERS_ONLY"));
        let mut options = Options::from_arg_matches(&command.get_matches_mut()).unwrap();
        let keys = options.keys;
        if options.differing_counts.is_empty() {
            options.differing_counts.extend(DEFAULT_DIFFERING.iter().filter(|count| **count <= keys));
        }
        if let Some(count) = options.differing_counts.iter().find(|count| **count > keys) {
            command
                .error(
                    ErrorKind::ValueValidation,
                    format!("--differ {count} exceeds the number of keys, {keys}"),
                )
                .exit();
        }
        options
    }

    pub fn is_selected(&self, name: &str) -> bool {
        self.filter.matches("peers", name)
    }
}
