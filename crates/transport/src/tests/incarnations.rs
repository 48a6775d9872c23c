//! Tests of idle timeouts, and of reconnecting after a restart, an address change or a new incarnation.
//!
//! An *incarnation* identifies one run of a node. A test node starts with the incarnation `id * 100`.
//! `next_outbound_connection` returns (peer, incarnation), `next_frame` returns (sender, incarnation,
//! payload), and `next_disconnect` returns (peer, incarnation, direction, reason). A `RawPeer` is a TCP
//! connection on which the test plays the peer.

use super::*;

/// Returns limits with a keepalive interval and an idle timeout short enough for a test.
fn short_timeouts() -> Limits {
    Limits {
        keepalive_interval: Duration::from_millis(50),
        idle_timeout: Duration::from_millis(300),
        ..Limits::default()
    }
}

#[tokio::test]
async fn reconnects_to_restarted_peer() {
    let mut a = start_node(1).await;
    let b = start_node(2).await;
    a.add_peer(2, &b);
    a.transport.set_keep_connected(NodeId(2), true);
    assert_eq!(a.next_outbound_connection().await, (2, 200));
    let address = b.transport.local_address();
    b.transport.shutdown(TEST_TIMEOUT).await;
    drop(b);
    assert_eq!(
        a.next_disconnect().await,
        (2, Some(200), Direction::Outbound, DisconnectReason::ClosedByPeer)
    );
    a.wait_for_counters(|counters| counters.dial_failures >= 2).await;
    let mut b = start_without_identity(address, Limits::default(), DurabilityGate::always_open()).await;
    b.transport.set_identity(identity(2, 201)).unwrap();
    assert_eq!(a.next_outbound_connection().await, (2, 201));
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test]
async fn reconnects_immediately_at_new_address() {
    let mut a = start_node(1).await;
    let b = start_node(2).await;
    a.add_peer(2, &b);
    a.transport.set_keep_connected(NodeId(2), true);
    assert_eq!(a.next_outbound_connection().await, (2, 200));
    b.transport.shutdown(TEST_TIMEOUT).await;
    a.next_disconnect().await;
    a.wait_for_counters(|counters| counters.dial_failures >= 2).await;
    let mut b = start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    b.transport.set_identity(identity(2, 201)).unwrap();
    a.add_peer(2, &b);
    assert_eq!(a.next_outbound_connection().await, (2, 201));
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test]
async fn new_incarnation_closes_old_connections() {
    let mut a = start_node(1).await;
    let old_incarnation = start_node(2).await;
    a.add_peer(2, &old_incarnation);
    a.transport.set_keep_connected(NodeId(2), true);
    assert_eq!(a.next_outbound_connection().await, (2, 200));
    let mut first = RawPeer::connect_as(&a, 2, 200).await;
    first.send_frame(b"old").await;
    assert_eq!(a.next_frame().await, (2, 200, Bytes::from_static(b"old")));
    let mut second = RawPeer::connect_as(&a, 2, 201).await;
    second.send_frame(b"new").await;
    let mut disconnects = [a.next_disconnect().await, a.next_disconnect().await];
    disconnects.sort_by_key(|(_, _, direction, _)| *direction == Direction::Outbound);
    assert_eq!(disconnects[0], (2, Some(200), Direction::Inbound, DisconnectReason::PeerIncarnationChanged));
    assert_eq!(disconnects[1], (2, Some(200), Direction::Outbound, DisconnectReason::PeerIncarnationChanged));
    assert_eq!(a.next_frame().await, (2, 201, Bytes::from_static(b"new")));
    first.assert_closed().await;
}

#[tokio::test]
async fn second_connection_of_same_incarnation_replaces_first() {
    let mut a = start_node(1).await;
    let mut first = RawPeer::connect_as(&a, 2, 200).await;
    first.send_frame(b"1").await;
    a.next_frame().await;
    let mut second = RawPeer::connect_as(&a, 2, 200).await;
    second.send_frame(b"2").await;
    assert_eq!(
        a.next_event().await.into_disconnect(),
        (2, Some(200), Direction::Inbound, DisconnectReason::Replaced)
    );
    assert!(matches!(a.next_event().await, TransportEvent::Accepted { .. }));
    assert_eq!(a.next_frame().await.2, "2");
    first.assert_closed().await;
}

#[tokio::test]
async fn reconnects_after_local_incarnation_change() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    let mut renamed = identity(1, 100);
    renamed.name = "another name".into();
    a.transport.set_identity(renamed).unwrap();
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    assert_eq!(a.counters().dialed, 1, "a rename must not cause a reconnect");
    a.transport.set_identity(identity(1, 101)).unwrap();
    assert_eq!(a.next_disconnect().await.3, DisconnectReason::LocalIncarnationChanged);
    assert_eq!(a.next_disconnect().await.3, DisconnectReason::LocalIncarnationChanged);
    a.send(2, "reborn");
    assert_eq!(b.next_frame().await, (1, 101, Bytes::from_static(b"reborn")));
}

#[tokio::test]
async fn queued_frames_are_sent_once_identity_is_set() {
    let mut b = start_node(2).await;
    let a = start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    a.add_peer(2, &b);
    a.send(2, "queued");
    b.assert_no_frame().await;
    let mut nameless = identity(1, 100);
    nameless.name = String::new();
    assert!(a.transport.set_identity(nameless).is_err());
    a.transport.set_identity(identity(1, 100)).unwrap();
    assert_eq!(b.next_frame().await.2, "queued");
}

/// Node b has no identity yet, so it refuses node a's first dial, and node a backs off for one hour. When
/// node b later connects to node a, node a must redial immediately.
#[tokio::test]
async fn inbound_connection_skips_dial_backoff() {
    let hour = Duration::from_secs(3_600);
    let a = start_node_with(1, Limits { backoff_min: hour, backoff_max: hour, ..Limits::default() }).await;
    let mut b = start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    a.add_peer(2, &b);
    a.send(2, "queued");
    a.wait_for_counters(|counters| counters.dial_failures > 0).await;
    let mut b_identity = identity(2, 200);
    b_identity.contact.gossip = b.address();
    b.transport.set_identity(b_identity).unwrap();
    b.add_peer(1, &a);
    b.send(1, "ready");
    assert_eq!(b.next_frame().await, (1, 100, Bytes::from_static(b"queued")));
}

#[tokio::test]
async fn close_ends_both_connections_and_removed_peer_is_not_redialed() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.close(NodeId(2));
    let disconnects = [a.next_disconnect().await, a.next_disconnect().await]
        .map(|(_, _, direction, reason)| (direction, reason));
    assert!(
        disconnects.contains(&(Direction::Inbound, DisconnectReason::ClosedLocally))
            && disconnects.contains(&(Direction::Outbound, DisconnectReason::ClosedLocally))
    );
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.set_keep_connected(NodeId(2), true);
    a.transport.remove_peer(NodeId(2));
    a.next_disconnect().await;
    assert_eq!(a.transport.try_send(NodeId(2), frame("x")), Err(SendError::NoAddress));
    let dials_before = a.counters().dialed;
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!(a.counters().dialed, dials_before);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frame_sent_after_close_uses_next_connection() {
    let short_backoff = Limits {
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(5),
        ..Limits::default()
    };
    let (mut a, mut b) = (start_node_with(1, short_backoff).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    for round in 0..100_u32 {
        a.transport.close(NodeId(2));
        a.send(2, round.to_be_bytes().to_vec());
        assert_eq!(b.next_frame().await.2.as_ref(), round.to_be_bytes());
    }
}

#[tokio::test]
async fn idle_inbound_connection_times_out() {
    let mut a = start_node_with(1, short_timeouts()).await;
    let mut silent = RawPeer::connect_as(&a, 2, 200).await;
    assert_eq!(a.next_disconnect().await, (2, Some(200), Direction::Inbound, DisconnectReason::IdleTimeout));
    silent.assert_closed().await;
    // `bad_silent` counts idle timeouts.
    assert_eq!(a.counters().bad_silent, 1);
}

#[tokio::test]
async fn idle_outbound_connection_times_out() {
    let mut a = start_node_with(1, short_timeouts()).await;
    let listener = tokio::net::TcpListener::bind(any_port()).await.unwrap();
    a.transport.set_peer_address(NodeId(2), &listener.local_addr().unwrap().to_string());
    a.send(2, "x");
    let (stream, _) = listener.accept().await.unwrap();
    let mut raw = RawPeer(stream);
    let welcome = super::super::handshake::Welcome {
        from: NodeId(2),
        incarnation: WriterId(200),
        capabilities: Some(Capabilities::ALL),
    };
    // The arguments of `encode` are the lowest and the highest supported transport version.
    raw.send_frame(&HandshakeResponse::Welcome { transport_version: 1, welcome }.encode(1, 1).unwrap()).await;
    assert_eq!(a.next_outbound_connection().await, (2, 200));
    assert_eq!(a.next_disconnect().await, (2, Some(200), Direction::Outbound, DisconnectReason::IdleTimeout));
}

impl TransportEvent {
    fn into_disconnect(self) -> (u64, Option<u64>, Direction, DisconnectReason) {
        match self {
            TransportEvent::Disconnected { peer, incarnation, direction, reason } => {
                (peer.0, incarnation.map(|incarnation| incarnation.0), direction, reason)
            }
            other => panic!("{other:?}"),
        }
    }
}
