//! Measures rumor mongering in isolation, on a network with delay and loss but without stores, sessions or
//! connections. The *residue* is the fraction of deliveries that rumors miss and leave to anti-entropy.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::rumor::{RumorPush, RumorSpreader};
use model::{Key, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Partition, WRITE_INTERVAL, host_id};
use crate::client::key;
use crate::network::{Network, NetworkConfig};
use crate::world::{EventQueue, RngSource};

/// The parameters of a rumor experiment.
#[derive(Clone, Debug)]
pub struct SpreadConfig {
    /// The number of nodes, from 1 to [`super::RUMOR_NODES_MAX`].
    pub nodes: usize,
    /// The number of writes. Each writes a different key at a random node.
    pub writes: u16,
    /// The number of members to which a node pushes a rumor in each round.
    pub fanout: usize,
    /// The message loss rate, in thousandths. Real rumors travel over connections that retransmit lost
    /// packets, so this models broken connections.
    pub loss_permille: u32,
    /// An optional network partition.
    pub partition: Option<Partition>,
    /// The seed from which all randomness derives.
    pub seed: u64,
}

/// The results of a rumor experiment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SpreadReport {
    /// The fraction of (node, write) pairs that no rumor reached. This is the residue s in Demers et al.
    pub residue: f64,
    /// The largest number of hops over which a write reached a node.
    pub rounds: u32,
    /// The mean time from a write until a rumor delivers it to a node.
    pub mean_latency: Duration,
    /// The longest time from a write until a rumor delivers it to a node.
    pub max_latency: Duration,
    /// The number of rumors sent per write and node. This is the traffic m in Demers et al.
    pub traffic: f64,
    /// The number of rumors and responses that the busiest node sent.
    pub max_messages_sent: u64,
    /// The length of the longest list of already informed nodes that a rumor carried.
    pub informed_max: usize,
}

enum SimEvent {
    Write { node: usize, write: u16 },
    Round { node: usize },
    Rumor { from: usize, to: usize, push: RumorPush, hops: Vec<u32> },
    Ack { to: usize, batch: u64, duplicates: Vec<u32> },
}

/// The arrival of one write at one node.
#[derive(Clone, Copy)]
struct Arrival {
    at: Duration,
    hops: u32,
}

struct SpreadSim<'a> {
    config: &'a SpreadConfig,
    now: Duration,
    event_queue: EventQueue<SimEvent>,
    nodes: Vec<RumorSpreader>,
    live: Vec<NodeId>,
    arrivals: Vec<BTreeMap<u16, Arrival>>,
    messages_sent: Vec<u64>,
    writes: BTreeMap<Key, (u16, Duration)>,
    net: Network,
    rng: StdRng,
    rumors_sent: u64,
    informed_max: usize,
}

/// Spreads the writes until no node has a rumor left to send.
pub fn measure_spread(config: &SpreadConfig) -> SpreadReport {
    let rng_source = RngSource::new(config.seed);
    let live: Vec<NodeId> = (1..=config.nodes as u64).map(NodeId).collect();
    let network = NetworkConfig { loss_permille: config.loss_permille, ..NetworkConfig::default() };
    let mut sim = SpreadSim {
        config,
        now: Duration::ZERO,
        event_queue: EventQueue::default(),
        nodes: live.iter().map(|id| RumorSpreader::new(*id, config.fanout)).collect(),
        arrivals: vec![BTreeMap::new(); config.nodes],
        messages_sent: vec![0; config.nodes],
        live,
        writes: BTreeMap::new(),
        net: Network::with_shared_rng(network, rng_source),
        rng: rng_source.derive("spread", [0, 0]),
        rumors_sent: 0,
        informed_max: 0,
    };
    for write in 0..config.writes {
        let node = sim.rng.random_range(0..config.nodes.max(1));
        sim.event_queue.push(WRITE_INTERVAL * u32::from(write), SimEvent::Write { node, write });
    }
    while let Some((at, event)) = sim.event_queue.pop(Duration::MAX) {
        sim.now = at;
        sim.dispatch(event);
    }
    sim.build_report()
}

impl SpreadSim<'_> {
    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Write { node, write } => {
                self.writes.insert(key(write), (write, self.now));
                self.accept_write(node, write, 0, &[]);
            }
            SimEvent::Round { node } => self.run_round(node),
            SimEvent::Rumor { from, to, push, hops } => self.handle_rumor(from, to, &push, &hops),
            SimEvent::Ack { to, batch, duplicates } => {
                if let Some(rumors) = self.nodes.get_mut(to) {
                    rumors.handle_response(batch, &duplicates);
                }
            }
        }
    }

    fn accept_write(&mut self, node: usize, write: u16, hops: u32, informed: &[NodeId]) -> bool {
        let Some(arrivals) = self.arrivals.get_mut(node) else { return false };
        if arrivals.contains_key(&write) {
            return false;
        }
        arrivals.insert(write, Arrival { at: self.now, hops });
        if let Some(rumors) = self.nodes.get_mut(node) {
            rumors.enqueue(self.now, key(write), informed.iter().copied());
        }
        self.schedule_round(node);
        true
    }

    fn schedule_round(&mut self, node: usize) {
        if let Some(at) = self.nodes.get(node).and_then(RumorSpreader::next_deadline) {
            self.event_queue.push(at.max(self.now), SimEvent::Round { node });
        }
    }

    fn run_round(&mut self, node: usize) {
        let Some(rumors) = self.nodes.get_mut(node) else { return };
        if rumors.next_deadline().is_none_or(|at| at > self.now) {
            return;
        }
        let pushes = rumors.poll_round(self.now, &self.live, &mut self.rng);
        for push in pushes {
            let to = push.to.0.saturating_sub(1) as usize;
            self.rumors_sent += push.keys.len() as u64;
            self.informed_max = self.informed_max.max(push.informed.len());
            let local_hops = |key| {
                let (write, _) = self.writes.get(key)?;
                Some(self.arrivals.get(node)?.get(write)?.hops)
            };
            let hops = push.keys.iter().map(|key| local_hops(key).unwrap_or(0) + 1).collect();
            let bytes = 60 + push.keys.len() * 80 + push.informed.len() * 9;
            self.send(node, to, bytes, SimEvent::Rumor { from: node, to, push, hops });
        }
        self.schedule_round(node);
    }

    fn handle_rumor(&mut self, from: usize, to: usize, push: &RumorPush, hops: &[u32]) {
        let mut duplicates = Vec::new();
        let informed: Vec<NodeId> =
            push.informed.iter().copied().chain(self.live.get(from).copied()).collect();
        for (index, (key, hops)) in push.keys.iter().zip(hops).enumerate() {
            let Some((write, _)) = self.writes.get(key).copied() else { continue };
            if !self.accept_write(to, write, *hops, &informed) {
                duplicates.push(index as u32);
            }
        }
        if push.wants_response && !duplicates.is_empty() {
            self.send(to, from, 40, SimEvent::Ack { to: from, batch: push.batch, duplicates });
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: usize, event: SimEvent) {
        if let Some(messages_sent) = self.messages_sent.get_mut(from) {
            *messages_sent += 1;
        }
        let is_blocked = self.config.partition.is_some_and(|partition| {
            let first_side_size = partition.first_side_size(self.config.nodes);
            self.now < partition.duration && (from < first_side_size) != (to < first_side_size)
        });
        let delays = self.net.datagram_delays(host_id(from), host_id(to), bytes);
        if let Some(delay) = delays.first().filter(|_| !is_blocked) {
            self.event_queue.push(self.now + *delay, event);
        }
    }

    fn build_report(&self) -> SpreadReport {
        let write_times: BTreeMap<u16, Duration> = self.writes.values().copied().collect();
        let arrivals = || self.arrivals.iter().flatten();
        let latency = |(write, arrival): (&u16, &Arrival)| {
            arrival.at.saturating_sub(write_times.get(write).copied().unwrap_or_default())
        };
        let reached = arrivals().count();
        let reached_by_rumor = arrivals().filter(|(_, arrival)| arrival.hops > 0).count();
        let total = self.config.nodes * usize::from(self.config.writes);
        SpreadReport {
            residue: 1.0 - reached as f64 / total.max(1) as f64,
            rounds: arrivals().map(|(_, arrival)| arrival.hops).max().unwrap_or(0),
            mean_latency: arrivals().map(latency).sum::<Duration>()
                / u32::try_from(reached_by_rumor.max(1)).unwrap_or(u32::MAX),
            max_latency: arrivals().map(latency).max().unwrap_or_default(),
            traffic: self.rumors_sent as f64 / total.max(1) as f64,
            max_messages_sent: self.messages_sent.iter().copied().max().unwrap_or(0),
            informed_max: self.informed_max,
        }
    }
}
