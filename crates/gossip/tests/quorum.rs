//! Reads and writes that several members take part in, among cores in one thread.

use std::num::{NonZeroU16, NonZeroU64, NonZeroU128};
use std::sync::Arc;
use std::time::Duration;

use gossip::core::{Answered, CoreConfig, Event, ReadWanted, ReplyId, StoreWanted};
use gossip::liveness::LivenessState;
use gossip::membership::Add;
use gossip::quorum::{Alike, Ask, KeyAnswer, KeyAsk, Unmet, held_digest};
use gossip::session::{Open, SessionFrame, SessionId, Stability};
use gossip::wire::Frame;
use merkle::TreeSummary;
use model::{ClientContext, Entry, Hlc, HowMany, Key, NodeId, SpanRef};
use storage::MemoryEngine;

use crate::support::{Cluster, id, key};

const SECOND: Duration = Duration::from_secs(1);
const SPAN: SpanRef = SpanRef { trace: NonZeroU128::MIN, span: NonZeroU64::MAX };

/// Nothing spreads by itself: what one member learns of another it has asked for.
fn silent() -> CoreConfig {
    let mut config = CoreConfig { fanout: 0, ..CoreConfig::default() };
    config.sessions.enabled = false;
    config
}

fn started(members: u64) -> Cluster {
    let mut cluster = Cluster::new(members, 3, silent());
    cluster.run(4 * SECOND);
    cluster
}

fn so_many(members: u16) -> HowMany {
    HowMany::Members(NonZeroU16::new(members).unwrap())
}

/// A write that is durable at a member and is to be stored by so many.
fn store(cluster: &mut Cluster, at: NodeId, k: &Key, members: u16) {
    let entry = cluster.get(at, k).unwrap();
    let wanted = StoreWanted {
        reply: ReplyId(7),
        key: k.clone(),
        entry,
        members: so_many(members),
        within: SECOND,
        trace: None,
    };
    cluster.event(at, Event::StoreWanted(Box::new(wanted)));
}

fn read(cluster: &mut Cluster, at: NodeId, k: &Key, members: u16, seen: Option<ClientContext>) {
    let wanted = ReadWanted {
        reply: ReplyId(8),
        key: k.clone(),
        seen,
        members: so_many(members),
        within: SECOND,
        trace: None,
    };
    cluster.event(at, Event::ReadWanted(Box::new(wanted)));
}

/// What the last client was answered, if it was.
fn answer(cluster: &mut Cluster, at: NodeId) -> Option<Answered> {
    cluster.nodes.get_mut(&at).unwrap().answers.pop()
}

fn shown(answer: Option<Answered>) -> Vec<String> {
    let Some(Answered::Read(Ok(entry))) = answer else { panic!("{answer:?}") };
    let siblings = entry.iter().flat_map(Entry::siblings);
    siblings.map(|sibling| String::from_utf8_lossy(sibling.value()).into_owned()).collect()
}

#[test]
fn a_write_is_answered_once_as_many_members_have_it_on_disk() {
    let mut cluster = started(3);
    let k = key("k");
    cluster.put(id(1), &k, "v", None);
    store(&mut cluster, id(1), &k, 3);
    assert_eq!(answer(&mut cluster, id(1)), None, "nobody has answered yet");
    cluster.run(SECOND / 100);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Ok(()))));
    for member in [2, 3] {
        cluster.kill(id(member));
        cluster.restart(id(member));
        assert_eq!(cluster.values(id(member), &k), ["v"], "a crash takes nothing that was answered");
    }
}

#[test]
fn a_write_that_too_few_have_in_time_says_how_many_and_stays() {
    let mut cluster = started(3);
    let k = key("k");
    cluster.cut = [id(1)].into();
    cluster.put(id(1), &k, "v", None);
    store(&mut cluster, id(1), &k, 2);
    cluster.run(SECOND - SECOND / 100);
    assert_eq!(answer(&mut cluster, id(1)), None);
    cluster.run(SECOND / 50);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Err(Unmet::TooFew(1)))));
    assert_eq!(cluster.values(id(1), &k), ["v"]);

    // Whoever was cut off only for a moment is asked again.
    store(&mut cluster, id(1), &k, 2);
    cluster.run(SECOND / 5);
    cluster.cut.clear();
    cluster.run(SECOND / 2);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Ok(()))));
}

/// It has stored the write, hands over to one that has it, too, and is gone in a moment.
#[test]
fn who_leaves_is_none_of_those_that_store_a_write() {
    let mut cluster = started(4);
    let k = key("k");
    // The second stores it, and a test speaks for the third.
    (cluster.cut, cluster.hijacked) = ([id(4)].into(), Some(id(3)));
    cluster.put(id(1), &k, "v", None);
    store(&mut cluster, id(1), &k, 3);
    cluster.run(SECOND / 100);
    cluster.event(id(2), Event::LeaveWanted { reply: ReplyId(9), force: false });
    cluster.run(Duration::from_micros(600));
    let members = &cluster.nodes[&id(1)].status.as_ref().unwrap().members;
    assert!(members.iter().any(|member| member.id == id(2) && member.leaving));
    let kept = KeyAnswer::Kept;
    let frame = Frame::KeyAnswer { number: asked(&cluster), watermark: Hlc::ZERO, answer: kept };
    cluster.inject(id(3), id(1), frame);
    assert_eq!(answer(&mut cluster, id(1)), None, "one of three is about to go");
    cluster.cut.clear();
    cluster.run(SECOND / 2);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Ok(()))));
}

#[test]
fn a_read_of_several_shows_what_this_node_lacks_and_repairs_whoever_was_asked() {
    let mut cluster = started(3);
    let k = key("k");
    cluster.put(id(2), &k, "v", None);
    cluster.run(SECOND);
    assert!(cluster.values(id(1), &k).is_empty() && cluster.values(id(3), &k).is_empty());
    read(&mut cluster, id(1), &k, 3, None);
    cluster.run(SECOND / 100);
    assert_eq!(shown(answer(&mut cluster, id(1))), ["v"]);
    cluster.assert_equal();

    // Also the member whose answer comes after the client's: where something was seen all are asked.
    cluster.put(id(2), &k, "w", None);
    read(&mut cluster, id(1), &k, 2, Some(ClientContext::default()));
    cluster.run(SECOND / 100);
    assert!(answer(&mut cluster, id(1)).is_some());
    cluster.assert_equal();
    assert_eq!(cluster.values(id(1), &k), ["w"]);

    // Where the one that is asked says nothing the other is asked soon after.
    for _ in 0..8 {
        cluster.cut = [id(2)].into();
        read(&mut cluster, id(1), &k, 2, None);
        cluster.run(SECOND / 20);
        assert_eq!(shown(answer(&mut cluster, id(1))), ["w"]);
    }
    cluster.cut.clear();

    // Concurrent writes come together as siblings; and a delete is news like any other.
    let nothing = model::Context::default();
    cluster.put(id(2), &k, "x", Some(&nothing));
    cluster.put(id(3), &k, "y", Some(&nothing));
    read(&mut cluster, id(1), &k, 3, None);
    cluster.run(SECOND / 100);
    assert_eq!(shown(answer(&mut cluster, id(1))), ["w", "x", "y"]);
    cluster.delete(id(3), &k);
    read(&mut cluster, id(1), &k, 3, None);
    cluster.run(SECOND / 100);
    assert!(shown(answer(&mut cluster, id(1))).is_empty());
    cluster.assert_equal();
}

#[test]
fn a_read_of_what_was_seen_elsewhere_waits_until_it_is_here() {
    let mut cluster = started(3);
    let k = key("k");
    cluster.put(id(2), &k, "v", None);
    let seen = Some(ClientContext::from_entry(&cluster.get(id(2), &k).unwrap(), 1));
    read(&mut cluster, id(1), &k, 1, seen.clone());
    cluster.run(SECOND / 100);
    assert_eq!(shown(answer(&mut cluster, id(1))), ["v"]);

    // Only the member that is cut off has it.
    cluster.put(id(2), &k, "w", None);
    let seen = Some(ClientContext::from_entry(&cluster.get(id(2), &k).unwrap(), 1));
    cluster.cut = [id(2)].into();
    read(&mut cluster, id(1), &k, 1, seen.clone());
    cluster.run(2 * SECOND);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Read(Err(Unmet::Unseen))));

    // It comes by another road while the client waits.
    read(&mut cluster, id(1), &k, 1, seen);
    cluster.run(SECOND / 5);
    assert_eq!(answer(&mut cluster, id(1)), None);
    let entry = cluster.get(id(2), &k).unwrap();
    cluster.nodes[&id(1)].store.merge(&[(k.clone(), entry)]).unwrap();
    cluster.run(SECOND / 20);
    assert_eq!(shown(answer(&mut cluster, id(1))), ["w"]);
}

#[test]
fn what_is_too_heavy_for_a_frame_is_stored_and_shown_by_a_session() {
    let mut cluster = started(2);
    let (k, l) = (key("k"), key("l"));
    let heavy = "v".repeat(5 << 20);
    cluster.put(id(1), &k, &heavy, None);
    cluster.put(id(2), &l, &heavy, None);
    store(&mut cluster, id(1), &k, 2);
    cluster.run(SECOND);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Ok(()))));
    assert!(cluster.values(id(2), &k) == std::slice::from_ref(&heavy));
    cluster.put(id(2), &l, &(heavy.clone() + "w"), None);
    read(&mut cluster, id(1), &l, 2, None);
    cluster.run(SECOND);
    assert_eq!(shown(answer(&mut cluster, id(1))), [heavy + "w"]);
}

#[test]
fn who_is_behind_keeps_nothing_and_shows_nothing() {
    let mut cluster = started(2);
    let k = key("k");
    cluster.put(id(1), &k, "v", None);
    let entry = cluster.get(id(1), &k).unwrap();
    let mut old = cluster.nodes[&id(2)].meta.clone();
    old.caught_up = false;
    cluster.kill(id(2));
    // Nobody answers its openings: it stays behind.
    cluster.hijacked = Some(id(1));
    let engine = cluster.nodes[&id(2)].engine.clone();
    cluster.start(old, engine);
    for ask in [Ask::Keep { entry, told: Vec::new() }, Ask::Show { unless: 0 }] {
        cluster.intercepted.clear();
        cluster.inject(
            id(1),
            id(2),
            Frame::KeyAsk(Box::new(KeyAsk { number: 5, key: k.clone(), ask, trace: None })),
        );
        let answers = cluster.intercepted.iter().filter_map(|(_, frame)| match frame {
            Frame::KeyAnswer { number, answer, .. } => Some((*number, answer.clone())),
            _ => None,
        });
        assert_eq!(answers.collect::<Vec<_>>(), [(5, KeyAnswer::NotNow)]);
    }
    assert!(cluster.values(id(2), &k).is_empty());
}

/// The number under which member 1 asked the one that a test speaks for, the last time.
fn asked(cluster: &Cluster) -> u64 {
    let number = |(_, frame): &(NodeId, Frame)| match frame {
        Frame::KeyAsk(asked) => Some(asked.number),
        _ => None,
    };
    cluster.intercepted.iter().rev().find_map(number).unwrap()
}

/// Between its question and the answer it hears of a watermark that lies above all it holds, as after a restored backup. What
/// the answer replaces must not go where what came instead is not taken.
#[test]
fn who_has_fallen_behind_since_it_asked_takes_no_answer() {
    let mut cluster = started(2);
    let k = key("k");
    cluster.put(id(1), &k, "older", None);
    let older = cluster.get(id(1), &k).unwrap();
    cluster.nodes[&id(2)].store.merge(&[(k.clone(), older)]).unwrap();
    cluster.put(id(2), &k, "newer", None);
    let newer = cluster.get(id(2), &k).unwrap();
    cluster.hijacked = Some(id(2));
    read(&mut cluster, id(1), &k, 2, None);
    let number = asked(&cluster);
    let watermark = Hlc::new((newer.context().max_timestamp().millis() / 10_000 + 2) * 10_000, 0);
    let membership = cluster.nodes[&id(1)].meta.membership.incarnations_version();
    let stability = Stability { watermark, ..Stability::default() };
    let open = Open { membership, behind: false, tree: TreeSummary::default(), stability };
    let body = SessionFrame::Open(Box::new(open));
    cluster.inject(id(2), id(1), Frame::Session { id: SessionId { initiator: id(2), number: 1 }, body });
    assert!(!cluster.nodes[&id(1)].meta.caught_up, "it is behind now");
    let answer_of_2 = KeyAnswer::Holds { digest: 5, entry: Some(newer) };
    cluster.inject(id(2), id(1), Frame::KeyAnswer { number, watermark: Hlc::ZERO, answer: answer_of_2 });
    assert_eq!(cluster.values(id(1), &k), ["older"]);
    cluster.run(2 * SECOND);
    assert!(matches!(answer(&mut cluster, id(1)), Some(Answered::Read(Err(_)))));
}

#[test]
fn an_answer_to_an_earlier_incarnation_answers_no_question_of_this_one() {
    let mut cluster = started(2);
    let k = key("k");
    cluster.hijacked = Some(id(2));
    cluster.put(id(1), &k, "v", None);
    store(&mut cluster, id(1), &k, 2);
    let before = asked(&cluster);
    cluster.kill(id(1));
    cluster.restart(id(1));
    cluster.run(SECOND);
    cluster.put(id(1), &k, "w", None);
    store(&mut cluster, id(1), &k, 2);
    let now = asked(&cluster);
    cluster.inject(
        id(2),
        id(1),
        Frame::KeyAnswer { number: before, watermark: Hlc::ZERO, answer: KeyAnswer::Kept },
    );
    assert_eq!(answer(&mut cluster, id(1)), None);
    cluster.inject(
        id(2),
        id(1),
        Frame::KeyAnswer { number: now, watermark: Hlc::ZERO, answer: KeyAnswer::Kept },
    );
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Ok(()))));
}

#[test]
fn requests_are_bounded_and_forgotten_with_their_clients() {
    let mut cluster = started(2);
    cluster.cut = [id(1)].into();
    let k = key("k");
    let running = |cluster: &Cluster| {
        let bounded = cluster.nodes[&id(1)].core.bounded();
        let found = *bounded.iter().find(|of| of.what == "requests that wait for members").unwrap();
        (found.held, found.most)
    };
    let most = running(&cluster).1;
    for _ in 0..most {
        read(&mut cluster, id(1), &k, 2, None);
    }
    assert_eq!((running(&cluster).0, answer(&mut cluster, id(1))), (most, None));
    read(&mut cluster, id(1), &k, 2, None);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Read(Err(Unmet::NotAsked))));
    cluster.event(id(1), Event::NotWanted { reply: ReplyId(8) });
    assert_eq!(running(&cluster).0, most - 1);
    cluster.stop(id(1));
    assert_eq!(cluster.nodes[&id(1)].answers.len(), most - 1, "who waits is told when the node stops");
}

/// A member may answer what nobody asked, twice, or something else than was asked.
#[test]
fn answers_that_fit_no_question_change_nothing() {
    let mut cluster = Cluster::new(3, 3, silent());
    cluster.run(4 * SECOND);
    let (k, l) = (key("k"), key("l"));
    cluster.put(id(1), &k, "v", None);
    cluster.put(id(2), &l, "stray", None);
    let stray = cluster.get(id(2), &l);
    cluster.hijacked = Some(id(2));
    read(&mut cluster, id(1), &k, 3, None);
    cluster.run(SECOND / 100);
    let asked = cluster.intercepted.iter().find_map(|(_, frame)| match frame {
        Frame::KeyAsk(asked) => Some((**asked).clone()),
        _ => None,
    });
    let KeyAsk { number, ask: Ask::Show { unless }, .. } = asked.unwrap() else { panic!("asked to keep it") };
    let holds = KeyAnswer::Holds { digest: 5, entry: stray };
    for (number, answer) in [(number + 1, holds), (0, KeyAnswer::Kept), (number, KeyAnswer::Kept)] {
        cluster.inject(id(2), id(1), Frame::KeyAnswer { number, watermark: Hlc::ZERO, answer });
    }
    cluster.run(SECOND / 100);
    assert_eq!(answer(&mut cluster, id(1)), None, "one of three has not said what it holds");
    assert_eq!(cluster.nodes[&id(1)].store.counts().keys, 1);
    for _ in 0..2 {
        let answer = KeyAnswer::Holds { digest: unless, entry: None };
        cluster.inject(id(2), id(1), Frame::KeyAnswer { number, watermark: Hlc::ZERO, answer });
    }
    assert_eq!(shown(answer(&mut cluster, id(1))), ["v"]);
    assert_eq!(answer(&mut cluster, id(1)), None);
}

/// Two that say they are alike hold the same, whatever they hold; and no other bytes are that question.
#[test]
fn members_that_hold_the_same_say_so() {
    let mut cluster = started(2);
    let digest_key = cluster.nodes[&id(1)].meta.digest_key.clone();
    let k = key("k");
    let alike = |cluster: &Cluster| {
        let digest = held_digest(&k, cluster.get(id(1), &k).as_ref(), &digest_key);
        let asked = Alike { key: k.clone(), digest, trace: None };
        for asked in [asked.clone(), Alike { trace: Some(SPAN), ..asked.clone() }] {
            assert_eq!(Alike::decode(&asked.encode()), Some(asked));
        }
        let store = &cluster.nodes[&id(2)].store;
        let (is_held, after) = asked.is_held(store, &digest_key).unwrap();
        assert_eq!((after, Alike::is_yes(&Alike::answer(is_held))), (store.last_seq(), is_held));
        is_held
    };
    assert!(alike(&cluster), "neither has anything");
    cluster.put(id(1), &k, "v", None);
    assert!(!alike(&cluster));
    cluster.put(id(2), &k, "v", None);
    assert!(!alike(&cluster), "the same value of another write is another entry");
    read(&mut cluster, id(1), &k, 2, None);
    cluster.run(SECOND / 100);
    assert!(alike(&cluster));
    cluster.delete(id(2), &k);
    assert!(!alike(&cluster));

    let good = Alike { key: k.clone(), digest: 7, trace: None }.encode();
    let traced = Alike { key: k.clone(), digest: 7, trace: Some(SPAN) }.encode();
    assert_eq!((good.len(), traced.len()), (18, 42), "what is not traced pays nothing for it");
    let long = [&good[..], &[b'x'; model::KEY_BYTES_MAX]].concat();
    let no_trace = [&traced[..17], &[0; 24], b"k"].concat();
    let others = [[&[2], &good[1..]].concat(), [&[3], &good[1..]].concat()];
    for bytes in [&[][..], &good[..1], &good[..17], &long, &no_trace, &traced[..41], &others[0], &others[1]] {
        assert_eq!(Alike::decode(bytes), None);
    }
    assert!(!Alike::is_yes(b"") && !Alike::is_yes(&[1, 1]));
}

#[test]
fn who_joins_while_a_write_waits_does_not_count_for_it() {
    let mut cluster = started(3);
    let k = key("k");
    cluster.cut.extend([id(2), id(3)]);
    cluster.put(id(1), &k, "v", None);
    let entry = cluster.get(id(1), &k).unwrap();
    let wanted = StoreWanted {
        reply: ReplyId(7),
        key: k.clone(),
        entry,
        members: HowMany::Quorum,
        within: 4 * SECOND,
        trace: None,
    };
    cluster.event(id(1), Event::StoreWanted(Box::new(wanted)));
    let mut meta = cluster.nodes[&id(1)].meta.clone();
    (meta.node, meta.name) = (id(4), "n4".to_owned());
    let at = Hlc::new(cluster.nodes[&id(1)].meta.membership.added(id(3)).unwrap().at.millis() + 1, 0);
    meta.membership.add(id(4), Add { at, introducer: id(1), name: "n4".to_owned() }).unwrap();
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.meet(id(1), id(4));
    cluster.run(3 * SECOND);
    // It could have had it; but a majority of the three others may know nothing of it.
    let status = cluster.nodes[&id(1)].status.clone().unwrap();
    let joined = status.members.iter().find(|member| member.id == id(4)).unwrap();
    assert_eq!((status.members.len(), joined.state), (4, LivenessState::Alive));
    assert_eq!(answer(&mut cluster, id(1)), None);
    cluster.run(2 * SECOND);
    assert_eq!(answer(&mut cluster, id(1)), Some(Answered::Stored(Err(Unmet::TooFew(1)))));
}
