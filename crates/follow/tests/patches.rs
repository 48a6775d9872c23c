//! Tests the patches of the feed, and the recovery from those that do not apply.

use follow::Refusal;
use follow::frames::ChildFrame;
use model::{Dot, Entry, Key, WriterId};
use storage::Store;
use test_support::hashes::{extend_ttl, set_field};

use crate::support::*;

fn edit(store: &Store, key: &Key, ms: u64, change: impl FnOnce(&mut Entry, Dot)) {
    let mut entry = store.get(key).unwrap().unwrap_or_default();
    change(&mut entry, Dot { hlc: at(ms), writer: WriterId(1) });
    store.update(key, |_| Ok::<_, ()>(Some(entry))).unwrap();
}

/// Extends a value that the follower has silently lost, so that the patch cannot apply.
fn extend_lost_value(fleet: &Fleet, leaf: usize, key: &Key, ms: u64) {
    edit(fleet.store(leaf), key, ms, |entry, _| *entry = Entry::default());
    edit(fleet.store(MEMBER), key, ms, extend_ttl);
}

fn start_with_values(count: u32, bytes: usize) -> (Fleet, usize) {
    let mut fleet = Fleet::new(4);
    fill(fleet.store(MEMBER), keys(0..count), 1, vec![7; bytes]);
    let leaf = fleet.start_leaf();
    fleet.run_for(secs(1));
    (fleet, leaf)
}

fn watermark(fleet: &Fleet, node: usize) -> model::Hlc {
    fleet.followers[&node].follower.served().unwrap().watermark
}

#[test]
fn child_receives_patches_of_alternating_keys() {
    let mut fleet = Fleet::new(4);
    let set = |fleet: &Fleet, field, ms| {
        keys(0..3)
            .for_each(|key| edit(fleet.store(MEMBER), &key, ms, |entry, dot| set_field(entry, field, dot)));
    };
    (0..200).for_each(|field| set(&fleet, field, field));
    let leaf = fleet.start_leaf();
    fleet.run_for(secs(1));
    let before = fleet.transcripts[&1].bytes;
    // The changes of the keys alternate.
    (0..4).for_each(|field| set(&fleet, field, 300 + field));
    fill(fleet.store(MEMBER), [key("small")], 400, "v");
    fleet.run_for(secs(1));
    fleet.assert_replicated(leaf);
    assert!(fleet.transcripts[&1].bytes - before < 3_000);
}

#[test]
fn round_is_not_complete_until_the_missing_entry_arrives() {
    let (mut fleet, leaf) = start_with_values(1, 50_000);
    extend_lost_value(&fleet, leaf, &key("k0"), 10);
    fleet.advance_watermark(10);
    for _ in 0..50 {
        fleet.run_on_thin_link();
        assert!(watermark(&fleet, leaf) < at(10) || value_of(fleet.store(leaf), "k0").is_some());
    }
    fleet.assert_replicated(leaf);
    assert_eq!(fleet.transcripts[&1].sessions().len(), 1);
}

#[test]
fn follower_completes_a_round_as_soon_as_the_missing_entry_arrives() {
    let (mut fleet, leaf) = start_with_values(1, 1_000);
    extend_lost_value(&fleet, leaf, &key("k0"), 10);
    fleet.advance_watermark(10);
    fleet.run_for(secs(1) / 10);
    assert_eq!(watermark(&fleet, leaf), at(10));
}

#[test]
fn follower_advances_although_every_round_has_a_miss() {
    let (mut fleet, leaf) = start_with_values(20, 1_000);
    for (ms, key) in (10..).zip(keys(0..20)) {
        extend_lost_value(&fleet, leaf, &key, ms);
        fleet.advance_watermark(ms);
        fleet.run_on_thin_link();
    }
    assert!(watermark(&fleet, leaf) >= at(25));
    assert_eq!(fleet.transcripts[&1].sessions().len(), 1);
}

#[test]
fn follower_recovers_from_more_misses_than_it_tracks() {
    let (mut fleet, leaf) = start_with_values(3_000, 700);
    // Uncompressed data opens the window, so that many patches are in flight.
    fill(fleet.store(MEMBER), keys(0..3_000), 2, vec![8; 700]);
    fleet.run_for(secs(1) / 5);
    keys(0..3_000).for_each(|key| extend_lost_value(&fleet, leaf, &key, 10));
    fleet.run_for(secs(5));
    fleet.assert_replicated(leaf);
    assert_eq!(fleet.transcripts[&1].sessions().len(), 2);
}

#[test]
fn patches_of_large_entries_share_a_step_of_the_feed() {
    let (mut fleet, leaf) = start_with_values(100, 50_000);
    let before = fleet.transcripts[&1].batch_count;
    keys(0..100).for_each(|key| edit(fleet.store(MEMBER), &key, 10, extend_ttl));
    fleet.run_for(secs(3));
    fleet.assert_replicated(leaf);
    assert_eq!(fleet.transcripts[&1].batch_count - before, 5);
}

#[test]
fn child_that_received_no_patch_may_not_ask_for_entries() {
    let mut fleet = Fleet::new(4);
    let child = fleet.connect(None, hello());
    fleet.send(child, &ChildFrame::WantEntry(key("k")));
    assert_eq!(fleet.transcripts[&child].refusal(), Some(Refusal::Protocol));
}
