//! Tests of capability negotiation. A capability is an optional protocol feature, and a frame that requires
//! one must not reach a peer that lacks it.
//!
//! The tests use `MEMBER_GC` (garbage collection of removed members), which transport version 2 implies.
//! `next_frame` returns (sender, incarnation ID, payload).

use tokio::net::TcpListener;

use super::*;
use crate::handshake::Welcome;

/// Queues the frame "new", which requires a capability, and then the frame "old", which requires none.
fn send_frames_with_and_without_capability(node: &TestNode, to: u64) {
    let new_frame = OutFrame { required_capabilities: Capabilities::MEMBER_GC, ..frame("new") };
    node.transport.try_send(NodeId(to), new_frame).unwrap();
    node.send(to, "old");
}

/// Sends a hello (the first handshake message) without capabilities, followed by the raw bytes `appended`.
/// The node parses `appended` as the capabilities, because they are the last field of a hello. Returns the
/// capabilities in the node's `Accepted` event.
async fn negotiate(transport_version: u16, appended: &[u8]) -> Capabilities {
    let mut node = start_node(2).await;
    let mut raw = RawPeer::connect(&node).await;
    let old_hello = hello(1, 100).encode(ConnectionPurpose::Frames, 1, transport_version).unwrap();
    raw.send_frame(&[&old_hello[..], appended].concat()).await;
    let Some(HandshakeResponse::Welcome { welcome, .. }) = raw.read_response().await else { panic!() };
    assert_eq!(welcome.capabilities, Some(Capabilities::ALL));
    let TransportEvent::Accepted { capabilities, .. } = node.next_event().await else { panic!() };
    capabilities
}

#[tokio::test]
async fn transport_version_implies_capabilities_only_if_hello_lists_none() {
    assert_eq!(negotiate(1, &[]).await, Capabilities::NONE);
    assert_eq!(negotiate(2, &[]).await, Capabilities::MEMBER_GC);
    // The appended zero is an explicit empty set of capabilities.
    assert_eq!(negotiate(2, &[0]).await, Capabilities::NONE);
}

#[tokio::test]
async fn ignores_unknown_capability_bits_and_appended_fields() {
    // In bincode's variable-length encoding, the byte 253 announces a little-endian `u64`.
    let encode = |bits: u64| [&[253][..], &bits.to_le_bytes()[..], &b"a later field"[..]].concat();
    assert_eq!(negotiate(2, &encode(1 << 63)).await, Capabilities::NONE);
    assert_eq!(negotiate(2, &encode(u64::MAX)).await, Capabilities::ALL);
}

#[tokio::test]
async fn drops_queued_frame_if_peer_turns_out_to_lack_capability() {
    let node = start_node(1).await;
    let listener = TcpListener::bind(any_port()).await.unwrap();
    node.transport.set_peer_address(NodeId(2), &listener.local_addr().unwrap().to_string());
    send_frames_with_and_without_capability(&node, 2);
    let mut old_node = RawPeer(listener.accept().await.unwrap().0);
    let mut hello_bytes = vec![0; old_node.0.read_u32().await.unwrap() as usize];
    old_node.0.read_exact(&mut hello_bytes).await.unwrap();
    let welcome = Welcome { from: NodeId(2), incarnation: WriterId(200), capabilities: None };
    old_node
        .send_frame(&HandshakeResponse::Welcome { transport_version: 1, welcome }.encode(1, 1).unwrap())
        .await;
    let mut received = [0; 7];
    timeout(TEST_TIMEOUT, old_node.0.read_exact(&mut received)).await.unwrap().unwrap();
    assert_eq!(&received, b"\0\0\0\x03old");
    assert_eq!(node.counters().frames_dropped, 1);
}

#[tokio::test]
async fn skips_frame_if_restarted_peer_lacks_capability() {
    let (mut sender, mut receiver) = (start_node(1).await, start_node(2).await);
    sender.add_peer(2, &receiver);
    send_frames_with_and_without_capability(&sender, 2);
    assert_eq!(receiver.next_frame().await.2, "new");
    assert_eq!(receiver.next_frame().await.2, "old");
    receiver.transport.shutdown(TEST_TIMEOUT).await;
    sender.next_disconnect().await;

    let limits = Limits { capabilities: Capabilities::NONE, ..Limits::default() };
    let mut downgraded = start_without_identity(any_port(), limits, DurabilityGate::always_open()).await;
    downgraded.transport.set_identity(identity(2, 201)).unwrap();
    sender.add_peer(2, &downgraded);
    send_frames_with_and_without_capability(&sender, 2);
    assert_eq!(downgraded.next_frame().await.2, "old");
    downgraded.assert_no_frame().await;
}
