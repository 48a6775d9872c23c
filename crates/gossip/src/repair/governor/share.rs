//! Gives repair the time that clients leave.
//!
//! The *share* is the fraction of the time in which repair may read or write the store. It starts at 1, halves while
//! requests wait, and grows otherwise. A share of time needs no estimate of how fast a disk or a link is.
//!
//! The signal is the total time that requests spend in the node beyond their *baseline*, which is their mean latency
//! without repair. By Little's law, that time per second is the number of requests that wait for repair. A light load
//! therefore throttles nothing, even if a request occasionally meets a slice of repair.

use std::time::Duration;

use super::{Brake, ForegroundLoad};

/// The share that repair always gets. On a loaded machine, a slice spends much of that time waiting for a core. A larger
/// share raises the clients' p99 in `mangrove bench load --with-repair`.
pub(super) const SHARE_MIN: f64 = 0.085;
/// A node is *busy* from this number of requests per second. Each millisecond of repair then forms a queue.
const BUSY_RATE: f64 = 2_000.0;
/// A busy node has a *lull* once it has had less than half of `BUSY_RATE`, and no waiting requests, for this long. Its
/// share was set for a load that has ended, so repair returns to full speed at once.
const LULL_MIN: Duration = Duration::from_millis(250);

struct Tolerance {
    /// The mean number of requests that may wait.
    waiting_requests: f64,
    /// How much unused waiting time carries over, so that one slow flush throttles nothing.
    allowance_secs: f64,
    /// The highest share after requests have waited.
    share_after_wait: f64,
    doubling_secs: f64,
}

const RELAXED: Tolerance =
    Tolerance { waiting_requests: 2.0, allowance_secs: 0.25, share_after_wait: 0.5, doubling_secs: 0.5 };
/// A busy node needs long to work off a queue, so each excess of the share shows in the tail latency.
const BUSY: Tolerance = Tolerance {
    waiting_requests: 0.5,
    allowance_secs: 0.02,
    share_after_wait: SHARE_MIN,
    doubling_secs: 4.0,
};

/// The mean time for which a request may wait. This protects a single client, which never forms a queue.
const MEAN_WAIT_SECS_MAX: f64 = 0.025;
/// The time constant with which old requests leave the baseline.
const BASELINE_SECS: f64 = 5.0;
/// A window counts toward the baseline if repair has worked for at most this fraction of it, which is well below
/// `SHARE_MIN`.
const BASELINE_WORK_MAX: f64 = 0.025;
/// If requests still wait after this time at the minimum share, repair is not the cause, and they count toward the
/// baseline too. A node that starts with a repair has no other way to learn it.
const FLOOR_SETTLING_TIME: Duration = Duration::from_millis(500);
/// Repair may make up for this much lost time, because timers cannot measure shorter pauses.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// The longest pause, even after a slice that the disk has stalled.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(super) struct TimeShare {
    /// `None` while repair may use all of the time.
    share: Option<f64>,
    wait_allowance_secs: f64,
    are_requests_waiting: bool,
    /// The number of requests in about the last second.
    request_rate: f64,
    /// The end of the last window that rules out a lull.
    last_loaded_at: Duration,
    /// The number and the total latency of the requests in the baseline, weighted by their age.
    baseline_requests: f64,
    baseline_latency_secs: f64,
    baseline_p99_us: Option<u64>,
    last_above_floor_at: Duration,
    window_started_at: Duration,
    work_in_window: Duration,
    resume_at: Duration,
}

impl TimeShare {
    pub(super) fn new(now: Duration) -> Self {
        Self { wait_allowance_secs: RELAXED.allowance_secs, window_started_at: now, ..Self::default() }
    }

    pub(super) fn share(&self) -> Option<f64> {
        self.share
    }

    pub(super) fn baseline_p99_us(&self) -> Option<u64> {
        self.baseline_p99_us
    }

    /// Returns the time from which the next slice may start.
    pub(super) fn resume_at(&self) -> Duration {
        self.share.map_or(Duration::ZERO, |_| self.resume_at)
    }

    pub(super) fn throttle_reason(&self) -> Brake {
        match self.share {
            None => Brake::None,
            Some(share) if share <= SHARE_MIN => Brake::Floor,
            Some(_) if self.are_requests_waiting => Brake::Foreground,
            Some(_) => Brake::Recovering,
        }
    }

    /// Records that repair has worked for `duration`, until `now`.
    pub(super) fn record_work(&mut self, now: Duration, duration: Duration) {
        self.work_in_window += duration;
        if let Some(share) = self.share {
            let start = self.resume_at.max(now.saturating_sub(duration + TIMER_SLACK));
            self.resume_at = (start + duration.div_f64(share)).min(now + PAUSE_MAX);
        }
    }

    /// Records the requests of the window that ends now. The share changes only if `adapts` is set.
    pub(super) fn record_window(&mut self, now: Duration, load: ForegroundLoad, adapts: bool) {
        let started_at = std::mem::replace(&mut self.window_started_at, now);
        let seconds = now.saturating_sub(started_at).as_secs_f64();
        let (requests, latency_secs) = (load.requests as f64, load.total_latency.as_secs_f64());
        // During a pause, requests may still wait for the previous slice.
        let is_undisturbed = std::mem::take(&mut self.work_in_window).as_secs_f64()
            <= seconds * BASELINE_WORK_MAX
            && self.resume_at() <= started_at;
        if self.throttle_reason() != Brake::Floor {
            self.last_above_floor_at = now;
        }
        if (is_undisturbed || now >= self.last_above_floor_at + FLOOR_SETTLING_TIME) && load.requests > 0 {
            let decay = (-seconds / BASELINE_SECS).exp();
            self.baseline_requests = self.baseline_requests * decay + requests;
            self.baseline_latency_secs = self.baseline_latency_secs * decay + latency_secs;
            self.baseline_p99_us = load.p99_us.or(self.baseline_p99_us);
        }
        if !adapts {
            return;
        }
        self.request_rate = self.request_rate * (-seconds).exp() + requests;
        let is_busy = self.request_rate >= BUSY_RATE;
        let tolerance = if is_busy { BUSY } else { RELAXED };
        let baseline_secs = self.baseline_latency_secs / self.baseline_requests.max(1.0);
        let tolerated_secs = requests * baseline_secs
            + (seconds * tolerance.waiting_requests).min(requests * MEAN_WAIT_SECS_MAX);
        let allowance_secs = self.wait_allowance_secs + tolerated_secs - latency_secs;
        self.wait_allowance_secs = allowance_secs.clamp(0.0, tolerance.allowance_secs);
        self.are_requests_waiting = allowance_secs < 0.0;
        if self.are_requests_waiting || load.is_stalled || requests >= seconds * BUSY_RATE / 2.0 {
            self.last_loaded_at = now;
        }
        self.share = match self.are_requests_waiting {
            true => Some((self.share.unwrap_or(1.0) / 2.0).clamp(SHARE_MIN, tolerance.share_after_wait)),
            false if is_busy && now >= self.last_loaded_at + LULL_MIN => None,
            false => self
                .share
                .map(|share| share * (seconds / tolerance.doubling_secs).exp2())
                .filter(|share| *share < 1.0),
        };
    }
}
