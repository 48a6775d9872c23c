//! The delivery of frames (protocol messages), modelled on the production transport. Each pair of members has
//! one connection per direction, and each connection delivers frames in order and at most once.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::Event;
use gossip::limits::QUEUE_FRAMES_MAX;
use gossip::policy::outgoing::{IDLE_TIMEOUT, OutFrame, QUEUE_BYTES_MAX, QueueFull};
use gossip::wire::{self, Frame};
use model::{ClusterId, NodeId, WriterId};

use super::LOCAL_DELAY;
use crate::host::HostId;
use crate::world::{SimEvent, World};

/// Identifies a connection. IDs are assigned in dial order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// The end that dialed the connection and sends frames.
    Dialer,
    /// The end that accepted the connection and receives frames.
    Acceptor,
}

/// The state of both ends of a simulated connection.
#[derive(Debug)]
pub(crate) struct SimConnection {
    pub(crate) dialer: HostId,
    pub(crate) acceptor: HostId,
    /// The epoch of the dialer's host at the time of the dial. A host's *epoch* is a counter that changes
    /// when its node stops or restarts.
    pub(crate) dialer_epoch: u64,
    /// The epoch of the acceptor's host at the time of the handshake.
    pub(crate) acceptor_epoch: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) dialer_node: NodeId,
    /// The writer ID of the dialer's current run (its *incarnation*).
    pub(crate) dialer_incarnation: WriterId,
    pub(crate) acceptor_node: NodeId,
    /// The acceptor's incarnation, or `None` before the handshake.
    pub(crate) acceptor_incarnation: Option<WriterId>,
    /// Whether the dialer's protocol state machine considers the connection open. `acceptor_open` is the same
    /// for the acceptor.
    pub(crate) dialer_open: bool,
    pub(crate) acceptor_open: bool,
    /// The frames in transit, each with its arrival time.
    pub(crate) in_flight: VecDeque<(Duration, Bytes)>,
    /// The arrival time of the most recently sent frame. Later frames must not overtake it.
    pub(crate) last_arrival: Duration,
    /// The time at which delivery stalled.
    pub(crate) stalled_since: Option<Duration>,
    /// Whether a [`SimEvent::PartialFrameProgress`] is queued.
    pub(crate) partial_frame_report_scheduled: bool,
    pub(crate) is_broken: bool,
    /// Whether the dialer has learned that the connection closed. `acceptor_notified` is the same for the
    /// acceptor.
    pub(crate) dialer_notified: bool,
    pub(crate) acceptor_notified: bool,
}

impl World {
    /// Queues a frame for a peer. `out_frame` is the encoded frame that is sent. `frame` is needed only for
    /// the traffic statistics.
    pub(crate) fn send(
        &mut self,
        host: HostId,
        to: NodeId,
        frame: &Frame,
        out_frame: OutFrame,
    ) -> Result<(), QueueFull> {
        if let Some(monitor) = &mut self.monitor {
            monitor.record_frame(host, frame, out_frame.bytes.len());
        }
        let member = self.hosts.get_mut(&host).and_then(|host| host.member_mut());
        let Some(outbound) = member.and_then(|member| member.outbound.get_mut(&to)) else { return Ok(()) };
        outbound.queue.push(out_frame, self.now, QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX)?;
        self.drain_queue(host, to);
        Ok(())
    }

    /// Transmits the queued frames whose data is durable on the sender's disk, and requests a flush if other
    /// frames remain. If there is no connection, dials the peer instead.
    pub(crate) fn drain_queue(&mut self, host: HostId, peer: NodeId) {
        let (now, rules) = (self.now, self.core_config.rules);
        let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) else { return };
        let durable_seq = member.flusher.durable_seq;
        let dial_at;
        let mut outgoing = Vec::new();
        let mut awaited_seq = None;
        {
            let Some(outbound) = member.outbound.get_mut(&peer) else { return };
            if let (Some(conn), true) = (outbound.conn, outbound.is_open) {
                let generation = outbound.queue.generation();
                loop {
                    let batch = outbound.queue.take_batch(generation, durable_seq, rules);
                    outbound.queue.mark_written(generation, &batch);
                    if batch.frames.is_empty() {
                        break;
                    }
                    outgoing.extend(batch.frames.into_iter().map(|bytes| (conn, bytes)));
                }
                awaited_seq = outbound.queue.first_required_seq(generation);
                dial_at = None;
            } else if !outbound.queue.is_empty() && outbound.conn.is_none() && !outbound.is_dialing {
                outbound.is_dialing = true;
                outbound.next_dial_at = Some(outbound.backoff_until.max(now + LOCAL_DELAY));
                dial_at = outbound.next_dial_at;
            } else {
                dial_at = None;
            }
        }
        let epoch = self.epoch_of(host);
        for (conn, bytes) in outgoing {
            self.transmit(conn, bytes);
        }
        if let Some(at) = dial_at {
            self.event_queue.push(at, SimEvent::Dial { host, epoch, peer });
        }
        if let Some(seq) = awaited_seq {
            self.request_flush(host, seq);
        }
    }

    /// Drains the host's queues for all peers. Called after a flush, because frames may have waited for it.
    pub(crate) fn drain_all_queues(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|host| host.member()) else { return };
        let backlogged = member.outbound.iter().filter(|(_, outbound)| !outbound.queue.is_empty());
        for peer in backlogged.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.drain_queue(host, peer);
        }
    }

    fn transmit(&mut self, id: ConnectionId, bytes: Bytes) {
        let now = self.now;
        // A frame is lost if the connection is broken and the sender has not noticed yet.
        let Some(conn) = self.connections.get_mut(&id).filter(|conn| !conn.is_broken) else { return };
        let delay = self.net.sample_delay(conn.dialer, conn.acceptor, bytes.len());
        let delay = delay + self.net.retransmit_delay(conn.dialer, conn.acceptor);
        let at = (now + delay).max(conn.last_arrival)
            + self.net.transmission_time(conn.dialer, conn.acceptor, bytes.len());
        conn.last_arrival = at;
        let (from, to, len) = (conn.dialer, conn.acceptor, bytes.len());
        let was_idle = conn.in_flight.is_empty();
        conn.in_flight.push_back((at, bytes));
        if was_idle && conn.stalled_since.is_none() {
            self.event_queue.push(at, SimEvent::Delivery { conn: id });
        }
        self.count_bytes_between_zones(from, to, len);
        self.schedule_partial_frame_report(id);
    }

    /// Restores the normal delays between two hosts. Frames that are already in flight speed up too.
    pub(crate) fn end_slowdown(&mut self, a: HostId, b: HostId) {
        let (now, factor) = (self.now, self.net.slowdown(a, b));
        self.net.set_slowdown(a, b, 1);
        let connects_pair = |conn: &SimConnection| {
            (conn.dialer, conn.acceptor) == (a, b) || (conn.dialer, conn.acceptor) == (b, a)
        };
        for (id, conn) in self.connections.iter_mut().filter(|(_, conn)| connects_pair(conn)) {
            let speed_up = |at: Duration| now + at.saturating_sub(now) / factor.max(1);
            conn.in_flight.iter_mut().for_each(|(at, _)| *at = speed_up(*at));
            conn.last_arrival = speed_up(conn.last_arrival);
            if let Some((at, _)) = conn.in_flight.front().filter(|_| conn.stalled_since.is_none()) {
                self.event_queue.push(*at, SimEvent::Delivery { conn: *id });
            }
        }
    }

    pub(crate) fn end_all_slowdowns(&mut self) {
        self.net.slowed_paths().into_iter().for_each(|(a, b)| self.end_slowdown(a, b));
    }

    /// Delivers the next frame of a connection, or stalls the connection if a fault blocks the frame.
    pub(crate) fn deliver(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, to, peer, incarnation) =
            (conn.dialer, conn.acceptor, conn.dialer_node, conn.dialer_incarnation);
        if conn.stalled_since.is_some() || conn.in_flight.front().is_none_or(|(at, _)| *at > now) {
            return;
        }
        let frame_bytes = conn.in_flight.front().map_or(0, |(_, bytes)| bytes.len());
        let exceeds_size_limit = self
            .net
            .frame_size_limits
            .get(&(from, to))
            .is_some_and(|max_frame_bytes| frame_bytes > *max_frame_bytes);
        if (exceeds_size_limit || self.net.is_partitioned(from, to)) && !conn.is_broken {
            conn.stalled_since = Some(now);
            return self
                .event_queue
                .push(now + IDLE_TIMEOUT, SimEvent::StallTimeout { conn: id, since: now });
        }
        let Some((_, bytes)) = conn.in_flight.pop_front() else { return };
        if let Some((at, _)) = conn.in_flight.front() {
            self.event_queue.push((*at).max(now), SimEvent::Delivery { conn: id });
        }
        let (is_open, epoch) = (conn.acceptor_open, conn.acceptor_epoch);
        if epoch != self.epoch_of(to) {
            // The accepting node has stopped or restarted. A restarted node does not know the connection and
            // resets it. A host that is down does not respond.
            if self.hosts.get(&to).is_some_and(|host| !host.is_down()) {
                self.break_connection(id, Some(to), /* timed_out */ false);
            }
            return;
        }
        if !is_open {
            return;
        }
        self.stats.frames += 1;
        match wire::decode(&bytes) {
            Ok(frame) => {
                self.trace.hash_message(now, to, "frame", &bytes);
                if let Some(monitor) = self.monitor.as_mut().filter(|_| matches!(frame, Frame::Rumor(_))) {
                    monitor.record_rumor(now, from, to);
                }
                self.handle_core_event(to, Event::Frame { from: peer, incarnation, frame });
            }
            Err(_) => self.disconnect(to, peer),
        }
    }

    /// Resumes delivery on the stalled connections that are no longer partitioned.
    pub(crate) fn resume_stalled_connections(&mut self) {
        let now = self.now;
        let stalled_ids: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, conn)| conn.stalled_since.is_some())
            .map(|(id, _)| *id)
            .collect();
        for id in stalled_ids {
            let Some(conn) = self.connections.get_mut(&id) else { continue };
            if self.net.is_partitioned(conn.dialer, conn.acceptor) {
                continue;
            }
            conn.stalled_since = None;
            let delay = self.net.sample_delay(conn.dialer, conn.acceptor, 0);
            let at = now + delay;
            conn.in_flight.iter_mut().for_each(|(arrival, _)| *arrival = (*arrival).max(at));
            conn.last_arrival = conn.last_arrival.max(at);
            self.event_queue.push(at, SimEvent::Delivery { conn: id });
        }
    }

    /// Breaks a connection that has remained stalled for the whole idle timeout.
    pub(crate) fn handle_stall_timeout(&mut self, id: ConnectionId, since: Duration) {
        if self.connections.get(&id).is_some_and(|conn| conn.stalled_since == Some(since)) {
            self.break_connection(id, None, /* timed_out */ true);
        }
    }

    /// Closes the host's inbound and outbound connections to a peer.
    pub(crate) fn disconnect(&mut self, host: HostId, peer: NodeId) {
        let (now, jitter) = (self.now, self.net.backoff_jitter(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) else { return };
        let inbound_id = member.inbound.get(&peer).copied();
        let mut outbound_id = None;
        if let Some(outbound) = member.outbound.get_mut(&peer) {
            outbound_id = outbound.conn.filter(|_| outbound.is_open);
            if outbound_id.is_some() {
                // Frames that are queued from now on use the next connection.
                outbound.handle_disconnect(now, jitter);
            } else {
                outbound.clear_queue();
            }
        }
        for id in [inbound_id, outbound_id].into_iter().flatten() {
            self.break_connection(id, Some(host), /* timed_out */ false);
        }
    }

    /// Breaks a connection. The host `closed_by` notices immediately. An end that did not close the
    /// connection notices after a network delay, or after the idle timeout if the hosts are partitioned. With
    /// `timed_out`, both ends notice immediately.
    pub(crate) fn break_connection(&mut self, id: ConnectionId, closed_by: Option<HostId>, timed_out: bool) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, to) = (conn.dialer, conn.acceptor);
        if std::mem::replace(&mut conn.is_broken, true) {
            // The connection was already broken. If `closed_by` had not noticed that yet, it notices now.
            let side = if closed_by == Some(from) { Side::Dialer } else { Side::Acceptor };
            if closed_by.is_some() {
                self.event_queue.push(now + LOCAL_DELAY, SimEvent::ConnectionLost { conn: id, side });
            }
            return;
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        // A random prefix of the frames in flight still arrives, and the rest are lost.
        let surviving_frame_count = if is_partitioned || closed_by == Some(to) {
            0
        } else {
            self.net.random_below(from, to, conn.in_flight.len() as u64 + 1)
        };
        // On a throttled link the frames are still waiting to be sent, so the reset discards all of them.
        let surviving_frame_count =
            if self.net.throttles.contains_key(&(from, to)) { 0 } else { surviving_frame_count };
        conn.in_flight.truncate(surviving_frame_count as usize);
        conn.stalled_since = None;
        let last_arrival = conn.in_flight.back().map_or(now, |(at, _)| *at);
        for (side, host, remote_host) in [(Side::Dialer, from, to), (Side::Acceptor, to, from)] {
            let at = if closed_by == Some(host) || timed_out {
                now + LOCAL_DELAY
            } else if is_partitioned {
                now + IDLE_TIMEOUT
            } else {
                (now + self.net.sample_delay(remote_host, host, 0)).max(last_arrival + LOCAL_DELAY)
            };
            self.event_queue.push(at, SimEvent::ConnectionLost { conn: id, side });
        }
    }

    /// Notifies one end that the connection has closed.
    pub(crate) fn handle_connection_lost(&mut self, id: ConnectionId, side: Side) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        conn.is_broken = true;
        let (host, epoch, peer, is_open) = match side {
            Side::Dialer => {
                conn.dialer_notified = true;
                (conn.dialer, conn.dialer_epoch, conn.acceptor_node, std::mem::take(&mut conn.dialer_open))
            }
            Side::Acceptor => {
                conn.acceptor_notified = true;
                (
                    conn.acceptor,
                    conn.acceptor_epoch,
                    conn.dialer_node,
                    std::mem::take(&mut conn.acceptor_open),
                )
            }
        };
        if conn.dialer_notified && conn.acceptor_notified {
            self.connections.remove(&id);
        }
        if epoch != self.epoch_of(host) {
            return;
        }
        let (now, jitter) = (self.now, self.net.backoff_jitter(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|host| host.member_mut()) else { return };
        match side {
            Side::Acceptor => {
                if member.inbound.get(&peer) == Some(&id) {
                    member.inbound.remove(&peer);
                }
            }
            Side::Dialer => {
                if let Some(outbound) =
                    member.outbound.get_mut(&peer).filter(|outbound| outbound.conn == Some(id))
                {
                    outbound.handle_disconnect(now, jitter);
                }
            }
        }
        if is_open {
            self.handle_core_event(host, Event::Disconnected { peer, is_outbound: side == Side::Dialer });
            self.drain_queue(host, peer);
        }
    }

    /// Breaks all connections of a host whose process has ended. With `power_loss`, the machine went down
    /// too, so peers notice only after the idle timeout.
    pub(crate) fn drop_connections(&mut self, host: HostId, power_loss: bool) {
        let involves_host = |conn: &SimConnection| conn.dialer == host || conn.acceptor == host;
        let ids: Vec<ConnectionId> =
            self.connections.iter().filter(|(_, conn)| involves_host(conn)).map(|(id, _)| *id).collect();
        for id in ids {
            if power_loss {
                let at = self.now + IDLE_TIMEOUT;
                let Some(conn) = self.connections.get_mut(&id) else { continue };
                // `side` is the surviving end. The end that lost power needs no notification.
                let side = if conn.dialer == host { Side::Acceptor } else { Side::Dialer };
                conn.dialer_notified |= side == Side::Acceptor;
                conn.acceptor_notified |= side == Side::Dialer;
                self.event_queue.push(at, SimEvent::ConnectionLost { conn: id, side });
            } else {
                self.break_connection(id, Some(host), /* timed_out */ false);
            }
        }
    }
}
