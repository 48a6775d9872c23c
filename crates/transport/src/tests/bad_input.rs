//! Tests of invalid input from non-members and misbehaving peers.
//!
//! `hello(2, 200)` is the handshake request of node 2 in incarnation 200. An incarnation is one run of a
//! node. The last two arguments of `encode` are the lowest and the highest transport version that the sender
//! supports.
//!
//! A `RawPeer` is a TCP connection on which the test sends arbitrary bytes. `next_frame` returns (sender,
//! incarnation, payload), and `next_disconnect` returns (peer, incarnation, direction, reason). The `bad_*`
//! counters count rejected connections by cause.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::super::handshake::FirstFrame;
use super::*;

#[tokio::test]
async fn random_bytes_close_only_their_connection() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..50 {
        let mut raw = RawPeer::connect(&a).await;
        let length = rng.random_range(4..2_000);
        let mut bytes: Vec<u8> = (0..length).map(|_| rng.random()).collect();
        // Make the length prefix exceed the frame limit.
        bytes[0] |= 1;
        raw.send_bytes(&bytes).await;
        raw.assert_closed().await;
    }
    assert_eq!(a.counters().bad_too_long, 50);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test]
async fn invalid_first_frame_closes_connection() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    let too_short: &[u8] = b"MGRV\x01";
    let bad_body: &[u8] = b"MGRV\x01\0\x01\0\x01\xff\xff\xff\xff\xff\xff\xff\xff";
    let unknown_kind: &[u8] = b"MGRV\x63\0\x01\0\x01";
    let bad_magic: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
    for (index, first_frame) in
        [b"".as_slice(), too_short, bad_body, unknown_kind, bad_magic].into_iter().enumerate()
    {
        let mut raw = RawPeer::connect(&a).await;
        raw.send_frame(first_frame).await;
        raw.assert_closed().await;
        assert_eq!(a.counters().bad_first_frame, index as u64 + 1);
    }
    let mut raw = RawPeer::connect(&a).await;
    let mut oversized_hello = hello(2, 200).encode(ConnectionPurpose::Frames, 1, 1).unwrap().to_vec();
    // This is one byte more than `Limits::handshake_bytes_max`.
    oversized_hello.resize(2_049, 0);
    raw.send_frame(&oversized_hello).await;
    raw.assert_closed().await;
    assert_eq!(a.counters().bad_first_frame, 6);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test]
async fn rejects_oversized_length_before_reading_body() {
    let mut a = start_node(1).await;
    let mut raw = RawPeer::connect(&a).await;
    raw.send_bytes(&u32::MAX.to_be_bytes()).await;
    raw.assert_closed().await;
    assert_eq!(a.counters().bad_too_long, 1);
    let mut raw = RawPeer::connect_as(&a, 2, 200).await;
    // After the handshake, the frame limit is 4 MiB.
    raw.send_bytes(&((4_u32 << 20) + 1).to_be_bytes()).await;
    assert_eq!(a.next_disconnect().await, (2, Some(200), Direction::Inbound, DisconnectReason::BadInput));
    raw.assert_closed().await;
    assert_eq!(a.counters().bad_too_long, 2);
}

#[tokio::test]
async fn truncated_frame_is_not_delivered() {
    let mut a = start_node(1).await;
    let mut raw = RawPeer::connect_as(&a, 2, 200).await;
    raw.send_frame(b"whole").await;
    raw.send_bytes(&[0, 0, 0, 10, 1, 2, 3]).await;
    drop(raw);
    assert_eq!(a.next_frame().await.2, "whole");
    assert_eq!(a.next_disconnect().await, (2, Some(200), Direction::Inbound, DisconnectReason::BadInput));
    // `bad_cut` counts connections that close in the middle of a frame.
    assert_eq!(a.counters().bad_cut, 1);
    let mut raw = RawPeer::connect(&a).await;
    raw.send_bytes(&[0, 0, 0, 100, b'M', b'G']).await;
    drop(raw);
    a.wait_for_counters(|counters| counters.bad_cut == 2).await;
}

#[tokio::test]
async fn refuses_invalid_hello_with_matching_code() {
    let (mut a, mut b) = (start_node(1).await, start_node(2).await);
    let mut other_cluster = hello(2, 200);
    other_cluster.cluster = ClusterId([8; 16]);
    let mut hello_for_other_node = hello(2, 200);
    hello_for_other_node.to = Some(NodeId(9));
    let cases = [
        (other_cluster.encode(ConnectionPurpose::Frames, 1, 1), RefusalCode::WrongCluster),
        (hello_for_other_node.encode(ConnectionPurpose::Frames, 1, 1), RefusalCode::WrongNode),
        (hello(1, 100).encode(ConnectionPurpose::Frames, 1, 1), RefusalCode::SelfConnection),
        (hello(2, 200).encode(ConnectionPurpose::Frames, 3, 9), RefusalCode::NoCommonVersion),
        (hello(2, 200).encode(ConnectionPurpose::Frames, 0, 0), RefusalCode::NoCommonVersion),
        (hello(2, 200).encode(ConnectionPurpose::Frames, 9, 2), RefusalCode::NoCommonVersion),
    ];
    for (first_frame, code) in cases {
        let mut raw = RawPeer::connect(&a).await;
        raw.send_frame(&first_frame.unwrap()).await;
        assert_eq!(raw.read_refusal().await, code);
        raw.assert_closed().await;
    }
    let counters = a.counters();
    // `bad_target` counts hellos that are meant for another node.
    assert_eq!((counters.bad_cluster, counters.bad_target, counters.bad_version), (1, 1, 3));
    assert_eq!(counters.accepted, 0);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
}

#[tokio::test]
async fn dialer_receives_refusal_reason() {
    let (mut a, b) = (start_node(1).await, start_node(2).await);
    let mut other_cluster = identity(1, 100);
    other_cluster.cluster = ClusterId([8; 16]);
    a.transport.set_identity(other_cluster).unwrap();
    a.add_peer(2, &b);
    a.send(2, "x");
    let TransportEvent::Refused { peer, refusal } = a.next_event().await else { panic!() };
    assert_eq!((peer, refusal.code), (NodeId(2), RefusalCode::WrongCluster));
    assert!(refusal.reason.contains("node-1"), "{refusal}");
    let unready_node =
        start_without_identity(any_port(), Limits::default(), DurabilityGate::always_open()).await;
    let mut raw = RawPeer::connect(&unready_node).await;
    raw.send_hello(hello(1, 100)).await;
    assert_eq!(raw.read_refusal().await, RefusalCode::NotReady);
}

#[tokio::test]
async fn slow_hello_times_out() {
    let limits = Limits { handshake_timeout: Duration::from_millis(300), ..Limits::default() };
    let a = start_node_with(1, limits).await;
    let mut silent = RawPeer::connect(&a).await;
    let mut slow = RawPeer::connect(&a).await;
    let first_frame = hello(2, 200).encode(ConnectionPurpose::Frames, 1, 1).unwrap();
    let mut framed = (first_frame.len() as u32).to_be_bytes().to_vec();
    framed.extend_from_slice(&first_frame);
    let sending_byte_by_byte = async {
        for byte in &framed {
            slow.send_bytes(&[*byte]).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(sending_byte_by_byte, silent.assert_closed());
    slow.assert_closed().await;
    assert_eq!(a.counters().bad_hello_timeout, 2);
    assert_eq!(a.counters().accepted, 0);
}

#[tokio::test]
async fn limits_pending_handshakes_to_eight_per_address() {
    let a = start_node(1).await;
    let mut pending = Vec::new();
    for _ in 0..8 {
        pending.push(RawPeer::connect(&a).await);
    }
    let mut ninth = RawPeer::connect(&a).await;
    assert_eq!(ninth.read_refusal().await, RefusalCode::TooManyConnections);
    ninth.assert_closed().await;
    assert_eq!(a.counters().bad_too_many, 1);
    // Completing one handshake frees exactly one slot.
    let mut handshaking_peer = pending.pop().unwrap();
    handshaking_peer.send_hello(hello(2, 200)).await;
    assert!(matches!(handshaking_peer.read_response().await, Some(HandshakeResponse::Welcome { .. })));
    pending.push(RawPeer::connect(&a).await);
    let mut tenth = RawPeer::connect(&a).await;
    assert_eq!(tenth.read_refusal().await, RefusalCode::TooManyConnections);
    pending.clear();
    // The handshake slots are released once the node notices that the connections have closed.
    tokio::time::sleep(QUIET_PERIOD).await;
    RawPeer::connect_as(&a, 3, 300).await;
}

#[tokio::test]
async fn limits_total_inbound_connections() {
    let a = start_node_with(1, Limits { inbound_connections_max: 20, ..Limits::default() }).await;
    let mut peers = Vec::new();
    for id in 2..22 {
        peers.push(RawPeer::connect_as(&a, id, 1).await);
    }
    let mut over_limit_peer = RawPeer::connect(&a).await;
    assert_eq!(over_limit_peer.read_refusal().await, RefusalCode::TooManyConnections);
    peers.pop();
    tokio::time::sleep(QUIET_PERIOD).await;
    RawPeer::connect_as(&a, 99, 1).await;
}

#[tokio::test]
async fn disconnects_peer_that_sends_invalid_response() {
    let mut a = start_node(1).await;
    let listener = tokio::net::TcpListener::bind(any_port()).await.unwrap();
    a.transport.set_peer_address(NodeId(2), &listener.local_addr().unwrap().to_string());
    a.send(2, "x");
    // Answer four dials in turn: with an oversized length, with a frame that has no header, with a truncated
    // length, and with no bytes.
    for bytes in [&[0xff; 100][..], &[0, 0, 0, 2, 1, 2], &[0, 0, 1], &[]] {
        let (stream, _) = listener.accept().await.unwrap();
        RawPeer(stream).send_bytes(bytes).await;
    }
    a.wait_for_counters(|counters| counters.dial_failures >= 4).await;
    let (stream, _) = listener.accept().await.unwrap();
    let mut raw = RawPeer(stream);
    let welcome = super::super::handshake::Welcome {
        from: NodeId(2),
        incarnation: WriterId(200),
        capabilities: Some(Capabilities::ALL),
    };
    raw.send_frame(&HandshakeResponse::Welcome { transport_version: 1, welcome }.encode(1, 1).unwrap()).await;
    raw.send_frame(b"unexpected frame").await;
    let (peer, incarnation, direction, reason) = a.next_disconnect().await;
    assert_eq!((peer, incarnation, direction), (2, Some(200), Direction::Outbound));
    assert_eq!(reason, DisconnectReason::BadInput);
}

#[tokio::test]
async fn reporting_a_bad_frame_closes_the_connection() {
    let mut a = start_node(1).await;
    let mut raw = RawPeer::connect_as(&a, 2, 200).await;
    raw.send_frame(b"???").await;
    a.next_frame().await;
    a.transport.report_bad_frame(NodeId(2), "unknown version");
    assert_eq!(
        a.next_disconnect().await,
        (2, Some(200), Direction::Inbound, DisconnectReason::ClosedLocally)
    );
    raw.assert_closed().await;
    assert_eq!(a.counters().bad_frame, 1);
}

#[test]
fn decoders_handle_mutated_input_safely() {
    let mut rng = StdRng::seed_from_u64(2);
    let valid = hello(2, 200).encode(ConnectionPurpose::Frames, 1, 1).unwrap();
    for _ in 0..50_000 {
        let mut bytes = valid.to_vec();
        for _ in 0..rng.random_range(1..6) {
            let index = rng.random_range(0..bytes.len());
            bytes[index] = rng.random();
        }
        bytes.truncate(rng.random_range(0..=bytes.len()));
        if let Ok(FirstFrame { request: super::super::handshake::HandshakeRequest::Hello(_, body), .. }) =
            FirstFrame::decode(bytes.clone().into(), 2_048)
            && let Ok(hello) = Hello::decode(&body)
        {
            assert!(
                hello.name.len() <= IDENTITY_FIELD_BYTES_MAX && !hello.name.chars().any(char::is_control)
            );
        }
        let _ = HandshakeResponse::decode(bytes.into());
    }
}
