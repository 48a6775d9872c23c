//! Golden-file tests for the encodings of wire messages and node metadata.
//!
//! These encodings are *frozen*: they must not change. The expected bytes are in `tests/frozen`. The `each!`
//! macro lists examples in the form `Variant "label" = value`, and checks that every variant of the enum has
//! one.
//!
//! A *session* is one round of anti-entropy. A restarted node is *unvalidated* until a session has shown that
//! its disk is not an old backup. A *reconfiguration* is a membership change or the restart of a member.
//!
//! The field values are arbitrary. A *dot* is the ID of a write, and a *promise* is a member's vote to evict
//! another member. The `stability` module computes the bounds for garbage collection: the *watermark* for
//! tombstones and the *horizon* for expired values. A *publication* is a member's gossiped report of its
//! replication progress, and a node is *behind* if it may lack data.

use std::num::{NonZeroU64, NonZeroU128};
use std::sync::Arc;

use bytes::Bytes;
use merkle::{DiffEstimator, DiffMessage, RangeDigest, TokenPrefix, TreeSummary};
use model::{
    ClusterId, Context, Delta, DigestKey, Dot, Entry, EntrySummary, Expiry, Hlc, Key, NodeId, Patch, Sibling,
    SpanRef, WriterId,
};
use storage::{GcBounds, MemoryEngine, Store};
use test_support::golden::{GoldenFile, each};

use crate::bootstrap::{ClusterSummary, JoinRejection, JoinRequest, JoinResponse, WireVersions};
use crate::decisions::{Grant, Prepare, Proposal, Vote, VoteItems, VoteRequest, VoteResponse};
use crate::links::LinkMessage;
use crate::membership::{Addition, ContactRecord, Membership, MembershipVersion, Removal};
use crate::meta::Meta;
use crate::promise::{PromiseDecision, PromiseRejection, PromiseRequest, PromiseResponse, Promises};
use crate::quorum::{self, BatchItems, DigestCheck, KeyRequest, KeyResponse};
use crate::ranges::{RangeRequest, RangeSummary};
use crate::repair::session::packed::records::{RecordFrame, pack_records};
use crate::repair::session::packed::{
    DataItem, EntryRequest, KeyRef, Offer, ValueHashes, pack_data, pack_offers, pack_requests,
};
use crate::repair::session::{
    AbortReason, CloseFrame, Offers, OpenRequest, OpenResponse, SessionFrame, SessionId, StabilityInfo,
};
use crate::stability::{
    BehindReason, MemberNumbering, PackedPublication, PackedVector, Publication, PublicationTable,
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
    let member_numbering = MemberNumbering { members: &members, version: membership.member_set_hash() };
    let vector: SummaryVector =
        members.iter().zip(1..).map(|(id, n)| (*id, Hlc::new(START_MS + 9_000 * n, n as u16))).collect();
    let publisher = PublisherState {
        membership_version: member_numbering.version,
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
        vector: Some(PackedVector::pack(member_numbering, at(30_000), &vector)),
        publications: vec![
            PackedPublication::pack(member_numbering, at(30_000), members[0], &publication).unwrap(),
        ],
    }
}

fn tree_summary() -> Box<TreeSummary> {
    let mut estimator = DiffEstimator::default();
    estimator.update(7, None, Some(u128::MAX));
    Box::new(TreeSummary { root: RangeDigest { count: 300, sum: u128::MAX / 3 }, leaf_bits: 12, estimator })
}

fn record_frame() -> Bytes {
    let store =
        Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
            .unwrap();
    store.merge(&[(key("a"), entry()), (key("b"), tombstone())]).unwrap();
    let page =
        store.snapshot(store.take_snapshot().unwrap().0).read_spans(&[(0, u64::MAX)], usize::MAX).unwrap();
    let (frame, _) = pack_records(&page.unverified_records().unwrap());
    assert_eq!(RecordFrame::unpack(&frame, &store).unwrap().unwrap().batch.len(), 2);
    frame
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
    // `DiffMessage` is opaque outside the `merkle` crate, so the example is decoded from bytes.
    let (diff, _): (DiffMessage, _) =
        bincode::serde::decode_from_slice(&[2, 1, 5], bincode::config::standard()).unwrap();
    // A *remainder* is the digest of the entries that a session found to be identical on both sides.
    let remainder = tree_summary().root;
    let mut frames = each!(SessionFrame {
        Open "SessionFrame::Open" = SessionFrame::Open(Box::new(open.clone())),
        OpenPull "SessionFrame::OpenPull" = SessionFrame::OpenPull(Box::new(open)),
        Diff "SessionFrame::Diff" = SessionFrame::Diff(diff),
        Offers "SessionFrame::Offers" =
            SessionFrame::Offers(Offers { packed: pack_offers(&offers), is_last: true, truncated: false }),
        Requests "SessionFrame::Requests" = SessionFrame::Requests(pack_requests(&requests)),
        Data "SessionFrame::Data" = SessionFrame::Data(pack_data(&data, ValueHashes::PerValue).0),
        Data "SessionFrame::Data with a frame hash" = SessionFrame::Data(pack_data(&data, ValueHashes::PerFrame).0),
        Data "SessionFrame::Data with records" = SessionFrame::Data(record_frame()),
        ResumeLoad "SessionFrame::ResumeLoad" = SessionFrame::ResumeLoad { first_token: 3 << 56 },
        Handoff "SessionFrame::Handoff" = SessionFrame::Handoff,
        Chunk "SessionFrame::Chunk" =
            SessionFrame::Chunk { remaining: 70_000, bytes: Bytes::from_static(b"piece") },
        Credit "SessionFrame::Credit" = SessionFrame::Credit { offer_frames: 3, data_bytes: 1 << 20 },
        Close "SessionFrame::Close" = SessionFrame::Close(CloseFrame { remainder, truncated: true }),
        Done "SessionFrame::Done" = SessionFrame::Done { has_invalid_deltas: true, has_unmerged_keys: false },
        Opened "SessionFrame::Opened" = SessionFrame::Opened(OpenResponse::Busy),
        Abort "SessionFrame::Abort" = SessionFrame::Abort(AbortReason::Protocol),
    });
    let open_responses = each!(OpenResponse {
        Identical "OpenResponse::Identical" =
            OpenResponse::Identical { behind: false, stability: StabilityInfo::default() },
        Different "OpenResponse::Different" =
            OpenResponse::Different { behind: true, tree: tree_summary(), stability: stability_info() },
        MembershipMismatch "OpenResponse::MembershipMismatch" =
            OpenResponse::MembershipMismatch(Box::new(membership())),
        Busy "OpenResponse::Busy" = OpenResponse::Busy,
        GcBoundsMismatch "OpenResponse::GcBoundsMismatch" = OpenResponse::GcBoundsMismatch(stability_info()),
    });
    let aborts = each!(AbortReason {
        Protocol "AbortReason::Protocol" = AbortReason::Protocol,
        SnapshotLost "AbortReason::SnapshotLost" = AbortReason::SnapshotLost,
        TimedOut "AbortReason::TimedOut" = AbortReason::TimedOut,
        TooSlow "AbortReason::TooSlow" = AbortReason::TooSlow,
        Stopped "AbortReason::Stopped" = AbortReason::Stopped,
        DiffMissedKeys "AbortReason::DiffMissedKeys" = AbortReason::DiffMissedKeys,
        NotMember "AbortReason::NotMember" = AbortReason::NotMember,
        Busy "AbortReason::Busy" = AbortReason::Busy,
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
        Write "KeyOperation::Write" = KeyOp::Write { entry: entry(), informed_members: vec![NodeId(1)] },
        Patch "KeyOperation::Patch" =
            KeyOp::Patch { patch: Patch("patch".into()), informed_members: vec![NodeId(1)], attempt: 2 },
        Read "KeyOperation::Read" = KeyOp::Read { known_digest: u128::MAX },
    });
    let response_frame = |response| Frame::KeyResponse { request_id: 7, watermark: at(0), response };
    let responses = each!(KeyResponse {
        Unavailable "KeyResponse::Unavailable" = KeyResponse::Unavailable,
        Stored "KeyResponse::Stored" = KeyResponse::Stored,
        Value "KeyResponse::Value" = KeyResponse::Value { digest: 1, entry: Some(entry()) },
        NeedsEntry "KeyResponse::NeedsEntry" = KeyResponse::NeedsEntry { key: key("a"), attempt: 2 },
        TooLarge "KeyResponse::TooLarge" =
            KeyResponse::TooLarge { digest: 2, context: entry().context().clone() },
    });
    let decisions = each!(PromiseDecision {
        Promised "PromiseDecision::Promised" = PromiseDecision::Promised,
        Rejected "PromiseDecision::Rejected" =
            PromiseDecision::Rejected(PromiseRejection::MembershipMismatch),
    });
    let rejections = each!(PromiseRejection {
        MembershipMismatch "PromiseRejection::MembershipMismatch" = PromiseRejection::MembershipMismatch,
        InvalidMembers "PromiseRejection::InvalidMembers" = PromiseRejection::InvalidMembers,
        TargetNotDown "PromiseRejection::TargetNotDown" = PromiseRejection::TargetNotDown,
        EvictorBeingEvicted "PromiseRejection::EvictorBeingEvicted" = PromiseRejection::EvictorBeingEvicted,
        StampTooOld "PromiseRejection::StampTooOld" = PromiseRejection::StampTooOld { must_exceed: at(9) },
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

fn link_frames() -> Vec<(&'static str, Frame)> {
    let link_messages = each!(LinkMessage {
        Probe "LinkMessage::Probe" = LinkMessage::Probe { sent_at_ms: 300 },
        Receipt "LinkMessage::Receipt" = LinkMessage::Receipt { sent_at_ms: 300 },
        Progress "LinkMessage::Progress" = LinkMessage::Progress,
        Unused "LinkMessage::Unused" = LinkMessage::Unused,
    });
    link_messages.into_iter().map(|(name, message)| (name, Frame::Link(message))).collect()
}

fn vote_request(items: VoteItems) -> Frame {
    Frame::VoteRequest(Box::new(VoteRequest { round: 7, contact_stamp: at(1), items }))
}

fn vote_response(votes: Vec<(u32, Vote)>) -> Frame {
    Frame::VoteResponse(Box::new(VoteResponse {
        round: 7,
        watermark: at(0),
        may_have_lost_votes: true,
        votes,
    }))
}

fn vote_frames() -> Vec<(&'static str, Frame)> {
    let proposal = Proposal { ballot: at(2), entry: tombstone() };
    let prepare = Prepare {
        key: key("a"),
        ballot: Some(at(2)),
        known: tombstone().context().clone(),
        known_proposal: Hlc::ZERO,
        needs_space: true,
    };
    let requests = each!(VoteItems {
        Prepare "VoteItems::Prepare" = VoteItems::Prepare(vec![prepare]),
        Accept "VoteItems::Accept" = VoteItems::Accept(vec![(key("a"), proposal.clone())]),
    });
    let votes = each!(Vote {
        Granted "Vote::Granted" =
            Vote::Granted(Box::new(Grant { entry: Some(tombstone()), open: Some(proposal), wants_turn: true })),
        Outbid "Vote::Outbid" = Vote::Outbid(at(3)),
        Refused "Vote::Refused" = Vote::Refused,
    });
    let requests = requests.into_iter().map(|(name, items)| (name, vote_request(items)));
    requests.chain(votes.into_iter().map(|(name, vote)| (name, vote_response(vec![(1, vote)])))).collect()
}

fn batch_frame(items: BatchItems) -> Frame {
    let (informed_members, trace) = (vec![NodeId(1)], Some(TRACE));
    Frame::BatchRequest(Box::new(quorum::BatchRequest { request_id: 7, items, informed_members, trace }))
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
        Membership "Frame::Membership" = Frame::Membership(Box::new(membership())),
        Rumor "Frame::Rumor" = Frame::Rumor(Rumor {
            batch: 300, wants_response: true, already_sent_to: vec![NodeId(1), NodeId(u64::MAX)], items,
        }),
        PatchedRumor "Frame::PatchedRumor" = Frame::PatchedRumor {
            rumor: Rumor {
                batch: 300, wants_response: true, already_sent_to: vec![NodeId(1)],
                items: vec![(key("a"), tombstone()), (key("b"), Entry::default())],
            },
            patches: vec![(1, Patch("patch".into()))],
        },
        EntryRequest "Frame::EntryRequest" = Frame::EntryRequest(wire::EntryRequest {
            batch: 300, already_sent_to: vec![NodeId(1)], keys: vec![key("b")],
        }),
        RumorResponse "Frame::RumorResponse" =
            Frame::RumorResponse { batch: 300, duplicates: vec![0, 70_000] },
        PromiseRequest "Frame::PromiseRequest" = Frame::PromiseRequest(promise_request()),
        Goodbye "Frame::Goodbye" = Frame::Goodbye,
        MembershipVersions "Frame::MembershipVersions" =
            Frame::MembershipVersions { members_version: versions.0, contacts_version: versions.1 },
        MembershipUpdate "Frame::MembershipUpdate" = Frame::MembershipUpdate(Box::new(membership())),
        RangeRequest "Frame::RangeRequest" =
            Frame::RangeRequest(RangeRequest { request_id: 8, prefix: TokenPrefix::new(12, 0xabc).unwrap() }),
        RangeResponse "Frame::RangeResponse" =
            Frame::RangeResponse { request_id: 8, summary: Some(Box::new(summary)) },
        FleetSummary "Frame::FleetSummary" = Frame::FleetSummary(Bytes::from_static(b"summary")),
        Roster "Frame::Roster" = Frame::Roster(Bytes::from_static(b"roster")),
        History "Frame::History" = Frame::History(Bytes::from_static(b"history")),
        TypeSupportRequest "Frame::TypeSupportRequest" = Frame::TypeSupportRequest(vec![NodeId(1)]),
        TypeSupportResponse "Frame::TypeSupportResponse" =
            Frame::TypeSupportResponse { members: vec![NodeId(1)], are_types_enabled: true },
        ExpiryRulesEnabled "Frame::ExpiryRulesEnabled" = Frame::ExpiryRulesEnabled,
        Zones "Frame::Zones" = Frame::Zones(crate::zones::ZoneAnnouncement {
            own: Some("a".into()), others: vec![(NodeId(1), "b".into())],
        }),
        DownloadClaim "Frame::DownloadClaim" =
            Frame::DownloadClaim(crate::repair::DownloadClaim { bytes: 1, age_ms: 2 }),
        CatchingUp "Frame::CatchingUp" = Frame::CatchingUp(true),
        Link "Frame::Link" = Frame::Link(LinkMessage::Unused),
        VerificationRequest "Frame::VerificationRequest" = Frame::VerificationRequest(7),
        VerificationAges "Frame::VerificationAges" = Frame::VerificationAges(Box::new(crate::wire::VerificationAges {
            session_number: 7,
            membership_version: crate::membership::MembershipVersion([3; 16]),
            root: Default::default(),
            ages: vec![0, 5, 300],
        })),
        RelayRequest "Frame::RelayRequest" = Frame::RelayRequest(crate::wire::RelayRequest {
            to: NodeId(1), already_sent_to: vec![NodeId(2)], keys: vec![Key::new("k").unwrap()],
        }),
        BatchRequest "Frame::BatchRequest" = batch_frame(BatchItems::Writes(Vec::new())),
        BatchResponse "Frame::BatchResponse" =
            Frame::BatchResponse { request_id: 7, watermark: at(0), confirmed: vec![true, false] },
        BatchEntries "Frame::BatchEntries" = Frame::BatchEntries(Box::new(quorum::BatchEntries {
            request_id: 7, watermark: at(0), confirmed: vec![false, true], entries: vec![(1, tombstone())],
            contexts: vec![(0, tombstone().context().clone())],
        })),
        BatchKeys "Frame::BatchKeys" = Frame::BatchKeys(Box::new(quorum::BatchKeys {
            request_id: 7, watermark: at(0), page: quorum::KeyPage { keys: vec![key("a")], next: Some(key("b")) },
        })),
        ClockRequest "Frame::ClockRequest" = Frame::ClockRequest { sent_at_ms: 7 },
        ClockReading "Frame::ClockReading" = Frame::ClockReading { sent_at_ms: 7, wall_ms: 1_700_000_000_000 },
        VoteRequest "Frame::VoteRequest" = vote_request(VoteItems::Prepare(Vec::new())),
        VoteResponse "Frame::VoteResponse" = vote_response(Vec::new()),
        // `request_frames` and `session_frames` add more examples of the following variants.
        Session "Frame::Session" = Frame::Session { id, body: SessionFrame::Opened(OpenResponse::Busy) },
        PromiseResponse "Frame::PromiseResponse" = Frame::PromiseResponse(PromiseResponse {
            request: promise_request(), decision: PromiseDecision::Promised,
        }),
        KeyRequest "Frame::KeyRequest" = request_frames().remove(0).1,
        KeyResponse "Frame::KeyResponse" =
            Frame::KeyResponse { request_id: 0, watermark: Hlc::ZERO, response: KeyResponse::Stored },
    });
    let batches = each!(BatchItems {
        Writes "BatchItems::Writes" = BatchItems::Writes(vec![(key("b"), tombstone())]),
        Digests "BatchItems::Digests" = BatchItems::Digests(vec![(key("a"), u128::MAX)]),
        Reads "BatchItems::Reads" = BatchItems::Reads(vec![(key("a"), entry().context().clone())]),
        Listing "BatchItems::Listing" =
            BatchItems::Listing(quorum::KeyBounds { prefix: b"a".into(), start: Some(b"ab".into()), end: None }),
    });
    frames.extend(batches.into_iter().map(|(name, items)| (name, batch_frame(items))));
    frames.extend(link_frames());
    frames.extend(vote_frames());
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
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/digest-checks.txt"));
    for (name, trace) in [("DigestCheck", None), ("DigestCheck with a trace", Some(TRACE))] {
        let check = DigestCheck { key: key("a"), digest: 1, trace };
        golden.check_round_trip(name, &check, &check.encode(), |bytes| {
            DigestCheck::decode(bytes).ok_or("not a digest check")
        });
    }
    for (name, is_match) in [("response: match", true), ("response: mismatch", false)] {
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
    // `can_found` means "may create a new cluster".
    let request =
        JoinRequest { node, name, gossip, http, wire_versions, can_found: true, cluster: Some(CLUSTER) };
    golden.check_round_trip("JoinRequest", &request, &request.encode(), JoinRequest::decode);
    let responses = each!(JoinResponse {
        Joined "JoinResponse::Joined" = JoinResponse::Joined {
            cluster: CLUSTER, digest_key: DIGEST_KEY, membership: Box::new(membership()),
        },
        Rejected "JoinResponse::Rejected" = JoinResponse::Rejected(JoinRejection::NotReady),
        NotJoinedYet "JoinResponse::NotJoinedYet" = JoinResponse::NotJoinedYet { node, can_found: false },
    });
    let summary = ClusterSummary { cluster: CLUSTER, member_count: 3, entry_count: 300 };
    let rejections = each!(JoinRejection {
        OtherCluster "JoinRejection::OtherCluster" = JoinRejection::OtherCluster(summary),
        NotReady "JoinRejection::NotReady" = JoinRejection::NotReady,
        NameInUse "JoinRejection::NameInUse" = JoinRejection::NameInUse { owner: node },
        NoMajority "JoinRejection::NoMajority" =
            JoinRejection::NoMajority { owner: node, promised: 1, needed: 2 },
        PermanentlyRemoved "JoinRejection::PermanentlyRemoved" = JoinRejection::PermanentlyRemoved,
        IncompatibleWire "JoinRejection::IncompatibleWire" = JoinRejection::IncompatibleWire(wire_versions),
        MembershipFull "JoinRejection::MembershipFull" = JoinRejection::MembershipFull,
        BadRequest "JoinRejection::BadRequest" = JoinRejection::BadRequest("why".into()),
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
    let target_down = true;
    let (_, promises) =
        Promises::default().handle_request(NodeId(3 << 56), &membership(), &promise_request(), target_down);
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
        just_joined: false,
        removed_writes_until: None,
        watermark: at(1),
        horizon: at(2),
        vector: [(NodeId(2 << 56), at(3))].into_iter().collect(),
        reconfigured_at: at(4),
        published_at: at(5),
        cap_while_unvalidated: Some(at(6)),
        lost_own_writes: true,
        sole_member_since: Some(at(7)),
        behind_reason: Some(behind_reason),
        last_handover_ms: 8,
    };
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/member.txt"));
    let behind_reasons = each!(BehindReason {
        Joined "BehindReason::Joined" = BehindReason::Joined,
        LostRecords "BehindReason::LostRecords" = BehindReason::LostRecords,
        Restored "BehindReason::Restored" = BehindReason::Restored,
    });
    let behind_states =
        behind_reasons.into_iter().map(|(name, behind_reason)| (name, stability_state(behind_reason)));
    for (name, stability) in behind_states.chain([("not behind", StabilityState::default())]) {
        let meta = meta(stability);
        // Version 8 appends one byte, and versions 5 to 7 differ only in their first byte.
        let mut bytes = meta.encode();
        assert_eq!((bytes[0], bytes.pop()), (9, Some(1)));
        for (version, flag) in [(9, 1), (9, 0), (8, 1), (8, 0)] {
            assert_eq!(Meta::decode(&[&[version], &bytes[1..], &[flag]].concat()).as_ref(), Ok(&meta));
        }
        bytes[0] = 7;
        for version in [7, 6] {
            assert_eq!((bytes[0], Meta::decode(&bytes).as_ref()), (version, Ok(&meta)));
            bytes[0] -= 1;
        }
        golden.check_round_trip(name, &meta, &bytes, Meta::decode);
    }
    golden.finish();
}
