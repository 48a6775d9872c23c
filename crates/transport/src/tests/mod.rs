//! Tests of the transport over real loopback sockets, and their shared helpers.
//!
//! A *frame* is a length-prefixed protocol message. An *incarnation* is one run of a node. A *hello* is the
//! handshake request with which a dialing node identifies itself.

mod bad_input;
mod capabilities;
mod compression;
mod datagrams;
mod delay;
mod duplicate_node;
mod exchange;
mod flow_control;
mod frozen;
mod incarnations;
mod isolation;
mod join;
mod rpc;
mod shutdown;
mod tls;

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use gossip::capabilities::Capabilities;
use model::{ClusterId, NodeId, WriterId};
use storage::Seq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::handshake::{ConnectionPurpose, HandshakeResponse, Hello};
use super::*;

/// How long to wait for an expected event. It is generous, to allow for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before concluding that an event does not occur.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// The idle timeout in tests of keepalives. A busy machine can stall the test's thread, and neither node
/// sends keepalives during that time. The timeout must outlast such a stall.
const KEEPALIVE_TEST_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

struct TestNode {
    transport: Transport,
    inbox: Inbox,
}

fn cluster_id() -> ClusterId {
    ClusterId([7; 16])
}

fn identity(node: u64, incarnation: u64) -> Identity {
    Identity {
        cluster: cluster_id(),
        node: NodeId(node),
        incarnation: WriterId(incarnation),
        name: format!("node-{node}"),
        contact: ContactRecord { gossip: "127.0.0.1:1".into(), http: "127.0.0.1:2".into(), stamp: 3 },
    }
}

fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

async fn start_without_identity(address: SocketAddr, limits: Limits, gate: DurabilityGate) -> TestNode {
    let (transport, inbox) = Transport::start(address, limits, gate, None).await.unwrap();
    TestNode { transport, inbox }
}

/// Starts a node with the given ID and the incarnation `id * 100`.
async fn start_node_with(id: u64, limits: Limits) -> TestNode {
    // The port is reserved, because tests dial it or bind it again after the node has stopped.
    let address = test_support::ports::unused_address();
    let node = start_without_identity(address, limits, DurabilityGate::always_open()).await;
    node.transport.set_identity(identity(id, id * 100)).unwrap();
    node
}

async fn start_node(id: u64) -> TestNode {
    start_node_with(id, Limits::default()).await
}

/// Sleeps until a connection without keepalives would have been closed.
async fn sleep_past_idle_timeout() {
    tokio::time::sleep(KEEPALIVE_TEST_IDLE_TIMEOUT + Duration::from_millis(500)).await;
}

fn frame(bytes: impl Into<Bytes>) -> OutFrame {
    frame_requiring_seq(bytes, 0)
}

/// Returns a frame that may be sent only after all store writes up to `seq` are durable.
fn frame_requiring_seq(bytes: impl Into<Bytes>, seq: u64) -> OutFrame {
    OutFrame {
        bytes: bytes.into(),
        required_seq: Seq(seq),
        best_effort: false,
        precedence: gossip::wire::Precedence::Ordinary,
    }
}

impl TestNode {
    fn address(&self) -> String {
        self.transport.local_address().to_string()
    }

    fn add_peer(&self, id: u64, other: &TestNode) {
        self.transport.set_peer_address(NodeId(id), &other.address());
    }

    fn send(&self, to: u64, bytes: impl Into<Bytes>) {
        self.transport.try_send(NodeId(to), frame(bytes)).unwrap();
    }

    async fn next_event(&mut self) -> TransportEvent {
        timeout(TEST_TIMEOUT, self.inbox.recv()).await.expect("timed out waiting for an event").unwrap()
    }

    /// Returns the sender, incarnation and bytes of the next frame, skipping other events.
    async fn next_frame(&mut self) -> (u64, u64, Bytes) {
        loop {
            if let TransportEvent::Frame { peer, incarnation, bytes } = self.next_event().await {
                return (peer.0, incarnation.0, bytes);
            }
        }
    }

    /// Returns the fields of the next `Disconnected` event, skipping other events.
    async fn next_disconnect(&mut self) -> (u64, Option<u64>, Direction, DisconnectReason) {
        loop {
            if let TransportEvent::Disconnected { peer, incarnation, direction, reason } =
                self.next_event().await
            {
                return (peer.0, incarnation.map(|incarnation| incarnation.0), direction, reason);
            }
        }
    }

    /// Returns the peer and incarnation of the next `Dialed` event, skipping other events.
    async fn next_outbound_connection(&mut self) -> (u64, u64) {
        loop {
            if let TransportEvent::Dialed { peer, incarnation, .. } = self.next_event().await {
                return (peer.0, incarnation.0);
            }
        }
    }

    async fn assert_no_frame(&mut self) {
        let result = timeout(QUIET_PERIOD, self.next_frame()).await;
        assert!(result.is_err(), "{result:?}");
    }

    fn counters(&self) -> CounterSnapshot {
        self.transport.counters().snapshot()
    }

    async fn wait_for_counters(&self, predicate: impl Fn(CounterSnapshot) -> bool) {
        let polling = async {
            while !predicate(self.counters()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TEST_TIMEOUT, polling).await.unwrap_or_else(|_| panic!("{:?}", self.counters()));
    }
}

/// A raw TCP connection on which a test plays the peer, so that it can send arbitrary bytes.
struct RawPeer(TcpStream);

impl RawPeer {
    async fn connect(to: &TestNode) -> RawPeer {
        RawPeer(TcpStream::connect(to.transport.local_address()).await.unwrap())
    }

    /// Connects and completes the handshake as node `id`.
    async fn connect_as(to: &TestNode, id: u64, incarnation: u64) -> RawPeer {
        let mut raw = RawPeer::connect(to).await;
        raw.send_hello(hello(id, incarnation)).await;
        match raw.read_response().await {
            Some(HandshakeResponse::Welcome { .. }) => raw,
            other => panic!("{other:?}"),
        }
    }

    async fn send_hello(&mut self, hello: Hello) {
        let (version_min, version_max) = (1, 1);
        self.send_frame(&hello.encode(ConnectionPurpose::Frames, version_min, version_max).unwrap()).await;
    }

    async fn send_frame(&mut self, bytes: &[u8]) {
        let mut framed = BytesMut::new();
        framed.put_u32(bytes.len() as u32);
        framed.put_slice(bytes);
        self.send_bytes(&framed).await;
    }

    async fn send_bytes(&mut self, bytes: &[u8]) {
        // Ignore errors, because some tests expect the node to have closed the connection already.
        let _ = self.0.write_all(bytes).await;
    }

    async fn read_response(&mut self) -> Option<HandshakeResponse> {
        let length = timeout(TEST_TIMEOUT, self.0.read_u32()).await.unwrap().ok()?;
        let mut bytes = vec![0; length as usize];
        self.0.read_exact(&mut bytes).await.ok()?;
        Some(HandshakeResponse::decode(bytes.into()).unwrap())
    }

    async fn read_refusal(&mut self) -> RefusalCode {
        match self.read_response().await {
            Some(HandshakeResponse::Refused(refusal)) => refusal.code,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the node closes the connection within `TEST_TIMEOUT`.
    async fn assert_closed(&mut self) {
        let mut rest = Vec::new();
        let result = timeout(TEST_TIMEOUT, self.0.read_to_end(&mut rest)).await;
        assert!(result.is_ok(), "the connection is still open");
    }
}

fn hello(id: u64, incarnation: u64) -> Hello {
    let sender = identity(id, incarnation);
    Hello {
        cluster: sender.cluster,
        from: sender.node,
        to: None,
        incarnation: sender.incarnation,
        name: sender.name,
        contact: sender.contact,
        capabilities: Some(Capabilities::ALL),
    }
}

/// Asserts that the two nodes can exchange frames in both directions.
async fn assert_ping_pong(a: &mut TestNode, a_id: u64, b: &mut TestNode, b_id: u64) {
    a.add_peer(b_id, b);
    b.add_peer(a_id, a);
    a.send(b_id, "ping");
    assert_eq!(b.next_frame().await.2, "ping");
    b.send(a_id, "pong");
    assert_eq!(a.next_frame().await.2, "pong");
}
