//! A simulated network of nodes that start at random times and use each other as seeds. Some nodes are
//! allowed to create a cluster, and a node that does so is a *founder*. Messages are delayed, and a founder
//! becomes a member only after a simulated disk write.

use rand::seq::IndexedRandom;

use super::*;

pub struct TestNetwork {
    pub node_count: u64,
    pub founders: Vec<u64>,
    nodes: BTreeMap<u64, Node>,
    events: BTreeMap<(Duration, u64), Event>,
    last_event_id: u64,
    rng: StdRng,
}

enum Node {
    Bootstrapping(Box<Bootstrap>),
    Member(ClusterId, Box<Membership>),
}

/// A scheduled event. Nodes are identified by their number.
enum Event {
    Start(u64),
    /// The node's timer has fired.
    Wake(u64),
    JoinRequest {
        from: u64,
        to: u64,
        attempt: u64,
        request: JoinRequest,
    },
    JoinResult {
        to: u64,
        attempt: u64,
        result: SeedResult,
    },
    /// The node has written its cluster to disk, and becomes a member.
    Persisted(u64, ClusterId, Box<Membership>),
}

impl TestNetwork {
    pub fn new(rng_seed: u64, node_count: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(rng_seed);
        let mut net = Self {
            node_count,
            founders: Vec::new(),
            nodes: BTreeMap::new(),
            events: BTreeMap::new(),
            last_event_id: 0,
            rng: StdRng::seed_from_u64(rng_seed ^ 1),
        };
        let start_window_ms = *[10, 3_000, 4_000, 10_000].choose(&mut rng).unwrap();
        for node in 0..node_count {
            let start = Duration::from_millis(rng.random_range(0..start_window_ms));
            net.schedule(start, Event::Start(node));
        }
        net
    }

    /// Returns the number of members in the first founder's cluster.
    pub fn joined_count(&self) -> u64 {
        // The helper `settings` derives the ID of a founder's cluster from the founder's number.
        let founded_cluster = self.founders.first().map(|node| ClusterId([*node as u8; 16]));
        let is_member =
            |node: &&Node| matches!(node, Node::Member(cluster, _) if Some(*cluster) == founded_cluster);
        self.nodes.values().filter(is_member).count() as u64
    }

    pub fn run(&mut self, end: Duration) {
        while let Some(((at, _), event)) = self.events.pop_first().filter(|((at, _), _)| *at <= end) {
            self.handle(Now { mono: at, wall_ms: 0 }, event);
        }
    }

    fn handle(&mut self, now: Now, event: Event) {
        match event {
            Event::Start(node) => {
                let addresses: Vec<String> = (0..self.node_count).map(|node| node.to_string()).collect();
                let seeds: Vec<&str> = addresses.iter().map(String::as_str).collect();
                // Node 1 is always allowed to create a cluster. For the other nodes, a coin flip decides.
                let can_create_cluster = node == 1 || self.rng.random();
                let settings = settings(node, &seeds, can_create_cluster);
                let bootstrap = Bootstrap::new(now, settings, self.rng.random());
                self.nodes.insert(node, Node::Bootstrapping(Box::new(bootstrap)));
                self.schedule(now.mono, Event::Wake(node));
            }
            Event::Wake(node) => self.drive_node(now, node, |bootstrap| bootstrap.poll(now)),
            Event::JoinRequest { from, to, attempt, request } => {
                let result = match self.nodes.get_mut(&to) {
                    // The target has not started yet.
                    None => unreachable_result(),
                    Some(Node::Bootstrapping(bootstrap)) => {
                        SeedResult::Response(bootstrap.handle_join_request(now, &request))
                    }
                    Some(Node::Member(cluster, membership)) => {
                        admit(membership, NodeId(to), Hlc::new(1, 0), &request).unwrap();
                        let digest_key = DigestKey([0; 32]);
                        let (cluster, membership) = (*cluster, membership.clone());
                        SeedResult::Response(JoinResponse::Joined { cluster, digest_key, membership })
                    }
                };
                let delay = self.random_delay();
                self.schedule(now.mono + delay, Event::JoinResult { to: from, attempt, result });
            }
            Event::JoinResult { to, attempt, result } => {
                self.drive_node(now, to, |bootstrap| bootstrap.handle_result(now, attempt, result));
            }
            Event::Persisted(node, cluster, membership) => {
                self.nodes.insert(node, Node::Member(cluster, membership));
            }
        }
    }

    fn drive_node(&mut self, now: Now, node: u64, action: impl FnOnce(&mut Bootstrap) -> Vec<BootstrapStep>) {
        let Some(Node::Bootstrapping(bootstrap)) = self.nodes.get_mut(&node) else { return };
        let steps = action(bootstrap);
        let deadline = bootstrap.next_deadline();
        let request = bootstrap.request().clone();
        for step in steps {
            let delay = self.random_delay();
            let event = match step {
                BootstrapStep::Dial { attempt, seed } => Event::JoinRequest {
                    from: node,
                    to: seed.parse().unwrap(),
                    attempt,
                    request: request.clone(),
                },
                BootstrapStep::Founded { cluster, .. } => {
                    self.founders.push(node);
                    let membership = Membership::with_founder(NodeId(node), "n", contact(1)).unwrap();
                    let disk_delay = Duration::from_millis(self.rng.random_range(0..8_000));
                    self.schedule(
                        now.mono + disk_delay,
                        Event::Persisted(node, cluster, Box::new(membership)),
                    );
                    continue;
                }
                BootstrapStep::Joined { cluster, membership, .. } => {
                    Event::Persisted(node, cluster, membership)
                }
            };
            self.schedule(now.mono + delay, event);
        }
        if let Some(deadline) = deadline {
            self.schedule(deadline.max(now.mono), Event::Wake(node));
        }
    }

    fn random_delay(&mut self) -> Duration {
        Duration::from_millis(*[1, 5, 50, 400].choose(&mut self.rng).unwrap())
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.last_event_id += 1;
        self.events.insert((at, self.last_event_id), event);
    }
}
