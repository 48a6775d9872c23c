//! Formats the results of the experiments as tables or JSON.
//!
//! The rumor experiment simulates only rumors (the gossip of new writes). The *full node* experiment adds
//! anti-entropy, heartbeats and stores. The *residue* is the fraction of nodes that a rumor never reached.

use std::fmt::Write;
use std::time::Duration;

use serde_json::{Value, json};
use sim::experiments::demers::{EpidemicStats, TABLE_1987};
use sim::experiments::detection::DetectionReport;

use super::{CRASHES_PER_RUN, ClusterSizeResult, ExperimentResults};
use crate::output::{Screen, TableCell};

/// The highest acceptable number of false positives (live members declared down) per 1,000 node-hours.
const FALSE_POSITIVE_RATE_TARGET: f64 = 1.0;
/// The longest acceptable time until all members detect a crash.
const DETECTION_TIME_TARGET: Duration = Duration::from_secs(5);

pub(super) fn format_report(screen: Screen, results: &ExperimentResults) -> String {
    let mut text = String::new();
    let loss_percent = f64::from(results.loss_permille) / 10.0;
    let _ = writeln!(
        text,
        "{} writes, {loss_percent}% loss: rumors only, without anti-entropy\n",
        results.writes
    );
    text += &rumor_table(screen, results);
    if results.size_results.iter().any(|size_result| size_result.full_node_report.is_some()) {
        let _ = writeln!(text, "\nFull nodes: rumors, anti-entropy, heartbeats, stores\n");
        text += &full_nodes_table(screen, results);
        for ClusterSizeResult { nodes, full_node_report, .. } in &results.size_results {
            if let Some(bytes @ 1..) = full_node_report.map(|report| report.stats.bytes_between_zones) {
                let _ = writeln!(text, "{nodes} nodes sent {bytes} bytes between zones");
            }
        }
    }
    if !results.demers_rows.is_empty() {
        let _ = writeln!(
            text,
            "\nComparison with Demers et al., 1987, table 1: 1,000 nodes push a rumor to one peer per round, \
             and stop\nafter k peers already had it. Each pair of columns shows the paper's value, then the \
             mean of {} Mangrove\nruns. Mangrove's rumors also list the nodes that already have them. The \
             paper predicts s = e^-m for all\nsuch protocols.\n",
            results.epidemics_per_row
        );
        text += &demers_table(screen, &results.demers_rows);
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
        "mean delay",
        "max delay",
        "not reached",
        "rumors per node per write",
        "messages: busiest node",
        "central broadcaster",
    ];
    let to_row = |size_result: &ClusterSizeResult| {
        let ClusterSizeResult { nodes, rumor_report, .. } = size_result;
        [
            nodes.to_string(),
            rumor_report.rounds.to_string(),
            format_millis(rumor_report.mean_latency),
            format_millis(rumor_report.max_latency),
            format_percent(rumor_report.residue),
            format!("{:.2}", rumor_report.traffic),
            rumor_report.max_messages_sent.to_string(),
            central_broadcast_messages(results, *nodes).to_string(),
        ]
    };
    screen.table(
        &header,
        results.size_results.iter().map(|size_result| plain_cells(to_row(size_result))).collect(),
    )
}

/// Returns the number of messages that a central broadcaster would send to deliver every write to all other
/// nodes.
pub(super) fn central_broadcast_messages(results: &ExperimentResults, nodes: usize) -> u64 {
    nodes.saturating_sub(1) as u64 * u64::from(results.writes)
}

fn full_nodes_table(screen: Screen, results: &ExperimentResults) -> String {
    let header = [
        "nodes",
        "mean delay",
        "mean convergence",
        "max convergence",
        "max rumors sent",
        "datagrams/s",
        "frames/s",
        "bytes/s",
        "steps",
        "checks",
    ];
    let to_row = |size_result: &ClusterSizeResult| {
        let full_node_report = size_result.full_node_report.as_ref()?;
        Some(plain_cells([
            size_result.nodes.to_string(),
            format_millis(full_node_report.mean_latency),
            format_millis(full_node_report.mean_convergence),
            format_millis(full_node_report.max_convergence),
            full_node_report.max_rumors_sent.to_string(),
            format!("{:.1}", full_node_report.datagram_rate),
            format!("{:.1}", full_node_report.frame_rate),
            format!("{:.0}", full_node_report.byte_rate),
            full_node_report.stats.steps.to_string(),
            full_node_report.stats.checks.to_string(),
        ]))
    };
    screen.table(&header, results.size_results.iter().filter_map(to_row).collect())
}

/// Compares the measured results with table 1 of Demers et al. (1987), using the paper's notation:
///
/// - `k`: a node stops spreading a rumor after contacting this many nodes that already have it.
/// - Residue `s`: the fraction of nodes that the rumor never reached.
/// - Traffic `m`: the number of rumors sent per node.
/// - `t_ave` and `t_last`: the mean and the maximum number of rounds until the rumor reaches a node.
fn demers_table(screen: Screen, measured_rows: &[EpidemicStats]) -> String {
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
    screen.table(&header, TABLE_1987.iter().zip(measured_rows).map(to_row).collect())
}

/// Formats the failure detection results. "First detection" and "detected by all" are mean times after a
/// crash, and "worst case" is the longest time until all nodes detected a crash.
fn detection_table(screen: Screen, results: &ExperimentResults) -> String {
    let header = [
        "nodes",
        "node-hours",
        "suspicions",
        "false positives",
        "per 1,000 hours",
        "first detection",
        "detected by all",
        "worst case",
        "bytes/s",
    ];
    let to_row = |(nodes, report): &(usize, DetectionReport)| {
        plain_cells([
            nodes.to_string(),
            format!("{:.0}", report.node_hours),
            report.suspicions.to_string(),
            report.false_positive_periods.to_string(),
            format!("{:.2}", report.false_positives_per_thousand_hours()),
            format_millis(report.mean_first_detection),
            format_millis(report.mean_full_detection),
            if report.undetected_crashes > 0 {
                format!("{} undetected", report.undetected_crashes)
            } else {
                format_millis(report.max_full_detection)
            },
            format!("{:.0}", report.byte_rate),
        ])
    };
    let mut text = screen.table(&header, results.detection.iter().map(to_row).collect());
    let targets_met = results.detection.iter().all(|(_, report)| {
        report.false_positives_per_thousand_hours() <= FALSE_POSITIVE_RATE_TARGET
            && report.undetected_crashes == 0
            && report.max_full_detection <= DETECTION_TIME_TARGET
    });
    let verdict = if targets_met { "met" } else { "missed" };
    let _ = writeln!(
        text,
        "\ntarget: at most {FALSE_POSITIVE_RATE_TARGET} false positive per 1,000 node-hours, and all nodes detect a crash within {} s: {verdict}",
        DETECTION_TIME_TARGET.as_secs()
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

/// Builds the `--json` output. Its keys are a stable interface, so some differ from the Rust field names.
/// For example, `whole` is the full node experiment, and `told_max` is the longest list of informed nodes
/// that a rumor carried.
pub(super) fn to_json(results: &ExperimentResults) -> Value {
    let size_json = |size_result: &ClusterSizeResult| {
        let rumor_report = &size_result.rumor_report;
        let full_node_report = size_result.full_node_report.as_ref().map(|full_node_report| {
            json!({
                "mean_ms": millis_json(full_node_report.mean_latency), "all_mean_ms": millis_json(full_node_report.mean_convergence),
                "all_max_ms": millis_json(full_node_report.max_convergence), "busiest_rumors": full_node_report.max_rumors_sent,
                "datagrams_per_node_second": full_node_report.datagram_rate, "frames_per_node_second": full_node_report.frame_rate,
                "bytes_per_node_second": full_node_report.byte_rate, "simulated_ms": millis_json(full_node_report.simulated_time),
                "steps": full_node_report.stats.steps, "frames": full_node_report.stats.frames, "checks": full_node_report.stats.checks,
                "bytes_between_zones": full_node_report.stats.bytes_between_zones,
            })
        });
        json!({
            "nodes": size_result.nodes, "whole": full_node_report, "central_messages": central_broadcast_messages(results, size_result.nodes),
            "rumors": {
                "rounds": rumor_report.rounds, "mean_ms": millis_json(rumor_report.mean_latency), "last_ms": millis_json(rumor_report.max_latency),
                "residue": rumor_report.residue, "traffic": rumor_report.traffic, "busiest_messages": rumor_report.max_messages_sent,
                "told_max": rumor_report.max_informed_list_len,
            },
        })
    };
    let epidemic_json = |row: &EpidemicStats| {
        json!({
            "k": row.k, "residue": row.residue, "traffic": row.traffic, "t_ave": row.t_ave, "t_last": row.t_last,
        })
    };
    // `wrongly_down` counts the periods in which any member considered a live member down. `wrong_verdicts`
    // counts each mistaken observer separately. `deaths` counts crashes, and `missed` the undetected ones.
    let detection_json = |(nodes, report): &(usize, DetectionReport)| {
        json!({
            "nodes": nodes, "node_hours": report.node_hours, "wrongly_down": report.false_positive_periods,
            "wrong_verdicts": report.false_down_verdicts, "suspicions": report.suspicions,
            "wrongly_down_per_1000_node_hours": report.false_positives_per_thousand_hours(),
            "first_ms": millis_json(report.mean_first_detection), "all_mean_ms": millis_json(report.mean_full_detection),
            "all_max_ms": millis_json(report.max_full_detection), "deaths": CRASHES_PER_RUN, "missed": report.undetected_crashes,
            "datagrams_per_node_second": report.datagram_rate, "bytes_per_node_second": report.byte_rate,
        })
    };
    json!({
        "writes": results.writes, "loss_percent": f64::from(results.loss_permille) / 10.0,
        "sizes": results.size_results.iter().map(size_json).collect::<Vec<_>>(),
        "table_1987": {
            "theirs": TABLE_1987.iter().map(epidemic_json).collect::<Vec<_>>(),
            "ours": results.demers_rows.iter().map(epidemic_json).collect::<Vec<_>>(),
        },
        "failure_detection": results.detection.iter().map(detection_json).collect::<Vec<_>>(),
    })
}
