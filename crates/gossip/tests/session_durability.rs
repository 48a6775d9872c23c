//! Tests that a session sends data only once it is durable, and does not wait for unrelated writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::clock::Now;
use gossip::membership::MembershipVersion;
use gossip::repair::session::{
    RepairBudget, Session, SessionAction, SessionEnv, SessionFrame, SessionId, SessionOutcome, SessionParams,
    TransferOptions,
};
use merkle::MethodPreference;
use model::{DigestKey, Dot, Entry, Expiry, Hlc, Key, NodeId, Sibling, WriterId};
use storage::{GcBounds, MemoryEngine, Seq, Store};

fn key(n: u64) -> Key {
    Key::new(format!("key {n}")).unwrap()
}

/// Returns the entry of key `n` after `versions` writes, each of which replaces the previous one.
fn entry(n: u64, versions: u64) -> Entry {
    let mut entry = Entry::default();
    for version in 1..=versions {
        let dot = Dot { hlc: Hlc::new(10_000 * version + n, 0), writer: WriterId(1) };
        let value = Bytes::from(vec![version as u8; 40]);
        let context = entry.context().clone();
        entry.write(&context, dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
    }
    entry
}

fn filled_store(versions: impl Iterator<Item = (u64, u64)>) -> Store {
    let store =
        Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
            .unwrap();
    let entries: Vec<(Key, Entry)> = versions.map(|(n, version)| (key(n), entry(n, version))).collect();
    store.merge(&entries).unwrap();
    store
}

fn session_params(peer: u64) -> SessionParams {
    let membership_version = MembershipVersion::default();
    let (stability, rules) = Default::default();
    SessionParams {
        peer: NodeId(peer),
        membership_version,
        behind: false,
        diff_preference: MethodPreference::Auto,
        stability,
        rules,
    }
}

fn session_env(store: &Store) -> SessionEnv<'_> {
    let now = Now { mono: Duration::ZERO, wall_ms: 0 };
    SessionEnv { now, store, budget: RepairBudget::UNLIMITED, options: TransferOptions::ALL }
}

/// A record of the frames sent in a session.
#[derive(Default)]
struct SendLog {
    /// For each side, the kind of each frame and the sequence number that had to be durable first.
    frames: [Vec<(&'static str, Seq)>; 2],
    /// The side and index of each frame that carried the tracked write.
    tracked_frames: Vec<(usize, usize)>,
}

/// Lets a session handle its queued events, and runs its steps immediately. Returns all other actions.
fn run_steps(session: &mut Session, store: &Store) -> Vec<SessionAction> {
    let mut actions = Vec::new();
    while let Some(polled) = session.poll(session_env(store)) {
        for action in polled {
            match action {
                SessionAction::RunStep(step) => {
                    actions.extend(session.handle_step(step.run(store), Duration::ZERO))
                }
                action => actions.push(action),
            }
        }
    }
    actions
}

fn frame_kind(frame: &SessionFrame) -> &'static str {
    match frame {
        SessionFrame::Offers(_) => "offers",
        SessionFrame::Data(_) | SessionFrame::Chunk { .. } => "data",
        SessionFrame::Requests(_) => "requests",
        SessionFrame::Done { .. } => "done",
        _ => "other",
    }
}

/// Runs a session between two stores and records which frames carry the write `tracked_dot`. Calls
/// `after_snapshots` once both sides have taken their snapshots.
fn run_session(stores: &[Store; 2], tracked_dot: Option<Dot>, after_snapshots: impl FnOnce()) -> SendLog {
    run_session_with_hooks(stores, MethodPreference::Auto, tracked_dot, after_snapshots, |_| {})
}

/// Like `run_session`, but also calls `before_delivery` with the kind of each frame.
fn run_session_with_hooks(
    stores: &[Store; 2],
    diff_preference: MethodPreference,
    tracked_dot: Option<Dot>,
    after_snapshots: impl FnOnce(),
    mut before_delivery: impl FnMut(&str),
) -> SendLog {
    let id = SessionId { initiator: NodeId(0), number: 1 };
    let (initiator, open_actions) =
        Session::initiate(id, session_params(1), session_env(&stores[0])).unwrap();
    let Some(SessionAction::Send { frame: SessionFrame::Open(request), .. }) = open_actions.first() else {
        panic!("{open_actions:?}");
    };
    let (responder, actions) = Session::respond(
        id,
        SessionParams { diff_preference, ..session_params(0) },
        request,
        None,
        false,
        session_env(&stores[1]),
    )
    .unwrap()
    .unwrap();
    after_snapshots();
    let mut sides = [initiator, responder];
    let mut queues = [VecDeque::new(), VecDeque::from(actions)];
    queues[1].extend(run_steps(&mut sides[1], &stores[1]));
    let (mut send_log, mut finished) = (SendLog::default(), 0);
    // Loads come first, so a frame's entries are loaded before the next frame arrives.
    let has_load =
        |queue: &VecDeque<SessionAction>| queue.iter().any(|action| matches!(action, SessionAction::Load(_)));
    let mut last_sent = [0; 2];
    while let Some(side) =
        queues.iter().position(has_load).or(queues.iter().position(|queue| !queue.is_empty()))
    {
        let queue = &mut queues[side];
        let index = queue.iter().position(|action| matches!(action, SessionAction::Load(_))).unwrap_or(0);
        let (mut target, mut new_actions) = (side, Vec::new());
        match queue.remove(index).unwrap() {
            SessionAction::Send { frame, required_seq } => {
                last_sent[side] = send_log.frames[side].len();
                send_log.frames[side].push((frame_kind(&frame), required_seq));
                before_delivery(frame_kind(&frame));
                target = 1 - side;
                new_actions = sides[target].handle_frame(frame, session_env(&stores[target]));
            }
            SessionAction::Load(input) => {
                let entries = input.into_entries();
                let mut siblings = entries.iter().flat_map(|(_, entry)| entry.siblings());
                if siblings.any(|sibling| Some(sibling.dot()) == tracked_dot) {
                    send_log.tracked_frames.push((1 - side, last_sent[1 - side]));
                }
                stores[side].load(&entries).unwrap();
                sides[side].handle_stored(Duration::ZERO);
            }
            SessionAction::ScheduleResume => sides[side].resume(Duration::ZERO),
            SessionAction::Flush(seq) => {
                stores[side].flush().unwrap();
                new_actions = sides[side].handle_flushed(seq, session_env(&stores[side]));
            }
            SessionAction::End(SessionOutcome::Identical) => {
                finished += 1;
                continue;
            }
            action => panic!("{action:?}"),
        }
        queues[target].extend(new_actions);
        queues[target].extend(run_steps(&mut sides[target], &stores[target]));
    }
    assert_eq!(finished, 2);
    send_log
}

/// Returns two stores, each of which lacks some keys and has outdated versions of others.
fn diverged_stores() -> [Store; 2] {
    let first =
        filled_store((0..3_000).filter(|n| n % 10 != 3).map(|n| (n, if n % 10 == 5 { 2 } else { 1 })));
    let second =
        filled_store((0..3_000).filter(|n| n % 10 != 4).map(|n| (n, if n % 10 == 6 { 3 } else { 1 })));
    [first, second]
}

#[test]
fn snapshot_data_does_not_wait_for_later_writes() {
    let stores = diverged_stores();
    let snapshot_seqs = [stores[0].last_seq(), stores[1].last_seq()];
    let send_log = run_session(&stores, None, || {});
    assert_eq!(stores[0].root(), stores[1].root());
    for side in 0..2 {
        assert!(stores[side].last_seq() > snapshot_seqs[side], "the side must have merged entries");
        assert!(send_log.frames[side].iter().any(|(kind, _)| *kind == "data"), "{:?}", send_log.frames[side]);
        assert!(
            send_log.frames[side].iter().all(|(_, required_seq)| *required_seq == snapshot_seqs[side]),
            "{:?}",
            send_log.frames[side]
        );
    }
}

#[test]
fn write_after_snapshot_is_sent_only_once_durable() {
    // The side already has these keys and the peer has a different version or none, so the session covers
    // them.
    for (side, keys) in [(0, [5, 16, 24, 1_026, 2_995]), (1, [5, 16, 23, 1_026, 2_995])] {
        for n in keys {
            let stores = diverged_stores();
            let snapshot_seq = stores[side].last_seq();
            let newer = entry(n, 9);
            let dot = newer.siblings()[0].dot();
            let send_log = run_session(&stores, Some(dot), || {
                drop(stores[side].merge(&[(key(n), newer.clone())]).unwrap())
            });
            let [(sender, frame_index)] = send_log.tracked_frames[..] else {
                panic!("side {side}, key {n}: {:?}", send_log.tracked_frames)
            };
            assert_eq!(sender, side);
            let later_frames = &send_log.frames[side][frame_index..];
            assert!(
                later_frames.iter().all(|(_, required_seq)| *required_seq > snapshot_seq),
                "side {side}, key {n}: {later_frames:?}"
            );
        }
    }
}

/// A session keeps the entries that it has scanned. It must not send one that has been overwritten since.
#[test]
fn write_after_unit_scan_replaces_the_scanned_entry() {
    for (side, n) in [(0, 500), (1, 501)] {
        let stores = [0, 1].map(|side| filled_store((0..3_000).map(|n| (n, 1 + u64::from(n % 100 == side)))));
        let (snapshot_seq, newer) = (stores[side].last_seq(), entry(n, 9));
        let write_during_offers = |kind: &str| {
            if kind == "offers" {
                stores[side].merge(&[(key(n), newer.clone())]).unwrap();
            }
        };
        let send_log = run_session_with_hooks(
            &stores,
            MethodPreference::Sketch,
            Some(newer.siblings()[0].dot()),
            || {},
            write_during_offers,
        );
        assert_eq!(stores[0].root(), stores[1].root(), "side {side}");
        let [(_, frame_index)] = send_log.tracked_frames[..] else { panic!("{:?}", send_log.tracked_frames) };
        assert!(send_log.frames[side][frame_index].1 > snapshot_seq, "side {side}");
    }
}

/// The session's own merges overflow the receiver's snapshot, because the keys have more than 16 MiB in total.
#[test]
fn unit_scan_finishes_before_the_snapshot_overflows() {
    for outdated_side in 0..2 {
        let stores = [0, 1].map(|side| {
            let store = filled_store((0..70_000).map(|n| (n, 1)));
            let version = if side == outdated_side { 1 } else { 2 };
            let entries = (0..30_000).map(|n| (Key::new(format!("{n:01000}")).unwrap(), entry(n, version)));
            store.merge(&entries.collect::<Vec<_>>()).unwrap();
            while store.maintain().unwrap() {}
            store
        });
        run_session_with_hooks(&stores, MethodPreference::Sketch, None, || {}, |_| {});
        assert_eq!(stores[0].root(), stores[1].root());
    }
}

#[test]
fn record_frame_with_a_write_after_the_snapshot_is_sent_only_once_durable() {
    let stores = [filled_store((0..3_000).map(|n| (n, 1))), filled_store(std::iter::empty())];
    let (snapshot_seq, newer) = (stores[0].last_seq(), entry(7, 9));
    let send_log = run_session(&stores, Some(newer.siblings()[0].dot()), || {
        drop(stores[0].merge(&[(key(7), newer.clone())]).unwrap())
    });
    let [(0, frame_index)] = send_log.tracked_frames[..] else { panic!("{:?}", send_log.tracked_frames) };
    assert!(send_log.frames[0][frame_index].1 > snapshot_seq, "{:?}", send_log.frames[0]);
    assert_eq!(stores[0].root(), stores[1].root());
}
