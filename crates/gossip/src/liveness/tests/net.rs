//! A simulated network for failure detector tests, with virtual time, latency, packet loss, partitions,
//! crashes and pauses.

use rand::RngExt;

use super::*;

pub struct TestNetwork {
    pub now: Duration,
    pub loss_percent: u32,
    pub round_trip: Duration,
    /// The time, observed member and new state of every state change, on any node.
    pub state_changes: Vec<(Duration, u64, LivenessState)>,
    /// The receiver and sender of every goodbye, the message with which a node announces its shutdown.
    pub goodbyes: Vec<(u64, u64)>,
    /// The number of rejected packets, by error message.
    pub rejection_counts: BTreeMap<String, usize>,
    pub max_packet_bytes: usize,
    pub sent_packets: usize,
    /// The number of timer polls, summed over all nodes.
    pub wakeups: usize,
    pub sent_bytes: usize,
    /// An FNV-style hash of all packets sent, in order.
    pub trace_hash: u64,
    pub capture_packets: bool,
    pub captured_packets: Vec<Vec<u8>>,
    nodes: BTreeMap<u64, Liveness>,
    node_count: u64,
    paused_until: BTreeMap<u64, Duration>,
    /// Maps the arrival time and sequence number of each packet to its sender, receiver and bytes.
    in_flight: BTreeMap<(Duration, usize), (u64, u64, Vec<u8>)>,
    partition_boundary: Option<u64>,
    rng: StdRng,
}

impl TestNetwork {
    pub fn new(node_count: u64, seed: u64) -> Self {
        let mut net = Self {
            now: Duration::ZERO,
            loss_percent: 0,
            round_trip: Duration::ZERO,
            state_changes: Vec::new(),
            goodbyes: Vec::new(),
            rejection_counts: BTreeMap::new(),
            max_packet_bytes: 0,
            sent_packets: 0,
            wakeups: 0,
            sent_bytes: 0,
            trace_hash: seed,
            capture_packets: false,
            captured_packets: Vec::new(),
            nodes: BTreeMap::new(),
            node_count,
            paused_until: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            partition_boundary: None,
            rng: StdRng::seed_from_u64(seed ^ 0xface),
        };
        for node in 0..node_count {
            net.start(node, 1 << 32);
        }
        net
    }

    pub fn now(&self) -> Now {
        Now { mono: self.now, wall_ms: 0 }
    }

    /// Starts or restarts a node. A node's SWIM identity consists of its ID and `epoch`, which normally
    /// increases with each restart.
    pub fn start(&mut self, node: u64, epoch: u64) {
        let seed = self.rng.random();
        let cluster = ClusterId([7; 16]);
        let mut liveness = Liveness::new(NodeId(node), cluster, epoch, seed, LivenessConfig::default());
        liveness.add_members(self.now(), &(0..self.node_count).map(NodeId).collect::<Vec<_>>());
        self.nodes.insert(node, liveness);
        self.collect_output(node);
    }

    pub fn node(&mut self, node: u64) -> &mut Liveness {
        self.nodes.get_mut(&node).unwrap()
    }

    pub fn kill(&mut self, node: u64) {
        self.nodes.remove(&node);
    }

    pub fn stop_with_goodbye(&mut self, node: u64) {
        let now = self.now();
        self.node(node).send_goodbye(now);
        self.collect_output(node);
        self.kill(node);
    }

    /// Pauses a node. Its timers do not fire, and packets for it are queued.
    pub fn pause(&mut self, node: u64, duration: Duration) {
        self.paused_until.insert(node, self.now + duration);
    }

    /// Separates the nodes with IDs below `boundary` from the others.
    pub fn partition(&mut self, boundary: u64) {
        self.partition_boundary = Some(boundary);
    }

    pub fn heal(&mut self) {
        self.partition_boundary = None;
    }

    pub fn state(&self, observer: u64, observed: u64) -> LivenessState {
        self.nodes[&observer].state(NodeId(observed))
    }

    /// Returns whether all other running nodes see `observed` in `state`.
    pub fn all_peers_see(&self, observed: u64, state: LivenessState) -> bool {
        self.nodes.keys().filter(|node| **node != observed).all(|node| self.state(*node, observed) == state)
    }

    pub fn all_in_state(&self, state: LivenessState) -> bool {
        (0..self.node_count).all(|node| self.all_peers_see(node, state))
    }

    /// Returns an announcement packet from `from` to `to`, without sending it.
    pub fn build_announcement(&mut self, from: u64, to: u64) -> Vec<u8> {
        let now = self.now();
        let node = self.node(from);
        node.announce_to(now, NodeId(to));
        node.take_output().packets.pop().unwrap().1
    }

    /// Records a node's output and sends its packets.
    pub fn collect_output(&mut self, from: u64) {
        let output = self.node(from).take_output();
        for (node, state) in output.changes {
            self.state_changes.push((self.now, node.0, state));
        }
        self.goodbyes.extend(output.goodbyes.iter().map(|node| (from, node.0)));
        for (to, bytes) in output.packets {
            self.sent_packets += 1;
            self.sent_bytes += bytes.len();
            self.max_packet_bytes = self.max_packet_bytes.max(bytes.len());
            for byte in &bytes {
                self.trace_hash = (self.trace_hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            }
            if self.capture_packets {
                self.captured_packets.push(bytes.clone());
            }
            let lost = self.rng.random_range(0..100) < self.loss_percent;
            let delay = Duration::from_micros(self.rng.random_range(100..5_000)) + self.round_trip / 2;
            if !lost {
                self.in_flight.insert((self.now + delay, self.sent_packets), (from, to.0, bytes));
            }
        }
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(at) = self.next_event().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.paused_until.retain(|_, until| *until > self.now);
            self.deliver();
            self.poll_timers();
        }
        self.now = end;
    }

    fn next_event(&self) -> Option<Duration> {
        let after_pause =
            |node: &u64, at: Duration| self.paused_until.get(node).map_or(at, |until| at.max(*until));
        let deadlines = self
            .nodes
            .iter()
            .filter_map(|(node, liveness)| Some(after_pause(node, liveness.next_deadline()?)));
        let arrivals = self.in_flight.iter().map(|((at, _), (_, to, _))| after_pause(to, *at));
        deadlines.chain(arrivals).min()
    }

    fn deliver(&mut self) {
        let is_due = |((at, _), (_, to, _)): (&(Duration, usize), &(u64, u64, Vec<u8>))| {
            *at <= self.now && !self.paused_until.contains_key(to)
        };
        let arrived: Vec<_> =
            self.in_flight.iter().filter(|entry| is_due(*entry)).map(|(key, _)| *key).collect();
        for key in arrived {
            let (from, to, bytes) = self.in_flight.remove(&key).unwrap();
            let partitioned =
                self.partition_boundary.is_some_and(|boundary| (from < boundary) != (to < boundary));
            if partitioned || !self.nodes.contains_key(&to) {
                continue;
            }
            let now = self.now();
            if let Err(reason) = self.node(to).handle_packet(now, &bytes) {
                *self.rejection_counts.entry(reason.to_string()).or_default() += 1;
            }
            self.collect_output(to);
        }
    }

    fn poll_timers(&mut self) {
        let now = self.now();
        let is_due = |(node, liveness): &(&u64, &Liveness)| {
            !self.paused_until.contains_key(*node)
                && liveness.next_deadline().is_some_and(|at| at <= now.mono)
        };
        let due_nodes: Vec<u64> = self.nodes.iter().filter(is_due).map(|(node, _)| *node).collect();
        for node in due_nodes {
            self.wakeups += 1;
            self.node(node).poll_timers(now);
            self.collect_output(node);
        }
    }
}
