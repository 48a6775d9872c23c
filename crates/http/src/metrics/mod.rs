//! `/metrics`: what a node counts and measures, for Prometheus.
//!
//! | file | what it holds |
//! |---|---|
//! | `table` | every metric, with its help |
//! | `state` | the node, read off what people are shown, too |
//!
//! What the node measures of itself it writes on the page itself: [`Service::measure`].
//!
//! But for requests and flushes nothing is kept here: each scrape asks the service and writes down what is so then. So no
//! label of a member that is gone outlives it, and what Prometheus is told never disagrees with what people are.
//!
//! The text is written by hand. `prometheus-client` writes only OpenMetrics, which promtool does not check, and wants each metric
//! described a second time. Requests are counted in arrays of atomics, without a lock or a look-up: about one in a hundred of the
//! instructions that the router takes for a GET (`examples/requests.rs`).

mod state;
pub mod table;

use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
pub use table::{METRICS, Metric, MetricGroup, MetricKind};

use crate::app::App;
use crate::metrics::table::{PLACES, PROBLEMS, REQUEST_DURATION, REQUESTS, UNDER_WAY};
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::NoQuery;

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Everything of this moment.
pub(crate) async fn metrics<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    let (cluster, repairs) = (app.service.cluster().await, app.service.repairs().await);
    let mut page = Encoder::default();
    state::show(&mut page, &cluster, &repairs);
    app.metrics.show(&mut page);
    let (taken, places) = app.places();
    page.one(&UNDER_WAY, taken);
    page.one(&PLACES, places);
    app.service.measure(&mut page).await;
    let mut response = Response::new(Body::from(page.text()));
    response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
    Ok(response)
}

// What the router counts of each request: a look at the clock as it begins and one as it ends, and three additions.

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident $label:literal,)*) => {
        /// What a request asked for, as far as it says how long it may take.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind { $($(#[$doc])* $name,)* }

        impl Kind {
            const LABELS: &[&str] = &[$($label,)*];
        }
    };
}

kinds! {
    Get "get",
    Put "put",
    Delete "delete",
    List "list",
    DeleteRange "delete-range",
    Batch "batch",
    /// A read that waits for a change.
    Wait "wait",
    /// Until its first event, or its client's end.
    Watch "watch",
    Export "export",
    Import "import",
    /// All about the cluster, its members and repair.
    Cluster "cluster",
    /// What machines ask to see how the node is.
    Probe "probe",
    /// No such path or method.
    Unknown "unknown",
}

/// Classes of status, and requests whose clients had no answer.
const STATUSES: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", "gone"];
const GONE: usize = STATUSES.len() - 1;

/// All requests since the router was made.
#[derive(Debug)]
pub(crate) struct RequestMetrics {
    kinds: [OfKind; Kind::LABELS.len()],
    problems: [AtomicU64; ProblemKind::ALL.len()],
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let problems = [const { AtomicU64::new(0) }; ProblemKind::ALL.len()];
        RequestMetrics { kinds: Default::default(), problems }
    }
}

#[derive(Debug, Default)]
struct OfKind {
    times: Histogram,
    ended: [AtomicU64; STATUSES.len()],
}

/// A request under way. One that is dropped has lost its client: it counts, too, else a node that lets all of them wait in
/// vain would look idle.
pub(crate) struct Measured<'a> {
    of: Option<&'a OfKind>,
    began: Instant,
}

impl RequestMetrics {
    pub fn begin(&self, kind: Kind) -> Measured<'_> {
        Measured { of: self.kinds.get(kind as usize), began: Instant::now() }
    }

    /// A request is answered with this problem.
    pub fn problem(&self, kind: ProblemKind) {
        if let Some(count) = self.problems.get(kind as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn show(&self, page: &mut Encoder) {
        let kinds = || Kind::LABELS.iter().copied().zip(&self.kinds);
        let by_status = kinds().flat_map(|(kind, of)| {
            STATUSES.iter().zip(&of.ended).map(move |(status, count)| ([kind, *status], read(count)))
        });
        page.each(&REQUESTS, by_status);
        page.times(&REQUEST_DURATION, kinds().map(|(kind, of)| ([kind], &of.times)));
        let problems = ProblemKind::ALL.iter().zip(&self.problems);
        page.each(&PROBLEMS, problems.map(|(kind, count)| ([kind.slug()], read(count))));
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

impl Measured<'_> {
    /// The answer begins. Says how long that took.
    pub fn answered(mut self, status: StatusCode) -> Duration {
        let class = usize::from(status.as_u16() / 100).saturating_sub(2);
        self.count(class.min(GONE - 1))
    }

    fn count(&mut self, status: usize) -> Duration {
        let took = self.began.elapsed();
        if let Some(of) = self.of.take() {
            of.times.took(took);
            if let Some(count) = of.ended.get(status) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        took
    }
}

impl Drop for Measured<'_> {
    fn drop(&mut self) {
        if self.of.is_some() {
            self.count(GONE);
        }
    }
}

// Metrics as Prometheus reads them: the text format, version 0.0.4, which every scraper takes.

/// A page of metrics that is being written.
#[derive(Debug, Default)]
pub struct Encoder(String);

impl Encoder {
    /// The whole text.
    pub fn text(self) -> String {
        self.0
    }

    /// A metric without labels.
    pub fn one(&mut self, metric: &Metric, value: impl Into<Number>) {
        self.each(metric, [([""; 0], value)]);
    }

    /// The same where the value is known; else it has no series.
    pub fn known(&mut self, metric: &Metric, value: Option<impl Into<Number>>) {
        self.each(metric, value.map(|value| ([""; 0], value)));
    }

    /// A metric's series, with the values of its labels in the order of the table.
    pub fn each<const N: usize, V: Into<Number>>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([impl AsRef<str>; N], V)>,
    ) {
        self.head(metric);
        for (labels, value) in series {
            self.sample(metric, "", &labels, None, value.into());
        }
    }

    /// A histogram's series.
    pub fn times<'a, const N: usize>(
        &mut self,
        metric: &Metric,
        series: impl IntoIterator<Item = ([&'a str; N], &'a Histogram)>,
    ) {
        self.head(metric);
        for (labels, times) in series {
            let (mut count, seen) = (0, times.seen());
            for (least, ended) in seen.buckets {
                count += ended;
                let bound = least.map_or_else(|| "+Inf".to_owned(), |seconds| seconds.to_string());
                self.sample(metric, "_bucket", &labels, Some(&bound), count.into());
            }
            self.sample(metric, "_sum", &labels, None, seen.sum_seconds.into());
            self.sample(metric, "_count", &labels, None, count.into());
        }
    }

    fn head(&mut self, metric: &Metric) {
        let Metric { name, kind, help, .. } = metric;
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name()));
    }

    fn sample(
        &mut self,
        metric: &Metric,
        part: &str,
        labels: &[impl AsRef<str>],
        bound: Option<&str>,
        value: Number,
    ) {
        debug_assert_eq!(metric.labels.len(), labels.len(), "{}", metric.name);
        self.write(format_args!("{}{part}", metric.name));
        let labels = metric.labels.iter().copied().zip(labels.iter().map(AsRef::as_ref));
        let mut before = '{';
        for (name, text) in labels.chain(bound.map(|bound| ("le", bound))) {
            self.write(format_args!("{before}{name}=\""));
            for character in text.chars() {
                match character {
                    '\n' => self.0.push_str("\\n"),
                    '"' | '\\' => self.0.extend(['\\', character]),
                    other => self.0.push(other),
                }
            }
            self.0.push('"');
            before = ',';
        }
        let end = if before == ',' { "}" } else { "" };
        self.write(format_args!("{end} {value}\n"));
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        // A string takes all.
        let _ = self.0.write_fmt(text);
    }
}

/// The value of a series.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Number {
    /// A count, exact however great.
    Whole(u64),
    /// A measure.
    Real(f64),
}

impl Display for Number {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Number::Whole(value) => value.fmt(formatter),
            Number::Real(value) => value.fmt(formatter),
        }
    }
}

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Number::Whole(value)
    }
}

impl From<usize> for Number {
    fn from(value: usize) -> Self {
        Number::Whole(value as u64)
    }
}

impl From<bool> for Number {
    fn from(value: bool) -> Self {
        Number::Whole(value.into())
    }
}

impl From<f64> for Number {
    fn from(value: f64) -> Self {
        Number::Real(value)
    }
}

// How long things took, counted by atomics alone.

/// Greatest time of each bucket in microseconds; one more takes what is beyond.
const BOUNDS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];

/// A histogram of times from 100 µs to 30 s. To count one takes two additions and no lock.
#[derive(Debug, Default)]
pub struct Histogram {
    ended: [AtomicU64; BOUNDS.len()],
    beyond: AtomicU64,
    sum_nanos: AtomicU64,
}

/// What was counted.
pub(crate) struct Seen {
    /// Greatest time in seconds, none in the last one, and how many ended in this bucket alone.
    pub buckets: Vec<(Option<f64>, u64)>,
    pub sum_seconds: f64,
}

impl Histogram {
    /// Something took this long.
    pub fn took(&self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.partition_point(|bound| bound * 1_000 < nanos);
        self.ended.get(bucket).unwrap_or(&self.beyond).fetch_add(1, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    fn seen(&self) -> Seen {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let bounds = BOUNDS.iter().map(|micros| Some(*micros as f64 / 1e6)).chain([None]);
        Seen {
            buckets: bounds.zip(self.ended.iter().chain([&self.beyond]).map(read)).collect(),
            sum_seconds: read(&self.sum_nanos) as f64 / 1e9,
        }
    }
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;

    pub(crate) fn operations() -> Vec<At> {
        vec![At(
            "/metrics",
            Get,
            Described::tool("metrics", "Counters and gauges for Prometheus", "")
                .answers(StatusCode::OK, "The metrics.", &[], [text("text/plain")])
                .refuses(&[&[Overloaded]]),
        )]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::table::{FLUSH_DURATION, KEYS, LAG, MEMBER_UP};

    #[test]
    fn labels_may_hold_anything() {
        let mut page = Encoder::default();
        page.each(&MEMBER_UP, [(["a\"b\\c\nd"], true), (["é"], false)]);
        let text = page.text();
        let series: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            series,
            [r#"mangrove_member_up{member="a\"b\\c\nd"} 1"#, r#"mangrove_member_up{member="é"} 0"#]
        );
    }

    #[test]
    fn counts_are_exact_and_what_is_not_known_has_no_series() {
        let mut page = Encoder::default();
        page.one(&KEYS, u64::MAX);
        page.known(&LAG, None::<f64>);
        let text = page.text();
        assert!(text.contains("\nmangrove_keys 18446744073709551615\n"), "{text}");
        assert!(text.ends_with("# TYPE mangrove_watermark_lag_seconds gauge\n"), "{text}");
    }

    #[test]
    fn a_histogram_counts_up_to_its_end() {
        let times = Histogram::default();
        for millis in [0, 1, 40, 90_000] {
            times.took(Duration::from_millis(millis));
        }
        let mut page = Encoder::default();
        page.times(&FLUSH_DURATION, [([], &times)]);
        let text = page.text();
        for line in [
            r#"_bucket{le="0.0001"} 1"#,
            r#"_bucket{le="0.001"} 2"#,
            r#"_bucket{le="0.025"} 2"#,
            r#"_bucket{le="0.05"} 3"#,
            r#"_bucket{le="30"} 3"#,
            r#"_bucket{le="+Inf"} 4"#,
            "_sum 90.041",
            "_count 4",
        ] {
            assert!(text.contains(&format!("\nmangrove_flush_duration_seconds{line}\n")), "{line}\n{text}");
        }
    }
}
