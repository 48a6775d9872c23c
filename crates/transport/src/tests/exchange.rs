//! Tests of frame delivery between well-behaved nodes. Test node `n` has the node ID `n` and the incarnation
//! ID `n * 100`. An incarnation is one run of a node.
//!
//! `next_frame` returns (sender, incarnation, payload), and `next_outbound_connection` returns (peer,
//! incarnation).

use super::*;

#[tokio::test]
async fn three_nodes_use_one_connection_per_direction() {
    let mut nodes = [start_node(1).await, start_node(2).await, start_node(3).await];
    for (index, sender) in nodes.iter().enumerate() {
        for (to, other) in nodes.iter().enumerate().filter(|(to, _)| *to != index) {
            sender.add_peer(to as u64 + 1, other);
            sender.send(to as u64 + 1, format!("{index} to {to}"));
            sender.send(to as u64 + 1, format!("{index} to {to} again"));
        }
    }
    for (index, receiver) in nodes.iter_mut().enumerate() {
        let mut received = Vec::new();
        for _ in 0..4 {
            let (peer, incarnation, bytes) = receiver.next_frame().await;
            assert_eq!(incarnation, peer * 100);
            received.push(String::from_utf8(bytes.to_vec()).unwrap());
        }
        received.sort();
        let others = (0..3).filter(|from| *from != index);
        let expected: Vec<String> = others
            .flat_map(|from| [format!("{from} to {index}"), format!("{from} to {index} again")])
            .collect();
        assert_eq!(received, expected);
        assert_eq!(receiver.counters().dialed, 2);
        assert_eq!(receiver.counters().accepted, 2);
    }
}

#[tokio::test]
async fn accepted_event_arrives_before_first_frame() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    a.add_peer(2, &b);
    a.send(2, "first");
    let TransportEvent::Accepted { peer, incarnation, name, contact, capabilities, remote } =
        b.next_event().await
    else {
        panic!()
    };
    assert_eq!(
        (peer, incarnation, name.as_str(), capabilities),
        (NodeId(1), WriterId(100), "node-1", Capabilities::ALL)
    );
    assert_eq!((contact, remote.ip().to_string().as_str()), (identity(1, 1).contact, "127.0.0.1"));
    assert!(matches!(b.next_event().await, TransportEvent::Frame { bytes, .. } if bytes == "first"));
}

#[tokio::test]
async fn frames_of_all_sizes_arrive_intact_and_in_order() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    a.add_peer(2, &b);
    let frame_bytes_max = Limits::default().frame_bytes_max;
    let sizes = [1, 100, 16 << 10, (16 << 10) + 1, 200_000, frame_bytes_max, 3, frame_bytes_max - 1, 1];
    for (index, size) in sizes.iter().enumerate() {
        a.send(2, vec![index as u8; *size]);
    }
    for (index, size) in sizes.iter().enumerate() {
        let (_, _, bytes) = b.next_frame().await;
        assert_eq!(bytes.len(), *size);
        assert!(bytes.iter().all(|byte| *byte == index as u8));
    }
    for length in [0, frame_bytes_max + 1] {
        let result = a.transport.try_send(NodeId(2), frame(vec![0; length]));
        assert_eq!(result, Err(SendError::InvalidLength));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_small_frames_arrive_in_order() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    a.add_peer(2, &b);
    const FRAMES: u32 = 20_000;
    let sending = async {
        for n in 0..FRAMES {
            while a.transport.try_send(NodeId(2), frame(n.to_be_bytes().to_vec())).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };
    let receiving = async {
        for n in 0..FRAMES {
            assert_eq!(b.next_frame().await.2.as_ref(), n.to_be_bytes());
        }
    };
    tokio::join!(sending, receiving);
}

#[tokio::test]
async fn send_to_unknown_peer_fails() {
    let a = start_node(1).await;
    assert_eq!(a.transport.try_send(NodeId(2), frame("x")), Err(SendError::NoAddress));
}

#[tokio::test]
async fn keep_connected_flag_dials_peer_without_queued_frames() {
    let (mut a, b) = (start_node(1).await, start_node(2).await);
    let port = b.transport.local_address().port();
    a.transport.set_peer_address(NodeId(2), &format!("localhost:{port}"));
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!(a.counters().dialed, 0, "a peer without queued frames is not dialed");
    a.transport.set_keep_connected(NodeId(2), true);
    assert_eq!(a.next_outbound_connection().await, (2, 200));
}

#[tokio::test]
async fn idle_connection_stays_open() {
    let limits = Limits {
        keepalive_interval: Duration::from_millis(50),
        idle_timeout: KEEPALIVE_TEST_IDLE_TIMEOUT,
        ..Limits::default()
    };
    let (mut a, mut b) = (start_node_with(1, limits.clone()).await, start_node_with(2, limits).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    sleep_past_idle_timeout().await;
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    assert_eq!((a.counters().dialed, b.counters().dialed), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepts_many_peers_concurrently() {
    let mut hub = start_node(1).await;
    let mut others = Vec::new();
    for id in 2..42 {
        // Each IP address is limited to eight concurrent handshakes, so some nodes are refused and must
        // retry.
        let other = start_node(id).await;
        other.add_peer(1, &hub);
        other.send(1, vec![id as u8]);
        others.push(other);
    }
    let mut received = Vec::new();
    while received.len() < others.len() {
        received.push(hub.next_frame().await.0);
    }
    received.sort_unstable();
    assert_eq!(received, (2..42).collect::<Vec<u64>>());
}
