//! What an experiment counts while whole nodes run.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::wire::Frame;
use model::Key;

use crate::host::HostId;

/// What one node has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrafficCounters {
    pub(crate) rumors: u64,
    pub(crate) frames: u64,
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
}

/// How far a write has come.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrackedWrite {
    pub(crate) started_at: Duration,
    /// When each node got it, the one that took it not counted, in order.
    pub(crate) arrivals: Vec<(Duration, HostId)>,
}

/// What is counted.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub(crate) writes: BTreeMap<Key, TrackedWrite>,
    pub(crate) traffic: BTreeMap<HostId, TrafficCounters>,
    /// Each push of the watched writes, where somebody wants to tell of it.
    pub(crate) events: Option<Vec<StoryEvent>>,
}

/// Something that a story may tell.
#[derive(Clone, Debug)]
pub(crate) enum StoryEvent {
    /// A rumor left.
    Rumor { at: Duration, from: HostId, to: HostId },
    /// A node has it now.
    Stored { at: Duration, host: HostId },
}

impl Monitor {
    /// A frame is queued for a peer.
    pub(crate) fn record_frame(&mut self, host: HostId, frame: &Frame, bytes: usize) {
        let traffic = self.traffic.entry(host).or_default();
        traffic.frames += 1;
        traffic.bytes += bytes as u64;
        traffic.rumors += u64::from(matches!(frame, Frame::Rumor(_) | Frame::RumorResponse { .. }));
    }

    /// A datagram leaves.
    pub(crate) fn record_datagram(&mut self, host: HostId, bytes: usize) {
        let traffic = self.traffic.entry(host).or_default();
        traffic.datagrams += 1;
        traffic.bytes += bytes as u64;
    }

    /// A node holds a key that it did not hold.
    pub(crate) fn record_arrival(&mut self, at: Duration, host: HostId, key: &Key) {
        let Some(tracked) = self.writes.get_mut(key) else { return };
        tracked.arrivals.push((at, host));
        if let Some(events) = &mut self.events {
            events.push(StoryEvent::Stored { at, host });
        }
    }

    /// A rumor leaves.
    pub(crate) fn record_rumor(&mut self, at: Duration, from: HostId, to: HostId) {
        if let Some(events) = &mut self.events {
            events.push(StoryEvent::Rumor { at, from, to });
        }
    }
}
