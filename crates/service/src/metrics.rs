//! Metric types, and an encoder for the Prometheus text format.
//!
//! The encoder is written by hand instead of using `prometheus-client`, which would need a second definition of
//! each metric.

use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A current value.
    Gauge,
    /// A running total. It starts at 0 when the process starts. Some counters also reset when the node
    /// recovers from a damaged record.
    Counter,
    /// A distribution of durations, exported as `_bucket`, `_sum` and `_count`.
    Histogram,
}

impl MetricKind {
    /// Returns the type's name in the text format.
    pub fn name(self) -> &'static str {
        match self {
            MetricKind::Gauge => "gauge",
            MetricKind::Counter => "counter",
            MetricKind::Histogram => "histogram",
        }
    }
}

/// The definition of one metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The full name, including the unit.
    pub name: &'static str,
    /// The metric type.
    pub kind: MetricKind,
    /// The label names, excluding a histogram's `le`.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

/// Writes metrics in the Prometheus text format, version 0.0.4, which every scraper accepts.
#[derive(Debug, Default)]
pub struct MetricsEncoder(String);

impl MetricsEncoder {
    /// Returns the encoded text.
    pub fn into_text(self) -> String {
        self.0
    }

    /// Writes a metric without labels.
    pub fn write_value(&mut self, metric: &Metric, value: impl Into<MetricValue>) {
        self.write_series(metric, [([""; 0], value)]);
    }

    /// Writes a metric without labels, or only its header if the value is unknown.
    pub fn write_optional(&mut self, metric: &Metric, value: Option<impl Into<MetricValue>>) {
        self.write_series(metric, value.map(|value| ([""; 0], value)));
    }

    /// Writes all series of a metric. Label values must be in the order of `Metric::labels`.
    pub fn write_series<const N: usize, V: Into<MetricValue>>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([impl AsRef<str>; N], V)>,
    ) {
        self.write_header(metric);
        for (labels, value) in series {
            self.write_sample(metric, "", &labels, None, value.into());
        }
    }

    /// Writes all series of a histogram.
    pub fn write_histogram<'a, const N: usize>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([&'a str; N], &'a Histogram)>,
    ) {
        self.write_header(metric);
        for (labels, histogram) in series {
            let (mut cumulative_count, snapshot) = (0, histogram.snapshot());
            for (upper_bound, bucket_count) in snapshot.buckets {
                cumulative_count += bucket_count;
                let bound = upper_bound.map_or_else(|| "+Inf".to_owned(), |seconds| seconds.to_string());
                self.write_sample(metric, "_bucket", &labels, Some(&bound), cumulative_count.into());
            }
            self.write_sample(metric, "_sum", &labels, None, snapshot.sum_seconds.into());
            self.write_sample(metric, "_count", &labels, None, cumulative_count.into());
        }
    }

    fn write_header(&mut self, metric: &Metric) {
        let Metric { name, kind, help, .. } = metric;
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name()));
    }

    fn write_sample(
        &mut self,
        metric: &Metric,
        suffix: &str,
        labels: &[impl AsRef<str>],
        bucket_bound: Option<&str>,
        value: MetricValue,
    ) {
        debug_assert_eq!(metric.labels.len(), labels.len(), "{}", metric.name);
        self.write(format_args!("{}{suffix}", metric.name));
        let labels = metric.labels.iter().copied().zip(labels.iter().map(AsRef::as_ref));
        let mut separator = '{';
        for (name, text) in labels.chain(bucket_bound.map(|bound| ("le", bound))) {
            self.write(format_args!("{separator}{name}=\""));
            for character in text.chars() {
                match character {
                    '\n' => self.0.push_str("\\n"),
                    '"' | '\\' => self.0.extend(['\\', character]),
                    other => self.0.push(other),
                }
            }
            self.0.push('"');
            separator = ',';
        }
        let closing_brace = if separator == ',' { "}" } else { "" };
        self.write(format_args!("{closing_brace} {value}\n"));
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a `String` cannot fail.
        let _ = self.0.write_fmt(text);
    }
}

/// The value of a series.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum MetricValue {
    /// An integer, which is written exactly at any magnitude.
    Integer(u64),
    /// A floating-point measurement.
    Float(f64),
}

impl Display for MetricValue {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MetricValue::Integer(value) => value.fmt(formatter),
            MetricValue::Float(value) => value.fmt(formatter),
        }
    }
}

impl From<u64> for MetricValue {
    fn from(value: u64) -> Self {
        MetricValue::Integer(value)
    }
}

impl From<usize> for MetricValue {
    fn from(value: usize) -> Self {
        MetricValue::Integer(value as u64)
    }
}

impl From<bool> for MetricValue {
    fn from(value: bool) -> Self {
        MetricValue::Integer(value.into())
    }
}

impl From<f64> for MetricValue {
    fn from(value: f64) -> Self {
        MetricValue::Float(value)
    }
}

/// The inclusive upper bound of each bucket. Longer durations go to the overflow bucket.
const BUCKET_BOUNDS_MICROS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];

/// A lock-free histogram of durations from 100 µs to 30 s. An observation takes two atomic additions.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKET_BOUNDS_MICROS.len()],
    overflow: AtomicU64,
    sum_nanos: AtomicU64,
}

struct HistogramSnapshot {
    /// Each bucket's upper bound in seconds (`None` for the overflow bucket) and its non-cumulative count.
    pub buckets: Vec<(Option<f64>, u64)>,
    pub sum_seconds: f64,
}

impl Histogram {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BUCKET_BOUNDS_MICROS.partition_point(|bound| bound * 1_000 < nanos);
        self.buckets.get(bucket).unwrap_or(&self.overflow).fetch_add(1, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    fn snapshot(&self) -> HistogramSnapshot {
        let load_counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let bounds = BUCKET_BOUNDS_MICROS.iter().map(|micros| Some(*micros as f64 / 1e6)).chain([None]);
        HistogramSnapshot {
            buckets: bounds.zip(self.buckets.iter().chain([&self.overflow]).map(load_counter)).collect(),
            sum_seconds: load_counter(&self.sum_nanos) as f64 / 1e9,
        }
    }
}
