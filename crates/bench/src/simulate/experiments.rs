//! `mangrove simulate --nodes`: runs experiments on large simulated clusters, and reports them as tables,
//! JSON or an SVG chart.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use command::progress::Progress;
use gossip::core::CoreConfig;
use gossip::rumor::FANOUT;
use serde_json::{Value, json};
use sim::experiments::cluster::{self, ClusterConfig, ClusterReport};
use sim::experiments::demers::{self, EpidemicStats, TABLE_1987};
use sim::experiments::detection::{DetectionConfig, DetectionReport, measure_detection};
use sim::experiments::spread::{SpreadConfig, SpreadReport, measure_spread};
use sim::experiments::{FULL_NODES_MAX, Partition, RUMOR_NODES_MAX};

use crate::error::CliError;
use crate::output::{self, Screen, TableCell};

/// The cluster sizes for the failure detection experiment. The smallest uses all-to-all heartbeats, and the
/// larger ones use SWIM probes.
const DETECTION_CLUSTER_SIZES: [usize; 3] = [3, 10, 30];
/// The number of members that crash in each failure detection run.
const CRASHES_PER_RUN: u32 = 50;
/// The resolution of the progress bars.
const PROGRESS_STEPS: u64 = 1_000;

/// Options for experiments on large clusters.
#[derive(Debug, Args)]
pub(super) struct ExperimentArgs {
    /// Run experiments with this many nodes. A single number runs increasing sizes up to that number. A list
    /// such as "10,100" or "100," runs exactly those sizes
    #[arg(long, value_name = "N", value_parser = parse_node_counts, conflicts_with_all = ["seeds", "scenario", "rules_off"])]
    nodes: Option<NodeCounts>,

    /// Number of writes, each to a different key on a random node
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = 20,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    writes: u16,

    /// Packet loss, such as 1%. Datagrams are dropped at this rate, and frames are retransmitted
    #[arg(long, value_name = "PERCENT", requires = "nodes", default_value = "0%", value_parser = parse_loss)]
    loss: u32,

    /// Partition off this share of the nodes for this long, starting at the first write, such as 30%:10s
    #[arg(long, value_name = "PERCENT:DURATION", requires = "nodes", value_parser = parse_partition)]
    partition: Option<Partition>,

    /// Number of members that a rumor is pushed to in each round
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = FANOUT,
          value_parser = clap::value_parser!(u8).range(1..=64))]
    fanout: u8,

    /// Minimum simulated time for each cluster
    #[arg(long, value_name = "DURATION", requires = "nodes", default_value = "15s", value_parser = parse_duration)]
    simulated: Duration,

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
    #[arg(long, value_name = "FILE", requires = "nodes")]
    plot: Option<PathBuf>,
}

/// The results for one cluster size.
struct ClusterSizeResult {
    nodes: usize,
    rumors: SpreadReport,
    /// `None` with `--rumors-only`.
    full_nodes: Option<ClusterReport>,
}

struct ExperimentResults {
    loss_permille: u32,
    writes: u16,
    sizes: Vec<ClusterSizeResult>,
    epidemics: u32,
    demers: Vec<EpidemicStats>,
    detection: Vec<(usize, DetectionReport)>,
}

impl ExperimentArgs {
    /// Returns whether `--nodes` was given.
    pub(super) fn is_requested(&self) -> bool {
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
    let sizes = validated_sizes(arguments)?;
    // Check the path first, because the experiments can take hours.
    if let Some(path) = &arguments.plot {
        let reject = |reason| CliError::Refused(format!("--plot is {}: {reason}", path.display()));
        output::check_writable(path).map_err(reject)?;
    }
    let mut results = ExperimentResults {
        loss_permille: arguments.loss,
        writes: arguments.writes,
        sizes: Vec::new(),
        epidemics: arguments.epidemics,
        demers: Vec::new(),
        detection: Vec::new(),
    };
    for nodes in sizes {
        results.sizes.push(run_cluster_size(arguments, nodes, seed, gc_enabled)?);
    }
    if !arguments.spread_only {
        results.demers = run_demers_table(arguments.epidemics, seed);
    }
    if !arguments.rumors_only && !arguments.spread_only {
        results.detection = DETECTION_CLUSTER_SIZES
            .iter()
            .map(|nodes| (*nodes, run_detection(arguments, *nodes, seed)))
            .collect();
    }
    if let Some(path) = &arguments.plot {
        std::fs::write(path, render_svg(&results)).map_err(|error| write_error(path, &error))?;
    }
    if json {
        return output::print_json(&to_json(&results));
    }
    output::print(format_report(Screen::stdout(), &results))
}

fn write_error(path: &std::path::Path, error: &std::io::Error) -> CliError {
    CliError::Refused(format!("{} cannot be written: {error}", path.display()))
}

fn validated_sizes(arguments: &ExperimentArgs) -> Result<Vec<usize>, CliError> {
    let sizes = arguments.nodes.as_ref().map(NodeCounts::sizes).unwrap_or_default();
    let nodes_max = if arguments.rumors_only { RUMOR_NODES_MAX } else { FULL_NODES_MAX };
    // Report the largest size, because the user entered that number and not the intermediate steps.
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

fn run_cluster_size(
    arguments: &ExperimentArgs,
    nodes: usize,
    seed: u64,
    gc_enabled: bool,
) -> Result<ClusterSizeResult, CliError> {
    let rumors = measure_spread(&SpreadConfig {
        nodes,
        writes: arguments.writes,
        fanout: usize::from(arguments.fanout),
        loss_permille: arguments.loss,
        partition: arguments.partition,
        seed,
    });
    if arguments.rumors_only {
        return Ok(ClusterSizeResult { nodes, rumors, full_nodes: None });
    }
    let config = ClusterConfig {
        nodes: u16::try_from(nodes).unwrap_or(u16::MAX),
        writes: arguments.writes,
        loss_permille: arguments.loss,
        partition: arguments.partition,
        min_duration: arguments.simulated,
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
            super::commit_line()
        ))
    })?;
    Ok(ClusterSizeResult { nodes, rumors, full_nodes: Some(report) })
}

fn to_progress_steps(fraction: f64) -> u64 {
    (fraction.clamp(0.0, 1.0) * PROGRESS_STEPS as f64) as u64
}

fn run_demers_table(epidemics: u32, seed: u64) -> Vec<EpidemicStats> {
    let progress = Progress::new("Demers et al., table 1", demers::TABLE_1987.len() as u64);
    let run_row = |paper_row: &EpidemicStats| {
        let row = demers::measure_epidemics(paper_row.k, 1, epidemics, seed);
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
        nodes,
        loss_permille: arguments.loss,
        duration,
        crashes: CRASHES_PER_RUN,
        liveness,
        seed,
    };
    let progress = Progress::new(format!("failure detection, {nodes} nodes"), PROGRESS_STEPS);
    let report = measure_detection(&config, &mut |fraction| progress.set(to_progress_steps(fraction)));
    drop(progress);
    report
}

// Argument parsing.

/// The intermediate cluster sizes for `NodeCounts::UpTo`.
const NODE_STEPS: [usize; 10] = [3, 10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 50_000];
/// The highest accepted packet loss. No usable network loses more.
const LOSS_PERCENT_MAX: f64 = 50.0;
/// The upper bound for `--simulated` and for the duration of a partition.
const DURATION_MAX: Duration = Duration::from_secs(3_600);

/// The value of `--nodes`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NodeCounts {
    /// Increasing sizes up to and including this one.
    UpTo(usize),
    /// Exactly these sizes.
    List(Vec<usize>),
}

impl NodeCounts {
    /// Returns the cluster sizes to simulate.
    fn sizes(&self) -> Vec<usize> {
        match self {
            Self::UpTo(limit) => {
                let steps = NODE_STEPS.iter().copied().filter(|step| *step >= 10 && step < limit);
                steps.chain([*limit]).collect()
            }
            Self::List(list) => list.clone(),
        }
    }
}

fn parse_node_counts(text: &str) -> Result<NodeCounts, String> {
    let parse_count = |text: &str| match text.trim().parse::<usize>() {
        Ok(0) => Err("a cluster needs at least one node".to_owned()),
        Ok(number) => Ok(number),
        Err(_) => Err(format!("{text:?} is not a node count or a list such as 10,100")),
    };
    if !text.contains(',') {
        return parse_count(text).map(NodeCounts::UpTo);
    }
    // A trailing comma marks a list with a single element.
    let list = text.strip_suffix(',').unwrap_or(text);
    list.split(',').map(parse_count).collect::<Result<_, _>>().map(NodeCounts::List)
}

/// Parses a percentage such as `30%` or `30`.
fn parse_percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim();
    let percent: f64 = number.parse().map_err(|_| format!("{text:?} is not a percentage such as 1%"))?;
    if (0.0..=100.0).contains(&percent) {
        Ok(percent)
    } else {
        Err(format!("{text} is not between 0% and 100%"))
    }
}

/// Parses a percentage and returns it in thousandths.
fn parse_loss(text: &str) -> Result<u32, String> {
    let percent = parse_percent(text)?;
    if percent > LOSS_PERCENT_MAX {
        return Err(format!("the loss must be at most {LOSS_PERCENT_MAX}% to give meaningful results"));
    }
    let permille = percent * 10.0;
    if (permille - permille.round()).abs() > 1e-9 {
        return Err(format!("{text} is too precise: use a multiple of 0.1%"));
    }
    Ok(permille.round() as u32)
}

fn parse_partition(text: &str) -> Result<Partition, String> {
    let invalid =
        || format!("{text:?} is not a partition such as 30%:10s (percentage of nodes, then duration)");
    let (percent_text, duration_text) = text.split_once(':').ok_or_else(invalid)?;
    let percent = parse_percent(percent_text)?;
    if !(1.0..=99.0).contains(&percent) || percent.fract() != 0.0 {
        return Err(format!("{percent}% is not a whole number between 1% and 99%"));
    }
    let duration = self::parse_duration(duration_text)?;
    Ok(Partition { percent: percent as u32, duration })
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| format!("{text:?}: {error}"))?;
    if duration > DURATION_MAX {
        return Err(format!("{text} is too long: the maximum is one hour"));
    }
    Ok(duration)
}

// Table and JSON output.

/// The target for false positives per 1,000 node-hours.
const FALSE_POSITIVES_MAX: f64 = 1.0;
/// The target for the time until all members detect a crash.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(5);

fn format_report(screen: Screen, results: &ExperimentResults) -> String {
    let mut text = String::new();
    let loss_percent = f64::from(results.loss_permille) / 10.0;
    let _ = writeln!(
        text,
        "{} writes, {loss_percent}% loss: rumors only, without anti-entropy\n",
        results.writes
    );
    text += &rumor_table(screen, results);
    if results.sizes.iter().any(|size| size.full_nodes.is_some()) {
        let _ = writeln!(text, "\nFull nodes: rumors, anti-entropy, heartbeats, stores\n");
        text += &full_nodes_table(screen, results);
    }
    if !results.demers.is_empty() {
        let _ = writeln!(
            text,
            "\nComparison with Demers et al., 1987, table 1: 1,000 sites, push, feedback and counter k, one contact per \
             round.\nEach pair shows the paper's value, then the mean of {} Mangrove epidemics, whose rumors also list the \
             informed nodes.\nThe paper predicts s = e^-m for all such protocols.\n",
            results.epidemics
        );
        text += &demers_table(screen, &results.demers);
    }
    if !results.detection.is_empty() {
        let _ = writeln!(
            text,
            "\nFailure detection only, {loss_percent}% loss; {CRASHES_PER_RUN} crashes per cluster\n"
        );
        text += &detection_table(screen, results);
    }
    text
}

fn rumor_table(screen: Screen, results: &ExperimentResults) -> String {
    let header = [
        "nodes",
        "rounds",
        "mean",
        "last",
        "not reached",
        "rumors per node per write",
        "busiest node",
        "central broadcaster",
    ];
    let to_row = |size: &ClusterSizeResult| {
        let ClusterSizeResult { nodes, rumors, .. } = size;
        [
            nodes.to_string(),
            rumors.rounds.to_string(),
            format_millis(rumors.mean_latency),
            format_millis(rumors.max_latency),
            format_percent(rumors.residue),
            format!("{:.2}", rumors.traffic),
            rumors.max_messages_sent.to_string(),
            central_broadcast_messages(results, *nodes).to_string(),
        ]
    };
    screen.table(&header, results.sizes.iter().map(|size| plain_cells(to_row(size))).collect())
}

/// Returns the number of messages that a central broadcaster would send to deliver every write to all other
/// nodes.
fn central_broadcast_messages(results: &ExperimentResults, nodes: usize) -> u64 {
    nodes.saturating_sub(1) as u64 * u64::from(results.writes)
}

fn full_nodes_table(screen: Screen, results: &ExperimentResults) -> String {
    let header = [
        "nodes",
        "mean",
        "all nodes, mean",
        "all nodes, max",
        "max rumors sent",
        "datagrams/s",
        "frames/s",
        "bytes/s",
        "steps",
        "checks",
    ];
    let to_row = |size: &ClusterSizeResult| {
        let full_nodes = size.full_nodes.as_ref()?;
        Some(plain_cells([
            size.nodes.to_string(),
            format_millis(full_nodes.mean_latency),
            format_millis(full_nodes.mean_convergence),
            format_millis(full_nodes.max_convergence),
            full_nodes.max_rumors_sent.to_string(),
            format!("{:.1}", full_nodes.datagram_rate),
            format!("{:.1}", full_nodes.frame_rate),
            format!("{:.0}", full_nodes.byte_rate),
            full_nodes.stats.steps.to_string(),
            full_nodes.stats.checks.to_string(),
        ]))
    };
    screen.table(&header, results.sizes.iter().filter_map(to_row).collect())
}

fn demers_table(screen: Screen, rows: &[EpidemicStats]) -> String {
    let header = ["k", "residue s", "", "traffic m", "", "e^-m", "", "t_ave", "", "t_last", ""];
    let to_row = |(paper, measured): (&EpidemicStats, &EpidemicStats)| {
        plain_cells([
            paper.k.to_string(),
            format!("{}", paper.residue),
            format!("{:.4}", measured.residue),
            format!("{}", paper.traffic),
            format!("{:.2}", measured.traffic),
            format!("{:.4}", (-paper.traffic).exp()),
            format!("{:.4}", (-measured.traffic).exp()),
            format!("{:.1}", paper.t_ave),
            format!("{:.1}", measured.t_ave),
            format!("{:.1}", paper.t_last),
            format!("{:.1}", measured.t_last),
        ])
    };
    screen.table(&header, TABLE_1987.iter().zip(rows).map(to_row).collect())
}

fn detection_table(screen: Screen, results: &ExperimentResults) -> String {
    let header = [
        "nodes",
        "node-hours",
        "suspected",
        "false positives",
        "per 1,000 hours",
        "first node",
        "all nodes, mean",
        "max",
        "bytes/s",
    ];
    let to_row = |(nodes, report): &(usize, DetectionReport)| {
        plain_cells([
            nodes.to_string(),
            format!("{:.0}", report.node_hours),
            report.suspicions.to_string(),
            report.false_positives.to_string(),
            format!("{:.2}", report.false_positives_per_thousand_hours()),
            format_millis(report.mean_first_detection),
            format_millis(report.mean_full_detection),
            if report.undetected > 0 {
                format!("{} undetected", report.undetected)
            } else {
                format_millis(report.max_full_detection)
            },
            format!("{:.0}", report.byte_rate),
        ])
    };
    let mut text = screen.table(&header, results.detection.iter().map(to_row).collect());
    let targets_met = results.detection.iter().all(|(_, report)| {
        report.false_positives_per_thousand_hours() <= FALSE_POSITIVES_MAX
            && report.undetected == 0
            && report.max_full_detection <= DETECTION_TIME_MAX
    });
    let verdict = if targets_met { "met" } else { "missed" };
    let _ = writeln!(
        text,
        "\ntarget: at most {FALSE_POSITIVES_MAX} false positive per 1,000 node-hours, and all nodes detect a crash within {} s: {verdict}",
        DETECTION_TIME_MAX.as_secs()
    );
    text
}

fn plain_cells<const N: usize>(texts: [String; N]) -> Vec<TableCell> {
    texts.into_iter().map(TableCell::plain).collect()
}

fn format_millis(duration: Duration) -> String {
    let ms = duration.as_secs_f64() * 1_000.0;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}

fn format_percent(fraction: f64) -> String {
    if fraction <= 0.0 { "none".to_owned() } else { format!("{:.3}%", fraction * 100.0) }
}

fn millis_json(duration: Duration) -> Value {
    json!(duration.as_micros() as f64 / 1_000.0)
}

fn to_json(results: &ExperimentResults) -> Value {
    let size_json = |size: &ClusterSizeResult| {
        let rumors = &size.rumors;
        let full_nodes = size.full_nodes.as_ref().map(|full_nodes| {
            json!({
                "mean_ms": millis_json(full_nodes.mean_latency), "all_mean_ms": millis_json(full_nodes.mean_convergence),
                "all_max_ms": millis_json(full_nodes.max_convergence), "busiest_rumors": full_nodes.max_rumors_sent,
                "datagrams_per_node_second": full_nodes.datagram_rate, "frames_per_node_second": full_nodes.frame_rate,
                "bytes_per_node_second": full_nodes.byte_rate, "simulated_ms": millis_json(full_nodes.simulated_time),
                "steps": full_nodes.stats.steps, "frames": full_nodes.stats.frames, "checks": full_nodes.stats.checks,
            })
        });
        json!({
            "nodes": size.nodes, "whole": full_nodes, "central_messages": central_broadcast_messages(results, size.nodes),
            "rumors": {
                "rounds": rumors.rounds, "mean_ms": millis_json(rumors.mean_latency), "last_ms": millis_json(rumors.max_latency),
                "residue": rumors.residue, "traffic": rumors.traffic, "busiest_messages": rumors.max_messages_sent,
                "told_max": rumors.informed_max,
            },
        })
    };
    let row_json = |row: &EpidemicStats| {
        json!({
            "k": row.k, "residue": row.residue, "traffic": row.traffic, "t_ave": row.t_ave, "t_last": row.t_last,
        })
    };
    let detection_json = |(nodes, report): &(usize, DetectionReport)| {
        json!({
            "nodes": nodes, "node_hours": report.node_hours, "wrongly_down": report.false_positives,
            "wrong_verdicts": report.false_verdicts, "suspicions": report.suspicions,
            "wrongly_down_per_1000_node_hours": report.false_positives_per_thousand_hours(),
            "first_ms": millis_json(report.mean_first_detection), "all_mean_ms": millis_json(report.mean_full_detection),
            "all_max_ms": millis_json(report.max_full_detection), "deaths": CRASHES_PER_RUN, "missed": report.undetected,
            "datagrams_per_node_second": report.datagram_rate, "bytes_per_node_second": report.byte_rate,
        })
    };
    json!({
        "writes": results.writes, "loss_percent": f64::from(results.loss_permille) / 10.0,
        "sizes": results.sizes.iter().map(size_json).collect::<Vec<_>>(),
        "table_1987": {
            "theirs": TABLE_1987.iter().map(row_json).collect::<Vec<_>>(),
            "ours": results.demers.iter().map(row_json).collect::<Vec<_>>(),
        },
        "failure_detection": results.detection.iter().map(detection_json).collect::<Vec<_>>(),
    })
}

// The chart, which has three panels with independent axes.

const WIDTH: f64 = 1_380.0;
const HEIGHT: f64 = 460.0;
const PANEL_WIDTH: f64 = 450.0;
const MARGIN_LEFT: f64 = 76.0;
const MARGIN_RIGHT: f64 = 16.0;
const MARGIN_TOP: f64 = 96.0;
const MARGIN_BOTTOM: f64 = 62.0;

/// The light and dark themes. Viewers that do not support `prefers-color-scheme` use the light theme.
const STYLE: &str = "
  .paper { fill: #ffffff } .ink { fill: #1b1f24 } .soft { fill: #5c6570 } .grid { stroke: #e4e7eb; stroke-width: 1 }
  .ours { stroke: #0a7d4f } .ours-ink { fill: #0a7d4f } .rumor { stroke: #4d61d1 } .rumor-ink { fill: #4d61d1 }
  .other { stroke: #b4531d } .other-ink { fill: #b4531d }
  .line { fill: none; stroke-width: 2.5; stroke-linejoin: round; stroke-linecap: round }
  text { font: 14px system-ui, 'Segoe UI', Helvetica, Arial, sans-serif } .title { font-size: 18px; font-weight: 600 }
  @media (prefers-color-scheme: dark) {
    .paper { fill: #12161b } .ink { fill: #e8ebef } .soft { fill: #9aa4b0 } .grid { stroke: #2a313a }
    .ours { stroke: #41dd9b } .ours-ink { fill: #41dd9b } .rumor { stroke: #93a2ff } .rumor-ink { fill: #93a2ff }
    .other { stroke: #f0945b } .other-ink { fill: #f0945b }
  }
";

/// One curve in a panel. `class` is the CSS class that sets its colour.
struct Series {
    class: &'static str,
    name: &'static str,
    points: Vec<(f64, f64)>,
}

struct Panel {
    title: &'static str,
    x_label: &'static str,
    /// Whether the x axis is logarithmic instead of linear. The y axis is always logarithmic.
    is_log_x: bool,
    unit: &'static str,
    series: Vec<Series>,
}

fn render_svg(results: &ExperimentResults) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" width=\"{WIDTH}\" \
         height=\"{HEIGHT}\" role=\"img\" aria-label=\"How a write spreads over many nodes\">\n<style>{STYLE}</style>\n\
         <rect class=\"paper\" width=\"{WIDTH}\" height=\"{HEIGHT}\" rx=\"10\"/>\n"
    );
    for (index, panel) in build_panels(results).iter().enumerate() {
        draw_panel(&mut svg, panel, PANEL_WIDTH * index as f64 + 10.0);
    }
    svg.push_str("</svg>\n");
    svg
}

fn build_panels(results: &ExperimentResults) -> [Panel; 3] {
    let points_of = |value: &dyn Fn(&ClusterSizeResult) -> Option<f64>| -> Vec<(f64, f64)> {
        let point =
            |size: &ClusterSizeResult| Some((size.nodes as f64, value(size)?)).filter(|(_, y)| *y > 0.0);
        results.sizes.iter().filter_map(point).collect()
    };
    let to_millis = |duration: std::time::Duration| duration.as_secs_f64() * 1_000.0;
    let residue_points = |rows: &[sim::experiments::demers::EpidemicStats]| -> Vec<(f64, f64)> {
        rows.iter().filter(|row| row.residue > 0.0).map(|row| (f64::from(row.k), row.residue)).collect()
    };
    [
        Panel {
            title: "Time for a write to reach all nodes",
            x_label: "nodes",
            is_log_x: true,
            unit: " ms",
            series: vec![
                Series {
                    class: "ours",
                    name: "full nodes, slowest write",
                    points: points_of(&|size| {
                        size.full_nodes.as_ref().map(|full_nodes| to_millis(full_nodes.max_convergence))
                    }),
                },
                Series {
                    class: "rumor",
                    name: "rumors only, last node reached",
                    points: points_of(&|size| Some(to_millis(size.rumors.max_latency))),
                },
                Series {
                    class: "other",
                    name: "rumors only, mean",
                    points: points_of(&|size| Some(to_millis(size.rumors.mean_latency))),
                },
            ],
        },
        Panel {
            title: "Messages sent by the busiest node",
            x_label: "nodes",
            is_log_x: true,
            unit: "",
            series: vec![
                Series {
                    class: "other",
                    name: "a central broadcaster",
                    points: points_of(&|size| Some(central_broadcast_messages(results, size.nodes) as f64)),
                },
                Series {
                    class: "rumor",
                    name: "rumors and acks",
                    points: points_of(&|size| Some(size.rumors.max_messages_sent as f64)),
                },
            ],
        },
        Panel {
            title: "Not reached by the rumor, 1,000 sites",
            x_label: "counter k",
            is_log_x: false,
            unit: "",
            series: vec![
                Series {
                    class: "other",
                    name: "Demers et al., 1987, table 1",
                    points: residue_points(&TABLE_1987),
                },
                Series {
                    class: "rumor",
                    name: "Mangrove (rumors list informed nodes)",
                    points: residue_points(&results.demers),
                },
            ],
        },
    ]
}

/// Maps data values to SVG coordinates within a panel.
struct Scale {
    x_offset: f64,
    is_log_x: bool,
    min: (f64, f64),
    max: (f64, f64),
}

impl Scale {
    fn fit(panel: &Panel, x_offset: f64) -> Self {
        let points = || panel.series.iter().flat_map(|series| series.points.iter().copied());
        let scale_x = |x: f64| if panel.is_log_x { x.log10() } else { x };
        let min_of = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::INFINITY, f64::min);
        let max_of = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::NEG_INFINITY, f64::max);
        let mut min = (
            min_of(&mut points().map(|p| scale_x(p.0))).floor(),
            min_of(&mut points().map(|p| p.1.log10())).floor(),
        );
        let mut max = (
            max_of(&mut points().map(|p| scale_x(p.0))).ceil(),
            max_of(&mut points().map(|p| p.1.log10())).ceil(),
        );
        if !min.0.is_finite() || !max.0.is_finite() {
            (min, max) = ((0.0, 0.0), (1.0, 1.0));
        }
        (max.0, max.1) = (max.0.max(min.0 + 1.0), max.1.max(min.1 + 1.0));
        Self { x_offset, is_log_x: panel.is_log_x, min, max }
    }

    fn x(&self, x: f64) -> f64 {
        let x = if self.is_log_x { x.log10() } else { x };
        self.x_offset
            + MARGIN_LEFT
            + (x - self.min.0) / (self.max.0 - self.min.0) * (PANEL_WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    }

    fn y(&self, y: f64) -> f64 {
        HEIGHT
            - MARGIN_BOTTOM
            - (y.log10() - self.min.1) / (self.max.1 - self.min.1) * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    }
}

fn draw_panel(svg: &mut String, panel: &Panel, x_offset: f64) {
    let scale = Scale::fit(panel, x_offset);
    let (left, right, bottom) =
        (x_offset + MARGIN_LEFT, x_offset + PANEL_WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    let _ = writeln!(svg, "<text x=\"{left}\" y=\"32\" class=\"ink title\">{}</text>", panel.title);
    for power in (scale.min.1 as i32)..=(scale.max.1 as i32) {
        let y = scale.y(10f64.powi(power));
        let _ = writeln!(
            svg,
            "<line class=\"grid\" x1=\"{left}\" y1=\"{y:.1}\" x2=\"{right}\" y2=\"{y:.1}\"/><text x=\"{:.1}\" \
             y=\"{:.1}\" class=\"soft\" text-anchor=\"end\">{}{}</text>",
            left - 8.0,
            y + 5.0,
            format_tick(10f64.powi(power)),
            panel.unit
        );
    }
    for step in (scale.min.0 as i32)..=(scale.max.0 as i32) {
        let value = if panel.is_log_x { 10f64.powi(step) } else { f64::from(step) };
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" class=\"soft\" text-anchor=\"middle\">{}</text>",
            scale.x(value),
            bottom + 20.0,
            format_tick(value)
        );
    }
    let _ = writeln!(
        svg,
        "<text x=\"{:.1}\" y=\"{:.1}\" class=\"ink\" text-anchor=\"middle\">{}</text>",
        (left + right) / 2.0,
        bottom + 42.0,
        panel.x_label
    );
    for (index, series) in panel.series.iter().enumerate() {
        let (class, name) = (series.class, series.name);
        let y = 54.0 + index as f64 * 18.0;
        if series.points.is_empty() {
            continue;
        }
        let coordinates: Vec<String> =
            series.points.iter().map(|(x, y)| format!("{:.1},{:.1}", scale.x(*x), scale.y(*y))).collect();
        let _ = writeln!(svg, "<polyline class=\"line {class}\" points=\"{}\"/>", coordinates.join(" "));
        for (x, y) in &series.points {
            let (x, y) = (scale.x(*x), scale.y(*y));
            let _ = writeln!(svg, "<circle class=\"{class}-ink\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"/>");
        }
        let _ = writeln!(svg, "<text x=\"{left}\" y=\"{y}\" class=\"{class}-ink\">{name}</text>");
    }
}

fn format_tick(value: f64) -> String {
    match value {
        value if value >= 1e6 => format!("{}M", value / 1e6),
        value if value >= 1e3 => format!("{}k", value / 1e3),
        value => format!("{value}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_single_node_count_and_keeps_lists() {
        assert_eq!(parse_node_counts("1000").unwrap().sizes(), [10, 30, 100, 300, 1_000]);
        assert_eq!(parse_node_counts("42").unwrap().sizes(), [10, 30, 42]);
        assert_eq!(parse_node_counts("4").unwrap().sizes(), [4]);
        assert_eq!(parse_node_counts("5,2").unwrap().sizes(), [5, 2]);
        assert_eq!(parse_node_counts("1000,").unwrap().sizes(), [1_000]);
        for invalid in ["0", "", ",", "5,,", "5,0", "-1", "many", "1.5"] {
            assert!(parse_node_counts(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_loss_up_to_fifty_percent() {
        assert_eq!((parse_loss("1%"), parse_loss("0.5"), parse_loss("0%")), (Ok(10), Ok(5), Ok(0)));
        for invalid in ["101%", "-1%", "60%", "0.01%", "NaN", "x", ""] {
            assert!(parse_loss(invalid).is_err(), "{invalid}");
        }
        assert!(parse_loss("150%").unwrap_err().contains("between 0% and 100%"));
    }

    #[test]
    fn parses_partition_percent_and_duration() {
        assert_eq!(
            parse_partition("30%:10s"),
            Ok(Partition { percent: 30, duration: Duration::from_secs(10) })
        );
        for invalid in ["30%", "0%:1s", "100%:1s", "200%:1s", "30%:", "30%:2h", "1.5%:1s", ":"] {
            assert!(parse_partition(invalid).is_err(), "{invalid}");
        }
    }
}
