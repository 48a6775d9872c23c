//! Golden-file tests for the wire format of handshakes, framing and encrypted heartbeats. See `tests/frozen`.

use std::time::Instant;

use test_support::golden::{GoldenFile, each};
use tokio::net::TcpListener;

use super::super::cipher::DatagramCipher;
use super::super::handshake::{FirstFrame, HandshakeFormatError, HandshakeRequest, Welcome, encode_join};
use super::super::keys::HeartbeatKey;
use super::*;
use crate::secret::SecretId;

/// A handshake request with its body decoded, so that it can be compared.
#[derive(Debug, PartialEq)]
enum DecodedRequest {
    Hello(ConnectionPurpose, Hello),
    Join(Bytes),
}

fn decode_request(bytes: &[u8]) -> Result<DecodedRequest, HandshakeFormatError> {
    let first_frame = FirstFrame::decode(Bytes::copy_from_slice(bytes), 2 << 10)?;
    assert_eq!((first_frame.transport_version_min, first_frame.transport_version_max), (1, 1));
    Ok(match first_frame.request {
        HandshakeRequest::Hello(purpose, body) => DecodedRequest::Hello(purpose, Hello::decode(&body)?),
        HandshakeRequest::Join(request) => DecodedRequest::Join(request),
    })
}

#[test]
fn handshake_encoding_is_frozen() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/hello.txt"));
    // `hello(1, 100)` comes from node 1, whose incarnation (the ID of its current run) is 100.
    let hello = Hello { to: Some(NodeId(2)), capabilities: None, ..hello(1, 100) };
    // `each!` builds (case name, value) pairs, and fails to compile if a variant of the enum is missing.
    for (name, purpose) in each!(ConnectionPurpose {
        Frames "Hello for frames" = ConnectionPurpose::Frames,
        Rpc "Hello for RPCs" = ConnectionPurpose::Rpc,
    }) {
        // In all encoders, the arguments `1, 1` are the oldest and newest supported transport versions.
        let bytes = hello.encode(purpose, 1, 1).unwrap();
        golden.check_round_trip(name, &DecodedRequest::Hello(purpose, hello.clone()), &bytes, decode_request);
    }
    let capabilities = Some(Capabilities::from_bits(1));
    let hello = Hello { capabilities, ..hello };
    let bytes = hello.encode(ConnectionPurpose::Frames, 1, 1).unwrap();
    let request = DecodedRequest::Hello(ConnectionPurpose::Frames, hello);
    golden.check_round_trip("Hello with capabilities", &request, &bytes, decode_request);
    let join = DecodedRequest::Join("request".into());
    golden.check_round_trip("HandshakeRequest::Join", &join, &encode_join(1, 1, b"request"), decode_request);

    let refused = |code| HandshakeResponse::Refused(Refusal::new(code, "why"));
    let responses = each!(HandshakeResponse {
        Welcome "HandshakeResponse::Welcome" = HandshakeResponse::Welcome {
            transport_version: 1,
            welcome: Welcome { from: NodeId(2), incarnation: WriterId(200), capabilities: None },
        },
        Welcome "HandshakeResponse::Welcome with capabilities" = HandshakeResponse::Welcome {
            transport_version: 1,
            welcome: Welcome { from: NodeId(2), incarnation: WriterId(200), capabilities },
        },
        JoinResponse "HandshakeResponse::JoinResponse" = HandshakeResponse::JoinResponse("answer".into()),
        Refused "HandshakeResponse::Refused" = refused(RefusalCode::Other(99)),
    });
    let refusals = each!(RefusalCode {
        WrongCluster "RefusalCode::WrongCluster" = RefusalCode::WrongCluster,
        NoCommonVersion "RefusalCode::NoCommonVersion" = RefusalCode::NoCommonVersion,
        WrongNode "RefusalCode::WrongNode" = RefusalCode::WrongNode,
        TooManyConnections "RefusalCode::TooManyConnections" = RefusalCode::TooManyConnections,
        NotReady "RefusalCode::NotReady" = RefusalCode::NotReady,
        SelfConnection "RefusalCode::SelfConnection" = RefusalCode::SelfConnection,
        Unauthenticated "RefusalCode::Unauthenticated" = RefusalCode::Unauthenticated,
        DuplicateNode "RefusalCode::DuplicateNode" = RefusalCode::DuplicateNode,
        Other "RefusalCode::Other" = RefusalCode::Other(98),
    });
    let refusals = refusals.into_iter().map(|(name, code)| (name, refused(code)));
    for (name, response) in responses.into_iter().chain(refusals) {
        let decode = |bytes: &[u8]| {
            HandshakeResponse::decode(Bytes::copy_from_slice(bytes)).map(|decoded| format!("{decoded:?}"))
        };
        golden.check_round_trip(name, &format!("{response:?}"), &response.encode(1, 1).unwrap(), decode);
    }
    golden.finish();
}

/// Checks the bytes of a whole connection, first as the dialer and then as the acceptor.
#[tokio::test]
async fn bytes_of_a_connection_are_frozen() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/connection.txt"));
    // The recorded connection has these versions and capabilities.
    let limits = Limits {
        transport_version_max: 1,
        capabilities: Capabilities::from_bits(1),
        required_capabilities: Capabilities::NONE,
        ..Limits::default()
    };
    assert_eq!(Limits::default().negotiate_transport_version(1, 1), Some(1));
    let mut current_node = start_node_with(2, limits).await;
    let listener = TcpListener::bind(any_port()).await.unwrap();
    current_node.transport.set_peer_address(NodeId(1), &listener.local_addr().unwrap().to_string());
    current_node.send(1, "first");
    let mut old_acceptor = RawPeer(listener.accept().await.unwrap().0);
    let mut hello_bytes = vec![0; old_acceptor.0.read_u32().await.unwrap() as usize];
    old_acceptor.0.read_exact(&mut hello_bytes).await.unwrap();
    golden.check_encoding("current node: hello with capabilities", &hello_bytes);
    // An old node reads the fields that it knows and ignores the appended byte.
    golden.check_encoding("current node: hello without capabilities", &hello_bytes[..hello_bytes.len() - 1]);
    let welcome = Welcome { from: NodeId(1), incarnation: WriterId(100), capabilities: None };
    old_acceptor
        .send_frame(&HandshakeResponse::Welcome { transport_version: 1, welcome }.encode(1, 1).unwrap())
        .await;
    // The frame consists of a four-byte length prefix and the payload "first".
    let mut data_frame = vec![0; 9];
    old_acceptor.0.read_exact(&mut data_frame).await.unwrap();
    golden.check_encoding("current node: first frame", &data_frame);

    let mut old_dialer = RawPeer::connect(&current_node).await;
    // The old node sends a hello, a keepalive and one frame. `check_encoding` returns the recorded bytes.
    let old_bytes =
        [&framed_hello(&Hello { capabilities: None, ..hello(1, 100) })[..], b"\0\0\0\0\0\0\0\x04last"]
            .concat();
    let old_bytes =
        golden.check_encoding("old node: hello, keepalive and frame", &old_bytes).unwrap_or(old_bytes);
    old_dialer.send_bytes(&old_bytes).await;
    assert!(matches!(
        old_dialer.read_response().await,
        Some(HandshakeResponse::Welcome { transport_version: 1, .. })
    ));
    assert_eq!(current_node.next_frame().await, (1, 100, "last".into()));
    golden.finish();
}

fn framed_hello(hello: &Hello) -> Vec<u8> {
    let hello = hello.encode(ConnectionPurpose::Frames, 1, 1).unwrap();
    [&(hello.len() as u32).to_be_bytes()[..], &hello[..]].concat()
}

/// The first heartbeat between two nodes takes three packets: a request for the receiver's clock (needed for
/// replay protection), the reply, and the heartbeat itself.
#[test]
fn sealed_heartbeat_encoding_is_frozen() {
    let mut golden = GoldenFile::parse(include_str!("../../../../tests/frozen/sealed.txt"));
    let now = Instant::now();
    let cipher_and_address = |n: u8| {
        let keys = vec![HeartbeatKey { id: SecretId([9; 4]), key: [9; 32] }];
        let (boot_id, initial_clock) = ([n; 16], u64::from(n) << 50);
        (
            DatagramCipher::new(NodeId(n.into()), keys, boot_id, initial_clock, now),
            SocketAddr::from(([127, 0, 0, 1], n.into())),
        )
    };
    let ((mut first, first_address), (mut second, second_address)) =
        (cipher_and_address(1), cipher_and_address(2));
    let payload = Bytes::from_static(b"a heartbeat");
    // `seal` encrypts and `open` decrypts. Both yield the packets to send, as (address, bytes) pairs.
    let clock_request = first.seal(NodeId(2), &[second_address], &payload, now).remove(0).1;
    let clock_request = golden.check_encoding("clock request", &clock_request).unwrap_or(clock_request);
    let response = second.open(&clock_request, first_address, now).unwrap().replies.remove(0).1;
    let response = golden.check_encoding("clock response", &response).unwrap_or(response);
    let heartbeat = first.open(&response, second_address, now).unwrap().replies.remove(0).1;
    golden.check_round_trip("heartbeat", &Some(payload), &heartbeat, |bytes| {
        second.open(bytes, first_address, now).map(|opened| opened.payload)
    });
    golden.finish();
}
