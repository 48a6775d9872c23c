//! What a session says of itself to people: what it did, what it cost, how far it is.

use std::collections::VecDeque;
use std::time::Duration;

use api::{RepairPhase, RepairSession};
use model::NodeId;

use super::frames::{SessionFrame, SessionId};
use crate::clock::Now;

/// Rates are taken over this long.
const RATE_OVER: Duration = Duration::from_secs(4);
/// Counts of bytes within [`RATE_OVER`] are kept for slots of this length.
const RATE_SLOT: Duration = Duration::from_millis(250);

/// Which way a frame went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// To the peer.
    Sent,
    /// From the peer.
    Received,
}

/// Keeps a session's account while it runs.
#[derive(Debug)]
pub struct Account {
    report: RepairSession,
    began: Duration,
    last_way: Option<Way>,
    crossings: u32,
    /// Slots of time and the bytes that went in each, the latest last.
    recent: VecDeque<(Duration, u64)>,
}

impl Account {
    /// Of a session that begins now.
    pub fn new(id: SessionId, peer: NodeId, now: Now) -> Self {
        let report = RepairSession {
            id: id.to_string(),
            // Only the core knows its name.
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
            estimate: 0,
            found: 0,
            sent: 0,
            received: 0,
            bytes_sent: 0,
            bytes_received: 0,
            bytes_find: 0,
            bytes_names: 0,
            bytes_ideal: 0,
            round_trips: 0,
            rate_bytes_per_second: 0,
            remaining_ms: None,
            frames: 0,
        };
        Self { report, began: now.mono, last_way: None, crossings: 0, recent: VecDeque::new() }
    }

    /// A frame went, of so many bytes with all that the transport adds.
    pub fn frame(&mut self, way: Way, frame: &SessionFrame, bytes: u64, now: Duration) {
        let report = &mut self.report;
        report.frames = report.frames.saturating_add(1);
        match way {
            Way::Sent => report.bytes_sent += bytes,
            Way::Received => report.bytes_received += bytes,
        }
        match frame {
            SessionFrame::Open(_) | SessionFrame::Opened(_) | SessionFrame::Find(_) => {
                report.bytes_find += bytes;
                if self.last_way.replace(way) != Some(way) {
                    self.crossings += 1;
                    report.round_trips = self.crossings.div_ceil(2);
                }
            }
            SessionFrame::Names(_) | SessionFrame::Wants(_) => report.bytes_names += bytes,
            _ => {}
        }
        match self.recent.back_mut() {
            Some((slot, sum)) if now < *slot + RATE_SLOT => *sum += bytes,
            _ => self.recent.push_back((now, bytes)),
        }
        while self.recent.front().is_some_and(|(slot, _)| now > *slot + RATE_OVER) {
            self.recent.pop_front();
        }
    }

    /// What stands so far, to be changed.
    pub fn edit(&mut self) -> &mut RepairSession {
        &mut self.report
    }

    /// The report as of now. `left` is how many entries are still to be exchanged, where that is known, `done` how many
    /// were. A side that cannot know goes by the estimate, until that is used up.
    pub fn report(&self, phase: RepairPhase, left: Option<u64>, done: u64, now: Duration) -> RepairSession {
        let ran = now.saturating_sub(self.began);
        let (bytes, over) = self.lately(now);
        let estimated = self.report.estimate.checked_sub(done).filter(|left| *left > 0);
        let left = left.or(estimated);
        let remaining_ms = match (phase, left) {
            (RepairPhase::Exchanging, Some(left)) if done > 0 && bytes > 0 => {
                let each = (self.report.bytes_sent + self.report.bytes_received) as f64 / done as f64;
                let rate = bytes as f64 / over.as_secs_f64();
                Some((left as f64 * each / rate * 1000.0) as u64)
            }
            _ => None,
        };
        RepairSession {
            phase,
            elapsed_ms: ran.as_millis() as u64,
            elapsed_us: ran.as_micros() as u64,
            rate_bytes_per_second: (bytes as f64 / over.as_secs_f64()) as u64,
            remaining_ms,
            ..self.report.clone()
        }
    }

    /// Bytes that went lately, and over how long.
    fn lately(&self, now: Duration) -> (u64, Duration) {
        let recent = self.recent.iter().filter(|(slot, _)| *slot + RATE_OVER >= now);
        let bytes = recent.clone().map(|(_, bytes)| bytes).sum();
        let since = recent.map(|(slot, _)| *slot).next().unwrap_or(now);
        (bytes, now.saturating_sub(since).max(Duration::from_millis(1)))
    }
}
