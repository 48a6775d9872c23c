//! What members say to each other and keep of themselves, held to the bytes that were promised: see `tests/frozen`.

#[path = "../../../tests/frozen/golden.rs"]
pub mod golden;

use std::num::{NonZeroU64, NonZeroU128};

use bytes::Bytes;
use golden::{Golden, each};
use merkle::{DiffEstimator, DiffMessage, RangeDigest, TokenPrefix, TreeSummary};
use model::{
    ClusterId, Context, Delta, DigestKey, Dot, Entry, EntrySummary, Expiry, Hlc, Key, NodeId, Sibling,
    SpanRef, WriterId,
};

use crate::bootstrap::{ClusterFacts, JoinAnswer, JoinRefusal, JoinRequest, WireVersions};
use crate::membership::{Add, Contact, Membership, MembershipVersion, Removal};
use crate::meta::Meta;
use crate::promise::{Answer, Ask, Promises, Refusal, Verdict};
use crate::quorum::{self, Alike, KeyAnswer, KeyAsk};
use crate::ranges::{Held, RangeAsk};
use crate::session::packed::{Item, Name, Place, Want, pack_data, pack_names, pack_wants};
use crate::session::{AbortReason, Close, Names, Open, Opened, SessionFrame, SessionId, Stability};
use crate::stability::{
    Adoptions, Agreed, Cause, Kept, Own, Places, Publications, Published, Said, SaidVector, Vector,
};
use crate::wire::{self, Frame, Rumor};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const KEY: DigestKey = DigestKey([9; 32]);
/// Of which all that follows is a part.
const START: u64 = 1_700_000_000_000;
const TRACE: SpanRef = SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MAX };

fn at(ms: u64) -> Hlc {
    Hlc::new(START + ms, 0)
}

fn key(text: &'static str) -> Key {
    Key::new(text.as_bytes()).unwrap()
}

/// Four were added; one is leaving, and one was removed.
fn membership() -> Membership {
    let mut membership = Membership::default();
    for n in 1..=4 {
        let id = NodeId(n << 56);
        membership.add(id, Add { at: at(n), introducer: NodeId(1 << 56), name: format!("n{n}") }).unwrap();
        let (gossip, http) = (format!("n{n}.example:7001"), format!("n{n}.example:7000"));
        membership.set_contact(id, Contact { stamp: at(10 * n), gossip, http }).unwrap();
    }
    membership.leave(NodeId(3 << 56), at(50)).unwrap();
    membership.remove(NodeId(4 << 56), Removal { at: at(60), by: NodeId(2 << 56) }).unwrap();
    membership
}

fn ask() -> Ask {
    Ask {
        evictor: NodeId(1 << 56),
        target: NodeId(2 << 56),
        stamp: at(70),
        membership: membership().version(),
    }
}

/// Two siblings, one of which expires and has a type.
fn entry() -> Entry {
    let mut entry = Entry::default();
    let ends = Expiry::at(at(1_000_000));
    for (n, kind, expiry) in [(1, None, Expiry::NEVER), (2, Some("text/plain".to_owned()), ends)] {
        let dot = Dot { hlc: Hlc::new(START + n, n as u16 - 1), writer: WriterId(n) };
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, "a value".into(), kind, expiry)));
    }
    entry
}

fn deleted() -> Entry {
    let (mut entry, seen) = (entry(), entry().context().clone());
    entry.write(&seen, Dot { hlc: at(5), writer: WriterId(1) }, None);
    entry
}

fn stability() -> Stability {
    let membership = membership();
    let members: Vec<NodeId> = membership.members().collect();
    let places = Places { members: &members, version: membership.version() };
    let vector: Vector =
        members.iter().zip(1..).map(|(id, n)| (*id, Hlc::new(START + 9_000 * n, n as u16))).collect();
    let own = Own { membership: places.version, adopted: at(100), unproven: true };
    let mut published = Published::new(members[0], own, &vector, &Publications::default());
    published.meets = Adoptions::of([(members[0], Some(at(1)))]);
    published.agreed = Agreed::of([(members[1], START)]);
    Stability {
        watermark: Hlc::new(START, 0),
        horizon: Hlc::new(START + 10_000, 0),
        all_behind: false,
        unproven: true,
        published: at(30_000),
        vector: Some(SaidVector::of(places, at(30_000), &vector)),
        said: vec![Said::of(places, at(30_000), members[0], &published).unwrap()],
    }
}

fn opening() -> Box<TreeSummary> {
    let mut hint = DiffEstimator::default();
    hint.update(7, None, Some(u128::MAX));
    Box::new(TreeSummary {
        root: RangeDigest { count: 300, sum: u128::MAX / 3 },
        leaf_bits: 12,
        estimator: hint,
    })
}

fn sessions() -> Vec<(&'static str, SessionFrame)> {
    let names = [
        Name { key: key("a"), summary: entry().summary() },
        Name { key: key("b"), summary: deleted().summary() },
    ];
    let wants =
        [Want { skipped: 0, held: EntrySummary::default() }, Want { skipped: 300, held: entry().summary() }];
    let all = entry().into_delta_for(&EntrySummary::default()).unwrap();
    let (mut first, sibling) = (Entry::default(), entry().siblings()[0].clone());
    first.write(&Context::default(), sibling.dot(), Some(sibling));
    let part = entry().into_delta_for(&first.summary()).unwrap();
    let item = |place, delta: &Delta| Item { place, delta: delta.clone(), sibling_bytes: 0 };
    let data =
        [item(Place::Key(key("a")), &all), item(Place::Name(2), &part), item(Place::Next, &Delta::default())];
    let open =
        Open { membership: membership().version(), behind: true, tree: *opening(), stability: stability() };
    let (find, _): (DiffMessage, _) =
        bincode::serde::decode_from_slice(&[2, 1, 5], bincode::config::standard()).unwrap();
    let remainder = opening().root;
    let mut frames = each!(SessionFrame {
        Open "open" = SessionFrame::Open(Box::new(open)),
        Find "find" = SessionFrame::Find(find),
        Names "names" = SessionFrame::Names(Names { packed: pack_names(&names), last: true, truncated: false }),
        Wants "wants" = SessionFrame::Wants(pack_wants(&wants)),
        Data "data" = SessionFrame::Data(pack_data(&data).0.into()),
        Piece "a piece" = SessionFrame::Piece { remaining: 70_000, bytes: Bytes::from_static(b"piece") },
        Taken "taken" = SessionFrame::Taken { names: 3, data: 1 << 20 },
        Close "close" = SessionFrame::Close(Close { remainder, truncated: true }),
        Done "done" = SessionFrame::Done { left_out: true, withheld: false },
        Opened "busy" = SessionFrame::Opened(Opened::Busy),
        Abort "abort" = SessionFrame::Abort(AbortReason::Protocol),
    });
    let opened = each!(Opened {
        Identical "identical" = Opened::Identical { behind: false, stability: Stability::default() },
        Differ "differ" = Opened::Differ { behind: true, tree: opening(), stability: stability() },
        MembershipFirst "the roster first" = Opened::MembershipFirst(Box::new(membership())),
        Busy "busy, by itself" = Opened::Busy,
        MarksFirst "watermark and horizon first" = Opened::MarksFirst(stability()),
    });
    let aborts = each!(AbortReason {
        Protocol "abort: protocol" = AbortReason::Protocol,
        ViewLost "abort: view lost" = AbortReason::ViewLost,
        TimedOut "abort: timed out" = AbortReason::TimedOut,
        Overlong "abort: overlong" = AbortReason::Overlong,
        Stopped "abort: stopped" = AbortReason::Stopped,
        Unequal "abort: unequal" = AbortReason::Unequal,
        NotMember "abort: not a member" = AbortReason::NotMember,
        Busy "abort: busy" = AbortReason::Busy,
    });
    frames.extend(opened.into_iter().map(|(name, opened)| (name, SessionFrame::Opened(opened))));
    frames.extend(aborts.into_iter().map(|(name, reason)| (name, SessionFrame::Abort(reason))));
    frames
}

/// Questions about a key and a range, promises, and what is answered.
fn answers() -> Vec<(&'static str, Frame)> {
    let asked = |ask| Frame::KeyAsk(Box::new(KeyAsk { number: 7, key: key("a"), ask, trace: Some(TRACE) }));
    let asks = each!(KeyQuestion {
        Keep "keep this" = KeyQuestion::Keep { entry: entry(), told: vec![NodeId(1)] },
        Show "show what you hold" = KeyQuestion::Show { unless: u128::MAX },
    });
    let answered = |answer| Frame::KeyAnswer { number: 7, watermark: at(0), answer };
    let answers = each!(KeyAnswer {
        NotNow "not now" = KeyAnswer::NotNow,
        Kept "kept" = KeyAnswer::Kept,
        Holds "holds" = KeyAnswer::Holds { digest: 1, entry: Some(entry()) },
        Heavy "holds what is heavy" = KeyAnswer::Heavy { digest: 2, context: entry().context().clone() },
    });
    let verdicts = each!(Verdict {
        Promised "promised" = Verdict::Promised,
        Refused "not promised: another roster" = Verdict::Refused(Refusal::MembershipDiffers),
    });
    let refusals = each!(Refusal {
        MembershipDiffers "not promised: the roster" = Refusal::MembershipDiffers,
        NotTwoMembers "not promised: not two members" = Refusal::NotTwoMembers,
        TargetAnswers "not promised: it answers" = Refusal::TargetAnswers,
        EvictorLeaves "not promised: the evictor leaves" = Refusal::EvictorLeaves,
        Earlier "not promised: a later stamp is needed" = Refusal::Earlier { than: at(9) },
    });
    let refusals = refusals.into_iter().map(|(name, refusal)| (name, Verdict::Refused(refusal)));
    let promise = |(name, verdict)| (name, Frame::PromiseAnswer(Answer { ask: ask(), verdict }));
    let asks = asks.into_iter().map(|(name, ask)| (name, asked(ask)));
    let answers = answers.into_iter().map(|(name, answer)| (name, answered(answer)));
    asks.chain(answers).chain(verdicts.into_iter().chain(refusals).map(promise)).collect()
}

type KeyQuestion = quorum::Ask;

#[test]
fn frames_keep_their_form() {
    let id = SessionId { initiator: NodeId(1 << 56), number: 300 };
    let versions = (MembershipVersion([1; 16]), MembershipVersion([2; 16]));
    let items = vec![(key("a"), entry()), (key("b"), deleted())];
    let held = Held {
        parts: vec![RangeDigest::from_entry(3); 2],
        all: RangeDigest::from_entry(4),
        entries: Some(vec![(key("a"), 5)]),
    };
    let mut frames = each!(Frame {
        Membership "a roster" = Frame::Membership(Box::new(membership())),
        Rumor "a rumor" = Frame::Rumor(Rumor { batch: 300, answer: true, told: vec![NodeId(1), NodeId(u64::MAX)], items }),
        RumorAnswer "the answer to a rumor" = Frame::RumorAnswer { batch: 300, known: vec![0, 70_000] },
        PromiseAsk "a promise is asked for" = Frame::PromiseAsk(ask()),
        Goodbye "goodbye" = Frame::Goodbye,
        MembershipIs "the versions of a roster" = Frame::MembershipIs { members: versions.0, contacts: versions.1 },
        MembershipNews "news of a roster" = Frame::MembershipNews(Box::new(membership())),
        RangeAsk "a range is asked for" = Frame::RangeAsk(RangeAsk { number: 8, of: TokenPrefix::new(12, 0xabc).unwrap() }),
        RangeAnswer "a range" = Frame::RangeAnswer { number: 8, held: Some(Box::new(held)) },
        // More of these follow.
        Session "a session" = Frame::Session { id, body: SessionFrame::Opened(Opened::Busy) },
        PromiseAnswer "an answer about a promise" = Frame::PromiseAnswer(Answer { ask: ask(), verdict: Verdict::Promised }),
        KeyAsk "a question about a key" = answers().remove(0).1,
        KeyAnswer "an answer about a key" = Frame::KeyAnswer { number: 0, watermark: Hlc::ZERO, answer: KeyAnswer::Kept },
    });
    frames.extend(answers());
    frames.extend(sessions().into_iter().map(|(name, body)| (name, Frame::Session { id, body })));
    let mut golden = Golden::of(include_str!("../../../tests/frozen/frames.txt"));
    for (name, frame) in frames {
        golden.holds(name, &frame, &wire::encode(&frame).unwrap(), wire::decode);
    }
    golden.finish();
}

#[test]
fn questions_keep_their_form() {
    let mut golden = Golden::of(include_str!("../../../tests/frozen/questions.txt"));
    for (name, trace) in [("do you hold the same", None), ("do you hold the same, traced", Some(TRACE))] {
        let alike = Alike { key: key("a"), digest: 1, trace };
        golden.holds(name, &alike, &alike.encode(), |bytes| Alike::decode(bytes).ok_or("no question"));
    }
    for (name, is_held) in [("yes", true), ("no", false)] {
        golden.holds(name, &is_held, &Alike::answer(is_held), |bytes| Ok::<_, ()>(Alike::is_yes(bytes)));
    }
    golden.finish();
}

#[test]
fn joining_keeps_its_form() {
    let mut golden = Golden::of(include_str!("../../../tests/frozen/joining.txt"));
    let (node, wire) = (NodeId(5), WireVersions { oldest: 5, newest: 5 });
    let (name, gossip, http) = ("n5".to_owned(), "n5.example:7001".to_owned(), "n5.example:7000".to_owned());
    let request = JoinRequest { node, name, gossip, http, wire, may_found: true, cluster: Some(CLUSTER) };
    golden.holds("a request", &request, &request.encode(), JoinRequest::decode);
    let answers = each!(JoinAnswer {
        Joined "joined" = JoinAnswer::Joined { cluster: CLUSTER, digest_key: KEY, membership: Box::new(membership()) },
        Refused "refused" = JoinAnswer::Refused(JoinRefusal::NotReady),
        NotJoinedYet "not joined yet" = JoinAnswer::NotJoinedYet { node, may_found: false },
    });
    let facts = ClusterFacts { cluster: CLUSTER, members: 3, entries: 300 };
    let refusals = each!(JoinRefusal {
        OtherCluster "refused: another cluster" = JoinRefusal::OtherCluster(facts),
        NotReady "refused: not ready" = JoinRefusal::NotReady,
        NameInUse "refused: the name is in use" = JoinRefusal::NameInUse { by: node },
        NoMajority "refused: no majority" = JoinRefusal::NoMajority { old: node, promised: 1, needed: 2 },
        RemovedForEver "refused: removed for ever" = JoinRefusal::RemovedForEver,
        Wire "refused: no wire version in common" = JoinRefusal::Wire(wire),
        Full "refused: full" = JoinRefusal::Full,
        BadRequest "refused: a bad request" = JoinRefusal::BadRequest("why".into()),
    });
    let refusals = refusals.into_iter().map(|(name, refusal)| (name, JoinAnswer::Refused(refusal)));
    for (name, answer) in answers.into_iter().chain(refusals) {
        golden.holds(name, &answer, &answer.encode(), JoinAnswer::decode);
    }
    golden.finish();
}

#[test]
fn a_members_record_keeps_its_form() {
    let (_, promises) = Promises::default().answer(NodeId(3 << 56), &membership(), &ask(), true);
    let meta = |stability| Meta {
        node: NodeId(1 << 56),
        name: "n1".into(),
        cluster: CLUSTER,
        digest_key: KEY,
        membership: membership(),
        promises: promises.clone().unwrap(),
        caught_up: true,
        stability,
        identical: [(NodeId(2 << 56), START)].into(),
        converged_ms: START,
        unsearched: false,
    };
    let kept = |behind| Kept {
        founded_now: false,
        watermark: at(1),
        horizon: at(2),
        vector: [(NodeId(2 << 56), at(3))].into_iter().collect(),
        adopted: at(4),
        published: at(5),
        unproven: Some(at(6)),
        lost: true,
        alone: Some(at(7)),
        behind: Some(behind),
        inherited_ms: 8,
    };
    let mut golden = Golden::of(include_str!("../../../tests/frozen/member.txt"));
    let causes = each!(Cause {
        Joined "behind: joined" = Cause::Joined,
        Lost "behind: lost" = Cause::Lost,
        Restored "behind: restored" = Cause::Restored,
    });
    let behind = causes.into_iter().map(|(name, cause)| (name, kept(cause)));
    for (name, stability) in behind.chain([("not behind", Kept::default())]) {
        let meta = meta(stability);
        golden.holds(name, &meta, &meta.encode(), Meta::decode);
    }
    golden.finish();
}
