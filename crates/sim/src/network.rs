//! The simulated network: addresses, delays, loss and partitions, and a model of the production transport's
//! connections.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::WireVersions;
use gossip::capabilities::Capabilities;
use gossip::core::Event;
use gossip::policy::connections::Connection;
use gossip::policy::outgoing::{
    CONNECT_TIMEOUT, IDLE_TIMEOUT, OutFrame, QUEUE_BYTES_MAX, QUEUE_FRAMES_MAX, QUEUE_TIMEOUT, QueueFull,
};
use gossip::wire::{self, Frame};
use model::{ClusterId, NodeId, WriterId};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::host::{HostId, OutboundPeer};
use crate::throttle::ThrottledLink;
use crate::world::{RngSource, SimEvent, World};

/// The network's behaviour in the absence of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The minimum one-way delay.
    pub delay_min: Duration,
    /// The maximum delay of a message that is not in the latency tail.
    pub delay_typical: Duration,
    /// The share of messages, in thousandths, whose delay is between `delay_typical` and `delay_tail`.
    pub tail_permille: u32,
    /// The maximum one-way delay.
    pub delay_tail: Duration,
    /// The datagram loss rate, in thousandths.
    pub loss_permille: u32,
    /// The datagram duplication rate, in thousandths.
    pub duplicate_permille: u32,
    /// The bandwidth in bytes per millisecond.
    pub bytes_per_ms: u32,
    /// The delay before a lost frame is first retransmitted. Frames are lost at the same rate as datagrams,
    /// or never if this is zero.
    pub retransmit_timeout: Duration,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            delay_min: Duration::from_micros(80),
            delay_typical: Duration::from_micros(900),
            tail_permille: 20,
            delay_tail: Duration::from_millis(40),
            loss_permille: 0,
            duplicate_permille: 0,
            bytes_per_ms: 100_000,
            retransmit_timeout: Duration::ZERO,
        }
    }
}

/// A frame is not lost again once retransmissions have delayed it by this long.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(20);

/// The capabilities of every connection. All simulated nodes run this version.
const CAPABILITIES: Capabilities = Capabilities::ALL;

/// A directed pair of hosts: `(sender, receiver)`.
pub(crate) type NetworkPath = (HostId, HostId);

/// The directions in which a host's datagrams are dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatagramDirections {
    pub(crate) outgoing: bool,
    pub(crate) incoming: bool,
}

/// The addresses, active faults and random number generators of the network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) config: NetworkConfig,
    /// The number of active faults that block each path.
    blocked: BTreeMap<NetworkPath, u32>,
    /// The number of active faults that drop a host's datagrams, as `(outgoing, incoming)`.
    datagram_filters: BTreeMap<HostId, (u32, u32)>,
    /// The factor by which each path's delays are multiplied.
    slowdowns: BTreeMap<NetworkPath, u32>,
    /// The paths with low bandwidth.
    pub(crate) throttles: BTreeMap<NetworkPath, ThrottledLink>,
    /// The paths on which connections stall, each with the size of the largest frame that gets through.
    pub(crate) stalls: BTreeMap<NetworkPath, usize>,
    /// The host that listens on each address.
    listeners: BTreeMap<String, HostId>,
    /// The host names, which follow a host when its address changes.
    dns_names: BTreeMap<String, HostId>,
    rng_source: RngSource,
    rngs: BTreeMap<NetworkPath, StdRng>,
    shares_rng: bool,
}

impl Network {
    pub(crate) fn new(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self {
            config,
            blocked: BTreeMap::new(),
            datagram_filters: BTreeMap::new(),
            slowdowns: BTreeMap::new(),
            throttles: BTreeMap::new(),
            stalls: BTreeMap::new(),
            listeners: BTreeMap::new(),
            dns_names: BTreeMap::new(),
            rng_source,
            rngs: BTreeMap::new(),
            shares_rng: false,
        }
    }

    /// Creates a network with one random number generator per sender instead of one per path, for large
    /// clusters.
    pub(crate) fn with_shared_rng(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self { shares_rng: true, ..Self::new(config, rng_source) }
    }

    /// Switches to one random number generator per sender.
    pub(crate) fn share_rng(&mut self) {
        self.shares_rng = true;
    }

    /// Assigns an address to a host, replacing its previous address.
    pub(crate) fn listen(&mut self, host: HostId, address: &str) {
        self.listeners.retain(|_, listener| *listener != host);
        self.listeners.insert(address.to_owned(), host);
    }

    /// Assigns a permanent host name to a host.
    pub(crate) fn register_dns_name(&mut self, host: HostId, name: String) {
        self.dns_names.insert(name, host);
    }

    /// Returns the host that has the given address or host name.
    pub(crate) fn resolve(&self, address: &str) -> Option<HostId> {
        self.listeners.get(address).or_else(|| self.dns_names.get(address)).copied()
    }

    /// Blocks all traffic from `from` to `to`. Calls nest, so each needs its own `unblock`.
    pub(crate) fn block(&mut self, from: HostId, to: HostId) {
        *self.blocked.entry((from, to)).or_default() += 1;
    }

    /// Undoes one [`Network::block`].
    pub(crate) fn unblock(&mut self, from: HostId, to: HostId) {
        if let Some(count) = self.blocked.get_mut(&(from, to)) {
            *count = count.saturating_sub(1);
        }
    }

    pub(crate) fn is_blocked(&self, from: HostId, to: HostId) -> bool {
        self.blocked.get(&(from, to)).is_some_and(|count| *count > 0)
    }

    /// Returns whether either direction between two hosts is blocked. A connection needs both directions.
    pub(crate) fn is_partitioned(&self, a: HostId, b: HostId) -> bool {
        self.is_blocked(a, b) || self.is_blocked(b, a)
    }

    /// Starts or stops dropping a host's outgoing or incoming datagrams. Connections are not affected. Calls
    /// nest, like those of `block`.
    pub(crate) fn set_datagram_filter(
        &mut self,
        host: HostId,
        DatagramDirections { outgoing, incoming }: DatagramDirections,
        enabled: bool,
    ) {
        let filters = self.datagram_filters.entry(host).or_default();
        for (count, _) in [(&mut filters.0, outgoing), (&mut filters.1, incoming)]
            .into_iter()
            .filter(|(_, is_selected)| *is_selected)
        {
            *count = if enabled { *count + 1 } else { count.saturating_sub(1) };
        }
    }

    fn is_datagram_filtered(&self, from: HostId, to: HostId) -> bool {
        self.datagram_filters.get(&from).is_some_and(|(outgoing, _)| *outgoing > 0)
            || self.datagram_filters.get(&to).is_some_and(|(_, incoming)| *incoming > 0)
    }

    /// Multiplies the delays in both directions by `factor`. A factor of 1 restores the normal delays.
    pub(crate) fn set_slowdown(&mut self, a: HostId, b: HostId, factor: u32) {
        for path in [(a, b), (b, a)] {
            self.slowdowns.insert(path, factor.max(1));
        }
    }

    fn slowdown(&self, a: HostId, b: HostId) -> u32 {
        self.slowdowns.get(&(a, b)).copied().unwrap_or(1)
    }

    fn slowed_paths(&self) -> Vec<NetworkPath> {
        self.slowdowns.iter().filter(|(_, factor)| **factor > 1).map(|(path, _)| *path).collect()
    }

    /// Removes all partitions, slowdowns and stalls, and ends random loss and duplication. Datagram filters
    /// stay active, because the cluster must also converge without datagrams.
    pub(crate) fn clear_faults(&mut self) {
        self.blocked.clear();
        self.slowdowns.clear();
        self.stalls.clear();
        (self.config.loss_permille, self.config.duplicate_permille) = (0, 0);
    }

    fn rng(&mut self, from: HostId, to: HostId) -> &mut StdRng {
        let rng_source = self.rng_source;
        let to = if self.shares_rng { HostId(0) } else { to };
        let new_rng = || rng_source.derive("network", [u64::from(from.0), u64::from(to.0)]);
        self.rngs.entry((from, to)).or_insert_with(new_rng)
    }

    /// Returns a random one-way delay for a message of the given size.
    pub(crate) fn sample_delay(&mut self, from: HostId, to: HostId, bytes: usize) -> Duration {
        let NetworkConfig { delay_min, delay_typical, tail_permille, delay_tail, bytes_per_ms, .. } =
            self.config;
        let rng = self.rng(from, to);
        let is_tail = rng.random_range(0..1_000) < tail_permille;
        let (min, max) = if is_tail { (delay_typical, delay_tail) } else { (delay_min, delay_typical) };
        let base_micros = rng.random_range(min.as_micros() as u64..=max.max(min).as_micros() as u64);
        let transfer_micros = bytes as u64 * 1_000 / u64::from(bytes_per_ms.max(1));
        let latency =
            self.throttles.get(&(from, to)).map_or(Duration::ZERO, |throttle| throttle.round_trip / 2);
        Duration::from_micros(base_micros + transfer_micros) * self.slowdown(from, to) + latency
    }

    /// Returns the random extra delay that loss and retransmission add to a frame. The timeout doubles after
    /// each loss.
    pub(crate) fn retransmit_delay(&mut self, from: HostId, to: HostId) -> Duration {
        let NetworkConfig { loss_permille, retransmit_timeout, .. } = self.config;
        let mut extra_delay = Duration::ZERO;
        if !retransmit_timeout.is_zero() && loss_permille > 0 {
            let mut timeout = retransmit_timeout;
            while self.rng(from, to).random_range(0..1_000) < loss_permille
                && extra_delay < RETRANSMIT_DELAY_MAX
            {
                extra_delay += timeout;
                timeout *= 2;
            }
        }
        extra_delay
    }

    /// Returns the delay of each delivered copy of a datagram: none if it is lost, and two if it is
    /// duplicated.
    pub(crate) fn datagram_delays(&mut self, from: HostId, to: HostId, bytes: usize) -> Vec<Duration> {
        let NetworkConfig { loss_permille, duplicate_permille, .. } = self.config;
        let rng = self.rng(from, to);
        // All values are drawn even if they go unused, so that a fault does not shift later random numbers.
        let (loss_roll, duplicate_roll) = (rng.random_range(0..1_000), rng.random_range(0..1_000));
        let delays = [self.sample_delay(from, to, bytes), self.sample_delay(from, to, bytes) * 3];
        let is_lost =
            loss_roll < loss_permille || self.is_blocked(from, to) || self.is_datagram_filtered(from, to);
        let copies = match (is_lost, duplicate_roll < duplicate_permille) {
            (true, _) => 0,
            (false, false) => 1,
            (false, true) => 2,
        };
        delays.into_iter().take(copies).collect()
    }

    /// Returns a random factor between 0.5 and 1 for the host's reconnect backoff.
    pub(crate) fn backoff_jitter(&mut self, host: HostId) -> f64 {
        0.5 + self.random_below(host, host, 500) as f64 / 1_000.0
    }

    /// Returns a random number in `0..bound` from the path's generator.
    pub(crate) fn random_below(&mut self, from: HostId, to: HostId, bound: u64) -> u64 {
        self.rng(from, to).random_range(0..bound.max(1))
    }
}

// Connection setup, modelled on the production transport. The dialer sends a hello, and the acceptor replies
// with a welcome or refuses the connection.

impl World {
    pub(crate) fn dial(&mut self, host: HostId, peer: NodeId) {
        let (now, mut is_due) = (self.now, false);
        // An expedited dial leaves two events in the queue, and only the first may take effect.
        self.with_outbound(host, peer, |outbound| {
            is_due = outbound.next_dial_at.take_if(|at| *at <= now).is_some();
            outbound.skip_backoff &= !is_due;
        });
        let Some(sim_host) = self.hosts.get(&host).filter(|_| is_due) else { return };
        let (epoch, Some(member)) = (sim_host.epoch, sim_host.member()) else { return };
        let Some(outbound) = member.outbound.get(&peer) else { return };
        let (cluster, dialer_node, dialer_incarnation) = (member.cluster, member.node, member.incarnation);
        let Some(to) = self.net.resolve(&outbound.address).filter(|to| !self.net.is_partitioned(host, *to))
        else {
            return self
                .event_queue
                .push(now + CONNECT_TIMEOUT, SimEvent::DialFailed { host, epoch, peer, refused: false });
        };
        self.last_connection_id += 1;
        let id = ConnectionId(self.last_connection_id);
        let delay = self.net.sample_delay(host, to, 200);
        let conn = SimConnection {
            dialer: host,
            acceptor: to,
            dialer_epoch: epoch,
            acceptor_epoch: 0,
            cluster,
            dialer_node,
            dialer_incarnation,
            acceptor_node: peer,
            acceptor_incarnation: None,
            dialer_open: false,
            acceptor_open: false,
            in_flight: VecDeque::new(),
            last_arrival: now,
            stalled_since: None,
            progress_report_scheduled: false,
            is_broken: false,
            dialer_notified: false,
            acceptor_notified: false,
        };
        self.connections.insert(id, conn);
        self.with_outbound(host, peer, |outbound| outbound.conn = Some(id));
        self.event_queue.push(now + delay, SimEvent::Hello { conn: id });
    }

    fn with_outbound(&mut self, host: HostId, peer: NodeId, update: impl FnOnce(&mut OutboundPeer)) {
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
        if let Some(outbound) = member.and_then(|member| member.outbound.get_mut(&peer)) {
            update(outbound);
        }
    }

    /// Skips the backoff before the next dial attempt, because the peer changed its address or connected to
    /// this host.
    pub(crate) fn expedite_dial(&mut self, host: HostId, peer: NodeId) {
        let (soon, mut was_expedited) = (self.now + LOCAL_DELAY, false);
        self.with_outbound(host, peer, |outbound| {
            outbound.backoff_until = Duration::ZERO;
            outbound.skip_backoff = outbound.next_dial_at.is_none();
            was_expedited = outbound.next_dial_at.is_some_and(|at| at > soon);
            outbound.next_dial_at = outbound.next_dial_at.map(|at| at.min(soon));
        });
        if was_expedited {
            self.event_queue.push(soon, SimEvent::Dial { host, epoch: self.epoch_of(host), peer });
        }
    }

    /// Handles a dialer's hello at the acceptor.
    pub(crate) fn handle_hello(&mut self, id: ConnectionId) {
        let Some(conn) = self.connections.get(&id) else { return };
        let (from, to, peer, incarnation) =
            (conn.dialer, conn.acceptor, conn.dialer_node, conn.dialer_incarnation);
        let (expected_node, cluster, dialer_epoch) = (conn.acceptor_node, conn.cluster, conn.dialer_epoch);
        let now = self.now;
        let return_delay = self.net.sample_delay(to, from, 100);
        let epoch = self.epoch_of(to);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let (address, is_listening) = (host.address.clone(), !host.is_down());
        if host.member().is_none() {
            // The host is down, or its node has not joined a cluster yet.
            return self.fail_dial(id, now + return_delay, is_listening);
        }
        let wire_versions = |host: HostId| self.hosts.get(&host).map(|host| host.wire_versions);
        if let (Some(dialer_versions), Some(acceptor_versions)) = (wire_versions(from), wire_versions(to))
            && !dialer_versions.overlaps(acceptor_versions)
        {
            let describe = |versions: WireVersions| format!("{} to {}", versions.oldest, versions.newest);
            self.trace.log(now, || {
                format!(
                    "{to} refuses {from}: wire versions {} offered, {} supported",
                    describe(dialer_versions),
                    describe(acceptor_versions)
                )
            });
            return self.fail_dial(id, now + return_delay, true);
        }
        let dialer_address = self.hosts.get(&from).map_or(address, |h| h.address.clone());
        let Some(member) = self.hosts.get_mut(&to).and_then(|h| h.member_mut()) else { return };
        if member.cluster != cluster || member.node == peer || member.node != expected_node {
            return self.fail_dial(id, now + return_delay, true);
        }
        let local_incarnation = member.incarnation;
        let previous_inbound = member.inbound.insert(peer, id);
        let outbound = member.outbound.get(&peer);
        let outbound_id = outbound.and_then(|outbound| outbound.conn);
        let should_dial_back =
            outbound.is_some_and(|outbound| !outbound.is_open && outbound.address == dialer_address);
        let new_connection = Connection { dialed: false, incarnation };
        if let Some(previous_inbound) = previous_inbound
            .filter(|previous_inbound| self.is_superseded(*previous_inbound, Side::Acceptor, new_connection))
        {
            // The core must learn that the old connection closed before it learns of the new one.
            self.handle_connection_lost(previous_inbound, Side::Acceptor);
            self.event_queue.push(
                now + return_delay,
                SimEvent::ConnectionLost { conn: previous_inbound, side: Side::Dialer },
            );
        }
        if should_dial_back {
            self.expedite_dial(to, peer);
        }
        if let Some(outbound_id) =
            outbound_id.filter(|outbound_id| self.is_superseded(*outbound_id, Side::Dialer, new_connection))
        {
            self.break_connection(outbound_id, Some(to), false);
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        let Some(conn) = self.connections.get_mut(&id) else { return };
        (conn.acceptor_epoch, conn.acceptor_open, conn.acceptor_incarnation, conn.dialer_notified) =
            (epoch, true, Some(local_incarnation), is_partitioned);
        self.handle_core_event(
            to,
            Event::Connected { peer, incarnation, address: Some(dialer_address), capabilities: CAPABILITIES },
        );
        if is_partitioned {
            self.event_queue.push(
                now + CONNECT_TIMEOUT,
                SimEvent::DialFailed { host: from, epoch: dialer_epoch, peer: expected_node, refused: false },
            );
            self.event_queue
                .push(now + IDLE_TIMEOUT, SimEvent::ConnectionLost { conn: id, side: Side::Acceptor });
            return;
        }
        self.event_queue.push(now + return_delay, SimEvent::Welcome { conn: id });
    }

    /// Returns whether `new_connection` replaces the connection `id`, of which this host is the given side.
    fn is_superseded(&self, id: ConnectionId, side: Side, new_connection: Connection) -> bool {
        let Some(conn) = self.connections.get(&id) else { return false };
        let (dialed, peer_incarnation) = match side {
            Side::Dialer => (true, conn.acceptor_incarnation),
            Side::Acceptor => (false, Some(conn.dialer_incarnation)),
        };
        peer_incarnation.is_some_and(|incarnation| {
            Connection { dialed, incarnation }.superseded_by(new_connection).is_some()
        })
    }

    fn fail_dial(&mut self, id: ConnectionId, at: Duration, refused: bool) {
        let Some(conn) = self.connections.remove(&id) else { return };
        let at =
            if self.net.is_partitioned(conn.dialer, conn.acceptor) { self.now + CONNECT_TIMEOUT } else { at };
        let event = SimEvent::DialFailed {
            host: conn.dialer,
            epoch: conn.dialer_epoch,
            peer: conn.acceptor_node,
            refused,
        };
        self.event_queue.push(at, event);
    }

    /// Handles the acceptor's welcome at the dialer, which opens the connection.
    pub(crate) fn handle_welcome(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, peer, incarnation, epoch) =
            (conn.dialer, conn.acceptor_node, conn.acceptor_incarnation, conn.dialer_epoch);
        let is_broken = conn.is_broken;
        let Some(incarnation) = incarnation.filter(|_| !is_broken && epoch == self.epoch_of(from)) else {
            return self.break_connection(id, None, false);
        };
        let Some(member) = self.hosts.get_mut(&from).and_then(|h| h.member_mut()) else { return };
        let inbound_id = member.inbound.get(&peer).copied();
        match member.outbound.get_mut(&peer) {
            Some(outbound) if outbound.conn == Some(id) => {
                (outbound.is_open, outbound.connected_at, outbound.is_dialing, outbound.skip_backoff) =
                    (true, now, false, false);
            }
            _ => return self.break_connection(id, Some(from), false),
        }
        if let Some(conn) = self.connections.get_mut(&id) {
            conn.dialer_open = true;
        }
        let new_connection = Connection { dialed: true, incarnation };
        if let Some(existing) =
            inbound_id.filter(|existing| self.is_superseded(*existing, Side::Acceptor, new_connection))
        {
            self.break_connection(existing, Some(from), false);
        }
        self.handle_core_event(
            from,
            Event::Connected { peer, incarnation, address: None, capabilities: CAPABILITIES },
        );
        self.drain_queue(from, peer);
    }

    /// Backs off after a failed dial attempt, and drops the queued frames if they have waited too long.
    pub(crate) fn handle_dial_failed(&mut self, host: HostId, peer: NodeId, refused: bool) {
        let now = self.now;
        let jitter = self.net.backoff_jitter(host);
        let mut is_overdue = false;
        self.with_outbound(host, peer, |outbound| {
            if outbound.is_open {
                return;
            }
            (outbound.conn, outbound.is_dialing) = (None, false);
            if refused {
                outbound.backoff.set_to_max();
            }
            outbound.backoff_until = now + outbound.backoff.next_delay(jitter);
            if std::mem::take(&mut outbound.skip_backoff) {
                outbound.backoff_until = now;
            }
            is_overdue = outbound.queue.oldest_queued_at().is_some_and(|since| now >= since + QUEUE_TIMEOUT);
            if is_overdue {
                outbound.clear_queue();
            }
        });
        if is_overdue {
            self.handle_core_event(host, Event::Disconnected { peer, dialed: true });
        }
        self.drain_queue(host, peer);
    }
}

// Frame delivery, modelled on the production transport. Two members have one connection per direction, and
// each connection delivers frames in order and at most once.

/// The delay before a host handles an event that it caused itself.
const LOCAL_DELAY: Duration = Duration::from_micros(5);

/// Identifies a connection. Ids are assigned in dial order.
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
    pub(crate) dialer_epoch: u64,
    pub(crate) acceptor_epoch: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) dialer_node: NodeId,
    pub(crate) dialer_incarnation: WriterId,
    pub(crate) acceptor_node: NodeId,
    pub(crate) acceptor_incarnation: Option<WriterId>,
    /// Whether the dialer's core considers the connection open. `acceptor_open` is the same for the acceptor.
    pub(crate) dialer_open: bool,
    pub(crate) acceptor_open: bool,
    pub(crate) in_flight: VecDeque<(Duration, Bytes)>,
    pub(crate) last_arrival: Duration,
    /// The time at which delivery stalled.
    pub(crate) stalled_since: Option<Duration>,
    /// Whether a [`SimEvent::ProgressReport`] is queued.
    pub(crate) progress_report_scheduled: bool,
    pub(crate) is_broken: bool,
    /// Whether the dialer has learned that the connection closed. `acceptor_notified` is the same for the
    /// acceptor.
    pub(crate) dialer_notified: bool,
    pub(crate) acceptor_notified: bool,
}

impl World {
    /// Queues a frame for a peer.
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
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
        let Some(outbound) = member.and_then(|member| member.outbound.get_mut(&to)) else { return Ok(()) };
        outbound.queue.push(out_frame, self.now, QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX)?;
        self.drain_queue(host, to);
        Ok(())
    }

    /// Transmits the queued frames that are ready, and starts the dial attempt or flush that the remaining
    /// frames need.
    pub(crate) fn drain_queue(&mut self, host: HostId, peer: NodeId) {
        let (now, rules) = (self.now, self.config.rules);
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let durable = member.flusher.durable;
        let dial_at;
        let mut outgoing = Vec::new();
        let mut awaited_seq = None;
        {
            let Some(outbound) = member.outbound.get_mut(&peer) else { return };
            if let (Some(conn), true) = (outbound.conn, outbound.is_open) {
                let generation = outbound.queue.generation();
                loop {
                    let batch = outbound.queue.take_batch(generation, durable, CAPABILITIES, rules);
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

    /// Drains the host's queues for all peers. Called after a flush, which may have made frames ready.
    pub(crate) fn drain_all_queues(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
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
        let was_idle = conn.in_flight.is_empty();
        conn.in_flight.push_back((at, bytes));
        if was_idle && conn.stalled_since.is_none() {
            self.event_queue.push(at, SimEvent::Delivery { conn: id });
        }
        self.schedule_progress_report(id);
    }

    /// Restores the normal delays between two hosts, including the remaining delay of frames in flight.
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
        let length = conn.in_flight.front().map_or(0, |(_, bytes)| bytes.len());
        let should_stall =
            self.net.stalls.get(&(from, to)).is_some_and(|max_frame_bytes| length > *max_frame_bytes);
        if (should_stall || self.net.is_partitioned(from, to)) && !conn.is_broken {
            conn.stalled_since = Some(now);
            return self
                .event_queue
                .push(now + IDLE_TIMEOUT, SimEvent::SilenceTimeout { conn: id, since: now });
        }
        let Some((_, bytes)) = conn.in_flight.pop_front() else { return };
        if let Some((at, _)) = conn.in_flight.front() {
            self.event_queue.push((*at).max(now), SimEvent::Delivery { conn: id });
        }
        let (is_open, epoch) = (conn.acceptor_open, conn.acceptor_epoch);
        if epoch != self.epoch_of(to) {
            // A restarted process resets the unknown connection, whereas a host that is down does not
            // respond.
            if self.hosts.get(&to).is_some_and(|host| !host.is_down()) {
                self.break_connection(id, Some(to), false);
            }
            return;
        }
        if !is_open {
            return;
        }
        self.stats.frames += 1;
        match wire::decode(&bytes).map(Frame::into_unpacked) {
            Ok(frame) => {
                self.trace.hash_bytes(now, to, "frame", &bytes);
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
    pub(crate) fn handle_silence_timeout(&mut self, id: ConnectionId, since: Duration) {
        if self.connections.get(&id).is_some_and(|conn| conn.stalled_since == Some(since)) {
            self.break_connection(id, None, true);
        }
    }

    /// Closes the host's inbound and outbound connections to a peer.
    pub(crate) fn disconnect(&mut self, host: HostId, peer: NodeId) {
        let (now, jitter) = (self.now, self.net.backoff_jitter(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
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
            self.break_connection(id, Some(host), false);
        }
    }

    /// Breaks a connection. The host `closed_by` notices immediately, and the other end notices after a
    /// network delay or a timeout. With `silent`, both ends have timed out and notice immediately.
    pub(crate) fn break_connection(&mut self, id: ConnectionId, closed_by: Option<HostId>, silent: bool) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, to) = (conn.dialer, conn.acceptor);
        if std::mem::replace(&mut conn.is_broken, true) {
            // The connection was already broken, but this end had not noticed and now closes it.
            let side = if closed_by == Some(from) { Side::Dialer } else { Side::Acceptor };
            if closed_by.is_some() {
                self.event_queue.push(now + LOCAL_DELAY, SimEvent::ConnectionLost { conn: id, side });
            }
            return;
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        // A random prefix of the frames in flight still arrives, and the rest are lost.
        let frames_delivered = if is_partitioned || closed_by == Some(to) {
            0
        } else {
            self.net.random_below(from, to, conn.in_flight.len() as u64 + 1)
        };
        // On a throttled link the frames are still queued, and the reset does not wait for them.
        let frames_delivered =
            if self.net.throttles.contains_key(&(from, to)) { 0 } else { frames_delivered };
        conn.in_flight.truncate(frames_delivered as usize);
        conn.stalled_since = None;
        let last_arrival = conn.in_flight.back().map_or(now, |(at, _)| *at);
        for (side, host, remote_host) in [(Side::Dialer, from, to), (Side::Acceptor, to, from)] {
            let at = if closed_by == Some(host) || silent {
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
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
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
            self.handle_core_event(host, Event::Disconnected { peer, dialed: side == Side::Dialer });
            self.drain_queue(host, peer);
        }
    }

    /// Breaks all connections of a host whose process has ended. With `silent`, the machine went down too, so
    /// peers notice only after the idle timeout.
    pub(crate) fn drop_connections(&mut self, host: HostId, silent: bool) {
        let involves_host = |conn: &SimConnection| conn.dialer == host || conn.acceptor == host;
        let ids: Vec<ConnectionId> =
            self.connections.iter().filter(|(_, conn)| involves_host(conn)).map(|(id, _)| *id).collect();
        for id in ids {
            if silent {
                let at = self.now + IDLE_TIMEOUT;
                let Some(conn) = self.connections.get_mut(&id) else { continue };
                let side = if conn.dialer == host { Side::Acceptor } else { Side::Dialer };
                conn.dialer_notified |= side == Side::Acceptor;
                conn.acceptor_notified |= side == Side::Dialer;
                self.event_queue.push(at, SimEvent::ConnectionLost { conn: id, side });
            } else {
                self.break_connection(id, Some(host), false);
            }
        }
    }
}
