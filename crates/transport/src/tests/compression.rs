//! Tests of the compression of session frames.

use gossip::session::{SessionFrame, SessionId};
use gossip::wire::{self, Frame};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::compression::{FrameCompressor, decompress};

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
        (Capabilities::ALL, Capabilities::MEMBER_GC, false),
        (Capabilities::MEMBER_GC, Capabilities::ALL, false),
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
    }
}

#[test]
fn skips_other_frames_and_data_that_does_not_shrink() {
    let mut compressor = FrameCompressor::default();
    let other_frame = wire::encode(&Frame::FleetSummary(vec![0; PAYLOAD_BYTES].into())).unwrap();
    let mut random = vec![0; PAYLOAD_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut random);
    for frame in [other_frame, session_frame(vec![0; 100]), session_frame(random)] {
        assert!(compressor.compress(&frame) == frame);
    }
    let first_compressed = (0..100).position(|_| compressor.compress(&compressible_frame()).len() < 1_000);
    assert_eq!(first_compressed, Some(15));
}

#[test]
fn rejects_corrupt_and_oversized_frames() {
    let (frame, compressed) =
        (compressible_frame(), FrameCompressor::default().compress(&compressible_frame()));
    assert!(decompress(compressed.clone(), frame.len()).unwrap() == frame);
    assert!(decompress(compressed.clone(), frame.len() - 1).is_err());
    assert!(decompress([&compressed[..], &compressed[..]].concat().into(), frame.len()).is_err());
    let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
    compressor.include_contentsize(false).unwrap();
    let without_size = compressor.compress(&frame).unwrap();
    assert!(decompress(without_size.into(), frame.len()).is_err());
    for len in 4..compressed.len() {
        assert!(decompress(compressed.slice(..len), frame.len()).is_err(), "{len} bytes");
    }
}

#[tokio::test]
async fn closes_connection_on_decompression_bomb() {
    let mut node = start_node(2).await;
    let mut raw = RawPeer::connect(&node).await;
    let hello = Hello { capabilities: Some(Capabilities::ALL), ..hello(1, 100) };
    raw.send_frame(&hello.encode(ConnectionPurpose::Frames, 1, 2).unwrap()).await;
    raw.read_response().await.unwrap();
    raw.send_frame(&zstd::bulk::compress(&vec![0; Limits::default().frame_bytes_max + 1], 1).unwrap()).await;
    node.next_disconnect().await;
    assert_eq!((node.counters().bad_frame, node.counters().frames_in), (1, 0));
}
