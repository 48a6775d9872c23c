//! The governor, which keeps repair from delaying client (*foreground*) requests.
//!
//! Each node has one [`Governor`] for all of its anti-entropy sessions. Repair runs in short *slices*, each of which
//! reads or stores about one frame. Two independent limits can delay the next slice:
//!
//! * The `share` module limits the time in which repair works, but only while requests wait.
//! * The operator's *cap* limits the bytes. Sent and received bytes are charged to the same leaky bucket. Incoming
//!   traffic is limited by flow control: a peer may send only the bytes for which this node has granted *credit*.

mod share;

use std::num::NonZeroU64;
use std::time::Duration;

// `Brake` is the public API's name for the reason why repair is throttled.
pub use api::Brake;
use share::TimeShare;

/// The slice size, and thus the frame size, while the share or the cap is low. A node processes one slice in a few
/// milliseconds.
const SLICE_BYTES: u64 = 32 << 10;
/// Small slices are less efficient, so they are used only below this share.
const SMALL_SLICE_SHARE: f64 = 0.25;
/// The lower bound of [`Governor::credit_bytes_max`].
const CAPPED_CREDIT_BYTES_MIN: u64 = 512 << 10;

/// The operator's settings for the governor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GovernorConfig {
    /// An optional fixed limit on repair traffic, sent and received combined.
    pub max_bytes_per_second: Option<NonZeroU64>,
    /// Whether repair gives way while client requests wait.
    pub adaptive: bool,
}

impl Default for GovernorConfig {
    fn default() -> Self {
        Self { max_bytes_per_second: None, adaptive: true }
    }
}

/// Statistics of the client requests that completed within one window, which is the time since the last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForegroundLoad {
    pub requests: u64,
    pub total_latency: Duration,
    /// Whether fewer requests have completed than were in flight when the window began.
    pub is_stalled: bool,
    /// The 99th percentile latency of about the last second in microseconds, if there were requests.
    pub p99_us: Option<u64>,
}

/// The governor's state, for status reporting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GovernorStatus {
    /// The current rate limit, or `None` if repair is unthrottled.
    pub limit_bytes_per_second: Option<u64>,
    /// The operator's limit.
    pub cap_bytes_per_second: Option<u64>,
    /// The percentage of the time in which repair pauses for clients, or would pause if it were running.
    pub paused_percent: u32,
    /// The reason for the limit.
    pub throttle_reason: Brake,
    /// The repair traffic, sent and received combined, over about the last second.
    pub rate_bytes_per_second: u64,
    /// The recent 99th percentile of client latency in microseconds, or `None` if there are too few requests.
    pub p99_us: Option<u64>,
    /// The 99th percentile of client latency without repair, or `None` until it has been measured.
    pub baseline_p99_us: Option<u64>,
}

/// Decides when the next slice of repair can run.
#[derive(Clone, Debug)]
pub struct Governor {
    config: GovernorConfig,
    bucket: LeakyBucket,
    time_share: TimeShare,
    meter: RateMeter,
    /// Counts the microseconds in which repair works.
    work_meter: RateMeter,
    working_since: Option<Duration>,
    p99_us: Option<u64>,
    /// The bytes that were charged to the bucket when credit was granted, but have not arrived yet.
    prepaid_bytes: u64,
}

impl Governor {
    /// Creates a governor that allows repair to start immediately.
    pub fn new(config: GovernorConfig, now: Duration) -> Self {
        Self {
            config,
            bucket: LeakyBucket::new(config.max_bytes_per_second.map(|cap| cap.get() as f64), now),
            time_share: TimeShare::new(now),
            meter: RateMeter::new(now),
            work_meter: RateMeter::new(now),
            working_since: None,
            p99_us: None,
            prepaid_bytes: 0,
        }
    }

    /// Records the client load of the window that just ended.
    pub fn record_foreground_load(&mut self, now: Duration, load: ForegroundLoad) {
        self.set_working(now, self.working_since.is_some());
        self.time_share.record_window(now, load, self.config.adaptive);
        self.p99_us = load.p99_us;
    }

    /// Records whether any repair reads or writes the store from now on.
    pub fn set_working(&mut self, now: Duration, is_working: bool) {
        if let Some(since) = std::mem::replace(&mut self.working_since, is_working.then_some(now)) {
            let duration = now.saturating_sub(since);
            self.time_share.record_work(now, duration);
            self.work_meter.add(now, duration.as_micros() as u64);
        }
    }

    pub fn record_sent(&mut self, now: Duration, bytes: u64) {
        self.meter.add(now, bytes);
        self.bucket.spend(now, bytes);
    }

    /// Charges credit to the bucket as soon as this node grants it to a peer. The next grant then waits for
    /// the bucket, regardless of when the peer's data arrives.
    pub fn record_credit_granted(&mut self, now: Duration, bytes: u64) {
        // While there is no rate limit, credit is not charged in advance.
        if self.cap().is_some() {
            self.prepaid_bytes = self.prepaid_bytes.saturating_add(bytes);
            self.bucket.spend(now, bytes);
        }
    }

    /// Records `bytes` of received repair traffic. `data_bytes` is the part that is subject to flow control,
    /// which may already have been charged as credit.
    pub fn record_received(&mut self, now: Duration, bytes: u64, data_bytes: u64) {
        let prepaid = data_bytes.min(bytes).min(self.prepaid_bytes);
        self.prepaid_bytes -= prepaid;
        self.meter.add(now, bytes);
        self.bucket.spend(now, bytes - prepaid);
    }

    /// Refunds the credit that was charged but not used. Call this when the repair has ended.
    pub fn refund_unused_credit(&mut self, now: Duration) {
        self.bucket.refund(now, std::mem::take(&mut self.prepaid_bytes));
    }

    /// Returns the number of bytes that can be sent, or granted as credit, each time the governor is ready.
    pub fn slice_bytes(&self) -> u64 {
        match (self.time_share.share(), self.cap()) {
            (Some(..SMALL_SLICE_SHARE), _) => SLICE_BYTES,
            (_, Some(cap)) => SLICE_BYTES.max((cap as f64 * BURST_DURATION.as_secs_f64()) as u64),
            (_, None) => u64::MAX,
        }
    }

    /// Returns the maximum credit that a peer can have outstanding. One second of the cap covers any usual round trip,
    /// and limits the burst of a peer that has saved its credit.
    pub fn credit_bytes_max(&self) -> u64 {
        self.cap().map_or(u64::MAX, |cap| cap.max(CAPPED_CREDIT_BYTES_MIN))
    }

    /// Returns whether repair has used up its share of the time.
    pub fn is_paused(&self, now: Duration) -> bool {
        now < self.time_share.resume_at()
    }

    /// Returns the time at which the next slice can be sent or requested, which is `now` if repair can
    /// proceed immediately. Any mutating call can move this time in either direction.
    pub fn ready_at(&self, now: Duration) -> Duration {
        self.bucket.ready_at().max(self.time_share.resume_at()).max(now)
    }

    /// While a repair runs, the status expresses its share of the time as the rate that the share allows.
    pub fn status(&self, now: Duration, is_repairing: bool) -> GovernorStatus {
        let (rate, share) = (self.meter.rate(now), self.time_share.share());
        let rate_while_working = rate * 1e6 / self.work_meter.rate(now).max(1.0);
        let share_limit = share
            .map(|share| (share * rate_while_working).round() as u64)
            .filter(|limit| is_repairing && self.cap().is_none_or(|cap| *limit < cap));
        GovernorStatus {
            limit_bytes_per_second: share_limit.or(self.cap()),
            cap_bytes_per_second: self.cap(),
            paused_percent: share.map_or(0, |share| ((1.0 - share) * 100.0) as u32),
            throttle_reason: match (share_limit, self.cap()) {
                (Some(_), _) => self.time_share.throttle_reason(),
                (None, Some(_)) => Brake::Cap,
                (None, None) => Brake::None,
            },
            rate_bytes_per_second: rate.round() as u64,
            p99_us: self.p99_us,
            baseline_p99_us: self.time_share.baseline_p99_us(),
        }
    }

    fn cap(&self) -> Option<u64> {
        self.config.max_bytes_per_second.map(NonZeroU64::get)
    }
}

/// The bucket allows a burst of up to `rate * BURST_DURATION` bytes. Clients would notice larger bursts.
const BURST_DURATION: Duration = Duration::from_millis(20);

/// A rate limiter that allows one slice to overdraw the bucket. It then delays the next slice until the debt
/// is repaid. This is the virtual scheduling form of the leaky bucket (ITU-T I.371).
#[derive(Clone, Debug)]
pub(crate) struct LeakyBucket {
    /// The rate in bytes per second, or `None` for no limit.
    rate: Option<f64>,
    /// The bytes spent but not yet repaid, as of `updated_at`. A negative value is the allowance for a burst.
    debt: f64,
    updated_at: Duration,
}

impl LeakyBucket {
    fn new(rate: Option<f64>, now: Duration) -> Self {
        Self { rate, debt: 0.0, updated_at: now }
    }

    fn spend(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        if self.rate.is_some() {
            self.debt += bytes as f64;
        }
    }

    /// Gives back bytes that were spent in advance but not used.
    fn refund(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        self.debt -= bytes as f64;
        // Calling `advance` again caps the refunded allowance at the maximum burst.
        self.advance(now);
    }

    /// Returns the time at which the debt is repaid.
    fn ready_at(&self) -> Duration {
        match self.rate {
            Some(rate) if self.debt > 0.0 => self
                .updated_at
                .saturating_add(Duration::try_from_secs_f64(self.debt / rate).unwrap_or(Duration::MAX)),
            _ => self.updated_at,
        }
    }

    fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.updated_at);
        self.updated_at = self.updated_at.max(now);
        self.debt = match self.rate {
            Some(rate) => {
                (self.debt - rate * elapsed.as_secs_f64()).max(-rate * BURST_DURATION.as_secs_f64())
            }
            None => 0.0,
        };
    }
}

/// Measures the repair rate over about the last second, for status reporting.
///
/// It uses double exponential smoothing. The rate is usually read right after a slice. A single moving
/// average spikes at that moment, and would appear to exceed the configured cap.
#[derive(Clone, Debug)]
pub(crate) struct RateMeter {
    /// The exponential moving average of the traffic, in bytes per second.
    average: f64,
    /// The exponential moving average of `average`.
    smoothed: f64,
    updated_at: Duration,
}

/// The time constant of both moving averages.
const METER_TIME_CONSTANT_SECS: f64 = 0.5;

impl RateMeter {
    fn new(now: Duration) -> Self {
        Self { average: 0.0, smoothed: 0.0, updated_at: now }
    }

    fn add(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        self.average += bytes as f64 / METER_TIME_CONSTANT_SECS;
    }

    fn advance(&mut self, now: Duration) {
        (self.average, self.smoothed) = self.averages(now);
        self.updated_at = self.updated_at.max(now);
    }

    fn rate(&self, now: Duration) -> f64 {
        self.averages(now).1
    }

    /// Returns the values of `average` and `smoothed` at `now`.
    fn averages(&self, now: Duration) -> (f64, f64) {
        let elapsed = now.saturating_sub(self.updated_at).as_secs_f64() / METER_TIME_CONSTANT_SECS;
        let decay = (-elapsed).exp();
        (self.average * decay, (self.smoothed + self.average * elapsed) * decay)
    }
}

#[cfg(test)]
mod bucket_tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Spends slices as fast as the bucket allows for ten seconds, and returns the total bytes.
    fn run_for_ten_seconds(bucket: &mut LeakyBucket, slice_bytes: u64) -> u64 {
        let (mut now, mut total_bytes) = (Duration::ZERO, 0);
        while now < 10_000 * MS {
            if bucket.ready_at() <= now {
                bucket.spend(now, slice_bytes);
                total_bytes += slice_bytes;
            }
            now = bucket.ready_at().max(now + MS / 10);
        }
        total_bytes
    }

    #[test]
    fn paces_work_at_configured_rate() {
        for (rate, slice_bytes) in [(1_000_000.0, 65_536), (1_000_000.0, 1_000), (50_000.0, 524_288)] {
            let total_bytes =
                run_for_ten_seconds(&mut LeakyBucket::new(Some(rate), Duration::ZERO), slice_bytes);
            let expected = rate * 10.0;
            assert!(
                (total_bytes as f64 - expected).abs() <= slice_bytes as f64 + rate * 0.03,
                "spent {total_bytes} bytes, expected about {expected}"
            );
        }
    }

    #[test]
    fn idle_time_does_not_increase_burst() {
        let mut bucket = LeakyBucket::new(Some(1_000_000.0), Duration::ZERO);
        let one_hour_later = 3_600_000 * MS;
        let mut burst = 0;
        while bucket.ready_at() <= one_hour_later {
            bucket.spend(one_hour_later, 1_000);
            burst += 1_000;
        }
        assert!(burst <= 21_000, "{burst}");
    }

    #[test]
    fn tolerates_stalled_or_backward_clock() {
        let mut bucket = LeakyBucket::new(Some(1_000.0), 5_000 * MS);
        bucket.spend(1_000 * MS, 100);
        assert_eq!(bucket.ready_at(), 5_100 * MS);
    }
}

#[cfg(test)]
mod meter_tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WINDOW_MS: u32 = 250;

    #[test]
    fn reports_rate_over_about_one_second() {
        let mut meter = RateMeter::new(Duration::ZERO);
        for n in 0..500_u32 {
            meter.add(n * 10 * MS, 1_000);
        }
        let now = 5_000 * MS;
        assert!((95_000.0..105_000.0).contains(&meter.rate(now)), "{}", meter.rate(now));
        assert!(meter.rate(now + 10_000 * MS) < 10.0);
    }

    /// The rate is read right after each slice, when it is highest.
    #[test]
    fn reported_rate_does_not_overshoot_cap() {
        let mut meter = RateMeter::new(Duration::ZERO);
        for n in 0..40_u32 {
            meter.add(n * WINDOW_MS * MS, 32 << 10);
            let rate = meter.rate(n * WINDOW_MS * MS);
            assert!(rate <= 1.03 * f64::from(128 << 10), "{rate}");
        }
    }
}

#[cfg(test)]
mod tests;
