//! Links with little bandwidth. Frames pass one after another, lost packets are sent again, and datagrams share the router's queue.

use std::time::Duration;

use gossip::core::Event;
use gossip::driver::connections::PARTIAL_FRAME_INTERVAL;

use crate::host::HostId;
use crate::network::{LinkId, Network, Way};
use crate::world::{Due, World};

const PACKET_BYTES: usize = 1_400;
/// The router queues so many packets.
const QUEUE_PACKETS: usize = 30;
/// A full queue drops so many thousandths of the datagrams.
const DROPPED_PERMILLE: u64 = 200;

/// The properties of a thin link, the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThinLink {
    /// The bandwidth.
    pub bytes_per_second: u32,
    /// The round trip while the link is idle.
    pub round_trip: Duration,
    /// Packets lost, in thousandths.
    pub lost_permille: u32,
}

impl ThinLink {
    fn time_for(self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / u64::from(self.bytes_per_second.max(1)))
    }
}

impl Network {
    /// For how long a frame occupies this way, if it is thin. Each lost packet stalls the connection for a round trip.
    pub(crate) fn transmission(&mut self, from: HostId, to: HostId, bytes: usize) -> Duration {
        let Some(thin) = self.thin.get(&(from, to)).copied() else { return Duration::ZERO };
        let expected_permille = bytes.div_ceil(PACKET_BYTES) as u64 * u64::from(thin.lost_permille);
        let lost = (expected_permille + self.draw(from, to, 1_000)) / 1_000;
        thin.time_for(bytes) + thin.round_trip * u32::try_from(lost).unwrap_or(u32::MAX)
    }
}

impl World {
    /// How long a datagram waits behind frames on this way. None if it is dropped.
    pub(crate) fn datagram_queued_for(&mut self, from: HostId, to: HostId) -> Option<Duration> {
        let Some(thin) = self.net.thin.get(&(from, to)).copied() else { return Some(Duration::ZERO) };
        let links = self.links.values().filter(|link| (link.from, link.to) == (from, to) && !link.broken);
        let busy_until = links.map(|link| link.last_arrival).max().unwrap_or_default();
        let backlog = busy_until.saturating_sub(self.now + thin.round_trip / 2);
        let queue = thin.time_for(QUEUE_PACKETS * PACKET_BYTES);
        let lost = u64::from(thin.lost_permille) + if backlog > queue { DROPPED_PERMILLE } else { 0 };
        (self.net.draw(from, to, 1_000) >= lost).then_some(backlog.min(queue))
    }

    /// Schedules the next report of progress while frames are on their way over a thin link.
    pub(crate) fn watch_progress(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let is_slow = self.net.thin.contains_key(&(link.from, link.to)) && !link.in_flight.is_empty();
        if is_slow && !std::mem::replace(&mut link.reports_progress, true) {
            self.event_queue.push(self.now + PARTIAL_FRAME_INTERVAL, Due::Receiving { link: id });
        }
    }

    /// Tells the receiver that part of a long frame has arrived, as the transport does.
    pub(crate) fn report_progress(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.reports_progress = false;
        let (way, peer, run) = ((link.from, link.to), link.from_node, link.to_run);
        let Some(thin) = self.net.thin.get(&way).copied() else { return };
        let is_long = link
            .in_flight
            .front()
            .is_some_and(|(_, frame)| thin.time_for(frame.len()) > PARTIAL_FRAME_INTERVAL);
        let is_blocked = self.net.is_cut(way.0, way.1) || self.net.stalls.contains_key(&way);
        if is_long && link.to_open && !link.broken && !is_blocked && run == self.run_of(way.1) {
            let bytes = (f64::from(thin.bytes_per_second) * PARTIAL_FRAME_INTERVAL.as_secs_f64()) as u64;
            self.tell(way.1, Event::PartialFrame { peer, bytes });
        }
        self.watch_progress(id);
    }

    /// Gives these ways their usual bandwidth again. Their backlog arrives at once.
    pub(crate) fn widen_links(&mut self, is_chosen: impl Fn(Way) -> bool) {
        let now = self.now;
        let is_widened = |way: Way| is_chosen(way) && self.net.thin.contains_key(&way);
        for (id, link) in self.links.iter_mut().filter(|(_, link)| is_widened((link.from, link.to))) {
            link.in_flight.iter_mut().for_each(|(at, _)| *at = now);
            link.last_arrival = now;
            self.event_queue.push(now, Due::Deliver { link: *id });
        }
        self.net.thin.retain(|way, _| !is_chosen(*way));
    }
}
