//! Tests of the artificial latency set by `Limits::send_delay`.
//!
//! `next_frame` returns (sender, incarnation ID, payload).

use tokio::time::Instant;

use super::*;

const DELAY: Duration = Duration::from_millis(150);

async fn start_delayed_node(id: u64) -> TestNode {
    start_node_with(id, Limits { send_delay: DELAY, ..Limits::default() }).await
}

#[tokio::test]
async fn delayed_frames_are_pipelined_and_ordered() {
    let (mut a, mut b) = (start_delayed_node(1).await, start_delayed_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    let start = Instant::now();
    // All 20 MB must be in flight together. Delaying the 64 frames one after another would take ten seconds.
    for n in 0..64_u8 {
        let payload = vec![n; if n % 2 == 0 { 600_000 } else { 10 }];
        a.send(2, payload);
    }
    for n in 0..64_u8 {
        assert_eq!(b.next_frame().await.2.first(), Some(&n));
    }
    assert!(start.elapsed() >= DELAY);
    assert!(start.elapsed() < 40 * DELAY, "{:?}", start.elapsed());
    // The count includes the ping.
    a.wait_for_counters(|counters| counters.frames_out == 65).await;
}

#[tokio::test]
async fn delayed_datagrams_arrive_in_order() {
    let (a, mut b) = (start_delayed_node(1).await, start_node(2).await);
    let start = Instant::now();
    // Delaying the 64 datagrams one after another would take ten seconds.
    for n in 0..64_u8 {
        a.transport.send_datagram(NodeId(2), &b.address(), vec![n].into());
    }
    for n in 0..64_u8 {
        let TransportEvent::Datagram { bytes, .. } = b.next_event().await else { panic!() };
        assert_eq!(bytes.as_ref(), [n]);
        assert!(start.elapsed() >= DELAY, "{:?}", start.elapsed());
    }
    assert!(start.elapsed() < 40 * DELAY, "{:?}", start.elapsed());
}

#[tokio::test]
async fn round_trip_takes_twice_the_delay() {
    let (mut a, mut b) = (start_delayed_node(1).await, start_delayed_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    let start = Instant::now();
    a.send(2, "ping");
    b.next_frame().await;
    b.send(1, "pong");
    a.next_frame().await;
    assert!(start.elapsed() >= 2 * DELAY, "{:?}", start.elapsed());
}

#[tokio::test]
async fn delayed_frames_count_against_queue_limit() {
    let limits = Limits { send_delay: 10 * DELAY, queue_frames_max: 8, ..Limits::default() };
    let (mut a, mut b) = (start_node_with(1, limits).await, start_node(2).await);
    a.add_peer(2, &b);
    for n in 0..8_u8 {
        a.send(2, vec![n]);
    }
    a.next_outbound_connection().await;
    tokio::time::sleep(DELAY).await;
    assert_eq!(a.transport.try_send(NodeId(2), frame("ninth")), Err(SendError::QueueFull));
    for n in 0..8_u8 {
        assert_eq!(b.next_frame().await.2.as_ref(), [n]);
    }
    a.wait_for_counters(|counters| counters.frames_out == 8).await;
    a.send(2, "ninth");
    assert_eq!(b.next_frame().await.2, "ninth");
}

#[tokio::test]
async fn shutdown_delivers_delayed_frames() {
    let (a, mut b) = (start_delayed_node(1).await, start_delayed_node(2).await);
    a.add_peer(2, &b);
    a.send(2, "the last");
    a.transport.shutdown(TEST_TIMEOUT).await;
    assert_eq!(b.next_frame().await.2, "the last");
}

#[tokio::test]
async fn closing_connection_drops_delayed_frames() {
    let (mut a, mut b) = (start_delayed_node(1).await, start_delayed_node(2).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.send(2, "dropped");
    a.transport.close(NodeId(2));
    a.next_disconnect().await;
    a.send(2, "new");
    assert_eq!(b.next_frame().await.2, "new");
}
