//! How fast a session moves, and in which direction.

use std::time::Duration;

use crate::session::Direction;

/// The pace is measured over windows of this length. A session counts as fast during its first one.
const WINDOW: Duration = Duration::from_secs(2);
/// A session is fast if it moves so many bytes a second ...
const FAST_BYTES_PER_SEC: f64 = (4 << 20) as f64;
/// ... or if it waits for this node, and not for the peer or the link, for this share of the time.
const BUSY_FRACTION: f64 = 0.25;
/// Less data than this makes a session neither a download nor an upload.
const TRANSFER_BYTES_MIN: u64 = 16 << 10;

/// The throughput of one session.
#[derive(Debug)]
pub struct Throughput {
    sent: u64,
    received: u64,
    data_sent: u64,
    data_received: u64,
    /// The bytes that have arrived of a frame that is not complete yet.
    partial: u64,
    window_start: Duration,
    bytes_before_window: u64,
    busy_in_window: Duration,
    busy_since: Option<Duration>,
    /// The result of the last complete window, if there is one.
    fast: Option<bool>,
}

impl Throughput {
    pub fn new(now: Duration) -> Self {
        Self {
            sent: 0,
            received: 0,
            data_sent: 0,
            data_received: 0,
            partial: 0,
            window_start: now,
            bytes_before_window: 0,
            busy_in_window: Duration::ZERO,
            busy_since: None,
            fast: None,
        }
    }

    /// Counts a frame of `bytes`, of which `data` are entries.
    pub fn add_frame(&mut self, direction: Direction, bytes: u64, data: u64) {
        match direction {
            Direction::Sent => (self.sent, self.data_sent) = (self.sent + bytes, self.data_sent + data),
            Direction::Received => {
                (self.received, self.data_received) = (self.received + bytes, self.data_received + data);
                self.partial = 0;
            }
        }
    }

    /// Counts bytes of a frame that is still arriving.
    pub fn add_partial(&mut self, bytes: u64) {
        self.partial = self.partial.saturating_add(bytes);
    }

    /// Notes whether the session waits for this node from now on, and closes the window if it is over.
    pub fn sample(&mut self, now: Duration, busy: bool) {
        if let Some(since) = std::mem::replace(&mut self.busy_since, busy.then_some(now)) {
            self.busy_in_window += now.saturating_sub(since);
        }
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed < WINDOW {
            return;
        }
        let window_bytes = self.bytes().saturating_sub(self.bytes_before_window) as f64;
        let is_locally_bound = self.busy_in_window >= elapsed.mul_f64(BUSY_FRACTION);
        self.fast = Some(is_locally_bound || window_bytes >= FAST_BYTES_PER_SEC * elapsed.as_secs_f64());
        (self.window_start, self.bytes_before_window, self.busy_in_window) =
            (now, self.bytes(), Duration::ZERO);
    }

    /// The bytes sent and received so far.
    pub fn bytes(&self) -> u64 {
        (self.sent + self.received).saturating_add(self.partial)
    }

    pub fn bytes_sent(&self) -> u64 {
        self.sent
    }

    /// Whether a better link or another peer would gain little.
    pub fn is_fast(&self) -> bool {
        self.fast.unwrap_or(true)
    }

    /// Whether most of the data flows to this node.
    pub fn is_download(&self) -> bool {
        self.data_received.saturating_add(self.partial) > self.data_sent.max(TRANSFER_BYTES_MIN)
    }

    /// Whether most of the data flows to the peer.
    pub fn is_upload(&self) -> bool {
        self.data_sent > self.data_received.max(TRANSFER_BYTES_MIN)
    }

    /// Whether a second session would probably fetch the same entries, and no faster.
    pub fn is_exclusive(&self) -> bool {
        self.fast.is_none_or(|fast| fast && !self.is_upload())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session that has moved so many bytes in its first window, and has waited for this node for so long.
    fn after_one_window(direction: Direction, bytes: u64, busy_ms: u64) -> Throughput {
        let mut throughput = Throughput::new(Duration::ZERO);
        throughput.add_frame(direction, bytes, bytes);
        throughput.sample(Duration::ZERO, true);
        throughput.sample(Duration::from_millis(busy_ms), false);
        assert!(throughput.is_exclusive(), "a new session runs alone");
        throughput.sample(WINDOW, false);
        throughput
    }

    #[test]
    fn only_fast_or_locally_bound_download_is_exclusive() {
        assert!(after_one_window(Direction::Received, 20 << 20, 0).is_exclusive());
        assert!(after_one_window(Direction::Received, 100_000, 1_500).is_exclusive());
        assert!(!after_one_window(Direction::Received, 100_000, 10).is_exclusive());
        assert!(!after_one_window(Direction::Sent, 20 << 20, 1_500).is_exclusive());
    }
}
