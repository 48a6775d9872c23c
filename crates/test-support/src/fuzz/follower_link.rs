//! Fuzzes both ends of the connection between a follower and its upstream.
//!
//! The input of a running upstream or follower is a *script*, which is a sequence of steps. A step is a pause in
//! units of 100 ms (1 byte), a length (2 bytes, big-endian), and that many bytes from the peer.

use std::time::Duration;

use bytes::Bytes;
use follow::codec::{self, ENTRIES_BYTES_MAX, FrameReader, MESSAGE_BYTES_MAX};
use follow::frames::{ChildFrame, UpstreamFrame};
use follow::{Action, Connection, Event, FleetSummary, FollowerMeta};
use gossip::repair::session::packed::ValueHashes;

use crate::followers::{
    HEARTBEAT_INTERVAL, MemoryDisk, TestFollower, TestMember, at, fill, key, leaf_config,
};

/// The first byte of an input is an index into this list. `"upstream"` and `"follower"` are followed by a script,
/// and the others by the bytes to decode.
pub const INPUT_KINDS: [&str; 6] =
    ["child-frames", "upstream-frames", "meta", "summary", "upstream", "follower"];

const PAUSE_UNIT: Duration = Duration::from_millis(100);
/// A state machine that needs more polls at one instant is in a busy loop.
const POLLS_MAX: usize = 10_000;
/// A silence that exceeds three of the longest heartbeat intervals.
const LONG_SILENCE: Duration = Duration::from_secs(181);

/// The fuzz target `follower_link`.
pub fn follower_link(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match INPUT_KINDS.get(usize::from(*kind)).copied() {
        Some("child-frames") => {
            for frame in read_child_frames(bytes) {
                assert_eq!(read_child_frames(&codec::encode_child_frame(&frame)), [frame]);
            }
        }
        Some("upstream-frames") => {
            for frame in read_upstream_frames(bytes) {
                assert_eq!(read_upstream_frames(&encode_upstream_frame(&frame)), [frame]);
            }
        }
        Some("meta") => {
            let Ok(meta) = FollowerMeta::decode(bytes) else { return };
            assert_eq!(FollowerMeta::decode(&meta.encode()), Ok(meta));
        }
        Some("summary") => {
            let Ok(summary) = FleetSummary::decode(bytes) else { return };
            // A node adds up its children's summaries, and its own upstream must accept the sum.
            let mut sum = summary.clone();
            sum.add(&summary);
            assert_eq!(FleetSummary::decode(&sum.encode()), Ok(sum));
        }
        Some("upstream") => _ = run_upstream(bytes),
        Some("follower") => _ = run_follower(bytes),
        _ => {}
    }
}

/// Returns the member that receives the scripts of the kind `"upstream"`.
pub fn member() -> TestMember {
    let mut member = TestMember::new(1);
    fill(&member.store, (0..40).map(|n| key(format!("k{n}"))), 1, "value");
    member.status.gc.watermark = at(5);
    member
}

/// Returns the follower that receives the scripts of the kind `"follower"`. It lacks two of the member's keys,
/// and has one that the member has deleted.
pub fn follower() -> TestFollower {
    let disk = MemoryDisk::synced();
    fill(disk.store(), (2..41).map(|n| key(format!("k{n}"))), 1, "value");
    TestFollower::start(leaf_config(), disk, 1, Duration::ZERO)
}

/// Sends a script to the member as a child. Returns the frames that the member has sent.
pub fn run_upstream(script: &[u8]) -> Vec<UpstreamFrame> {
    let (mut member, mut now, mut sent) = (member(), Duration::ZERO, Vec::new());
    let root = member.store.root();
    member.handle(Event::Accepted { id: 1, access_token: None, features: follow::LinkFeatures::ALL }, now);
    for (pause, bytes) in decode_script(script) {
        now += pause;
        member.handle(Event::Received { connection: Connection::Child(1), bytes }, now);
        for chunk in poll_until_idle(now, || (member.poll(now), member.upstream.next_deadline())) {
            sent.push(read_upstream_frames(&chunk).pop().expect("the upstream sent an invalid frame"));
        }
    }
    member.poll(now + LONG_SILENCE);
    assert!(!member.upstream.has_connections(), "the upstream kept a silent child");
    assert_eq!(member.store.root(), root, "a child changed the upstream's data");
    sent
}

/// Sends a script to the follower as its upstream. Returns the follower.
pub fn run_follower(script: &[u8]) -> TestFollower {
    let (mut node, mut now) = (follower(), Duration::ZERO);
    let [Action::Dial { id, .. }] = node.poll(now)[..] else { panic!("the follower did not dial its seed") };
    node.handle(Event::Connected { id }, now);
    for (pause, bytes) in decode_script(script) {
        now += pause;
        let (old_lineage, old_bounds) = node.follower.status().replica.unwrap();
        node.handle(Event::Received { connection: Connection::Upstream(id), bytes }, now);
        for chunk in poll_until_idle(now, || (node.poll(now), node.follower.next_deadline())) {
            assert_eq!(read_child_frames(&chunk).len(), 1, "the follower sent an invalid frame");
        }
        let (lineage, bounds) = node.follower.status().replica.unwrap();
        assert!(lineage.succeeds(&old_lineage) || (lineage == old_lineage && bounds.includes(old_bounds)));
        assert!(node.follower.served().is_some(), "the follower stopped serving reads");
    }
    node.poll(now + HEARTBEAT_INTERVAL * 3);
    let status = node.follower.status();
    assert_eq!((status.link, status.store_error), (None, None));
    assert!(node.follower.next_deadline().is_some(), "the follower does not search again");
    node
}

/// Polls until the deadline is in the future, and returns the frames that were sent.
fn poll_until_idle(now: Duration, mut poll: impl FnMut() -> (Vec<Action>, Option<Duration>)) -> Vec<Bytes> {
    let mut sent = Vec::new();
    for _ in 0..POLLS_MAX {
        let (actions, deadline) = poll();
        for action in actions {
            if let Action::Send { chunks, .. } = action {
                sent.extend(chunks);
            }
        }
        if deadline.is_none_or(|deadline| deadline > now) {
            return sent;
        }
    }
    panic!("the deadline stays in the past");
}

pub fn encode_step(pause: Duration, bytes: &[u8]) -> Vec<u8> {
    let pause = u8::try_from(pause.as_millis() / PAUSE_UNIT.as_millis()).unwrap();
    [&[pause][..], &u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn decode_script(mut script: &[u8]) -> impl Iterator<Item = (Duration, Bytes)> {
    std::iter::from_fn(move || {
        let (&[pause, high, low], rest) = script.split_first_chunk()?;
        let (bytes, rest) = rest.split_at(rest.len().min(u16::from_be_bytes([high, low]).into()));
        script = rest;
        Some((PAUSE_UNIT * pause.into(), Bytes::copy_from_slice(bytes)))
    })
}

/// Returns the frames before the first incomplete or invalid one.
pub fn read_child_frames(bytes: &[u8]) -> Vec<ChildFrame> {
    let mut reader = FrameReader::default();
    reader.push(bytes);
    std::iter::from_fn(|| reader.next_child_frame(MESSAGE_BYTES_MAX).ok()?).collect()
}

/// Returns the frames before the first incomplete or invalid one.
pub fn read_upstream_frames(bytes: &[u8]) -> Vec<UpstreamFrame> {
    let mut reader = FrameReader::default();
    reader.push(bytes);
    std::iter::from_fn(|| reader.next_upstream_frame(ENTRIES_BYTES_MAX).ok()?).collect()
}

pub fn encode_upstream_frame(frame: &UpstreamFrame) -> Bytes {
    match frame {
        UpstreamFrame::Control(control) => codec::encode_control(control),
        UpstreamFrame::Patch { bounds, key, patch } => codec::encode_patch(*bounds, key, patch),
        UpstreamFrame::Entries { bounds, entries } => {
            codec::encode_entries(*bounds, entries.iter().cloned(), ValueHashes::PerValue)
        }
    }
}
