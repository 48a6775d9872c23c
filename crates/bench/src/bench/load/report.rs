//! The text and JSON reports of `mangrove bench load`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::bench::measure::{Measurement, OperationStats, per_second};
use crate::bench::stats::round_to_hundredths;
use crate::output::{Colour, Screen, TableCell, format_bytes};

/// The report of one measurement. The serialized field names are part of the `--json` output.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct MeasurementReport {
    /// The name of the measurement.
    #[serde(rename = "phase")]
    name: String,
    pub(super) clients: usize,
    pub(super) threads: usize,
    pub(super) mix: String,
    /// The target rate in requests per second, or `None` for full speed.
    #[serde(rename = "rate")]
    pub(super) target_rate: Option<u64>,
    pub(super) keys: u64,
    pub(super) key_size: usize,
    pub(super) value_size: usize,
    pub(super) seconds: f64,
    #[serde(rename = "requests")]
    successful_requests: u64,
    #[serde(rename = "per_second")]
    requests_per_second: f64,
    /// The number of requests that failed or were rejected.
    failed: u64,
    /// The number of scheduled requests that were never sent, because the clients fell behind the target
    /// rate. Always 0 at full speed.
    unsent: u64,
    operations: BTreeMap<&'static str, OperationReport>,
    /// The statistics of the concurrent repair, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    repair: Option<RepairStats>,
}

/// The report for one operation type. At a fixed rate, latencies are measured from each request's scheduled
/// time.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct OperationReport {
    #[serde(rename = "requests")]
    successful_requests: u64,
    #[serde(rename = "per_second")]
    requests_per_second: f64,
    mean_us: f64,
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
    errors: BTreeMap<String, u64>,
}

/// The statistics of a repair that ran concurrently with the load.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct RepairStats {
    /// Whether the governor, which throttles repair, was `on` or `off`.
    pub(super) governor: &'static str,
    /// The number of entries transferred during the measurement.
    pub(super) entries: u64,
    pub(super) entries_per_second: f64,
    pub(super) bytes_per_second: f64,
    /// The repair's transfer rate, divided by its rate without client load.
    #[serde(rename = "of_unhindered")]
    pub(super) fraction_of_baseline_rate: f64,
    #[serde(rename = "ended")]
    pub(super) finished_during_load: bool,
}

impl OperationReport {
    fn new(stats: &OperationStats, elapsed: Duration) -> Self {
        let latencies = &stats.latencies;
        let latency_at =
            |quantile: f64| if latencies.is_empty() { 0 } else { latencies.value_at_quantile(quantile) };
        Self {
            successful_requests: latencies.len(),
            requests_per_second: round_to_hundredths(per_second(latencies.len(), elapsed)),
            mean_us: round_to_hundredths(if latencies.is_empty() { 0.0 } else { latencies.mean() }),
            p50_us: latency_at(0.5),
            p90_us: latency_at(0.9),
            p99_us: latency_at(0.99),
            p999_us: latency_at(0.999),
            max_us: latency_at(1.0),
            errors: stats.errors.clone(),
        }
    }

    fn table_cells(&self, name: &str) -> Vec<TableCell> {
        let failed: u64 = self.errors.values().sum();
        let colour = if failed == 0 { Colour::Dim } else { Colour::Red };
        let errors = if failed == 0 {
            "-".to_owned()
        } else {
            let parts: Vec<String> =
                self.errors.iter().map(|(error, count)| format!("{error}: {count}")).collect();
            parts.join(", ")
        };
        let percentiles = [self.p50_us, self.p90_us, self.p99_us, self.p999_us, self.max_us];
        let mut table_cells =
            vec![TableCell::plain(name), TableCell::plain(self.successful_requests.to_string())];
        table_cells.push(TableCell::coloured(Colour::Bold, format!("{:.0}", self.requests_per_second)));
        table_cells.extend(percentiles.into_iter().map(|micros| TableCell::plain(format_millis(micros))));
        table_cells.push(TableCell::coloured(colour, errors));
        table_cells
    }
}

impl MeasurementReport {
    pub(super) fn new(name: &str, measurement: &Measurement) -> Self {
        let (spec, stats) = (&measurement.spec, &measurement.stats);
        let operation_reports = stats.operations().map(|(operation, operation_stats)| {
            (operation.as_str(), OperationReport::new(operation_stats, measurement.elapsed))
        });
        Self {
            name: name.to_owned(),
            clients: spec.clients,
            threads: spec.threads,
            mix: spec.mix.to_string(),
            target_rate: spec.rate,
            keys: spec.key_count,
            key_size: spec.dataset.key_bytes,
            value_size: spec.dataset.value_bytes,
            seconds: round_to_hundredths(measurement.elapsed.as_secs_f64()),
            successful_requests: stats.success_count(),
            requests_per_second: round_to_hundredths(measurement.requests_per_second()),
            failed: stats.error_count(),
            unsent: stats.unsent,
            operations: operation_reports.collect(),
            repair: None,
        }
    }

    pub(super) fn with_repair(mut self, repair: RepairStats) -> Self {
        self.repair = Some(repair);
        self
    }

    pub(super) fn to_text(&self, screen: Screen) -> String {
        let rate_label = match self.target_rate {
            Some(rate) => format!("target of {rate} requests per second"),
            None => "at full speed".to_owned(),
        };
        let mut text = format!(
            "{}: {} clients, {rate_label}, {:.1} s, {} keys of {} bytes, values of {} bytes: \
             {} requests per second\n",
            screen.paint(Colour::Bold, &self.name),
            self.clients,
            self.seconds,
            self.keys,
            self.key_size,
            self.value_size,
            screen.paint(Colour::Bold, &format!("{:.0}", self.requests_per_second)),
        );
        let rows = self.operations.iter().map(|(name, row)| row.table_cells(name)).collect();
        // The first column holds the operation. Its title, "ms", is the unit of the latency columns.
        let header = ["ms", "requests", "per second", "p50", "p90", "p99", "p99.9", "max", "errors"];
        text.push_str(&screen.table(&header, rows));
        // Warn only if over 1% were unsent. Even with fast nodes, a few requests are scheduled too close to
        // the end of the measurement to be sent.
        if self.unsent > self.successful_requests / 100 {
            let warning =
                format!("{} requests were due but never sent: the nodes were too slow\n", self.unsent);
            text.push_str(&screen.paint(Colour::Red, &warning));
        }
        if let Some(repair) = &self.repair {
            text.push_str(&repair.to_text());
        }
        text.push('\n');
        text
    }
}

impl RepairStats {
    pub(super) fn to_text(&self) -> String {
        format!(
            "concurrent repair, governor {}: {:.0} entries per second, {}/s, {:.0}% of its rate without load{}\n",
            self.governor,
            self.entries_per_second,
            format_bytes(self.bytes_per_second as u64),
            self.fraction_of_baseline_rate * 100.0,
            if self.finished_during_load { "; it finished before the load did" } else { "" }
        )
    }
}

fn format_millis(micros: u64) -> String {
    format!("{:.2}", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::connection::RequestError;
    use crate::bench::load::test_support::parse_args;
    use crate::bench::measure::{LoadSpec, Operation, RequestOutcome, RequestStats};
    use crate::output;

    fn sample_measurement() -> Measurement {
        let mut stats = RequestStats::default();
        for millis in 1..=100 {
            stats.record(Operation::Put, RequestOutcome::Succeeded, Duration::from_millis(millis));
            stats.record(Operation::Get, RequestOutcome::Succeeded, Duration::from_micros(millis * 10));
        }
        let mut failure_stats = RequestStats::default();
        failure_stats.record(Operation::Put, RequestOutcome::Rejected(503), Duration::ZERO);
        failure_stats.record(Operation::Put, RequestOutcome::Failed(RequestError::Timeout), Duration::ZERO);
        failure_stats.record(Operation::Put, RequestOutcome::Rejected(503), Duration::ZERO);
        failure_stats.unsent = 7;
        stats.merge(failure_stats);
        Measurement {
            spec: parse_args(&[]).load_spec(Vec::new(), Some(50)),
            stats,
            elapsed: Duration::from_secs(4),
        }
    }

    #[test]
    fn reports_rates_latencies_and_errors() {
        let mut report = MeasurementReport::new(
            "load",
            &Measurement {
                spec: LoadSpec { threads: 1, ..sample_measurement().spec },
                ..sample_measurement()
            },
        );
        insta::assert_snapshot!(report.to_text(Screen::PLAIN));
        let repair_stats = RepairStats {
            governor: "on",
            entries: 400,
            entries_per_second: 100.0,
            bytes_per_second: 20_480.0,
            fraction_of_baseline_rate: 0.25,
            finished_during_load: false,
        };
        report = report.with_repair(repair_stats);
        assert!(report.to_text(Screen::PLAIN).contains(
            "concurrent repair, governor on: 100 entries per second, 20.0 KiB/s, 25% of its rate without load"
        ));
        insta::assert_snapshot!(output::json_line(&report).unwrap());
    }
}
