//! Collects traffic counters and the arrival times of writes during experiments (simulations that measure the
//! protocol). A *rumor* is a gossip message that spreads new writes. A *host* is the simulated machine that
//! runs one node.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::wire::Frame;
use model::Key;

use crate::host::HostId;

/// The traffic that one node has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrafficCounters {
    /// The number of frames that were rumors or rumor responses.
    pub(crate) rumor_frames: u64,
    pub(crate) frames: u64,
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
}

/// The progress of one write through the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrackedWrite {
    pub(crate) started_at: Duration,
    /// The times at which nodes stored the write, in order. The first arrival is at the coordinator.
    pub(crate) arrivals: Vec<(Duration, HostId)>,
}

/// The measurements of one experiment.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub(crate) writes: BTreeMap<Key, TrackedWrite>,
    pub(crate) traffic: BTreeMap<HostId, TrafficCounters>,
    /// The log of rumors and arrivals, or `None` if it is disabled. Only the `story` experiment enables it.
    /// That experiment describes, step by step, how a write spreads among four nodes.
    pub(crate) events: Option<Vec<StoryEvent>>,
}

/// An event that the `story` experiment reports.
#[derive(Clone, Debug)]
pub(crate) enum StoryEvent {
    /// A rumor was delivered.
    Rumor { at: Duration, from: HostId, to: HostId },
    /// A node stored a tracked write.
    Stored { at: Duration, host: HostId },
}

impl Monitor {
    /// Records that a host queued a frame for a peer.
    pub(crate) fn record_frame(&mut self, host: HostId, frame: &Frame, bytes: usize) {
        let traffic = self.traffic.entry(host).or_default();
        traffic.frames += 1;
        traffic.bytes += bytes as u64;
        traffic.rumor_frames += u64::from(matches!(frame, Frame::Rumor(_) | Frame::RumorResponse { .. }));
    }

    /// Records that a host sent a datagram.
    pub(crate) fn record_datagram(&mut self, host: HostId, bytes: usize) {
        let traffic = self.traffic.entry(host).or_default();
        traffic.datagrams += 1;
        traffic.bytes += bytes as u64;
    }

    /// Records that a host stored a key for the first time.
    pub(crate) fn record_arrival(&mut self, at: Duration, host: HostId, key: &Key) {
        let Some(tracked) = self.writes.get_mut(key) else { return };
        tracked.arrivals.push((at, host));
        if let Some(events) = &mut self.events {
            events.push(StoryEvent::Stored { at, host });
        }
    }

    /// Records the delivery of a rumor.
    pub(crate) fn record_rumor(&mut self, at: Duration, from: HostId, to: HostId) {
        if let Some(events) = &mut self.events {
            events.push(StoryEvent::Rumor { at, from, to });
        }
    }
}
