//! The arguments of `mangrove bench load` and their validation.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::bench::connection::Host;
use crate::bench::dataset::{self, Dataset};
use crate::bench::measure::{LoadSpec, OperationMix, QuorumArgs, StopCondition};
use crate::bench::scenario;
use crate::error::CliError;

/// The maximum value size in benchmarks, which equals a node's default limit.
pub(crate) const VALUE_BYTES_MAX: u64 = 1 << 20;

/// Measure request throughput and latency, optionally during a repair
///
/// Without --endpoint or an access file, the benchmark starts local nodes (`mangrove serve`, with data on disk, over loopback)
/// in a temporary directory and removes them at the end. Keys are written before the measurement starts. On
/// an existing cluster the keys have the prefix bench/ and are not deleted afterwards. The exit code is 1
/// if more than 1% of the requests of any operation fail.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Scenario to run. Only the "requests" scenario works with --endpoint
    #[arg(long, value_enum, default_value_t = Scenario::Requests)]
    pub(super) scenario: Scenario,

    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub(super) clients: u16,

    /// Number of client threads [default: half of the cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(super) threads: Option<u16>,

    /// Relative weights of put, get and delete requests
    #[arg(long, value_name = "MIX", default_value = "put=50,get=50")]
    pub(super) mix: OperationMix,

    #[command(flatten)]
    quorums: QuorumArgs,

    /// Number of keys to write in advance. Requests select from them uniformly
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    pub(super) keys: u64,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 20)]
    pub(super) key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    pub(super) value_size: u64,

    /// Duration of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(super) seconds: u64,

    /// Send this many requests per second on a fixed schedule, and measure latency from each request's
    /// scheduled time. By default, each client sends its next request as soon as it has a response
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(super) rate: Option<u64>,

    /// Also measure during a repair, with and without repair throttling (the governor). Local nodes only. The
    /// load runs at --rate, or by default at half of the measured maximum rate
    #[arg(long)]
    pub(super) with_repair: bool,

    /// Seed for generating keys and values
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,

    /// HTTP addresses of running nodes. Clients are distributed across them
    #[arg(id = "endpoint")]
    #[arg(
        long,
        value_name = "URL",
        env = "MANGROVE_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub(super) endpoints: Vec<String>,

    /// Number of local nodes to start if no endpoint is given
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(super) nodes: u16,

    /// When local nodes acknowledge a write: after it is on disk (fsync), or immediately (interval)
    #[arg(long, value_name = "fsync|interval", value_enum, default_value_t = Durability::Fsync)]
    pub(super) durability: Durability,

    /// Storage engine of local nodes [default: that of `mangrove serve`]
    #[arg(long, value_name = "sled|fjall", value_parser = ["sled", "fjall"])]
    pub(super) engine: Option<String>,

    /// Directory for the data of local nodes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,

    /// Print one JSON object per line
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// The requests selected by --mix
    Requests,
    /// PUT rate, replication latency, idle cost, and recovery from downtime and disk loss, on three nodes
    Cluster,
    /// Space reclaimed on three nodes after all keys are deleted
    Deletes,
    /// Space reclaimed after all keys expire while one of three nodes is down
    Ttl,
    /// Overhead and delivery latency of 1,000 watches on one node
    Watch,
    /// Listings of all keys, and batched versus single PUTs, on one node
    #[value(name = "many")]
    Bulk,
    /// CPU time of a listing with values and of a prefix delete, relative to a node with a tenth of the keys
    Ranges,
}

/// The values of a node's `--durability` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    Fsync,
    Interval,
}

impl Durability {
    pub(crate) fn flags(self) -> [String; 2] {
        ["--durability", self.as_str()].map(str::to_owned)
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Fsync => "fsync",
            Self::Interval => "interval",
        }
    }
}

/// Validates the arguments before any work starts.
pub(super) fn validate(arguments: &LoadArgs) -> Result<(), CliError> {
    let reject = |message: String| Err(CliError::Refused(message));
    let dataset = arguments.dataset();
    if arguments.keys == 0 {
        return reject("--keys is 0: requests need at least one key".to_owned());
    }
    let key_bytes_min = dataset.prefix.len() + dataset::KEY_BYTES_MIN;
    if !(key_bytes_min..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return reject(format!("--key-size must be {key_bytes_min} to {} bytes", model::KEY_BYTES_MAX));
    }
    if arguments.keys > dataset.distinct_key_count() {
        return reject(format!(
            "--key-size allows only {} keys: lower --keys or raise --key-size",
            dataset.distinct_key_count()
        ));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return reject(format!(
            "--value-size must be at most {VALUE_BYTES_MAX} bytes: nodes reject larger values"
        ));
    }
    if !arguments.endpoints.is_empty() {
        let scenario = arguments.scenario.to_possible_value();
        let scenario = scenario.as_ref().map_or("", |value| value.get_name());
        for (is_set, flag) in [
            (arguments.with_repair, "--with-repair".to_owned()),
            (arguments.scenario != Scenario::Requests, format!("--scenario {scenario}")),
        ] {
            if is_set {
                return reject(format!(
                    "{flag} stops and starts nodes, so it requires local nodes: omit --endpoint and any access \
                     file, and unset MANGROVE_ENDPOINTS"
                ));
            }
        }
    }
    Ok(())
}

pub(super) fn value_bytes(arguments: &LoadArgs) -> usize {
    usize::try_from(arguments.value_size).unwrap_or(usize::MAX)
}

impl LoadArgs {
    pub(super) fn dataset(&self) -> Dataset {
        Dataset {
            prefix: if self.endpoints.is_empty() && self.scenario != Scenario::Ranges {
                ""
            } else {
                dataset::KEY_PREFIX
            },
            key_bytes: self.key_size,
            value_bytes: value_bytes(self),
            seed: self.seed,
        }
    }

    /// Returns the number of client threads, which never exceeds the number of clients.
    fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        self.threads.map_or((cores / 2).max(1), usize::from).min(usize::from(self.clients))
    }

    pub(super) fn load_spec(&self, hosts: Vec<Arc<Host>>, rate: Option<u64>) -> LoadSpec {
        LoadSpec {
            hosts,
            dataset: self.dataset(),
            key_count: self.keys,
            mix: self.mix.clone(),
            quorums: self.quorums,
            clients: usize::from(self.clients),
            threads: self.threads(),
            rate,
            stop_condition: StopCondition::after(Duration::from_secs(self.seconds)),
        }
    }

    pub(super) fn scenario_config(&self) -> scenario::ScenarioConfig {
        scenario::ScenarioConfig {
            dataset: self.dataset(),
            key_count: self.keys,
            clients: usize::from(self.clients),
            threads: self.threads(),
            seconds: self.seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::bench::dataset::SplitMix64;
    use crate::bench::load::test_support::{TestCli, parse_args};
    use crate::bench::measure::Operation;

    #[test]
    fn rejects_invalid_arguments_with_one_line_errors() {
        for (arguments, expected) in [
            (["--keys", "0"].as_slice(), "--keys is 0"),
            (&["--key-size", "7"], "--key-size must be 8 to 1024"),
            (&["--key-size", "1025"], "--key-size must be"),
            (&["--keys", "5000000000", "--key-size", "8"], "only 4294967296 keys"),
            (&["--value-size", "1048577"], "at most 1048576"),
            (&["--endpoint", "a:1", "--with-repair"], "--with-repair stops and starts nodes"),
            (&["--endpoint", "a:1", "--scenario", "cluster"], "--scenario cluster stops"),
        ] {
            let error = validate(&parse_args(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(error.exit_code() == 2 && line.contains(expected) && !line.contains('\n'), "{line}");
        }
        for invalid_arguments in
            [["--clients", "0"], ["--mix", "put"], ["--seconds", "0"], ["--rate", "0"], ["--durability", "x"]]
        {
            assert!(
                TestCli::try_parse_from(["load"].iter().chain(&invalid_arguments)).is_err(),
                "{invalid_arguments:?}"
            );
        }
        validate(&parse_args(&[])).unwrap();
    }

    #[test]
    fn mix_picks_operations_by_weight() {
        let mix: OperationMix = "put=1,get=3".parse().unwrap();
        let mut rng = SplitMix64::new(5);
        let puts = (0..4_000).filter(|_| mix.pick(&mut rng) == Operation::Put).count();
        assert!((850..1150).contains(&puts), "{puts}");
        assert_eq!(mix.to_string(), "put=1,get=3");
        for invalid_mix in ["", "put", "put=x", "put=0", "put=1,put=2", "watch=1", "put=-1", "put=9999999999"]
        {
            assert!(invalid_mix.parse::<OperationMix>().is_err(), "{invalid_mix}");
        }
    }
}
