//! `mangrove simulate --nodes`: experiments on many nodes, as tables, as one JSON document and as a chart.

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

/// Members of the clusters whose failure detection is measured: one that beats, and larger ones that probe.
const DETECTION_NODES: [usize; 3] = [3, 10, 30];
/// Members that die in each of them.
const DEATHS: u32 = 50;
/// A progress bar's steps.
const STEPS: u64 = 1_000;

/// What is asked of an experiment.
#[derive(Debug, Args)]
pub(super) struct Experiments {
    /// Experiment with so many nodes: one number is gone up to in steps, a list such as 10,100 or 100, is taken as it is
    #[arg(long, value_name = "N", value_parser = nodes, conflicts_with_all = ["seeds", "scenario", "rules_off"])]
    nodes: Option<Nodes>,

    /// Writes, each of a key of its own at a node drawn at random
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = 20,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    writes: u16,

    /// Datagrams that are lost, such as 1%; as many frames are sent again
    #[arg(long, value_name = "PERCENT", requires = "nodes", default_value = "0%", value_parser = loss)]
    loss: u32,

    /// Cut so many nodes off from the others for so long from the first write on, such as 30%:10s
    #[arg(long, value_name = "PERCENT:DURATION", requires = "nodes", value_parser = partition)]
    partition: Option<Partition>,

    /// Members that a rumor is pushed to in a round
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = FANOUT,
          value_parser = clap::value_parser!(u8).range(1..=64))]
    fanout: u8,

    /// How long each cluster runs at least, in its own time
    #[arg(long, value_name = "DURATION", requires = "nodes", default_value = "15s", value_parser = time)]
    simulated: Duration,

    /// Spread rumors alone, without stores, sessions, connections and failure detection
    #[arg(long, requires = "nodes")]
    rumors_only: bool,

    /// Run rumors and whole nodes, without the table of 1987 and failure detection
    #[arg(long, requires = "nodes", conflicts_with = "rumors_only")]
    spread_only: bool,

    /// Hours of a member for which failure detection is watched, in each size of cluster
    #[arg(long, value_name = "HOURS", requires = "nodes", default_value_t = 20,
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    node_hours: u32,

    /// Epidemics that a row of the table of 1987 is an average of
    #[arg(long, value_name = "N", requires = "nodes", default_value_t = 200,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    epidemics: u32,

    /// Draw a chart of it all into this file, as SVG
    #[arg(long, value_name = "FILE", requires = "nodes")]
    plot: Option<PathBuf>,
}

/// What was measured with so many nodes.
struct Size {
    nodes: usize,
    rumors: SpreadReport,
    /// None where only rumors were asked for.
    whole: Option<ClusterReport>,
}

/// Everything that was measured.
struct Found {
    loss: u32,
    writes: u16,
    sizes: Vec<Size>,
    epidemics: u32,
    demers: Vec<EpidemicStats>,
    detection: Vec<(usize, DetectionReport)>,
}

impl Experiments {
    /// Whether an experiment is asked for.
    pub(super) fn is_asked_for(&self) -> bool {
        self.nodes.is_some()
    }
}

/// Runs the experiments.
pub(super) fn run(
    experiments: &Experiments,
    seed: u64,
    forgets_deletes: bool,
    json: bool,
) -> Result<(), CliError> {
    let sizes = sizes(experiments)?;
    // Before hours of work, not after them.
    if let Some(path) = &experiments.plot {
        let refused = |why| CliError::Refused(format!("--plot is {}: {why}", path.display()));
        output::check_writable(path).map_err(refused)?;
    }
    let mut found = Found {
        loss: experiments.loss,
        writes: experiments.writes,
        sizes: Vec::new(),
        epidemics: experiments.epidemics,
        demers: Vec::new(),
        detection: Vec::new(),
    };
    for nodes in sizes {
        found.sizes.push(size(experiments, nodes, seed, forgets_deletes)?);
    }
    if !experiments.spread_only {
        found.demers = table_of_1987(experiments.epidemics, seed);
    }
    if !experiments.rumors_only && !experiments.spread_only {
        found.detection =
            DETECTION_NODES.iter().map(|nodes| (*nodes, detect(experiments, *nodes, seed))).collect();
    }
    if let Some(path) = &experiments.plot {
        std::fs::write(path, svg(&found)).map_err(|error| cannot_write(path, &error))?;
    }
    if json {
        return output::print_json(&document(&found));
    }
    output::print(text(Screen::stdout(), &found))
}

fn cannot_write(path: &std::path::Path, error: &std::io::Error) -> CliError {
    CliError::Refused(format!("{} cannot be written: {error}", path.display()))
}

fn sizes(experiments: &Experiments) -> Result<Vec<usize>, CliError> {
    let sizes = experiments.nodes.as_ref().map(Nodes::sizes).unwrap_or_default();
    let most = if experiments.rumors_only { RUMOR_NODES_MAX } else { FULL_NODES_MAX };
    // The largest is what was asked for; the steps up to it were not.
    match sizes.iter().max().filter(|nodes| **nodes > most) {
        Some(nodes) if experiments.rumors_only => {
            Err(CliError::Refused(format!("{nodes} nodes are too many: {RUMOR_NODES_MAX} at most")))
        }
        Some(nodes) => Err(CliError::Refused(format!(
            "{nodes} whole nodes are too many: {FULL_NODES_MAX} at most, or {RUMOR_NODES_MAX} with --rumors-only"
        ))),
        None => Ok(sizes),
    }
}

fn size(experiments: &Experiments, nodes: usize, seed: u64, forgets_deletes: bool) -> Result<Size, CliError> {
    let rumors = measure_spread(&SpreadConfig {
        nodes,
        writes: experiments.writes,
        fanout: usize::from(experiments.fanout),
        loss_permille: experiments.loss,
        partition: experiments.partition,
        seed,
    });
    if experiments.rumors_only {
        return Ok(Size { nodes, rumors, whole: None });
    }
    let setting = ClusterConfig {
        nodes: u16::try_from(nodes).unwrap_or(u16::MAX),
        writes: experiments.writes,
        loss_permille: experiments.loss,
        partition: experiments.partition,
        min_duration: experiments.simulated,
        // As `mangrove serve` has it, unless it is told otherwise.
        core: CoreConfig {
            fanout: usize::from(experiments.fanout),
            gc_enabled: forgets_deletes,
            ..CoreConfig::default()
        },
        seed,
    };
    let progress = Progress::new(format!("{nodes} nodes"), STEPS);
    let whole = cluster::run(&setting, &mut |share| progress.set(steps(share)));
    drop(progress);
    let whole = whole.map_err(|violation| {
        CliError::Failed(format!(
            "{nodes} nodes: {violation}\n{}\nreplay with the same arguments and --seed {seed}",
            super::commit()
        ))
    })?;
    Ok(Size { nodes, rumors, whole: Some(whole) })
}

fn steps(share: f64) -> u64 {
    (share.clamp(0.0, 1.0) * STEPS as f64) as u64
}

fn table_of_1987(epidemics: u32, seed: u64) -> Vec<EpidemicStats> {
    let progress = Progress::new("the table of 1987", demers::TABLE_1987.len() as u64);
    let row = |row: &EpidemicStats| {
        let row = demers::measure_epidemics(row.k, 1, epidemics, seed);
        progress.add(1);
        row
    };
    let rows = demers::TABLE_1987.iter().map(row).collect();
    drop(progress);
    rows
}

fn detect(experiments: &Experiments, nodes: usize, seed: u64) -> DetectionReport {
    let time = Duration::from_secs(3_600) * experiments.node_hours / u32::try_from(nodes).unwrap_or(1);
    let liveness = CoreConfig::default().liveness;
    let setting = DetectionConfig {
        nodes,
        loss_permille: experiments.loss,
        duration: time,
        crashes: DEATHS,
        liveness,
        seed,
    };
    let progress = Progress::new(format!("failure detection, {nodes} nodes"), STEPS);
    let found = measure_detection(&setting, &mut |share| progress.set(steps(share)));
    drop(progress);
    found
}

// Arguments of an experiment, from words.

/// Steps of the number of nodes.
const NODE_STEPS: [usize; 10] = [3, 10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 50_000];
/// More is lost on no network that is worth the name.
const LOSS_MAX: f64 = 50.0;
/// A cluster runs no longer than this.
const TIME_MAX: Duration = Duration::from_secs(3_600);

/// How many nodes: up to a number, or a list.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Nodes {
    /// So many at most, gone up to in steps.
    UpTo(usize),
    /// These, as they are.
    These(Vec<usize>),
}

impl Nodes {
    /// Up to a single number in steps; a list as it is.
    fn sizes(&self) -> Vec<usize> {
        match self {
            Self::UpTo(most) => {
                let steps = NODE_STEPS.iter().copied().filter(|step| *step >= 10 && step < most);
                steps.chain([*most]).collect()
            }
            Self::These(list) => list.clone(),
        }
    }
}

fn nodes(text: &str) -> Result<Nodes, String> {
    let number = |text: &str| match text.trim().parse::<usize>() {
        Ok(0) => Err("a cluster has one node at least".to_owned()),
        Ok(number) => Ok(number),
        Err(_) => Err(format!("{text:?} is not a number of nodes, nor a list such as 10,100")),
    };
    if !text.contains(',') {
        return number(text).map(Nodes::UpTo);
    }
    // A list of one ends with a comma.
    let list = text.strip_suffix(',').unwrap_or(text);
    list.split(',').map(number).collect::<Result<_, _>>().map(Nodes::These)
}

/// In hundredths, as `30%` or `30`.
fn percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim();
    let percent: f64 = number.parse().map_err(|_| format!("{text:?} is not a share such as 1%"))?;
    if (0.0..=100.0).contains(&percent) {
        Ok(percent)
    } else {
        Err(format!("{text} is not between 0% and 100%"))
    }
}

/// In thousandths.
fn loss(text: &str) -> Result<u32, String> {
    let percent = percent(text)?;
    if percent > LOSS_MAX {
        return Err(format!("at most {LOSS_MAX}% may be lost: beyond that nothing is to be learned"));
    }
    let permille = percent * 10.0;
    if (permille - permille.round()).abs() > 1e-9 {
        return Err(format!("{text} is too fine: tenths of a percent are what is lost"));
    }
    Ok(permille.round() as u32)
}

fn partition(text: &str) -> Result<Partition, String> {
    let wrong = || format!("{text:?} is not a partition such as 30%:10s: how many are cut off, and how long");
    let (share, time) = text.split_once(':').ok_or_else(wrong)?;
    let share = percent(share)?;
    if !(1.0..=99.0).contains(&share) || share.fract() != 0.0 {
        return Err(format!("{share}% is not a whole number between 1% and 99%"));
    }
    let time = self::time(time)?;
    Ok(Partition { percent: share as u32, duration: time })
}

fn time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| format!("{text:?}: {error}"))?;
    if time > TIME_MAX {
        return Err(format!("{text} is too long: an hour at most"));
    }
    Ok(time)
}

// What was measured, as tables for people and as one JSON document for programs.

/// Wrong verdicts that a thousand hours of a member may have.
const WRONG_MAX: f64 = 1.0;
/// A death is known to all within this time.
const DETECTED_MAX: Duration = Duration::from_secs(5);

fn text(screen: Screen, found: &Found) -> String {
    let mut text = String::new();
    let loss = f64::from(found.loss) / 10.0;
    let _ = writeln!(text, "{} writes, {loss}% lost: rumors alone, without anti-entropy\n", found.writes);
    text += &rumors(screen, found);
    if found.sizes.iter().any(|size| size.whole.is_some()) {
        let _ = writeln!(text, "\nWhole nodes: rumors, anti-entropy, heartbeats, stores\n");
        text += &whole(screen, found);
    }
    if !found.demers.is_empty() {
        let _ = writeln!(
            text,
            "\nThe rumor beside Demers et al., 1987, table 1: 1,000 sites, push, feedback and counter k, one contact a \
             round.\nTheirs first; then this one, which also says who has been told, on average over {} \
             epidemics.\nThe paper's law for all such rumors: s = e^-m\n",
            found.epidemics
        );
        text += &beside_1987(screen, &found.demers);
    }
    if !found.detection.is_empty() {
        let _ = writeln!(text, "\nFailure detection alone, {loss}% lost; {DEATHS} deaths in each\n");
        text += &detection_table(screen, found);
    }
    text
}

fn rumors(screen: Screen, found: &Found) -> String {
    let header = [
        "nodes",
        "rounds",
        "mean",
        "last",
        "not reached",
        "rumors a node and write",
        "busiest node",
        "a central one",
    ];
    let row = |size: &Size| {
        let Size { nodes, rumors, .. } = size;
        [
            nodes.to_string(),
            rumors.rounds.to_string(),
            ms(rumors.mean_latency),
            ms(rumors.max_latency),
            share(rumors.residue),
            format!("{:.2}", rumors.traffic),
            rumors.max_messages_sent.to_string(),
            central(found, *nodes).to_string(),
        ]
    };
    screen.table(&header, found.sizes.iter().map(|size| cells(row(size))).collect())
}

/// Messages that one node sends which tells all others itself.
fn central(found: &Found, nodes: usize) -> u64 {
    nodes.saturating_sub(1) as u64 * u64::from(found.writes)
}

fn whole(screen: Screen, found: &Found) -> String {
    let header = [
        "nodes",
        "mean",
        "all, usually",
        "all, at worst",
        "rumors of the busiest",
        "datagrams/s",
        "frames/s",
        "bytes/s",
        "steps",
        "checks",
    ];
    let row = |size: &Size| {
        let whole = size.whole.as_ref()?;
        Some(cells([
            size.nodes.to_string(),
            ms(whole.mean_latency),
            ms(whole.mean_convergence),
            ms(whole.max_convergence),
            whole.max_rumors_sent.to_string(),
            format!("{:.1}", whole.datagram_rate),
            format!("{:.1}", whole.frame_rate),
            format!("{:.0}", whole.byte_rate),
            whole.stats.steps.to_string(),
            whole.stats.checks.to_string(),
        ]))
    };
    screen.table(&header, found.sizes.iter().filter_map(row).collect())
}

fn beside_1987(screen: Screen, rows: &[EpidemicStats]) -> String {
    let header = ["k", "residue s", "", "traffic m", "", "e^-m", "", "t_ave", "", "t_last", ""];
    let row = |(theirs, ours): (&EpidemicStats, &EpidemicStats)| {
        cells([
            theirs.k.to_string(),
            format!("{}", theirs.residue),
            format!("{:.4}", ours.residue),
            format!("{}", theirs.traffic),
            format!("{:.2}", ours.traffic),
            format!("{:.4}", (-theirs.traffic).exp()),
            format!("{:.4}", (-ours.traffic).exp()),
            format!("{:.1}", theirs.t_ave),
            format!("{:.1}", ours.t_ave),
            format!("{:.1}", theirs.t_last),
            format!("{:.1}", ours.t_last),
        ])
    };
    screen.table(&header, TABLE_1987.iter().zip(rows).map(row).collect())
}

fn detection_table(screen: Screen, found: &Found) -> String {
    let header = [
        "nodes",
        "node-hours",
        "suspected",
        "wrongly down",
        "per 1,000 hours",
        "first knows",
        "all know, mean",
        "at worst",
        "bytes/s",
    ];
    let row = |(nodes, found): &(usize, DetectionReport)| {
        cells([
            nodes.to_string(),
            format!("{:.0}", found.node_hours),
            found.suspicions.to_string(),
            found.false_positives.to_string(),
            format!("{:.2}", found.false_positives_per_thousand_hours()),
            ms(found.mean_first_detection),
            ms(found.mean_full_detection),
            if found.undetected > 0 {
                format!("{} not seen", found.undetected)
            } else {
                ms(found.max_full_detection)
            },
            format!("{:.0}", found.byte_rate),
        ])
    };
    let mut text = screen.table(&header, found.detection.iter().map(row).collect());
    let kept = found.detection.iter().all(|(_, found)| {
        found.false_positives_per_thousand_hours() <= WRONG_MAX
            && found.undetected == 0
            && found.max_full_detection <= DETECTED_MAX
    });
    let verdict = if kept { "reached" } else { "missed" };
    let _ = writeln!(
        text,
        "\nwanted: at most {WRONG_MAX} wrongly down in 1,000 node-hours, a death known to all within {} s: {verdict}",
        DETECTED_MAX.as_secs()
    );
    text
}

fn cells<const N: usize>(texts: [String; N]) -> Vec<TableCell> {
    texts.into_iter().map(TableCell::plain).collect()
}

fn ms(time: Duration) -> String {
    let ms = time.as_secs_f64() * 1_000.0;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}

fn share(share: f64) -> String {
    if share <= 0.0 { "none".to_owned() } else { format!("{:.3}%", share * 100.0) }
}

fn millis(time: Duration) -> Value {
    json!(time.as_micros() as f64 / 1_000.0)
}

fn document(found: &Found) -> Value {
    let size = |size: &Size| {
        let rumors = &size.rumors;
        let whole = size.whole.as_ref().map(|whole| {
            json!({
                "mean_ms": millis(whole.mean_latency), "all_mean_ms": millis(whole.mean_convergence),
                "all_max_ms": millis(whole.max_convergence), "busiest_rumors": whole.max_rumors_sent,
                "datagrams_per_node_second": whole.datagram_rate, "frames_per_node_second": whole.frame_rate,
                "bytes_per_node_second": whole.byte_rate, "simulated_ms": millis(whole.simulated_time),
                "steps": whole.stats.steps, "frames": whole.stats.frames, "checks": whole.stats.checks,
            })
        });
        json!({
            "nodes": size.nodes, "whole": whole, "central_messages": central(found, size.nodes),
            "rumors": {
                "rounds": rumors.rounds, "mean_ms": millis(rumors.mean_latency), "last_ms": millis(rumors.max_latency),
                "residue": rumors.residue, "traffic": rumors.traffic, "busiest_messages": rumors.max_messages_sent,
                "told_max": rumors.informed_max,
            },
        })
    };
    let row = |row: &EpidemicStats| {
        json!({
            "k": row.k, "residue": row.residue, "traffic": row.traffic, "t_ave": row.t_ave, "t_last": row.t_last,
        })
    };
    let one = |(nodes, found): &(usize, DetectionReport)| {
        json!({
            "nodes": nodes, "node_hours": found.node_hours, "wrongly_down": found.false_positives,
            "wrong_verdicts": found.false_verdicts, "suspicions": found.suspicions,
            "wrongly_down_per_1000_node_hours": found.false_positives_per_thousand_hours(),
            "first_ms": millis(found.mean_first_detection), "all_mean_ms": millis(found.mean_full_detection),
            "all_max_ms": millis(found.max_full_detection), "deaths": DEATHS, "missed": found.undetected,
            "datagrams_per_node_second": found.datagram_rate, "bytes_per_node_second": found.byte_rate,
        })
    };
    json!({
        "writes": found.writes, "loss_percent": f64::from(found.loss) / 10.0,
        "sizes": found.sizes.iter().map(size).collect::<Vec<_>>(),
        "table_1987": {
            "theirs": TABLE_1987.iter().map(row).collect::<Vec<_>>(),
            "ours": found.demers.iter().map(row).collect::<Vec<_>>(),
        },
        "failure_detection": found.detection.iter().map(one).collect::<Vec<_>>(),
    })
}

// The chart: three panels, each with its own logarithmic axes.

const WIDTH: f64 = 1_380.0;
const HEIGHT: f64 = 460.0;
const PANEL: f64 = 450.0;
const LEFT: f64 = 76.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 96.0;
const BOTTOM: f64 = 62.0;

/// Colours for light and for dark surroundings; a program that does not know of the two shows the light ones.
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

/// What one line shows, in which colour, at which points.
struct Line {
    class: &'static str,
    name: &'static str,
    points: Vec<(f64, f64)>,
}

struct Panel {
    title: &'static str,
    across: &'static str,
    /// Whether the x axis is logarithmic; whole numbers otherwise.
    log: bool,
    unit: &'static str,
    lines: Vec<Line>,
}

/// Draws everything that was measured.
fn svg(found: &Found) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" width=\"{WIDTH}\" \
         height=\"{HEIGHT}\" role=\"img\" aria-label=\"How a write spreads over many nodes\">\n<style>{STYLE}</style>\n\
         <rect class=\"paper\" width=\"{WIDTH}\" height=\"{HEIGHT}\" rx=\"10\"/>\n"
    );
    for (place, panel) in panels(found).iter().enumerate() {
        draw(&mut svg, panel, PANEL * place as f64 + 10.0);
    }
    svg.push_str("</svg>\n");
    svg
}

fn panels(found: &Found) -> [Panel; 3] {
    let of = |value: &dyn Fn(&Size) -> Option<f64>| -> Vec<(f64, f64)> {
        let point = |size: &Size| Some((size.nodes as f64, value(size)?)).filter(|(_, y)| *y > 0.0);
        found.sizes.iter().filter_map(point).collect()
    };
    let ms = |time: std::time::Duration| time.as_secs_f64() * 1_000.0;
    let residue = |rows: &[sim::experiments::demers::EpidemicStats]| -> Vec<(f64, f64)> {
        rows.iter().filter(|row| row.residue > 0.0).map(|row| (f64::from(row.k), row.residue)).collect()
    };
    [
        Panel {
            title: "Until all have a write",
            across: "nodes",
            log: true,
            unit: " ms",
            lines: vec![
                Line {
                    class: "ours",
                    name: "whole nodes, slowest write",
                    points: of(&|size| size.whole.as_ref().map(|whole| ms(whole.max_convergence))),
                },
                Line {
                    class: "rumor",
                    name: "rumors alone, last one reached",
                    points: of(&|size| Some(ms(size.rumors.max_latency))),
                },
                Line {
                    class: "other",
                    name: "rumors alone, on average",
                    points: of(&|size| Some(ms(size.rumors.mean_latency))),
                },
            ],
        },
        Panel {
            title: "Messages of the busiest node",
            across: "nodes",
            log: true,
            unit: "",
            lines: vec![
                Line {
                    class: "other",
                    name: "a central broadcaster",
                    points: of(&|size| Some(central(found, size.nodes) as f64)),
                },
                Line {
                    class: "rumor",
                    name: "rumors and answers",
                    points: of(&|size| Some(size.rumors.max_messages_sent as f64)),
                },
            ],
        },
        Panel {
            title: "Not reached by the rumor, 1,000 sites",
            across: "counter k",
            log: false,
            unit: "",
            lines: vec![
                Line { class: "other", name: "Demers et al., 1987, table 1", points: residue(&TABLE_1987) },
                Line {
                    class: "rumor",
                    name: "this rumor, which says who was told",
                    points: residue(&found.demers),
                },
            ],
        },
    ]
}

/// From numbers to places in a panel.
struct Scale {
    at: f64,
    log: bool,
    from: (f64, f64),
    to: (f64, f64),
}

impl Scale {
    fn around(panel: &Panel, at: f64) -> Self {
        let all = || panel.lines.iter().flat_map(|line| line.points.iter().copied());
        let across = |x: f64| if panel.log { x.log10() } else { x };
        let least = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::INFINITY, f64::min);
        let most = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::NEG_INFINITY, f64::max);
        let mut from =
            (least(&mut all().map(|p| across(p.0))).floor(), least(&mut all().map(|p| p.1.log10())).floor());
        let mut to =
            (most(&mut all().map(|p| across(p.0))).ceil(), most(&mut all().map(|p| p.1.log10())).ceil());
        if !from.0.is_finite() || !to.0.is_finite() {
            (from, to) = ((0.0, 0.0), (1.0, 1.0));
        }
        (to.0, to.1) = (to.0.max(from.0 + 1.0), to.1.max(from.1 + 1.0));
        Self { at, log: panel.log, from, to }
    }

    fn x(&self, x: f64) -> f64 {
        let x = if self.log { x.log10() } else { x };
        self.at + LEFT + (x - self.from.0) / (self.to.0 - self.from.0) * (PANEL - LEFT - RIGHT)
    }

    fn y(&self, y: f64) -> f64 {
        HEIGHT - BOTTOM - (y.log10() - self.from.1) / (self.to.1 - self.from.1) * (HEIGHT - TOP - BOTTOM)
    }
}

fn draw(svg: &mut String, panel: &Panel, at: f64) {
    let scale = Scale::around(panel, at);
    let (left, right, bottom) = (at + LEFT, at + PANEL - RIGHT, HEIGHT - BOTTOM);
    let _ = writeln!(svg, "<text x=\"{left}\" y=\"32\" class=\"ink title\">{}</text>", panel.title);
    for power in (scale.from.1 as i32)..=(scale.to.1 as i32) {
        let y = scale.y(10f64.powi(power));
        let _ = writeln!(
            svg,
            "<line class=\"grid\" x1=\"{left}\" y1=\"{y:.1}\" x2=\"{right}\" y2=\"{y:.1}\"/><text x=\"{:.1}\" \
             y=\"{:.1}\" class=\"soft\" text-anchor=\"end\">{}{}</text>",
            left - 8.0,
            y + 5.0,
            number(10f64.powi(power)),
            panel.unit
        );
    }
    for step in (scale.from.0 as i32)..=(scale.to.0 as i32) {
        let value = if panel.log { 10f64.powi(step) } else { f64::from(step) };
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" class=\"soft\" text-anchor=\"middle\">{}</text>",
            scale.x(value),
            bottom + 20.0,
            number(value)
        );
    }
    let _ = writeln!(
        svg,
        "<text x=\"{:.1}\" y=\"{:.1}\" class=\"ink\" text-anchor=\"middle\">{}</text>",
        (left + right) / 2.0,
        bottom + 42.0,
        panel.across
    );
    for (place, line) in panel.lines.iter().enumerate() {
        let (class, name) = (line.class, line.name);
        let y = 54.0 + place as f64 * 18.0;
        if line.points.is_empty() {
            continue;
        }
        let places: Vec<String> =
            line.points.iter().map(|(x, y)| format!("{:.1},{:.1}", scale.x(*x), scale.y(*y))).collect();
        let _ = writeln!(svg, "<polyline class=\"line {class}\" points=\"{}\"/>", places.join(" "));
        for (x, y) in &line.points {
            let (x, y) = (scale.x(*x), scale.y(*y));
            let _ = writeln!(svg, "<circle class=\"{class}-ink\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"/>");
        }
        let _ = writeln!(svg, "<text x=\"{left}\" y=\"{y}\" class=\"{class}-ink\">{name}</text>");
    }
}

fn number(value: f64) -> String {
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
    fn one_number_of_nodes_is_gone_up_to_and_a_list_is_taken_as_it_is() {
        assert_eq!(nodes("1000").unwrap().sizes(), [10, 30, 100, 300, 1_000]);
        assert_eq!(nodes("42").unwrap().sizes(), [10, 30, 42]);
        assert_eq!(nodes("4").unwrap().sizes(), [4]);
        assert_eq!(nodes("5,2").unwrap().sizes(), [5, 2]);
        assert_eq!(nodes("1000,").unwrap().sizes(), [1_000]);
        for wrong in ["0", "", ",", "5,,", "5,0", "-1", "many", "1.5"] {
            assert!(nodes(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn loss_is_a_share_of_at_most_a_half() {
        assert_eq!((loss("1%"), loss("0.5"), loss("0%")), (Ok(10), Ok(5), Ok(0)));
        for wrong in ["101%", "-1%", "60%", "0.01%", "NaN", "x", ""] {
            assert!(loss(wrong).is_err(), "{wrong}");
        }
        assert!(loss("150%").unwrap_err().contains("between 0% and 100%"));
    }

    #[test]
    fn a_partition_is_a_share_and_a_time() {
        assert_eq!(partition("30%:10s"), Ok(Partition { percent: 30, duration: Duration::from_secs(10) }));
        for wrong in ["30%", "0%:1s", "100%:1s", "200%:1s", "30%:", "30%:2h", "1.5%:1s", ":"] {
            assert!(partition(wrong).is_err(), "{wrong}");
        }
    }
}
