//! Tests of queue limits, backpressure and the durability gate, which delays a frame until its data is
//! durable. The *driver* is the code that reads the transport's inbox; here, the test plays that role.
//!
//! Test node N has the incarnation ID N * 100, which identifies its current run. `next_frame` returns
//! (sender, incarnation, bytes), and `next_disconnect` returns (peer, incarnation, direction, reason).

use std::sync::Arc;

use tokio::sync::watch;

use super::*;

/// Returns a durability gate, and a sender with which the test sets the highest durable sequence number.
/// The gate fails for the sequence number `u64::MAX`, to simulate a disk failure.
fn manual_durability_gate() -> (watch::Sender<u64>, DurabilityGate) {
    let (durable_seq_sender, durable_watch) = watch::channel(0);
    let gate = DurabilityGate::new(move |seq| {
        let mut durable_watch = durable_watch.clone();
        async move {
            if seq == Seq(u64::MAX) {
                return Err("the disk is full".to_owned());
            }
            let result = durable_watch.wait_for(|durable| seq <= Seq(*durable)).await;
            result.map(|_| ()).map_err(|e| e.to_string())
        }
    });
    (durable_seq_sender, gate)
}

async fn start_gated_node(id: u64, limits: Limits) -> (watch::Sender<u64>, TestNode) {
    let (durable_seq, gate) = manual_durability_gate();
    let node = start_without_identity(any_port(), limits, gate).await;
    node.transport.set_identity(identity(id, id * 100)).unwrap();
    (durable_seq, node)
}

#[tokio::test]
async fn frame_waits_until_durable() {
    let limits = Limits {
        keepalive_interval: Duration::from_millis(50),
        idle_timeout: KEEPALIVE_TEST_IDLE_TIMEOUT,
        ..Limits::default()
    };
    let (durable_seq, a) = start_gated_node(1, limits.clone()).await;
    let mut b = start_node_with(2, limits).await;
    a.add_peer(2, &b);
    for (bytes, required_seq) in [("no wait", 0), ("five", 5), ("after five", 0), ("nine", 9)] {
        a.transport.try_send(NodeId(2), frame_requiring_seq(bytes, required_seq)).unwrap();
    }
    assert_eq!(b.next_frame().await.2, "no wait");
    durable_seq.send_replace(4);
    b.assert_no_frame().await;
    sleep_past_idle_timeout().await;
    assert_eq!(a.counters().dialed, 1, "the connection is kept alive meanwhile");
    durable_seq.send_replace(5);
    assert_eq!(b.next_frame().await.2, "five");
    assert_eq!(b.next_frame().await.2, "after five");
    b.assert_no_frame().await;
    durable_seq.send_replace(100);
    assert_eq!(b.next_frame().await.2, "nine");
    assert_eq!(a.counters().dialed, 1);
}

#[tokio::test]
async fn drops_frame_if_required_seq_cannot_become_durable() {
    let (_durable_seq, mut a) = start_gated_node(1, Limits::default()).await;
    let mut b = start_node(2).await;
    a.add_peer(2, &b);
    a.transport.try_send(NodeId(2), frame_requiring_seq("lost", u64::MAX)).unwrap();
    // The failure closes the connection, which also drops the frame that is queued next.
    a.transport.try_send(NodeId(2), frame_requiring_seq("also lost", 0)).unwrap();
    assert_eq!(a.next_disconnect().await, (2, Some(200), Direction::Outbound, DisconnectReason::NotDurable));
    a.transport.try_send(NodeId(2), frame_requiring_seq("later", 0)).unwrap();
    assert_eq!(b.next_frame().await.2, "later");
    assert_eq!(a.counters().frames_dropped, 2);
}

#[tokio::test]
async fn queue_is_bounded_by_frames_and_bytes() {
    let limits = Limits { queue_frames_max: 10, queue_bytes_max: 1_000, ..Limits::default() };
    let (durable_seq, a) = start_gated_node(1, limits).await;
    let mut b = start_node(2).await;
    a.add_peer(2, &b);
    let try_send = |length: usize| a.transport.try_send(NodeId(2), frame_requiring_seq(vec![1; length], 1));
    for _ in 0..10 {
        try_send(1).unwrap();
    }
    assert_eq!(try_send(1), Err(SendError::QueueFull));
    assert_eq!(a.counters().queue_full, 1);
    durable_seq.send_replace(1);
    for _ in 0..10 {
        b.next_frame().await;
    }
    a.wait_for_counters(|counters| counters.frames_out == 10).await;
    let (durable_seq, a) = start_gated_node(3, Limits { queue_bytes_max: 1_000, ..Limits::default() }).await;
    a.add_peer(2, &b);
    let try_send = |length: usize| a.transport.try_send(NodeId(2), frame_requiring_seq(vec![1; length], 1));
    try_send(5_000).expect("a single frame always fits into an empty queue");
    assert_eq!(try_send(1), Err(SendError::QueueFull));
    durable_seq.send_replace(1);
    assert_eq!(b.next_frame().await.2.len(), 5_000);
    a.wait_for_counters(|counters| counters.frames_out == 1).await;
    try_send(600).unwrap();
}

#[tokio::test]
async fn best_effort_frames_use_at_most_half_of_queue() {
    let limits = Limits { queue_frames_max: 10, queue_bytes_max: 1_000, ..Limits::default() };
    let (_durable_seq, a) = start_gated_node(1, limits).await;
    let b = start_node(2).await;
    a.add_peer(2, &b);
    let try_send = |length: usize, best_effort: bool| {
        a.transport.try_send(NodeId(2), OutFrame { best_effort, ..frame_requiring_seq(vec![1; length], 1) })
    };
    let send_best_effort = |length: usize| try_send(length, true);
    let send_regular = |length: usize| try_send(length, false);
    (0..5).for_each(|_| send_best_effort(1).unwrap());
    assert_eq!(send_best_effort(1), Err(SendError::QueueFull));
    send_regular(400).unwrap();
    send_regular(400).unwrap();
    assert_eq!((send_best_effort(1), send_regular(1)), (Err(SendError::QueueFull), Ok(())));
}

#[tokio::test]
async fn slow_driver_applies_backpressure() {
    const FRAME_BYTES: usize = 100_000;
    let receiver_limits = Limits { inbox_bytes_max: 4 * FRAME_BYTES, ..Limits::default() };
    let sender_limits = Limits { queue_bytes_max: 8 * FRAME_BYTES, ..Limits::default() };
    let (a, mut b) = (start_node_with(1, sender_limits).await, start_node_with(2, receiver_limits).await);
    a.add_peer(2, &b);
    let mut sent: u32 = 0;
    let mut consecutive_queue_full = 0;
    while consecutive_queue_full < 50 {
        let mut bytes = sent.to_be_bytes().to_vec();
        bytes.resize(FRAME_BYTES, 0);
        match a.transport.try_send(NodeId(2), frame(bytes)) {
            Ok(()) => (sent, consecutive_queue_full) = (sent + 1, 0),
            Err(_) => {
                consecutive_queue_full += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        assert!(sent < 1_000, "100 MB were accepted without backpressure");
    }
    assert!(b.counters().frames_in <= 6, "{:?}", b.counters());
    let mut retained = Vec::new();
    for n in 0..sent {
        let (_, _, bytes) = b.next_frame().await;
        assert_eq!(bytes.slice(..4).as_ref(), n.to_be_bytes());
        retained.push(bytes);
        // Four retained frames use up the inbox's byte budget, so no frame arrives until they are dropped.
        if retained.len() == 4 {
            b.assert_no_frame().await;
            retained.clear();
        }
    }
    assert_eq!(a.counters().dialed, 1);
}

#[tokio::test]
async fn connections_stay_open_while_driver_is_paused() {
    let limits = Limits {
        inbox_events_max: 1,
        keepalive_interval: Duration::from_millis(50),
        idle_timeout: KEEPALIVE_TEST_IDLE_TIMEOUT,
        ..Limits::default()
    };
    let (mut a, mut b) = (start_node_with(1, limits.clone()).await, start_node_with(2, limits).await);
    // Node 8 connects to both nodes. The resulting event fills each inbox, because nothing reads it yet.
    let (_fills_inbox_of_a, _fills_inbox_of_b) =
        (RawPeer::connect_as(&a, 8, 800).await, RawPeer::connect_as(&b, 8, 800).await);
    a.wait_for_counters(|counters| counters.accepted == 1).await;
    b.wait_for_counters(|counters| counters.accepted == 1).await;
    a.add_peer(2, &b);
    for n in 0..5_u8 {
        a.send(2, vec![n]);
    }
    sleep_past_idle_timeout().await;
    let draining = tokio::spawn(async move { while a.inbox.recv().await.is_some() {} });
    for n in 0..5_u8 {
        assert_eq!(b.next_frame().await.2.as_ref(), [n]);
    }
    assert_eq!(b.counters().accepted, 2, "only one connection each from node 8 and node a");
    draining.abort();
}

#[tokio::test]
async fn stalled_receiver_causes_write_timeout() {
    let limits = Limits { write_timeout: Duration::from_millis(300), ..Limits::default() };
    let receiver_limits = Limits { inbox_bytes_max: 1, ..Limits::default() };
    let (mut a, b) = (start_node_with(1, limits).await, start_node_with(2, receiver_limits).await);
    a.add_peer(2, &b);
    for _ in 0..10 {
        a.send(2, vec![0; 4 << 20]);
    }
    assert_eq!(
        a.next_disconnect().await,
        (2, Some(200), Direction::Outbound, DisconnectReason::WriteTimeout)
    );
    assert!(a.counters().frames_dropped > 0);
}

#[tokio::test]
async fn frames_of_closed_connection_are_not_resent() {
    let (durable_seq, mut a) = start_gated_node(1, Limits::default()).await;
    let mut b = start_node(2).await;
    a.add_peer(2, &b);
    a.transport.try_send(NodeId(2), frame_requiring_seq("arrives", 0)).unwrap();
    assert_eq!(b.next_frame().await.2, "arrives");
    for _ in 0..20 {
        a.transport.try_send(NodeId(2), frame_requiring_seq("too late", 1)).unwrap();
    }
    b.transport.close(NodeId(1));
    assert_eq!(
        a.next_disconnect().await,
        (2, Some(200), Direction::Outbound, DisconnectReason::ClosedByPeer)
    );
    durable_seq.send_replace(1);
    a.transport.try_send(NodeId(2), frame_requiring_seq("new", 1)).unwrap();
    assert_eq!(b.next_frame().await.2, "new");
    b.assert_no_frame().await;
    assert_eq!(a.counters().frames_dropped, 20);
}

#[tokio::test]
async fn frames_for_unreachable_peer_time_out() {
    let limits = Limits { queue_timeout: Duration::from_millis(300), ..Limits::default() };
    let mut a = start_node_with(1, limits).await;
    let b = start_node(2).await;
    b.transport.shutdown(TEST_TIMEOUT).await;
    a.add_peer(2, &b);
    a.send(2, "into the void");
    assert_eq!(a.next_disconnect().await, (2, None, Direction::Outbound, DisconnectReason::Unreachable));
    let failures_before = a.counters().dial_failures;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert!(a.counters().dial_failures <= failures_before + 1, "dialing must stop once the queue is empty");
}

#[tokio::test]
async fn datagrams_have_priority_without_starving_frames() {
    let (event_sender, mut inbox) = EventSender::new(&Limits::default());
    let event_sender = Arc::new(event_sender);
    for _ in 0..100 {
        event_sender.send_datagram(Bytes::from_static(b"d"), any_port()).await.unwrap();
    }
    for _ in 0..3 {
        event_sender.send_frame(NodeId(1), WriterId(1), Bytes::from_static(b"f")).await.unwrap();
    }
    let mut is_frame_by_position = Vec::new();
    for _ in 0..103 {
        is_frame_by_position.push(matches!(inbox.recv().await.unwrap(), TransportEvent::Frame { .. }));
    }
    let frame_positions: Vec<usize> = is_frame_by_position
        .iter()
        .enumerate()
        .filter(|(_, is_frame)| **is_frame)
        .map(|(index, _)| index)
        .collect();
    // The inbox returns one frame after every 32 datagrams.
    assert_eq!(frame_positions, [32, 65, 98]);
    drop(event_sender);
    assert!(inbox.recv().await.is_none());
}
