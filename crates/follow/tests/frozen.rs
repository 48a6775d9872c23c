//! Golden-file tests for the frames of the follower protocol and for a follower's metadata. The expected bytes are
//! in `tests/frozen`. The field values are arbitrary.

use std::sync::Arc;
use std::time::Duration;

use follow::frames::{
    Bounds, ChildFrame, Control, FollowerId, Heartbeat, Hello, Page, PageContents, Path, Position,
    RoundStart, SessionFrame, SessionStart, UpstreamFrame, Vacancy, Welcome,
};
use follow::roster::{
    Activity, Barrier, Received, Report, ReportBatch, ReportedWarning, Roster, RosterNotice, RunId,
};
use follow::{Address, FleetSummary, FollowerMeta, Lineage, Refusal, Stalest, codec, lineage};
use merkle::{DiffEstimator, DiffMessage, DigestWidth, RangeDigest, TreeSummary};
use model::{ClusterId, Context, Dot, Entry, Expiry, Scope, Sibling, WriterId};
use test_support::fuzz::follower_link::{encode_upstream_frame, read_child_frames, read_upstream_frames};
use test_support::golden::{GoldenFile, each};

use crate::support::{CLUSTER, DIGEST_KEY, at, hello, key, with_write};

const ROOT: RangeDigest = RangeDigest { count: 300, sum: u128::MAX / 3 };

fn lineage() -> Lineage {
    Lineage { cluster: CLUSTER, generation: at(1), replaces: Some(ClusterId([8; 16])) }
}

fn bounds() -> Bounds {
    Bounds { watermark: at(2), horizon: at(3) }
}

fn scope() -> Scope {
    "flags/,sites/oslo/".parse().unwrap()
}

fn page(contents: PageContents) -> SessionFrame {
    SessionFrame::Page(Page { prefix: 2, after: Some(key("a")), last: None, contents })
}

fn relay_address() -> Address {
    Address { url: "https://relay.example:7710".into(), certificate_hash: Some([5; 32]) }
}

fn summary() -> FleetSummary {
    FleetSummary {
        by_staleness: [300, 1, 2, 3, 4, 5, 6, 7],
        relays: 20,
        versions: vec![("1.1.0".into(), 320), ("1.0.0".into(), 8)],
        stalest: Some(Stalest { name: "edge-7".into(), staleness_ms: Some(400_000) }),
        depth_max: 3,
    }
}

fn tree() -> TreeSummary {
    let mut estimator = DiffEstimator::default();
    estimator.update(7, None, Some(u128::MAX));
    TreeSummary { root: ROOT, leaf_bits: 12, estimator }
}

/// `DiffMessage` is opaque outside the `merkle` crate, so the example is decoded from bytes.
fn diff_message() -> DiffMessage {
    bincode::serde::decode_from_slice(&[2, 1, 5], bincode::config::standard()).unwrap().0
}

fn report(run: u64, activity: Activity) -> Arc<Report> {
    Arc::new(Report {
        run: RunId(run),
        number: 300,
        name: format!("edge-{run}").into(),
        zone: Some("east".into()),
        version: "1.1.0".into(),
        is_relay: false,
        heartbeat_interval_ms: 2_000,
        activity,
        is_direct: activity == Activity::Disconnected,
        upstream: Some("n1".into()),
        staleness_ms: Some(40_000),
        warnings: [ReportedWarning::new("stale", "A detail.")].into(),
        passed: [Barrier { origin: 5, number: 6 }].into(),
    })
}

/// Checks a roster that has a record of each kind, in its file and in a message to another member.
fn check_roster(golden: &mut GoldenFile) {
    let now = gossip::clock::Now { mono: Duration::from_secs(5), wall_ms: 1_700_000_000_000 };
    let [mut roster, mut peer, mut restored] = [1, 2, 3].map(|id| Roster::new(id, Duration::from_secs(60)));
    for (run, activity) in
        (0..).zip([Activity::Connected, Activity::Connected, Activity::Connected, Activity::Stopped])
    {
        let received = Received { report: report(run, activity), account: "edge".into(), at: now.mono };
        roster.handle_change((RunId(run), Some(received)), now);
    }
    (0..2).for_each(|run| roster.handle_change((RunId(run), None), now));
    roster.forget(|listed| listed.report.run == RunId(0), now);
    roster.start_barrier(Duration::MAX);
    peer.start_barrier(Duration::MAX);
    roster.handle_message(model::NodeId(2), &peer.poll(&[model::NodeId(1)], now)[0].1, now).unwrap();
    let reports =
        |roster: &Roster| roster.list(now).iter().map(|listed| listed.report.clone()).collect::<Vec<_>>();
    golden.check_round_trip("the file of a roster", &reports(&roster), &roster.encode(now), |bytes| {
        restored.restore(bytes, now).map(|()| reports(&restored))
    });
    golden.check_round_trip(
        "a page of a roster",
        &reports(&roster),
        &roster.poll(&[model::NodeId(2)], now)[0].1,
        |bytes| peer.handle_message(model::NodeId(1), bytes, now).map(|()| reports(&peer)),
    );
}

fn child_frames() -> Vec<(&'static str, ChildFrame)> {
    let heartbeat = Heartbeat {
        sent_at_ms: 70_000,
        acked_bytes: 5 << 30,
        relay_address: Some(relay_address()),
        vacancy: Vacancy { for_leaf: Some(2), for_relay: Some(1) },
        subtree: summary(),
    };
    let relay_hello = Hello {
        id: FollowerId(1 << 56),
        heartbeat_interval_ms: 2_000,
        zone: Some("east".into()),
        is_relay: true,
        replica: Some((lineage(), bounds())),
        is_filled: false,
        excluded: vec!["http://other.example".into()],
        current_position: Some(Position { depth: 6, is_stale: true }),
        heartbeat: heartbeat.clone(),
    };
    let mut frames = each!(ChildFrame {
        Hello "ChildFrame::Hello" = ChildFrame::Hello(Box::new(relay_hello)),
        Hello "ChildFrame::Hello of an empty leaf" = ChildFrame::Hello(Box::new(hello())),
        ScopedHello "ChildFrame::ScopedHello" = ChildFrame::ScopedHello(Box::new(hello()), scope()),
        Heartbeat "ChildFrame::Heartbeat" = ChildFrame::Heartbeat(Box::new(heartbeat)),
        Ack "ChildFrame::Ack" = ChildFrame::Ack { bytes: 70_000 },
        Reports "ChildFrame::Reports" = ChildFrame::Reports(ReportBatch {
            changed: vec![report(1, Activity::Connected), report(2, Activity::Stopped)], gone: vec![RunId(u64::MAX)],
        }),
        DirectReport "ChildFrame::DirectReport" = ChildFrame::DirectReport(report(3, Activity::Disconnected)),
        WantEntry "ChildFrame::WantEntry" = ChildFrame::WantEntry(key("a")),
        WantSession "ChildFrame::WantSession" = ChildFrame::WantSession,
        Session "ChildFrame::Session" =
            ChildFrame::Session { number: 1, frame: SessionFrame::Close { remainders_match: false } },
    });
    let session_frames = each!(SessionFrame {
        Open "SessionFrame::Open" = SessionFrame::Open(tree()),
        Diff "SessionFrame::Diff" = SessionFrame::Diff(diff_message()),
        Request "SessionFrame::Request" = SessionFrame::Request(vec![key("a"), key("b")]),
        Close "SessionFrame::Close" = SessionFrame::Close { remainders_match: true },
        Page "SessionFrame::Page with a digest" = page(PageContents::Digest(ROOT)),
        Page "SessionFrame::Page with keys" = page(PageContents::Keys(vec![(key("b"), u128::MAX / 3)])),
    });
    frames.extend(
        session_frames.into_iter().map(|(name, frame)| (name, ChildFrame::Session { number: 300, frame })),
    );
    frames
}

fn controls() -> Vec<(&'static str, Control)> {
    let round_start = |staleness_ms, session| {
        let (membership_hash, started_after_ms) = (u64::MAX / 5, 70_000);
        Control::RoundStart(RoundStart {
            bounds: bounds(),
            membership_hash,
            started_after_ms,
            staleness_ms,
            session,
        })
    };
    let mut controls = each!(Control {
        Welcome "Control::Welcome" = Control::Welcome(Welcome {
            lineage: lineage(), digest_key: DIGEST_KEY, bounds: bounds(), requires_token: true,
        }),
        Redirect "Control::Redirect" = Control::Redirect { address: relay_address(), lineage: lineage() },
        Refuse "Control::Refuse" = Control::Refuse(Refusal::Full),
        Path "Control::Path" = Control::Path(Path {
            member_url: Some("n1.example:7710".into()),
            relays: vec![FollowerId(1), FollowerId(u64::MAX)],
            fallback: Some(Address::new("http://n1.example:7710")),
        }),
        Keepalive "Control::Keepalive" = Control::Keepalive,
        RoundStart "Control::RoundStart" = round_start(Some(1_500), None),
        RoundEnd "Control::RoundEnd" = Control::RoundEnd { root: None },
        RoundEnd "Control::RoundEnd with a root" = Control::RoundEnd { root: Some(ROOT) },
        RoundAbort "Control::RoundAbort" = Control::RoundAbort,
        Diff "Control::Diff" = Control::Diff(diff_message()),
        DiffDone "Control::DiffDone" = Control::DiffDone { remainder: ROOT },
        RequestDone "Control::RequestDone" = Control::RequestDone,
        Roster "Control::Roster" = Control::Roster(RosterNotice {
            upstream_name: "n1".into(), reaches_member: true, barriers: vec![Barrier { origin: 5, number: 6 }],
        }),
        ReportsReceived "Control::ReportsReceived" = Control::ReportsReceived,
        Time "Control::Time" = Control::Time { wall_ms: 1_700_000_000_000, at_ms: 70_000 },
        WalkStart "Control::WalkStart" = Control::WalkStart {
            start: RoundStart { bounds: bounds(), membership_hash: 5, started_after_ms: 70_000, staleness_ms: None, session: None },
            number: 300,
            digests: vec![RangeDigest::ZERO, ROOT],
        },
        PageDone "Control::PageDone" = Control::PageDone { wants_keys: true },
    });
    let widths = each!(DigestWidth {
        Truncated "Control::RoundStart of a session" = DigestWidth::Truncated,
        Full "Control::RoundStart of a session with full digests" = DigestWidth::Full,
    });
    let session_start = |width| round_start(None, Some(SessionStart { number: 300, tree: tree(), width }));
    controls.extend(widths.into_iter().map(|(name, width)| (name, session_start(width))));
    let refusals = each!(Refusal {
        NotReady "Refusal::NotReady" = Refusal::NotReady,
        Full "Refusal::Full" = Refusal::Full,
        Token "Refusal::Token" = Refusal::Token,
        Cluster "Refusal::Cluster" = Refusal::Cluster,
        Generation "Refusal::Generation" = Refusal::Generation,
        Watermark "Refusal::Watermark" = Refusal::Watermark,
        Cycle "Refusal::Cycle" = Refusal::Cycle,
        NotBetter "Refusal::NotBetter" = Refusal::NotBetter,
        TooSlow "Refusal::TooSlow" = Refusal::TooSlow,
        Protocol "Refusal::Protocol" = Refusal::Protocol,
        Scope "Refusal::Scope" = Refusal::Scope,
    });
    controls.extend(refusals.into_iter().map(|(name, refusal)| (name, Control::Refuse(refusal))));
    controls
}

/// Returns an entry with two siblings, a tombstone, and the blank entry of an absent key.
fn entries_frame() -> UpstreamFrame {
    let mut siblings = with_write(Entry::default(), 4, Some("a value".into()));
    let dot = Dot { hlc: at(5), writer: WriterId(2) };
    let expiring = Sibling::new(dot, "another".into(), Some("text/plain".into()), Expiry::at(at(1_000_000)));
    siblings.write(&Context::default(), dot, Some(expiring));
    let tombstone = with_write(siblings.clone(), 6, None);
    let entries = vec![(key("a"), siblings), (key("b"), tombstone), (key("c"), Entry::default())];
    UpstreamFrame::Entries { bounds: bounds(), entries }
}

#[test]
fn frame_encoding_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/follower-frames.txt"));
    for (name, frame) in child_frames() {
        golden.check_round_trip(name, &frame, &codec::encode_child_frame(&frame), |bytes| {
            read_child_frames(bytes).pop().ok_or("not a frame")
        });
    }
    let controls = controls().into_iter().map(|(name, control)| (name, UpstreamFrame::Control(control)));
    let patch = UpstreamFrame::Patch { bounds: bounds(), key: key("a"), patch: model::Patch("patch".into()) };
    for (name, frame) in
        controls.chain([("UpstreamFrame::Entries", entries_frame()), ("UpstreamFrame::Patch", patch)])
    {
        golden.check_round_trip(name, &frame, &encode_upstream_frame(&frame), |bytes| {
            read_upstream_frames(bytes).pop().ok_or("not a frame")
        });
    }
    let UpstreamFrame::Entries { bounds, entries } = entries_frame() else { unreachable!() };
    let decode = |bytes: &[u8]| read_upstream_frames(bytes).pop().ok_or("not a frame");
    let frame =
        codec::encode_entries(bounds, entries, gossip::repair::session::packed::ValueHashes::PerFrame);
    golden.check_round_trip("UpstreamFrame::Entries with a frame hash", &entries_frame(), &frame, decode);
    let fragments = [codec::encode_fragment(&frame[..20]), codec::encode_fragment(&frame[20..])].concat();
    golden.check_round_trip("UpstreamFrame::Entries in two fragments", &entries_frame(), &fragments, decode);
    // The output of Zstandard depends on its version, so this frame has one raw block (RFC 8878, 3.1.1).
    let (entries, len) = (&frame[5..], frame.len() as u8 - 5);
    let header = [0, 0, 0, len + 10, 2, 0x28, 0xb5, 0x2f, 0xfd, 0x20, len, len << 3 | 1, len >> 5, 0];
    golden.check_round_trip(
        "UpstreamFrame::Entries, compressed",
        &entries_frame(),
        &[&header, entries].concat(),
        decode,
    );
    for (name, summary) in
        [("FleetSummary", summary()), ("FleetSummary of no followers", FleetSummary::default())]
    {
        golden.check_round_trip(name, &summary, &summary.encode(), FleetSummary::decode);
    }
    check_roster(&mut golden);
    golden.finish();
}

#[test]
fn stored_encodings_are_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/follower.txt"));
    for (name, complete, scope, is_revoked) in [
        ("FollowerMeta", Some(at(1)), None, false),
        ("FollowerMeta before the initial sync", None, None, false),
        ("FollowerMeta with a scope", Some(at(1)), Some(scope()), false),
        ("FollowerMeta of a revoked follower", Some(at(1)), None, true),
        ("FollowerMeta of a revoked follower with a scope", Some(at(1)), Some(scope()), true),
    ] {
        let meta = FollowerMeta {
            store_number: 300,
            lineage: lineage(),
            digest_key: DIGEST_KEY,
            bounds: bounds(),
            complete,
            membership_hash: u64::MAX / 5,
            requires_token: true,
            scope,
            is_revoked,
        };
        golden.check_round_trip(name, &meta, &meta.encode(), FollowerMeta::decode);
    }
    golden.check_encoding("the key of a reset", lineage::reset_key().as_bytes());
    let reset_value = lineage::reset_value(lineage().replaces);
    golden.check_round_trip("the value of a reset", &lineage(), &reset_value, |bytes| {
        let entry = with_write(Entry::default(), 1, Some(bytes.to_vec().into()));
        Ok::<_, ()>(Lineage::of_member(CLUSTER, Some(&entry)))
    });
    golden.finish();
}
