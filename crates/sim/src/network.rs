//! The network between machines: who is reached where, how long it takes, what is lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::WireVersions;
use gossip::core::Event;
use gossip::driver::connections::Connection;
use gossip::driver::outgoing::{
    CONNECT_TIMEOUT, IDLE_TIMEOUT, OutFrame, QUEUE_BYTES_MAX, QUEUE_FRAMES_MAX, QUEUE_TIMEOUT, QueueFull,
};
use gossip::rules::Rule;
use gossip::wire::{self, Frame};
use model::{ClusterId, NodeId, WriterId};
use rand::RngExt;
use rand::rngs::StdRng;
use storage::Seq;

use crate::host::{HostId, Out};
use crate::thin::ThinLink;
use crate::world::{Due, RngSource, World};

/// How the network treats what is sent, apart from faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The shortest way takes this long.
    pub delay_min: Duration,
    /// Most take no longer than this.
    pub delay_usual: Duration,
    /// Of so many thousandths each takes up to `delay_long`.
    pub long_permille: u32,
    /// The longest way.
    pub delay_long: Duration,
    /// Datagrams lost, in thousandths.
    pub lost_permille: u32,
    /// Datagrams that come twice, in thousandths.
    pub doubled_permille: u32,
    /// How many bytes of frames pass in a millisecond.
    pub bytes_a_ms: u32,
    /// A frame that is lost, as datagrams are, is sent again after this time; zero where no frame is ever lost.
    pub resent_after: Duration,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            delay_min: Duration::from_micros(80),
            delay_usual: Duration::from_micros(900),
            long_permille: 20,
            delay_long: Duration::from_millis(40),
            lost_permille: 0,
            doubled_permille: 0,
            bytes_a_ms: 100_000,
            resent_after: Duration::ZERO,
        }
    }
}

/// Nobody goes on sending for longer than this.
const RESENT_MAX: Duration = Duration::from_secs(20);

/// One direction between two machines.
pub(crate) type Way = (HostId, HostId);

/// The network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) config: NetworkConfig,
    /// How many faults block a way now.
    blocked: BTreeMap<Way, u32>,
    /// How many faults lose all datagrams that a machine sends, and all that are for it.
    muted: BTreeMap<HostId, (u32, u32)>,
    /// How many times longer than usual a way takes.
    slow: BTreeMap<Way, u32>,
    /// The ways with little bandwidth.
    pub(crate) thin: BTreeMap<Way, ThinLink>,
    /// The ways on which connections stall, each with the longest frame that passes.
    pub(crate) stalls: BTreeMap<Way, usize>,
    /// Who listens where.
    listeners: BTreeMap<String, HostId>,
    /// Names that lead to a machine wherever it is, as a name service's do.
    names: BTreeMap<String, HostId>,
    rng_source: RngSource,
    rngs: BTreeMap<Way, StdRng>,
    shares_rng: bool,
}

impl Network {
    pub(crate) fn new(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self {
            config,
            blocked: BTreeMap::new(),
            muted: BTreeMap::new(),
            slow: BTreeMap::new(),
            thin: BTreeMap::new(),
            stalls: BTreeMap::new(),
            listeners: BTreeMap::new(),
            names: BTreeMap::new(),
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
        self.listeners.retain(|_, other| *other != host);
        self.listeners.insert(address.to_owned(), host);
    }

    /// A machine has this name for ever.
    pub(crate) fn name(&mut self, host: HostId, name: String) {
        self.names.insert(name, host);
    }

    /// Who is reached there, by address or name.
    pub(crate) fn at(&self, address: &str) -> Option<HostId> {
        self.listeners.get(address).or_else(|| self.names.get(address)).copied()
    }

    /// Nothing passes from one to the other any more; once more for each call.
    pub(crate) fn block(&mut self, from: HostId, to: HostId) {
        *self.blocked.entry((from, to)).or_default() += 1;
    }

    /// Undoes one [`Network::block`].
    pub(crate) fn unblock(&mut self, from: HostId, to: HostId) {
        if let Some(times) = self.blocked.get_mut(&(from, to)) {
            *times = times.saturating_sub(1);
        }
    }

    /// Whether nothing passes this way.
    pub(crate) fn is_blocked(&self, from: HostId, to: HostId) -> bool {
        self.blocked.get(&(from, to)).is_some_and(|times| *times > 0)
    }

    /// Whether a connection between the two is dead in either direction: then neither goes on.
    pub(crate) fn is_cut(&self, one: HostId, other: HostId) -> bool {
        self.is_blocked(one, other) || self.is_blocked(other, one)
    }

    /// Datagrams that a machine sends, or that are for it, are lost from now on, or not any more; connections are as before.
    /// Once more for each call.
    pub(crate) fn mute(&mut self, host: HostId, (sent, received): (bool, bool), on: bool) {
        let muted = self.muted.entry(host).or_default();
        for (times, _) in [(&mut muted.0, sent), (&mut muted.1, received)].into_iter().filter(|(_, is)| *is) {
            *times = if on { *times + 1 } else { times.saturating_sub(1) };
        }
    }

    fn is_muted(&self, from: HostId, to: HostId) -> bool {
        self.muted.get(&from).is_some_and(|(sent, _)| *sent > 0)
            || self.muted.get(&to).is_some_and(|(_, received)| *received > 0)
    }

    /// Everything takes so many times longer both ways; 1 is as usual.
    pub(crate) fn set_slow(&mut self, one: HostId, other: HostId, times: u32) {
        for way in [(one, other), (other, one)] {
            self.slow.insert(way, times.max(1));
        }
    }

    /// How many times longer than usual everything takes between the two.
    fn slowness(&self, one: HostId, other: HostId) -> u32 {
        self.slow.get(&(one, other)).copied().unwrap_or(1)
    }

    /// Which ways are slow.
    fn slow_ways(&self) -> Vec<Way> {
        self.slow.iter().filter(|(_, times)| **times > 1).map(|(way, _)| *way).collect()
    }

    /// No way is blocked or slow, and nothing is lost or doubled by chance. Whoever is muted stays so: without a datagram all must
    /// become equal, too.
    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
        self.slow.clear();
        self.stalls.clear();
        (self.config.lost_permille, self.config.doubled_permille) = (0, 0);
    }

    fn rng(&mut self, from: HostId, to: HostId) -> &mut StdRng {
        let rng_source = self.rng_source;
        let to = if self.shares_rng { HostId(0) } else { to };
        let make = || rng_source.of("network", (u64::from(from.0), u64::from(to.0)));
        self.rngs.entry((from, to)).or_insert_with(make)
    }

    /// How long so many bytes take this way, this time.
    pub(crate) fn delay(&mut self, from: HostId, to: HostId, bytes: usize) -> Duration {
        let NetworkConfig { delay_min, delay_usual, long_permille, delay_long, bytes_a_ms, .. } = self.config;
        let rng = self.rng(from, to);
        let long = rng.random_range(0..1_000) < long_permille;
        let (least, most) = if long { (delay_usual, delay_long) } else { (delay_min, delay_usual) };
        let way = rng.random_range(least.as_micros() as u64..=most.max(least).as_micros() as u64);
        let bulk = bytes as u64 * 1_000 / u64::from(bytes_a_ms.max(1));
        let latency = self.thin.get(&(from, to)).map_or(Duration::ZERO, |thin| thin.round_trip / 2);
        Duration::from_micros(way + bulk) * self.slowness(from, to) + latency
    }

    /// How much longer a frame takes since it was lost and sent again, perhaps more than once.
    pub(crate) fn resent(&mut self, from: HostId, to: HostId) -> Duration {
        let NetworkConfig { lost_permille, resent_after, .. } = self.config;
        let mut longer = Duration::ZERO;
        if !resent_after.is_zero() && lost_permille > 0 {
            let mut wait = resent_after;
            while self.rng(from, to).random_range(0..1_000) < lost_permille && longer < RESENT_MAX {
                longer += wait;
                wait *= 2;
            }
        }
        longer
    }

    /// After what times a datagram arrives: none if it is lost, two if it comes twice.
    pub(crate) fn datagram(&mut self, from: HostId, to: HostId, bytes: usize) -> Vec<Duration> {
        let NetworkConfig { lost_permille, doubled_permille, .. } = self.config;
        let rng = self.rng(from, to);
        // Drawn whether or not it matters, so that a fault does not shift what comes behind it.
        let (lost, doubled) = (rng.random_range(0..1_000), rng.random_range(0..1_000));
        let times = [self.delay(from, to, bytes), self.delay(from, to, bytes) * 3];
        let lost = lost < lost_permille || self.is_blocked(from, to) || self.is_muted(from, to);
        let come = match (lost, doubled < doubled_permille) {
            (true, _) => 0,
            (false, false) => 1,
            (false, true) => 2,
        };
        times.into_iter().take(come).collect()
    }

    /// How much of a pause a machine waits before it tries to connect again: a half to all of it.
    pub(crate) fn share_of_pause(&mut self, host: HostId) -> f64 {
        0.5 + self.draw(host, host, 500) as f64 / 1_000.0
    }

    /// A draw between 0 and `below`, for what happens this way.
    pub(crate) fn draw(&mut self, from: HostId, to: HostId, below: u64) -> u64 {
        self.rng(from, to).random_range(0..below.max(1))
    }
}

// Connections made: dialed, accepted, welcomed, or not. As the program's transport does it.

impl World {
    pub(crate) fn dial(&mut self, host: HostId, peer: NodeId) {
        let (now, mut is_due) = (self.now, false);
        // What was put forward comes twice.
        self.with_out(host, peer, |out| {
            is_due = out.dials_at.take_if(|at| *at <= now).is_some();
            out.is_there &= !is_due;
        });
        let Some(h) = self.hosts.get(&host).filter(|_| is_due) else { return };
        let (run, Some(member)) = (h.run, h.member()) else { return };
        let Some(out) = member.outs.get(&peer) else { return };
        let (cluster, from_node, from_incarnation) = (member.cluster, member.node, member.incarnation);
        let Some(to) = self.net.at(&out.address).filter(|to| !self.net.is_cut(host, *to)) else {
            return self
                .event_queue
                .push(now + CONNECT_TIMEOUT, Due::DialFailed { host, run, peer, refused: false });
        };
        self.links_made += 1;
        let id = LinkId(self.links_made);
        let delay = self.net.delay(host, to, 200);
        let link = Link {
            from: host,
            to,
            from_run: run,
            to_run: 0,
            cluster,
            from_node,
            from_incarnation,
            to_node: peer,
            to_incarnation: None,
            from_open: false,
            to_open: false,
            in_flight: VecDeque::new(),
            last_arrival: now,
            stalled: None,
            reports_progress: false,
            broken: false,
            from_told: false,
            to_told: false,
        };
        self.links.insert(id, link);
        self.with_out(host, peer, |out| out.link = Some(id));
        self.event_queue.push(now + delay, Due::Hello { link: id });
    }

    fn with_out(&mut self, host: HostId, peer: NodeId, change: impl FnOnce(&mut Out)) {
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
        if let Some(out) = member.and_then(|m| m.outs.get_mut(&peer)) {
            change(out);
        }
    }

    /// The peer has moved, or has connected to this host: the next attempt need not wait.
    pub(crate) fn is_there(&mut self, host: HostId, peer: NodeId) {
        let (soon, mut is_sooner) = (self.now + AT_ONCE, false);
        self.with_out(host, peer, |out| {
            out.not_before = Duration::ZERO;
            out.is_there = out.dials_at.is_none();
            is_sooner = out.dials_at.is_some_and(|at| at > soon);
            out.dials_at = out.dials_at.map(|at| at.min(soon));
        });
        if is_sooner {
            self.event_queue.push(soon, Due::Dial { host, run: self.run_of(host), peer });
        }
    }

    /// A dialer's first words have arrived.
    pub(crate) fn hello(&mut self, id: LinkId) {
        let Some(link) = self.links.get(&id) else { return };
        let (from, to, peer, incarnation) = (link.from, link.to, link.from_node, link.from_incarnation);
        let (wanted, cluster, dialer_run) = (link.to_node, link.cluster, link.from_run);
        let now = self.now;
        let back = self.net.delay(to, from, 100);
        let run = self.run_of(to);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let (address, listens) = (host.address.clone(), !host.is_down());
        if host.member().is_none() {
            // Nobody listens, or has not joined yet.
            return self.dial_fails(id, now + back, listens);
        }
        let speaks = |host: HostId| self.hosts.get(&host).map(|host| host.speaks);
        if let (Some(one), Some(other)) = (speaks(from), speaks(to))
            && !one.overlaps(other)
        {
            let said = |versions: WireVersions| format!("{} to {}", versions.oldest, versions.newest);
            self.trace.say(now, || {
                format!(
                    "{to} refuses {from}: wire versions {} were offered, {} are spoken",
                    said(one),
                    said(other)
                )
            });
            return self.dial_fails(id, now + back, true);
        }
        let contact = self.hosts.get(&from).map_or(address, |h| h.address.clone());
        let Some(member) = self.hosts.get_mut(&to).and_then(|h| h.member_mut()) else { return };
        if member.cluster != cluster || member.node == peer || member.node != wanted {
            return self.dial_fails(id, now + back, true);
        }
        let own_incarnation = member.incarnation;
        let before = member.accepted.insert(peer, id);
        let out = member.outs.get(&peer);
        let own = out.and_then(|out| out.link);
        let awaited = out.is_some_and(|out| !out.open && out.address == contact);
        let next = Connection { dialed: false, incarnation };
        if let Some(before) = before.filter(|before| self.gives_way((*before, Side::To), next)) {
            // The end of the other is told first.
            self.lose_side(before, Side::To);
            self.event_queue.push(now + back, Due::Lost { link: before, side: Side::From });
        }
        if awaited {
            self.is_there(to, peer);
        }
        if let Some(own) = own.filter(|own| self.gives_way((*own, Side::From), next)) {
            self.break_link(own, Some(to), false);
        }
        let cut = self.net.is_cut(from, to);
        let Some(link) = self.links.get_mut(&id) else { return };
        (link.to_run, link.to_open, link.to_incarnation, link.from_told) =
            (run, true, Some(own_incarnation), cut);
        self.tell(to, Event::Connected { peer, incarnation, address: Some(contact), supports_gc: true });
        if cut {
            self.event_queue.push(
                now + CONNECT_TIMEOUT,
                Due::DialFailed { host: from, run: dialer_run, peer: wanted, refused: false },
            );
            self.event_queue.push(now + IDLE_TIMEOUT, Due::Lost { link: id, side: Side::To });
            return;
        }
        self.event_queue.push(now + back, Due::Welcome { link: id });
    }

    /// Whether a connection ends, which a host has at this side, as the peer's next one begins.
    fn gives_way(&self, (link, side): (LinkId, Side), next: Connection) -> bool {
        let Some(link) = self.links.get(&link) else { return false };
        let (dialed, peer) = match side {
            Side::From => (true, link.to_incarnation),
            Side::To => (false, Some(link.from_incarnation)),
        };
        peer.is_some_and(|incarnation| Connection { dialed, incarnation }.superseded_by(next).is_some())
    }

    fn dial_fails(&mut self, id: LinkId, at: Duration, refused: bool) {
        let Some(link) = self.links.remove(&id) else { return };
        let at = if self.net.is_cut(link.from, link.to) { self.now + CONNECT_TIMEOUT } else { at };
        let due = Due::DialFailed { host: link.from, run: link.from_run, peer: link.to_node, refused };
        self.event_queue.push(at, due);
    }

    /// The dialer hears that it is welcome.
    pub(crate) fn welcome(&mut self, id: LinkId) {
        let now = self.now;
        let Some(link) = self.links.get_mut(&id) else { return };
        let (from, peer, incarnation, run) = (link.from, link.to_node, link.to_incarnation, link.from_run);
        let broken = link.broken;
        let Some(incarnation) = incarnation.filter(|_| !broken && run == self.run_of(from)) else {
            return self.break_link(id, None, false);
        };
        let Some(member) = self.hosts.get_mut(&from).and_then(|h| h.member_mut()) else { return };
        let accepted = member.accepted.get(&peer).copied();
        match member.outs.get_mut(&peer) {
            Some(out) if out.link == Some(id) => {
                (out.open, out.since, out.dialing, out.is_there) = (true, now, false, false);
            }
            _ => return self.break_link(id, Some(from), false),
        }
        if let Some(link) = self.links.get_mut(&id) {
            link.from_open = true;
        }
        let next = Connection { dialed: true, incarnation };
        if let Some(other) = accepted.filter(|other| self.gives_way((*other, Side::To), next)) {
            self.break_link(other, Some(from), false);
        }
        self.tell(from, Event::Connected { peer, incarnation, address: None, supports_gc: true });
        self.pump(from, peer);
    }

    /// No connection could be made.
    pub(crate) fn dial_failed(&mut self, host: HostId, peer: NodeId, refused: bool) {
        let now = self.now;
        let share = self.net.share_of_pause(host);
        let mut overdue = false;
        self.with_out(host, peer, |out| {
            if out.open {
                return;
            }
            (out.link, out.dialing) = (None, false);
            if refused {
                out.backoff.set_to_max();
            }
            out.not_before = now + out.backoff.next_delay(share);
            if std::mem::take(&mut out.is_there) {
                out.not_before = now;
            }
            overdue = out.queue.oldest_queued_at().is_some_and(|since| now >= since + QUEUE_TIMEOUT);
            if overdue {
                out.lose();
            }
        });
        if overdue {
            self.tell(host, Event::Disconnected { peer, dialed: true });
        }
        self.pump(host, peer);
    }
}

// Connections between members: one a direction, in order, each frame at most once. As the program's transport does it.

/// What a machine needs to take note of something of its own.
const AT_ONCE: Duration = Duration::from_micros(5);

/// A connection, by the order in which they were dialed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkId(pub(crate) u64);

/// Which end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// Who dialed it, and sends frames on it.
    From,
    /// Who accepted it, and receives them.
    To,
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) from: HostId,
    pub(crate) to: HostId,
    pub(crate) from_run: u64,
    pub(crate) to_run: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) from_node: NodeId,
    pub(crate) from_incarnation: WriterId,
    pub(crate) to_node: NodeId,
    pub(crate) to_incarnation: Option<WriterId>,
    /// Each end's view of it: whether its core knows of it.
    pub(crate) from_open: bool,
    pub(crate) to_open: bool,
    pub(crate) in_flight: VecDeque<(Duration, Bytes)>,
    pub(crate) last_arrival: Duration,
    /// Since when nothing passes.
    pub(crate) stalled: Option<Duration>,
    /// Whether a [`Due::Receiving`] is queued.
    pub(crate) reports_progress: bool,
    pub(crate) broken: bool,
    /// Which ends have learned that it is no more.
    pub(crate) from_told: bool,
    pub(crate) to_told: bool,
}

impl World {
    /// Queues a frame for a peer.
    pub(crate) fn send(
        &mut self,
        host: HostId,
        to: NodeId,
        frame: &Frame,
        out: OutFrame,
    ) -> Result<(), QueueFull> {
        if let Some(watch) = &mut self.watch {
            watch.frame(host, frame, out.bytes.len());
        }
        let member = self.hosts.get_mut(&host).and_then(|h| h.member_mut());
        let Some(peer) = member.and_then(|member| member.outs.get_mut(&to)) else { return Ok(()) };
        peer.queue.push(out, self.now, (QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX))?;
        self.pump(host, to);
        Ok(())
    }

    /// Sends what may leave, and sees to it that the rest will.
    pub(crate) fn pump(&mut self, host: HostId, peer: NodeId) {
        let gated = self.config.rules.is_enabled(Rule::H2);
        let now = self.now;
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // Where that rule is switched off, nothing waits for the disk.
        let durable = if gated { member.flusher.durable } else { Seq(u64::MAX) };
        let run_dial;
        let mut leaving = Vec::new();
        let mut wanted = None;
        {
            let Some(out) = member.outs.get_mut(&peer) else { return };
            if let (Some(link), true) = (out.link, out.open) {
                let generation = out.queue.generation();
                loop {
                    let batch = out.queue.take_batch(generation, durable);
                    out.queue.mark_written(generation, &batch);
                    if batch.frames.is_empty() {
                        break;
                    }
                    leaving.extend(batch.frames.into_iter().map(|bytes| (link, bytes)));
                }
                wanted = out.queue.first_required_seq(generation);
                run_dial = None;
            } else if !out.queue.is_empty() && out.link.is_none() && !out.dialing {
                out.dialing = true;
                out.dials_at = Some(out.not_before.max(now + AT_ONCE));
                run_dial = out.dials_at;
            } else {
                run_dial = None;
            }
        }
        let run = self.run_of(host);
        for (link, bytes) in leaving {
            self.fly(link, bytes);
        }
        if let Some(at) = run_dial {
            self.event_queue.push(at, Due::Dial { host, run, peer });
        }
        if let Some(seq) = wanted {
            self.want_flush(host, seq);
        }
    }

    /// Pumps all of a host's queues: something has become durable.
    pub(crate) fn pump_all(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let waiting = member.outs.iter().filter(|(_, out)| !out.queue.is_empty());
        for peer in waiting.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.pump(host, peer);
        }
    }

    fn fly(&mut self, id: LinkId, bytes: Bytes) {
        let now = self.now;
        // What is sent into one that has ended, and of which this side has not heard, is lost.
        let Some(link) = self.links.get_mut(&id).filter(|link| !link.broken) else { return };
        let delay = self.net.delay(link.from, link.to, bytes.len());
        let delay = delay + self.net.resent(link.from, link.to);
        let at =
            (now + delay).max(link.last_arrival) + self.net.transmission(link.from, link.to, bytes.len());
        link.last_arrival = at;
        let first = link.in_flight.is_empty();
        link.in_flight.push_back((at, bytes));
        if first && link.stalled.is_none() {
            self.event_queue.push(at, Due::Deliver { link: id });
        }
        self.watch_progress(id);
    }

    /// Everything takes its usual time between the two again, the rest of what is under way, too.
    pub(crate) fn end_slowness(&mut self, one: HostId, other: HostId) {
        let (now, times) = (self.now, self.net.slowness(one, other));
        self.net.set_slow(one, other, 1);
        let between =
            |link: &Link| (link.from, link.to) == (one, other) || (link.from, link.to) == (other, one);
        for (id, link) in self.links.iter_mut().filter(|(_, link)| between(link)) {
            let sooner = |at: Duration| now + at.saturating_sub(now) / times.max(1);
            link.in_flight.iter_mut().for_each(|(at, _)| *at = sooner(*at));
            link.last_arrival = sooner(link.last_arrival);
            if let Some((at, _)) = link.in_flight.front().filter(|_| link.stalled.is_none()) {
                self.event_queue.push(*at, Due::Deliver { link: *id });
            }
        }
    }

    /// The same of all.
    pub(crate) fn end_all_slowness(&mut self) {
        self.net.slow_ways().into_iter().for_each(|(one, other)| self.end_slowness(one, other));
    }

    /// The next frame of a connection arrives.
    pub(crate) fn deliver(&mut self, id: LinkId) {
        let now = self.now;
        let Some(link) = self.links.get_mut(&id) else { return };
        let (from, to, peer, incarnation) = (link.from, link.to, link.from_node, link.from_incarnation);
        if link.stalled.is_some() || link.in_flight.front().is_none_or(|(at, _)| *at > now) {
            return;
        }
        let length = link.in_flight.front().map_or(0, |(_, bytes)| bytes.len());
        let stalls = self.net.stalls.get(&(from, to)).is_some_and(|passes| length > *passes);
        if (stalls || self.net.is_cut(from, to)) && !link.broken {
            link.stalled = Some(now);
            return self.event_queue.push(now + IDLE_TIMEOUT, Due::Silent { link: id, since: now });
        }
        let Some((_, bytes)) = link.in_flight.pop_front() else { return };
        if let Some((at, _)) = link.in_flight.front() {
            self.event_queue.push((*at).max(now), Due::Deliver { link: id });
        }
        let (open, run) = (link.to_open, link.to_run);
        if run != self.run_of(to) {
            // A process that knows nothing of this connection says so; a machine that is off says nothing.
            if self.hosts.get(&to).is_some_and(|host| !host.is_down()) {
                self.break_link(id, Some(to), false);
            }
            return;
        }
        if !open {
            return;
        }
        self.count.frames += 1;
        match wire::decode(&bytes).map(Frame::into_unpacked) {
            Ok(frame) => {
                self.trace.bytes(now, to, "frame", &bytes);
                if let Some(watch) = self.watch.as_mut().filter(|_| matches!(frame, Frame::Rumor(_))) {
                    watch.rumor(now, from, to);
                }
                self.tell(to, Event::Frame { from: peer, incarnation, frame });
            }
            Err(_) => self.close(to, peer),
        }
    }

    /// What stood still goes on, where nothing is in the way any more.
    pub(crate) fn links_go_on(&mut self) {
        let now = self.now;
        let ready: Vec<LinkId> =
            self.links.iter().filter(|(_, l)| l.stalled.is_some()).map(|(id, _)| *id).collect();
        for id in ready {
            let Some(link) = self.links.get_mut(&id) else { continue };
            if self.net.is_cut(link.from, link.to) {
                continue;
            }
            link.stalled = None;
            let delay = self.net.delay(link.from, link.to, 0);
            let at = now + delay;
            link.in_flight.iter_mut().for_each(|(due, _)| *due = (*due).max(at));
            link.last_arrival = link.last_arrival.max(at);
            self.event_queue.push(at, Due::Deliver { link: id });
        }
    }

    /// A connection on which nothing has passed for too long.
    pub(crate) fn silent(&mut self, id: LinkId, since: Duration) {
        if self.links.get(&id).is_some_and(|link| link.stalled == Some(since)) {
            self.break_link(id, None, true);
        }
    }

    /// Ends both connections with a peer, as this host's transport is told to.
    pub(crate) fn close(&mut self, host: HostId, peer: NodeId) {
        let (now, share) = (self.now, self.net.share_of_pause(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let accepted = member.accepted.get(&peer).copied();
        let mut own = None;
        if let Some(out) = member.outs.get_mut(&peer) {
            own = out.link.filter(|_| out.open);
            if own.is_some() {
                // What is sent from now on goes by the next one.
                out.disconnected(now, share);
            } else {
                out.lose();
            }
        }
        for id in [accepted, own].into_iter().flatten() {
            self.break_link(id, Some(host), false);
        }
    }

    /// A connection ends: `by` knows at once, the other side when it can. `silent`: both just notice.
    pub(crate) fn break_link(&mut self, id: LinkId, by: Option<HostId>, silent: bool) {
        let now = self.now;
        let Some(link) = self.links.get_mut(&id) else { return };
        let (from, to) = (link.from, link.to);
        if std::mem::replace(&mut link.broken, true) {
            // One end had not noticed yet, and gives it up by itself.
            let side = if by == Some(from) { Side::From } else { Side::To };
            if by.is_some() {
                self.event_queue.push(now + AT_ONCE, Due::Lost { link: id, side });
            }
            return;
        }
        let cut = self.net.is_cut(from, to);
        // Some of what was under way may still come, and everything behind it never will.
        let kept =
            if cut || by == Some(to) { 0 } else { self.net.draw(from, to, link.in_flight.len() as u64 + 1) };
        // A thin link has not delivered its backlog, and the reset does not wait for it.
        let kept = if self.net.thin.contains_key(&(from, to)) { 0 } else { kept };
        link.in_flight.truncate(kept as usize);
        link.stalled = None;
        let behind = link.in_flight.back().map_or(now, |(at, _)| *at);
        for (side, host, other) in [(Side::From, from, to), (Side::To, to, from)] {
            let at = if by == Some(host) || silent {
                now + AT_ONCE
            } else if cut {
                now + IDLE_TIMEOUT
            } else {
                (now + self.net.delay(other, host, 0)).max(behind + AT_ONCE)
            };
            self.event_queue.push(at, Due::Lost { link: id, side });
        }
    }

    /// One end learns that a connection is no more.
    pub(crate) fn lose_side(&mut self, id: LinkId, side: Side) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.broken = true;
        let (host, run, peer, open) = match side {
            Side::From => {
                link.from_told = true;
                (link.from, link.from_run, link.to_node, std::mem::take(&mut link.from_open))
            }
            Side::To => {
                link.to_told = true;
                (link.to, link.to_run, link.from_node, std::mem::take(&mut link.to_open))
            }
        };
        if link.from_told && link.to_told {
            self.links.remove(&id);
        }
        if run != self.run_of(host) {
            return;
        }
        let (now, share) = (self.now, self.net.share_of_pause(host));
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        match side {
            Side::To => {
                if member.accepted.get(&peer) == Some(&id) {
                    member.accepted.remove(&peer);
                }
            }
            Side::From => {
                if let Some(out) = member.outs.get_mut(&peer).filter(|out| out.link == Some(id)) {
                    out.disconnected(now, share);
                }
            }
        }
        if open {
            self.tell(host, Event::Disconnected { peer, dialed: side == Side::From });
            self.pump(host, peer);
        }
    }

    /// All connections of a host whose process has ended. `silent`: the machine went with it, and nobody is told.
    pub(crate) fn drop_links(&mut self, host: HostId, silent: bool) {
        let of_host = |link: &Link| link.from == host || link.to == host;
        let ids: Vec<LinkId> = self.links.iter().filter(|(_, l)| of_host(l)).map(|(id, _)| *id).collect();
        for id in ids {
            if silent {
                let at = self.now + IDLE_TIMEOUT;
                let Some(link) = self.links.get_mut(&id) else { continue };
                let side = if link.from == host { Side::To } else { Side::From };
                link.from_told |= side == Side::To;
                link.to_told |= side == Side::From;
                self.event_queue.push(at, Due::Lost { link: id, side });
            } else {
                self.break_link(id, Some(host), false);
            }
        }
    }
}
