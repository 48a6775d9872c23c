//! What share of its unhindered rate repair may use, from how long clients' requests take.
//!
//! The share follows the gradient law of Netflix's concurrency-limits ("Performance Under Load", 2018; after TCP
//! Vegas, Brakmo and Peterson 1994): it is scaled by how much longer requests take than is tolerated, and grows by a
//! small step. What they take without repair, and how fast repair is unhindered, are measured as in BBR (Cardwell et
//! al. 2016): neither can be seen while the other is at work, so now and then repair pauses for a moment, and
//! goes unhindered for an even shorter one. Hence repair cannot pass off its own cost as the clients' normal.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Brake, ForegroundLoad};

/// Repair never uses less than this share of its unhindered rate.
pub(super) const SHARE_MIN: f64 = 0.25;
/// Repair that begins while clients are served begins at this share.
const INITIAL_SHARE: f64 = 0.25;
/// By how much the share grows with each sample of the foreground.
const SHARE_STEP: f64 = 0.02;
/// How much longer requests may take than without repair before repair is slowed down...
const LATENCY_TOLERANCE: f64 = 1.4;
/// ...and at least by how much, in microseconds, so that noise among short times counts for nothing.
const LATENCY_TOLERANCE_MIN_US: f64 = 200.0;
/// The least factor that a single sample may scale the share by.
const GRADIENT_MIN: f64 = 0.5;
/// Requests that make a sample; fewer within [`SAMPLE_WINDOWS_MAX`] make one too.
const SAMPLE_REQUESTS: u64 = 50;
const SAMPLE_WINDOWS_MAX: u32 = 4;
/// Fewer requests a second than this over about the last second, and nobody is there to be made to wait.
const IDLE_REQUESTS_PER_SECOND: f64 = 5.0;
const IDLE_WINDOW_SECS: f64 = 0.99;
/// Weight of a new sample in what requests take now, and in what they take without repair.
const LATENCY_WEIGHT: f64 = 0.4;
const BASELINE_WEIGHT: f64 = 0.15;
/// Repair pauses to measure the baseline again when the last measure is this old.
const BASELINE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Without any measure yet, a pause that brought none is tried again after this long.
const BASELINE_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Repair that has moved less than this is over sooner than a pause.
const PAUSE_THRESHOLD_BYTES: u64 = 256 << 10;
/// A pause ends after this long at the latest.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Repair goes unhindered to be measured when the last measure is this old, and not before it has run for a while: all
/// measures together take less than a hundredth of the time, so that clients' 99th percentile does not show them.
const PROBE_INTERVAL: Duration = Duration::from_secs(40);
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_secs(25);
const PROBE_START_DELAY: Duration = Duration::from_secs(25);
/// A measure leaves out the first moments, in which windows fill, and then takes this long.
const PROBE_WARMUP: Duration = Duration::from_millis(40);
const PROBE_DURATION: Duration = Duration::from_millis(150);
/// Bytes a second of unhindered repair that shares are of before it was measured, if no more was seen while nobody was
/// served. Until then the share may be more than all of it, and grows by a part of what it is.
const DEFAULT_FULL_RATE: f64 = 4e6;
/// Weight of a window without clients in what repair was seen to do then; and how much of that is expected to be left when
/// clients take their part of the processors.
const IDLE_RATE_WEIGHT: f64 = 0.3;
const IDLE_RATE_DISCOUNT: f64 = 0.8;
const UNMEASURED_SHARE_MAX: f64 = 1_000.0;
const UNMEASURED_SHARE_GROWTH: f64 = 0.1;
/// Repair that is slower than this share of its limit, over some windows, is not held by it: then the limit rests on
/// a measure that was too good.
const LIMIT_UTILIZATION_MIN: f64 = 0.8;
/// Weight of a window in the mean rate of repair: frames leave in bursts of a whole window of credit.
const RATE_WEIGHT: f64 = 0.2;
/// Fewer bytes measured tell nothing.
const PROBE_BYTES_MIN: u64 = 16 << 10;
/// Without repair for this long, the next one is taken for a new beginning.
const REPAIR_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// What repair is doing, as far as its pace is concerned.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// Nobody is made to wait: as fast as it can.
    Unthrottled,
    /// At its share.
    Paced,
    /// Not at all, until a window has passed without any.
    Paused { since: Duration },
    /// Unhindered, to be measured: since when, when counting began, bytes and the time of the last of them.
    ProbingRate {
        since: Duration,
        count_started_at: Option<Duration>,
        bytes: u64,
        last_transfer_at: Duration,
    },
}

/// Windows gathered until they make a sample.
#[derive(Clone, Copy, Debug, Default)]
struct LatencySample {
    requests: u64,
    p99_us: u64,
    windows: u32,
    /// Repair was at work in one of them or right before.
    during_repair: bool,
}

/// The windows of the last second: how long each was, and its requests.
#[derive(Clone, Debug, Default)]
struct RequestRateWindow(VecDeque<(f64, u64)>);

impl RequestRateWindow {
    /// One more window. However many requests there were, a second without any is idle.
    fn record_and_get_rate(&mut self, seconds: f64, requests: u64) -> f64 {
        self.0.push_back((seconds, requests));
        let mut total_seconds: f64 = self.0.iter().map(|(seconds, _)| seconds).sum();
        while let Some((oldest, _)) =
            self.0.front().filter(|(oldest, _)| total_seconds - oldest >= IDLE_WINDOW_SECS)
        {
            total_seconds -= oldest;
            self.0.pop_front();
        }
        self.0.iter().map(|(_, requests)| *requests as f64).sum::<f64>() / total_seconds
    }
}

/// The controller. Times are [`crate::clock::Now::mono`].
#[derive(Clone, Debug)]
pub(super) struct RateController {
    phase: Phase,
    share: f64,
    /// Bytes a second of unhindered repair while clients are served, and when that was measured last.
    full_rate: Option<f64>,
    /// The same before any measure, from what it was when nobody was served.
    estimated_full_rate: f64,
    probed_at: Duration,
    repair_started_at: Duration,
    /// Bytes since then.
    repair_bytes: u64,
    probe_count: u32,
    /// The rate of the window before, and how many with repair there were in a row, all without clients.
    previous_idle_rate: f64,
    idle_windows: u32,
    /// Bytes a second over about the last five windows, and how many there were since repair began.
    mean_rate: f64,
    busy_windows: u32,
    /// The last measure was found too good.
    full_rate_corrected: bool,
    pending_sample: LatencySample,
    request_rate: RequestRateWindow,
    p99_us: Option<f64>,
    baseline_us: Option<f64>,
    baseline_at: Option<Duration>,
    paused_at: Option<Duration>,
    last_repair_at: Option<Duration>,
    window_started_at: Duration,
    window_bytes: u64,
    /// Whether repair was at work in the window before.
    repair_in_previous_window: bool,
}

impl RateController {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            phase: Phase::Unthrottled,
            share: INITIAL_SHARE,
            full_rate: None,
            estimated_full_rate: DEFAULT_FULL_RATE,
            probed_at: now,
            repair_started_at: now,
            repair_bytes: 0,
            probe_count: 0,
            previous_idle_rate: 0.0,
            idle_windows: 0,
            mean_rate: 0.0,
            busy_windows: 0,
            full_rate_corrected: false,
            pending_sample: LatencySample::default(),
            request_rate: RequestRateWindow::default(),
            p99_us: None,
            baseline_us: None,
            baseline_at: None,
            paused_at: None,
            last_repair_at: None,
            window_started_at: now,
            window_bytes: 0,
            repair_in_previous_window: false,
        }
    }

    /// Bytes a second that repair is held to; none where it is not.
    pub(super) fn limit(&self) -> Option<f64> {
        match self.phase {
            Phase::Paced if self.share >= 1.0 && self.full_rate.is_some() => None,
            Phase::Paced | Phase::Paused { .. } => Some(self.paced_rate()),
            _ => None,
        }
    }

    /// Whether nobody is made to wait.
    pub(super) fn is_unthrottled(&self) -> bool {
        self.phase == Phase::Unthrottled
    }

    fn paced_rate(&self) -> f64 {
        self.full_rate.unwrap_or(self.estimated_full_rate) * self.share
    }

    /// Unhindered repair is this fast: a share of that which comes to what repair is held to now.
    fn set_full_rate(&mut self, full_rate: f64) {
        self.share = (self.paced_rate() / full_rate.max(1.0)).clamp(SHARE_MIN, 1.0);
        self.full_rate = Some(full_rate);
        // The mean so far is of another limit.
        (self.mean_rate, self.busy_windows) = (0.0, 0);
    }

    /// Until when repair pauses.
    pub(super) fn paused_until(&self) -> Option<Duration> {
        match self.phase {
            Phase::Paused { since } => Some(since.saturating_add(PAUSE_MAX)),
            _ => None,
        }
    }

    pub(super) fn brake(&self) -> Brake {
        match self.limit() {
            None => Brake::None,
            Some(_) if self.latency_gradient().is_some_and(|gradient| gradient >= 1.0) => Brake::Recovering,
            Some(_) if self.share <= SHARE_MIN => Brake::Floor,
            Some(_) => Brake::Foreground,
        }
    }

    /// The factor by which clients' waiting slows repair down: 1 or more where they wait no longer than is tolerated.
    fn latency_gradient(&self) -> Option<f64> {
        let (p99, baseline) = (self.p99_us?, self.baseline_us?);
        let tolerated = (baseline * LATENCY_TOLERANCE).max(baseline + LATENCY_TOLERANCE_MIN_US);
        Some(tolerated / p99.max(1.0))
    }

    pub(super) fn p99_us(&self) -> Option<f64> {
        self.p99_us
    }

    pub(super) fn baseline_us(&self) -> Option<f64> {
        self.baseline_us
    }

    /// Repair has moved these bytes.
    pub(super) fn record_traffic(&mut self, now: Duration, bytes: u64) {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
        let is_new_repair =
            self.last_repair_at.is_none_or(|at| now >= at.saturating_add(REPAIR_IDLE_TIMEOUT));
        self.last_repair_at = Some(now);
        if is_new_repair {
            self.share = self.share.min(INITIAL_SHARE);
            (self.repair_started_at, self.repair_bytes) = (now, 0);
        }
        self.repair_bytes = self.repair_bytes.saturating_add(bytes);
        if self.phase == Phase::Paced && self.is_probe_due(now) {
            self.phase =
                Phase::ProbingRate { since: now, count_started_at: None, bytes: 0, last_transfer_at: now };
        }
        self.record_probe_bytes(now, bytes);
    }

    /// A window has ended.
    pub(super) fn record_window(&mut self, now: Duration, load: ForegroundLoad) {
        let elapsed = now.saturating_sub(self.window_started_at).as_secs_f64().max(0.05);
        let during_repair = self.window_bytes > 0;
        let rate = self.window_bytes as f64 / elapsed;
        (self.window_started_at, self.window_bytes) = (now, 0);
        let repair_before = std::mem::replace(&mut self.repair_in_previous_window, during_repair);
        if self.request_rate.record_and_get_rate(elapsed, load.requests) < IDLE_REQUESTS_PER_SECOND {
            if self.phase == Phase::Unthrottled {
                self.record_idle_window(rate);
            }
            self.phase = Phase::Unthrottled;
            self.pending_sample = LatencySample::default();
            self.p99_us = None;
            return;
        }
        self.idle_windows = 0;
        if self.phase == Phase::Unthrottled {
            self.phase = Phase::Paced;
        }
        self.update_full_rate(rate);
        self.accumulate_sample(now, load, during_repair || repair_before);
        self.update_phase(now, load.requests);
    }

    /// A window without clients. Only those count that repair was at work in from end to end: the ones between two more.
    fn record_idle_window(&mut self, rate: f64) {
        let previous_rate = std::mem::replace(&mut self.previous_idle_rate, rate);
        self.idle_windows = if rate > 0.0 { self.idle_windows.saturating_add(1) } else { 0 };
        if self.idle_windows >= 3 {
            // Little repair says nothing of how fast it could be.
            self.estimated_full_rate =
                ewma(Some(self.estimated_full_rate), previous_rate * IDLE_RATE_DISCOUNT, IDLE_RATE_WEIGHT)
                    .max(DEFAULT_FULL_RATE);
        }
    }

    /// Keeps what is known of the unhindered rate in step with what is seen of it.
    fn update_full_rate(&mut self, rate: f64) {
        if rate == 0.0 || matches!(self.phase, Phase::Paused { .. }) {
            (self.mean_rate, self.busy_windows) = (0.0, 0);
            return;
        }
        self.busy_windows += 1;
        let weight = RATE_WEIGHT.max(1.0 / f64::from(self.busy_windows));
        self.mean_rate += weight * (rate - self.mean_rate);
        if self.busy_windows < 6 {
            return;
        }
        match self.limit() {
            None => self.full_rate = self.full_rate.map(|current| current.max(self.mean_rate)),
            // A guess is of nothing that was seen: only what follows from it is put right, never below its floor.
            Some(limit) if self.full_rate.is_none() => {
                if self.phase == Phase::Paced && self.mean_rate < LIMIT_UTILIZATION_MIN * limit {
                    self.share =
                        (self.mean_rate / LIMIT_UTILIZATION_MIN / self.estimated_full_rate).max(SHARE_MIN);
                }
            }
            // Once a measure: else a limit that repair misses by its own unevenness would fall for ever.
            Some(limit)
                if self.phase == Phase::Paced
                    && !self.full_rate_corrected
                    && self.mean_rate < LIMIT_UTILIZATION_MIN * limit =>
            {
                self.full_rate_corrected = true;
                self.full_rate = Some(self.mean_rate);
                self.busy_windows = 0;
                // It may have been slow for reasons of its own: measured again soon.
                self.probe_count = self.probe_count.min(1);
            }
            Some(_) => {}
        }
    }

    fn accumulate_sample(&mut self, now: Duration, load: ForegroundLoad, during_repair: bool) {
        let pending = &mut self.pending_sample;
        if pending.during_repair != during_repair {
            // A sample is of one kind.
            *pending = LatencySample { during_repair, ..LatencySample::default() };
        }
        pending.requests += load.requests;
        pending.p99_us = pending.p99_us.max(load.p99_us);
        pending.windows += 1;
        let is_paused = matches!(self.phase, Phase::Paused { .. });
        let is_complete = pending.requests >= SAMPLE_REQUESTS || pending.windows >= SAMPLE_WINDOWS_MAX;
        if (is_complete || is_paused && !during_repair) && pending.requests > 0 {
            let sample = std::mem::take(pending);
            self.apply_sample(now, sample);
        }
    }

    fn apply_sample(&mut self, now: Duration, sample: LatencySample) {
        let p99_us = sample.p99_us as f64;
        if !sample.during_repair {
            self.baseline_us = Some(ewma(self.baseline_us, p99_us, BASELINE_WEIGHT));
            self.baseline_at = Some(now);
        } else if let Some(baseline) = self.baseline_us.filter(|baseline| p99_us < *baseline) {
            // Repair makes nothing faster: the baseline was too high.
            self.baseline_us = Some(ewma(Some(baseline), p99_us, BASELINE_WEIGHT));
        }
        self.p99_us = Some(ewma(self.p99_us, p99_us, LATENCY_WEIGHT));
        if let (Some(raw_gradient), Phase::Paced) = (self.latency_gradient(), self.phase) {
            let gradient = raw_gradient.clamp(GRADIENT_MIN, 1.0);
            let (step, share_max) = match self.full_rate {
                Some(_) => (SHARE_STEP, 1.0),
                None => (SHARE_STEP.max(self.share * UNMEASURED_SHARE_GROWTH), UNMEASURED_SHARE_MAX),
            };
            self.share = (self.share * gradient + step).clamp(SHARE_MIN, share_max);
        }
    }

    /// From one phase to the next.
    fn update_phase(&mut self, now: Duration, requests: u64) {
        let repairing = self.repair_in_previous_window;
        match self.phase {
            Phase::Paused { since } => {
                let measured = self.baseline_at.is_some_and(|at| at > since);
                // Without requests there is nothing to be measured.
                if measured || requests == 0 || now >= since.saturating_add(PAUSE_MAX) {
                    self.phase = Phase::Paced;
                }
            }
            Phase::ProbingRate { .. } if !repairing => {
                self.phase = Phase::Paced;
                self.probed_at = now;
            }
            Phase::Paced if repairing && self.repair_bytes >= PAUSE_THRESHOLD_BYTES => {
                let interval =
                    if self.baseline_us.is_some() { BASELINE_REFRESH_INTERVAL } else { BASELINE_RETRY_DELAY };
                let last_attempt = self.paused_at.max(self.baseline_at);
                if last_attempt.is_none_or(|at| now >= at.saturating_add(interval)) {
                    self.paused_at = Some(now);
                    self.phase = Phase::Paused { since: now };
                }
            }
            _ => {}
        }
    }

    fn is_probe_due(&self, now: Duration) -> bool {
        let interval = if self.probe_count < 2 { INITIAL_PROBE_INTERVAL } else { PROBE_INTERVAL };
        now >= self.repair_started_at.saturating_add(PROBE_START_DELAY)
            && now >= self.probed_at.saturating_add(interval)
    }

    fn record_probe_bytes(&mut self, now: Duration, new_bytes: u64) {
        let Phase::ProbingRate { since, count_started_at, bytes, last_transfer_at } = &mut self.phase else {
            return;
        };
        match *count_started_at {
            None if now >= since.saturating_add(PROBE_WARMUP) => *count_started_at = Some(now),
            None => {}
            Some(_) => (*bytes, *last_transfer_at) = (bytes.saturating_add(new_bytes), now),
        }
        let (Some(started_at), bytes, last_transfer_at) = (*count_started_at, *bytes, *last_transfer_at)
        else {
            return;
        };
        let elapsed = last_transfer_at.saturating_sub(started_at);
        if elapsed < PROBE_DURATION {
            return;
        }
        self.phase = Phase::Paced;
        self.probed_at = now;
        if bytes >= PROBE_BYTES_MIN {
            let rate = bytes as f64 / elapsed.as_secs_f64();
            self.set_full_rate(rate);
            self.full_rate_corrected = false;
            self.probe_count += 1;
        }
    }
}

fn ewma(current: Option<f64>, value: f64, weight: f64) -> f64 {
    current.map_or(value, |current| current + weight * (value - current))
}
