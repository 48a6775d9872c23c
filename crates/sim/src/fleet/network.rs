//! The connections between followers and their upstreams: ordered byte streams, as with TCP.
//!
//! Each machine has a fixed delay to the core of the network, and an uplink that all of its streams share. A
//! lost packet delays its stream until it is retransmitted. A partition holds the bytes back until it ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use follow::{Action, Connection, DialError, Event};
use rand::RngExt;
use rand::rngs::StdRng;

use super::scopes::Capture;
use super::{FleetEvent, FollowerId, Node};
use crate::host::HostId;
use crate::world::{RngSource, World};

const PACKET_BYTES: usize = 1_400;
/// A lost packet is retransmitted after this time plus one round trip. The timeout doubles with each loss.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
const RETRANSMISSIONS_MAX: u32 = 6;
/// The one-way trips until the upgrade request arrives: two for TCP, two for TLS, and the request itself.
const TRIPS_PER_DIAL: usize = 5;

/// The behaviour of the connections of a fleet.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// The shortest round trip between two machines.
    pub round_trip_min: Duration,
    /// The longest round trip between two machines.
    pub round_trip_max: Duration,
    /// The packet loss, in thousandths.
    pub loss_permille: u32,
    /// The bandwidth of each machine's uplink.
    pub bytes_per_second: u64,
    /// The pieces in which the receiver reads a stream.
    pub chunking: Chunking,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            round_trip_min: Duration::from_millis(1),
            round_trip_max: Duration::from_millis(4),
            loss_permille: 0,
            bytes_per_second: 12_500_000,
            chunking: Chunking::Frames,
        }
    }
}

/// The pieces in which a receiver reads the frames that were sent together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chunking {
    /// All frames arrive at once.
    Whole,
    /// Each frame arrives separately.
    Frames,
    /// The bytes are split at random offsets.
    Random,
}

/// Identifies one end of a stream. The two ends differ only in the lowest bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndId(u64);

impl EndId {
    fn peer(self) -> Self {
        Self(self.0 ^ 1)
    }
}

enum Segment {
    /// The upgrade request of this follower.
    Request(FollowerId),
    Response(Result<(), DialError>),
    Data(Bytes),
    Close,
}

impl Segment {
    fn len(&self) -> usize {
        if let Self::Data(bytes) = self { bytes.len() } else { 0 }
    }
}

struct End {
    node: Node,
    peer: Node,
    connection: Connection,
    /// The segments on their way to this end.
    in_flight: VecDeque<Segment>,
    in_flight_bytes: usize,
    last_arrival_at: Duration,
    capture: Capture,
}

struct Port {
    /// This machine's share of the one-way delay.
    delay: Duration,
    uplink_free_at: Duration,
}

pub(crate) struct FleetNetwork {
    config: LinkConfig,
    rng: StdRng,
    ports: BTreeMap<Node, Port>,
    ends: BTreeMap<EndId, End>,
    /// The ends that a process knows of.
    open_ends: BTreeMap<(Node, Connection), EndId>,
    stream_count: u64,
    /// The end of the partition between each pair of nodes. The lower node comes first.
    partitions: BTreeMap<(Node, Node), Duration>,
    /// The machines that lost power when they last stopped. They do not refuse connections while they are down.
    powered_off: BTreeSet<Node>,
}

impl FleetNetwork {
    pub(crate) fn new(config: LinkConfig, rng_source: RngSource) -> Self {
        Self {
            config,
            rng: rng_source.derive("fleet network", [0, 0]),
            ports: BTreeMap::new(),
            ends: BTreeMap::new(),
            open_ends: BTreeMap::new(),
            stream_count: 0,
            partitions: BTreeMap::new(),
            powered_off: BTreeSet::new(),
        }
    }

    /// Members are at the core of the network, and followers at a random distance from it.
    fn port(&mut self, node: Node) -> &mut Port {
        let (min, max) = (self.config.round_trip_min / 4, self.config.round_trip_max / 4);
        self.ports.entry(node).or_insert_with(|| Port {
            delay: if matches!(node, Node::Member(_)) { min } else { self.rng.random_range(min..=max) },
            uplink_free_at: Duration::ZERO,
        })
    }

    /// Sends `bytes` through the uplink of `from`, and returns the time at which they reach `to`.
    pub(crate) fn transmit(&mut self, from: Node, to: Node, bytes: usize, now: Duration) -> Duration {
        let transfer_time = Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.config.bytes_per_second);
        let receiver_delay = self.port(to).delay;
        let port = self.port(from);
        port.uplink_free_at = port.uplink_free_at.max(now) + transfer_time;
        let (sent_at, delay) = (port.uplink_free_at, port.delay + receiver_delay);
        let mut is_lost = |_: &u32| self.rng.random_ratio(self.config.loss_permille, 1_000);
        let packets = 0..bytes.div_ceil(PACKET_BYTES).max(1);
        let losses = packets.map(|_| (0..RETRANSMISSIONS_MAX).take_while(&mut is_lost).count()).max();
        sent_at + delay + (RETRANSMIT_TIMEOUT + 2 * delay) * ((1 << losses.unwrap_or(0)) - 1)
    }

    fn split(&mut self, frames: Vec<Bytes>) -> Vec<Bytes> {
        if self.config.chunking == Chunking::Frames {
            return frames;
        }
        let (mut rest, mut pieces) = (Bytes::from(frames.concat()), Vec::new());
        while self.config.chunking == Chunking::Random && rest.len() > 1 && self.rng.random_ratio(1, 3) {
            pieces.push(rest.split_to(self.rng.random_range(1..rest.len())));
        }
        pieces.push(rest);
        pieces
    }

    pub(super) fn partition(&mut self, a: Node, b: Node, until: Duration) {
        let end = self.partitions.entry((a.min(b), a.max(b))).or_default();
        *end = until.max(*end);
    }

    pub(super) fn clear_faults(&mut self) {
        self.partitions.clear();
        self.config.loss_permille = 0;
    }

    /// Returns the node at an end, and the time until which a partition separates it from its peer.
    pub(super) fn receiver_and_partition_end(&self, id: EndId) -> Option<(Node, Duration)> {
        let End { node, peer, .. } = self.ends.get(&id)?;
        Some((*node, self.partitions.get(&(*node.min(peer), *node.max(peer))).copied().unwrap_or_default()))
    }

    fn connections_of(&self, node: Node) -> Vec<Connection> {
        let range = (node, Connection::Child(0))..=(node, Connection::Upstream(u64::MAX));
        self.open_ends.range(range).map(|((_, connection), _)| *connection).collect()
    }

    fn remove_end(&mut self, id: EndId) {
        if let Some(end) = self.ends.remove(&id) {
            self.open_ends.remove(&(end.node, end.connection));
        }
    }
}

impl World {
    /// Executes the actions of a node's state machine.
    pub(super) fn execute_fleet_actions(&mut self, node: Node, actions: Vec<Action>) {
        for action in actions {
            match (action, node) {
                (Action::Dial { id, address }, Node::Follower(follower)) => {
                    self.dial_upstream(follower, id, &address.url);
                }
                (Action::Dial { .. }, Node::Member(_)) => {}
                (Action::Send { connection, chunks }, _) => self.send_frames(node, connection, chunks),
                (Action::Close { connection }, _) => self.close_stream(node, connection, false),
            }
        }
    }

    fn dial_upstream(&mut self, follower: FollowerId, id: u64, url: &str) {
        self.trace.log(self.now, || format!("{follower} dials {url}"));
        // No host has the ID 0, so a malformed URL leads nowhere.
        let (dialer, acceptor) =
            (Node::Follower(follower), Node::from_url(url).unwrap_or(Node::Member(HostId(0))));
        self.check_token_recipient(follower, acceptor, url);
        let net = &mut self.fleet.net;
        net.stream_count += 1;
        let dialer_end = EndId(2 * net.stream_count);
        let end = |node, peer, connection| End {
            node,
            peer,
            connection,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_arrival_at: Duration::ZERO,
            capture: Capture::default(),
        };
        net.ends.insert(dialer_end, end(dialer, acceptor, Connection::Upstream(id)));
        net.ends.insert(dialer_end.peer(), end(acceptor, dialer, Connection::Child(net.stream_count)));
        net.open_ends.insert((dialer, Connection::Upstream(id)), dialer_end);
        // The handshakes are charged to the dialer's uplink, so that they occupy no uplink in advance.
        let now = self.now;
        let handshakes = (1..TRIPS_PER_DIAL).map(|_| net.transmit(dialer, acceptor, 0, now) - now).sum();
        self.send_segment(dialer_end.peer(), Segment::Request(follower), handshakes);
    }

    fn send_frames(&mut self, node: Node, connection: Connection, frames: Vec<Bytes>) {
        let Some(to) = self.fleet.net.open_ends.get(&(node, connection)).map(|end| end.peer()) else {
            return;
        };
        self.capture_frames(to, &frames);
        for piece in self.fleet.net.split(frames) {
            self.send_segment(to, Segment::Data(piece), Duration::ZERO);
        }
        if let Some(End {
            node: Node::Follower(child),
            connection: Connection::Upstream(_),
            in_flight_bytes,
            ..
        }) = self.fleet.net.ends.get(&to)
        {
            self.check_bytes_in_flight(node, *child, *in_flight_bytes);
        }
    }

    /// Checks the frames that are sent to an end, if it is the link of a scoped follower.
    fn capture_frames(&mut self, to: EndId, chunks: &[Bytes]) {
        let Some(&End { node: Node::Follower(child), connection: Connection::Upstream(_), .. }) =
            self.fleet.net.ends.get(&to)
        else {
            return;
        };
        if self.scope_limits(child).is_empty() {
            return;
        }
        let frames =
            self.fleet.net.ends.get_mut(&to).map(|end| end.capture.decode(chunks)).unwrap_or_default();
        frames.into_iter().for_each(|frame| self.check_frame_in_scope(child, frame));
    }

    /// Sends a segment to an end. It is dropped if that end has been closed.
    fn send_segment(&mut self, to: EndId, segment: Segment, extra_delay: Duration) {
        let net = &mut self.fleet.net;
        let Some((sender, receiver)) = net.ends.get(&to).map(|end| (end.peer, end.node)) else { return };
        let bytes = segment.len();
        let arrival_at = net.transmit(sender, receiver, bytes, self.now) + extra_delay;
        let Some(end) = net.ends.get_mut(&to) else { return };
        end.last_arrival_at = arrival_at.max(end.last_arrival_at + Duration::from_micros(1));
        end.in_flight.push_back(segment);
        end.in_flight_bytes += bytes;
        let at = end.last_arrival_at;
        self.schedule_fleet_event(at, FleetEvent::Arrival(to));
    }

    fn close_stream(&mut self, node: Node, connection: Connection, is_silent: bool) {
        let Some(end) = self.fleet.net.open_ends.get(&(node, connection)).copied() else { return };
        self.fleet.net.remove_end(end);
        if !is_silent {
            self.send_segment(end.peer(), Segment::Close, Duration::ZERO);
        }
    }

    /// Closes the streams of a process that ends. After a power loss, its peers are not notified.
    pub(super) fn close_all_streams(&mut self, node: Node, power_loss: bool) {
        match power_loss {
            true => self.fleet.net.powered_off.insert(node),
            false => self.fleet.net.powered_off.remove(&node),
        };
        for connection in self.fleet.net.connections_of(node) {
            self.close_stream(node, connection, power_loss);
        }
    }

    /// Breaks the streams of a running node, and drops the bytes on their way to it.
    pub(super) fn reset_streams(&mut self, node: Node) {
        for connection in self.fleet.net.connections_of(node) {
            self.close_stream(node, connection, false);
            self.deliver_fleet_event(node, Event::Closed { connection });
        }
    }

    pub(super) fn handle_arrival(&mut self, id: EndId) {
        let Some(end) = self.fleet.net.ends.get_mut(&id) else { return };
        let Some(segment) = end.in_flight.pop_front() else { return };
        end.in_flight_bytes -= segment.len();
        let (node, peer, connection) = (end.node, end.peer, end.connection);
        let (Connection::Child(number) | Connection::Upstream(number)) = connection;
        let event = match segment {
            Segment::Request(follower) if self.is_listening(node) => {
                self.fleet.net.open_ends.insert((node, connection), id);
                self.send_segment(id.peer(), Segment::Response(Ok(())), Duration::ZERO);
                // Links with and without compression occur in the same run.
                let features = follow::LinkFeatures { compression: number.is_multiple_of(2) };
                Event::Accepted { id: number, access_token: Some(follower.0.to_string()), features }
            }
            Segment::Request(_) => {
                self.fleet.net.remove_end(id);
                if !self.fleet.net.powered_off.contains(&node) {
                    let error = DialError::Unreachable("connection refused".into());
                    self.send_segment(id.peer(), Segment::Response(Err(error)), Duration::ZERO);
                }
                return;
            }
            Segment::Response(Ok(())) => Event::Connected { id: number },
            Segment::Response(Err(error)) => {
                self.fleet.net.remove_end(id);
                Event::DialFailed { id: number, error }
            }
            Segment::Data(bytes) => {
                self.stats.frames += 1;
                if let (Node::Member(member), _) | (_, Node::Member(member)) = (node, peer) {
                    self.count_member_bytes([member], bytes.len());
                }
                self.trace.hash_message(self.now, HostId(0), "fleet", &bytes);
                self.trace.log(self.now, || format!("{node} receives {} bytes from {peer}", bytes.len()));
                Event::Received { connection, bytes }
            }
            Segment::Close => {
                self.fleet.net.remove_end(id);
                Event::Closed { connection }
            }
        };
        self.deliver_fleet_event(node, event);
    }

    fn is_listening(&self, node: Node) -> bool {
        match node {
            Node::Member(id) => self.hosts.get(&id).is_some_and(|host| host.member().is_some()),
            Node::Follower(id) => self.follower(id).is_some(),
        }
    }

    fn deliver_fleet_event(&mut self, node: Node, event: Event) {
        match node {
            Node::Member(id) => self.run_upstream(id, Some(event)),
            Node::Follower(id) => self.handle_follower_event(id, event),
        }
    }
}
