//! Tests the governor, which limits the rate of repair, against a model of a node. In the model, client
//! latency grows with the repair rate.
//!
//! A *share* is a fraction of the unthrottled repair rate. The governor measures the unthrottled rate in
//! short *probes*. It also *pauses* repair to measure the *baseline*, the client latency without repair.
//! *Credit* is the number of bytes that the receiver allows the sender to send (flow control).
//!
//! `ForegroundLoad` is the number and latency of client requests. `Brake` is the reason for throttling:
//! client requests are slow (`Brake::Foreground`), repair is at its minimum share (`Brake::Floor`), or the
//! limit is rising again (`Brake::Recovering`).

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::control::SHARE_MIN;
use super::*;

const MS: Duration = Duration::from_millis(1);
/// The interval at which client load is reported to the governor.
const WINDOW_MS: u32 = 250;
/// The number of bytes that repair sends at a time.
const SEND_BYTES: u64 = 128 << 10;

/// A model of a node under client load.
struct NodeModel {
    /// The rate of unthrottled repair, in bytes per second.
    full_rate: f64,
    /// The 99th percentile latency without repair.
    baseline_p99_us: f64,
    /// Unthrottled repair multiplies the latency by `1 + latency_impact`.
    latency_impact: f64,
    requests_per_second: f64,
    /// The maximum bytes in flight to the peer, which consumes them at `full_rate`.
    credit_bytes: u64,
    /// The relative noise in each window's latency.
    noise: f64,
    rng: StdRng,
}

/// The results of a run.
#[derive(Debug, Default)]
struct RunStats {
    bytes: u64,
    /// Each window's latency relative to the baseline.
    slowdowns: Vec<f64>,
}

impl NodeModel {
    fn new(seed: u64) -> Self {
        Self {
            full_rate: 20e6,
            baseline_p99_us: 2_000.0,
            latency_impact: 5.0,
            requests_per_second: 4_000.0,
            credit_bytes: SEND_BYTES,
            noise: 0.2,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns the client load and the latency slowdown of a window in which repair transferred `bytes`.
    fn simulate_window(&mut self, bytes: u64) -> (ForegroundLoad, f64) {
        let rate = bytes as f64 * 1_000.0 / f64::from(WINDOW_MS);
        let slowdown = 1.0 + self.latency_impact * (rate / self.full_rate).min(1.0);
        let noise = self.rng.random_range(1.0 - self.noise..=1.0 + self.noise);
        let requests = (self.requests_per_second * f64::from(WINDOW_MS) / 1_000.0) as u64;
        let p99_us = if requests == 0 { 0 } else { (self.baseline_p99_us * slowdown * noise) as u64 };
        (ForegroundLoad { requests, p99_us }, slowdown)
    }

    fn run_with_repair(&mut self, governor: &mut Governor, now: &mut Duration, seconds: u32) -> RunStats {
        self.run(governor, now, seconds, true)
    }

    fn run_without_repair(&mut self, governor: &mut Governor, now: &mut Duration, seconds: u32) -> RunStats {
        self.run(governor, now, seconds, false)
    }

    /// Simulates the node for `seconds`. If `is_repairing` is set, it repairs as fast as the governor allows.
    fn run(
        &mut self,
        governor: &mut Governor,
        now: &mut Duration,
        seconds: u32,
        is_repairing: bool,
    ) -> RunStats {
        let (mut stats, mut window_bytes, end) = (RunStats::default(), 0, *now + seconds * 1_000 * MS);
        let (mut in_flight, bytes_per_ms) = (0.0_f64, self.full_rate / 1_000.0);
        let mut window_end = *now + WINDOW_MS * MS;
        while *now < end {
            if *now >= window_end {
                let (load, slowdown) = self.simulate_window(window_bytes);
                governor.record_foreground_load(*now, load);
                stats.slowdowns.push(slowdown);
                stats.bytes += std::mem::take(&mut window_bytes);
                window_end += WINDOW_MS * MS;
            }
            while is_repairing
                && in_flight + SEND_BYTES as f64 <= self.credit_bytes as f64 + bytes_per_ms
                && governor.ready_at(*now) <= *now
            {
                governor.record_sent(*now, SEND_BYTES);
                in_flight += SEND_BYTES as f64;
            }
            let transferred = in_flight.min(bytes_per_ms);
            in_flight -= transferred;
            window_bytes += transferred as u64;
            *now += MS;
        }
        stats.bytes += window_bytes;
        stats
    }
}

impl RunStats {
    fn mean_slowdown(&self) -> f64 {
        self.slowdowns.iter().sum::<f64>() / self.slowdowns.len() as f64
    }

    /// Returns the fraction of windows in which the slowdown exceeded `factor`.
    fn fraction_above(&self, factor: f64) -> f64 {
        self.slowdowns.iter().filter(|slowdown| **slowdown > factor).count() as f64
            / self.slowdowns.len() as f64
    }
}

/// Creates a governor. `cap` is a fixed limit in bytes per second. An `adaptive` governor also reacts to
/// client latency.
fn new_governor(cap: Option<u64>, adaptive: bool) -> Governor {
    let max_bytes_per_second = cap.and_then(NonZeroU64::new);
    Governor::new(GovernorConfig { max_bytes_per_second, adaptive }, Duration::ZERO)
}

/// Creates a governor that reacts to client latency and has no fixed limit.
fn adaptive_governor() -> Governor {
    new_governor(None, true)
}

/// Creates a governor that ignores client latency and enforces only `cap`.
fn fixed_governor(cap: Option<u64>) -> Governor {
    new_governor(cap, false)
}

#[test]
fn protects_client_latency_while_repair_keeps_minimum_share() {
    for seed in 0..20 {
        let mut node = NodeModel::new(seed);
        let mut now = Duration::ZERO;
        let mut ungoverned_node = NodeModel::new(seed);
        let ungoverned = ungoverned_node.run_with_repair(&mut fixed_governor(None), &mut now, 60);
        assert!(ungoverned.mean_slowdown() > 5.0, "without the governor: {}", ungoverned.mean_slowdown());
        let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
        node.run_without_repair(&mut governor, &mut now, 10);
        let before_first_probe = node.run_with_repair(&mut governor, &mut now, 30);
        assert!(
            before_first_probe.mean_slowdown() < 2.3,
            "seed {seed}: {} before the first probe",
            before_first_probe.mean_slowdown()
        );
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        assert!(stats.mean_slowdown() < 2.3, "seed {seed}: {}", stats.mean_slowdown());
        assert!(stats.fraction_above(3.5) < 0.025, "seed {seed}: {}", stats.fraction_above(3.5));
        let share = stats.bytes as f64 / ungoverned.bytes as f64;
        assert!(share >= 0.2, "seed {seed}: repair keeps {share} of its rate");
    }
}

#[test]
fn credit_burst_does_not_inflate_measured_full_rate() {
    // The sender emits 2 MiB in one burst, and the peer needs most of a second to consume it.
    for seed in 0..10 {
        let slow_node =
            |seed| NodeModel { full_rate: 3e6, credit_bytes: 16 * SEND_BYTES, ..NodeModel::new(seed) };
        let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
        let mut node = slow_node(seed);
        node.requests_per_second = 0.0;
        node.run_with_repair(&mut governor, &mut now, 5);
        node.requests_per_second = 4_000.0;
        node.run_without_repair(&mut governor, &mut now, 5);
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        assert!(stats.mean_slowdown() < 2.6, "seed {seed}: {}", stats.mean_slowdown());
        let share = stats.bytes as f64 / (60.0 * node.full_rate);
        assert!(share >= 0.2, "seed {seed}: {share}");
    }
}

#[test]
fn rate_recovers_after_temporary_slowdown() {
    for seed in 0..10 {
        let mut node = NodeModel { credit_bytes: 16 * SEND_BYTES, ..NodeModel::new(seed) };
        let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
        node.run_without_repair(&mut governor, &mut now, 5);
        node.run_with_repair(&mut governor, &mut now, 5);
        // The peer, its disk or the network slows down in steps, and then recovers.
        for rate in [10e6, 5e6, 2e6, 1e6] {
            node.full_rate = rate;
            node.run_with_repair(&mut governor, &mut now, 4);
        }
        node.full_rate = 20e6;
        node.run_with_repair(&mut governor, &mut now, 45);
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        let share = stats.bytes as f64 / (60.0 * node.full_rate);
        assert!(share >= 0.2, "seed {seed}: {share}");
    }
}

#[test]
fn does_not_throttle_when_clients_are_unaffected() {
    for (latency_impact, requests_per_second) in [(0.1, 4_000.0), (50.0, 0.0), (50.0, 4.0)] {
        let mut node = NodeModel { latency_impact, requests_per_second, ..NodeModel::new(1) };
        let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
        node.run_without_repair(&mut governor, &mut now, 10);
        node.run_with_repair(&mut governor, &mut now, 20);
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        let share = stats.bytes as f64 / (60.0 * node.full_rate);
        assert!(share > 0.8, "latency impact {latency_impact}, {requests_per_second} requests/s: {share}");
    }
}

#[test]
fn never_throttles_below_minimum_share() {
    // Latency stays extremely high at any repair rate, as with a failing disk or an underestimated baseline.
    for seed in 0..10 {
        let mut node = NodeModel { latency_impact: 1_000.0, noise: 0.9, ..NodeModel::new(seed) };
        let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
        node.run_without_repair(&mut governor, &mut now, 5);
        let stats = node.run_with_repair(&mut governor, &mut now, 120);
        let share = stats.bytes as f64 / (120.0 * node.full_rate);
        assert!(share >= 0.2, "seed {seed}: {share}");
        assert!(share <= SHARE_MIN + 0.1, "seed {seed}: {share}");
        assert_eq!(governor.status(now).throttle_reason, Brake::Floor);
    }
}

/// If repair ran faster than the governor's default estimate of the unthrottled rate, the minimum rate must
/// be a share of that faster rate.
#[test]
fn minimum_rate_before_first_probe_uses_rate_measured_without_clients() {
    for seed in 0..10 {
        let mut node = NodeModel { latency_impact: 200.0, requests_per_second: 0.0, ..NodeModel::new(seed) };
        let (mut governor, mut now) = (adaptive_governor(), Duration::ZERO);
        node.run_with_repair(&mut governor, &mut now, 8);
        node.requests_per_second = 4_000.0;
        // Skip the period in which the governor has not noticed the clients yet.
        node.run_with_repair(&mut governor, &mut now, 2);
        let repair_rate = node.run_with_repair(&mut governor, &mut now, 8).bytes as f64 / 8.0;
        assert!(repair_rate >= 0.6 * SHARE_MIN * node.full_rate, "seed {seed}: {repair_rate}");
    }
}

/// Right after the clients stop, the governor does not know yet that they are idle. Even so, it must not
/// delay a small repair.
#[test]
fn small_repair_just_after_clients_stop_is_not_paused() {
    for seed in 0..20 {
        let mut node = NodeModel::new(seed);
        let (mut governor, mut now) = (adaptive_governor(), Duration::ZERO);
        node.run_without_repair(&mut governor, &mut now, 3);
        node.requests_per_second = 0.0;
        for _ in 0..4 {
            governor.record_sent(now, 8 << 10);
            assert!(governor.ready_at(now) < now + 60 * MS, "seed {seed}");
            now += u32::try_from(20 + 50 * seed % 300).unwrap() * MS;
            governor.record_foreground_load(now, ForegroundLoad::default());
        }
    }
}

/// A pause exists to measure request latency, so it ends after a window without requests.
#[test]
fn pause_ends_when_requests_stop() {
    let mut node = NodeModel::new(1);
    let (mut governor, mut now) = (adaptive_governor(), Duration::ZERO);
    node.run_without_repair(&mut governor, &mut now, 3);
    let is_paused = |governor: &Governor, now: Duration| governor.ready_at(now) > now + 300 * MS;
    for _ in 0..40 {
        if is_paused(&governor, now) {
            break;
        }
        node.run_with_repair(&mut governor, &mut now, 1);
    }
    assert!(is_paused(&governor, now), "the governor never paused repair");
    now += WINDOW_MS * MS;
    governor.record_foreground_load(now, ForegroundLoad::default());
    assert!(!is_paused(&governor, now));
}

/// A repair may be slow for external reasons, so a low rate says nothing about the unthrottled rate. The
/// governor must keep its default estimate of that rate, 4 MB/s.
#[test]
fn slow_repair_without_clients_does_not_lower_minimum_rate() {
    let mut node = NodeModel { full_rate: 1e6, requests_per_second: 0.0, ..NodeModel::new(1) };
    let (mut governor, mut now) = (adaptive_governor(), Duration::ZERO);
    node.run_with_repair(&mut governor, &mut now, 8);
    (node.full_rate, node.latency_impact, node.requests_per_second) = (20e6, 200.0, 4_000.0);
    node.run_with_repair(&mut governor, &mut now, 2);
    let repair_rate = node.run_with_repair(&mut governor, &mut now, 8).bytes as f64 / 8.0;
    assert!(repair_rate >= 0.8 * SHARE_MIN * 4e6, "{repair_rate}");
}

#[test]
fn never_exceeds_cap() {
    for (adaptive, requests_per_second) in [(false, 0.0), (true, 0.0), (true, 4_000.0)] {
        let mut node = NodeModel { requests_per_second, latency_impact: 0.0, ..NodeModel::new(2) };
        let (mut now, mut governor) = (Duration::ZERO, new_governor(Some(1 << 20), adaptive));
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        assert!(stats.bytes <= 61 << 20, "{}", stats.bytes);
        assert!(stats.bytes >= 40 << 20, "{}", stats.bytes);
        let status = governor.status(now);
        assert!(status.limit_bytes_per_second.is_some_and(|limit| limit <= 1 << 20), "{status:?}");
        assert!(status.rate_bytes_per_second < 3 << 19, "{status:?}");
    }
}

#[test]
fn adapts_when_clients_leave_and_return() {
    let mut node = NodeModel::new(3);
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    node.run_without_repair(&mut governor, &mut now, 10);
    node.run_with_repair(&mut governor, &mut now, 20);
    assert_ne!(governor.status(now).throttle_reason, Brake::None);
    node.requests_per_second = 0.0;
    node.run_with_repair(&mut governor, &mut now, 2);
    assert_eq!(governor.status(now).throttle_reason, Brake::None);
    let stats = node.run_with_repair(&mut governor, &mut now, 10);
    assert!(stats.bytes as f64 > 0.9 * 10.0 * node.full_rate, "{}", stats.bytes);
    node.requests_per_second = 4_000.0;
    node.run_with_repair(&mut governor, &mut now, 2);
    let stats = node.run_with_repair(&mut governor, &mut now, 30);
    assert!(stats.mean_slowdown() < 2.5, "{}", stats.mean_slowdown());
}

#[test]
fn one_second_without_requests_counts_as_idle() {
    let mut node = NodeModel { requests_per_second: 400_000.0, ..NodeModel::new(3) };
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    node.run_without_repair(&mut governor, &mut now, 10);
    node.run_with_repair(&mut governor, &mut now, 20);
    assert_ne!(governor.status(now).throttle_reason, Brake::None);
    governor.record_foreground_load(now + 250 * MS, ForegroundLoad::default());
    // The node reports its load less often while there are no requests.
    governor.record_foreground_load(now + 1_250 * MS, ForegroundLoad::default());
    assert_eq!(governor.status(now + 1_250 * MS).throttle_reason, Brake::None);
}

#[test]
fn unrelated_latency_increase_does_not_starve_repair() {
    let mut node = NodeModel { latency_impact: 0.2, ..NodeModel::new(4) };
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    node.run_without_repair(&mut governor, &mut now, 10);
    node.run_with_repair(&mut governor, &mut now, 10);
    // More clients or larger values make requests five times slower, with or without repair.
    node.baseline_p99_us *= 5.0;
    node.run_with_repair(&mut governor, &mut now, 120);
    let stats = node.run_with_repair(&mut governor, &mut now, 30);
    let share = stats.bytes as f64 / (30.0 * node.full_rate);
    assert!(share > 0.7, "{share}");
}

#[test]
fn baseline_does_not_drift_under_continuous_repair() {
    // Repair is active from the start and continues for an hour.
    let mut node = NodeModel::new(5);
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    node.run_with_repair(&mut governor, &mut now, 60);
    for _ in 0..60 {
        let stats = node.run_with_repair(&mut governor, &mut now, 60);
        assert!(stats.mean_slowdown() < 2.3, "{}", stats.mean_slowdown());
        let baseline = governor.status(now).baseline_p99_us.unwrap();
        assert!((1_600..=2_600).contains(&baseline), "{baseline}");
    }
}

#[test]
fn limit_is_stable_under_steady_load() {
    // Latency reaches the tolerated level at about a third of the full rate.
    let mut node = NodeModel { latency_impact: 1.2, noise: 0.3, ..NodeModel::new(6) };
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    node.run_without_repair(&mut governor, &mut now, 10);
    node.run_with_repair(&mut governor, &mut now, 20);
    let mut limits = Vec::new();
    for _ in 0..60 {
        node.run_with_repair(&mut governor, &mut now, 1);
        limits.extend(governor.status(now).limit_bytes_per_second.map(|limit| limit as f64));
    }
    let mean = limits.iter().sum::<f64>() / limits.len() as f64;
    let deviation = limits.iter().map(|limit| (limit - mean).abs()).sum::<f64>() / limits.len() as f64;
    assert!(deviation < 0.3 * mean, "the limit deviates by {deviation} from its mean of {mean}");
    assert!((0.3..0.7).contains(&(mean / node.full_rate)), "{mean}");
}

#[test]
fn two_governed_peers_do_not_starve_each_other() {
    // Both nodes serve clients. To each governor, the other's throttling looks like an inherently slow
    // repair.
    for seed in 0..10 {
        let mut node = NodeModel { latency_impact: 50.0, ..NodeModel::new(seed) };
        let (mut first, mut second) = (adaptive_governor(), adaptive_governor());
        let (mut now, mut bytes, mut window_bytes) = (Duration::ZERO, 0, 0);
        while now < 20_000 * MS {
            if now.as_millis().is_multiple_of(u128::from(WINDOW_MS)) {
                for governor in [&mut first, &mut second] {
                    governor.record_foreground_load(now, node.simulate_window(window_bytes).0);
                }
                bytes += std::mem::take(&mut window_bytes);
            }
            if first.ready_at(now) <= now && second.ready_at(now) <= now {
                first.record_sent(now, SEND_BYTES / 8);
                second.record_sent(now, SEND_BYTES / 8);
                window_bytes += SEND_BYTES / 8;
            }
            now += MS;
        }
        // Before the first probe, the minimum rate is 1 MB/s. The test requires only 600 kB/s, because both
        // nodes pause occasionally.
        assert!(bytes >= 20 * 600_000, "seed {seed}: {bytes}");
    }
}

#[test]
fn flow_control_credit_counts_against_the_limit_when_granted() {
    let (mut now, mut governor) = (Duration::ZERO, fixed_governor(Some(1 << 20)));
    // A slice is the number of bytes that the governor allows at a time.
    assert!(governor.slice_bytes() <= SEND_BYTES);
    let mut received = 0;
    // The data for a second's worth of credit arrives late, in one burst.
    for _ in 0..10 {
        for _ in 0..8 {
            now = governor.ready_at(now);
            governor.record_credit_granted(now, SEND_BYTES);
        }
        for _ in 0..8 {
            // Each frame also has 20 bytes of overhead, which need no credit.
            governor.record_received(now, SEND_BYTES + 20, SEND_BYTES);
            received += SEND_BYTES;
        }
        assert!(
            received as f64 <= (now.as_secs_f64() + 1.0) * (1 << 20) as f64 * 1.01,
            "{received} after {now:?}"
        );
    }
    assert!(now <= 10_500 * MS, "{now:?}");
    governor.record_credit_granted(now, 64 << 20);
    assert!(governor.ready_at(now) > now + 60_000 * MS);
    governor.refund_unused_credit(now);
    assert!(governor.ready_at(now) <= now + 1_000 * MS);
    // Data without prepaid credit is charged when it arrives.
    governor.record_received(now, 10 << 20, 10 << 20);
    assert!(governor.ready_at(now) > now + 9_000 * MS);
}

#[test]
fn does_not_throttle_without_load_reports() {
    let mut governor = adaptive_governor();
    for n in 0..10_000_u32 {
        let now = n * MS;
        assert_eq!(governor.ready_at(now), now);
        governor.record_sent(now, SEND_BYTES);
    }
}

#[test]
fn repair_continues_when_load_reports_stop() {
    let mut node = NodeModel::new(7);
    let (mut now, mut governor) = (Duration::ZERO, adaptive_governor());
    // The governor has no baseline yet, so it pauses repair. The node then stops reporting load.
    node.run_with_repair(&mut governor, &mut now, 1);
    let mut transferred = 0;
    let end = now + 60_000 * MS;
    while now < end {
        if governor.ready_at(now) <= now {
            governor.record_sent(now, SEND_BYTES);
            transferred += SEND_BYTES;
        }
        now = governor.ready_at(now).max(now + MS);
    }
    assert!(transferred as f64 > 60.0 * 0.2 * node.full_rate, "{transferred}");
}

#[test]
fn status_distinguishes_high_client_latency_from_recovery() {
    let mut node = NodeModel { latency_impact: 50.0, noise: 0.0, ..NodeModel::new(1) };
    let (mut governor, mut now) = (adaptive_governor(), Duration::ZERO);
    node.run_without_repair(&mut governor, &mut now, 2);
    node.run_with_repair(&mut governor, &mut now, 8);
    assert!(matches!(governor.status(now).throttle_reason, Brake::Foreground | Brake::Floor));
    node.latency_impact = 0.0;
    node.run_with_repair(&mut governor, &mut now, 2);
    assert_eq!(governor.status(now).throttle_reason, Brake::Recovering);
}
