//! Tests bulk transfers: their record frames, how they resume, and what happens if a record is damaged.

use std::sync::Arc;
use std::time::Duration;

use api::{RepairMethod, RepairOutcome, RepairSession};
use gossip::core::Event;
use model::{Component, Context, Dot, Entry, Expiry, Hlc, Key, Sibling, Ttl, WriterId};
use storage::{Engine, MemoryEngine, Space};

use crate::cost::{sample_entries, two_member_cluster};
use crate::support::{TestCluster, id, key, rumors_only};

const KEY_COUNT: usize = 20_000;

fn entries_in_token_order() -> Vec<(Key, Entry)> {
    let mut entries = sample_entries(KEY_COUNT, &"v".repeat(64));
    entries.sort_by_cached_key(|(key, _)| key.token());
    entries
}

/// Returns two members that are connected. The second has the first `second_count` entries.
pub fn connected_cluster(entries: &[(Key, Entry)], second_count: usize) -> TestCluster {
    let mut cluster = two_member_cluster(entries, second_count);
    cluster.connect(id(1), id(2));
    cluster
}

/// Returns the repairs that member 2 has finished, oldest first.
pub fn finished_repairs(cluster: &TestCluster) -> Vec<RepairSession> {
    let mut repairs = cluster.nodes[&id(2)].status.clone().unwrap().repairs;
    repairs.retain(|repair| repair.outcome.is_some());
    repairs.sort_by_key(|repair| repair.started_ms);
    repairs
}

#[test]
fn interrupted_transfer_resumes_without_sending_entries_twice() {
    for received_count in [1_000, 9_000, 15_000] {
        let mut cluster = connected_cluster(&entries_in_token_order(), received_count);
        // Both members have also taken writes all over the token range.
        for number in 0..20 {
            cluster.put_without_rumor(id(1 + number % 2), &key(&format!("new {number}")), "v", None);
        }
        cluster.run_for(Duration::from_secs(10));
        cluster.assert_converged();
        let repairs = finished_repairs(&cluster);
        let [resumed, rest] = &repairs[..] else { panic!("{repairs:#?}") };
        assert_eq!((resumed.method, resumed.outcome), (Some(RepairMethod::Bulk), Some(RepairOutcome::More)));
        assert_eq!(rest.outcome, Some(RepairOutcome::Identical));
        assert_eq!(resumed.received + rest.received, (KEY_COUNT - received_count + 10) as u64);
        assert_eq!(resumed.sent + rest.sent, 10);
        assert!(rest.received < 300, "the diff had to find {} entries", rest.received);
    }
}

#[test]
fn transfer_passes_the_keys_that_the_receiver_has() {
    let entries = entries_in_token_order();
    let mut cluster = connected_cluster(&entries, 0);
    let shared = [0, 1, 2, 700, 701, 1_024, 5_000, 5_100, KEY_COUNT - 1].map(|index| entries[index].clone());
    cluster.nodes[&id(2)].store.merge(&shared).unwrap();
    for number in 0..20 {
        cluster.put_without_rumor(id(2), &key(&format!("new {number}")), "v", None);
        let (mut entry, dot) =
            (Entry::default(), Dot { hlc: Hlc::new(1_700_000_005_000, 0), writer: WriterId(99) });
        entry.write(
            &Context::default(),
            dot,
            Some(Sibling::new(dot, "concurrent".into(), None, Expiry::NEVER)),
        );
        cluster.nodes[&id(2)].store.merge(&[(entries[number * 900 + 3].0.clone(), entry)]).unwrap();
    }
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_converged();
    let repairs = finished_repairs(&cluster);
    let [only] = &repairs[..] else { panic!("{repairs:#?}") };
    assert_eq!((only.method, only.sent), (Some(RepairMethod::Bulk), 40));
    assert_eq!(only.received, (KEY_COUNT - shared.len()) as u64);
    assert_eq!(cluster.values(id(2), &entries[903].0).len(), 2);
}

/// The summaries of these keys exceed the size limit of one frame.
#[test]
fn repair_of_many_large_sets_is_split_into_frames() {
    let mut set = Entry::default();
    let ttl = Ttl { updated: Hlc::new(1_700_000_000_000, 0), expiry: Expiry::NEVER };
    for number in 0..1_000 {
        let dot = Dot { hlc: Hlc::new(1_699_999_999_000 + number, 0), writer: WriterId(99) };
        set.insert(Sibling::from_component(dot, &Component::Element(number.to_string().into()), ttl));
    }
    let entries: Vec<_> = (0..350).map(|number| (key(&number.to_string()), set.clone())).collect();
    let mut cluster = connected_cluster(&entries, entries.len());
    for (key, _) in &entries {
        for node in [1, 2] {
            cluster.put_without_rumor(id(node), key, "concurrent", Some(&Context::default()));
        }
    }
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_converged();
}

/// A resumed transfer that stores nothing must not keep the rest of the token range from being repaired.
#[test]
fn deletes_reach_a_member_whose_disk_filled_up_during_a_transfer() {
    let entries = entries_in_token_order();
    let mut cluster = connected_cluster(&entries, 9_000);
    cluster.nodes[&id(2)].store.set_peer_budget(0);
    cluster.delete(id(1), &entries[0].0);
    cluster.run_for(Duration::from_secs(40));
    assert!(cluster.values(id(2), &entries[0].0).is_empty());
    assert_eq!(cluster.nodes[&id(2)].store.counts().keys, 8_999);
}

/// Until the tombstones are purged, each page of the sender's store holds few live records.
#[test]
fn sparse_pages_share_a_frame() {
    let entries = entries_in_token_order();
    let mut cluster = connected_cluster(&entries, KEY_COUNT);
    for (_, (key, _)) in entries.iter().enumerate().filter(|(index, _)| index % 100 != 0) {
        cluster.delete(id(1), key);
    }
    cluster.run_for(Duration::from_secs(120));
    assert_eq!(cluster.nodes[&id(1)].store.counts().tombstones, 0);
    assert!(cluster.get(id(1), &entries[1].0).is_some(), "the tombstones were purged too early");

    let mut meta = cluster.nodes.remove(&id(2)).unwrap().meta;
    meta.caught_up = false;
    cluster.start(meta, Arc::new(MemoryEngine::new()));
    cluster.connect(id(1), id(2));
    cluster.run_for(Duration::from_secs(10));
    cluster.assert_converged();
    let refill = finished_repairs(&cluster).into_iter().find(|repair| repair.received > 0).unwrap();
    assert_eq!((refill.method, refill.received), (Some(RepairMethod::Bulk), KEY_COUNT as u64 / 100));
    assert!(refill.frames < 16, "{} frames", refill.frames);
}

#[test]
fn damaged_record_is_rejected_by_the_receiver_and_then_found_by_the_sender() {
    let entries = entries_in_token_order();
    let mut cluster = connected_cluster(&entries, 0);
    // Keys that both have must not make the sender verify the few keys between them.
    cluster.nodes[&id(2)].store.merge(&[3_190, 3_210].map(|index| entries[index].clone())).unwrap();
    let (damaged_key, engine) = (&entries[3_200].0, &cluster.nodes[&id(1)].engine);
    let engine_key = [&damaged_key.token().0.to_be_bytes()[..], damaged_key.as_bytes()].concat();
    let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
    *record.last_mut().unwrap() ^= 1;
    engine.corrupt(Space::Entries, &engine_key, Some(record.into()));
    while cluster.nodes[&id(1)].store.stop_reason().is_none() {
        assert!(cluster.now < Duration::from_secs(60), "the sender did not find the damage");
        cluster.run_for(Duration::from_micros(100));
    }
    let first_failure = finished_repairs(&cluster).into_iter().find_map(|repair| repair.failure).unwrap();
    assert!(first_failure.contains("does not match its hash"), "{first_failure}");
    assert_eq!(cluster.get(id(2), damaged_key), None);
}

#[test]
fn requested_repair_continues_after_a_partial_session_without_automatic_sessions() {
    let entries = entries_in_token_order();
    let mut cluster = TestCluster::new(2, 7, rumors_only());
    cluster.connect(id(1), id(2));
    cluster.run_for(Duration::from_secs(6));
    for (member, member_entries) in [(1, &entries[..]), (2, &entries[1..9_000])] {
        cluster.nodes[&id(member)].store.merge(member_entries).unwrap();
    }
    cluster.handle_event(id(2), Event::RepairRequest { peer: id(1) });
    cluster.run_for(Duration::from_secs(10));
    let outcomes: Vec<_> = finished_repairs(&cluster).iter().filter_map(|repair| repair.outcome).collect();
    assert_eq!(outcomes, [RepairOutcome::More, RepairOutcome::Identical]);
    cluster.assert_converged();
}

#[test]
fn repair_that_is_requested_during_a_session_gets_its_own_report() {
    let mut cluster = TestCluster::new(2, 7, rumors_only());
    cluster.connect(id(1), id(2));
    cluster.run_for(Duration::from_secs(6));
    cluster.impersonated = Some(id(1));
    for _ in 0..2 {
        cluster.handle_event(id(2), Event::RepairRequest { peer: id(1) });
        cluster.run_for(Duration::from_millis(100));
    }
    cluster.impersonated = None;
    for (from, frame) in std::mem::take(&mut cluster.intercepted) {
        cluster.inject_frame(from, id(1), frame);
    }
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(finished_repairs(&cluster).len(), 2);
}
