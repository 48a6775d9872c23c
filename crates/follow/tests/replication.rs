//! Tests replication with large differences, large values and exhausted limits.

use bytes::Bytes;
use follow::frames::Control;

use crate::support::*;

/// Returns the name of the first diff message that the member sent, which shows the method.
fn first_diff_message(fleet: &Fleet) -> String {
    let message = fleet.transcripts[&1].controls.iter().find(|control| matches!(control, Control::Diff(_)));
    format!("{:?}", message.unwrap()).chars().take(40).collect()
}

#[track_caller]
fn assert_replicated_in_one_session(fleet: &Fleet, node: usize) {
    fleet.assert_replicated(node);
    let traffic = fleet.status(node).traffic;
    assert_eq!((traffic.links_opened, traffic.sessions_completed), (1, 1));
}

#[test]
fn sketch_finds_twenty_thousand_differences() {
    let (mut fleet, disk) = (Fleet::new(1), MemoryDisk::synced());
    // The sketch is used only if the estimated difference is less than a fifth of the keys.
    fill(fleet.store(MEMBER), keys(20_000..190_000), 1, "v");
    fill(disk.store(), keys(30_000..200_000), 1, "v");
    fleet.advance_watermark(5);
    let leaf = fleet.start(leaf_config(), disk);
    assert_replicated_in_one_session(&fleet, leaf);
    assert!(first_diff_message(&fleet).contains("Cells"), "{}", first_diff_message(&fleet));
    assert!(fleet.status(leaf).traffic.entries_received < 22_000);
}

#[test]
fn tree_finds_thirty_thousand_differences_and_sends_each_once() {
    let (mut fleet, disk) = (Fleet::new(1), MemoryDisk::synced());
    fill(disk.store(), keys(10_000..35_000), 1, "old");
    fill(fleet.store(MEMBER), keys(0..25_000), 1, "old");
    let replacement =
        with_write(fleet.store(MEMBER).get(&key("k0")).unwrap().unwrap(), 2, Some("new".into()));
    fleet
        .store(MEMBER)
        .merge(&keys(0..20_000).map(|key| (key, replacement.clone())).collect::<Vec<_>>())
        .unwrap();
    fleet.advance_watermark(5);
    let leaf = fleet.start(leaf_config(), disk);
    assert_replicated_in_one_session(&fleet, leaf);
    assert!(first_diff_message(&fleet).contains("Digests"), "{}", first_diff_message(&fleet));
    assert_eq!(fleet.status(leaf).traffic.entries_received, 30_000);
}

#[test]
fn follower_removes_more_deleted_keys_than_its_request_queue_holds() {
    for remaining in [0, 100] {
        let (mut fleet, disk) = (Fleet::new(1), MemoryDisk::synced());
        fill(disk.store(), long_keys(0..10_000), 1, "v");
        fill(fleet.store(MEMBER), long_keys(0..remaining), 1, "v");
        fleet.advance_watermark(5);
        let leaf = fleet.start(leaf_config(), disk);
        assert_replicated_in_one_session(&fleet, leaf);
        assert_eq!(fleet.store(leaf).counts().keys, u64::from(remaining));
    }
}

#[test]
fn follower_keeps_keys_that_upstream_lacks_until_watermark_passes_them() {
    let (mut fleet, disk) = (Fleet::new(1), MemoryDisk::synced());
    fill(disk.store(), keys(0..3_000), 10, "v");
    fleet.advance_watermark(5);
    let leaf = fleet.start(leaf_config(), disk);
    assert_eq!(fleet.store(leaf).counts().keys, 3_000);
    assert!(fleet.status(leaf).link.unwrap().inexact_since.is_some());

    fleet.advance_watermark(10);
    fleet.run_for(secs(2));
    fleet.assert_replicated(leaf);
}

#[test]
fn value_of_16_mib_passes_a_relay_by_session_and_by_feed() {
    let mut fleet = Fleet::new(1);
    fleet.piece_bytes_max = Some(1 << 20);
    let value = Bytes::from(vec![7; 16 << 20]);
    fill(fleet.store(MEMBER), [key("by session")], 1, value.clone());
    let (relay, leaf) = (fleet.start_relay(1, None), fleet.start_leaf());
    fill(fleet.store(MEMBER), [key("by feed")], 2, value.clone());
    fill(fleet.store(MEMBER), [key("later")], 3, "v");
    fleet.run_for(secs(1));
    assert_eq!(fleet.upstream_url(leaf), Some(address(relay).url));
    assert_replicated_in_one_session(&fleet, leaf);
    assert!(value_of(fleet.store(leaf), "by feed") == Some(value));
}

#[test]
fn streams_may_be_split_anywhere() {
    for piece_bytes_max in [1, 7, 300] {
        let (mut fleet, disk) = (Fleet::new(1), MemoryDisk::synced());
        fleet.piece_bytes_max = Some(piece_bytes_max);
        fill(fleet.store(MEMBER), keys(0..200), 1, "v");
        fill(disk.store(), keys(10..210), 1, "v");
        fleet.advance_watermark(5);
        let leaf = fleet.start(leaf_config(), disk);
        delete(fleet.store(MEMBER), "k50", 6);
        fleet.run_for(secs(10));
        assert_replicated_in_one_session(&fleet, leaf);
    }
}

#[test]
fn session_replaces_feed_after_log_overflows() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), [key("deleted")], 1, "v");
    let leaf = fleet.start_leaf();
    delete(fleet.store(MEMBER), "deleted", 2);
    fill(fleet.store(MEMBER), long_keys(0..9_000), 3, "v");
    fleet.run_for(secs(2));
    assert!(fleet.transcripts[&1].controls.contains(&Control::RoundAbort));
    fleet.assert_replicated(leaf);

    fill(fleet.store(MEMBER), [key("later")], 4, "v");
    fleet.run_for(secs(1));
    fleet.assert_replicated(leaf);
    let traffic = fleet.status(leaf).traffic;
    assert_eq!((traffic.links_opened, traffic.sessions_completed), (1, 2));
}

#[test]
fn full_disk_admits_deletes_but_does_not_refresh_staleness() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), [key("by feed"), key("by session")], 1, "v");
    let leaf = fleet.start_leaf();
    fleet.store(leaf).set_peer_budget(0);
    fill(fleet.store(MEMBER), [key("omitted")], 2, "v");
    fleet.run_for(secs(1));
    delete(fleet.store(MEMBER), "by feed", 3);
    fleet.run_for(secs(1));
    assert_eq!(value_of(fleet.store(leaf), "by feed"), None);
    // The tombstone is gone before the feed reads it.
    delete(fleet.store(MEMBER), "by session", 4);
    fleet.advance_watermark(5);
    fleet.run_for(secs(98));
    assert_eq!(fleet.store(leaf).counts().keys, 0);
    assert!(fleet.staleness(leaf).unwrap() >= secs(100));
    let status = fleet.status(leaf);
    assert!(status.is_behind && status.link.unwrap().is_disk_full);
    assert!(status.traffic.sessions_completed <= 4, "{:?}", status.traffic);

    fleet.store(leaf).set_peer_budget(u64::MAX);
    fleet.run_for(secs(31));
    fleet.assert_replicated(leaf);
    assert!(fleet.staleness(leaf).unwrap() < secs(3));
    assert!(!fleet.status(leaf).link.unwrap().is_disk_full);
}

#[test]
fn idle_follower_stays_fresh_without_writing() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), keys(0..100), 1, "v");
    let nodes = [fleet.start_relay(1, None), fleet.start_leaf()];
    let write_counts = |fleet: &Fleet| {
        let disks = nodes.map(|node| &fleet.followers[&node].disk);
        disks.map(|disk| (disk.meta_write_count, disk.stores[0].0.call_counts()))
    };
    let before = write_counts(&fleet);
    for second in 1..=300 {
        if second % 10 == 0 {
            fleet.advance_watermark(second * 1_000);
        }
        fleet.run_for(secs(1));
        assert!(nodes.iter().all(|node| fleet.staleness(*node).unwrap() < secs(3)), "at second {second}");
    }
    assert_eq!(write_counts(&fleet), before);
    for node in nodes {
        assert_replicated_in_one_session(&fleet, node);
        assert_eq!(fleet.followers[&node].follower.served().unwrap().watermark, at(300_000));
    }
}

#[test]
fn throttled_session_does_not_count_as_stalled_child() {
    let mut fleet = Fleet::new(1);
    // Each value pauses the sessions for 64 s.
    fleet.member.status.governor.cap_bytes_per_second = Some(16 << 10);
    fill(fleet.store(MEMBER), keys(0..2), 1, vec![7; 1 << 20]);
    let leaf = fleet.start_leaf();
    fleet.run_for(secs(60));
    assert_eq!(fleet.store(leaf).counts().keys, 1);
    fleet.run_for(secs(80));
    assert_replicated_in_one_session(&fleet, leaf);
}

/// The data exceeds the window, and no time passes, so the follower must acknowledge it without a heartbeat.
#[test]
fn session_compresses_entries_only_if_negotiated() {
    for use_compression in [true, false] {
        let mut fleet = Fleet::new(1);
        fleet.features.compression = use_compression;
        fill(fleet.store(MEMBER), keys(0..200), 1, vec![7; 64 << 10]);
        let leaf = fleet.start_leaf();
        fleet.assert_replicated(leaf);
        assert_eq!(fleet.member.upstream.status().bytes_sent < 100_000, use_compression);
    }
}

#[test]
fn follower_without_room_does_not_download_the_same_values_again() {
    let mut fleet = Fleet::new(1);
    let leaf = fleet.start_leaf();
    fleet.store(leaf).set_peer_budget(0);
    fill(fleet.store(MEMBER), keys(0..100), 1, vec![7; 64 << 10]);
    fleet.run_for(secs(300));
    assert_eq!(fleet.status(leaf).traffic.entries_received, 100);
    fleet.store(leaf).set_peer_budget(u64::MAX);
    fleet.run_for(secs(10));
    fleet.assert_replicated(leaf);
}

#[test]
fn damaged_follower_serves_its_old_copy_until_it_has_a_new_one() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), keys(0..10), 1, "v");
    let leaf = fleet.start_leaf();
    let served = |fleet: &Fleet| fleet.followers[&leaf].follower.served().unwrap().store;
    let old = served(&fleet);
    fleet.followers[&leaf].disk.damage_first_record();
    assert!(old.scrub(None, u64::MAX).is_err());
    fleet.member.status.serving = gossip::core::ServingState::Starting;
    fleet.run_for(secs(100));
    assert!(fleet.status(leaf).damage.is_some() && std::sync::Arc::ptr_eq(&served(&fleet), &old));
    assert_eq!(keys(0..10).filter(|key| old.get(key).is_ok_and(|entry| entry.is_some())).count(), 9);

    fleet.member.status.serving = gossip::core::ServingState::Ready;
    fleet.run_for(secs(15));
    fleet.assert_replicated(leaf);
    assert!(fleet.status(leaf).damage.is_none() && served(&fleet).scrub(None, u64::MAX).is_ok());
}

#[test]
fn only_a_lasting_lack_of_room_for_two_copies_costs_the_served_one() {
    let mut fleet = Fleet::new(1);
    fill(fleet.store(MEMBER), keys(0..10), 1, "v");
    let leaf = fleet.start_leaf();
    let disk = &mut fleet.followers.get_mut(&leaf).unwrap().disk;
    disk.damage_first_record();
    disk.fits_only_one_copy = true;
    assert!(disk.store().scrub(None, u64::MAX).is_err());
    fleet.run_for(secs(25));
    assert!(fleet.followers[&leaf].follower.served().is_some());
    fleet.run_for(secs(15));
    assert!(fleet.followers[&leaf].follower.served().is_none());

    fleet.store(leaf).set_peer_budget(u64::MAX);
    fleet.run_for(secs(10));
    fleet.assert_replicated(leaf);
}
