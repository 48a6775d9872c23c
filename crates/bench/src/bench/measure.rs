//! A load generator that records request latencies and errors.
//!
//! The clients are divided among threads. Each thread has its own runtime, so that the threads share little
//! state.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use clap::Args;
use client::HowMany;
use futures_util::future::join_all;
use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::connection::{Connection, Host, RequestError};
use super::dataset::{Dataset, SplitMix64, mix64};
use super::fill::describe_rejection;
use crate::error::CliError;

/// The parameters of one load measurement.
#[derive(Debug, Clone)]
pub(crate) struct LoadSpec {
    pub(crate) hosts: Vec<Arc<Host>>,
    pub(crate) dataset: Dataset,
    /// Requests select uniformly from this many keys.
    pub(crate) key_count: u64,
    pub(crate) mix: OperationMix,
    pub(crate) quorums: QuorumArgs,
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    /// The target rate in requests per second. If `None`, each client sends its next request as soon as it
    /// has a response.
    pub(crate) rate: Option<u64>,
    pub(crate) stop_condition: StopCondition,
}

/// Ends a measurement after `duration`, or earlier if `stop` is called.
#[derive(Debug, Clone)]
pub(crate) struct StopCondition {
    pub(crate) duration: Duration,
    stopped: Arc<AtomicBool>,
}

impl StopCondition {
    pub(crate) fn after(duration: Duration) -> Self {
        Self { duration, stopped: Arc::default() }
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}

/// The result of one load measurement.
#[derive(Debug, Clone)]
pub(crate) struct Measurement {
    pub(crate) spec: LoadSpec,
    pub(crate) stats: RequestStats,
    pub(crate) elapsed: Duration,
}

impl Measurement {
    /// Returns the number of successful requests per second.
    pub(crate) fn requests_per_second(&self) -> f64 {
        per_second(self.stats.success_count(), self.elapsed)
    }
}

/// Returns `count / elapsed` as a rate per second, or 0 if `elapsed` is zero.
pub(crate) fn per_second(count: u64, elapsed: Duration) -> f64 {
    if elapsed.is_zero() { 0.0 } else { count as f64 / elapsed.as_secs_f64() }
}

/// Runs a measurement. If the future is dropped, the client threads stop before their next request.
pub(crate) async fn measure(spec: LoadSpec) -> Result<Measurement, CliError> {
    struct StopOnDrop(StopCondition);
    impl Drop for StopOnDrop {
        fn drop(&mut self) {
            self.0.stop();
        }
    }
    let guard = StopOnDrop(spec.stop_condition.clone());
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread_spec = spec.clone();
    std::thread::spawn(move || {
        // Sending fails only if the measurement was cancelled.
        let _ = sender.send(measure_blocking(&thread_spec));
    });
    let result = receiver.await.map_err(|_| CliError::Failed("a client thread panicked".to_owned()))?;
    drop(guard);
    let (stats, elapsed) = result?;
    Ok(Measurement { spec, stats, elapsed })
}

fn measure_blocking(spec: &LoadSpec) -> Result<(RequestStats, Duration), CliError> {
    let started_at = Instant::now();
    let thread_results = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..spec.threads).map(|thread| scope.spawn(move || run_thread(spec, thread))).collect();
        threads.into_iter().map(|thread| thread.join()).collect::<Vec<_>>()
    });
    let elapsed = started_at.elapsed();
    let mut total = RequestStats::default();
    for thread_result in thread_results {
        let thread_panicked = || CliError::Failed("a client thread panicked".to_owned());
        total.merge(
            thread_result
                .map_err(|_| thread_panicked())?
                .map_err(|error| CliError::Failed(error.to_string()))?,
        );
    }
    Ok((total, elapsed))
}

// The client loop.

/// The delay after a request that got no response. It keeps clients from busy-looping on a node that is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// The interval between checks of the stop condition during a fixed-rate run.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs one thread's share of the clients until the measurement ends.
fn run_thread(spec: &LoadSpec, thread_index: usize) -> io::Result<RequestStats> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client_ids: Vec<usize> =
        (0..spec.clients).filter(|client_id| client_id % spec.threads == thread_index).collect();
    let started_at = Instant::now();
    let stats = RefCell::new(RequestStats::default());
    let Some(rate) = spec.rate else {
        runtime.block_on(join_all(
            client_ids.iter().map(|client_id| run_client(spec, *client_id, started_at, None, &stats)),
        ));
        return Ok(stats.into_inner());
    };
    // Each thread sends a share of the requests that is proportional to its number of clients.
    let thread_rate = rate as f64 * client_ids.len() as f64 / spec.clients.max(1) as f64;
    let pacer = Pacer::new(Duration::from_secs_f64(1.0 / thread_rate.max(1e-3)));
    std::thread::scope(|scope| {
        scope.spawn(|| pacer.run());
        let clients = join_all(
            client_ids.iter().map(|client_id| run_client(spec, *client_id, started_at, Some(&pacer), &stats)),
        );
        let stop_pacer = async {
            while !should_stop(spec, started_at) {
                sleep(STOP_POLL_INTERVAL.min(spec.stop_condition.duration)).await;
            }
            stats.borrow_mut().unsent += pacer.stop();
        };
        runtime.block_on(async { tokio::join!(clients, stop_pacer) });
    });
    Ok(stats.into_inner())
}

fn should_stop(spec: &LoadSpec, started_at: Instant) -> bool {
    spec.stop_condition.is_stopped() || started_at.elapsed() >= spec.stop_condition.duration
}

/// Sends requests on one connection until the measurement ends. Without a `pacer`, runs at full speed.
async fn run_client(
    spec: &LoadSpec,
    client_id: usize,
    started_at: Instant,
    pacer: Option<&Pacer>,
    stats: &RefCell<RequestStats>,
) {
    let Some(host) = spec.hosts.get(client_id % spec.hosts.len().max(1)) else { return };
    let mut connection = Connection::new(host.clone());
    let mut rng = SplitMix64::new(mix64(spec.dataset.seed) ^ client_id as u64);
    let (mut request_target, mut value) = (String::new(), Vec::new());
    // If the mix includes deletes, a missing key is not an error.
    let allow_not_found = spec.mix.contains(Operation::Delete);
    while !should_stop(spec, started_at) {
        let due_at = match pacer {
            None => Instant::now(),
            Some(pacer) => match pacer.next_due().await {
                Some(due_at) if due_at.duration_since(started_at) <= spec.stop_condition.duration => due_at,
                _ => return,
            },
        };
        let operation = spec.mix.pick(&mut rng);
        let key_number = rng.next_below(spec.key_count);
        request_target.clear();
        request_target.push_str("/v1/kv/");
        request_target.push_str(&spec.dataset.key(key_number));
        request_target.push_str(&spec.quorums.query_string(operation));
        value.clear();
        if operation == Operation::Put {
            spec.dataset.generate_value(key_number, rng.next_u64(), &mut value);
        }
        let outcome = match connection.request(operation.method(), &request_target, &value).await {
            Ok(response) if response.status < 300 => RequestOutcome::Succeeded,
            Ok(response) if response.status == 404 && allow_not_found => RequestOutcome::Succeeded,
            Ok(response) => {
                stats
                    .borrow_mut()
                    .record_reason(operation, || describe_rejection(response.status, response.body));
                RequestOutcome::Rejected(response.status)
            }
            Err(request_error) => RequestOutcome::Failed(request_error),
        };
        stats.borrow_mut().record(operation, outcome, due_at.elapsed());
        if matches!(outcome, RequestOutcome::Failed(_)) {
            sleep(ERROR_BACKOFF).await;
        }
    }
}

// The request mix.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Put,
    Get,
    Delete,
}

impl Operation {
    pub(crate) const ALL: [Self; 3] = [Self::Put, Self::Get, Self::Delete];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Delete => "delete",
        }
    }

    pub(crate) fn method(self) -> &'static str {
        match self {
            Self::Put => "PUT",
            Self::Get => "GET",
            Self::Delete => "DELETE",
        }
    }
}

/// Read and write quorums
// A `HowMany` is a quorum size: a number of members, a majority, or all members.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct QuorumArgs {
    /// Number of members that must store a write on disk: a number, quorum, all or two-zones [default: a majority, while there is one]
    #[arg(long, value_name = "MEMBERS", default_value = "default", hide_default_value = true)]
    w: HowMany,

    /// Number of members that must respond to a read: a number, quorum or all
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    r: HowMany,
}

impl QuorumArgs {
    /// Returns the query string that sets the quorum for `operation`, or an empty string for the default
    /// quorum.
    fn query_string(self, operation: Operation) -> String {
        let (name, quorum) = if operation == Operation::Get { ("r", self.r) } else { ("w", self.w) };
        let is_default =
            quorum == HowMany::Default || (operation == Operation::Get && quorum == HowMany::ONE);
        if is_default { String::new() } else { format!("?{name}={quorum}") }
    }
}

/// A weighted mix of operations, such as `put=50,get=50`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OperationMix {
    weights: Vec<(Operation, u64)>,
    total_weight: u64,
}

const WEIGHT_MAX: u64 = 1_000_000;

impl OperationMix {
    /// Creates a mix with a single operation.
    pub(crate) fn only(operation: Operation) -> Self {
        Self { weights: vec![(operation, 1)], total_weight: 1 }
    }

    /// Picks a random operation according to the weights.
    pub(crate) fn pick(&self, rng: &mut SplitMix64) -> Operation {
        let mut remaining_weight = rng.next_below(self.total_weight);
        for (operation, weight) in &self.weights {
            match remaining_weight.checked_sub(*weight) {
                Some(rest) => remaining_weight = rest,
                None => return *operation,
            }
        }
        Operation::Get
    }

    /// Returns whether `operation` has a non-zero weight.
    fn contains(&self, operation: Operation) -> bool {
        self.weights.iter().any(|(candidate, weight)| *candidate == operation && *weight > 0)
    }
}

impl FromStr for OperationMix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not a mix of put, get and delete, such as put=50,get=50");
        let mut weights: Vec<(Operation, u64)> = Vec::new();
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').ok_or_else(invalid)?;
            let matched = Operation::ALL.into_iter().find(|operation| operation.as_str() == name.trim());
            let operation = matched.ok_or_else(invalid)?;
            let weight: u64 = weight.trim().parse().map_err(|_| invalid())?;
            if weight > WEIGHT_MAX || weights.iter().any(|(other, _)| *other == operation) {
                return Err(invalid());
            }
            weights.push((operation, weight));
        }
        let total_weight = weights.iter().map(|(_, weight)| weight).sum();
        if total_weight == 0 { Err(invalid()) } else { Ok(Self { weights, total_weight }) }
    }
}

impl fmt::Display for OperationMix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self
            .weights
            .iter()
            .map(|(operation, weight)| format!("{}={weight}", operation.as_str()))
            .collect();
        formatter.write_str(&parts.join(","))
    }
}

// Fixed-rate pacing.
//
// Latency is measured from a request's scheduled time, even if the request was sent late because earlier
// responses were slow. If it were measured from the send time, a one-second stall would appear to delay only
// one request per client (Gil Tene's "coordinated omission"). A dedicated thread wakes the clients, because
// Tokio's timers have only millisecond resolution.

/// The pacer's minimum sleep. Requests that become due during a sleep are released together.
const SLEEP_MIN: Duration = Duration::from_micros(50);

/// The pacer's maximum sleep, so that its thread exits promptly after `Pacer::stop`.
const SLEEP_MAX: Duration = Duration::from_millis(20);

/// Schedules requests at a fixed interval and assigns each to the next idle client.
#[derive(Debug)]
pub(super) struct Pacer {
    started_at: Instant,
    interval: Duration,
    /// Holds one permit for each request that is due but not yet claimed by a client.
    due_permits: Semaphore,
    due_requests: AtomicU64,
    claimed_requests: AtomicU64,
}

impl Pacer {
    /// Creates a pacer that schedules one request per `interval`, starting now.
    pub(super) fn new(interval: Duration) -> Self {
        let (due_requests, claimed_requests) = (AtomicU64::new(0), AtomicU64::new(0));
        let interval = interval.max(Duration::from_nanos(100));
        Self {
            started_at: Instant::now(),
            interval,
            due_permits: Semaphore::new(0),
            due_requests,
            claimed_requests,
        }
    }

    /// Releases a permit for each request that becomes due. Blocks the thread until [`Pacer::stop`] is
    /// called.
    pub(super) fn run(&self) {
        while !self.due_permits.is_closed() {
            let due_count = self.started_at.elapsed().as_nanos() / self.interval.as_nanos().max(1);
            let due_count = u64::try_from(due_count).unwrap_or(u64::MAX);
            let newly_due = due_count.saturating_sub(self.due_requests.swap(due_count, Ordering::Relaxed));
            let free_capacity = Semaphore::MAX_PERMITS.saturating_sub(self.due_permits.available_permits());
            self.due_permits.add_permits(usize::try_from(newly_due).unwrap_or(usize::MAX).min(free_capacity));
            let delay = self.due_time(due_count.saturating_add(1)).saturating_duration_since(Instant::now());
            std::thread::sleep(delay.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }

    fn due_time(&self, request_number: u64) -> Instant {
        let nanos = self.interval.as_nanos().saturating_mul(u128::from(request_number));
        // On overflow, use a time in the far future that an `Instant` can still represent.
        self.started_at + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX / 4))
    }

    /// Waits until a request is due and returns its scheduled time, or `None` after [`Pacer::stop`].
    pub(super) async fn next_due(&self) -> Option<Instant> {
        self.due_permits.acquire().await.ok()?.forget();
        Some(self.due_time(self.claimed_requests.fetch_add(1, Ordering::Relaxed).saturating_add(1)))
    }

    /// Stops the pacer and returns the number of requests that were due but never sent.
    pub(super) fn stop(&self) -> u64 {
        self.due_permits.close();
        self.due_requests
            .load(Ordering::Relaxed)
            .saturating_sub(self.claimed_requests.load(Ordering::Relaxed))
    }
}

// Request statistics.

/// The maximum latency that the histogram records.
const LATENCY_MICROS_MAX: u64 = 120_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    Succeeded,
    /// The node responded with this error status.
    Rejected(u16),
    /// No valid response arrived.
    Failed(RequestError),
}

/// The statistics for one operation type.
#[derive(Debug, Clone)]
pub(crate) struct OperationStats {
    /// The latencies of successful requests, in microseconds.
    pub(crate) latencies: Histogram<u64>,
    /// Error counts, keyed by HTTP status code or `RequestError` label.
    pub(crate) errors: BTreeMap<String, u64>,
    /// The reason that a node gave for one of the rejected requests.
    reason: Option<String>,
}

impl OperationStats {
    fn new() -> Option<Self> {
        // The histogram has a precision of three significant digits.
        let latencies = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3).ok()?;
        Some(Self { latencies, errors: BTreeMap::new(), reason: None })
    }
}

/// The statistics for all operation types.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestStats {
    by_operation: BTreeMap<Operation, OperationStats>,
    /// The number of requests that were due but never sent.
    pub(crate) unsent: u64,
}

impl RequestStats {
    pub(crate) fn record(&mut self, operation: Operation, outcome: RequestOutcome, latency: Duration) {
        let Some(operation_stats) = self.operation_mut(operation) else { return };
        let error = match outcome {
            RequestOutcome::Succeeded => {
                let micros = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MICROS_MAX);
                operation_stats.latencies.saturating_record(micros.clamp(1, LATENCY_MICROS_MAX));
                return;
            }
            RequestOutcome::Rejected(status) => status.to_string(),
            RequestOutcome::Failed(request_error) => request_error.as_str().to_owned(),
        };
        *operation_stats.errors.entry(error).or_default() += 1;
    }

    fn record_reason(&mut self, operation: Operation, describe: impl FnOnce() -> String) {
        if let Some(stats) = self.operation_mut(operation) {
            stats.reason.get_or_insert_with(describe);
        }
    }

    /// Fails if more than 1% of the requests of any operation have failed. A few may fail in a healthy cluster, such as
    /// reads of keys that are still being replicated.
    pub(crate) fn check_failures(&self) -> Result<(), CliError> {
        for (operation, stats) in self.operations() {
            let failed: u64 = stats.errors.values().sum();
            let total = failed + stats.latencies.len();
            if failed * 100 > total {
                let reason = stats.reason.as_deref().unwrap_or("the node sent no valid response");
                let name = operation.as_str();
                return Err(CliError::Failed(format!(
                    "{failed} of {total} {name} requests failed: {reason}"
                )));
            }
        }
        Ok(())
    }

    fn operation_mut(&mut self, operation: Operation) -> Option<&mut OperationStats> {
        match self.by_operation.entry(operation) {
            Entry::Occupied(occupied) => Some(occupied.into_mut()),
            Entry::Vacant(vacant) => Some(vacant.insert(OperationStats::new()?)),
        }
    }

    /// Adds the statistics in `other` to `self`.
    pub(crate) fn merge(&mut self, other: Self) {
        self.unsent += other.unsent;
        for (operation, source) in other.by_operation {
            let Some(target) = self.operation_mut(operation) else { continue };
            // This cannot fail, because both histograms have the same bounds.
            let _ = target.latencies.add(&source.latencies);
            target.reason = target.reason.take().or(source.reason);
            for (error, count) in source.errors {
                *target.errors.entry(error).or_default() += count;
            }
        }
    }

    /// Returns the statistics for each operation type that occurred.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (Operation, &OperationStats)> {
        self.by_operation.iter().map(|(operation, operation_stats)| (*operation, operation_stats))
    }

    /// Returns the number of successful requests.
    pub(crate) fn success_count(&self) -> u64 {
        self.by_operation.values().map(|operation_stats| operation_stats.latencies.len()).sum()
    }

    /// Returns the number of requests that failed or were rejected.
    pub(crate) fn error_count(&self) -> u64 {
        self.by_operation.values().flat_map(|operation_stats| operation_stats.errors.values()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pacer_reports_scheduled_time_of_late_requests() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let pacer = Pacer::new(Duration::from_millis(1));
        std::thread::scope(|scope| {
            scope.spawn(|| pacer.run());
            while pacer.due_permits.available_permits() < 50 {
                std::thread::sleep(Duration::from_millis(1));
            }
            runtime.block_on(async {
                // The first request was due at least 49 ms ago, and the second one 1 ms after the first.
                let first = pacer.next_due().await.unwrap();
                assert!(first.elapsed() >= Duration::from_millis(45), "{:?}", first.elapsed());
                assert_eq!(pacer.next_due().await.unwrap() - first, Duration::from_millis(1));
            });
            assert!(pacer.stop() >= 40);
            assert!(runtime.block_on(pacer.next_due()).is_none());
        });
    }
}
