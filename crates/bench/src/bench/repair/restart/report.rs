//! Prints the results of `mangrove bench repair --restart` as a table, JSON or CSV.

use serde::ser::{Serialize, Serializer};
use serde_json::Value;

use super::watch::Restart;
use crate::bench::foreground::ForegroundStats;
use crate::bench::repair::args::{RepairArgs, StopKind};
use crate::bench::repair::report::{LEGEND_WIDTH, format_csv_columns, format_duration};
use crate::bench::repair::results::{BenchCase, SampleSummary, json_number, metric_columns, to_millis};
use crate::error::CliError;
use crate::output::{self, Colour, Screen, TableCell};

/// The measurements from one run of a case.
#[derive(Debug)]
pub(super) struct RestartSample {
    pub(super) restart: Restart,
    pub(super) foreground: ForegroundStats,
}

/// A case and all of its runs.
#[derive(Debug)]
pub(super) struct RestartResult {
    pub(super) case: BenchCase,
    pub(super) stop_kind: StopKind,
    pub(super) samples: Vec<RestartSample>,
}

/// Reads one metric from a sample, or returns `None` if it was not measured.
type ReadMetric = fn(&RestartSample) -> Option<f64>;

/// The times in milliseconds, each with its name in JSON and CSV and its title in the table.
const TIMES: [(&str, &str, ReadMetric); 9] = [
    ("current_ms", "current", |sample| Some(to_millis(sample.restart.current))),
    ("ready_ms", "ready", |sample| Some(to_millis(sample.restart.ready))),
    ("open_ms", "open", |sample| Some(to_millis(sample.restart.phases.open))),
    ("connect_ms", "connect", |sample| Some(to_millis(sample.restart.phases.connect))),
    ("hints_ms", "hints", |sample| Some(to_millis(sample.restart.phases.hints))),
    ("search_ms", "search", |sample| Some(to_millis(sample.restart.phases.search))),
    ("proof_ms", "proof", |sample| Some(to_millis(sample.restart.phases.proof))),
    ("cpu_restarted_ms", "own CPU", |sample| Some(to_millis(sample.restart.own_cpu))),
    ("cpu_peers_ms", "peer CPU", |sample| Some(to_millis(sample.restart.peers_cpu))),
];

const COUNTS: [(&str, ReadMetric); 2] = [
    ("received", |sample| Some(sample.restart.received as f64)),
    ("hinted", |sample| Some(sample.restart.hinted as f64)),
];

/// The metrics that `--rate` adds.
const FOREGROUND_METRICS: [(&str, ReadMetric); 3] = [
    ("client_requests", |sample| Some(sample.foreground.requests as f64)),
    ("client_failures", |sample| Some(sample.foreground.failures as f64)),
    ("client_p99_ms", client_p99_ms),
];

fn client_p99_ms(sample: &RestartSample) -> Option<f64> {
    sample.foreground.p99.map(to_millis)
}

const LEGEND: &str = "\
differ: the number of keys that were written while the node was down
current: from the start of the process until the node had all of those writes
ready: from the start of the process until /readyz succeeded; the following phases add up to this
open: starting the process and opening the store
connect: from then until the first repair started
hints: receiving the writes that a peer had kept for the node, unless they were only a few
search: searching for differences and exchanging them
proof: from the last repair, or from the opening if none was needed, until the node was current and ready
own CPU, peer CPU: the CPU time of the restarted node, and the total of the others";

impl RestartResult {
    fn summary(&self, read: ReadMetric) -> Option<SampleSummary> {
        SampleSummary::from_values(self.samples.iter().filter_map(read).collect())
    }

    fn format_median_time(&self, read: ReadMetric) -> String {
        self.summary(read).map_or("-".to_owned(), |summary| format_duration(summary.median))
    }

    /// Returns the case's parameters, then each metric's median, minimum and maximum.
    fn columns(&self) -> Vec<(String, Value)> {
        let case = &self.case;
        let parameters: [(&str, Value); 10] = [
            ("keys", case.key_count.into()),
            ("differ", case.differing_count.into()),
            ("shape", case.divergence_pattern.into()),
            ("restart", self.stop_kind.as_str().into()),
            ("method", case.requested_method.into()),
            ("nodes", case.node_count.into()),
            ("rtt_ms", json_number(to_millis(case.rtt.unwrap_or_default()))),
            ("key_size", case.key_bytes.into()),
            ("value_size", case.value_bytes.into()),
            ("repeat", self.samples.len().into()),
        ];
        let mut columns = Vec::from(parameters.map(|(name, value)| (name.to_owned(), value)));
        let mut metrics = Vec::from(TIMES.map(|(name, _, read)| (name, read)));
        metrics.extend(COUNTS);
        if case.request_rate > 0 {
            columns.push(("rate".to_owned(), case.request_rate.into()));
            metrics.extend(FOREGROUND_METRICS);
        }
        for (name, read) in metrics {
            columns.extend(metric_columns(name, self.summary(read)));
        }
        columns
    }

    fn table_cells(&self) -> Vec<TableCell> {
        let case = &self.case;
        let mut cells = vec![
            TableCell::coloured(Colour::Bold, case.differing_count.to_string()),
            TableCell::plain(case.divergence_pattern),
            TableCell::plain(case.requested_method),
            TableCell::plain(format!("{} ms", to_millis(case.rtt.unwrap_or_default()))),
        ];
        cells.extend(TIMES.map(|(_, _, read)| TableCell::plain(self.format_median_time(read))));
        if case.request_rate > 0 {
            let failures: u64 = self.samples.iter().map(|sample| sample.foreground.failures).sum();
            cells
                .extend([self.format_median_time(client_p99_ms), failures.to_string()].map(TableCell::plain));
        }
        cells
    }
}

impl Serialize for RestartResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.columns())
    }
}

/// Prints a completed case as JSON or CSV. Otherwise prints a progress line, because the table comes at the end.
pub(super) fn print_row(arguments: &RepairArgs, row: &RestartResult, is_first: bool) -> Result<(), CliError> {
    if arguments.json {
        output::print(output::json_line(row)?)?;
    } else if arguments.csv {
        output::print(format_csv_columns(&row.columns(), is_first))?;
    } else {
        let BenchCase { differing_count, key_count, divergence_pattern, .. } = row.case;
        let time = row.format_median_time(|sample| Some(to_millis(sample.restart.current)));
        output::print_stderr(&format!(
            "{differing_count} of {key_count} keys missed ({divergence_pattern}): {time}"
        ));
    }
    Ok(())
}

/// Formats all rows as a table with a title and a legend.
pub(super) fn format_table(screen: Screen, rows: &[RestartResult]) -> String {
    let Some(RestartResult { case, stop_kind, samples }) = rows.first() else { return String::new() };
    let stop = match stop_kind {
        StopKind::Clean => "a clean stop",
        StopKind::Kill => "a kill",
    };
    let runs = match samples.len() {
        1 => "one run".to_owned(),
        count => format!("medians of {count} runs"),
    };
    let title = format!(
        "{} nodes, {} keys of {} bytes with values of {} bytes; a restart after {stop}; {runs}\n",
        case.node_count, case.key_count, case.key_bytes, case.value_bytes
    );
    let mut header = vec!["differ", "shape", "method", "rtt"];
    header.extend(TIMES.map(|(_, title, _)| title));
    let mut legend = LEGEND.to_owned();
    if case.request_rate > 0 {
        header.extend(["p99", "failed"]);
        legend += &format!(
            "\np99: the clients' latency on the other nodes, at {} requests per second\n\
             failed: the clients' failed requests in all runs",
            case.request_rate
        );
    }
    let table = screen.table(&header, rows.iter().map(RestartResult::table_cells).collect());
    format!("{title}{table}{}\n", screen.wrap(&legend, LEGEND_WIDTH))
}
