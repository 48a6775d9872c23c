//! Tests how a node handles a peer that violates the session protocol. The node must abort the session, count
//! the failure, back off from the peer, leave its store unchanged and continue to repair with other members.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use gossip::bootstrap::{JoinRequest, WireVersions};
use gossip::core::{Event, ReplyId, Status};
use gossip::repair::session::packed::{
    DataItem, EntryRequest, KeyRef, Offer, ValueHashes, pack_data, pack_offers, pack_requests,
};
use gossip::repair::session::{
    AbortReason, CloseFrame, Offers, OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo,
};
use gossip::wire::{Frame, WIRE_VERSION};
use merkle::{RangeDigest, TreeSummary};
use model::{Context, Delta, Dot, Entry, EntrySummary, Expiry, Hlc, Key, Sibling, WriterId};

use crate::support::{TestCluster, id, key, sessions_only};

const FAULTY_PEER: u64 = 2;

/// A cluster in which member 1 is under test and the test impersonates member 2.
struct Harness {
    cluster: TestCluster,
    session_number: u64,
}

/// Returns the `n`-th entry, in token order, of a set of entries that no member has.
fn foreign_entry(n: usize) -> (Key, Entry) {
    let mut keys: Vec<Key> = (0..300).map(|i| key(&format!("strange/{i}"))).collect();
    keys.sort_by_key(|key| (key.token(), key.clone()));
    let dot = Dot { hlc: Hlc::new(1_700_000_000_000, 0), writer: WriterId(99) };
    let mut entry = Entry::default();
    let sibling = Sibling::new(dot, Bytes::from_static(b"strange"), None, Expiry::NEVER);
    entry.write(&Context::default(), dot, Some(sibling));
    (keys[n].clone(), entry)
}

fn data_item(key_ref: KeyRef) -> DataItem {
    let delta = foreign_entry(0).1.into_delta_for(&EntrySummary::default()).unwrap();
    DataItem { key_ref, delta, sibling_bytes: 0 }
}

fn data_frame(items: &[DataItem]) -> SessionFrame {
    SessionFrame::Data(pack_data(items, ValueHashes::PerFrame).0)
}

fn keyed_data_frame(indexes: impl IntoIterator<Item = usize>) -> SessionFrame {
    let items: Vec<DataItem> =
        indexes.into_iter().map(|n| data_item(KeyRef::Explicit(foreign_entry(n).0))).collect();
    data_frame(&items)
}

fn offers_frame(indexes: &[usize], is_last: bool) -> SessionFrame {
    let to_offer = |n: &usize| Offer { key: foreign_entry(*n).0, summary: foreign_entry(*n).1.summary() };
    let packed = pack_offers(&indexes.iter().map(to_offer).collect::<Vec<_>>());
    SessionFrame::Offers(Offers { packed, is_last, truncated: false })
}

fn requests_frame(skipped: u64) -> SessionFrame {
    SessionFrame::Requests(pack_requests(&[EntryRequest {
        skipped_offers: skipped,
        summary: EntrySummary::default(),
    }]))
}

fn close_frame() -> SessionFrame {
    SessionFrame::Close(CloseFrame { remainder: RangeDigest::ZERO, truncated: false })
}

fn truncated_close_frame() -> SessionFrame {
    SessionFrame::Close(CloseFrame { remainder: RangeDigest::ZERO, truncated: true })
}

impl Harness {
    fn new(row_count: usize) -> Self {
        Self::with_config(row_count, 2, |_| {})
    }

    fn with_config(
        row_count: usize,
        member_count: u64,
        configure: impl FnOnce(&mut gossip::core::CoreConfig),
    ) -> Self {
        let mut config = sessions_only();
        config.sessions.enabled = false;
        configure(&mut config);
        let mut cluster = TestCluster::new(member_count, 11, config);
        cluster.run_for(Duration::from_secs(4));
        for i in 0..row_count {
            cluster.put(id(1), &key(&format!("held/{i}")), "v", None);
        }
        cluster.impersonated = Some(id(FAULTY_PEER));
        cluster.run_for(Duration::from_secs(2));
        cluster.intercepted.clear();
        Self { cluster, session_number: 0 }
    }

    fn status(&self) -> Status {
        self.cluster.nodes[&id(1)].status.clone().unwrap()
    }

    fn failure_count(&self, reason: &str) -> u64 {
        self.status().session_failures.get(reason).copied().unwrap_or(0)
    }

    fn send(&mut self, body: SessionFrame) {
        let session_id = SessionId { initiator: id(FAULTY_PEER), number: self.session_number };
        self.cluster.inject_frame(id(FAULTY_PEER), id(1), Frame::Session { id: session_id, body });
        self.cluster.run_for(Duration::from_millis(5));
    }

    /// Opens a session as the faulty peer, claiming to have `claimed_count` entries.
    fn open_session(&mut self, claimed_count: u64) {
        self.session_number += 1;
        let membership_version = self.cluster.nodes[&id(1)].meta.membership.incarnations_version();
        let tree =
            TreeSummary { root: RangeDigest { count: claimed_count, sum: 77 }, ..TreeSummary::default() };
        let request =
            OpenRequest { membership_version, behind: false, tree, stability: StabilityInfo::default() };
        self.send(SessionFrame::Open(Box::new(request)));
    }

    /// Returns the session frames that member 1 has sent since the last call.
    fn take_received(&mut self) -> Vec<SessionFrame> {
        let session_body = |(_, frame)| match frame {
            Frame::Session { body, .. } => Some(body),
            _ => None,
        };
        self.cluster.intercepted.drain(..).filter_map(session_body).collect()
    }

    /// Answers every session of member 1 for `duration`, claiming to have `claimed_count` entries. The peer keeps none
    /// of the data, and reports each session as partial. Returns the number of sessions.
    fn answer_with_partial_sessions(&mut self, claimed_count: u64, duration: Duration) -> usize {
        let (end, mut session_count) = (self.cluster.now + duration, 0);
        while self.cluster.now < end && session_count < 100 {
            self.cluster.run_for(Duration::from_millis(5));
            for (_, frame) in std::mem::take(&mut self.cluster.intercepted) {
                let Frame::Session { id: session_id, body } = frame else { continue };
                let replies = match body {
                    SessionFrame::Open(request) => {
                        session_count += 1;
                        let root = RangeDigest { count: claimed_count, sum: 77 };
                        let tree = Box::new(TreeSummary { root, ..TreeSummary::default() });
                        let stability =
                            StabilityInfo { vector: None, publications: Vec::new(), ..request.stability };
                        let mut replies = vec![SessionFrame::Opened(OpenResponse::Different {
                            behind: false,
                            tree,
                            stability,
                        })];
                        if claimed_count < request.tree.root.count {
                            replies.push(offers_frame(&[], true));
                        }
                        replies
                    }
                    SessionFrame::Offers(Offers { is_last: true, .. }) => vec![truncated_close_frame()],
                    SessionFrame::Close(_) if claimed_count < 2 => vec![truncated_close_frame()],
                    done @ SessionFrame::Done { .. } => vec![done],
                    _ => Vec::new(),
                };
                for body in replies {
                    self.cluster.inject_frame(
                        id(FAULTY_PEER),
                        id(1),
                        Frame::Session { id: session_id, body },
                    );
                }
            }
        }
        session_count
    }

    fn is_session_finished(&self) -> bool {
        self.status().repairs.iter().all(|report| report.outcome.is_some())
    }
}

/// Sends `frames` in a new session, and asserts that member 1 treats the last frame as a protocol violation
/// and leaves its store unchanged.
fn assert_protocol_violation(row_count: usize, claimed_count: u64, case: &str, frames: Vec<SessionFrame>) {
    let mut harness = Harness::new(row_count);
    let root_before = harness.cluster.nodes[&id(1)].store.root();
    harness.open_session(claimed_count);
    assert!(!harness.is_session_finished(), "{case}: the session did not start");
    for frame in frames {
        assert!(
            !harness.is_session_finished(),
            "{case}: the session ended too early: {:?}",
            harness.status().session_failures
        );
        harness.send(frame);
    }
    assert!(harness.is_session_finished(), "{case}: the session did not end");
    assert_eq!(harness.failure_count("protocol"), 1, "{case}: {:?}", harness.status().session_failures);
    assert_eq!(harness.cluster.nodes[&id(1)].store.root(), root_before, "{case}");
    assert!(
        harness.take_received().contains(&SessionFrame::Abort(AbortReason::Protocol)),
        "{case}: the peer received no abort frame"
    );
    let report = harness.status().repairs[0].clone();
    assert_eq!(report.outcome, Some(api::RepairOutcome::Failed), "{case}: {report:?}");
    // Member 1 backs off from the peer, so it declines the next open request.
    harness.open_session(claimed_count);
    assert!(
        harness.take_received().contains(&SessionFrame::Opened(OpenResponse::Busy)),
        "{case}: member 1 did not back off"
    );
    harness.cluster.run_for(Duration::from_millis(1_100));
    harness.open_session(claimed_count);
    assert!(
        !harness.take_received().contains(&SessionFrame::Opened(OpenResponse::Busy)),
        "{case}: the backoff did not expire"
    );
}

/// Member 1 has two rows and the faulty peer claims 128, so member 1 is the offerer.
#[test]
fn rejects_protocol_violations_by_requester() {
    let wrong_hash = {
        let mut bytes =
            pack_data(&[data_item(KeyRef::Explicit(foreign_entry(0).0))], ValueHashes::PerValue).0.to_vec();
        let offset = bytes.windows(7).rposition(|window| window == b"strange").unwrap();
        bytes[offset] ^= 1;
        SessionFrame::Data(Bytes::from(bytes))
    };
    let cases: Vec<(&str, Vec<SessionFrame>)> = vec![
        ("request for a nonexistent offer", vec![requests_frame(2)]),
        ("request far beyond the last offer", vec![requests_frame(u64::MAX)]),
        ("request after the last offer was requested", vec![requests_frame(1), requests_frame(0)]),
        ("data for a nonexistent offer", vec![data_frame(&[data_item(KeyRef::Offered(2))])]),
        ("unrequested data", vec![data_frame(&[data_item(KeyRef::NextRequested)])]),
        ("data out of order", vec![keyed_data_frame([5, 4])]),
        ("offers from the requester", vec![offers_frame(&[1], true)]),
        ("more entries than claimed", vec![keyed_data_frame(0..129)]),
        ("value that does not match its hash", vec![wrong_hash]),
        ("malformed data", vec![SessionFrame::Data(Bytes::from_static(&[7; 40]))]),
        ("malformed requests", vec![SessionFrame::Requests(Bytes::from_static(&[0xff; 40]))]),
        ("credit for unsent frames", vec![SessionFrame::Credit { offer_frames: 9, data_bytes: 0 }]),
        ("credit beyond the window", vec![SessionFrame::Credit { offer_frames: 0, data_bytes: 16 << 20 }]),
        (
            "chunk of an oversized frame",
            vec![SessionFrame::Chunk { remaining: u64::MAX, bytes: Bytes::from_static(b"x") }],
        ),
        (
            "chunks whose remaining length does not decrease",
            vec![
                SessionFrame::Chunk { remaining: 100, bytes: Bytes::from_static(b"x") },
                SessionFrame::Chunk { remaining: 100, bytes: Bytes::from_static(b"x") },
            ],
        ),
        ("empty chunk", vec![SessionFrame::Chunk { remaining: 100, bytes: Bytes::new() }]),
        (
            "data between chunks",
            vec![
                SessionFrame::Chunk { remaining: 9, bytes: Bytes::from_static(b"x") },
                keyed_data_frame([0]),
            ],
        ),
        (
            "close between chunks",
            vec![SessionFrame::Chunk { remaining: 9, bytes: Bytes::from_static(b"x") }, close_frame()],
        ),
        (
            "more requests than offers",
            vec![
                SessionFrame::Credit { offer_frames: 0, data_bytes: 0 },
                requests_frame(0),
                requests_frame(0),
                requests_frame(0),
            ],
        ),
        (
            "done before close",
            vec![SessionFrame::Done { has_invalid_deltas: false, has_unmerged_keys: false }],
        ),
        ("open response without a request", vec![SessionFrame::Opened(OpenResponse::Busy)]),
    ];
    for (case, frames) in cases {
        assert_protocol_violation(2, 128, case, frames);
    }
}

/// Member 1 has 200 rows and the faulty peer claims two, so the faulty peer is the offerer.
#[test]
fn rejects_protocol_violations_by_offerer() {
    let empty_offers =
        SessionFrame::Offers(Offers { packed: pack_offers(&[]), is_last: false, truncated: false });
    let cases: Vec<(&str, Vec<SessionFrame>)> = vec![
        ("offers out of order", vec![offers_frame(&[7, 3], true)]),
        ("offers out of order across frames", vec![offers_frame(&[7], false), offers_frame(&[3], true)]),
        ("duplicate offers", vec![offers_frame(&[3], false), offers_frame(&[3], false)]),
        ("offers after the last frame", vec![offers_frame(&[3], true), offers_frame(&[4], true)]),
        ("empty offers frame", vec![empty_offers]),
        ("requests from the offerer", vec![requests_frame(0)]),
        ("response without a request", vec![data_frame(&[data_item(KeyRef::NextRequested)])]),
        ("unrequested entry", vec![keyed_data_frame([0])]),
        ("data that refers to an offer", vec![data_frame(&[data_item(KeyRef::Offered(0))])]),
        ("close with unanswered requests", vec![offers_frame(&[3, 4], true), close_frame()]),
        ("close before the last offer", vec![close_frame()]),
        (
            "malformed offers",
            vec![SessionFrame::Offers(Offers {
                packed: Bytes::from_static(&[0xff; 60]),
                is_last: true,
                truncated: false,
            })],
        ),
    ];
    for (case, frames) in cases {
        assert_protocol_violation(200, 2, case, frames);
    }
}

#[test]
fn duplicate_open_aborts_session() {
    let mut harness = Harness::new(2);
    harness.open_session(128);
    harness.session_number -= 1;
    harness.open_session(128);
    assert!(harness.is_session_finished());
    assert_eq!(harness.failure_count("protocol"), 1);
}

#[test]
fn duplicate_data_aborts_session() {
    let mut harness = Harness::new(2);
    harness.open_session(128);
    harness.send(keyed_data_frame([3, 4]));
    assert!(!harness.is_session_finished());
    assert_eq!(harness.cluster.nodes[&id(1)].store.counts().keys, 4, "the first frame must be applied");
    harness.send(keyed_data_frame([3, 4]));
    assert!(harness.is_session_finished());
    assert_eq!(
        (harness.failure_count("protocol"), harness.cluster.nodes[&id(1)].store.counts().keys),
        (1, 4)
    );
}

/// A throttled node grants no credit, and a peer that keeps sending must not be able to exhaust its memory.
#[test]
fn data_beyond_credit_aborts_session() {
    let mut harness = Harness::with_config(2, 2, |config| {
        config.governor.max_bytes_per_second = NonZeroU64::new(1);
    });
    harness.open_session(10_000_000);
    let mut sent = 0;
    while !harness.is_session_finished() {
        harness.send(SessionFrame::Chunk {
            remaining: (1 << 30) - sent * (512 << 10),
            bytes: vec![0; 512 << 10].into(),
        });
        sent += 1;
        assert!(sent <= 14, "{sent} frames of 512 KiB were accepted without credit");
    }
    assert_eq!(harness.failure_count("protocol"), 1);
}

#[test]
fn false_counts_and_echoed_frames_leave_store_unchanged() {
    for claimed_count in [199, 200, 201, 1_000, u64::MAX] {
        let mut harness = Harness::new(200);
        let root_before = harness.cluster.nodes[&id(1)].store.root();
        harness.open_session(claimed_count);
        let received = harness.take_received();
        // Repeatedly echo member 1's own frames back to it.
        for frame in received.into_iter().cycle().take(50) {
            harness.send(frame);
        }
        harness.cluster.run_for(Duration::from_secs(16));
        assert!(harness.is_session_finished(), "{claimed_count}");
        let failed: u64 = harness.status().session_failures.values().sum();
        assert!(failed > 0, "{claimed_count}: {:?}", harness.status().session_failures);
        assert_eq!(harness.cluster.nodes[&id(1)].store.root(), root_before, "{claimed_count}");
    }
}

/// A silent peer times out after 15 s. Meanwhile, the node still repairs with other members.
#[test]
fn stalled_peer_times_out_without_delaying_others() {
    let mut harness = Harness::with_config(2, 3, |_| {});
    harness.open_session(128);
    assert!(!harness.is_session_finished());
    harness.cluster.handle_event(id(3), gossip::core::Event::RepairRequest { peer: id(1) });
    harness.cluster.run_for(Duration::from_secs(10));
    assert!(!harness.is_session_finished(), "the session timed out too early");
    assert_eq!(harness.cluster.nodes[&id(3)].store.counts().keys, 2, "member 3 must be repaired");
    harness.cluster.run_for(Duration::from_secs(9));
    assert_eq!(harness.failure_count("timed_out"), 1);
}

#[test]
fn replaced_session_is_not_reported_as_lost_peer() {
    let mut harness = Harness::new(2);
    harness.open_session(128);
    harness.open_session(128);
    assert_eq!((harness.failure_count("replaced"), harness.failure_count("peer_gone")), (1, 0));
}

/// Every byte counts as progress, but the throughput is below the minimum.
#[test]
fn drops_peer_that_sends_frame_byte_by_byte() {
    let mut harness = Harness::new(2);
    harness.open_session(128);
    for _ in 0..62 {
        harness.cluster.handle_event(id(1), Event::PartialFrame { peer: id(FAULTY_PEER), bytes: 1 });
        harness.cluster.run_for(Duration::from_secs(5));
    }
    assert_eq!((harness.failure_count("overlong"), harness.failure_count("timed_out")), (1, 0));
}

/// Keepalives alone must not let a peer occupy a session slot forever.
#[test]
fn drops_peer_that_sends_only_keepalives() {
    let mut harness = Harness::new(2);
    harness.open_session(128);
    let mut seconds = 0;
    while !harness.is_session_finished() {
        harness.send(SessionFrame::Credit { offer_frames: 0, data_bytes: 0 });
        harness.cluster.run_for(Duration::from_secs(5));
        seconds += 5;
        assert!(seconds < 130);
    }
    assert_eq!(harness.failure_count("timed_out"), 1);
    assert!(seconds > 110);
}

/// In the first case the sessions carry no entries. In the second, the peer takes the same 1,200 entries each time.
#[test]
fn backs_off_from_peer_whose_partial_sessions_make_no_progress() {
    for (row_count, claimed_count) in [(2, 128), (1_200, 1)] {
        let mut harness = Harness::with_config(0, 2, |config| config.sessions.enabled = true);
        for i in 0..row_count {
            harness.cluster.put(id(1), &key(&format!("held/{i}")), "v", None);
        }
        let session_count = harness.answer_with_partial_sessions(claimed_count, Duration::from_secs(120));
        let failures = harness.status().session_failures;
        assert!(
            (5..=12).contains(&session_count),
            "{row_count} rows: {session_count} sessions, {failures:?}"
        );
        assert!(harness.failure_count("no_progress") >= 4, "{row_count} rows: {failures:?}");

        // The peer recovers. The backoff expires, and the repair completes.
        harness.cluster.impersonated = None;
        harness.cluster.run_for(Duration::from_secs(330));
        harness.cluster.assert_converged();
    }
}

/// A request overrides the backoff, so it must end with the first session that counts as failed.
#[test]
fn requested_repair_fails_if_partial_sessions_make_no_progress() {
    let mut harness = Harness::new(2);
    // Learning the peer's incarnation would abort the first session.
    harness.cluster.connect(id(1), id(FAULTY_PEER));
    harness.cluster.handle_event(id(1), Event::RepairRequest { peer: id(FAULTY_PEER) });
    assert_eq!(harness.answer_with_partial_sessions(128, Duration::from_secs(20)), 2);
    let outcomes: Vec<_> = harness.status().repairs.iter().map(|report| report.outcome).collect();
    assert_eq!(outcomes, [Some(api::RepairOutcome::Failed), Some(api::RepairOutcome::More)]);
}

/// Each of three members waits for the next one to respond to its open request. The cycle breaks because a
/// waiting member yields to a peer with a smaller ID.
#[test]
fn cyclic_session_opens_do_not_deadlock() {
    let mut config = sessions_only();
    config.sessions.enabled = false;
    let mut cluster = TestCluster::new(3, 13, config);
    cluster.run_for(Duration::from_secs(4));
    // Let the members meet first, because learning of a new incarnation would abort the open sessions.
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        cluster.handle_event(id(from), gossip::core::Event::RepairRequest { peer: id(to) });
        cluster.run_for(Duration::from_secs(1));
    }
    for member in 1..=3 {
        for i in 0..50 {
            cluster.put(id(member), &key(&format!("{member}/{i}")), "v", None);
        }
    }
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        cluster.handle_event(id(from), gossip::core::Event::RepairRequest { peer: id(to) });
    }
    cluster.run_for(Duration::from_secs(5));
    cluster.assert_converged();
    for member in 1..=3 {
        let status = cluster.nodes[&id(member)].status.clone().unwrap();
        assert!(
            status.session_failures.keys().all(|kind| kind.contains("gone")),
            "{:?}",
            status.session_failures
        );
        let received: u64 = status.repairs.iter().map(|report| report.received).sum();
        assert_eq!(received, 100, "no entry may be fetched twice");
    }
}

/// Random corruption of session frames must not crash a node or prevent later repair.
#[test]
fn converges_after_frame_corruption_stops() {
    for seed in 0..12 {
        let mut cluster = TestCluster::new(2, 100 + seed, sessions_only());
        cluster.run_for(Duration::from_secs(4));
        for i in 0..400 {
            let node = id(1 + i % 2);
            cluster.put(node, &key(&format!("k{i}")), &"v".repeat(i as usize % 90), None);
        }
        cluster.corrupt_frames_from = Some((id(1 + seed % 2), 0.3));
        cluster.run_for(Duration::from_secs(60));
        cluster.corrupt_frames_from = None;
        // By now, the backoff between the peers has grown to minutes.
        cluster.run_for(Duration::from_secs(330));
        cluster.assert_converged();
        // There can be extra keys. Only the entry's digest binds a key to its value, and the digest is not
        // sent, so a corrupted key looks like a new key. In production, the transport prevents such
        // corruption.
        assert!(cluster.nodes[&id(1)].store.counts().keys >= 400, "seed {seed}: keys were lost");
    }
}

#[test]
fn empty_delta_resolves_to_empty_entry() {
    assert_eq!(Delta::default().resolve(&Entry::default()), Ok(Entry::default()));
}

/// A node that has just started dials the unknown addresses from which it receives join requests. The
/// requesters must not be able to cause an unlimited number of such attempts.
#[test]
fn alternate_address_attempts_are_bounded() {
    let mut cluster = TestCluster::new(2, 12, sessions_only());
    cluster.run_for(Duration::from_secs(4));
    cluster.kill(id(2));
    cluster.restart(id(1));
    let cluster_id = cluster.nodes[&id(1)].meta.cluster;
    for n in 100..1_100 {
        let request = JoinRequest {
            node: id(n),
            name: format!("n{n}"),
            gossip: format!("stranger-{n}:7711"),
            http: format!("stranger-{n}:7710"),
            wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
            can_found: false,
            cluster: Some(cluster_id),
        };
        let request = request.encode().into();
        cluster.handle_event(
            id(1),
            Event::JoinRequest { reply: ReplyId(n), request, is_address_verified: false },
        );
    }
    let usage = cluster.nodes[&id(1)].core.resource_usage();
    let attempts = usage.iter().find(|resource| resource.name == "alternate address attempts").unwrap();
    assert_eq!((attempts.count, attempts.limit), (64, 64));
    assert!(usage.iter().all(|resource| resource.count <= resource.limit), "{usage:?}");
}
