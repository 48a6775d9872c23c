//! Tests the negotiation of capabilities, and the refusal of a peer that lacks a required one.

use tokio::net::TcpListener;

use super::*;
use crate::handshake::Welcome;

/// Sends a hello without capabilities, followed by the raw bytes `appended`. The node parses those as the capabilities,
/// because they are the last field of a hello. Returns the capabilities in the node's `Accepted` event.
async fn negotiate(appended: &[u8]) -> Result<Capabilities, Refusal> {
    let mut node = start_node(2).await;
    let mut raw = RawPeer::connect(&node).await;
    let hello =
        Hello { capabilities: None, ..hello(1, 100) }.encode(ConnectionPurpose::Frames, 1, 2).unwrap();
    raw.send_frame(&[&hello[..], appended].concat()).await;
    match raw.read_response().await.unwrap() {
        HandshakeResponse::Welcome { welcome, .. } => {
            assert_eq!(welcome.capabilities, Some(Capabilities::ALL))
        }
        HandshakeResponse::Refused(refusal) => return Err(refusal),
        response => panic!("{response:?}"),
    }
    let TransportEvent::Accepted { capabilities, .. } = node.next_event().await else { panic!() };
    Ok(capabilities)
}

/// In bincode's variable-length encoding, the byte 253 announces a little-endian `u64`.
fn encode_bits(bits: u64) -> Vec<u8> {
    [&[253][..], &bits.to_le_bytes()].concat()
}

#[tokio::test]
async fn refuses_callers_before_the_oldest_supported_version() {
    // These are the capabilities of the first builds, of 0.1 and of 0.13.
    for appended in [Vec::new(), encode_bits(0x3f), encode_bits(0xffff)] {
        let refusal = negotiate(&appended).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NoCommonVersion);
        assert_eq!(refusal.reason, "node-1 runs a version before 0.14: upgrade it to 0.14 first");
    }
}

#[tokio::test]
async fn needs_no_optional_capabilities_and_ignores_unknown_ones() {
    assert_eq!(negotiate(&encode_bits(0xf_fbfb)).await, Ok(Capabilities::REQUIRED));
    assert_eq!(
        negotiate(&[&encode_bits(u64::MAX)[..], b"a later field"].concat()).await,
        Ok(Capabilities::ALL)
    );
}

#[tokio::test]
async fn sends_nothing_to_a_peer_before_the_oldest_supported_version() {
    let mut node = start_node(1).await;
    let listener = TcpListener::bind(any_port()).await.unwrap();
    node.transport.set_peer_address(NodeId(2), &listener.local_addr().unwrap().to_string());
    node.send(2, "frame");
    let mut old_node = RawPeer(listener.accept().await.unwrap().0);
    let mut hello_bytes = vec![0; old_node.0.read_u32().await.unwrap() as usize];
    old_node.0.read_exact(&mut hello_bytes).await.unwrap();
    let capabilities = Some(Capabilities::from_bits(0xffff));
    let welcome = Welcome { from: NodeId(2), incarnation: WriterId(200), capabilities };
    old_node
        .send_frame(&HandshakeResponse::Welcome { transport_version: 2, welcome }.encode(1, 2).unwrap())
        .await;
    let mut received = Vec::new();
    timeout(TEST_TIMEOUT, old_node.0.read_to_end(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, b"");
    let event = format!("{:?}", node.next_event().await);
    assert!(event.contains("the member runs a version before 0.14"), "{event}");
}
