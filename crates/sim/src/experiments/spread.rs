//! Measures rumor mongering (gossiping recent writes) in isolation, on a network with delay and loss but
//! without stores, anti-entropy or connections. A rumor can miss some nodes. In a real cluster, anti-entropy
//! would deliver the write to them. The fraction of missed nodes is the *residue*.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::neighbours::{NEIGHBOURS_MAX, choose_neighbours, successor};
use gossip::rumor::{Routes, RumorPush, RumorSpreader};
use gossip::zones::Zones;
use model::{Key, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Partition, WRITE_INTERVAL, host_id};
use crate::client::key;
use crate::network::{Network, NetworkConfig};
use crate::world::{EventQueue, RngSource};

// The estimated sizes of encoded messages.
const RUMOR_HEADER_BYTES: usize = 60;
const BYTES_PER_WRITE: usize = 80;
const BYTES_PER_INFORMED_NODE: usize = 9;
const RESPONSE_BYTES: usize = 40;

/// The parameters of a rumor experiment.
#[derive(Clone, Debug)]
pub struct SpreadConfig {
    /// The number of nodes, from 1 to [`super::RUMOR_NODES_MAX`].
    pub nodes: usize,
    /// The number of writes. Each writes a different key at a random node.
    pub writes: u16,
    /// The number of members to which a node pushes a rumor in each round.
    pub fanout: usize,
    /// The message loss rate, in thousandths. In production, rumors travel over connections that retransmit
    /// lost packets, so a lost message here represents a broken connection.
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
    /// The largest number of hops that a write needed to reach a node.
    pub rounds: u32,
    /// The mean time from a write until a rumor delivers it to a node.
    pub mean_latency: Duration,
    /// The longest time from a write until a rumor delivers it to a node.
    pub max_latency: Duration,
    /// The number of times that a node sent each write, on average. This is the traffic m in Demers et al.
    pub traffic: f64,
    /// The number of rumors and responses that the busiest node sent.
    pub max_messages_sent: u64,
    /// Each rumor lists the nodes that are known to have it already. This is the length of the longest such
    /// list.
    pub max_informed_list_len: usize,
}

enum SimEvent {
    Write { node: usize, write_number: u16 },
    Round { node: usize },
    Rumor { from: usize, to: usize, push: RumorPush, hops: Vec<u32> },
    RumorResponse { to: usize, batch: u64, duplicates: Vec<u32> },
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
    spreaders: Vec<RumorSpreader>,
    live_nodes: Vec<NodeId>,
    /// For each node, its neighbours.
    neighbours: Vec<Vec<NodeId>>,
    /// For each node, the writes that have reached it, by `write_number`.
    arrivals: Vec<BTreeMap<u16, Arrival>>,
    /// For each node, the number of rumors and responses that it has sent.
    messages_sent: Vec<u64>,
    /// For each key, the `write_number` of its write and the time of that write.
    writes: BTreeMap<Key, (u16, Duration)>,
    net: Network,
    rng: StdRng,
    /// The total number of writes in all sent rumors. One rumor can carry several writes.
    writes_sent: u64,
    max_informed_list_len: usize,
}

/// Spreads the writes until no node has a rumor left to send.
pub fn measure_spread(config: &SpreadConfig) -> SpreadReport {
    let rng_source = RngSource::new(config.seed);
    let live_nodes: Vec<NodeId> = (1..=config.nodes as u64).map(NodeId).collect();
    let network = NetworkConfig { loss_permille: config.loss_permille, ..NetworkConfig::default() };
    let mut sim = SpreadSim {
        config,
        now: Duration::ZERO,
        event_queue: EventQueue::default(),
        spreaders: live_nodes.iter().map(|id| RumorSpreader::new(*id, config.fanout)).collect(),
        arrivals: vec![BTreeMap::new(); config.nodes],
        messages_sent: vec![0; config.nodes],
        neighbours: live_nodes.iter().map(|id| neighbours_of(*id, &live_nodes)).collect(),
        live_nodes,
        writes: BTreeMap::new(),
        net: Network::with_rng_per_sender(network, rng_source),
        rng: rng_source.derive("spread", [0, 0]),
        writes_sent: 0,
        max_informed_list_len: 0,
    };
    for write_number in 0..config.writes {
        let node = sim.rng.random_range(0..config.nodes.max(1));
        sim.event_queue
            .push(WRITE_INTERVAL * u32::from(write_number), SimEvent::Write { node, write_number });
    }
    while let Some((at, event)) = sim.event_queue.pop(Duration::MAX) {
        sim.now = at;
        sim.dispatch(event);
    }
    sim.build_report()
}

fn neighbours_of(node: NodeId, nodes: &[NodeId]) -> Vec<NodeId> {
    let peers: Vec<NodeId> = nodes.iter().copied().filter(|peer| *peer != node).collect();
    choose_neighbours(node, &peers, &Zones::default(), NEIGHBOURS_MAX)
}

impl SpreadSim<'_> {
    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Write { node, write_number } => {
                self.writes.insert(key(write_number), (write_number, self.now));
                self.accept_write(node, write_number, 0, &[]);
            }
            SimEvent::Round { node } => self.run_round(node),
            SimEvent::Rumor { from, to, push, hops } => self.handle_rumor(from, to, &push, &hops),
            SimEvent::RumorResponse { to, batch, duplicates } => {
                if let Some(spreader) = self.spreaders.get_mut(to) {
                    spreader.handle_response(batch, &duplicates);
                }
            }
        }
    }

    /// Records that a write arrived at a node, which starts to spread it. Returns `false` if the node already
    /// had it.
    fn accept_write(&mut self, node: usize, write_number: u16, hops: u32, informed: &[NodeId]) -> bool {
        let Some(arrivals) = self.arrivals.get_mut(node) else { return false };
        if arrivals.contains_key(&write_number) {
            return false;
        }
        arrivals.insert(write_number, Arrival { at: self.now, hops });
        if let Some(spreader) = self.spreaders.get_mut(node) {
            spreader.enqueue(self.now, key(write_number), informed.iter().copied());
        }
        self.schedule_round(node);
        true
    }

    fn schedule_round(&mut self, node: usize) {
        if let Some(at) = self.spreaders.get(node).and_then(RumorSpreader::next_deadline) {
            self.event_queue.push(at.max(self.now), SimEvent::Round { node });
        }
    }

    fn run_round(&mut self, node: usize) {
        let Some(spreader) = self.spreaders.get_mut(node) else { return };
        if spreader.next_deadline().is_none_or(|at| at > self.now) {
            return;
        }
        let (Some(id), Some(neighbours)) = (self.live_nodes.get(node), self.neighbours.get(node)) else {
            return;
        };
        let routes = Routes {
            local: neighbours,
            successor: successor(*id, neighbours.iter().copied()),
            unreached: &[],
            gateways: &[],
            zones: &Zones::default(),
            round_trip: &|_| Duration::ZERO,
        };
        let pushes = spreader.poll_routed_round(self.now, routes, &mut self.rng);
        for push in pushes {
            let to = push.to.0.saturating_sub(1) as usize;
            self.writes_sent += push.keys.len() as u64;
            self.max_informed_list_len = self.max_informed_list_len.max(push.informed.len());
            let hops_to_sender = |key| {
                let (write_number, _) = self.writes.get(key)?;
                Some(self.arrivals.get(node)?.get(write_number)?.hops)
            };
            let hops = push.keys.iter().map(|key| hops_to_sender(key).unwrap_or(0) + 1).collect();
            let bytes = RUMOR_HEADER_BYTES
                + push.keys.len() * BYTES_PER_WRITE
                + push.informed.len() * BYTES_PER_INFORMED_NODE;
            self.send(node, to, bytes, SimEvent::Rumor { from: node, to, push, hops });
        }
        self.schedule_round(node);
    }

    fn handle_rumor(&mut self, from: usize, to: usize, push: &RumorPush, hops: &[u32]) {
        let mut duplicates = Vec::new();
        let informed: Vec<NodeId> =
            push.informed.iter().copied().chain(self.live_nodes.get(from).copied()).collect();
        for (index, (key, hops)) in push.keys.iter().zip(hops).enumerate() {
            let Some((write_number, _)) = self.writes.get(key).copied() else { continue };
            if !self.accept_write(to, write_number, *hops, &informed) {
                duplicates.push(index as u32);
            }
        }
        if push.wants_response && !duplicates.is_empty() {
            let response = SimEvent::RumorResponse { to: from, batch: push.batch, duplicates };
            self.send(to, from, RESPONSE_BYTES, response);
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
        let latency = |(write_number, arrival): (&u16, &Arrival)| {
            arrival.at.saturating_sub(write_times.get(write_number).copied().unwrap_or_default())
        };
        let arrival_count = arrivals().count();
        let rumor_arrival_count = arrivals().filter(|(_, arrival)| arrival.hops > 0).count();
        let node_write_pairs = self.config.nodes * usize::from(self.config.writes);
        SpreadReport {
            residue: 1.0 - arrival_count as f64 / node_write_pairs.max(1) as f64,
            rounds: arrivals().map(|(_, arrival)| arrival.hops).max().unwrap_or(0),
            mean_latency: arrivals().map(latency).sum::<Duration>()
                / u32::try_from(rumor_arrival_count.max(1)).unwrap_or(u32::MAX),
            max_latency: arrivals().map(latency).max().unwrap_or_default(),
            traffic: self.writes_sent as f64 / node_write_pairs.max(1) as f64,
            max_messages_sent: self.messages_sent.iter().copied().max().unwrap_or(0),
            max_informed_list_len: self.max_informed_list_len,
        }
    }
}
