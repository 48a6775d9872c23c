//! Collects the traffic and progress statistics of an anti-entropy session for operators.

use std::collections::VecDeque;
use std::time::Duration;

use api::{RepairPhase, RepairSession};
use model::NodeId;

use super::frames::{SessionFrame, SessionId};
use crate::clock::Now;

/// The sliding window over which the transfer rate is computed.
const RATE_WINDOW: Duration = Duration::from_secs(4);
/// The length of the time slots into which [`RATE_WINDOW`] is divided.
const RATE_SLOT: Duration = Duration::from_millis(250);

/// The direction of a frame, from the local node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Sent,
    Received,
}

/// Accumulates the statistics of a running session.
#[derive(Debug)]
pub struct SessionReporter {
    report: RepairSession,
    started_at: Duration,
    /// The direction of the last frame that opened the session or searched for differences.
    last_diff_direction: Option<Direction>,
    /// The number of changes of `last_diff_direction`, including the first frame. Two changes make one round
    /// trip.
    diff_direction_changes: u32,
    /// The start time and byte count of each recent time slot, oldest first.
    recent_bytes: VecDeque<(Duration, u64)>,
}

impl SessionReporter {
    pub fn new(id: SessionId, peer: NodeId, now: Now) -> Self {
        let report = RepairSession {
            id: id.to_string(),
            // The protocol core (`Core`) fills in the peer's name, which the session does not know.
            peer: String::new(),
            peer_id: peer,
            initiated: id.initiator != peer,
            started_ms: now.wall_ms,
            elapsed_ms: 0,
            elapsed_us: 0,
            phase: RepairPhase::Opening,
            outcome: None,
            failure: None,
            method: None,
            reason: String::new(),
            // The estimated number of differing keys.
            estimate: 0,
            // The number of differing keys found.
            found: 0,
            // The numbers of entries sent and received.
            sent: 0,
            received: 0,
            bytes_sent: 0,
            bytes_received: 0,
            // The traffic for finding the differences.
            bytes_find: 0,
            // The traffic for offering and requesting the differing keys.
            bytes_names: 0,
            // The size of the missing data, which is the minimum that any repair must transfer.
            bytes_ideal: 0,
            round_trips: 0,
            rate_bytes_per_second: 0,
            remaining_ms: None,
            frames: 0,
        };
        Self {
            report,
            started_at: now.mono,
            last_diff_direction: None,
            diff_direction_changes: 0,
            recent_bytes: VecDeque::new(),
        }
    }

    /// Records a frame. `bytes` includes the transport overhead.
    pub fn record_frame(&mut self, direction: Direction, frame: &SessionFrame, bytes: u64, now: Duration) {
        let report = &mut self.report;
        report.frames = report.frames.saturating_add(1);
        match direction {
            Direction::Sent => report.bytes_sent += bytes,
            Direction::Received => report.bytes_received += bytes,
        }
        match frame {
            SessionFrame::Open(_)
            | SessionFrame::OpenPull(_)
            | SessionFrame::Opened(_)
            | SessionFrame::Diff(_)
            | SessionFrame::Handoff
            | SessionFrame::ResumeLoad { .. } => {
                report.bytes_find += bytes;
                if self.last_diff_direction.replace(direction) != Some(direction) {
                    self.diff_direction_changes += 1;
                    report.round_trips = self.diff_direction_changes.div_ceil(2);
                }
            }
            SessionFrame::Offers(_) | SessionFrame::Requests(_) => report.bytes_names += bytes,
            _ => {}
        }
        match self.recent_bytes.back_mut() {
            Some((slot_start, sum)) if now < *slot_start + RATE_SLOT => *sum += bytes,
            _ => self.recent_bytes.push_back((now, bytes)),
        }
        while self.recent_bytes.front().is_some_and(|(slot_start, _)| now > *slot_start + RATE_WINDOW) {
            self.recent_bytes.pop_front();
        }
    }

    pub fn report_mut(&mut self) -> &mut RepairSession {
        &mut self.report
    }

    /// Returns the report as of `now`.
    ///
    /// The remaining time is computed from `remaining_entries`. If that is `None`, the estimated number of
    /// differing keys minus `exchanged_entries` is used instead. If the result is not positive, the
    /// report omits the remaining time.
    pub fn build_report(
        &self,
        phase: RepairPhase,
        remaining_entries: Option<u64>,
        exchanged_entries: u64,
        now: Duration,
    ) -> RepairSession {
        let elapsed = now.saturating_sub(self.started_at);
        let (window_bytes, window) = self.recent_traffic(now);
        let estimated_remaining =
            self.report.estimate.checked_sub(exchanged_entries).filter(|remaining| *remaining > 0);
        let remaining_entries = remaining_entries.or(estimated_remaining);
        let remaining_ms = match (phase, remaining_entries) {
            (RepairPhase::Exchanging, Some(remaining_entries))
                if exchanged_entries > 0 && window_bytes > 0 =>
            {
                let bytes_per_entry =
                    (self.report.bytes_sent + self.report.bytes_received) as f64 / exchanged_entries as f64;
                let rate = window_bytes as f64 / window.as_secs_f64();
                Some((remaining_entries as f64 * bytes_per_entry / rate * 1000.0) as u64)
            }
            _ => None,
        };
        RepairSession {
            phase,
            elapsed_ms: elapsed.as_millis() as u64,
            elapsed_us: elapsed.as_micros() as u64,
            rate_bytes_per_second: (window_bytes as f64 / window.as_secs_f64()) as u64,
            remaining_ms,
            ..self.report.clone()
        }
    }

    /// Returns the bytes transferred within the rate window, and the time over which they were transferred.
    fn recent_traffic(&self, now: Duration) -> (u64, Duration) {
        let slots = self.recent_bytes.iter().filter(|(slot_start, _)| *slot_start + RATE_WINDOW >= now);
        let bytes = slots.clone().map(|(_, bytes)| bytes).sum();
        let since = slots.map(|(slot_start, _)| *slot_start).next().unwrap_or(now);
        (bytes, now.saturating_sub(since).max(Duration::from_millis(1)))
    }
}
