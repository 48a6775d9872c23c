//! Measures the speed and the direction of an anti-entropy session's transfer.

use std::time::Duration;

use crate::repair::session::Direction;

/// The length of a measurement window. A session counts as fast during its first window.
const WINDOW: Duration = Duration::from_secs(2);
/// On a long link, a window lasts this many round trips, up to `WINDOW_MAX`. The diff and TCP's slow start need about
/// half of them, and a session that seemed slow for that reason would start a second download of the same entries.
const WINDOW_ROUND_TRIPS: u32 = 30;
const WINDOW_MAX: Duration = Duration::from_secs(6);
/// A session counts as fast if it reaches this throughput.
const FAST_BYTES_PER_SEC: f64 = (4 << 20) as f64;
/// A session also counts as fast if it spends at least this fraction of its time waiting for the local node.
/// The local node is then the bottleneck, so a better link or another peer would not help.
const LOCAL_WAIT_FRACTION: f64 = 0.25;
/// A session counts as a download or an upload only after it has transferred more than this much data.
const TRANSFER_BYTES_MIN: u64 = 16 << 10;

/// The throughput of one session.
#[derive(Debug)]
pub struct Throughput {
    bytes_sent: u64,
    bytes_received: u64,
    entry_bytes_sent: u64,
    entry_bytes_received: u64,
    /// The bytes received so far of an incomplete frame.
    partial_frame_bytes: u64,
    window_start: Duration,
    bytes_before_window: u64,
    local_wait_in_window: Duration,
    local_wait_since: Option<Duration>,
    /// Whether the session was fast in the last complete window. `None` during the first window.
    was_fast_in_last_window: Option<bool>,
}

impl Throughput {
    pub fn new(now: Duration) -> Self {
        Self {
            bytes_sent: 0,
            bytes_received: 0,
            entry_bytes_sent: 0,
            entry_bytes_received: 0,
            partial_frame_bytes: 0,
            window_start: now,
            bytes_before_window: 0,
            local_wait_in_window: Duration::ZERO,
            local_wait_since: None,
            was_fast_in_last_window: None,
        }
    }

    /// Counts a frame of `bytes` bytes, of which `entry_bytes` are entries.
    pub fn add_frame(&mut self, direction: Direction, bytes: u64, entry_bytes: u64) {
        match direction {
            Direction::Sent => {
                (self.bytes_sent, self.entry_bytes_sent) =
                    (self.bytes_sent + bytes, self.entry_bytes_sent + entry_bytes)
            }
            Direction::Received => {
                (self.bytes_received, self.entry_bytes_received) =
                    (self.bytes_received + bytes, self.entry_bytes_received + entry_bytes);
                self.partial_frame_bytes = 0;
            }
        }
    }

    /// Counts bytes of a frame that is still arriving.
    pub fn add_partial_frame(&mut self, bytes: u64) {
        self.partial_frame_bytes = self.partial_frame_bytes.saturating_add(bytes);
    }

    /// Records whether the session is now waiting for this node. If the measurement window has elapsed, also
    /// decides whether the session is fast, and starts the next window.
    pub fn sample(&mut self, now: Duration, is_waiting_locally: bool, round_trip: Duration) {
        if let Some(since) = std::mem::replace(&mut self.local_wait_since, is_waiting_locally.then_some(now))
        {
            self.local_wait_in_window += now.saturating_sub(since);
        }
        let elapsed = now.saturating_sub(self.window_start);
        let round_trip = if self.is_upload() { Duration::ZERO } else { round_trip };
        if elapsed < (round_trip * WINDOW_ROUND_TRIPS).clamp(WINDOW, WINDOW_MAX) {
            return;
        }
        let window_bytes = self.bytes().saturating_sub(self.bytes_before_window) as f64;
        let is_limited_by_this_node = self.local_wait_in_window >= elapsed.mul_f64(LOCAL_WAIT_FRACTION);
        self.was_fast_in_last_window =
            Some(is_limited_by_this_node || window_bytes >= FAST_BYTES_PER_SEC * elapsed.as_secs_f64());
        (self.window_start, self.bytes_before_window, self.local_wait_in_window) =
            (now, self.bytes(), Duration::ZERO);
    }

    /// Returns the number of bytes sent and received so far.
    pub fn bytes(&self) -> u64 {
        (self.bytes_sent + self.bytes_received).saturating_add(self.partial_frame_bytes)
    }

    pub fn entry_bytes_received(&self) -> u64 {
        self.entry_bytes_received
    }

    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Returns whether the session is fast enough that a better link or another peer would gain little.
    pub fn is_fast(&self) -> bool {
        self.was_fast_in_last_window.unwrap_or(true)
    }

    /// Returns whether most of the data flows to this node.
    pub fn is_download(&self) -> bool {
        self.entry_bytes_received.saturating_add(self.partial_frame_bytes)
            > self.entry_bytes_sent.max(TRANSFER_BYTES_MIN)
    }

    pub fn has_partial_frame(&self) -> bool {
        self.partial_frame_bytes > 0
    }

    /// Returns whether most of the data flows to the peer.
    pub fn is_upload(&self) -> bool {
        self.entry_bytes_sent > self.entry_bytes_received.max(TRANSFER_BYTES_MIN)
    }

    /// Returns whether this node should avoid starting another session while this one runs. That is the case
    /// during this session's first window, and later if it is fast and is not an upload. A second session
    /// would probably fetch the same entries without speeding up the repair.
    pub fn should_run_alone(&self) -> bool {
        self.was_fast_in_last_window.is_none_or(|fast| fast && !self.is_upload())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the throughput after one window, in which the session transferred `bytes` and waited for this
    /// node for `local_wait_ms`.
    fn throughput_after_one_window(direction: Direction, bytes: u64, local_wait_ms: u64) -> Throughput {
        let mut throughput = Throughput::new(Duration::ZERO);
        throughput.add_frame(direction, bytes, bytes);
        throughput.sample(Duration::ZERO, true, Duration::ZERO);
        throughput.sample(Duration::from_millis(local_wait_ms), false, Duration::ZERO);
        assert!(throughput.should_run_alone(), "a new session runs alone");
        throughput.sample(WINDOW, false, Duration::ZERO);
        throughput
    }

    #[test]
    fn distant_download_runs_alone_during_slow_start() {
        let (mut throughput, round_trip) = (Throughput::new(Duration::ZERO), Duration::from_millis(200));
        for round in 4..60 {
            let bytes = 14_000 << (round - 4).min(8);
            throughput.add_frame(Direction::Received, bytes, bytes);
            throughput.sample(round_trip * round, false, round_trip);
            assert!(throughput.should_run_alone(), "round {round}");
        }
    }

    #[test]
    fn download_runs_alone_only_if_fast_or_limited_by_this_node() {
        assert!(throughput_after_one_window(Direction::Received, 20 << 20, 0).should_run_alone());
        assert!(throughput_after_one_window(Direction::Received, 100_000, 1_500).should_run_alone());
        assert!(!throughput_after_one_window(Direction::Received, 100_000, 10).should_run_alone());
        assert!(!throughput_after_one_window(Direction::Sent, 20 << 20, 1_500).should_run_alone());
    }
}
