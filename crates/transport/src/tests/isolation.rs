//! Tests of `Transport::isolate`, which simulates a network partition. Error messages call this a *drill*.

use super::*;

const ISOLATION_DURATION: Duration = Duration::from_millis(300);

#[tokio::test]
async fn blocks_all_traffic_until_isolation_expires() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.isolate(Some(Duration::from_secs(3_600)));
    // A disconnect is a tuple of the peer, its incarnation (run) ID, the direction and the reason.
    let mut disconnects = [a.next_disconnect().await, a.next_disconnect().await];
    disconnects.sort_by_key(|disconnect| disconnect.2 == Direction::Outbound);
    assert_eq!(
        disconnects.map(|disconnect| (disconnect.0, disconnect.2, disconnect.3)),
        [
            (2, Direction::Inbound, DisconnectReason::Isolated),
            (2, Direction::Outbound, DisconnectReason::Isolated)
        ]
    );
    assert!(a.transport.is_isolated());
    assert_eq!(
        (b.next_disconnect().await.3, b.next_disconnect().await.3),
        (DisconnectReason::ClosedByPeer, DisconnectReason::ClosedByPeer)
    );
    a.send(2, "waits");
    b.send(1, "waits too");
    a.transport.send_datagram(NodeId(2), &b.address(), "lost".into());
    b.transport.send_datagram(NodeId(1), &a.address(), "lost".into());
    let error = a.transport.join(&b.address(), "let me in".into()).await.unwrap_err();
    assert!(error.to_string().ends_with("this node is isolated by a drill"), "{error}");
    assert!(b.transport.join(&a.address(), "let me in".into()).await.is_err());
    a.assert_no_frame().await;
    assert_eq!((a.counters().joins, a.counters().datagrams_in, b.counters().datagrams_in), (0, 0, 0));
    b.wait_for_counters(|counters| counters.dial_failures > 0).await;
    // Calling `isolate` again replaces the one-hour deadline. It also discards the node's queued frames.
    let start = tokio::time::Instant::now();
    a.transport.isolate(Some(ISOLATION_DURATION));
    a.send(2, "waits");
    // The queued frames arrive once the isolation expires. The third field of a frame is its payload.
    assert_eq!(b.next_frame().await.2, "waits");
    assert_eq!(a.next_frame().await.2, "waits too");
    assert!(start.elapsed() >= ISOLATION_DURATION, "{:?}", start.elapsed());
    assert!(!a.transport.is_isolated());
    a.transport.send_datagram(NodeId(2), &b.address(), "delivered".into());
    b.wait_for_counters(|counters| counters.datagrams_in == 1).await;
}

#[tokio::test]
async fn isolation_can_end_early_and_timed_out_frames_are_dropped() {
    let limits = Limits { queue_timeout: Duration::from_millis(200), ..Limits::default() };
    let (mut a, mut b) = (start_node_with(1, limits).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.isolate(Some(Duration::from_secs(3_600)));
    for _ in 0..2 {
        a.next_disconnect().await;
        b.next_disconnect().await;
    }
    a.send(2, "too late");
    assert_eq!(a.next_disconnect().await, (2, None, Direction::Outbound, DisconnectReason::Unreachable));
    // `None` ends the isolation.
    a.transport.isolate(None);
    a.send(2, "new");
    assert_eq!(b.next_frame().await.2, "new");
}

#[tokio::test]
async fn isolation_closes_connections_during_their_handshake() {
    let a = start_node(1).await;
    let mut handshaking_peer = RawPeer::connect(&a).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    a.transport.isolate(Some(Duration::from_secs(3_600)));
    handshaking_peer.assert_closed().await;
    let mut late_peer = RawPeer::connect(&a).await;
    late_peer.assert_closed().await;
    assert_eq!(a.counters().accepted, 0);
}

/// The connection task learns of the queued frame and of the isolation in the same poll. The isolation must
/// take priority.
#[tokio::test]
async fn frame_queued_right_after_isolation_is_not_sent() {
    let check_pair = |_| async {
        let (mut a, mut b) = (start_node(1).await, start_node(2).await);
        assert_ping_pong(&mut a, 1, &mut b, 2).await;
        a.transport.isolate(Some(TEST_TIMEOUT));
        a.send(2, "waits");
        b.assert_no_frame().await;
    };
    futures_util::future::join_all((0..20).map(check_pair)).await;
}
