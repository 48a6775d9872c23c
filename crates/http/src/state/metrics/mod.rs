//! The definitions of all metrics, and the statistics of requests.
//!
//! Requests are counted in arrays of atomics, without locks or map lookups. This costs about 1% of the
//! router's instructions for a GET (`examples/requests.rs`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use service::{Histogram, MetricsEncoder};

use self::table::{PROBLEMS, REQUEST_DURATION, REQUESTS};
use crate::problem::ProblemKind;

pub mod table;

macro_rules! request_kinds {
    ($($(#[$doc:meta])* $name:ident $label:literal,)*) => {
        /// A class of requests with similar latency, used as a metric label.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum RequestKind { $($(#[$doc])* $name,)* }

        impl RequestKind {
            const LABELS: &[&str] = &[$($label,)*];
        }
    };
}

request_kinds! {
    Get "get",
    Put "put",
    Delete "delete",
    /// An increment or a TTL update.
    Patch "patch",
    List "list",
    DeleteRange "delete-range",
    Batch "batch",
    /// A long poll, which is a read that waits for a change.
    Wait "wait",
    /// A watch, timed until its first event or until the client disconnects.
    Watch "watch",
    Export "export",
    Import "import",
    /// A request about the cluster, its members or repair.
    Cluster "cluster",
    /// A health probe or metrics scrape.
    Probe "probe",
    /// A request with an unknown path or method.
    Unknown "unknown",
}

/// The status classes, plus `gone` for clients that disconnected before the response.
const STATUS_LABELS: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", "gone"];
const CLIENT_GONE_INDEX: usize = STATUS_LABELS.len() - 1;

/// Request statistics since the router was built. Recording a request takes two clock reads and three atomic
/// additions.
#[derive(Debug)]
pub(crate) struct RequestMetrics {
    by_kind: [KindMetrics; RequestKind::LABELS.len()],
    problem_counts: [AtomicU64; ProblemKind::ALL.len()],
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let problem_counts = [const { AtomicU64::new(0) }; ProblemKind::ALL.len()];
        RequestMetrics { by_kind: Default::default(), problem_counts }
    }
}

#[derive(Debug, Default)]
struct KindMetrics {
    durations: Histogram,
    by_status: [AtomicU64; STATUS_LABELS.len()],
}

/// Times a request in progress. If the client disconnects, the timer is dropped before `finish` and records
/// the request as `gone`. Without those records, a node would look idle when all of its clients time out.
pub(crate) struct RequestTimer<'a> {
    /// `None` once the request has been recorded.
    metrics: Option<&'a KindMetrics>,
    started_at: Instant,
}

impl RequestMetrics {
    pub fn start_timer(&self, kind: RequestKind) -> RequestTimer<'_> {
        RequestTimer { metrics: self.by_kind.get(kind as usize), started_at: Instant::now() }
    }

    pub fn record_problem(&self, kind: ProblemKind) {
        if let Some(count) = self.problem_counts.get(kind as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn encode(&self, encoder: &mut MetricsEncoder) {
        let kinds = || RequestKind::LABELS.iter().copied().zip(&self.by_kind);
        let by_status = kinds().flat_map(|(kind, metrics)| {
            STATUS_LABELS
                .iter()
                .zip(&metrics.by_status)
                .map(move |(status, count)| ([kind, *status], load_counter(count)))
        });
        encoder.write_series(&REQUESTS, by_status);
        encoder
            .write_histogram(&REQUEST_DURATION, kinds().map(|(kind, metrics)| ([kind], &metrics.durations)));
        let problems = ProblemKind::ALL.iter().zip(&self.problem_counts);
        encoder.write_series(&PROBLEMS, problems.map(|(kind, count)| ([kind.slug()], load_counter(count))));
    }
}

fn load_counter(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl RequestTimer<'_> {
    /// Records that the response has started, and returns the elapsed time.
    pub fn finish(mut self, status: StatusCode) -> Duration {
        // `STATUS_LABELS` starts at 2xx, and its last label is not a status class.
        let class_index = usize::from(status.as_u16() / 100).saturating_sub(2);
        self.record(class_index.min(CLIENT_GONE_INDEX - 1))
    }

    fn record(&mut self, status_index: usize) -> Duration {
        let elapsed = self.started_at.elapsed();
        if let Some(metrics) = self.metrics.take() {
            metrics.durations.observe(elapsed);
            if let Some(count) = metrics.by_status.get(status_index) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        elapsed
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        if self.metrics.is_some() {
            self.record(CLIENT_GONE_INDEX);
        }
    }
}
