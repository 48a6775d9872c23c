//! Simulates low-bandwidth links. Frames (messages on connections) are transmitted one after another, and
//! their lost packets are retransmitted. Datagrams wait in the same router queue as frames.
//!
//! A *path* is one direction of a link. A connection carries frames from its dialer to its acceptor.

use std::time::Duration;

use gossip::core::Event;
use gossip::policy::connections::PARTIAL_FRAME_REPORT_INTERVAL;

use crate::host::HostId;
use crate::network::{ConnectionId, Network, NetworkPath};
use crate::world::{SimEvent, World};

const PACKET_BYTES: usize = 1_400;
/// The capacity of the router's queue.
const ROUTER_QUEUE_PACKETS: usize = 30;
/// The additional datagram loss while the router's queue is full, in thousandths.
const FULL_QUEUE_LOSS_PERMILLE: u64 = 200;

/// The properties of a low-bandwidth link. They apply to both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottledLink {
    /// The bandwidth.
    pub bytes_per_second: u32,
    /// The round-trip time of the idle link.
    pub round_trip: Duration,
    /// The packet loss rate, in thousandths.
    pub loss_permille: u32,
}

impl ThrottledLink {
    /// Returns the time that it takes to put `bytes` on the link.
    fn serialization_delay(self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / u64::from(self.bytes_per_second.max(1)))
    }
}

impl Network {
    /// Returns how long a frame occupies a throttled path, or zero if the path is not throttled. Each lost
    /// packet stalls the connection for one round trip.
    pub(crate) fn transmission_time(&mut self, from: HostId, to: HostId, bytes: usize) -> Duration {
        let Some(throttle) = self.throttles.get(&(from, to)).copied() else { return Duration::ZERO };
        let expected_losses_permille =
            bytes.div_ceil(PACKET_BYTES) as u64 * u64::from(throttle.loss_permille);
        // Round randomly, so that the number of lost packets is correct on average.
        let lost_packets = (expected_losses_permille + self.random_below(from, to, 1_000)) / 1_000;
        throttle.serialization_delay(bytes)
            + throttle.round_trip * u32::try_from(lost_packets).unwrap_or(u32::MAX)
    }
}

impl World {
    /// Returns how long a datagram waits behind the frames in the router's queue, or `None` if the datagram
    /// is dropped.
    pub(crate) fn datagram_queue_delay(&mut self, from: HostId, to: HostId) -> Option<Duration> {
        let Some(throttle) = self.net.throttles.get(&(from, to)).copied() else {
            return Some(Duration::ZERO);
        };
        let connections = self
            .connections
            .values()
            .filter(|conn| (conn.dialer, conn.acceptor) == (from, to) && !conn.is_broken);
        let busy_until = connections.map(|conn| conn.last_arrival).max().unwrap_or_default();
        let backlog = busy_until.saturating_sub(self.now + throttle.round_trip / 2);
        let max_queue_delay = throttle.serialization_delay(ROUTER_QUEUE_PACKETS * PACKET_BYTES);
        let loss_permille = u64::from(throttle.loss_permille)
            + if backlog > max_queue_delay { FULL_QUEUE_LOSS_PERMILLE } else { 0 };
        (self.net.random_below(from, to, 1_000) >= loss_permille).then_some(backlog.min(max_queue_delay))
    }

    /// Schedules the next call of `report_partial_frame` if frames are in flight on a throttled link.
    pub(crate) fn schedule_partial_frame_report(&mut self, id: ConnectionId) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let has_throttled_backlog =
            self.net.throttles.contains_key(&(conn.dialer, conn.acceptor)) && !conn.in_flight.is_empty();
        if has_throttled_backlog && !std::mem::replace(&mut conn.partial_frame_report_scheduled, true) {
            self.event_queue
                .push(self.now + PARTIAL_FRAME_REPORT_INTERVAL, SimEvent::PartialFrameProgress { conn: id });
        }
    }

    /// Notifies the receiver that part of a large frame has arrived, as the real transport does.
    pub(crate) fn report_partial_frame(&mut self, id: ConnectionId) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        conn.partial_frame_report_scheduled = false;
        let (from, to, peer) = (conn.dialer, conn.acceptor, conn.dialer_node);
        // A host's epoch changes when its node stops or restarts, which invalidates the connection.
        let epoch = conn.acceptor_epoch;
        let path = (from, to);
        let Some(throttle) = self.net.throttles.get(&path).copied() else { return };
        let is_slow_frame = conn.in_flight.front().is_some_and(|(_, frame)| {
            throttle.serialization_delay(frame.len()) > PARTIAL_FRAME_REPORT_INTERVAL
        });
        let is_blocked = self.net.is_partitioned(from, to) || self.net.frame_size_limits.contains_key(&path);
        if is_slow_frame && conn.acceptor_open && !conn.is_broken && !is_blocked && epoch == self.epoch_of(to)
        {
            let bytes =
                (f64::from(throttle.bytes_per_second) * PARTIAL_FRAME_REPORT_INTERVAL.as_secs_f64()) as u64;
            self.handle_core_event(to, Event::PartialFrame { peer, bytes });
        }
        self.schedule_partial_frame_report(id);
    }

    /// Restores the normal bandwidth on the selected paths. Frames that are queued on these paths arrive
    /// immediately.
    pub(crate) fn remove_throttles(&mut self, is_selected: impl Fn(NetworkPath) -> bool) {
        let now = self.now;
        let should_remove = |path: NetworkPath| is_selected(path) && self.net.throttles.contains_key(&path);
        for (id, conn) in
            self.connections.iter_mut().filter(|(_, conn)| should_remove((conn.dialer, conn.acceptor)))
        {
            conn.in_flight.iter_mut().for_each(|(at, _)| *at = now);
            conn.last_arrival = now;
            self.event_queue.push(now, SimEvent::Delivery { conn: *id });
        }
        self.net.throttles.retain(|path, _| !is_selected(*path));
    }
}
