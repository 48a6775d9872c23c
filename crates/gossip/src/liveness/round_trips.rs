//! Measures the round trip to each peer from its probes, and lengthens the failure detector's timers to fit it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use model::NodeId;

use super::{Identity, Message, Timer};

/// A longer sample counts as this long, which bounds the time to detect a failure.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(1_500);
/// A single sample may be due to a stall. With this estimate, a probe still succeeds at four times the distance.
const FIRST_ESTIMATE_MAX: Duration = Duration::from_millis(500);
/// The acknowledgement of any of this many probes gives a sample, even if it is too late for the probe itself.
const PENDING_PROBES_MAX: usize = 16;
/// A peer without a sample gets the longest of this many recent estimates.
const RECENT_ESTIMATES_MAX: usize = 8;
/// A shorter round trip lengthens no timer of the failure detector.
const NEGLIGIBLE: Duration = Duration::from_millis(50);
/// How often a longer one is measured while probes are suspended. A late beacon reveals only that it has grown.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// A suspicion and its refutation may each take several hops.
const SUSPICION_ROUND_TRIPS: u32 = 6;

struct Samples {
    previous: Duration,
    last: Duration,
    taken_at: Duration,
}

#[derive(Default)]
pub(super) struct RoundTrips {
    /// The target, number and time of the unanswered probes, oldest first.
    pending: VecDeque<(NodeId, u8, Duration)>,
    samples: BTreeMap<NodeId, Samples>,
    recent_estimates: VecDeque<Duration>,
}

impl RoundTrips {
    /// Returns the shorter of the last two samples, so that one stall of the peer changes nothing.
    pub(super) fn estimate(&self, peer: NodeId) -> Duration {
        match self.samples.get(&peer) {
            Some(samples) => samples.last.min(samples.previous),
            None => self.recent_estimates.iter().copied().max().unwrap_or_default(),
        }
    }

    /// Returns the time at which the peer needs another probe, or `None` if it does now.
    pub(super) fn valid_until(&self, peer: NodeId) -> Option<Duration> {
        let Samples { previous, last, taken_at } = *self.samples.get(&peer)?;
        if last < NEGLIGIBLE {
            return Some(Duration::MAX);
        }
        (last.abs_diff(previous) < last / 2).then_some(taken_at + REFRESH_INTERVAL)
    }

    /// Returns the time before which no suspicion may expire. It matters if the round trip has just grown.
    pub(super) fn earliest_failure(&self, peer: NodeId) -> Duration {
        self.samples
            .get(&peer)
            .map_or(Duration::ZERO, |samples| samples.taken_at + samples.last * SUSPICION_ROUND_TRIPS)
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.samples.remove(&peer);
    }

    /// Forgets the pending probes, because this process was paused.
    pub(super) fn discard_pending(&mut self) {
        self.pending.clear();
    }

    pub(super) fn record_sent(&mut self, now: Duration, to: NodeId, message: &Message<Identity>) {
        if let Message::Ping(number) = message {
            self.pending.retain(|(_, other, _)| other != number);
            self.pending.push_back((to, *number, now));
            if self.pending.len() > PENDING_PROBES_MAX {
                self.pending.pop_front();
            }
        }
    }

    pub(super) fn record_received(&mut self, now: Duration, from: NodeId, message: &Message<Identity>) {
        let index =
            self.pending.iter().position(|(to, number, _)| *to == from && *message == Message::Ack(*number));
        let Some((.., sent_at)) = index.and_then(|index| self.pending.remove(index)) else { return };
        let last = now.saturating_sub(sent_at).min(ROUND_TRIP_MAX);
        // A peer that resumes answers its probes all at once, so only a probe that was sent after that is independent.
        let (previous, taken_at) = match self.samples.get(&from) {
            Some(samples) if sent_at < samples.taken_at => (samples.previous, samples.taken_at),
            Some(samples) => (samples.last, now),
            None => (FIRST_ESTIMATE_MAX, now),
        };
        self.samples.insert(from, Samples { previous, last, taken_at });
        self.recent_estimates.push_front(self.estimate(from));
        self.recent_estimates.truncate(RECENT_ESTIMATES_MAX);
    }

    pub(super) fn suspicion_timeout_min(&self, peer: NodeId) -> Duration {
        self.estimate(peer) * SUSPICION_ROUND_TRIPS
    }

    /// Returns the shortest delay that the distance allows for a timer of a probe.
    pub(super) fn delay_min(&self, timer: &Timer<Identity>) -> Duration {
        match timer {
            Timer::SendIndirectProbe { probed_id, .. } => self.estimate(probed_id.node) * 3 / 2,
            // The indirect probes take two more round trips.
            Timer::ProbeRandomMember(_) => {
                self.pending.back().map_or(Duration::ZERO, |(to, ..)| self.estimate(*to) * 4)
            }
            _ => Duration::ZERO,
        }
    }
}
