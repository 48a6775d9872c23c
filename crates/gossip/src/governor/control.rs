//! Computes the adaptive rate limit of repair from client latency.
//!
//! The limit is a *share* of the *full rate*, which is the rate of unthrottled repair. The share follows the
//! gradient algorithm of Netflix's concurrency-limits ("Performance Under Load", 2018; based on TCP Vegas,
//! Brakmo and Peterson 1994). The *gradient* is the ratio of tolerated to observed latency. After each
//! latency sample, the controller multiplies the share by the gradient if the gradient is below 1. It then
//! adds a small step to the share.
//!
//! The *baseline* is the client latency without repair. The baseline and the full rate cannot be observed at
//! the same time, so they are measured in turn, as in BBR (Cardwell et al. 2016). To measure the baseline,
//! repair occasionally pauses. To measure the full rate, it briefly runs unthrottled, which is called a
//! *probe*.
//!
//! Client load is reported in *windows* of about 250 ms. In names, *idle* usually refers to the clients:
//! `previous_idle_rate` is a repair rate without client load. Repair rates are in bytes per second.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Brake, ForegroundLoad};

/// The share of the full rate that repair always gets.
pub(super) const SHARE_MIN: f64 = 0.25;
/// The share at which a new repair starts while clients are active.
const INITIAL_SHARE: f64 = 0.25;
/// The amount added to the share for each latency sample.
const SHARE_STEP: f64 = 0.02;
/// The factor by which latency can exceed the baseline before repair slows down.
const LATENCY_TOLERANCE_FACTOR: f64 = 1.4;
/// An increase of up to this many microseconds over the baseline is always tolerated, so that noise in very
/// low latencies is ignored.
const TOLERATED_INCREASE_MIN_US: f64 = 200.0;
/// The smallest factor by which a single sample can scale the share.
const GRADIENT_MIN: f64 = 0.5;
/// A latency sample is complete after this many requests, or after [`SAMPLE_WINDOWS_MAX`] windows.
const REQUESTS_PER_SAMPLE: u64 = 50;
const SAMPLE_WINDOWS_MAX: u32 = 4;
/// Clients count as idle if their request rate over about the last second is below this.
const IDLE_REQUESTS_PER_SECOND: f64 = 5.0;
/// The period over which the request rate is measured.
const REQUEST_RATE_PERIOD_SECS: f64 = 0.99;
/// The weights of a new sample in the moving averages of the current latency and the baseline.
const LATENCY_WEIGHT: f64 = 0.4;
const BASELINE_WEIGHT: f64 = 0.15;
/// Repair pauses to measure the baseline again once the last measurement is this old.
const BASELINE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between pauses while there is no baseline yet.
const BASELINE_RETRY_DELAY: Duration = Duration::from_secs(3);
/// A repair is not paused until it has transferred this much, because a smaller repair takes less time than a
/// pause.
const PAUSE_THRESHOLD_BYTES: u64 = 256 << 10;
/// The maximum duration of a pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The interval between probes of the full rate. Probes take less than 1% of the time, so that they do not
/// affect the clients' 99th percentile.
const PROBE_INTERVAL: Duration = Duration::from_secs(40);
/// The shorter interval that precedes each of the first `INITIAL_PROBE_COUNT` probes.
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_secs(25);
const INITIAL_PROBE_COUNT: u32 = 2;
/// How long a repair must run before its first probe.
const PROBE_START_DELAY: Duration = Duration::from_secs(25);
/// A probe ignores this initial period, because the sender first uses up its flow control credit in a burst.
/// The probe then measures for `PROBE_DURATION`.
const PROBE_WARMUP: Duration = Duration::from_millis(40);
const PROBE_DURATION: Duration = Duration::from_millis(150);
/// The assumed full rate before the first probe. The estimate rises if repair runs faster while clients are
/// idle.
const DEFAULT_FULL_RATE: f64 = 4e6;
/// The weight of an idle window in the moving average that estimates the full rate.
const IDLE_RATE_WEIGHT: f64 = 0.3;
/// Scales down a repair rate that was measured while clients were idle. Under client load, repair is slower
/// because it must share the CPU.
const IDLE_RATE_DISCOUNT: f64 = 0.8;
/// Before the first probe, the full rate is only an estimate, so the share can exceed 1, up to this limit.
const SHARE_MAX_BEFORE_PROBE: f64 = 1_000.0;
/// The relative growth of the share per sample before the first probe.
const SHARE_GROWTH_BEFORE_PROBE: f64 = 0.1;
/// If repair uses less than this fraction of its limit for several windows, the full rate was overestimated.
const LIMIT_UTILIZATION_MIN: f64 = 0.8;
/// The weight of a window in the mean repair rate. Smoothing is needed because frames are sent in bursts, as
/// flow control credit arrives.
const MEAN_RATE_WEIGHT: f64 = 0.2;
/// The number of windows that the mean repair rate must cover before it is compared with the limit.
const MEAN_RATE_WINDOWS_MIN: u32 = 6;
/// A shorter window counts as this long, so that rates are never computed over a near-zero duration.
const WINDOW_SECS_MIN: f64 = 0.05;
/// A probe that transfers fewer bytes than this is discarded.
const PROBE_BYTES_MIN: u64 = 16 << 10;
/// Traffic after a gap of this length counts as a new repair.
const REPAIR_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The controller's current mode of pacing repair.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// Clients are idle, so repair runs at full speed.
    Unthrottled,
    /// Repair is limited to its share of the full rate.
    Paced,
    /// Repair is stopped to measure the baseline, until a whole window has passed without repair traffic.
    Paused { since: Duration },
    /// Repair runs unthrottled to measure the full rate. Bytes are counted from the end of the warmup.
    ProbingRate { since: Duration, warmup_ended_at: Option<Duration>, bytes: u64, last_transfer_at: Duration },
}

/// A latency sample, accumulated over one or more windows.
#[derive(Clone, Copy, Debug, Default)]
struct LatencySample {
    request_count: u64,
    p99_us: u64,
    window_count: u32,
    /// Whether repair was active in these windows or immediately before them.
    during_repair: bool,
}

/// The duration in seconds and the request count of each window in the last second.
#[derive(Clone, Debug, Default)]
struct RequestRateMeter(VecDeque<(f64, u64)>);

impl RequestRateMeter {
    /// Adds a window, and returns the requests per second. Older windows are dropped entirely, so one second
    /// without requests always counts as idle.
    fn record_and_get_rate(&mut self, seconds: f64, requests: u64) -> f64 {
        self.0.push_back((seconds, requests));
        let mut total_seconds: f64 = self.0.iter().map(|(seconds, _)| seconds).sum();
        while let Some((oldest_seconds, _)) = self
            .0
            .front()
            .filter(|(oldest_seconds, _)| total_seconds - oldest_seconds >= REQUEST_RATE_PERIOD_SECS)
        {
            total_seconds -= oldest_seconds;
            self.0.pop_front();
        }
        self.0.iter().map(|(_, requests)| *requests as f64).sum::<f64>() / total_seconds
    }
}

/// Adapts the rate limit of repair to client latency. All times are [`crate::clock::Now::mono`] values.
#[derive(Clone, Debug)]
pub(super) struct RateController {
    phase: Phase,
    share: f64,
    /// The measured full rate while clients are active, or `None` before the first probe.
    measured_full_rate: Option<f64>,
    /// The estimate of the full rate that is used before the first probe. It is based on the repair rate
    /// while clients were idle.
    estimated_full_rate: f64,
    last_probe_at: Duration,
    repair_started_at: Duration,
    /// The bytes transferred since `repair_started_at`.
    repair_bytes: u64,
    probe_count: u32,
    /// The repair rate in the previous window without client load.
    previous_idle_rate: f64,
    /// The number of consecutive windows with repair traffic and no client load.
    idle_repair_windows: u32,
    /// The mean repair rate over about the last five windows.
    mean_rate: f64,
    /// The number of windows that have contributed to `mean_rate`.
    mean_rate_windows: u32,
    /// Whether `measured_full_rate` has been corrected downward since the last probe.
    full_rate_corrected: bool,
    pending_sample: LatencySample,
    request_rate_meter: RequestRateMeter,
    p99_us: Option<f64>,
    baseline_us: Option<f64>,
    baseline_measured_at: Option<Duration>,
    last_pause_at: Option<Duration>,
    last_traffic_at: Option<Duration>,
    window_started_at: Duration,
    window_bytes: u64,
    last_window_had_repair: bool,
}

impl RateController {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            phase: Phase::Unthrottled,
            share: INITIAL_SHARE,
            measured_full_rate: None,
            estimated_full_rate: DEFAULT_FULL_RATE,
            last_probe_at: now,
            repair_started_at: now,
            repair_bytes: 0,
            probe_count: 0,
            previous_idle_rate: 0.0,
            idle_repair_windows: 0,
            mean_rate: 0.0,
            mean_rate_windows: 0,
            full_rate_corrected: false,
            pending_sample: LatencySample::default(),
            request_rate_meter: RequestRateMeter::default(),
            p99_us: None,
            baseline_us: None,
            baseline_measured_at: None,
            last_pause_at: None,
            last_traffic_at: None,
            window_started_at: now,
            window_bytes: 0,
            last_window_had_repair: false,
        }
    }

    /// Returns the current rate limit, or `None` if there is none.
    pub(super) fn limit(&self) -> Option<f64> {
        match self.phase {
            Phase::Paced if self.share >= 1.0 && self.measured_full_rate.is_some() => None,
            Phase::Paced | Phase::Paused { .. } => Some(self.paced_rate()),
            _ => None,
        }
    }

    /// Returns whether clients are idle, in which case repair is unthrottled.
    pub(super) fn are_clients_idle(&self) -> bool {
        self.phase == Phase::Unthrottled
    }

    fn paced_rate(&self) -> f64 {
        self.measured_full_rate.unwrap_or(self.estimated_full_rate) * self.share
    }

    /// Sets the full rate. Also rescales the share within its bounds, so that the rate limit changes as
    /// little as possible.
    fn set_measured_full_rate(&mut self, full_rate: f64) {
        self.share = (self.paced_rate() / full_rate.max(1.0)).clamp(SHARE_MIN, 1.0);
        self.measured_full_rate = Some(full_rate);
        // The mean rate was observed under the previous limit.
        (self.mean_rate, self.mean_rate_windows) = (0.0, 0);
    }

    /// If repair is paused, returns the time at which the pause times out.
    pub(super) fn paused_until(&self) -> Option<Duration> {
        match self.phase {
            Phase::Paused { since } => Some(since.saturating_add(PAUSE_MAX)),
            _ => None,
        }
    }

    /// Returns the reason why repair is throttled, which the API calls a `Brake`:
    ///
    /// - `Foreground`: client latency is high.
    /// - `Floor`: client latency remains high, although repair is at its minimum share.
    /// - `Recovering`: client latency is normal again, and the share is growing.
    pub(super) fn throttle_reason(&self) -> Brake {
        match self.limit() {
            None => Brake::None,
            Some(_) if self.latency_gradient().is_some_and(|gradient| gradient >= 1.0) => Brake::Recovering,
            Some(_) if self.share <= SHARE_MIN => Brake::Floor,
            Some(_) => Brake::Foreground,
        }
    }

    /// Returns the ratio of tolerated to observed latency. A value below 1 slows repair down.
    fn latency_gradient(&self) -> Option<f64> {
        let (p99, baseline) = (self.p99_us?, self.baseline_us?);
        let tolerated = (baseline * LATENCY_TOLERANCE_FACTOR).max(baseline + TOLERATED_INCREASE_MIN_US);
        Some(tolerated / p99.max(1.0))
    }

    pub(super) fn p99_us(&self) -> Option<f64> {
        self.p99_us
    }

    pub(super) fn baseline_us(&self) -> Option<f64> {
        self.baseline_us
    }

    pub(super) fn record_traffic(&mut self, now: Duration, bytes: u64) {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
        let is_new_repair =
            self.last_traffic_at.is_none_or(|at| now >= at.saturating_add(REPAIR_IDLE_TIMEOUT));
        self.last_traffic_at = Some(now);
        if is_new_repair {
            self.share = self.share.min(INITIAL_SHARE);
            (self.repair_started_at, self.repair_bytes) = (now, 0);
        }
        self.repair_bytes = self.repair_bytes.saturating_add(bytes);
        if self.phase == Phase::Paced && self.is_probe_due(now) {
            self.phase =
                Phase::ProbingRate { since: now, warmup_ended_at: None, bytes: 0, last_transfer_at: now };
        }
        self.record_probe_bytes(now, bytes);
    }

    /// Updates the controller at the end of a window.
    pub(super) fn record_window(&mut self, now: Duration, load: ForegroundLoad) {
        let elapsed = now.saturating_sub(self.window_started_at).as_secs_f64().max(WINDOW_SECS_MIN);
        let during_repair = self.window_bytes > 0;
        let repair_rate = self.window_bytes as f64 / elapsed;
        (self.window_started_at, self.window_bytes) = (now, 0);
        let previous_window_had_repair = std::mem::replace(&mut self.last_window_had_repair, during_repair);
        if self.request_rate_meter.record_and_get_rate(elapsed, load.requests) < IDLE_REQUESTS_PER_SECOND {
            if self.phase == Phase::Unthrottled {
                self.record_idle_window(repair_rate);
            }
            self.phase = Phase::Unthrottled;
            self.pending_sample = LatencySample::default();
            self.p99_us = None;
            return;
        }
        self.idle_repair_windows = 0;
        if self.phase == Phase::Unthrottled {
            self.phase = Phase::Paced;
        }
        self.adjust_to_observed_rate(repair_rate);
        self.accumulate_sample(now, load, during_repair || previous_window_had_repair);
        self.update_phase(now, load.requests);
    }

    /// Updates the estimate of the full rate while clients are idle. A window counts only if the windows
    /// before and after it also had repair traffic, which shows that repair ran for the whole window. Each
    /// call therefore uses the rate of the previous window.
    fn record_idle_window(&mut self, rate: f64) {
        let previous_rate = std::mem::replace(&mut self.previous_idle_rate, rate);
        self.idle_repair_windows = if rate > 0.0 { self.idle_repair_windows.saturating_add(1) } else { 0 };
        if self.idle_repair_windows >= 3 {
            // A small repair does not show how fast repair can be, so the estimate never drops below the
            // default.
            self.estimated_full_rate =
                ewma(Some(self.estimated_full_rate), previous_rate * IDLE_RATE_DISCOUNT, IDLE_RATE_WEIGHT)
                    .max(DEFAULT_FULL_RATE);
        }
    }

    /// Corrects the full rate or the share if the observed repair rate does not match the limit.
    fn adjust_to_observed_rate(&mut self, rate: f64) {
        if rate == 0.0 || matches!(self.phase, Phase::Paused { .. }) {
            (self.mean_rate, self.mean_rate_windows) = (0.0, 0);
            return;
        }
        self.mean_rate_windows += 1;
        let weight = MEAN_RATE_WEIGHT.max(1.0 / f64::from(self.mean_rate_windows));
        self.mean_rate += weight * (rate - self.mean_rate);
        if self.mean_rate_windows < MEAN_RATE_WINDOWS_MIN {
            return;
        }
        match self.limit() {
            None => {
                self.measured_full_rate = self.measured_full_rate.map(|current| current.max(self.mean_rate))
            }
            // No probe has measured the full rate yet, so there is no measurement to correct. If repair stays
            // well below its limit, lower the share.
            Some(limit) if self.measured_full_rate.is_none() => {
                if self.phase == Phase::Paced && self.mean_rate < LIMIT_UTILIZATION_MIN * limit {
                    self.share =
                        (self.mean_rate / LIMIT_UTILIZATION_MIN / self.estimated_full_rate).max(SHARE_MIN);
                }
            }
            // Repair stays well below its limit, so the measured full rate is too high. Correct it only once
            // per probe. Otherwise a bursty repair that never reaches its limit would lower the limit
            // indefinitely.
            Some(limit)
                if self.phase == Phase::Paced
                    && !self.full_rate_corrected
                    && self.mean_rate < LIMIT_UTILIZATION_MIN * limit =>
            {
                self.full_rate_corrected = true;
                self.measured_full_rate = Some(self.mean_rate);
                self.mean_rate_windows = 0;
                // The slowdown may be temporary, so make the next probe follow after
                // `INITIAL_PROBE_INTERVAL`.
                self.probe_count = self.probe_count.min(INITIAL_PROBE_COUNT - 1);
            }
            Some(_) => {}
        }
    }

    fn accumulate_sample(&mut self, now: Duration, load: ForegroundLoad, during_repair: bool) {
        let pending = &mut self.pending_sample;
        if pending.during_repair != during_repair {
            // A sample must not mix windows with and without repair.
            *pending = LatencySample { during_repair, ..LatencySample::default() };
        }
        pending.request_count += load.requests;
        pending.p99_us = pending.p99_us.max(load.p99_us);
        pending.window_count += 1;
        let is_paused = matches!(self.phase, Phase::Paused { .. });
        let is_complete =
            pending.request_count >= REQUESTS_PER_SAMPLE || pending.window_count >= SAMPLE_WINDOWS_MAX;
        // During a pause, use the first window without repair immediately, so that the pause can end.
        if (is_complete || is_paused && !during_repair) && pending.request_count > 0 {
            let sample = std::mem::take(pending);
            self.apply_sample(now, sample);
        }
    }

    fn apply_sample(&mut self, now: Duration, sample: LatencySample) {
        let p99_us = sample.p99_us as f64;
        if !sample.during_repair {
            self.baseline_us = Some(ewma(self.baseline_us, p99_us, BASELINE_WEIGHT));
            self.baseline_measured_at = Some(now);
        } else if let Some(baseline) = self.baseline_us.filter(|baseline| p99_us < *baseline) {
            // Latency during repair is below the baseline. Repair never makes clients faster, so the baseline
            // was too high.
            self.baseline_us = Some(ewma(Some(baseline), p99_us, BASELINE_WEIGHT));
        }
        self.p99_us = Some(ewma(self.p99_us, p99_us, LATENCY_WEIGHT));
        if let (Some(raw_gradient), Phase::Paced) = (self.latency_gradient(), self.phase) {
            let gradient = raw_gradient.clamp(GRADIENT_MIN, 1.0);
            let (step, share_max) = match self.measured_full_rate {
                Some(_) => (SHARE_STEP, 1.0),
                None => (SHARE_STEP.max(self.share * SHARE_GROWTH_BEFORE_PROBE), SHARE_MAX_BEFORE_PROBE),
            };
            self.share = (self.share * gradient + step).clamp(SHARE_MIN, share_max);
        }
    }

    fn update_phase(&mut self, now: Duration, requests: u64) {
        let is_repairing = self.last_window_had_repair;
        match self.phase {
            Phase::Paused { since } => {
                let is_baseline_measured = self.baseline_measured_at.is_some_and(|at| at > since);
                // Also end the pause if there are no requests, because the baseline cannot be measured then.
                if is_baseline_measured || requests == 0 || now >= since.saturating_add(PAUSE_MAX) {
                    self.phase = Phase::Paced;
                }
            }
            Phase::ProbingRate { .. } if !is_repairing => {
                self.phase = Phase::Paced;
                self.last_probe_at = now;
            }
            Phase::Paced if is_repairing && self.repair_bytes >= PAUSE_THRESHOLD_BYTES => {
                let interval =
                    if self.baseline_us.is_some() { BASELINE_REFRESH_INTERVAL } else { BASELINE_RETRY_DELAY };
                let last_attempt = self.last_pause_at.max(self.baseline_measured_at);
                if last_attempt.is_none_or(|at| now >= at.saturating_add(interval)) {
                    self.last_pause_at = Some(now);
                    self.phase = Phase::Paused { since: now };
                }
            }
            _ => {}
        }
    }

    fn is_probe_due(&self, now: Duration) -> bool {
        let interval =
            if self.probe_count < INITIAL_PROBE_COUNT { INITIAL_PROBE_INTERVAL } else { PROBE_INTERVAL };
        now >= self.repair_started_at.saturating_add(PROBE_START_DELAY)
            && now >= self.last_probe_at.saturating_add(interval)
    }

    fn record_probe_bytes(&mut self, now: Duration, new_bytes: u64) {
        let Phase::ProbingRate { since, warmup_ended_at, bytes, last_transfer_at } = &mut self.phase else {
            return;
        };
        match *warmup_ended_at {
            None if now >= since.saturating_add(PROBE_WARMUP) => *warmup_ended_at = Some(now),
            None => {}
            Some(_) => (*bytes, *last_transfer_at) = (bytes.saturating_add(new_bytes), now),
        }
        let (Some(started_at), bytes, last_transfer_at) = (*warmup_ended_at, *bytes, *last_transfer_at)
        else {
            return;
        };
        let elapsed = last_transfer_at.saturating_sub(started_at);
        if elapsed < PROBE_DURATION {
            return;
        }
        self.phase = Phase::Paced;
        self.last_probe_at = now;
        if bytes >= PROBE_BYTES_MIN {
            let rate = bytes as f64 / elapsed.as_secs_f64();
            self.set_measured_full_rate(rate);
            self.full_rate_corrected = false;
            self.probe_count += 1;
        }
    }
}

/// Adds `value` to an exponentially weighted moving average.
fn ewma(current: Option<f64>, value: f64, weight: f64) -> f64 {
    current.map_or(value, |current| current + weight * (value - current))
}
