//! Tests of sending and receiving UDP datagrams.

use super::*;

impl TestNode {
    async fn next_datagram(&mut self) -> (Bytes, SocketAddr) {
        loop {
            if let TransportEvent::Datagram { bytes, from } = self.next_event().await {
                return (bytes, from);
            }
        }
    }
}

#[tokio::test]
async fn datagrams_leave_from_the_listening_port_and_reach_an_ip_or_host_name() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    a.transport.send_datagram(NodeId(2), &b.address(), "by address".into());
    let (bytes, from) = b.next_datagram().await;
    assert_eq!((bytes, from), ("by address".into(), a.transport.local_address()));
    let host_port = format!("localhost:{}", b.transport.local_address().port());
    for n in 0..3_u8 {
        a.transport.send_datagram(NodeId(2), &host_port, vec![n].into());
    }
    for n in 0..3_u8 {
        assert_eq!(b.next_datagram().await.0.as_ref(), [n]);
    }
    // `localhost` may have several addresses. Each datagram then goes to all of them until the peer responds
    // from one address, so `datagrams_out` can exceed the four datagrams above.
    assert!(a.counters().datagrams_out >= 4);
}

#[tokio::test]
async fn unresolvable_host_does_not_block_other_datagrams() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    for _ in 0..100 {
        a.transport.send_datagram(NodeId(2), "no-such-host.invalid:7711", "lost".into());
    }
    a.transport.send_datagram(NodeId(2), &b.address(), "delivered".into());
    assert_eq!(b.next_datagram().await.0, "delivered");
    a.wait_for_counters(|counters| counters.datagrams_dropped == 100).await;
}

#[tokio::test]
async fn drops_and_counts_datagrams_of_invalid_length() {
    let (a, mut b) = (start_node(1).await, start_node(2).await);
    let max = Limits::default().datagram_bytes_max;
    a.transport.send_datagram(NodeId(2), &b.address(), vec![0; max + 1].into());
    a.transport.send_datagram(NodeId(2), &b.address(), Bytes::new());
    assert_eq!(a.counters().datagrams_dropped, 2);
    let raw_socket = tokio::net::UdpSocket::bind(any_port()).await.unwrap();
    for length in [max + 1, 0, 9_000] {
        raw_socket.send_to(&vec![0; length], b.transport.local_address()).await.unwrap();
    }
    a.transport.send_datagram(NodeId(2), &b.address(), vec![1; max].into());
    assert_eq!(b.next_datagram().await.0.len(), max);
    b.wait_for_counters(|counters| counters.bad_datagram == 3 && counters.datagrams_in == 4).await;
}

#[tokio::test]
async fn drops_datagrams_when_inbox_is_full() {
    let a = start_node(1).await;
    let b = start_node_with(2, Limits { inbox_datagrams_max: 4, ..Limits::default() }).await;
    for _ in 0..500 {
        a.transport.send_datagram(NodeId(2), &b.address(), vec![0; 1_000].into());
        tokio::task::yield_now().await;
    }
    a.wait_for_counters(|counters| counters.datagrams_out + counters.datagrams_dropped == 500).await;
    tokio::time::sleep(QUIET_PERIOD).await;
    // The inbox holds four datagrams, and the receive task waits with a fifth.
    assert!(b.counters().datagrams_in <= 5, "{:?}", b.counters());
}
