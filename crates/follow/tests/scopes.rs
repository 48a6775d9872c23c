//! Tests scoped followers with more keys than one page has, and scoped children that ask for too much.

use std::ops::Range;

use follow::frames::{ChildFrame, Control, Page, PageContents, SessionFrame};
use follow::{FollowerConfig, Refusal};
use merkle::RangeDigest;
use model::{Key, Scope};
use rand::RngExt;

use crate::support::*;

const SCOPE: &str = "flags/,sites/oslo/";

fn scope() -> Scope {
    SCOPE.parse().unwrap()
}

fn keys_under(prefix: &str, numbers: Range<u32>) -> impl Iterator<Item = Key> {
    numbers.map(move |n| key(format!("{prefix}{n}")))
}

fn start_scoped(fleet: &mut Fleet, disk: MemoryDisk) -> usize {
    fleet.start(FollowerConfig { scope: Some(scope()), ..leaf_config() }, disk)
}

/// Stops a follower without closing its link, and returns its disk.
fn stop(fleet: &mut Fleet, node: usize) -> MemoryDisk {
    let idle = TestFollower::start(
        FollowerConfig { seeds: Vec::new(), ..leaf_config() },
        MemoryDisk::default(),
        0,
        fleet.now,
    );
    let mut stopped = fleet.followers.insert(node, idle).unwrap();
    stopped.follower.save(&mut stopped.disk).unwrap();
    stopped.disk
}

#[track_caller]
fn assert_has_scope(fleet: &Fleet, node: usize) {
    let rows = fleet.store(MEMBER).read_range(None, 0, u64::MAX, usize::MAX, usize::MAX).unwrap().rows;
    let in_scope = rows.iter().filter(|(key, _)| follow::replicates(Some(&scope()), key.as_bytes()));
    let root =
        in_scope.fold(RangeDigest::ZERO, |sum, (_, stored)| sum.add(RangeDigest::from_entry(stored.digest)));
    let status = fleet.status(node);
    assert_eq!(fleet.store(node).root(), root, "{status:?}");
    assert!(!status.is_behind && status.link.is_some_and(|link| link.inexact_since.is_none()));
}

fn fleet_with_flags(count: u32) -> Fleet {
    let fleet = Fleet::new(16);
    fill(fleet.store(MEMBER), keys_under("flags/", 0..count), 1, "on");
    fill(fleet.store(MEMBER), keys_under("sessions/", 0..100), 1, "secret");
    fill(
        fleet.store(MEMBER),
        [key("\0mangrove/token/app"), key("\0mangrove/quota/flags/"), key("flags")],
        1,
        "{}",
    );
    fleet
}

#[test]
fn walks_find_all_changes_that_a_follower_has_slept_through() {
    let mut fleet = fleet_with_flags(1_500);
    let mut disk = MemoryDisk::default();
    for round in 1..12 {
        let node = start_scoped(&mut fleet, disk);
        fleet.run_for(secs(3));
        assert_has_scope(&fleet, node);
        assert_eq!(fleet.status(node).traffic.sessions_completed, 1);
        assert!(value_of(fleet.store(node), "\0mangrove/token/app").is_some());
        disk = stop(&mut fleet, node);
        for change in 0..fleet.rng.random_range(1..6) {
            let ms = 100 * round + change;
            let prefix = ["flags/", "sites/oslo/", "sites/"][fleet.rng.random_range(0..3)];
            let first = fleet.rng.random_range(0..2_000);
            let numbers = first..first + [1, 10, 700][fleet.rng.random_range(0..3)];
            match fleet.rng.random() {
                true => fill(fleet.store(MEMBER), keys_under(prefix, numbers), ms, "new"),
                false => numbers.for_each(|n| delete(fleet.store(MEMBER), &format!("{prefix}{n}"), ms)),
            }
        }
        if round % 2 == 0 {
            fleet.advance_watermark(100 * round + 50);
        }
    }
}

#[test]
fn returning_follower_costs_only_its_differing_pages() {
    let mut fleet = fleet_with_flags(5_000);
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    let disk = stop(&mut fleet, node);
    fleet.run_for(secs(60));
    let walked_keys = fleet.member.upstream.status().walked_keys;
    fill(fleet.store(MEMBER), keys_under("sessions/", 0..1_000), 2, "changed");
    let node = start_scoped(&mut fleet, disk);
    assert_has_scope(&fleet, node);
    assert_eq!(fleet.member.upstream.status().walked_keys, walked_keys);

    let disk = stop(&mut fleet, node);
    fill(fleet.store(MEMBER), [key("flags/2500")], 3, "off");
    let node = start_scoped(&mut fleet, disk);
    assert_has_scope(&fleet, node);
    let traffic = fleet.status(node).traffic;
    assert_eq!(traffic.entries_received, 1);
    assert!(traffic.bytes_sent + traffic.bytes_received < 12_000, "{traffic:?}");
}

#[test]
fn walk_on_a_thin_link_ends_while_writes_and_collection_continue() {
    let mut fleet = fleet_with_flags(3_000);
    fleet.features.compression = false;
    fleet.run_on_thin_link();
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    for step in 1..300 {
        let name = format!("flags/{}", fleet.rng.random_range(0..3_000));
        match step % 2 {
            0 => fill(fleet.store(MEMBER), [key(name)], 10 * step, "off"),
            _ => delete(fleet.store(MEMBER), &name, 10 * step),
        }
        fill(fleet.store(MEMBER), keys_under("sessions/", 0..10), 10 * step, "changed");
        if step % 10 == 0 {
            fleet.advance_watermark((10 * step).saturating_sub(200));
        }
        fleet.run_on_thin_link();
    }
    (0..40).for_each(|_| fleet.run_on_thin_link());
    assert_has_scope(&fleet, node);
    assert_eq!(fleet.status(node).traffic.sessions_completed, 1);
}

#[test]
fn walk_ends_although_the_feed_alone_fills_the_link() {
    let mut fleet = fleet_with_flags(1_000);
    fleet.run_on_thin_link();
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    for step in 1..=900 {
        let value: Vec<u8> = (0..40_000).map(|_| fleet.rng.random()).collect();
        fill(fleet.store(MEMBER), [key("flags/large")], 10 * step, value);
        fleet.run_on_thin_link();
    }
    assert_eq!(fleet.status(node).traffic.sessions_completed, 1, "{:?}", fleet.status(node));
}

#[test]
fn restarted_follower_walks_only_the_prefixes_that_differ() {
    let mut fleet = fleet_with_flags(5_000);
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    let mut disk = stop(&mut fleet, node);
    follow::Disk::reopen(&mut disk).unwrap();
    let walked_keys = fleet.member.upstream.status().walked_keys;
    fill(fleet.store(MEMBER), [key("sites/oslo/1")], 2, "new");
    let node = start_scoped(&mut fleet, disk);
    assert_has_scope(&fleet, node);
    assert_eq!(fleet.member.upstream.status().walked_keys, walked_keys + 1);
}

#[test]
fn wider_scope_does_not_admit_another_cluster() {
    let mut fleet = fleet_with_flags(10);
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    let disk = stop(&mut fleet, node);
    fleet.member.status.cluster = model::ClusterId([1; 16]);
    let node = fleet.start(leaf_config(), disk);
    let failures: Vec<_> = fleet.status(node).failures.into_iter().map(|failure| failure.kind).collect();
    assert_eq!(failures, [follow::FailureKind::Refused(Refusal::Cluster)]);
}

#[test]
fn scoped_child_cannot_ask_for_other_keys() {
    let page = |prefix, after, contents| ChildFrame::Session {
        number: 1,
        frame: SessionFrame::Page(Page { prefix, after, last: Some(key("z")), contents }),
    };
    let secret = key("sessions/1");
    let cases = [
        (page(1, None, PageContents::Keys(vec![(secret.clone(), 0)])), Some(Refusal::Protocol)),
        (page(3, None, PageContents::Keys(Vec::new())), Some(Refusal::Protocol)),
        (
            ChildFrame::Session { number: 1, frame: SessionFrame::Request(vec![secret.clone()]) },
            Some(Refusal::Protocol),
        ),
        (
            ChildFrame::Session { number: 1, frame: SessionFrame::Open(Default::default()) },
            Some(Refusal::Protocol),
        ),
        (ChildFrame::WantEntry(secret), Some(Refusal::Protocol)),
        // The range of a page is limited to its prefix, which has no keys.
        (page(2, Some(key("a")), PageContents::Keys(Vec::new())), None),
    ];
    for (frame, refusal) in cases {
        let mut fleet = fleet_with_flags(1);
        let child = fleet.accept(None);
        fleet.send(child, &ChildFrame::ScopedHello(Box::new(hello()), scope()));
        fleet.send(child, &frame);
        let transcript = &fleet.transcripts[&child];
        assert!(transcript.controls.iter().any(|control| matches!(control, Control::WalkStart { .. })));
        assert_eq!((transcript.refusal(), transcript.batch_count), (refusal, 0), "{frame:?}");
    }
}

#[test]
fn follower_serves_its_old_store_only_if_that_includes_the_new_scope() {
    for (new_scope, is_served) in [(Some("flags/"), true), (Some("flags/,sessions/"), false), (None, false)] {
        let mut fleet = fleet_with_flags(10);
        let node = start_scoped(&mut fleet, MemoryDisk::default());
        let disk = stop(&mut fleet, node);
        let scope = new_scope.map(|text| text.parse().unwrap());
        let follower =
            TestFollower::start(FollowerConfig { scope: scope.clone(), ..leaf_config() }, disk, 5, fleet.now);
        assert_eq!(follower.follower.served().is_some(), is_served);
        let node = fleet.add(follower);
        let TestFollower { follower, disk } = &fleet.followers[&node];
        assert_eq!(follower.served().unwrap().scope, scope);
        assert_eq!(
            disk.meta.as_ref().map(|meta| (meta.store_number, meta.version())),
            Some((1, 1 + u32::from(scope.is_some())))
        );
    }
}

#[test]
fn follower_with_a_full_disk_stops_serving_the_store_of_its_old_scope() {
    let mut fleet = fleet_with_flags(10);
    let node = start_scoped(&mut fleet, MemoryDisk::default());
    let disk = MemoryDisk { is_full: true, ..stop(&mut fleet, node) };
    let node = fleet.start(FollowerConfig { scope: Some("flags/".parse().unwrap()), ..leaf_config() }, disk);
    delete(fleet.store(MEMBER), "flags/1", 2);
    fleet.run_for(secs(35));
    assert!(fleet.followers[&node].follower.served().is_none());

    fleet.store(node).set_peer_budget(u64::MAX);
    fleet.run_for(secs(90));
    assert!(fleet.followers[&node].follower.served().is_some());
    assert_eq!(value_of(fleet.store(node), "flags/1"), None);
    assert_eq!(value_of(fleet.store(node), "flags/2").unwrap(), "on");
}
