//! Runs the governor on a model of a node, in which requests take longer while a slice of repair runs.

use super::share::SHARE_MIN;
use super::*;

const MS: Duration = Duration::from_millis(1);
const SEND_BYTES: u64 = 128 << 10;
const SLICE_MS: u64 = 4;
const FULL_RATE: u64 = SEND_BYTES * 1_000 / SLICE_MS;

struct Node {
    governor: Governor,
    now_ms: u64,
    is_repairing: bool,
    /// The latency of a request that does not meet a slice.
    latency: Duration,
}

impl Node {
    /// A cap of zero is none.
    fn new(cap: u64, adaptive: bool) -> Self {
        let config = GovernorConfig { max_bytes_per_second: NonZeroU64::new(cap), adaptive };
        Self {
            governor: Governor::new(config, Duration::ZERO),
            now_ms: 0,
            is_repairing: true,
            latency: MS / 5,
        }
    }

    /// Returns the speed of repair as a fraction of `FULL_RATE`. A request that meets a slice waits for `wait_ms`.
    fn run(&mut self, seconds: u64, requests_per_second: u64, wait_ms: u32) -> f64 {
        let (mut load, mut bytes, mut slice_end_ms) = (ForegroundLoad::default(), 0, 0);
        for ms in self.now_ms..self.now_ms + seconds * 1_000 {
            let now = Duration::from_millis(ms);
            self.governor.set_working(now, ms < slice_end_ms);
            if self.is_repairing && ms >= slice_end_ms && self.governor.ready_at(now) == now {
                self.governor.set_working(now, true);
                self.governor.record_sent(now, SEND_BYTES);
                (slice_end_ms, bytes) = (ms + SLICE_MS, bytes + SEND_BYTES);
            }
            let requests = (ms + 1) * requests_per_second / 1_000 - ms * requests_per_second / 1_000;
            load.requests += requests;
            load.total_latency +=
                (self.latency + MS * wait_ms * u32::from(ms < slice_end_ms)) * requests as u32;
            if ms % 25 == 24 {
                self.governor.record_foreground_load(now, std::mem::take(&mut load));
            }
        }
        self.now_ms += seconds * 1_000;
        bytes as f64 / (FULL_RATE * seconds) as f64
    }

    fn status(&self) -> GovernorStatus {
        self.governor.status(Duration::from_millis(self.now_ms), self.is_repairing)
    }
}

#[test]
fn light_load_does_not_throttle_repair() {
    for (requests_per_second, wait_ms) in [(0, 0), (5, 20), (20, 20), (500, 3)] {
        let mut node = Node::new(0, true);
        assert_eq!(node.run(30, requests_per_second, wait_ms), 1.0, "{requests_per_second} requests/s");
        assert_eq!((node.governor.slice_bytes(), node.governor.credit_bytes_max()), (u64::MAX, u64::MAX));
        assert_eq!(node.status().throttle_reason, Brake::None);
    }
}

#[test]
fn heavy_load_that_does_not_wait_does_not_throttle_repair() {
    let mut node = Node { is_repairing: false, latency: 10 * MS, ..Node::new(0, true) };
    node.run(5, 20_000, 0);
    node.is_repairing = true;
    assert_eq!(node.run(30, 20_000, 0), 1.0);
}

#[test]
fn node_that_starts_with_a_repair_learns_that_its_requests_are_slow_anyway() {
    let mut node = Node { latency: 30 * MS, ..Node::new(0, true) };
    node.run(4, 500, 0);
    assert_eq!(node.run(30, 500, 0), 1.0);
}

#[test]
fn repair_gives_way_only_while_requests_wait() {
    for (requests_per_second, wait_ms) in [(5_000, 4), (10, 300)] {
        let mut node = Node::new(0, true);
        // The waits must not become the baseline, however long the repair takes.
        for seconds in [2, 100, 10] {
            let speed = node.run(seconds, requests_per_second, wait_ms);
            assert!((SHARE_MIN..0.6).contains(&speed), "{speed} at {requests_per_second} requests/s");
        }
        node.run(4, 0, 0);
        assert_eq!(node.run(1, 0, 0), 1.0);
    }
    assert_eq!(Node::new(0, false).run(5, 5_000, 4), 1.0);
}

#[test]
fn busy_node_gives_way_at_the_first_wait() {
    let mut node = Node { is_repairing: false, ..Node::new(0, true) };
    node.run(5, 5_000, 0);
    node.is_repairing = true;
    let speed = node.run(1, 5_000, 1);
    assert!(speed < 0.12, "{speed}");
}

#[test]
fn repair_uses_the_lulls_between_bursts() {
    for requests_per_second in [0, 20, 500] {
        let mut node = Node::new(0, true);
        for _ in 0..3 {
            let (in_burst, in_lull) = (node.run(2, 20_000, 4), node.run(1, requests_per_second, 1));
            assert!(in_burst < 0.12 && in_lull > 0.7, "{in_burst} and {in_lull} at {requests_per_second}/s");
        }
    }
}

#[test]
fn clients_that_repair_has_slowed_down_are_no_lull() {
    let mut node = Node::new(0, true);
    node.run(2, 20_000, 4);
    let speed = node.run(2, 500, 100);
    assert!(speed < 1.5 * SHARE_MIN, "{speed}");
}

#[test]
fn stall_in_which_no_request_completes_is_no_lull() {
    let mut node = Node::new(0, true);
    node.run(2, 20_000, 4);
    for window in 1..=40 {
        let stalled = ForegroundLoad { is_stalled: true, ..ForegroundLoad::default() };
        node.governor.record_foreground_load((2_000 + 25 * window) * MS, stalled);
    }
    assert_eq!(node.governor.slice_bytes(), SLICE_BYTES);
}

#[test]
fn repair_keeps_its_minimum_share_and_reports_it_as_a_rate() {
    let mut node = Node { latency: 100 * MS, ..Node::new(0, true) };
    // A long history of quick requests keeps the baseline low.
    let quick = ForegroundLoad { requests: 1 << 30, ..ForegroundLoad::default() };
    node.governor.record_foreground_load(Duration::ZERO, quick);
    node.run(1, 5_000, 4);
    let speed = node.run(10, 5_000, 4);
    let limit = node.status().limit_bytes_per_second.unwrap() as f64 / FULL_RATE as f64;
    assert!((speed / SHARE_MIN - 1.0).abs() < 0.1 && (limit / speed - 1.0).abs() < 0.1, "{speed} {limit}");
    assert_eq!(node.status().throttle_reason, Brake::Floor);
}

#[test]
fn stalled_slice_causes_only_a_short_pause() {
    let mut node = Node::new(0, true);
    node.run(1, 5_000, 100);
    node.governor.set_working(1_000 * MS, true);
    node.governor.set_working(60_000 * MS, false);
    assert_eq!(node.governor.ready_at(60_000 * MS), 61_000 * MS);
}

#[test]
fn cap_limits_the_rate_and_a_generous_one_costs_nothing() {
    let mut capped = Node::new(FULL_RATE / 10, true);
    assert!((0.099..0.101).contains(&capped.run(10, 20, 1)));
    assert_eq!(capped.status().throttle_reason, Brake::Cap);
    let mut generous = Node::new(2 * FULL_RATE, true);
    assert_eq!(generous.run(10, 20, 1), 1.0);
    assert!(
        generous.governor.slice_bytes() >= SEND_BYTES && generous.governor.credit_bytes_max() >= FULL_RATE
    );
}

#[test]
fn flow_control_credit_counts_against_the_limit_when_granted() {
    let (mut now, mut governor) = (Duration::ZERO, Node::new(1 << 20, false).governor);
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
