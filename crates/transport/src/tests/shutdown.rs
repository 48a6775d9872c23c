//! Tests of binding the port and of shutdown.

use super::*;

#[tokio::test]
async fn bind_error_includes_address_and_protocol() {
    let a = start_node(1).await;
    let address = a.transport.local_address();
    let result = Transport::start(address, Limits::default(), DurabilityGate::always_open(), None).await;
    let error = result.unwrap_err();
    assert!(matches!(error, BindError::InUse { protocol: "TCP", .. }), "{error:?}");
    assert!(error.to_string().contains(&format!("{address} (TCP) is in use")), "{error}");
    let address = test_support::ports::unused_address();
    let _udp = tokio::net::UdpSocket::bind(address).await.unwrap();
    let result = Transport::start(address, Limits::default(), DurabilityGate::always_open(), None).await;
    let error = result.unwrap_err();
    assert!(matches!(error, BindError::InUse { protocol: "UDP", .. }), "{error:?}");
    let non_local_address = "192.0.2.1:7711".parse().unwrap();
    let error = Transport::start(non_local_address, Limits::default(), DurabilityGate::always_open(), None)
        .await
        .unwrap_err();
    assert!(matches!(error, BindError::Io { .. }), "{error:?}");
    assert!(error.to_string().contains("192.0.2.1:7711 (TCP)"), "{error}");
}

#[tokio::test]
async fn shutdown_flushes_queued_frames() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    a.add_peer(2, &b);
    for n in 0..500_u32 {
        a.send(2, n.to_be_bytes().repeat(2_000));
    }
    a.transport.send_datagram(NodeId(2), &b.address(), "goodbye".into());
    let stopping = a.transport.shutdown(TEST_TIMEOUT);
    let receiving = async {
        for n in 0..500_u32 {
            assert_eq!(b.next_frame().await.2, n.to_be_bytes().repeat(2_000));
        }
    };
    tokio::join!(stopping, receiving);
    assert_eq!(a.counters().frames_out, 500);
    assert_eq!(a.transport.try_send(NodeId(2), frame("x")), Err(SendError::ShuttingDown));
}

#[tokio::test]
async fn shutdown_respects_timeout() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    let stopped = start_node(3).await;
    stopped.transport.shutdown(TEST_TIMEOUT).await;
    a.add_peer(3, &stopped);
    a.send(3, "never arrives");
    let start = std::time::Instant::now();
    a.transport.shutdown(Duration::from_millis(300)).await;
    assert!(start.elapsed() < TEST_TIMEOUT);
    // A second shutdown is harmless.
    a.transport.shutdown(Duration::from_millis(300)).await;
}

#[tokio::test]
async fn idle_node_shuts_down_promptly_and_frees_port() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.set_keep_connected(NodeId(2), true);
    // Node 3 is unreachable. The attempt to dial it must not delay the shutdown.
    a.transport.set_peer_address(NodeId(3), "192.0.2.1:7711");
    a.transport.set_keep_connected(NodeId(3), true);
    let address = a.transport.local_address();
    let start = std::time::Instant::now();
    a.transport.shutdown(TEST_TIMEOUT).await;
    assert!(start.elapsed() < TEST_TIMEOUT, "{:?}", start.elapsed());
    // Binding the same address again succeeds only if the port was freed.
    start_without_identity(address, Limits::default(), DurabilityGate::always_open()).await;
}
