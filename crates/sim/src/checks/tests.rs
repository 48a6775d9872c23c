//! What no rule's absence brings about: each check of it is shown to fail here.

use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::Bounded;
use gossip::quorum::Unmet;
use model::{Context, Dot, Entry, Expiry, Hlc, HowMany, Key, Sibling, WriterId};

use crate::client::{Answer, Condition, Options, Request, conditions, key};
use crate::host::{HostId, Member};
use crate::ledger::Written;
use crate::world::{Setting, World};

use super::covered::covered;

const FIRST: HostId = HostId(1);

/// Two members that hold a value of the first key.
fn world() -> World {
    let mut setting = Setting::default();
    setting.core.grace = Duration::from_secs(4);
    let mut world = World::new(&setting);
    world.form(2).unwrap();
    world.run_for(Duration::from_secs(8)).unwrap();
    world.put(FIRST, &key(1), "value".into(), None);
    world.run_for(Duration::from_secs(2)).unwrap();
    world
}

fn member(world: &mut World) -> &mut Member {
    world.hosts.get_mut(&FIRST).and_then(|host| host.member_mut()).unwrap()
}

fn held(world: &mut World, key: &Key) -> Entry {
    member(world).store.get(key).unwrap().unwrap()
}

/// What was found by then, in words.
fn found(world: &World) -> String {
    world.broken.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn value(dot: Dot, value: &'static str) -> Entry {
    let mut entry = Entry::default();
    let sibling = Sibling::new(dot, Bytes::from_static(value.as_bytes()), None, Expiry::NEVER);
    entry.write(&Context::default(), dot, Some(sibling));
    entry
}

fn judged(world: &mut World, entry: &Entry) -> Result<(), String> {
    let member = member(world);
    let (cluster, watermark) = (member.cluster, member.store.marks().watermark);
    let unreplicated = |_: Dot, _: &Written| false;
    covered(&world.ledger, cluster, &key(1), entry, watermark, &unreplicated)
}

#[test]
fn a_dot_that_comes_with_two_contents_is_noticed() {
    let mut world = world();
    let dot = held(&mut world, &key(1)).siblings()[0].dot();
    assert_eq!(found(&world), "");
    world.merge(FIRST, 1, &[(key(1), value(dot, "another"))]);
    assert!(found(&world).contains("with another content"), "{}", found(&world));
}

#[test]
fn a_dot_that_is_made_twice_is_noticed() {
    let mut world = world();
    let dot = held(&mut world, &key(1)).siblings()[0].dot();
    world.check_new_dot(FIRST, dot);
    assert!(found(&world).contains("a second time"), "{}", found(&world));
}

#[test]
fn a_dot_under_a_watermark_is_noticed() {
    let mut world = world();
    world.run_for(Duration::from_secs(60)).unwrap();
    let watermark = member(&mut world).store.marks().watermark;
    assert!(watermark > Hlc::ZERO);
    world.check_new_dot(FIRST, Dot { hlc: watermark, writer: WriterId(77) });
    assert!(found(&world).contains("under a watermark"), "{}", found(&world));
}

#[test]
fn a_context_that_grows_out_of_bounds_is_noticed() {
    let mut world = world();
    let mut entry = held(&mut world, &key(1));
    let most = world.limits.components_max * 2;
    let newest = entry.context().newest().millis();
    for n in 1..=most as u64 {
        entry.write(&Context::default(), Dot { hlc: Hlc::new(newest + n, 0), writer: WriterId(n) }, None);
    }
    member(&mut world).store.merge(&[(key(1), entry)]).unwrap();
    world.check_key(FIRST, &key(1));
    assert!(found(&world).contains(&format!("a context of {} components", most + 1)), "{}", found(&world));
}

#[test]
fn what_a_node_keeps_beyond_its_bound_is_noticed() {
    let mut world = world();
    // A rumor goes round, or a session is open: at times something is kept.
    world.put(FIRST, &key(2), "value".into(), None);
    let mut bounded = member(&mut world).core.bounded();
    for _ in 0..4_000 {
        if bounded.iter().any(|of| of.held > 0) {
            break;
        }
        world.run_for(Duration::from_millis(1)).unwrap();
        bounded = member(&mut world).core.bounded();
    }
    world.check_bounded(FIRST);
    assert_eq!(found(&world), "");
    let shrunk = bounded.map(|of| Bounded { most: of.held.saturating_sub(1), ..of });
    world.judge_bounded(FIRST, &shrunk);
    assert!(found(&world).contains("are the most"), "{}", found(&world));
}

#[test]
fn a_value_that_nobody_wrote_is_noticed_and_another_content_than_was_written() {
    let mut world = world();
    let entry = held(&mut world, &key(1));
    assert_eq!(judged(&mut world, &entry), Ok(()));
    let dot = entry.siblings()[0].dot();
    let strange = Dot { hlc: Hlc::new(dot.hlc.millis() - 1, 0), ..dot };
    let found = judged(&mut world, &value(strange, "value"));
    assert!(found.as_ref().is_err_and(|why| why.contains("which nobody wrote")), "{found:?}");
    let found = judged(&mut world, &value(dot, "another"));
    assert!(found.as_ref().is_err_and(|why| why.contains("another content")), "{found:?}");
}

#[test]
fn a_store_that_was_changed_untold_is_noticed() {
    let mut world = world();
    world.check_store(FIRST);
    assert_eq!(found(&world), "");
    // As if the disk held what no step has written.
    member(&mut world).seen.entries.remove(&key(1));
    world.check_store(FIRST);
    assert!(found(&world).contains("in a way that nobody told of"), "{}", found(&world));
}

#[test]
fn a_tombstone_that_stays_on_a_disk_is_noticed() {
    let mut world = world();
    world.delete(FIRST, &key(1), None);
    world.run_for(Duration::from_secs(1)).unwrap();
    let tombstone = held(&mut world, &key(1));
    assert!(tombstone.is_tombstone());
    let goals = world.goals();
    world.quiet().unwrap();
    assert_eq!(world.is_forgotten_by_all(&goals), Ok(()));
    member(&mut world).seen.entries.insert(key(1), tombstone);
    let found = world.is_forgotten_by_all(&goals);
    assert!(found.as_ref().is_err_and(|why| why.contains("a tombstone")), "{found:?}");
}

#[test]
fn a_write_on_fewer_disks_than_its_client_was_told_is_noticed() {
    let mut world = world();
    let dot = held(&mut world, &key(1)).siblings()[0].dot();
    let told = world.to_be_kept(FIRST, dot, HowMany::All, 0).unwrap();
    world.check_copies(FIRST, &key(1), &told, Ok(()));
    assert_eq!(found(&world), "");
    let told = world.to_be_kept(FIRST, dot, HowMany::default(), 0).unwrap();
    world.check_copies(FIRST, &key(1), &told, Err(Unmet::TooFew(3)));
    assert!(found(&world).contains("answered that 3 members store"), "{}", found(&world));
}

#[test]
fn what_is_stored_although_it_was_refused_is_noticed() {
    let mut world = world();
    let key = key(1);
    let options = Some(Options::of(HowMany::Members(NonZeroU16::new(3).unwrap())));
    let request = Request { host: FIRST, key: &key, token: None, options };
    let answer = world.put_on(request, "another".into(), None);
    assert!(matches!(answer, Answer::Unmet(_)), "{answer}");
    world.put(FIRST, &key, "a third".into(), None);
    assert_eq!(found(&world), "");
    world.put(FIRST, &key, "another".into(), None);
    assert!(found(&world).contains("nothing is stored"), "{}", found(&world));
}

#[test]
fn a_second_winner_is_noticed() {
    for condition in
        [Condition::New, Condition::Same { with_token: false }, Condition::Same { with_token: true }]
    {
        let mut world = world();
        let key = key(u16::from(condition != Condition::New));
        let Answer::Read(_, token) = world.get(FIRST, &key, true) else { panic!("no read") };
        let options = Some(Options { condition: Some(condition), ..Options::of(HowMany::default()) });
        let request = Request { host: FIRST, key: &key, token: token.as_ref(), options };
        let first = world.put_on(request, "first".into(), None);
        let second = world.put_on(request, "second".into(), None);
        assert!(
            matches!((&first, &second), (Answer::Written(Some(_)), Answer::Unmet(_))),
            "{first}, {second}"
        );
        assert_eq!(found(&world), "");
        // As if the second had been done, too.
        let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(5) };
        world.check_condition(request, &conditions(request), Some(dot));
        assert!(
            found(&world).contains("on a condition that does not hold"),
            "{condition:?}: {}",
            found(&world)
        );
    }
}
