//! Tests the patches of rumors, quorum writes and read repairs. Sessions are off, so they cannot hide a lost update.

use std::time::Duration;

use gossip::core::{CoreConfig, Event};
use gossip::wire::{self, Frame, Rumor};
use model::{Dot, Entry, Patch};
use rand::RngExt;
use test_support::fuzz::patch::{example, fuzz_patch};
use test_support::golden::GoldenFile;
use test_support::hashes::{extend_ttl, remove_field, set_field};

use crate::quorum::write_response;
use crate::quorum::{no_replication, replicate_entry, start_quorum_read, start_quorum_write, take_response};
use crate::support::{TestCluster, id, key, rumors_only};

const MS: Duration = Duration::from_millis(1);
/// The hash is a little larger than this on the wire.
const HASH_BYTES: u64 = 30_000;

/// Starts members that all have the same hash of 200 fields.
fn start(members: u64, config: CoreConfig) -> TestCluster {
    let mut cluster = TestCluster::new(members, 3, config);
    (1..=members).for_each(|a| (1..a).for_each(|b| cluster.connect(id(a), id(b))));
    let mut hash = Entry::default();
    (0..200).for_each(|field| set_field(&mut hash, field, cluster.next_dot(id(1))));
    store_everywhere(&cluster, &hash);
    cluster.run_for(4_000 * MS);
    cluster
}

fn store_everywhere(cluster: &TestCluster, entry: &Entry) {
    for node in cluster.nodes.values() {
        node.store.merge(&[(key("h"), entry.clone())]).unwrap();
    }
}

fn edit(cluster: &TestCluster, member: u64, change: impl FnOnce(&mut Entry, Dot)) {
    let mut entry = cluster.get(id(member), &key("h")).unwrap();
    change(&mut entry, cluster.next_dot(id(member)));
    cluster.nodes[&id(member)].store.update(&key("h"), |_| Ok::<_, ()>(Some(entry))).unwrap();
}

fn set(cluster: &TestCluster, member: u64, field: u64) {
    edit(cluster, member, |entry, dot| set_field(entry, field, dot));
}

fn push(cluster: &mut TestCluster, member: u64) {
    cluster.handle_event(id(member), Event::LocalWrites { keys: vec![key("h")] });
}

/// Returns the traffic of `action`, after which the members must converge sooner than any retry.
#[track_caller]
fn cost(cluster: &mut TestCluster, action: impl FnOnce(&mut TestCluster)) -> u64 {
    let before = cluster.traffic.bytes;
    action(cluster);
    cluster.run_for(20 * MS);
    cluster.assert_converged();
    cluster.traffic.bytes - before
}

/// Makes a change at member 1 that the others miss.
fn lose_an_edit(cluster: &mut TestCluster) {
    set(cluster, 1, 7);
    cluster.run_for(3_000 * MS);
}

#[test]
fn concurrent_edits_never_need_the_whole_entry() {
    // Eight members exceed the fanout, so they forward rumors.
    for (members, is_quorum) in [(3, false), (3, true), (8, false), (8, true)] {
        let mut cluster = start(members, rumors_only());
        cluster.trace_enabled = true;
        let bytes = cost(&mut cluster, |cluster| {
            for _ in 0..60 {
                let (member, field) = (cluster.rng.random_range(1..=members), cluster.rng.random_range(0..4));
                match cluster.rng.random_range(0..5) {
                    0 => edit(cluster, member, extend_ttl),
                    1 => edit(cluster, member, |entry, dot| remove_field(entry, field, dot)),
                    _ => set(cluster, member, field),
                }
                if is_quorum {
                    start_quorum_write(cluster, id(member), &key("h"), 2)
                } else {
                    push(cluster, member)
                }
                let pause = cluster.rng.random_range(0..5) * MS / 4;
                cluster.run_for(pause);
            }
            // Rumors alone do not guarantee delivery.
            (1..=members)
                .for_each(|member| start_quorum_write(cluster, id(member), &key("h"), members as u16));
        });
        let miss =
            cluster.trace.iter().find(|line| line.contains("EntryRequest") || line.contains("NeedsEntry"));
        assert_eq!(miss, None, "{members} members, quorum: {is_quorum}");
        assert!(bytes < 60 * members * (members - 1) * 500, "{bytes}");
    }
}

#[test]
fn quorum_writes_that_overtake_each_other_need_no_whole_entry() {
    let changes: [fn(&mut Entry, Dot); 2] = [extend_ttl, |entry, dot| set_field(entry, 0, dot)];
    for change in changes {
        let mut cluster = start(3, rumors_only());
        let mut versions = Vec::new();
        for _ in 0..3 {
            edit(&cluster, 1, change);
            versions.push(cluster.get(id(1), &key("h")).unwrap());
        }
        let bytes = cost(&mut cluster, |cluster| {
            for entry in versions.into_iter().rev() {
                replicate_entry(cluster, id(1), &key("h"), entry, 2);
            }
        });
        assert!(bytes < HASH_BYTES, "{bytes}");
    }
}

#[test]
fn incoming_rumor_does_not_cancel_the_push_of_a_local_write() {
    let mut cluster = start(2, rumors_only());
    cost(&mut cluster, |cluster| {
        delay_frames(cluster, |cluster| {
            set(cluster, 1, 0);
            push(cluster, 1);
            cluster.run_for(5 * MS);
            cluster.impersonated = None;
            // The second write is waiting for the next round when the rumor of member 1 arrives.
            for field in 1..=2 {
                set(cluster, 2, field);
                push(cluster, 2);
                cluster.run_for(MS / 10);
            }
        });
    });
}

#[test]
fn entry_that_exceeds_a_frame_is_patched() {
    let mut cluster = start(2, rumors_only());
    cluster.put_without_rumor(id(1), &key("h"), &"v".repeat(3 << 20), None);
    store_everywhere(&cluster, &cluster.get(id(1), &key("h")).unwrap());
    edit(&cluster, 1, extend_ttl);
    assert!(cost(&mut cluster, |cluster| push(cluster, 1)) < 1_000);
    edit(&cluster, 1, extend_ttl);
    assert!(cost(&mut cluster, |cluster| start_quorum_write(cluster, id(1), &key("h"), 2)) < 1_000);
    assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
}

/// Runs `action` while the frames for member 2 are held back, and then delivers them. Returns their size.
fn delay_frames(cluster: &mut TestCluster, action: impl FnOnce(&mut TestCluster)) -> usize {
    cluster.impersonated = Some(id(2));
    action(cluster);
    cluster.impersonated = None;
    let frames = std::mem::take(&mut cluster.intercepted);
    let bytes = frames.iter().map(|(_, frame)| wire::encode(frame).unwrap().len()).sum();
    frames.into_iter().for_each(|(from, frame)| cluster.inject_frame(from, id(2), frame));
    bytes
}

#[test]
fn rumors_with_a_wrong_base_fetch_the_entry_once() {
    let mut cluster = start(2, rumors_only());
    lose_an_edit(&mut cluster);
    delay_frames(&mut cluster, |cluster| {
        for field in 0..5 {
            set(cluster, 1, field);
            push(cluster, 1);
            cluster.run_for(5 * MS);
        }
    });
    assert_eq!(cost(&mut cluster, |_| {}) / HASH_BYTES, 1);
}

#[test]
fn quorum_write_reaches_a_replica_without_the_key() {
    // With a quorum of two, the request has ended when member 3 asks for the entry.
    for quorum in [2, 3] {
        let mut cluster = start(3, no_replication());
        cluster.nodes[&id(3)].store.update(&key("h"), |_| Ok::<_, ()>(Some(Entry::default()))).unwrap();
        set(&cluster, 1, 0);
        assert_eq!(
            cost(&mut cluster, |cluster| start_quorum_write(cluster, id(1), &key("h"), quorum)) / HASH_BYTES,
            1
        );
        assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
    }
}

#[test]
fn retries_of_a_quorum_write_repeat_the_value_only_if_it_was_lost() {
    for is_lost in [false, true] {
        let mut cluster = start(2, no_replication());
        cluster.put(id(1), &key("k"), &"v".repeat(50_000), None);
        let delayed_bytes = delay_frames(&mut cluster, |cluster| {
            start_quorum_write(cluster, id(1), &key("k"), 2);
            cluster.intercepted.retain(|_| !is_lost);
            cluster.run_for(800 * MS);
        });
        assert_eq!((delayed_bytes as u64 + cost(&mut cluster, |_| {})) / 50_000, 1);
        assert_eq!(take_response(&mut cluster, id(1)), write_response(Ok(())));
    }
}

#[test]
fn read_repair_sends_a_patch() {
    let mut cluster = start(2, no_replication());
    lose_an_edit(&mut cluster);
    set(&cluster, 1, 0);
    let bytes = cost(&mut cluster, |cluster| start_quorum_read(cluster, id(1), &key("h"), 2, None));
    assert_eq!(bytes / HASH_BYTES, 1, "only the replica's response has the whole entry");
}

#[test]
fn last_rumor_before_a_stop_needs_no_base() {
    let mut cluster = start(2, rumors_only());
    lose_an_edit(&mut cluster);
    for field in 0..2 {
        set(&cluster, 1, field);
        push(&mut cluster, 1);
    }
    cluster.stop(id(1));
    cluster.run_for(20 * MS);
    assert!(cluster.get(id(1), &key("h")) == cluster.get(id(2), &key("h")));
}

#[test]
fn invalid_patches_change_nothing() {
    let mut cluster = start(2, rumors_only());
    cluster.impersonated = Some(id(2));
    for patch in [example().0, Patch(vec![0xfd; 500].into()), Patch("".into())] {
        let items = vec![(key("h"), Entry::default())];
        let rumor = Rumor { batch: 1, wants_response: true, already_sent_to: Vec::new(), items };
        let patches = vec![(u32::MAX, patch.clone()), (0, patch)];
        cluster.inject_frame(id(2), id(1), Frame::PatchedRumor { rumor, patches });
        let response = cluster.intercepted.pop_back().unwrap().1;
        assert!(matches!(response, Frame::EntryRequest(request) if request.keys == [key("h")]));
        cluster.assert_converged();
    }
}

#[test]
fn damaged_patch_never_yields_another_entry() {
    let (Patch(bytes), entry) = example();
    for offset in 0..bytes.len() {
        assert_eq!(fuzz_patch(&bytes[..offset]), None);
        let huge_number = [253, 255, 255, 255, 255, 255, 255, 255, 255];
        for replacement in [&[bytes[offset] ^ 1][..], &[bytes[offset] ^ 0x80], &huge_number] {
            let damaged = [&bytes[..offset], replacement, &bytes[offset + 1..]].concat();
            assert!(fuzz_patch(&damaged).is_none_or(|rebuilt| rebuilt == entry), "offset {offset}");
        }
    }
}

#[test]
fn patch_encoding_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/patches.txt"));
    let (Patch(bytes), entry) = example();
    golden.check_round_trip("Patch", &entry, &bytes, |bytes| fuzz_patch(bytes).ok_or("it does not apply"));
    golden.finish();
}
