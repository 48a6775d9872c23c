//! The arguments of `mangrove bench repair` and their validation.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::divergence::DivergencePattern;
use crate::bench::dataset::{self, Dataset};
use crate::bench::load::VALUE_BYTES_MAX;
use crate::bench::work_dir;
use crate::error::CliError;
use crate::output;

/// Measure the cost of repairing nodes that have diverged
///
/// Without --cluster, the benchmark starts local nodes (`mangrove serve`, with data on disk, over loopback
/// TCP) in a temporary directory and removes them at the end. Each case makes the nodes diverge by writing to
/// individual nodes, and then starts a repair. A result is valid only if all Merkle roots are equal
/// afterwards. Times and byte counts are reported by the nodes (GET /v1/repairs), and CPU time is the total
/// of all nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct RepairArgs {
    /// Number of keys that every node starts with
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    pub(super) keys: u64,

    /// Numbers of differing keys, with one case for each [default: 0,1,100,1000,10000,100000, up to --keys]
    #[arg(long, value_name = "COUNT", value_delimiter = ',')]
    differ: Vec<String>,

    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    key_size: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128)]
    value_size: u64,

    /// How the keys differ: random (half are updated, a quarter are missing on each side), cluster (like
    /// random, but adjacent in the Merkle tree), missing (all are missing on one side), updated (all are
    /// updated) or, with --restart, changed (half are updated, and half are deleted)
    #[arg(long, value_name = "SHAPE", value_delimiter = ',', default_value = "random")]
    pub(super) shape: Vec<String>,

    /// Measure a member that restarts, and show where the time goes. The last node is stopped (clean, the default)
    /// or killed (kill), misses the differing keys, and starts again. All nodes run with rumors and anti-entropy on
    #[arg(long, value_name = "STOP", num_args = 0..=1, default_missing_value = "clean")]
    #[arg(conflicts_with_all = ["cluster", "plot"])]
    pub(super) restart: Option<StopKind>,

    /// Round-trip times to simulate in the transport between nodes, comma-separated. The copy to an empty node uses the first
    #[arg(long, value_name = "DURATION", value_delimiter = ',', default_value = "0")]
    pub(super) rtt: Vec<String>,

    /// Client requests per second during each repair, a tenth of them writes. Adds the clients' p99 latency to
    /// the results. The writes make up to 16 more keys differ
    #[arg(long, value_name = "COUNT", default_value_t = 0, conflicts_with = "cluster")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    rate: u32,

    /// Methods for finding the differences: auto, tree (Merkle tree) or sketch (rateless IBLT)
    #[arg(long, value_name = "METHOD", value_delimiter = ',', default_value = "auto")]
    pub(super) method: Vec<String>,

    /// Number of nodes, from 2 to 5. With more than two, repairs run in rounds until all nodes are equal, and
    /// their costs are summed
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    pub(super) nodes: usize,

    /// Number of runs per case. The median is shown; --json and --csv add the minimum and maximum
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    pub(super) repeat: u64,

    /// Generate a cluster secret, so that the nodes use TLS and encrypted heartbeats
    #[arg(long, conflicts_with = "cluster")]
    pub(super) secret: bool,

    /// Storage engine of the local nodes [default: sled]
    #[arg(long, value_name = "ENGINE", value_parser = ["sled", "fjall"], conflicts_with = "cluster")]
    pub(super) engine: Option<String>,

    /// Seed for generating keys, values and differences
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(super) seed: u64,

    /// Number of concurrent writers
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(super) clients: u16,

    /// HTTP addresses of an existing cluster. The last node is isolated temporarily with POST /v1/drills (it
    /// must run with --allow-drills), and the benchmark times convergence by polling. Keys have the prefix
    /// bench/ and are not deleted afterwards
    #[arg(id = "cluster")]
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub(super) cluster_urls: Vec<String>,

    /// How long to isolate the last node, from 1s to 10m [default: long enough to write the differences]
    #[arg(long, value_name = "DURATION")]
    pub(super) isolate: Option<String>,

    /// Directory for the data of local nodes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,

    /// Print one JSON object per row
    #[arg(long, conflicts_with = "csv")]
    pub(super) json: bool,

    /// Print CSV with a header line
    #[arg(long)]
    pub(super) csv: bool,

    /// Also write an SVG chart of bytes transferred versus differing keys
    #[arg(long, value_name = "FILE")]
    pub(super) plot: Option<PathBuf>,
}

/// The default for `--differ`.
const DEFAULT_DIFFERING_COUNTS: [u64; 6] = [0, 1, 100, 1_000, 10_000, 100_000];

const KEYS_MAX: u64 = 1_000_000_000;
const NODE_COUNT_RANGE: std::ops::RangeInclusive<usize> = 2..=5;
const REPEAT_MAX: u64 = 1_000;

/// The maximum for `--rtt`. The transport can delay each direction by at most 5 s.
const RTT_MAX: Duration = Duration::from_secs(10);

const ISOLATION_TIME_MIN: Duration = Duration::from_secs(1);
pub(super) const ISOLATION_TIME_MAX: Duration = Duration::from_secs(600);

/// The method for finding differences, as passed to each node's `--repair-method` flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Auto,
    Tree,
    Sketch,
}

impl Method {
    const ALL: [Self; 3] = [Self::Auto, Self::Tree, Self::Sketch];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tree => "tree",
            Self::Sketch => "sketch",
        }
    }
}

/// How `--restart` stops the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum StopKind {
    Clean,
    Kill,
}

impl StopKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Clean => "clean",
            Self::Kill => "kill",
        }
    }
}

/// The validated arguments. The benchmark runs one case for each combination of method, round-trip time,
/// shape (the pattern in which keys differ) and number of differing keys.
#[derive(Debug, Clone)]
pub(super) struct BenchPlan {
    pub(super) dataset: Dataset,
    pub(super) key_count: u64,
    pub(super) differing_counts: Vec<u64>,
    pub(super) divergence_patterns: Vec<DivergencePattern>,
    pub(super) rtts: Vec<Duration>,
    pub(super) methods: Vec<Method>,
    pub(super) node_count: usize,
    pub(super) runs_per_case: u64,
    pub(super) client_count: usize,
    /// The requests per second of the foreground load, or 0 for none.
    pub(super) request_rate: u32,
    /// The value of `--isolate`. If `None`, the time is estimated for each case.
    pub(super) isolation_time: Option<Duration>,
}

impl BenchPlan {
    /// Estimates the disk usage of the local nodes, counting the initial keys and the writes of every case.
    pub(super) fn estimate_disk_bytes(&self) -> u64 {
        let cases_per_differing_count =
            (self.divergence_patterns.len() * self.rtts.len() * self.methods.len()) as u64;
        let writes = self
            .differing_counts
            .iter()
            .sum::<u64>()
            .saturating_mul(self.runs_per_case)
            .saturating_mul(cases_per_differing_count);
        let keys = self.key_count.saturating_add(writes);
        work_dir::estimate_disk_bytes(
            self.node_count as u64,
            keys,
            self.dataset.key_bytes,
            self.dataset.value_bytes,
        )
    }
}

/// Validates the arguments. The error is a single line that identifies the invalid argument and the accepted
/// values.
pub(super) fn build_plan(arguments: &RepairArgs) -> Result<BenchPlan, CliError> {
    parse_plan(arguments).map_err(CliError::Refused)
}

fn parse_plan(arguments: &RepairArgs) -> Result<BenchPlan, String> {
    if arguments.keys == 0 {
        return Err("--keys is 0: a repair needs at least one key".into());
    }
    if arguments.keys > KEYS_MAX {
        return Err(format!("--keys is {} but must be at most {KEYS_MAX}", arguments.keys));
    }
    if arguments.cluster_urls.is_empty() && !NODE_COUNT_RANGE.contains(&arguments.nodes) {
        return Err(format!("--nodes is {} but must be between 2 and 5", arguments.nodes));
    }
    let differing_counts = if arguments.differ.is_empty() {
        DEFAULT_DIFFERING_COUNTS
            .into_iter()
            .filter(|differing_count| *differing_count <= arguments.keys)
            .collect()
    } else {
        parse_list(&arguments.differ, "--differ", |text| parse_differing_count(text, arguments.keys))?
    };
    let find_shape = |text: &str| DivergencePattern::ALL.into_iter().find(|shape| shape.as_str() == text);
    let divergence_patterns = parse_list(&arguments.shape, "--shape", |text| {
        find_shape(text).ok_or_else(|| {
            format!("--shape is {text:?}: expected random, cluster, missing, updated or changed")
        })
    })?;
    if arguments.restart.is_none() && divergence_patterns.contains(&DivergencePattern::Changed) {
        return Err("--shape changed requires --restart".to_owned());
    }
    let find_method = |text: &str| Method::ALL.into_iter().find(|method| method.as_str() == text);
    let methods = parse_list(&arguments.method, "--method", |text| {
        find_method(text).ok_or_else(|| format!("--method is {text:?}: expected auto, tree or sketch"))
    })?;
    let rtts = parse_list(&arguments.rtt, "--rtt", parse_rtt)?;
    if arguments.repeat == 0 || arguments.repeat > REPEAT_MAX {
        return Err(format!("--repeat is {} but must be 1 to {REPEAT_MAX}", arguments.repeat));
    }
    let isolation_time = arguments.isolate.as_deref().map(parse_isolation_time).transpose()?;
    validate_cluster_flags_and_plot_path(arguments, &rtts, &methods)?;
    Ok(BenchPlan {
        dataset: build_dataset(arguments, &differing_counts)?,
        key_count: arguments.keys,
        differing_counts,
        divergence_patterns,
        rtts,
        methods,
        node_count: arguments.nodes,
        runs_per_case: arguments.repeat,
        client_count: usize::from(arguments.clients),
        request_rate: arguments.rate,
        isolation_time,
    })
}

/// Parses each item of a list argument. An empty list is an error.
fn parse_list<T>(
    items: &[String],
    flag: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let values: Vec<T> = items.iter().map(|text| parse(text.trim())).collect::<Result<_, _>>()?;
    if values.is_empty() { Err(format!("{flag} is empty")) } else { Ok(values) }
}

fn parse_differing_count(text: &str, key_count: u64) -> Result<u64, String> {
    let differing_count: u64 =
        text.parse().map_err(|_| format!("--differ is {text:?}: expected key counts, such as 0,100"))?;
    if differing_count > key_count {
        return Err(format!("--differ is {differing_count}, which exceeds --keys ({key_count})"));
    }
    Ok(differing_count)
}

fn parse_rtt(text: &str) -> Result<Duration, String> {
    let invalid = || format!("--rtt is {text:?}: expected 0 or a duration up to {RTT_MAX:?}, such as 50ms");
    let duration =
        if text == "0" { Duration::ZERO } else { humantime::parse_duration(text).map_err(|_| invalid())? };
    if duration > RTT_MAX { Err(invalid()) } else { Ok(duration) }
}

fn parse_isolation_time(text: &str) -> Result<Duration, String> {
    let invalid = || format!("--isolate is {text:?}: expected a duration from 1s to 10m");
    let duration = humantime::parse_duration(text.trim()).map_err(|_| invalid())?;
    if (ISOLATION_TIME_MIN..=ISOLATION_TIME_MAX).contains(&duration) { Ok(duration) } else { Err(invalid()) }
}

/// Checks that `--isolate` is used only with `--cluster`, and that `--rtt` and `--method` are used only
/// without it. Also checks that `--cluster` lists at least two nodes, and that the `--plot` file is writable.
fn validate_cluster_flags_and_plot_path(
    arguments: &RepairArgs,
    rtts: &[Duration],
    methods: &[Method],
) -> Result<(), String> {
    if arguments.cluster_urls.is_empty() {
        if arguments.isolate.is_some() {
            return Err("--isolate requires --cluster: local nodes diverge without isolation".to_owned());
        }
    } else {
        if arguments.cluster_urls.len() < 2 {
            return Err("--cluster lists only one node: a repair needs at least two".to_owned());
        }
        if rtts != [Duration::ZERO] || methods != [Method::Auto] {
            return Err(
                "--rtt and --method apply only to local nodes: omit them when using --cluster".to_owned()
            );
        }
    }
    let Some(path) = &arguments.plot else { return Ok(()) };
    output::check_writable(path).map_err(|reason| format!("--plot is {}: {reason}", path.display()))?;
    Ok(())
}

fn build_dataset(arguments: &RepairArgs, differing_counts: &[u64]) -> Result<Dataset, String> {
    let dataset = Dataset {
        prefix: if arguments.cluster_urls.is_empty() { "" } else { dataset::KEY_PREFIX },
        key_bytes: arguments.key_size,
        value_bytes: usize::try_from(arguments.value_size).unwrap_or(usize::MAX),
        seed: arguments.seed,
    };
    let key_bytes_min = dataset.prefix.len() + dataset::KEY_BYTES_MIN;
    if !(key_bytes_min..=model::KEY_BYTES_MAX).contains(&arguments.key_size) {
        return Err(format!(
            "--key-size is {} but must be {key_bytes_min} to {}",
            arguments.key_size,
            model::KEY_BYTES_MAX
        ));
    }
    let keys_needed =
        arguments.keys.saturating_add(differing_counts.iter().sum::<u64>().saturating_mul(arguments.repeat));
    // `--shape cluster` needs keys that are adjacent in the Merkle tree. It skips every generated key whose
    // hash is outside the chosen range, so require eight times as many distinct keys as are written.
    if keys_needed.saturating_mul(8) > dataset.distinct_key_count() {
        return Err(format!("--key-size {} allows too few keys: choose a larger size", arguments.key_size));
    }
    if arguments.value_size > VALUE_BYTES_MAX {
        return Err(format!(
            "--value-size is {} but must not exceed {VALUE_BYTES_MAX}",
            arguments.value_size
        ));
    }
    Ok(dataset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::repair::test_support::parse_args;

    #[test]
    fn rejects_invalid_arguments_with_one_line_errors() {
        for (arguments, expected) in [
            (["--keys", "10", "--differ", "0,11"].as_slice(), "--differ is 11, which exceeds --keys"),
            (&["--differ", "many"], "--differ is \"many\""),
            (&["--differ=-1,2"], "--differ is \"-1\""),
            (&["--nodes", "1"], "--nodes is 1 but must be between 2 and 5"),
            (&["--nodes", "6"], "--nodes is 6"),
            (&["--shape", "round"], "--shape is \"round\""),
            (&["--shape", "changed"], "--shape changed requires --restart"),
            (&["--method", "magic"], "--method is \"magic\""),
            (&["--rtt", "50"], "--rtt is \"50\""),
            (&["--rtt", "1m"], "--rtt is \"1m\""),
            (&["--repeat", "0"], "--repeat is 0"),
            (&["--value-size", "99999999"], "--value-size is 99999999"),
            (&["--key-size", "5"], "--key-size is 5"),
            (&["--key-size", "8", "--keys", "600000000"], "too few keys"),
            (&["--keys", "10000000000"], "--keys is 10000000000"),
            (&["--plot", "no/such/folder/x.svg"], "--plot is no/such/folder/x.svg"),
            (&["--plot", "/"], "--plot is /"),
            (&["--isolate", "5s"], "--isolate requires --cluster"),
            (&["--cluster", "a:1"], "--cluster lists only one node"),
            (&["--cluster", "a:1,b:1", "--rtt", "50ms"], "apply only to local nodes"),
            (&["--cluster", "a:1,b:1", "--isolate", "1h"], "--isolate is \"1h\""),
        ] {
            let error = build_plan(&parse_args(arguments)).unwrap_err();
            let line = error.message().unwrap();
            assert!(
                error.exit_code() == 2 && line.contains(expected) && !line.contains('\n'),
                "{arguments:?}: {line}"
            );
        }
        let plan =
            build_plan(&parse_args(&["--rtt", "0,50ms", "--method", "tree,sketch", "--keys", "100000"]))
                .unwrap();
        assert_eq!(plan.rtts, [Duration::ZERO, Duration::from_millis(50)]);
        assert_eq!(plan.methods, [Method::Tree, Method::Sketch]);
        assert_eq!((plan.differing_counts.len(), plan.node_count, plan.runs_per_case), (6, 2, 3));
        assert!(plan.estimate_disk_bytes() > 100_000_000);
    }
}
