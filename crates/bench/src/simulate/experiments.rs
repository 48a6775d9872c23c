//! `mangrove simulate --nodes`: runs experiments on large simulated clusters, and reports them as tables,
//! JSON or an SVG chart.
//!
//! | Experiment | What it measures |
//! |---|---|
//! | Rumors only | How writes spread by rumors (the gossip of new writes) alone |
//! | Full nodes | How writes spread between nodes that also run stores, anti-entropy and heartbeats |
//! | Demers | How the spread of a rumor (an *epidemic*) compares with table 1 of Demers et al. (1987) |
//! | Failure detection | The false positive rate, and the time to detect a crash |

mod chart;
pub(super) mod parse;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use command::progress::Progress;
use gossip::core::CoreConfig;
use gossip::rumor::FANOUT;
use sim::experiments::cluster::{self, ClusterConfig, ClusterReport};
use sim::experiments::demers::{self, EpidemicStats};
use sim::experiments::detection::{DetectionConfig, DetectionReport, measure_detection};
use sim::experiments::spread::{SpreadConfig, SpreadReport, measure_spread};
use sim::experiments::{FULL_NODES_MAX, Partition, RUMOR_NODES_MAX};

use self::chart::render_svg;
use self::parse::{NodeCounts, parse_duration, parse_loss_permille, parse_node_counts, parse_partition};
use self::report::{format_report, to_json};
use super::report::commit_line;
use crate::error::CliError;
use crate::output::{self, Screen};

/// The cluster sizes for the failure detection experiment. The smallest uses all-to-all heartbeats, and the
/// larger ones use SWIM probes.
const DETECTION_CLUSTER_SIZES: [usize; 3] = [3, 10, 30];
/// The number of members that crash in each failure detection run.
const CRASHES_PER_RUN: u32 = 50;
/// The resolution of the progress bars.
pub(super) const PROGRESS_STEPS: u64 = 1_000;

/// Options for experiments on large clusters.
#[derive(Debug, Args)]
pub(super) struct ExperimentArgs {
    /// Cluster sizes for the experiments. A single number selects increasing sizes up to that number. A list
    /// such as "10,100" selects exactly those sizes. For one exact size, add a trailing comma: "100,"
    #[arg(long, value_name = "N", group = "sizes", value_parser = parse_node_counts, conflicts_with_all = ["seeds", "scenario", "rules_off"])]
    nodes: Option<NodeCounts>,

    /// Number of writes, each to a different key on a random node
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = 20,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    writes: u16,

    /// Packet loss, such as 1%. Lost UDP datagrams are dropped, and lost TCP frames are retransmitted
    #[arg(id = "loss")]
    #[arg(long, value_name = "PERCENT", requires = "nodes", default_value = "0%", value_parser = parse_loss_permille)]
    loss_permille: u32,

    /// Network partition that starts at the first write. For example, 30%:10s cuts off 30% of the nodes for
    /// 10 seconds
    #[arg(long, value_name = "PERCENT:DURATION", requires = "nodes", value_parser = parse_partition)]
    partition: Option<Partition>,

    /// Place the members in zones, and report the bytes between them. Each random run then loses a zone. With --nodes,
    /// the full nodes are in three zones that are 200 ms apart
    #[arg(long, conflicts_with_all = ["story", "scenario", "rumors_only", "followers"])]
    pub(super) zones: bool,

    /// Number of members that a rumor is pushed to in each round
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = FANOUT,
          value_parser = clap::value_parser!(u8).range(1..=64))]
    fanout: u8,

    /// Minimum simulated time for each cluster
    #[arg(id = "simulated")]
    #[arg(long, value_name = "DURATION", requires = "nodes", default_value = "15s", value_parser = parse_duration)]
    min_simulated_time: Duration,

    /// Simulate only rumors, without stores, repair sessions, connections or failure detection
    #[arg(long, requires = "nodes")]
    rumors_only: bool,

    /// Simulate rumors and full nodes, but skip failure detection and the comparison with Demers et al.
    #[arg(long, requires = "nodes", conflicts_with = "rumors_only")]
    spread_only: bool,

    /// Node-hours of failure detection to simulate for each cluster size
    #[arg(long, value_name = "HOURS", requires = "nodes", default_value_t = 20,
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    node_hours: u32,

    /// Number of epidemics to average for each row of the comparison with Demers et al. (1987)
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = 200,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    epidemics: u32,

    /// Write an SVG chart of the results to this file
    #[arg(long, value_name = "FILE", requires = "sizes", conflicts_with = "seeds")]
    pub(super) plot: Option<PathBuf>,
}

/// The results for one cluster size.
struct ClusterSizeResult {
    nodes: usize,
    /// The result of the experiment that simulates only rumors.
    rumor_report: SpreadReport,
    /// The result of the experiment with full nodes, or `None` with `--rumors-only`.
    full_node_report: Option<ClusterReport>,
}

struct ExperimentResults {
    loss_permille: u32,
    writes: u16,
    size_results: Vec<ClusterSizeResult>,
    epidemics_per_row: u32,
    /// The measured results, one for each row of table 1 in Demers et al.
    demers_rows: Vec<EpidemicStats>,
    /// The failure detection results, as (cluster size, report) pairs.
    detection: Vec<(usize, DetectionReport)>,
}

impl ExperimentArgs {
    /// Returns whether `--nodes` was given.
    pub(super) fn has_node_counts(&self) -> bool {
        self.nodes.is_some()
    }
}

/// Runs the experiments and prints the results.
pub(super) fn run(
    arguments: &ExperimentArgs,
    seed: u64,
    gc_enabled: bool,
    json: bool,
) -> Result<(), CliError> {
    let sizes = validate_cluster_sizes(arguments)?;
    arguments.plot.as_deref().map_or(Ok(()), check_plot_path)?;
    let mut results = ExperimentResults {
        loss_permille: arguments.loss_permille,
        writes: arguments.writes,
        size_results: Vec::new(),
        epidemics_per_row: arguments.epidemics,
        demers_rows: Vec::new(),
        detection: Vec::new(),
    };
    for nodes in sizes {
        results.size_results.push(run_spread_experiments(arguments, nodes, seed, gc_enabled)?);
    }
    if !arguments.spread_only {
        results.demers_rows = run_demers_table(arguments.epidemics, seed);
    }
    if !arguments.rumors_only && !arguments.spread_only {
        results.detection = DETECTION_CLUSTER_SIZES
            .iter()
            .map(|nodes| (*nodes, run_detection(arguments, *nodes, seed)))
            .collect();
    }
    if let Some(path) = &arguments.plot {
        write_plot(path, &render_svg(&results))?;
    }
    if json {
        return output::print_json(&to_json(&results));
    }
    output::print(format_report(Screen::stdout(), &results))
}

/// Checks that the chart can be written. Call this first, because the experiments can take hours.
pub(super) fn check_plot_path(path: &Path) -> Result<(), CliError> {
    let reject = |reason| CliError::Refused(format!("--plot is {}: {reason}", path.display()));
    output::check_writable(path).map_err(reject)
}

pub(super) fn write_plot(path: &Path, svg: &str) -> Result<(), CliError> {
    std::fs::write(path, svg)
        .map_err(|error| CliError::Refused(format!("{} cannot be written: {error}", path.display())))
}

fn validate_cluster_sizes(arguments: &ExperimentArgs) -> Result<Vec<usize>, CliError> {
    let sizes = arguments.nodes.as_ref().map(NodeCounts::sizes).unwrap_or_default();
    let nodes_max = if arguments.rumors_only { RUMOR_NODES_MAX } else { FULL_NODES_MAX };
    // Name the largest size in the error, because the user typed that number. The smaller sizes may have
    // been generated from it.
    match sizes.iter().max().filter(|nodes| **nodes > nodes_max) {
        Some(nodes) if arguments.rumors_only => {
            Err(CliError::Refused(format!("{nodes} nodes exceed the limit of {RUMOR_NODES_MAX}")))
        }
        Some(nodes) => Err(CliError::Refused(format!(
            "{nodes} full nodes exceed the limit of {FULL_NODES_MAX}, or {RUMOR_NODES_MAX} with --rumors-only"
        ))),
        None => Ok(sizes),
    }
}

/// Measures how writes spread in a cluster of `nodes` nodes: first with rumors only, then with full nodes.
fn run_spread_experiments(
    arguments: &ExperimentArgs,
    nodes: usize,
    seed: u64,
    gc_enabled: bool,
) -> Result<ClusterSizeResult, CliError> {
    let rumor_report = measure_spread(&SpreadConfig {
        nodes,
        writes: arguments.writes,
        fanout: usize::from(arguments.fanout),
        loss_permille: arguments.loss_permille,
        partition: arguments.partition,
        seed,
    });
    if arguments.rumors_only {
        return Ok(ClusterSizeResult { nodes, rumor_report, full_node_report: None });
    }
    let config = ClusterConfig {
        nodes: u16::try_from(nodes).unwrap_or(u16::MAX),
        writes: arguments.writes,
        loss_permille: arguments.loss_permille,
        partition: arguments.partition,
        zones: arguments.zones.then_some(sim::zones::ZoneLayout::THREE_REGIONS),
        min_duration: arguments.min_simulated_time,
        // All other settings match the defaults of `mangrove serve`.
        core: CoreConfig { fanout: usize::from(arguments.fanout), gc_enabled, ..CoreConfig::default() },
        seed,
    };
    let progress = Progress::new(format!("{nodes} nodes"), PROGRESS_STEPS);
    let result = cluster::run(&config, &mut |fraction| progress.set(to_progress_steps(fraction)));
    drop(progress);
    let report = result.map_err(|violation| {
        CliError::Failed(format!(
            "{nodes} nodes: {violation}\n{}\nreplay with the same arguments and --seed {seed}",
            commit_line()
        ))
    })?;
    Ok(ClusterSizeResult { nodes, rumor_report, full_node_report: Some(report) })
}

pub(super) fn to_progress_steps(fraction: f64) -> u64 {
    (fraction.clamp(0.0, 1.0) * PROGRESS_STEPS as f64) as u64
}

fn run_demers_table(epidemics_per_row: u32, seed: u64) -> Vec<EpidemicStats> {
    let progress = Progress::new("Demers et al., table 1", demers::TABLE_1987.len() as u64);
    let run_row = |paper_row: &EpidemicStats| {
        // `k` is the paper's stop rule: a node drops a rumor after pushing it to `k` nodes that already had
        // it. The fanout is 1.
        let row = demers::measure_epidemics(paper_row.k, 1, epidemics_per_row, seed);
        progress.add(1);
        row
    };
    let rows = demers::TABLE_1987.iter().map(run_row).collect();
    drop(progress);
    rows
}

fn run_detection(arguments: &ExperimentArgs, nodes: usize, seed: u64) -> DetectionReport {
    let duration = Duration::from_secs(3_600) * arguments.node_hours / u32::try_from(nodes).unwrap_or(1);
    let liveness = CoreConfig::default().liveness;
    let config = DetectionConfig {
        node_count: nodes,
        loss_permille: arguments.loss_permille,
        duration,
        crash_count: CRASHES_PER_RUN,
        liveness,
        seed,
    };
    let progress = Progress::new(format!("failure detection, {nodes} nodes"), PROGRESS_STEPS);
    let report = measure_detection(&config, &mut |fraction| progress.set(to_progress_steps(fraction)));
    drop(progress);
    report
}
