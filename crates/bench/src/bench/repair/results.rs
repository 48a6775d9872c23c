//! The results of `mangrove bench repair`. A *case* is one combination of parameters, and each run of a case
//! yields a *sample*. The samples are summarized as named columns for the JSON and CSV output.

use std::time::Duration;

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use super::session::{RepairCosts, SessionTotals};
use crate::bench::foreground::ForegroundStats;
use crate::bench::measure::per_second;
use crate::bench::stats::Samples;

/// The pattern of the case in which a node without data copies all keys.
pub(super) const REFILL_PATTERN: &str = "empty";

/// The parameters of one benchmark case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BenchCase {
    /// The value of `--keys`.
    pub(super) key_count: u64,
    pub(super) differing_count: u64,
    /// How the differing keys are distributed: a value of `--shape`, or [`REFILL_PATTERN`].
    pub(super) divergence_pattern: &'static str,
    /// The requested method of finding differences. With `auto`, the nodes choose a method for each session.
    pub(super) requested_method: &'static str,
    pub(super) node_count: usize,
    /// The simulated round-trip time, or `None` on an external cluster.
    pub(super) rtt: Option<Duration>,
    /// The value of `--rate`.
    pub(super) request_rate: u32,
    pub(super) key_bytes: usize,
    pub(super) value_bytes: usize,
}

/// The measurements from one run of a case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) totals: SessionTotals,
    /// The repair time, as reported by local nodes or as measured by polling an external cluster.
    pub(super) wall_time: Duration,
    /// The total CPU time of all nodes, or `None` on an external cluster.
    pub(super) cpu: Option<Duration>,
    /// The number of keys that each node stored before this run.
    pub(super) keys_before_run: u64,
    pub(super) foreground: ForegroundStats,
}

/// A case and all of its runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CaseResult {
    pub(super) case: BenchCase,
    pub(super) samples: Vec<Sample>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct SampleSummary {
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

impl SampleSummary {
    /// Returns `None` if `values` is empty. The median of an even count is the mean of the two middle values.
    pub(super) fn from_values(values: Vec<f64>) -> Option<Self> {
        let samples = (!values.is_empty()).then(|| Samples::from_iter(values))?;
        let median = samples.interpolated_median();
        Some(Self { median, min: samples.percentile(0), max: samples.percentile(100) })
    }
}

/// The names of the metrics in JSON and CSV output, in column order. `metric_value` maps each name to a
/// documented field of `RepairCosts` or `Sample`.
const METRICS: [&str; 11] = [
    "sessions",
    "round_trips",
    "found",
    "bytes_find",
    "bytes_names",
    "bytes_total",
    "bytes_ideal",
    "wall_ms",
    "cpu_ms",
    "keys_per_second",
    "keys_held",
];

/// The metrics that `--rate` appends to [`METRICS`].
const FOREGROUND_METRICS: [&str; 3] = ["client_requests", "client_failures", "client_p99_ms"];

impl CaseResult {
    /// Summarizes one of the [`METRICS`] over all runs. Returns `None` if the metric was not measured.
    pub(super) fn summary(&self, metric: &str) -> Option<SampleSummary> {
        SampleSummary::from_values(
            self.samples.iter().filter_map(|sample| self.metric_value(sample, metric)).collect(),
        )
    }

    /// Returns the median of `metric`, or 0 if it was not measured.
    pub(super) fn median(&self, metric: &str) -> f64 {
        self.summary(metric).map_or(0.0, |summary| summary.median)
    }

    /// Returns the traffic divided by the ideal, or `None` if no node lacked anything.
    pub(super) fn ratio_to_ideal(&self) -> Option<f64> {
        let ideal = self.median("bytes_ideal");
        if ideal > 0.0 { Some(self.median("bytes_total") / ideal) } else { None }
    }

    fn metric_value(&self, sample: &Sample, metric: &str) -> Option<f64> {
        let RepairCosts {
            sessions,
            round_trips,
            differences_found,
            diff_bytes,
            offer_bytes,
            total_bytes,
            ideal_bytes,
            ..
        } = sample.totals.costs;
        let as_float = |number: u64| Some(number as f64);
        match metric {
            "sessions" => as_float(sessions),
            "round_trips" => as_float(round_trips),
            "found" => as_float(differences_found),
            "bytes_find" => as_float(diff_bytes),
            // The bytes used to list the differing keys for the peer and to request their entries.
            "bytes_names" => as_float(offer_bytes),
            "bytes_total" => as_float(total_bytes),
            "bytes_ideal" => as_float(ideal_bytes),
            "wall_ms" => Some(to_millis(sample.wall_time)),
            "cpu_ms" => sample.cpu.map(to_millis),
            "keys_per_second" => Some(per_second(self.case.differing_count, sample.wall_time).round()),
            "keys_held" => as_float(sample.keys_before_run),
            "client_requests" => as_float(sample.foreground.requests),
            "client_failures" => as_float(sample.foreground.failures),
            "client_p99_ms" => sample.foreground.p99.map(to_millis),
            _ => None,
        }
    }

    /// Returns the methods that the nodes used in any run, joined with `+`.
    pub(super) fn methods_used(&self) -> String {
        let mut methods: Vec<&str> = Vec::new();
        for method in self.samples.iter().flat_map(|sample| &sample.totals.methods) {
            if !methods.contains(method) {
                methods.push(method);
            }
        }
        methods.join("+")
    }

    /// Returns the names and values of all columns in order: the case's parameters, then each metric's
    /// median, minimum and maximum.
    pub(super) fn columns(&self) -> Vec<(String, Value)> {
        let case = &self.case;
        let mut columns = Vec::new();
        let mut add_column = |name: &str, value: Value| columns.push((name.to_owned(), value));
        add_column("keys", case.key_count.into());
        add_column("differ", case.differing_count.into());
        add_column("shape", case.divergence_pattern.into());
        add_column("method", case.requested_method.into());
        add_column("found_by", self.methods_used().into());
        add_column("nodes", case.node_count.into());
        add_column("rtt_ms", case.rtt.map_or(Value::Null, |rtt| json_number(to_millis(rtt))));
        add_column("key_size", case.key_bytes.into());
        add_column("value_size", case.value_bytes.into());
        add_column("repeat", self.samples.len().into());
        let mut metrics = METRICS.to_vec();
        if case.request_rate > 0 {
            add_column("rate", case.request_rate.into());
            metrics.extend(FOREGROUND_METRICS);
        }
        for metric in metrics {
            columns.extend(metric_columns(metric, self.summary(metric)));
        }
        columns
    }
}

/// Returns the columns for a metric's median, minimum and maximum, which are null if it was not measured.
pub(super) fn metric_columns(metric: &str, summary: Option<SampleSummary>) -> [(String, Value); 3] {
    [
        (metric.to_owned(), summary.map(|summary| summary.median)),
        (format!("{metric}_min"), summary.map(|summary| summary.min)),
        (format!("{metric}_max"), summary.map(|summary| summary.max)),
    ]
    .map(|(name, number)| (name, number.map_or(Value::Null, json_number)))
}

impl Serialize for CaseResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in self.columns() {
            map.serialize_entry(&name, &value)?;
        }
        map.end()
    }
}

pub(super) fn to_millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1_000_000.0).round() / 1000.0
}

/// Rounds `number` to three decimal places, and encodes whole numbers as JSON integers.
pub(super) fn json_number(number: f64) -> Value {
    let number = (number * 1000.0).round() / 1000.0;
    // An `f64` represents integers exactly only up to 2^53, which is about 9e15.
    if number.fract() == 0.0 && number.abs() < 9e15 {
        Value::from(number as i64)
    } else {
        Value::from(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summarizes_min_median_and_max() {
        let summarize = |numbers: &[f64]| {
            SampleSummary::from_values(numbers.to_vec())
                .map(|summary| (summary.min, summary.median, summary.max))
        };
        assert_eq!(summarize(&[]), None);
        assert_eq!(summarize(&[3.0]), Some((3.0, 3.0, 3.0)));
        assert_eq!(summarize(&[9.0, 1.0, 2.0]), Some((1.0, 2.0, 9.0)));
        assert_eq!(summarize(&[4.0, 1.0, 2.0, 9.0]), Some((1.0, 3.0, 9.0)));
    }
}
