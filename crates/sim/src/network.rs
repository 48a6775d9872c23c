//! The network between machines: who is reached where, how long it takes, what is lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::WireVersions;
use gossip::core::Event;
use gossip::policy::connections::Connection;
use gossip::policy::outgoing::{
    CONNECT_TIMEOUT, IDLE_TIMEOUT, OutFrame, QUEUE_BYTES_MAX, QUEUE_FRAMES_MAX, QUEUE_TIMEOUT, QueueFull,
};
use gossip::rules::Rule;
use gossip::wire::{self, Frame};
use model::{ClusterId, NodeId, WriterId};
use rand::RngExt;
use rand::rngs::StdRng;
use storage::Seq;

use crate::host::{HostId, OutboundPeer};
use crate::throttle::ThrottledLink;
use crate::world::{RngSource, SimEvent, World};

/// How the network treats what is sent, apart from faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The shortest way takes this long.
    pub delay_min: Duration,
    /// Most take no longer than this.
    pub delay_typical: Duration,
    /// Of so many thousandths each takes up to `delay_tail`.
    pub tail_permille: u32,
    /// The longest way.
    pub delay_tail: Duration,
    /// Datagrams lost, in thousandths.
    pub loss_permille: u32,
    /// Datagrams that come twice, in thousandths.
    pub duplicate_permille: u32,
    /// How many bytes of frames pass in a millisecond.
    pub bytes_per_ms: u32,
    /// A frame that is lost, as datagrams are, is sent again after this time; zero where no frame is ever lost.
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

/// Nobody goes on sending for longer than this.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(20);

/// One direction between two machines.
pub(crate) type NetworkPath = (HostId, HostId);

/// The network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) config: NetworkConfig,
    /// How many faults block a way now.
    blocked: BTreeMap<NetworkPath, u32>,
    /// How many faults lose all datagrams that a machine sends, and all that are for it.
    datagram_filters: BTreeMap<HostId, (u32, u32)>,
    /// How many times longer than usual a way takes.
    slowdowns: BTreeMap<NetworkPath, u32>,
    /// The ways with little bandwidth.
    pub(crate) throttles: BTreeMap<NetworkPath, ThrottledLink>,
    /// The ways on which connections stall, each with the longest frame that passes.
    pub(crate) stalls: BTreeMap<NetworkPath, usize>,
    /// Who listens where.
    listeners: BTreeMap<String, HostId>,
    /// Names that lead to a machine wherever it is, as a name service's do.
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

    /// One between so many machines that not each pair has a generator of its own.
    pub(crate) fn with_shared_rng(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self { shares_rng: true, ..Self::new(config, rng_source) }
    }

    /// Makes it one of those.
    pub(crate) fn share_rng(&mut self) {
        self.shares_rng = true;
    }

    /// A machine is reached at this address from now on, and at no other.
    pub(crate) fn listen(&mut self, host: HostId, address: &str) {
        self.listeners.retain(|_, listener| *listener != host);
        self.listeners.insert(address.to_owned(), host);
    }

    /// A machine has this name for ever.
    pub(crate) fn register_dns_name(&mut self, host: HostId, name: String) {
        self.dns_names.insert(name, host);
    }

    /// Who is reached there, by address or name.
    pub(crate) fn resolve(&self, address: &str) -> Option<HostId> {
        self.listeners.get(address).or_else(|| self.dns_names.get(address)).copied()
    }

    /// Nothing passes from one to the other any more; once more for each call.
    pub(crate) fn block(&mut self, from: HostId, to: HostId) {
        *self.blocked.entry((from, to)).or_default() += 1;
    }

    /// Undoes one [`Network::block`].
    pub(crate) fn unblock(&mut self, from: HostId, to: HostId) {
        if let Some(count) = self.blocked.get_mut(&(from, to)) {
            *count = count.saturating_sub(1);
        }
    }

    /// Whether nothing passes this way.
    pub(crate) fn is_blocked(&self, from: HostId, to: HostId) -> bool {
        self.blocked.get(&(from, to)).is_some_and(|count| *count > 0)
    }

    /// Whether a connection between the two is dead in either direction: then neither goes on.
    pub(crate) fn is_partitioned(&self, a: HostId, b: HostId) -> bool {
        self.is_blocked(a, b) || self.is_blocked(b, a)
    }

    /// Datagrams that a machine sends, or that are for it, are lost from now on, or not any more; connections are as before.
    /// Once more for each call.
    pub(crate) fn set_datagram_filter(
        &mut self,
        host: HostId,
        (outgoing, incoming): (bool, bool),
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

    /// Everything takes so many times longer both ways; 1 is as usual.
    pub(crate) fn set_slowdown(&mut self, a: HostId, b: HostId, factor: u32) {
        for path in [(a, b), (b, a)] {
            self.slowdowns.insert(path, factor.max(1));
        }
    }

    /// How many times longer than usual everything takes between the two.
    fn slowdown(&self, a: HostId, b: HostId) -> u32 {
        self.slowdowns.get(&(a, b)).copied().unwrap_or(1)
    }

    /// Which ways are slow.
    fn slowed_paths(&self) -> Vec<NetworkPath> {
        self.slowdowns.iter().filter(|(_, factor)| **factor > 1).map(|(path, _)| *path).collect()
    }

    /// No way is blocked or slow, and nothing is lost or doubled by chance. Whoever is muted stays so: without a datagram all must
    /// become equal, too.
    pub(crate) fn clear_faults(&mut self) {
        self.blocked.clear();
        self.slowdowns.clear();
        self.stalls.clear();
        (self.config.loss_permille, self.config.duplicate_permille) = (0, 0);
    }

    fn rng(&mut self, from: HostId, to: HostId) -> &mut StdRng {
        let rng_source = self.rng_source;
        let to = if self.shares_rng { HostId(0) } else { to };
        let new_rng = || rng_source.derive("network", (u64::from(from.0), u64::from(to.0)));
        self.rngs.entry((from, to)).or_insert_with(new_rng)
    }

    /// How long so many bytes take this way, this time.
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

    /// How much longer a frame takes since it was lost and sent again, perhaps more than once.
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

    /// After what times a datagram arrives: none if it is lost, two if it comes twice.
    pub(crate) fn datagram_delays(&mut self, from: HostId, to: HostId, bytes: usize) -> Vec<Duration> {
        let NetworkConfig { loss_permille, duplicate_permille, .. } = self.config;
        let rng = self.rng(from, to);
        // Drawn whether or not it matters, so that a fault does not shift what comes behind it.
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

    /// How much of a pause a machine waits before it tries to connect again: a half to all of it.
    pub(crate) fn backoff_jitter(&mut self, host: HostId) -> f64 {
        0.5 + self.random_below(host, host, 500) as f64 / 1_000.0
    }

    /// A draw between 0 and `below`, for what happens this way.
    pub(crate) fn random_below(&mut self, from: HostId, to: HostId, bound: u64) -> u64 {
        self.rng(from, to).random_range(0..bound.max(1))
    }
}

// Connections made: dialed, accepted, welcomed, or not. As the program's transport does it.

impl World {
    pub(crate) fn dial(&mut self, host: HostId, peer: NodeId) {
        let (now, mut is_due) = (self.now, false);
        // What was put forward comes twice.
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

    /// The peer has moved, or has connected to this host: the next attempt need not wait.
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

    /// A dialer's first words have arrived.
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
            // Nobody listens, or has not joined yet.
            return self.fail_dial(id, now + return_delay, is_listening);
        }
        let wire_versions = |host: HostId| self.hosts.get(&host).map(|host| host.wire_versions);
        if let (Some(dialer_versions), Some(acceptor_versions)) = (wire_versions(from), wire_versions(to))
            && !dialer_versions.overlaps(acceptor_versions)
        {
            let describe = |versions: WireVersions| format!("{} to {}", versions.oldest, versions.newest);
            self.trace.log(now, || {
                format!(
                    "{to} refuses {from}: wire versions {} were offered, {} are spoken",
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
        if let Some(previous_inbound) = previous_inbound.filter(|previous_inbound| {
            self.is_superseded((*previous_inbound, Side::Acceptor), new_connection)
        }) {
            // The end of the other is told first.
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
            outbound_id.filter(|outbound_id| self.is_superseded((*outbound_id, Side::Dialer), new_connection))
        {
            self.break_connection(outbound_id, Some(to), false);
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        let Some(conn) = self.connections.get_mut(&id) else { return };
        (conn.acceptor_epoch, conn.acceptor_open, conn.acceptor_incarnation, conn.dialer_notified) =
            (epoch, true, Some(local_incarnation), is_partitioned);
        self.handle_core_event(
            to,
            Event::Connected { peer, incarnation, address: Some(dialer_address), supports_gc: true },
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

    /// Whether a connection ends, which a host has at this side, as the peer's next one begins.
    fn is_superseded(&self, (id, side): (ConnectionId, Side), new_connection: Connection) -> bool {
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

    /// The dialer hears that it is welcome.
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
            inbound_id.filter(|existing| self.is_superseded((*existing, Side::Acceptor), new_connection))
        {
            self.break_connection(existing, Some(from), false);
        }
        self.handle_core_event(
            from,
            Event::Connected { peer, incarnation, address: None, supports_gc: true },
        );
        self.drain_queue(from, peer);
    }

    /// No connection could be made.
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

// Connections between members: one a direction, in order, each frame at most once. As the program's transport does it.

/// What a machine needs to take note of something of its own.
const LOCAL_DELAY: Duration = Duration::from_micros(5);

/// A connection, by the order in which they were dialed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// Which end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// Who dialed it, and sends frames on it.
    Dialer,
    /// Who accepted it, and receives them.
    Acceptor,
}

/// A connection.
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
    /// Each end's view of it: whether its core knows of it.
    pub(crate) dialer_open: bool,
    pub(crate) acceptor_open: bool,
    pub(crate) in_flight: VecDeque<(Duration, Bytes)>,
    pub(crate) last_arrival: Duration,
    /// Since when nothing passes.
    pub(crate) stalled_since: Option<Duration>,
    /// Whether a [`SimEvent::ProgressReport`] is queued.
    pub(crate) progress_report_scheduled: bool,
    pub(crate) is_broken: bool,
    /// Which ends have learned that it is no more.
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
        outbound.queue.push(out_frame, self.now, (QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX))?;
        self.drain_queue(host, to);
        Ok(())
    }

    /// Sends what may leave, and sees to it that the rest will.
    pub(crate) fn drain_queue(&mut self, host: HostId, peer: NodeId) {
        let require_durable = self.config.rules.is_enabled(Rule::NoDotReuse);
        let now = self.now;
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // Where that rule is switched off, nothing waits for the disk.
        let durable = if require_durable { member.flusher.durable } else { Seq(u64::MAX) };
        let dial_at;
        let mut outgoing = Vec::new();
        let mut awaited_seq = None;
        {
            let Some(outbound) = member.outbound.get_mut(&peer) else { return };
            if let (Some(conn), true) = (outbound.conn, outbound.is_open) {
                let generation = outbound.queue.generation();
                loop {
                    let batch = outbound.queue.take_batch(generation, durable);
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

    /// Pumps all of a host's queues: something has become durable.
    pub(crate) fn drain_all_queues(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let backlogged = member.outbound.iter().filter(|(_, outbound)| !outbound.queue.is_empty());
        for peer in backlogged.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.drain_queue(host, peer);
        }
    }

    fn transmit(&mut self, id: ConnectionId, bytes: Bytes) {
        let now = self.now;
        // What is sent into one that has ended, and of which this side has not heard, is lost.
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

    /// Everything takes its usual time between the two again, the rest of what is under way, too.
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

    /// The same of all.
    pub(crate) fn end_all_slowdowns(&mut self) {
        self.net.slowed_paths().into_iter().for_each(|(a, b)| self.end_slowdown(a, b));
    }

    /// The next frame of a connection arrives.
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
            // A process that knows nothing of this connection says so; a machine that is off says nothing.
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

    /// What stood still goes on, where nothing is in the way any more.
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

    /// A connection on which nothing has passed for too long.
    pub(crate) fn handle_silence_timeout(&mut self, id: ConnectionId, since: Duration) {
        if self.connections.get(&id).is_some_and(|conn| conn.stalled_since == Some(since)) {
            self.break_connection(id, None, true);
        }
    }

    /// Ends both connections with a peer, as this host's transport is told to.
    pub(crate) fn disconnect(&mut self, host: HostId, peer: NodeId) {
        let (now, jitter) = (self.now, self.net.backoff_jitter(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let inbound_id = member.inbound.get(&peer).copied();
        let mut outbound_id = None;
        if let Some(outbound) = member.outbound.get_mut(&peer) {
            outbound_id = outbound.conn.filter(|_| outbound.is_open);
            if outbound_id.is_some() {
                // What is sent from now on goes by the next one.
                outbound.handle_disconnect(now, jitter);
            } else {
                outbound.clear_queue();
            }
        }
        for id in [inbound_id, outbound_id].into_iter().flatten() {
            self.break_connection(id, Some(host), false);
        }
    }

    /// A connection ends: `by` knows at once, the other side when it can. `silent`: both just notice.
    pub(crate) fn break_connection(&mut self, id: ConnectionId, closed_by: Option<HostId>, silent: bool) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, to) = (conn.dialer, conn.acceptor);
        if std::mem::replace(&mut conn.is_broken, true) {
            // One end had not noticed yet, and gives it up by itself.
            let side = if closed_by == Some(from) { Side::Dialer } else { Side::Acceptor };
            if closed_by.is_some() {
                self.event_queue.push(now + LOCAL_DELAY, SimEvent::ConnectionLost { conn: id, side });
            }
            return;
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        // Some of what was under way may still come, and everything behind it never will.
        let frames_delivered = if is_partitioned || closed_by == Some(to) {
            0
        } else {
            self.net.random_below(from, to, conn.in_flight.len() as u64 + 1)
        };
        // A thin link has not delivered its backlog, and the reset does not wait for it.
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

    /// One end learns that a connection is no more.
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

    /// All connections of a host whose process has ended. `silent`: the machine went with it, and nobody is told.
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
