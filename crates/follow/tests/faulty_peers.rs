//! Tests that a faulty child costs its upstream little, and that a follower drops a faulty upstream.

use std::time::Duration;

use bytes::Bytes;
use follow::codec::{self, HANDSHAKE_BYTES_MAX, MESSAGE_BYTES_MAX};
use follow::frames::{Bounds, ChildFrame, Control, Heartbeat, Hello, Path, SessionFrame, Welcome};
use follow::{Action, Address, Connection, Event, FailureKind, FleetSummary, Lineage, Refusal, WINDOW_BYTES};
use gossip::compression::FrameCompressor;
use gossip::repair::session::packed::ValueHashes;

use crate::support::*;

fn length_prefix(length: usize) -> Bytes {
    u32::try_from(length).unwrap().to_be_bytes().to_vec().into()
}

fn frame_of(body: &[u8]) -> Bytes {
    [&length_prefix(body.len())[..], body].concat().into()
}

#[test]
fn child_that_never_acknowledges_gets_one_window_and_delays_nobody() {
    let mut fleet = Fleet::new(2);
    fleet.features.compression = false;
    fill(fleet.store(MEMBER), keys(0..100), 1, vec![7; 64 << 10]);
    let child = fleet.connect(None, hello());
    fleet.open_session_as_empty(child);
    let leaf = fleet.start_leaf();
    fleet.assert_replicated(leaf);
    for _ in 0..30 {
        assert!(!fleet.transcripts[&child].is_closed);
        fleet.send_heartbeat(child, 0);
        fleet.run_for(secs(1));
    }
    let transcript = &fleet.transcripts[&child];
    assert_eq!(transcript.refusal(), Some(Refusal::TooSlow));
    assert!((1..WINDOW_BYTES).contains(&transcript.bytes), "{}", transcript.bytes);
}

#[test]
fn window_counts_compressed_entries_with_their_original_size() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), keys(0..100), 1, vec![7; 64 << 10]);
    let child = fleet.connect(None, hello());
    fleet.open_session_as_empty(child);
    assert_eq!(fleet.member.upstream.status().entries_sent, WINDOW_BYTES / (64 << 10));
    assert!(fleet.transcripts[&child].bytes < 64 << 10);
}

#[test]
fn child_that_ignores_its_session_is_disconnected() {
    let mut fleet = Fleet::new(1);
    let child = fleet.connect(None, hello());
    for _ in 0..30 {
        fleet.send_heartbeat(child, fleet.transcripts[&child].bytes);
        fleet.run_for(secs(1));
    }
    assert_eq!(fleet.transcripts[&child].refusal(), Some(Refusal::TooSlow));
}

#[test]
fn disconnected_children_release_their_snapshots() {
    let mut fleet = Fleet::new(1);
    for _ in 0..=storage::SNAPSHOTS_MAX {
        let child = fleet.connect(None, hello());
        fleet.run_for(HEARTBEAT_INTERVAL * 3);
        let transcript = &fleet.transcripts[&child];
        assert_eq!((transcript.sessions().len(), transcript.refusal()), (1, Some(Refusal::TooSlow)));
    }
}

#[test]
fn silent_callers_are_limited_in_number_and_time() {
    let mut fleet = Fleet::new(1);
    let callers: Vec<u64> = (0..=1_024).map(|_| fleet.accept(None)).collect();
    fleet.run_for(secs(10));
    let (last, others) = callers.split_last().unwrap();
    assert_eq!(fleet.transcripts[last].refusal(), Some(Refusal::NotReady));
    assert!(others.iter().all(|caller| fleet.transcripts[caller].refusal() == Some(Refusal::TooSlow)));
    assert!(!fleet.member.upstream.has_connections());
}

#[test]
fn flooding_child_is_disconnected() {
    let frames = [
        ChildFrame::Heartbeat(Box::default()),
        ChildFrame::Ack { bytes: 0 },
        ChildFrame::WantSession,
        ChildFrame::Session { number: 99, frame: SessionFrame::Close { remainders_match: true } },
    ];
    for frame in frames {
        let mut fleet = Fleet::new(1);
        let child = fleet.connect(None, hello());
        fleet.send_bytes(child, codec::encode_child_frame(&frame).repeat(100));
        assert!(!fleet.transcripts[&child].is_closed, "{frame:?}");
        fleet.send_bytes(child, codec::encode_child_frame(&frame).repeat(200));
        assert_eq!(fleet.transcripts[&child].refusal(), Some(Refusal::Protocol), "{frame:?}");
    }
}

#[test]
fn child_that_asks_for_sessions_gets_one_per_second() {
    let mut fleet = Fleet::new(1);
    let child = fleet.connect(None, hello());
    for _ in 0..100 {
        if fleet.member.upstream.status().sessions == 1 {
            fleet.open_session_as_empty(child);
            fleet.send_in_session(child, SessionFrame::Close { remainders_match: true });
        }
        fleet.send(child, &ChildFrame::WantSession);
        fleet.run_for(Duration::from_millis(50));
    }
    assert_eq!(fleet.transcripts[&child].sessions().len(), 6);
}

#[test]
fn revoked_child_is_disconnected_even_if_it_sends_no_heartbeats() {
    for sends_heartbeats in [true, false] {
        let mut fleet = Fleet::new(1);
        let child = fleet.connect(Some("leaf"), hello());
        fleet.open_session_as_empty(child);
        fleet.send_in_session(child, SessionFrame::Close { remainders_match: true });
        fleet.member.tokens.revoked.insert("leaf".into());
        for _ in 0..10 {
            let bytes = fleet.transcripts[&child].bytes;
            match sends_heartbeats {
                true => fleet.send_heartbeat(child, bytes),
                false => fleet.send(child, &ChildFrame::Ack { bytes }),
            }
            fleet.run_for(secs(1));
        }
        assert_eq!(
            fleet.transcripts[&child].refusal(),
            Some(Refusal::Token),
            "heartbeats: {sends_heartbeats}"
        );
    }
}

#[test]
fn upstream_rejects_invalid_hellos() {
    let encode = |hello| codec::encode_child_frame(&ChildFrame::Hello(Box::new(hello)));
    let with_heartbeat = |heartbeat| encode(Hello { heartbeat, ..hello() });
    let with_versions = |versions| {
        with_heartbeat(Heartbeat {
            subtree: FleetSummary { versions, ..Default::default() },
            ..Default::default()
        })
    };
    let valid = encode(hello());
    let cases = [
        ("a length over the limit", length_prefix(HANDSHAKE_BYTES_MAX + 1)),
        ("an empty frame", frame_of(&[])),
        ("an unknown tag", frame_of(&[9, 0])),
        ("a truncated message", frame_of(&valid[4..valid.len() - 1])),
        ("trailing bytes", frame_of(&[&valid[4..], &[0]].concat())),
        ("another frame", codec::encode_child_frame(&ChildFrame::WantSession)),
        ("a short interval", encode(Hello { heartbeat_interval_ms: 99, ..hello() })),
        ("a long interval", encode(Hello { heartbeat_interval_ms: 60_001, ..hello() })),
        ("a long zone", encode(Hello { zone: Some("z".repeat(64)), ..hello() })),
        ("too many exclusions", encode(Hello { excluded: vec![String::new(); 9], ..hello() })),
        ("too many versions", with_versions(vec![("1".into(), 1); 9])),
        ("a control character", with_versions(vec![("\x1b[2J".into(), 1)])),
        (
            "another scheme",
            with_heartbeat(Heartbeat { relay_address: Some(Address::new("ftp://n1")), ..Default::default() }),
        ),
    ];
    let mut fleet = Fleet::new(1);
    for (name, bytes) in cases {
        let caller = fleet.accept(None);
        fleet.send_bytes(caller, bytes);
        assert_eq!(fleet.transcripts[&caller].refusal(), Some(Refusal::Protocol), "{name}");
    }
    let caller = fleet.accept(None);
    fleet.send_bytes(caller, valid);
    assert!(matches!(fleet.transcripts[&caller].controls[0], Control::Welcome(_)));
}

#[test]
fn upstream_rejects_invalid_frames_of_a_child() {
    let in_session = |frame| codec::encode_child_frame(&ChildFrame::Session { number: 1, frame });
    let open = |count| {
        let root = merkle::RangeDigest { count, sum: 1 };
        in_session(SessionFrame::Open(merkle::TreeSummary { root, ..Default::default() }))
    };
    let request = |count| in_session(SessionFrame::Request(keys(0..count).collect()));
    let cases = [
        ("a length over the limit", vec![length_prefix(MESSAGE_BYTES_MAX + 1)]),
        (
            "entries",
            vec![codec::encode_entries(
                Bounds::default(),
                [(key("k"), Default::default())],
                ValueHashes::PerValue,
            )],
        ),
        ("a second hello", vec![codec::encode_child_frame(&ChildFrame::Hello(Box::new(hello())))]),
        ("a second open", vec![open(1), open(1)]),
        ("a close before the open", vec![in_session(SessionFrame::Close { remainders_match: true })]),
        ("an empty request", vec![open(1), request(0)]),
        ("a long request", vec![open(u64::MAX), request(257)]),
        ("more keys than the child has", vec![open(1), request(2)]),
        ("too many open requests", vec![open(u64::MAX), request(1).repeat(9).into()]),
    ];
    for (name, frames) in cases {
        let mut fleet = Fleet::new(1);
        let child = fleet.connect(None, hello());
        for frame in frames {
            assert!(!fleet.transcripts[&child].is_closed, "{name}");
            fleet.send_bytes(child, frame);
        }
        assert_eq!(fleet.transcripts[&child].refusal(), Some(Refusal::Protocol), "{name}");
    }
}

#[test]
fn follower_drops_upstream_that_sends_invalid_frames() {
    let welcome = codec::encode_control(&Control::Welcome(Welcome {
        lineage: Lineage::of_member(CLUSTER, None),
        digest_key: DIGEST_KEY,
        bounds: Bounds::default(),
        requires_token: false,
    }));
    let long_path = Path { relays: vec![follow::frames::FollowerId(0); 33], ..Path::default() };
    let bomb = FrameCompressor::default().compress(&vec![0; codec::COMPRESSED_BYTES_MAX + 1]).unwrap();
    let bomb = frame_of(&[&[2], &bomb[..]].concat());
    let rejection = codec::FrameError::Compressed(gossip::compression::DecompressError::InvalidSize(
        codec::COMPRESSED_BYTES_MAX,
    ));
    let mut reader = codec::FrameReader::default();
    reader.push(&bomb);
    assert_eq!(reader.next_upstream_frame(codec::ENTRIES_BYTES_MAX), Err(rejection));
    let cases = [
        ("a decompression bomb", vec![welcome.clone(), bomb]),
        ("corrupt compressed entries", vec![welcome.clone(), frame_of(&[2, 0, 0])]),
        ("a long first frame", vec![length_prefix(HANDSHAKE_BYTES_MAX + 1)]),
        ("no welcome", vec![codec::encode_control(&Control::Keepalive)]),
        ("a second welcome", vec![welcome.clone(), welcome.clone()]),
        ("a length over the limit", vec![welcome.clone(), length_prefix(codec::ENTRIES_BYTES_MAX + 1)]),
        ("an unknown message", vec![welcome.clone(), frame_of(&[0, 200])]),
        ("truncated entries", vec![welcome.clone(), frame_of(&[1, 0, 0])]),
        (
            "entries outside a round",
            vec![welcome.clone(), codec::encode_entries(Bounds::default(), [], ValueHashes::PerValue)],
        ),
        (
            "an end without a round",
            vec![welcome.clone(), codec::encode_control(&Control::RoundEnd { root: None })],
        ),
        ("a long path", vec![welcome.clone(), codec::encode_control(&Control::Path(long_path))]),
    ];
    for (name, frames) in cases {
        let now = Duration::ZERO;
        let mut node = TestFollower::start(leaf_config(), MemoryDisk::default(), 1, now);
        let [Action::Dial { id, .. }] = node.poll(now)[..] else { panic!("the follower did not dial") };
        node.handle(Event::Connected { id }, now);
        for bytes in frames {
            node.handle(Event::Received { connection: Connection::Upstream(id), bytes }, now);
        }
        assert!(matches!(node.poll(now).last(), Some(Action::Close { .. })), "{name}");
        let status = node.follower.status();
        assert!(matches!(status.failures[0].kind, FailureKind::Protocol(_)), "{name}: {status:?}");
        assert!(node.follower.served().is_none() && node.follower.next_deadline() > Some(now), "{name}");
    }
}
