//! A cluster of node processes that share one temporary directory.

use std::net::SocketAddr;
use std::path::Path;

use jiff::Timestamp;
use tempfile::TempDir;

use super::PortBlock;
use super::http::Api;
use super::node::Node;
use super::timing::{FailureDetector, WAIT_TIMEOUT};
use super::wait::wait_until;
use super::workload::Workload;

/// If the test fails, dropping the cluster prints the logs and keeps the temporary directory.
#[derive(Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub ports: PortBlock,
    temp_dir: Option<TempDir>,
}

impl Cluster {
    /// Configures nodes n1, n2, ... without starting them. Node n1 is the founder, and each node has all
    /// others as seeds.
    pub fn new(count: usize, flags: &[&str]) -> Self {
        let mut ports = PortBlock::reserve();
        let temp_dir = tempfile::Builder::new().prefix("mangrove-test-").tempdir().unwrap();
        let mut nodes: Vec<Node> = (1..=count)
            .map(|number| {
                let (http, gossip) = (ports.next_address(), ports.next_address());
                Node::new(temp_dir.path(), &format!("n{number}"), http, gossip, flags)
            })
            .collect();
        let gossip_addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.gossip).collect();
        for node in &mut nodes {
            node.seeds = gossip_addresses.iter().copied().filter(|seed| *seed != node.gossip).collect();
        }
        nodes[0].is_founder = true;
        Self { nodes, ports, temp_dir: Some(temp_dir) }
    }

    /// Configures nodes as [`Cluster::new`] does, but with the normal failure detector. This is for the tests in
    /// which members must notice that a peer was killed, frozen or cut off.
    pub fn new_for_faults(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::new(count, flags);
        for node in &mut cluster.nodes {
            node.detector = FailureDetector::Normal;
        }
        cluster
    }

    /// Starts a cluster and waits until every node is ready and sees all others as alive.
    #[track_caller]
    pub fn start(count: usize, flags: &[&str]) -> Self {
        Self::new(count, flags).found()
    }

    /// Starts the nodes of [`Cluster::new_for_faults`], and waits as [`Cluster::start`] does.
    #[track_caller]
    pub fn start_for_faults(count: usize, flags: &[&str]) -> Self {
        Self::new_for_faults(count, flags).found()
    }

    /// The founder first starts without seeds, because that is faster. The next two first have only the founder, so that
    /// any of the three may fail at once without stopping conditions. Each uses all its seeds when it restarts.
    #[track_caller]
    fn found(mut self) -> Self {
        let seeds = std::mem::take(&mut self.nodes[0].seeds);
        self.nodes[0].start_and_wait();
        self.nodes[0].seeds = seeds;
        let founder = self.nodes[0].gossip;
        for node in self.nodes.iter_mut().skip(1).take(2) {
            let seeds = std::mem::replace(&mut node.seeds, vec![founder]);
            node.start();
            node.seeds = seeds;
        }
        self.start_all();
        self
    }

    /// Starts every node that is not running, and waits until all see each other.
    #[track_caller]
    pub fn start_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| !node.is_started()) {
            node.start();
        }
        self.nodes.iter_mut().for_each(Node::wait_ready);
        let count = self.nodes.len();
        for node in &self.nodes {
            node.wait_view("all others alive", |view| {
                view.members.len() == count && view.all_peers_are("alive")
            });
        }
    }

    /// Adds a node without starting it. All existing nodes are its seeds, and it has the first one's failure detector.
    pub fn add_node(&mut self, name: &str, flags: &[&str]) -> &mut Node {
        let (http, gossip) = (self.ports.next_address(), self.ports.next_address());
        let mut node = Node::new(self.temp_dir(), name, http, gossip, flags);
        node.seeds = self.nodes.iter().map(|node| node.gossip).collect();
        if let Some(first) = self.nodes.first() {
            node.detector = first.detector;
        }
        self.nodes.push(node);
        self.nodes.last_mut().unwrap()
    }

    /// Adds a follower of the nodes at the indexes `seeds` without starting it. Returns its index.
    pub fn add_follower(&mut self, name: &str, seeds: &[usize], flags: &[&str]) -> usize {
        let http = self.ports.next_address();
        let mut node = Node::new(self.temp_dir(), name, http, http, flags);
        let urls: Vec<String> = seeds.iter().map(|seed| self.nodes[*seed].url()).collect();
        node.flags.extend(["--follow".to_owned(), urls.join(",")]);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Adds a follower that is a relay, as [`Cluster::add_follower`] does.
    pub fn add_relay(&mut self, name: &str, seeds: &[usize], flags: &[&str]) -> usize {
        let index = self.add_follower(name, seeds, flags);
        let relay = &mut self.nodes[index];
        relay.flags.extend(["--relay".to_owned(), relay.url()]);
        index
    }

    pub fn api(&self, index: usize) -> Api {
        self.nodes[index].api()
    }

    /// Returns a client for each running node.
    pub fn apis(&self) -> Vec<Api> {
        self.running_nodes().map(Node::api).collect()
    }

    /// Creates the workload's initial keys under `prefix`, waits until they have replicated, and starts its
    /// clients.
    #[track_caller]
    pub fn start_workload(&self, clients_per_node: usize, prefix: &str) -> Workload {
        Workload::prepare(self.api(0), prefix);
        self.wait_equal_roots();
        Workload::start(&self.apis(), clients_per_node, prefix)
    }

    /// Returns a client for each running node except the node at index `excluded`.
    pub fn apis_except(&self, excluded: usize) -> Vec<Api> {
        let excluded = self.api(excluded).address;
        self.apis().into_iter().filter(|api| api.address != excluded).collect()
    }

    pub fn temp_dir(&self) -> &Path {
        self.temp_dir.as_ref().unwrap().path()
    }

    /// Waits until all running nodes report the same root, key count and tombstone count. Returns the root.
    #[track_caller]
    pub fn wait_equal_roots(&self) -> String {
        wait_until("equal roots", WAIT_TIMEOUT, || {
            let views = self.running_nodes().map(|node| node.api().view()).collect::<Result<Vec<_>, _>>()?;
            let state_of = |index: usize| (&views[index].root, views[index].keys, views[index].tombstones);
            if (1..views.len()).all(|index| state_of(index) == state_of(0)) {
                return Ok(views[0].root.clone());
            }
            Err(views.iter().map(|view| view.summary() + "\n").collect())
        })
    }

    /// Shortens the drill that isolates the node at `index` to one more second, and waits until the roots are equal.
    #[track_caller]
    pub fn heal(&self, index: usize) {
        self.api(index).isolate("1s");
        self.wait_equal_roots();
    }

    /// Waits until every pair of running nodes has been verified in sync later than `since` and the roots are
    /// equal. This function only polls and does not trigger a repair.
    #[track_caller]
    pub fn wait_in_sync(&self, since: Timestamp) -> String {
        for node in self.running_nodes() {
            for other in self.running_nodes().filter(|other| other.name != node.name) {
                node.wait_view(&format!("{} verified in sync after {since}", other.name), |view| {
                    let member = view.member(&other.name);
                    member.is_some_and(|member| member.last_identical.is_some_and(|time| time > since))
                });
            }
        }
        self.wait_equal_roots()
    }

    /// Waits until every running node returns `value` for the key, or 404 if `value` is `None`.
    #[track_caller]
    pub fn wait_everywhere(&self, key: &str, value: Option<&str>) {
        for node in self.running_nodes() {
            wait_until(format!("{key} is {value:?} at {}", node.name), WAIT_TIMEOUT, || {
                let response = node.api().fetch(&format!("/v1/kv/{key}"))?;
                match (response.status, value) {
                    (404, None) => Ok(()),
                    (200, Some(value)) if response.text() == value => Ok(()),
                    _ => Err(format!("{} {}", response.status, response.text())),
                }
            });
        }
    }

    /// Asserts, without waiting, that every running node returns `value` for the key.
    #[track_caller]
    pub fn assert_everywhere(&self, key: &str, value: Option<&str>) {
        for node in self.running_nodes() {
            assert_eq!(node.api().get_text(key).as_deref(), value, "{key} at {}", node.name);
        }
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_started())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The nodes must be killed before their directory is removed.
        let nodes = std::mem::take(&mut self.nodes);
        if std::thread::panicking() {
            nodes.iter().for_each(Node::print_log);
            if let Some(temp_dir) = self.temp_dir.take() {
                eprintln!("--- logs and data are kept in {}", temp_dir.keep().display());
            }
        }
        drop(nodes);
    }
}
