//! Golden-file tests for the encodings of wire messages and node metadata.
//!
//! The expected bytes are in `tests/frozen`. The string next to each example is only an opaque key into the
//! golden file, and its wording has no meaning. The `each!` macro checks that a list has an example of every
//! enum variant.
//!
//! The field values are arbitrary. The `stability` module explains the terms of tombstone garbage collection,
//! such as watermark, horizon and publication.

use std::num::{NonZeroU64, NonZeroU128};

use bytes::Bytes;
use merkle::{DiffEstimator, DiffMessage, RangeDigest, TokenPrefix, TreeSummary};
use model::{
    ClusterId, Context, Delta, DigestKey, Dot, Entry, EntrySummary, Expiry, Hlc, Key, NodeId, Sibling,
    SpanRef, WriterId,
};
use test_support::golden::{GoldenFile, each};

use crate::bootstrap::{ClusterSummary, JoinRejection, JoinRequest, JoinResponse, WireVersions};
use crate::membership::{Addition, ContactRecord, Membership, MembershipVersion, Removal};
use crate::meta::Meta;
use crate::promise::{PromiseDecision, PromiseRejection, PromiseRequest, PromiseResponse, Promises};
use crate::quorum::{self, DigestCheck, KeyRequest, KeyResponse};
use crate::ranges::{RangeRequest, RangeSummary};
use crate::session::packed::{DataItem, EntryRequest, KeyRef, Offer, pack_data, pack_offers, pack_requests};
use crate::session::{
    AbortReason, CloseFrame, Offers, OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo,
};
use crate::stability::{
    BehindReason, MemberIndex, PackedPublication, PackedVector, Publication, PublicationTable,
    PublisherState, ReconfigurationHash, StabilityState, SummaryVector, SyncTimes,
};
use crate::wire::{self, Frame, Rumor};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const DIGEST_KEY: DigestKey = DigestKey([9; 32]);
/// The base time for all timestamps in these tests.
const START_MS: u64 = 1_700_000_000_000;
const TRACE: SpanRef = SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MAX };

/// Returns the timestamp `ms` milliseconds after `START_MS`.
fn at(ms: u64) -> Hlc {
    Hlc::new(START_MS + ms, 0)
}

fn key(text: &'static str) -> Key {
    Key::new(text.as_bytes()).unwrap()
}

/// Returns a membership of four nodes. One of them is leaving, and another was removed.
fn membership() -> Membership {
    let mut membership = Membership::default();
    for n in 1..=4 {
        let id = NodeId(n << 56);
        membership
            .add(id, Addition { added_at: at(n), introducer: NodeId(1 << 56), name: format!("n{n}") })
            .unwrap();
        let (gossip, http) = (format!("n{n}.example:7001"), format!("n{n}.example:7000"));
        membership.set_contact(id, ContactRecord { stamp: at(10 * n), gossip, http }).unwrap();
    }
    membership.mark_leaving(NodeId(3 << 56), at(50)).unwrap();
    membership.remove(NodeId(4 << 56), Removal { removed_at: at(60), removed_by: NodeId(2 << 56) }).unwrap();
    membership
}

fn promise_request() -> PromiseRequest {
    PromiseRequest {
        evictor: NodeId(1 << 56),
        target: NodeId(2 << 56),
        stamp: at(70),
        membership_version: membership().member_set_hash(),
    }
}

/// Returns an entry with two siblings, one of which has an expiry and a content type.
fn entry() -> Entry {
    let mut entry = Entry::default();
    let expires = Expiry::at(at(1_000_000));
    for (n, content_type, expiry) in [(1, None, Expiry::NEVER), (2, Some("text/plain".to_owned()), expires)] {
        let dot = Dot { hlc: Hlc::new(START_MS + n, n as u16 - 1), writer: WriterId(n) };
        entry.write(
            &Context::default(),
            dot,
            Some(Sibling::new(dot, "a value".into(), content_type, expiry)),
        );
    }
    entry
}

fn tombstone() -> Entry {
    let (mut entry, context) = (entry(), entry().context().clone());
    entry.write(&context, Dot { hlc: at(5), writer: WriterId(1) }, None);
    entry
}

fn stability_info() -> StabilityInfo {
    let membership = membership();
    let members: Vec<NodeId> = membership.members().collect();
    let member_index = MemberIndex { members: &members, version: membership.member_set_hash() };
    let vector: SummaryVector =
        members.iter().zip(1..).map(|(id, n)| (*id, Hlc::new(START_MS + 9_000 * n, n as u16))).collect();
    let publisher = PublisherState {
        membership_version: member_index.version,
        reconfigured_at: at(100),
        unvalidated: true,
    };
    let mut publication = Publication::new(members[0], publisher, &vector, &PublicationTable::default());
    publication.reconfiguration_times_hash = ReconfigurationHash::from_times([(members[0], Some(at(1)))]);
    publication.sync_times = SyncTimes::new([(members[1], START_MS)]);
    StabilityInfo {
        watermark: Hlc::new(START_MS, 0),
        horizon: Hlc::new(START_MS + 10_000, 0),
        all_behind: false,
        unvalidated: true,
        published_at: at(30_000),
        vector: Some(PackedVector::pack(member_index, at(30_000), &vector)),
        publications: vec![
            PackedPublication::pack(member_index, at(30_000), members[0], &publication).unwrap(),
        ],
    }
}

fn tree_summary() -> Box<TreeSummary> {
    let mut estimator = DiffEstimator::default();
    estimator.update(7, None, Some(u128::MAX));
    Box::new(TreeSummary { root: RangeDigest { count: 300, sum: u128::MAX / 3 }, leaf_bits: 12, estimator })
}

fn session_frames() -> Vec<(&'static str, SessionFrame)> {
    let offers = [
        Offer { key: key("a"), summary: entry().summary() },
        Offer { key: key("b"), summary: tombstone().summary() },
    ];
    let requests = [
        EntryRequest { skipped_offers: 0, summary: EntrySummary::default() },
        EntryRequest { skipped_offers: 300, summary: entry().summary() },
    ];
    let full_delta = entry().into_delta_for(&EntrySummary::default()).unwrap();
    let (mut first_sibling_only, sibling) = (Entry::default(), entry().siblings()[0].clone());
    first_sibling_only.write(&Context::default(), sibling.dot(), Some(sibling));
    let partial_delta = entry().into_delta_for(&first_sibling_only.summary()).unwrap();
    let item = |key_ref, delta: &Delta| DataItem { key_ref, delta: delta.clone(), sibling_bytes: 0 };
    let data = [
        item(KeyRef::Explicit(key("a")), &full_delta),
        item(KeyRef::Offered(2), &partial_delta),
        item(KeyRef::NextRequested, &Delta::default()),
    ];
    let open = OpenRequest {
        membership_version: membership().member_set_hash(),
        behind: true,
        tree: *tree_summary(),
        stability: stability_info(),
    };
    let (diff, _): (DiffMessage, _) =
        bincode::serde::decode_from_slice(&[2, 1, 5], bincode::config::standard()).unwrap();
    let remainder = tree_summary().root;
    let mut frames = each!(SessionFrame {
        Open "open" = SessionFrame::Open(Box::new(open)),
        Diff "find" = SessionFrame::Diff(diff),
        Offers "names" = SessionFrame::Offers(Offers { packed: pack_offers(&offers), is_last: true, truncated: false }),
        Requests "wants" = SessionFrame::Requests(pack_requests(&requests)),
        Data "data" = SessionFrame::Data(pack_data(&data).0.into()),
        Chunk "a piece" = SessionFrame::Chunk { remaining: 70_000, bytes: Bytes::from_static(b"piece") },
        Credit "taken" = SessionFrame::Credit { offer_frames: 3, data_bytes: 1 << 20 },
        Close "close" = SessionFrame::Close(CloseFrame { remainder, truncated: true }),
        Done "done" = SessionFrame::Done { has_invalid_deltas: true, has_unmerged_keys: false },
        Opened "busy" = SessionFrame::Opened(OpenResponse::Busy),
        Abort "abort" = SessionFrame::Abort(AbortReason::Protocol),
    });
    let open_responses = each!(OpenResponse {
        Identical "identical" = OpenResponse::Identical { behind: false, stability: StabilityInfo::default() },
        Different "differ" = OpenResponse::Different { behind: true, tree: tree_summary(), stability: stability_info() },
        MembershipMismatch "the roster first" = OpenResponse::MembershipMismatch(Box::new(membership())),
        Busy "busy, by itself" = OpenResponse::Busy,
        GcBoundsMismatch "watermark and horizon first" = OpenResponse::GcBoundsMismatch(stability_info()),
    });
    let aborts = each!(AbortReason {
        Protocol "abort: protocol" = AbortReason::Protocol,
        SnapshotLost "abort: view lost" = AbortReason::SnapshotLost,
        TimedOut "abort: timed out" = AbortReason::TimedOut,
        TooSlow "abort: overlong" = AbortReason::TooSlow,
        Stopped "abort: stopped" = AbortReason::Stopped,
        RemainderMismatch "abort: unequal" = AbortReason::RemainderMismatch,
        NotMember "abort: not a member" = AbortReason::NotMember,
        Busy "abort: busy" = AbortReason::Busy,
    });
    frames.extend(open_responses.into_iter().map(|(name, response)| (name, SessionFrame::Opened(response))));
    frames.extend(aborts.into_iter().map(|(name, reason)| (name, SessionFrame::Abort(reason))));
    frames
}

/// Returns examples of key requests, key responses and promise responses.
fn request_frames() -> Vec<(&'static str, Frame)> {
    let request_frame = |operation| {
        Frame::KeyRequest(Box::new(KeyRequest {
            request_id: 7,
            key: key("a"),
            operation,
            trace: Some(TRACE),
        }))
    };
    let requests = each!(KeyOp {
        Write "keep this" = KeyOp::Write { entry: entry(), informed_members: vec![NodeId(1)] },
        Read "show what you hold" = KeyOp::Read { known_digest: u128::MAX },
    });
    let response_frame = |response| Frame::KeyResponse { request_id: 7, watermark: at(0), response };
    let responses = each!(KeyResponse {
        Unavailable "not now" = KeyResponse::Unavailable,
        Stored "kept" = KeyResponse::Stored,
        Value "holds" = KeyResponse::Value { digest: 1, entry: Some(entry()) },
        TooLarge "holds what is heavy" = KeyResponse::TooLarge { digest: 2, context: entry().context().clone() },
    });
    let decisions = each!(PromiseDecision {
        Promised "promised" = PromiseDecision::Promised,
        Rejected "not promised: another roster" = PromiseDecision::Rejected(PromiseRejection::MembershipMismatch),
    });
    let rejections = each!(PromiseRejection {
        MembershipMismatch "not promised: the roster" = PromiseRejection::MembershipMismatch,
        InvalidMembers "not promised: not two members" = PromiseRejection::InvalidMembers,
        TargetNotDown "not promised: it answers" = PromiseRejection::TargetNotDown,
        EvictorBeingEvicted "not promised: the evictor leaves" = PromiseRejection::EvictorBeingEvicted,
        StampTooOld "not promised: a later stamp is needed" = PromiseRejection::StampTooOld { must_exceed: at(9) },
    });
    let rejections =
        rejections.into_iter().map(|(name, rejection)| (name, PromiseDecision::Rejected(rejection)));
    let promise_frame = |(name, decision)| {
        (name, Frame::PromiseResponse(PromiseResponse { request: promise_request(), decision }))
    };
    let requests = requests.into_iter().map(|(name, operation)| (name, request_frame(operation)));
    let responses = responses.into_iter().map(|(name, response)| (name, response_frame(response)));
    requests.chain(responses).chain(decisions.into_iter().chain(rejections).map(promise_frame)).collect()
}

/// This alias exists because the `each!` macro needs a type name without a path.
type KeyOp = quorum::KeyOperation;

#[test]
fn frame_encoding_is_stable() {
    let id = SessionId { initiator: NodeId(1 << 56), number: 300 };
    let versions = (MembershipVersion([1; 16]), MembershipVersion([2; 16]));
    let items = vec![(key("a"), entry()), (key("b"), tombstone())];
    let summary = RangeSummary {
        subranges: vec![RangeDigest::from_entry(3); 2],
        total: RangeDigest::from_entry(4),
        entries: Some(vec![(key("a"), 5)]),
    };
    let mut frames = each!(Frame {
        Membership "a roster" = Frame::Membership(Box::new(membership())),
        Rumor "a rumor" = Frame::Rumor(Rumor { batch: 300, wants_response: true, already_sent_to: vec![NodeId(1), NodeId(u64::MAX)], items }),
        RumorResponse "the answer to a rumor" = Frame::RumorResponse { batch: 300, duplicates: vec![0, 70_000] },
        PromiseRequest "a promise is asked for" = Frame::PromiseRequest(promise_request()),
        Goodbye "goodbye" = Frame::Goodbye,
        MembershipVersions "the versions of a roster" = Frame::MembershipVersions { members_version: versions.0, contacts_version: versions.1 },
        MembershipUpdate "news of a roster" = Frame::MembershipUpdate(Box::new(membership())),
        RangeRequest "a range is asked for" = Frame::RangeRequest(RangeRequest { request_id: 8, prefix: TokenPrefix::new(12, 0xabc).unwrap() }),
        RangeResponse "a range" = Frame::RangeResponse { request_id: 8, summary: Some(Box::new(summary)) },
        // `request_frames` and `session_frames` add more examples of the following variants.
        Session "a session" = Frame::Session { id, body: SessionFrame::Opened(OpenResponse::Busy) },
        PromiseResponse "an answer about a promise" = Frame::PromiseResponse(PromiseResponse { request: promise_request(), decision: PromiseDecision::Promised }),
        KeyRequest "a question about a key" = request_frames().remove(0).1,
        KeyResponse "an answer about a key" = Frame::KeyResponse { request_id: 0, watermark: Hlc::ZERO, response: KeyResponse::Stored },
    });
    frames.extend(request_frames());
    frames.extend(session_frames().into_iter().map(|(name, body)| (name, Frame::Session { id, body })));
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/frames.txt"));
    for (name, frame) in frames {
        golden.check_round_trip(name, &frame, &wire::encode(&frame).unwrap(), wire::decode);
    }
    golden.finish();
}

#[test]
fn digest_check_encoding_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/questions.txt"));
    for (name, trace) in [("do you hold the same", None), ("do you hold the same, traced", Some(TRACE))] {
        let check = DigestCheck { key: key("a"), digest: 1, trace };
        golden.check_round_trip(name, &check, &check.encode(), |bytes| {
            DigestCheck::decode(bytes).ok_or("not a digest check")
        });
    }
    for (name, is_match) in [("yes", true), ("no", false)] {
        golden.check_round_trip(name, &is_match, &DigestCheck::encode_response(is_match), |bytes| {
            Ok::<_, ()>(DigestCheck::decode_response(bytes))
        });
    }
    golden.finish();
}

#[test]
fn join_encoding_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/joining.txt"));
    let (node, wire_versions) = (NodeId(5), WireVersions { oldest: 5, newest: 5 });
    let (name, gossip, http) = ("n5".to_owned(), "n5.example:7001".to_owned(), "n5.example:7000".to_owned());
    let request =
        JoinRequest { node, name, gossip, http, wire_versions, can_found: true, cluster: Some(CLUSTER) };
    golden.check_round_trip("a request", &request, &request.encode(), JoinRequest::decode);
    let responses = each!(JoinResponse {
        Joined "joined" = JoinResponse::Joined { cluster: CLUSTER, digest_key: DIGEST_KEY, membership: Box::new(membership()) },
        Rejected "refused" = JoinResponse::Rejected(JoinRejection::NotReady),
        NotJoinedYet "not joined yet" = JoinResponse::NotJoinedYet { node, can_found: false },
    });
    let summary = ClusterSummary { cluster: CLUSTER, member_count: 3, entry_count: 300 };
    let rejections = each!(JoinRejection {
        OtherCluster "refused: another cluster" = JoinRejection::OtherCluster(summary),
        NotReady "refused: not ready" = JoinRejection::NotReady,
        NameInUse "refused: the name is in use" = JoinRejection::NameInUse { owner: node },
        NoMajority "refused: no majority" = JoinRejection::NoMajority { owner: node, promised: 1, needed: 2 },
        PermanentlyRemoved "refused: removed for ever" = JoinRejection::PermanentlyRemoved,
        IncompatibleWire "refused: no wire version in common" = JoinRejection::IncompatibleWire(wire_versions),
        MembershipFull "refused: full" = JoinRejection::MembershipFull,
        BadRequest "refused: a bad request" = JoinRejection::BadRequest("why".into()),
    });
    let rejections =
        rejections.into_iter().map(|(name, rejection)| (name, JoinResponse::Rejected(rejection)));
    for (name, response) in responses.into_iter().chain(rejections) {
        golden.check_round_trip(name, &response, &response.encode(), JoinResponse::decode);
    }
    golden.finish();
}

#[test]
fn meta_encoding_is_stable() {
    let (_, promises) =
        Promises::default().handle_request(NodeId(3 << 56), &membership(), &promise_request(), true);
    let meta = |stability| Meta {
        node: NodeId(1 << 56),
        name: "n1".into(),
        cluster: CLUSTER,
        digest_key: DIGEST_KEY,
        membership: membership(),
        promises: promises.clone().unwrap(),
        caught_up: true,
        stability,
        last_identical_ms: [(NodeId(2 << 56), START_MS)].into(),
        converged_ms: START_MS,
        quarantine_pending: false,
    };
    let stability_state = |behind_reason| StabilityState {
        just_founded: false,
        watermark: at(1),
        horizon: at(2),
        vector: [(NodeId(2 << 56), at(3))].into_iter().collect(),
        reconfigured_at: at(4),
        published_at: at(5),
        unvalidated_limit: Some(at(6)),
        lost_own_writes: true,
        sole_member_since: Some(at(7)),
        behind_reason: Some(behind_reason),
        last_handover_ms: 8,
    };
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/member.txt"));
    let behind_reasons = each!(BehindReason {
        Joined "behind: joined" = BehindReason::Joined,
        LostRecords "behind: lost" = BehindReason::LostRecords,
        Restored "behind: restored" = BehindReason::Restored,
    });
    let behind_states =
        behind_reasons.into_iter().map(|(name, behind_reason)| (name, stability_state(behind_reason)));
    for (name, stability) in behind_states.chain([("not behind", StabilityState::default())]) {
        let meta = meta(stability);
        golden.check_round_trip(name, &meta, &meta.encode(), Meta::decode);
    }
    golden.finish();
}
