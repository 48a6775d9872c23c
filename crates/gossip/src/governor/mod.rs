//! How fast repair may go, so that it never takes the node away from its clients.
//!
//! One [`Governor`] a node, over all of its sessions. What repair sends and what it takes in is spent from one
//! bucket: on either side it costs the node the same things, its processors, its store's critical section and its
//! disk. Work is done in small slices (a frame, at most), each waits for [`Governor::ready_at`].
//!
//! | file | what it holds |
//! |---|---|
//! | this file | bytes spent at a rate; the rate that people see |
//! | `control` | what rate, from how long clients' requests take |

mod control;

use std::num::NonZeroU64;
use std::time::Duration;

pub use api::Brake;
use control::RateController;

/// Repair that is held back is done in slices of this many bytes: frames are cut to that, and the rows of one take a
/// node a few milliseconds.
const SLICE_BYTES: u64 = 32 << 10;
/// ... and has credit for no more than this at any time.
const WINDOW_BYTES: u64 = 512 << 10;

/// What the governor is told by its operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GovernorConfig {
    /// Bytes a second that repair never exceeds, sent and taken in together; none for no such limit.
    pub max_bytes_per_second: Option<NonZeroU64>,
    /// Whether repair is slowed down while clients' requests take longer than they did lately.
    pub adaptive: bool,
}

impl Default for GovernorConfig {
    fn default() -> Self {
        Self { max_bytes_per_second: None, adaptive: true }
    }
}

/// Clients' requests that ended within one window of 250 ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForegroundLoad {
    /// How many.
    pub requests: u64,
    /// The 99th percentile of how long they took, in microseconds; 0 where there were none.
    pub p99_us: u64,
}

/// What people see of a governor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GovernorStatus {
    /// Bytes a second that repair is held to now; none when it may go as fast as it can.
    pub limit_bytes_per_second: Option<u64>,
    /// What holds it to that.
    pub brake: Brake,
    /// Bytes a second of repair, sent and taken in, over about the last second.
    pub rate_bytes_per_second: u64,
    /// The 99th percentile of how long clients' requests took lately, in microseconds; none while there are too few.
    pub p99_us: Option<u64>,
    /// What it is without much repair, in microseconds; none before it is known.
    pub baseline_p99_us: Option<u64>,
}

/// Says when more repair may be done.
#[derive(Clone, Debug)]
pub struct Governor {
    config: GovernorConfig,
    bucket: LeakyBucket,
    controller: RateController,
    meter: RateMeter,
    /// Bytes that credit was given for, spent then, that have not come.
    prepaid_bytes: u64,
}

impl Governor {
    /// Repair that may begin at once.
    pub fn new(config: GovernorConfig, now: Duration) -> Self {
        let mut governor = Self {
            config,
            bucket: LeakyBucket::new(None, now),
            controller: RateController::new(now),
            meter: RateMeter::new(now),
            prepaid_bytes: 0,
        };
        governor.bucket.set_rate(now, governor.rate_limit());
        governor
    }

    /// Learns how the clients' requests of the last window went.
    pub fn record_foreground(&mut self, now: Duration, load: ForegroundLoad) {
        self.meter.advance(now);
        self.controller.record_window(now, load);
        self.bucket.set_rate(now, self.rate_limit());
    }

    /// Repair has sent this many bytes.
    pub fn record_sent(&mut self, now: Duration, bytes: u64) {
        self.record_traffic(now, bytes);
        self.bucket.spend(now, bytes);
    }

    /// Credit was given to a peer for this many bytes: they are waited for before more is given, whenever they come.
    pub fn record_credit_granted(&mut self, now: Duration, bytes: u64) {
        // Without a rate nothing is paid: not now, and not for what comes once there is one.
        if self.rate_limit().is_some() {
            self.prepaid_bytes = self.prepaid_bytes.saturating_add(bytes);
            self.bucket.spend(now, bytes);
        }
    }

    /// Repair has taken in this many bytes, of which `data` may have had credit.
    pub fn record_received(&mut self, now: Duration, bytes: u64, data_bytes: u64) {
        let prepaid = data_bytes.min(bytes).min(self.prepaid_bytes);
        self.prepaid_bytes -= prepaid;
        self.record_traffic(now, bytes);
        self.bucket.spend(now, bytes - prepaid);
    }

    /// The repair that credit was given for has ended: what has not come will not.
    pub fn refund_unused_credit(&mut self, now: Duration) {
        self.bucket.refund(now, std::mem::take(&mut self.prepaid_bytes));
    }

    fn record_traffic(&mut self, now: Duration, bytes: u64) {
        self.meter.add(now, bytes);
        self.controller.record_traffic(now, bytes);
        self.bucket.set_rate(now, self.rate_limit());
    }

    /// Bytes that may be sent, or given credit for, each time it is ready: many where nothing holds repair back.
    pub fn slice_bytes(&self) -> u64 {
        if self.rate_limit().is_some() { SLICE_BYTES } else { u64::MAX }
    }

    /// Bytes that may be on their way here: few while there are clients, as they come whatever happens meanwhile.
    pub fn window_bytes(&self) -> u64 {
        let is_unthrottled =
            self.rate_limit().is_none() && (!self.config.adaptive || self.controller.is_unthrottled());
        if is_unthrottled { u64::MAX } else { WINDOW_BYTES }
    }

    /// When the next slice of repair may be sent, or the next one asked for; not after `now`: at once. It changes with
    /// every call that changes the governor, in either direction.
    pub fn ready_at(&self, now: Duration) -> Duration {
        let paused_until = if self.config.adaptive { self.controller.paused_until() } else { None };
        self.bucket.ready_at().max(paused_until.unwrap_or_default()).max(now)
    }

    /// What people see.
    pub fn status(&self, now: Duration) -> GovernorStatus {
        let limit = self.rate_limit();
        let is_adaptive_limit = self.config.adaptive
            && self.controller.limit().is_some_and(|adaptive_limit| Some(adaptive_limit) == limit);
        let round = |number: f64| number.round() as u64;
        GovernorStatus {
            limit_bytes_per_second: limit.map(round),
            brake: match limit {
                None => Brake::None,
                Some(_) if is_adaptive_limit => self.controller.brake(),
                Some(_) => Brake::Cap,
            },
            rate_bytes_per_second: round(self.meter.rate(now)),
            p99_us: self.controller.p99_us().map(round),
            baseline_p99_us: self.controller.baseline_us().map(round),
        }
    }

    /// Bytes a second that hold now.
    fn rate_limit(&self) -> Option<f64> {
        let cap = self.config.max_bytes_per_second.map(|rate| rate.get() as f64);
        let adaptive_limit = if self.config.adaptive { self.controller.limit() } else { None };
        match (cap, adaptive_limit) {
            (Some(cap), Some(adaptive_limit)) => Some(cap.min(adaptive_limit)),
            (cap, adaptive_limit) => cap.or(adaptive_limit),
        }
    }
}

// A bucket of bytes that fills at a rate and may be overdrawn by one piece of work: the work is done when it is
// ready, and what it took is waited for afterwards (a virtual scheduling "leaky bucket", ITU-T I.371).

/// What a bucket may hold in reserve, as time at its rate: more would let a burst through that clients feel.
const BURST_DURATION: Duration = Duration::from_millis(20);

/// Bytes spent at a rate.
#[derive(Clone, Debug)]
pub(crate) struct LeakyBucket {
    /// Bytes a second; none lets everything through.
    rate: Option<f64>,
    /// Bytes spent and not yet made good, as of `at`; below zero: in reserve.
    debt: f64,
    updated_at: Duration,
}

impl LeakyBucket {
    /// Empty of debt.
    fn new(rate: Option<f64>, now: Duration) -> Self {
        Self { rate, debt: 0.0, updated_at: now }
    }

    /// Another rate from now on. What is owed stays owed, in bytes.
    fn set_rate(&mut self, now: Duration, rate: Option<f64>) {
        self.advance(now);
        self.rate = rate;
    }

    /// These bytes were worked through.
    fn spend(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        if self.rate.is_some() {
            self.debt += bytes as f64;
        }
    }

    /// These bytes were spent and will not be worked through.
    fn refund(&mut self, now: Duration, bytes: u64) {
        self.advance(now);
        self.debt -= bytes as f64;
        self.advance(now);
    }

    /// When the debt is made good.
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

// The rate of repair that people see.

/// Bytes a second over about the last second: a mean of means, so that the slice that has just gone is no jump. Looked at
/// right behind a slice, as it is, a single mean would show more than a cap that is kept.
#[derive(Clone, Debug)]
pub(crate) struct RateMeter {
    /// The mean of what went, and the mean of that.
    average: f64,
    smoothed: f64,
    updated_at: Duration,
}

/// How long either mean takes to forget, seconds.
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

    /// Does work in slices as soon as it may for ten seconds; gives the bytes done.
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
                "{total_bytes} of {expected}"
            );
        }
    }

    #[test]
    fn idle_time_does_not_accumulate_burst() {
        let mut bucket = LeakyBucket::new(Some(1_000_000.0), Duration::ZERO);
        let late = 3_600_000 * MS;
        let mut burst = 0;
        while bucket.ready_at() <= late {
            bucket.spend(late, 1_000);
            burst += 1_000;
        }
        assert!(burst <= 21_000, "{burst}");
    }

    #[test]
    fn rate_change_keeps_debt_and_unlimited_rate_clears_it() {
        let mut bucket = LeakyBucket::new(Some(1_000.0), Duration::ZERO);
        bucket.spend(Duration::ZERO, 1_000);
        assert_eq!(bucket.ready_at(), 1_000 * MS);
        bucket.set_rate(500 * MS, Some(5_000.0));
        assert_eq!(bucket.ready_at(), 600 * MS);
        bucket.set_rate(550 * MS, None);
        bucket.spend(550 * MS, 1 << 40);
        assert!(bucket.ready_at() <= 550 * MS);
        bucket.set_rate(560 * MS, Some(1_000.0));
        assert!(bucket.ready_at() <= 560 * MS);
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

    /// People look right behind a slice, when it is highest.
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
