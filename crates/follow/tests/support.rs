//! Connects a member and its followers with in-memory pipes, in virtual time.
//!
//! A node is polled only when a real driver would poll it, so a missing deadline stalls the test.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use follow::frames::{ChildFrame, Control, FollowerId, Heartbeat, Hello, SessionStart, UpstreamFrame};
use follow::{Action, Connection, Event, FollowerConfig, FollowerStatus, Refusal, codec};
use merkle::TreeSummary;
use model::Key;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{GcBounds, Store};
pub use test_support::followers::*;
use test_support::fuzz::follower_link::read_upstream_frames;

pub const MEMBER: usize = 0;
/// The nodes are in a busy loop if they need more steps at one instant.
const STEPS_MAX: usize = 20_000;

pub fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub fn keys(numbers: Range<u32>) -> impl Iterator<Item = Key> {
    numbers.map(|n| key(format!("k{n}")))
}

/// Returns keys of 1,000 bytes, which reach the limits in bytes with few entries.
pub fn long_keys(numbers: Range<u32>) -> impl Iterator<Item = Key> {
    numbers.map(|n| key(format!("{n:01000}")))
}

pub fn value_of(store: &Store, name: &str) -> Option<Bytes> {
    Some(store.get(&key(name)).unwrap()?.winner()?.value().clone())
}

pub fn delete(store: &Store, name: &str, ms: u64) {
    store.update(&key(name), |entry| Ok::<_, ()>(Some(with_write(entry, ms, None)))).unwrap();
}

/// Returns the `Hello` of an empty leaf.
pub fn hello() -> Hello {
    Hello {
        id: FollowerId(0),
        heartbeat_interval_ms: 2_000,
        zone: None,
        is_relay: false,
        replica: None,
        is_filled: false,
        excluded: Vec::new(),
        current_position: None,
        heartbeat: Heartbeat::default(),
    }
}

/// What the member has sent on one connection.
#[derive(Default)]
pub struct Transcript {
    pub controls: Vec<Control>,
    pub bytes: u64,
    /// The number of chunks with entries or patches.
    pub batch_count: usize,
    pub is_closed: bool,
}

impl Transcript {
    pub fn refusal(&self) -> Option<Refusal> {
        match self.controls.last() {
            Some(Control::Refuse(refusal)) if self.is_closed => Some(*refusal),
            _ => None,
        }
    }

    pub fn sessions(&self) -> Vec<SessionStart> {
        let session_of = |control: &Control| match control {
            Control::RoundStart(start) => start.session,
            _ => None,
        };
        self.controls.iter().filter_map(session_of).collect()
    }
}

/// A node's number and its name for a connection.
type Endpoint = (usize, Connection);

/// A member, its followers, and *scripted* children, whose frames the test writes.
pub struct Fleet {
    pub now: Duration,
    pub member: TestMember,
    pub followers: BTreeMap<usize, TestFollower>,
    /// The keys are the numbers of the member's connections, which count from 1.
    pub transcripts: BTreeMap<u64, Transcript>,
    /// If set, the pipes deliver pieces of random lengths up to this one.
    pub piece_bytes_max: Option<usize>,
    /// If set, this collects the time, the receiver and the bytes of every delivery.
    pub deliveries: Option<Vec<(Duration, usize, Bytes)>>,
    /// If set, the member's bytes wait here, until `run_on_thin_link` delivers them.
    thin_link: Option<VecDeque<(Endpoint, Bytes)>>,
    /// The nodes that refuse connections.
    pub unreachable: BTreeSet<usize>,
    /// The features of new connections.
    pub features: follow::LinkFeatures,
    pub rng: StdRng,
    pipes: BTreeMap<Endpoint, Endpoint>,
    events: VecDeque<(usize, Event)>,
    needs_poll: BTreeSet<usize>,
    has_log_changed: Arc<AtomicBool>,
    last_child: u64,
}

impl Fleet {
    pub fn new(slots: usize) -> Self {
        Self::with_member(TestMember::new(slots))
    }

    pub fn with_member(member: TestMember) -> Self {
        let has_log_changed = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_log_changed);
        member.store.replication_log().on_change(Box::new(move || flag.store(true, Ordering::Relaxed)));
        Self {
            now: Duration::ZERO,
            member,
            followers: BTreeMap::new(),
            transcripts: BTreeMap::new(),
            piece_bytes_max: None,
            deliveries: None,
            thin_link: None,
            unreachable: BTreeSet::new(),
            features: follow::LinkFeatures::ALL,
            rng: StdRng::seed_from_u64(1),
            pipes: BTreeMap::new(),
            events: VecDeque::new(),
            needs_poll: BTreeSet::new(),
            has_log_changed,
            last_child: 0,
        }
    }

    pub fn add(&mut self, follower: TestFollower) -> usize {
        let node = self.followers.len() + 1;
        self.followers.insert(node, follower);
        self.needs_poll.insert(node);
        self.settle();
        node
    }

    pub fn start(&mut self, config: FollowerConfig, disk: MemoryDisk) -> usize {
        self.add(TestFollower::start(config, disk, self.followers.len() as u64, self.now))
    }

    pub fn start_leaf(&mut self) -> usize {
        self.start(leaf_config(), MemoryDisk::default())
    }

    /// Starts a relay, and waits until it has reported its free slots.
    pub fn start_relay(&mut self, slots: usize, zone: Option<&str>) -> usize {
        let (relay_address, zone) = (Some(address(self.followers.len() + 1)), zone.map(str::to_owned));
        let node =
            self.start(FollowerConfig { relay_address, slots, zone, ..leaf_config() }, MemoryDisk::default());
        self.run_for(secs(1));
        node
    }

    pub fn store(&self, node: usize) -> &Arc<Store> {
        if node == MEMBER { &self.member.store } else { self.followers[&node].disk.store() }
    }

    pub fn status(&self, node: usize) -> FollowerStatus {
        self.followers[&node].follower.status()
    }

    pub fn upstream_url(&self, node: usize) -> Option<String> {
        self.status(node).link.map(|link| link.url)
    }

    pub fn staleness(&self, node: usize) -> Option<Duration> {
        self.followers[&node].follower.served()?.staleness(self.now)
    }

    #[track_caller]
    pub fn assert_replicated(&self, node: usize) {
        let status = self.status(node);
        assert_eq!(self.store(node).root(), self.store(MEMBER).root(), "{status:?}");
        assert!(!status.is_behind && status.link.is_some_and(|link| link.inexact_since.is_none()));
    }

    /// Raises the member's watermark and removes the tombstones below it.
    pub fn advance_watermark(&mut self, ms: u64) {
        self.member.status.gc.watermark = at(ms);
        let bounds = GcBounds { watermark: at(ms), ..GcBounds::default() };
        assert!(self.member.store.advance_gc(bounds, usize::MAX).unwrap().done);
        assert!(self.member.store.purge_tombstones(at(ms), usize::MAX).unwrap().done);
        self.needs_poll.insert(MEMBER);
    }

    /// Opens the connection of a scripted child.
    pub fn accept(&mut self, access_token: Option<&str>) -> u64 {
        self.last_child += 1;
        let (id, access_token) = (self.last_child, access_token.map(str::to_owned));
        self.transcripts.insert(id, Transcript::default());
        self.events.push_back((MEMBER, Event::Accepted { id, access_token, features: self.features }));
        id
    }

    /// Connects a scripted child, which sends `hello` with an ID of its own.
    pub fn connect(&mut self, access_token: Option<&str>, hello: Hello) -> u64 {
        let child = self.accept(access_token);
        self.send(child, &ChildFrame::Hello(Box::new(Hello { id: FollowerId(child), ..hello })));
        child
    }

    pub fn send(&mut self, child: u64, frame: &ChildFrame) {
        self.send_bytes(child, codec::encode_child_frame(frame));
    }

    pub fn send_bytes(&mut self, child: u64, bytes: impl Into<Bytes>) {
        self.events.push_back((
            MEMBER,
            Event::Received { connection: Connection::Child(child), bytes: bytes.into() },
        ));
        self.settle();
    }

    /// Sends a frame of a scripted child's latest session.
    pub fn send_in_session(&mut self, child: u64, frame: follow::frames::SessionFrame) {
        let number = self.transcripts[&child].sessions().last().unwrap().number;
        self.send(child, &ChildFrame::Session { number, frame });
    }

    /// Makes a scripted child ask for all entries.
    pub fn open_session_as_empty(&mut self, child: u64) {
        self.send_in_session(child, follow::frames::SessionFrame::Open(TreeSummary::default()));
    }

    pub fn send_heartbeat(&mut self, child: u64, acked_bytes: u64) {
        self.send(child, &ChildFrame::Heartbeat(Box::new(Heartbeat { acked_bytes, ..Heartbeat::default() })));
    }

    /// Closes the connections of a node's children, and refuses new ones.
    pub fn make_unreachable(&mut self, node: usize) {
        self.unreachable.insert(node);
        let children =
            self.pipes.keys().filter(|end| matches!(end, (owner, Connection::Child(_)) if *owner == node));
        for (_, connection) in Vec::from_iter(children.copied()) {
            self.execute(node, Action::Close { connection });
            self.events.push_back((node, Event::Closed { connection }));
        }
    }

    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.settle();
        while self.now < end {
            self.now = self.deadlines().map(|(_, deadline)| deadline).fold(end, Duration::min);
            self.settle();
        }
    }

    /// Runs for a tenth of a second, in which the member's uplink carries 256 kbit/s. It stays that thin.
    pub fn run_on_thin_link(&mut self) {
        let mut budget = 3_200;
        while budget > 0
            && let Some((to, mut bytes)) = self.thin_link.get_or_insert_default().pop_front()
        {
            let piece = bytes.split_to(bytes.len().min(budget));
            budget -= piece.len();
            if !bytes.is_empty() {
                self.thin_link.get_or_insert_default().push_front((to, bytes));
            }
            self.deliver(to, piece);
        }
        self.run_for(secs(1) / 10);
    }

    fn deadlines(&self) -> impl Iterator<Item = (usize, Duration)> {
        let followers =
            self.followers.iter().map(|(node, follower)| (*node, follower.follower.next_deadline()));
        followers
            .chain([(MEMBER, self.member.upstream.next_deadline())])
            .filter_map(|(node, at)| Some((node, at?)))
    }

    /// Does all work that is due now.
    fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            while let Some((node, event)) = self.events.pop_front() {
                self.needs_poll.insert(node);
                match self.followers.get_mut(&node) {
                    Some(follower) => follower.handle(event, self.now),
                    None => self.member.handle(event, self.now),
                }
            }
            let mut due = std::mem::take(&mut self.needs_poll);
            due.extend(self.deadlines().filter(|(_, deadline)| *deadline <= self.now).map(|(node, _)| node));
            due.extend(self.has_log_changed.swap(false, Ordering::Relaxed).then_some(MEMBER));
            if due.is_empty() {
                return;
            }
            for node in due {
                let actions = match self.followers.get_mut(&node) {
                    Some(follower) => follower.poll(self.now),
                    None => self.member.poll(self.now),
                };
                actions.into_iter().for_each(|action| self.execute(node, action));
            }
        }
        panic!("the nodes are in a busy loop at {:?}", self.now);
    }

    fn execute(&mut self, node: usize, action: Action) {
        match action {
            Action::Dial { id, address: dialed } => {
                let peer = (0..=self.followers.len()).find(|peer| address(*peer) == dialed).unwrap();
                if self.unreachable.contains(&peer) {
                    let error = follow::DialError::Unreachable("connection refused".into());
                    return self.events.push_back((node, Event::DialFailed { id, error }));
                }
                self.last_child += 1;
                let ends = [(node, Connection::Upstream(id)), (peer, Connection::Child(self.last_child))];
                self.pipes.extend([(ends[0], ends[1]), (ends[1], ends[0])]);
                let accepted =
                    Event::Accepted { id: self.last_child, access_token: None, features: self.features };
                self.events.push_back((peer, accepted));
                self.events.push_back((node, Event::Connected { id }));
            }
            Action::Send { connection, chunks } => {
                if let Some(transcript) = self.transcript_mut((node, connection)) {
                    chunks.iter().for_each(|chunk| record_frame(transcript, chunk));
                }
                if let Some(&to) = self.pipes.get(&(node, connection)) {
                    match self.thin_link.as_mut().filter(|_| node == MEMBER) {
                        Some(queue) => queue.push_back((to, chunks.concat().into())),
                        None => self.deliver(to, chunks.concat().into()),
                    }
                }
            }
            Action::Close { connection } => {
                if let Some(transcript) = self.transcript_mut((node, connection)) {
                    transcript.is_closed = true;
                }
                if let Some((peer, connection)) = self.pipes.remove(&(node, connection)) {
                    self.pipes.remove(&(peer, connection));
                    self.events.push_back((peer, Event::Closed { connection }));
                }
            }
        }
    }

    fn transcript_mut(&mut self, endpoint: Endpoint) -> Option<&mut Transcript> {
        let (MEMBER, Connection::Child(id)) = endpoint else { return None };
        Some(self.transcripts.entry(id).or_default())
    }

    fn deliver(&mut self, (node, connection): Endpoint, mut bytes: Bytes) {
        if let Some(deliveries) = &mut self.deliveries {
            deliveries.push((self.now, node, bytes.clone()));
        }
        while !bytes.is_empty() {
            let length = self.piece_bytes_max.map_or(usize::MAX, |max| self.rng.random_range(1..=max));
            let bytes = bytes.split_to(length.min(bytes.len()));
            self.events.push_back((node, Event::Received { connection, bytes }));
        }
    }
}

fn record_frame(transcript: &mut Transcript, frame: &[u8]) {
    transcript.bytes += frame.len() as u64;
    // The tag shows whether the frame is a message. Decoding the entries too would only cost time.
    if frame[4] == 0 {
        let Some(UpstreamFrame::Control(control)) = read_upstream_frames(frame).pop() else {
            panic!("{frame:?}")
        };
        transcript.controls.push(control);
    } else {
        transcript.batch_count += 1;
    }
}
