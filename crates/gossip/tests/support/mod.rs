//! A single-threaded test cluster that runs real cores on memory engines in virtual time. Tests can inject
//! network and disk faults.

mod clients;
mod clock;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{JoinRequest, JoinResponse};
use gossip::capabilities::Capabilities;
use gossip::clock::Now;
use gossip::core::{Action, Core, CoreConfig, CoreResponse, Env, Event, Status, TimeSource};
use gossip::membership::{Addition, ContactRecord, Membership};
use gossip::meta::Meta;
use gossip::stability::{StabilityState, remove_siblings};
use gossip::wire::{self, Frame};
use model::{ClusterId, Context, DigestKey, Dot, Entry, Hlc, Key, NodeId, WriterId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::coordinator::{self, NewValue, WriteLimits};
use storage::{MemoryEngine, Seq, Store};

pub use clock::TestClock;

pub const DIGEST_KEY: DigestKey = DigestKey([7; 32]);
const START_MS: u64 = 1_700_000_000_000;
/// More wakes than this without any passage of time indicate a busy loop.
const WAKES_PER_INSTANT_MAX: u32 = 100_000;

pub struct TestNode {
    pub core: Core,
    pub store: Store,
    pub engine: Arc<MemoryEngine>,
    pub clock: TestClock,
    pub incarnation: WriterId,
    pub status: Option<Status>,
    pub meta: Meta,
    pub is_up: bool,
    /// The entries that the node has quarantined.
    pub quarantine: Vec<(Key, Entry)>,
    /// The core's responses to client and operator requests.
    pub responses: Vec<CoreResponse>,
    pub join_responses: Vec<JoinResponse>,
    /// Whether the node has finished leaving the cluster, so that its process could exit.
    pub has_left: bool,
    /// Outgoing frames that wait for a sequence number to become durable.
    pending_frames: VecDeque<(NodeId, Frame, Seq)>,
    durability_waiters: Vec<(u64, Seq)>,
}

#[derive(Clone, Debug)]
enum Packet {
    Frame { from: NodeId, incarnation: WriterId, bytes: Bytes },
    Heartbeat(Bytes),
}

/// Counters for the traffic between members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub frames: u64,
    pub bytes: u64,
    pub session_frames: u64,
    pub session_bytes: u64,
    pub link_frames: u64,
    pub heartbeats: u64,
    pub heartbeat_bytes: u64,
}

pub struct TestCluster {
    pub now: Duration,
    pub nodes: BTreeMap<NodeId, TestNode>,
    pub rng: StdRng,
    pub config: CoreConfig,
    pub heartbeat_loss: f64,
    /// The nodes on one side of a network partition. They can reach each other, but no other node.
    pub partitioned: BTreeSet<NodeId>,
    /// The offset of each member's wall clock from the true time.
    pub clock_skew_ms: BTreeMap<NodeId, i64>,
    /// A member whose quarantine writes never complete, so that a test can kill it before they reach the
    /// file.
    pub drop_quarantine_writes_of: Option<NodeId>,
    /// A member that the test impersonates. Its core's frames are dropped, but its heartbeats are delivered.
    /// Frames addressed to it are collected in `intercepted`.
    pub impersonated: Option<NodeId>,
    pub intercepted: VecDeque<(NodeId, Frame)>,
    /// A member whose outgoing session frames are corrupted, and the probability of corruption per frame.
    pub corrupt_frames_from: Option<(NodeId, f64)>,
    pub traffic: Traffic,
    /// The number of events delivered to all cores.
    pub event_count: u64,
    pub trace: Vec<String>,
    pub trace_enabled: bool,
    in_flight: BTreeMap<(Duration, u64), (NodeId, Packet)>,
    packet_seq: u64,
    last_incarnation: u64,
}

pub fn id(n: u64) -> NodeId {
    NodeId(n)
}

pub fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

impl TestCluster {
    /// Returns the request with which the new node `node` asks to join.
    pub fn join_request(&self, node: u64) -> JoinRequest {
        JoinRequest {
            node: id(node),
            name: format!("n{node}"),
            gossip: format!("n{node}:7711"),
            http: format!("n{node}:7710"),
            wire_versions: self.config.wire_versions,
            can_found: false,
            cluster: None,
        }
    }

    /// Starts members 1 to `member_count` with the same membership and empty stores.
    pub fn new(member_count: u64, seed: u64, config: CoreConfig) -> Self {
        let mut cluster = Self {
            now: Duration::ZERO,
            nodes: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            config,
            heartbeat_loss: 0.0,
            partitioned: BTreeSet::new(),
            clock_skew_ms: BTreeMap::new(),
            drop_quarantine_writes_of: None,
            impersonated: None,
            intercepted: VecDeque::new(),
            corrupt_frames_from: None,
            traffic: Traffic::default(),
            event_count: 0,
            trace: Vec::new(),
            trace_enabled: false,
            in_flight: BTreeMap::new(),
            packet_seq: 0,
            last_incarnation: seed << 16,
        };
        let mut membership = Membership::default();
        for i in 1..=member_count {
            let addition = Addition { added_at: Hlc::new(i, 0), introducer: id(1), name: format!("n{i}") };
            membership.add(id(i), addition).unwrap();
            let contact = ContactRecord {
                stamp: Hlc::new(i, 0),
                gossip: format!("n{i}:7711"),
                http: format!("n{i}:7710"),
            };
            membership.set_contact(id(i), contact).unwrap();
        }
        for i in 1..=member_count {
            let meta = Meta {
                node: id(i),
                name: format!("n{i}"),
                cluster: ClusterId([9; 16]),
                digest_key: DIGEST_KEY,
                membership: membership.clone(),
                promises: Default::default(),
                caught_up: true,
                stability: StabilityState { just_founded: true, ..StabilityState::default() },
                last_identical_ms: BTreeMap::new(),
                converged_ms: 0,
                quarantine_pending: false,
            };
            cluster.start(meta, Arc::new(MemoryEngine::new()));
        }
        cluster
    }

    pub fn now(&self, node_id: NodeId) -> Now {
        let skew_ms = self.clock_skew_ms.get(&node_id).copied().unwrap_or(0);
        let wall_ms = (START_MS + self.now.as_millis() as u64).saturating_add_signed(skew_ms);
        Now { mono: self.now, wall_ms }
    }

    /// Starts a new incarnation of a member from the given metadata and engine.
    pub fn start(&mut self, meta: Meta, engine: Arc<MemoryEngine>) {
        self.last_incarnation += 1;
        let incarnation = WriterId(self.last_incarnation);
        let store = Store::open(engine.clone(), DIGEST_KEY, meta.stability.gc_bounds(), &mut |_| {}).unwrap();
        let node_id = meta.node;
        let now = self.now(node_id);
        let clock = TestClock::new(Hlc::new(now.wall_ms, 0));
        let stamp = clock.tick(now.wall_ms).unwrap();
        let contact = ContactRecord {
            stamp,
            gossip: format!("n{}:7711", node_id.0),
            http: format!("n{}:7710", node_id.0),
        };
        let env = Env { now, store: &store, clock: &clock };
        let (core, actions) =
            Core::start(self.config.clone(), meta.clone(), contact, self.last_incarnation, env);
        let node = TestNode {
            core,
            store,
            engine,
            clock,
            incarnation,
            status: None,
            meta,
            is_up: true,
            quarantine: Vec::new(),
            responses: Vec::new(),
            join_responses: Vec::new(),
            has_left: false,
            pending_frames: VecDeque::new(),
            durability_waiters: Vec::new(),
        };
        self.nodes.insert(node_id, node);
        self.execute_actions(node_id, actions);
    }

    pub fn kill(&mut self, node_id: NodeId) {
        let node = self.nodes.get_mut(&node_id).unwrap();
        node.is_up = false;
        node.engine.crash();
        node.pending_frames.clear();
        node.durability_waiters.clear();
    }

    pub fn restart(&mut self, node_id: NodeId) {
        let stopped = self.nodes.remove(&node_id).unwrap();
        self.start(stopped.meta, stopped.engine);
    }

    /// Reports a new connection to both members, so that each learns the other's incarnation before any
    /// frame.
    pub fn connect(&mut self, a: NodeId, b: NodeId) {
        for (node_id, peer) in [(a, b), (b, a)] {
            let incarnation = self.nodes[&peer].incarnation;
            self.handle_event(
                node_id,
                Event::Connected { peer, incarnation, address: None, capabilities: Capabilities::ALL },
            );
        }
    }

    pub fn stop(&mut self, node_id: NodeId) {
        self.handle_event(node_id, Event::Stop);
        self.nodes.get_mut(&node_id).unwrap().is_up = false;
    }

    pub fn handle_event(&mut self, to: NodeId, event: Event) {
        let now = self.now(to);
        self.event_count += 1;
        let node = self.nodes.get_mut(&to).unwrap();
        if node.is_up {
            let env = Env { now, store: &node.store, clock: &node.clock };
            let actions = node.core.handle(event, env);
            self.execute_actions(to, actions);
        }
    }

    fn execute_actions(&mut self, node_id: NodeId, actions: Vec<Action>) {
        let mut follow_up_events = Vec::new();
        for action in actions {
            let node = self.nodes.get_mut(&node_id).unwrap();
            match action {
                Action::SendHeartbeat { to, bytes, .. } => {
                    self.enqueue_packet(node_id, to, Packet::Heartbeat(bytes))
                }
                Action::Send { to, frame, required_seq } => {
                    node.pending_frames.push_back((to, frame, required_seq))
                }
                Action::Load { op, input } => {
                    follow_up_events.push(gossip::policy::store::load(&node.store, op, &input).0)
                }
                Action::RunRepairStep(step) => {
                    follow_up_events.push(Event::RepairStepFinished(Box::new(step.run(&node.store))))
                }
                Action::Merge { op, entries, .. } => {
                    let outcome = node.store.merge(&entries).unwrap();
                    follow_up_events.push(Event::Stored { op, changed: outcome.changed });
                }
                Action::SaveUnreplicated { .. } if self.drop_quarantine_writes_of == Some(node_id) => {}
                Action::SaveUnreplicated { op, entries, .. } => {
                    node.quarantine.extend(entries);
                    follow_up_events.push(Event::Stored { op, changed: Vec::new() });
                }
                Action::Quarantine { op, entries } => {
                    remove_siblings(&node.store, &entries).unwrap();
                    let changed = vec![true; entries.len()];
                    node.quarantine.extend(entries);
                    follow_up_events.push(Event::Stored { op, changed });
                }
                Action::AdvanceGc { op, gc_bounds, rows_max } => {
                    let done = node.store.advance_gc(gc_bounds, rows_max).unwrap().done;
                    follow_up_events.push(Event::GcAdvanced { op, done });
                }
                Action::Purge { op, watermark, rows_max } => {
                    let done = node.store.purge_tombstones(watermark, rows_max).unwrap().done;
                    follow_up_events.push(Event::Purged { op, done });
                }
                Action::SaveSlots { op, changes } => {
                    follow_up_events.extend(gossip::policy::store::save_slots(&node.store, op, changes));
                }
                Action::Maintain => drop(node.store.maintain().unwrap()),
                Action::AwaitDurable { op, seq } => node.durability_waiters.push((op, seq)),
                Action::Persist(meta) | Action::PersistBestEffort(meta) => node.meta = *meta,
                Action::UpdateStatus(status) => node.status = Some(*status),
                Action::Respond { response, .. } => node.responses.push(response),
                Action::CloseWrites => follow_up_events.push(Event::WritesClosed),
                Action::NotifyLeft => node.has_left = true,
                Action::RespondToJoin { response, .. } => {
                    node.join_responses.push(JoinResponse::decode(&response).unwrap())
                }
                Action::SetAddress { .. } | Action::Disconnect { .. } => {}
            }
        }
        for event in follow_up_events {
            self.handle_event(node_id, event);
        }
        self.flush_and_send(node_id);
    }

    /// Emulates group commit: flushes the store if anything is waiting for durability, then sends the pending
    /// frames and notifies the waiters.
    fn flush_and_send(&mut self, node_id: NodeId) {
        let node = self.nodes.get_mut(&node_id).unwrap();
        let is_awaited = !node.pending_frames.is_empty() || !node.durability_waiters.is_empty();
        if is_awaited && node.store.stop_reason().is_none() {
            node.store.flush().unwrap();
        }
        let (incarnation, pending_frames, durability_waiters) = (
            node.incarnation,
            std::mem::take(&mut node.pending_frames),
            std::mem::take(&mut node.durability_waiters),
        );
        for (to, frame, required_seq) in pending_frames {
            assert!(required_seq <= self.nodes[&node_id].store.durable_seq());
            if self.impersonated == Some(to) {
                self.intercepted.push_back((node_id, frame));
                continue;
            }
            if self.impersonated == Some(node_id) {
                continue;
            }
            let mut bytes = wire::encode(&frame).unwrap();
            if matches!(frame, Frame::Session { .. })
                && self.corrupt_frames_from.is_some_and(|(from, _)| from == node_id)
            {
                bytes = self.corrupt(&bytes);
            }
            self.traffic.frames += 1;
            self.traffic.bytes += bytes.len() as u64;
            self.traffic.link_frames += u64::from(matches!(frame, Frame::Link(_)));
            if matches!(frame, Frame::Session { .. }) {
                self.traffic.session_frames += 1;
                self.traffic.session_bytes += bytes.len() as u64;
            }
            if self.trace_enabled {
                self.trace.push(format!(
                    "{node_id} -> {to}: {} bytes {:.160}",
                    bytes.len(),
                    format!("{frame:?}")
                ));
            }
            self.enqueue_packet(node_id, to, Packet::Frame { from: node_id, incarnation, bytes });
        }
        for (op, _) in durability_waiters {
            self.handle_event(node_id, Event::Durable { op });
        }
    }

    /// Delivers a frame immediately, as if `from` had sent it.
    pub fn inject_frame(&mut self, from: NodeId, to: NodeId, frame: Frame) {
        let bytes = wire::encode(&frame).unwrap();
        let (incarnation, frame) = (self.nodes[&from].incarnation, wire::decode(&bytes).unwrap());
        self.handle_event(to, Event::Frame { from, incarnation, frame });
    }

    fn corrupt(&mut self, bytes: &Bytes) -> Bytes {
        let mut bytes = bytes.to_vec();
        let probability = self.corrupt_frames_from.map_or(0.0, |(_, probability)| probability);
        // Corrupt only the body, and keep the wire version and the session ID intact.
        if bytes.len() > 24 && self.rng.random_bool(probability) {
            let offset = self.rng.random_range(22..bytes.len());
            match self.rng.random_range(0..4) {
                0 => bytes[offset] ^= 1 << self.rng.random_range(0..8),
                1 => bytes[offset] = self.rng.random(),
                2 => bytes.truncate(offset),
                _ => bytes.insert(offset, self.rng.random()),
            }
        }
        bytes.into()
    }

    fn enqueue_packet(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if let Packet::Heartbeat(bytes) = &packet {
            self.traffic.heartbeats += 1;
            self.traffic.heartbeat_bytes += bytes.len() as u64;
        }
        if self.partitioned.contains(&from) != self.partitioned.contains(&to) {
            return;
        }
        // Frames between two members arrive in order, whereas heartbeats can be lost.
        if matches!(packet, Packet::Heartbeat(_)) && self.rng.random_bool(self.heartbeat_loss) {
            return;
        }
        self.packet_seq += 1;
        let deliver_at = self.now + Duration::from_micros(500);
        self.in_flight.insert((deliver_at, self.packet_seq), (to, packet));
    }

    /// Advances virtual time in steps until `condition` holds. Panics after two virtual minutes.
    #[track_caller]
    pub fn step_until(&mut self, step: Duration, mut condition: impl FnMut(&Self) -> bool) {
        let deadline = self.now + Duration::from_secs(120);
        while !condition(self) {
            assert!(self.now < deadline, "the condition never held");
            self.run_for(step);
        }
    }

    /// Advances virtual time by `duration`, delivering packets and firing timers.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut wakes_at_this_instant = 0;
        loop {
            let next_timer = self
                .nodes
                .iter()
                .filter(|(_, node)| node.is_up)
                .filter_map(|(node_id, node)| Some((node.core.next_deadline()?, *node_id)))
                .min();
            let next_packet = self.in_flight.keys().next().copied();
            let next = [next_timer.map(|timer| timer.0), next_packet.map(|queued| queued.0)]
                .into_iter()
                .flatten()
                .min();
            let Some(deadline) = next.filter(|deadline| *deadline <= end) else { break };
            if deadline > self.now {
                (self.now, wakes_at_this_instant) = (deadline, 0);
            }
            if let Some(packet_key) = next_packet.filter(|queued| queued.0 <= deadline) {
                let (to, packet) = self.in_flight.remove(&packet_key).unwrap();
                if self.nodes.get(&to).is_none_or(|node| !node.is_up) {
                    continue;
                }
                match packet {
                    Packet::Heartbeat(bytes) => self.handle_event(to, Event::Heartbeat { bytes }),
                    Packet::Frame { from, incarnation, bytes } => {
                        match wire::decode(&bytes) {
                            Ok(frame) => self.handle_event(to, Event::Frame { from, incarnation, frame }),
                            // Like the real driver, close the connection on both sides.
                            Err(_) => {
                                self.handle_event(to, Event::Disconnected { peer: from, is_outbound: false });
                                self.handle_event(from, Event::Disconnected { peer: to, is_outbound: true });
                            }
                        }
                    }
                }
            } else if let Some((_, node_id)) = next_timer {
                wakes_at_this_instant += 1;
                assert!(wakes_at_this_instant < WAKES_PER_INSTANT_MAX, "a timer of {node_id} stays due");
                self.handle_event(node_id, Event::Wake);
            }
        }
        self.now = end;
    }

    fn watermark(&self, node_id: NodeId) -> Hlc {
        self.nodes[&node_id].status.as_ref().unwrap().gc.watermark
    }

    pub fn next_dot(&self, node_id: NodeId) -> Dot {
        let node = &self.nodes[&node_id];
        Dot { hlc: node.clock.tick(self.now(node_id).wall_ms).unwrap(), writer: node.incarnation }
    }
}

/// Returns a configuration without rumors, so that only anti-entropy sessions replicate data.
pub fn sessions_only() -> CoreConfig {
    CoreConfig { fanout: 0, ..CoreConfig::default() }
}

/// Returns a configuration without periodic sessions, so that only rumors replicate data.
pub fn rumors_only() -> CoreConfig {
    let mut config = CoreConfig::default();
    config.sessions.enabled = false;
    config
}
