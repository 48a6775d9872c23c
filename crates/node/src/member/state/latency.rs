//! Measures the latency of client requests in short windows. The governor (the rate limiter for repair
//! traffic) uses the result to slow repairs down when clients are affected.
//!
//! Recording a request costs two clock reads and two atomic increments. The buckets are log-linear, as in
//! HdrHistogram. Latencies are in microseconds, and the range between two consecutive powers of two has 16
//! buckets, so the relative error of a percentile is at most 1/16.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gossip::repair::governor::ForegroundLoad;

/// The p99 latency covers about this time, because a single window has too few requests.
const P99_PERIOD: Duration = Duration::from_secs(1);
/// The length of a window after a period without requests.
const IDLE_WINDOW: Duration = Duration::from_secs(5);

/// The base-2 logarithm of the number of buckets per power of two.
const SUB_BUCKET_BITS: u32 = 4;
/// Latencies are capped at this value, which is about a minute.
const MICROS_MAX: u64 = (1 << 26) - 1;
const BUCKET_COUNT: usize = bucket_index(MICROS_MAX) + 1;

/// A latency histogram for the current window.
#[derive(Debug)]
pub struct LatencyTracker {
    buckets: [AtomicU64; BUCKET_COUNT],
    /// The number of requests in all finished windows.
    total_requests: AtomicU64,
    started_requests: AtomicU64,
}

/// Counts a request as in flight, and records its latency when dropped. `T` points to the tracker.
#[derive(Debug)]
pub struct RequestTimer<T: Deref<Target = LatencyTracker>> {
    tracker: T,
    request_count: u64,
    /// `None` once the timer is discarded.
    started_at: Option<Instant>,
}

impl Default for LatencyTracker {
    fn default() -> Self {
        Self {
            buckets: [const { AtomicU64::new(0) }; BUCKET_COUNT],
            total_requests: AtomicU64::new(0),
            started_requests: AtomicU64::new(0),
        }
    }
}

impl LatencyTracker {
    pub fn start_timer(&self) -> RequestTimer<&Self> {
        RequestTimer::start(self)
    }

    fn record(&self, latency: Duration, request_count: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).min(MICROS_MAX);
        if let Some(count) = self.buckets.get(bucket_index(micros)) {
            count.fetch_add(request_count, Ordering::Relaxed);
        }
    }

    /// Returns the number of requests in all finished windows.
    pub fn total_requests(&self) -> u64 {
        self.total_requests.load(Ordering::Relaxed)
    }
}

/// Divides the requests of a [`LatencyTracker`] into windows.
#[derive(Debug)]
pub struct LoadSampler {
    window_started_at: Instant,
    requests_started_before_window: u64,
    period_started_at: Instant,
    /// The histogram of the finished windows since `period_started_at`.
    period_counts: Vec<u64>,
    p99_us: Option<u64>,
}

impl LoadSampler {
    pub fn new(now: Instant) -> Self {
        Self {
            window_started_at: now,
            requests_started_before_window: 0,
            period_started_at: now,
            period_counts: vec![0; BUCKET_COUNT],
            p99_us: None,
        }
    }

    /// Returns the end of the current window. A repair must give way quickly, whereas an idle node should rarely wake.
    pub fn window_end(&self, is_repairing: bool) -> Instant {
        self.window_started_at
            + match (is_repairing, self.p99_us) {
                (true, _) => Duration::from_millis(25),
                (false, Some(_)) => Duration::from_millis(250),
                (false, None) => IDLE_WINDOW,
            }
    }

    /// Returns the load of the current window, and starts a new window.
    pub fn finish_window(&mut self, tracker: &LatencyTracker, now: Instant) -> ForegroundLoad {
        let (mut requests, mut total_micros) = (0, 0);
        for (index, (bucket, period_count)) in tracker.buckets.iter().zip(&mut self.period_counts).enumerate()
        {
            if bucket.load(Ordering::Relaxed) > 0 {
                let count = bucket.swap(0, Ordering::Relaxed);
                requests += count;
                *period_count += count;
                total_micros += count * bucket_upper_bound(index);
            }
        }
        tracker.total_requests.fetch_add(requests, Ordering::Relaxed);
        let is_stalled = tracker.total_requests() < self.requests_started_before_window;
        self.requests_started_before_window = tracker.started_requests.load(Ordering::Relaxed);
        self.window_started_at = now;
        if now >= self.period_started_at + P99_PERIOD {
            (self.p99_us, self.period_started_at) = (p99_us(&self.period_counts), now);
            self.period_counts.fill(0);
        }
        ForegroundLoad {
            requests,
            total_latency: Duration::from_micros(total_micros),
            is_stalled,
            p99_us: self.p99_us,
        }
    }
}

fn p99_us(counts: &[u64]) -> Option<u64> {
    let requests_above_p99 = counts.iter().sum::<u64>() / 100;
    let mut cumulative = 0;
    // Search from the slowest bucket down for the one that contains the 99th percentile.
    let index = counts.iter().rposition(|count| {
        cumulative += count;
        cumulative > requests_above_p99
    });
    index.map(bucket_upper_bound)
}

impl<T: Deref<Target = LatencyTracker>> RequestTimer<T> {
    pub fn start(tracker: T) -> Self {
        Self::start_many(tracker, 1)
    }

    /// Times requests that run together.
    pub fn start_many(tracker: T, request_count: u64) -> Self {
        tracker.started_requests.fetch_add(request_count, Ordering::Relaxed);
        Self { tracker, request_count, started_at: Some(Instant::now()) }
    }

    /// Counts the time as that of `count` requests that ran one after another.
    pub fn finish_group(mut self, count: u64) {
        if count == 0 {
            return self.discard();
        }
        if let Some(started_at) = self.started_at.take() {
            self.tracker.started_requests.fetch_add(count - 1, Ordering::Relaxed);
            self.tracker.record(started_at.elapsed().div_f64(count as f64), count);
        }
    }

    /// Excludes the request from all statistics.
    pub fn discard(&mut self) {
        if self.started_at.take().is_some() {
            self.tracker.started_requests.fetch_sub(self.request_count, Ordering::Relaxed);
        }
    }
}

impl<T: Deref<Target = LatencyTracker>> Drop for RequestTimer<T> {
    fn drop(&mut self) {
        if let Some(started_at) = self.started_at {
            self.tracker.record(started_at.elapsed(), self.request_count);
        }
    }
}

/// Returns the bucket for a latency. Below 32 microseconds, each value has its own bucket.
const fn bucket_index(micros: u64) -> usize {
    let power = micros.checked_ilog2();
    match power {
        Some(power) if power > SUB_BUCKET_BITS => {
            let shift = power - SUB_BUCKET_BITS;
            ((shift as usize) << SUB_BUCKET_BITS) + (micros >> shift) as usize
        }
        _ => micros as usize,
    }
}

/// Returns the largest latency in a bucket, in microseconds.
fn bucket_upper_bound(bucket: usize) -> u64 {
    let shift = (bucket >> SUB_BUCKET_BITS).saturating_sub(1);
    let mantissa = (bucket - (shift << SUB_BUCKET_BITS)) as u64;
    ((mantissa + 1) << shift) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICROSECOND: Duration = Duration::from_micros(1);

    fn finish_window(tracker: &LatencyTracker) -> ForegroundLoad {
        LoadSampler::new(Instant::now()).finish_window(tracker, Instant::now() + P99_PERIOD)
    }

    #[test]
    fn buckets_are_contiguous_and_bound_their_values() {
        for micros in
            (0..4_096).chain((12..26).flat_map(|power| [(1 << power) - 1, 1 << power, (1 << power) + 77]))
        {
            let index = bucket_index(micros);
            assert!(bucket_upper_bound(index) >= micros, "{micros}");
            assert!(
                bucket_upper_bound(index) - micros <= micros / 16,
                "{micros} is reported as {}",
                bucket_upper_bound(index)
            );
            assert!(index == 0 || bucket_upper_bound(index - 1) < micros, "{micros}");
        }
        assert_eq!(bucket_upper_bound(BUCKET_COUNT - 1), MICROS_MAX);
    }

    #[test]
    fn window_reports_only_its_own_requests() {
        let tracker = LatencyTracker::default();
        assert_eq!(finish_window(&tracker), ForegroundLoad::default());
        for n in 1..=1_000 {
            tracker.record(n * 10 * MICROSECOND, 1);
        }
        let window = finish_window(&tracker);
        assert_eq!(window.requests, 1_000);
        assert!((9_900..=10_600).contains(&window.p99_us.unwrap()), "{window:?}");
        assert!((5_005..5_300).contains(&window.total_latency.as_millis()), "{window:?}");
        assert_eq!(finish_window(&tracker), ForegroundLoad::default());
        tracker.record(3_600_000_000 * MICROSECOND, 1);
        assert_eq!(finish_window(&tracker).p99_us, Some(MICROS_MAX));
    }

    #[test]
    fn p99_ignores_one_outlier_in_101() {
        let tracker = LatencyTracker::default();
        (0..100).for_each(|_| tracker.record(10 * MICROSECOND, 1));
        tracker.record(1_000_000 * MICROSECOND, 1);
        assert_eq!(finish_window(&tracker).p99_us, Some(10));
        (0..98).for_each(|_| tracker.record(10 * MICROSECOND, 1));
        (0..2).for_each(|_| tracker.record(1_000 * MICROSECOND, 1));
        assert!(finish_window(&tracker).p99_us >= Some(1_000));
    }

    #[test]
    fn window_is_stalled_only_if_a_request_outlasts_it() {
        let (tracker, mut sampler) = (LatencyTracker::default(), LoadSampler::new(Instant::now()));
        let mut is_stalled = || sampler.finish_window(&tracker, Instant::now()).is_stalled;
        let timer = tracker.start_timer();
        assert_eq!([is_stalled(), is_stalled(), is_stalled()], [false, true, true]);
        drop(timer);
        assert_eq!([is_stalled(), is_stalled()], [false, false]);
    }

    #[test]
    fn discarded_request_neither_counts_nor_stalls_later_windows() {
        let (tracker, mut sampler) = (LatencyTracker::default(), LoadSampler::new(Instant::now()));
        tracker.start_timer().discard();
        for _ in 0..3 {
            assert_eq!(sampler.finish_window(&tracker, Instant::now()), ForegroundLoad::default());
        }
    }

    #[test]
    fn counts_request_when_timer_is_dropped() {
        let tracker = LatencyTracker::default();
        let timer = tracker.start_timer();
        assert_eq!(finish_window(&tracker).requests, 0);
        drop(timer);
        assert_eq!(finish_window(&tracker).requests, 1);
    }

    #[test]
    fn group_counts_as_the_requests_that_it_has_served() {
        let tracker = LatencyTracker::default();
        let mut sampler = LoadSampler::new(Instant::now());
        tracker.start_timer().finish_group(32);
        tracker.start_timer().finish_group(0);
        assert_eq!(sampler.finish_window(&tracker, Instant::now()).requests, 32);
        let _unfinished = tracker.start_timer();
        assert!(!sampler.finish_window(&tracker, Instant::now()).is_stalled);
        assert!(sampler.finish_window(&tracker, Instant::now()).is_stalled);
    }
}
