//! Tests of the compression of session frames.

use gossip::compression::FrameCompressor;
use gossip::repair::session::{SessionFrame, SessionId};
use gossip::wire::{self, Frame};

use super::*;

const PAYLOAD_BYTES: usize = 50_000;

fn session_frame(payload: Vec<u8>) -> Bytes {
    let body = SessionFrame::Chunk { remaining: 0, bytes: payload.into() };
    wire::encode(&Frame::Session { id: SessionId { initiator: NodeId(1), number: 1 }, body }).unwrap()
}

fn compressible_frame() -> Bytes {
    session_frame(vec![b'x'; PAYLOAD_BYTES])
}

#[tokio::test]
async fn compresses_only_if_both_peers_support_it() {
    for (sender_capabilities, receiver_capabilities, is_compressed) in [
        (Capabilities::ALL, Capabilities::ALL, true),
        (Capabilities::ALL, Capabilities::REQUIRED, false),
        (Capabilities::REQUIRED, Capabilities::ALL, false),
    ] {
        let start = async |id, capabilities| {
            let limits = Limits { capabilities, ..Limits::default() };
            let node = start_without_identity(any_port(), limits, DurabilityGate::always_open()).await;
            node.transport.set_identity(identity(id, id * 100)).unwrap();
            node
        };
        let (sender, mut receiver) =
            (start(1, sender_capabilities).await, start(2, receiver_capabilities).await);
        sender.add_peer(2, &receiver);
        sender.transport.try_send(NodeId(2), OutFrame { bytes: compressible_frame(), ..frame("") }).unwrap();
        assert!(receiver.next_frame().await.2 == compressible_frame());
        assert_eq!(receiver.counters().bytes_in < 1_000, is_compressed);

        let other_frame = wire::encode(&Frame::FleetSummary(vec![0; PAYLOAD_BYTES].into())).unwrap();
        sender.transport.try_send(NodeId(2), OutFrame { bytes: other_frame, ..frame("") }).unwrap();
        receiver.next_frame().await;
        assert!(receiver.counters().bytes_in > PAYLOAD_BYTES as u64, "only session frames are compressed");
    }
}

#[tokio::test]
async fn closes_connection_on_decompression_bomb() {
    let mut node = start_node(2).await;
    let mut raw = RawPeer::connect(&node).await;
    let hello = hello(1, 100);
    raw.send_frame(&hello.encode(ConnectionPurpose::Frames, 1, 2).unwrap()).await;
    raw.read_response().await.unwrap();
    raw.send_frame(
        &FrameCompressor::default().compress(&vec![0; Limits::default().frame_bytes_max + 1]).unwrap(),
    )
    .await;
    node.next_disconnect().await;
    assert_eq!((node.counters().bad_frame, node.counters().frames_in), (1, 0));
}
