//! Tests that merging a batch is equivalent to merging its entries one by one, and that a crash during a
//! merge is harmless.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Entry, Key};
use proptest::prelude::*;
use storage::{MemoryEngine, Store, StoreError};

use crate::common::*;

/// The initial contents of a store and a batch to merge. Each pair is a key number and a `kind` for
/// `entry_version`.
#[derive(Debug, Clone)]
struct MergeCase {
    initial: Vec<(u16, u8)>,
    batch: Vec<(u16, u8)>,
    value_bytes: usize,
}

fn any_case() -> impl Strategy<Value = MergeCase> {
    let any_versions = |key_count: u16, len| prop::collection::vec((0..key_count, 0..6_u8), len);
    let small = (any_versions(30, 0..20), any_versions(30, 0..40), 0..20_usize);
    // Large cases exceed a transaction's row limit or byte limit. Their keys are sparse, so many incoming
    // keys in a row have no record.
    let large =
        (any_versions(9_000, 0..200), any_versions(9_000, 300..900), prop_oneof![Just(8_usize), Just(3_000)]);
    prop_oneof![4 => small, 1 => large].prop_map(|(initial, batch, value_bytes)| MergeCase {
        initial,
        batch,
        value_bytes,
    })
}

/// Returns one of several versions of the entry for key `n`. Kind 0 is blank, and kinds 1 to 3 are concurrent
/// values. Kind 4 deletes kind 1, and kind 5 overwrites kind 2.
fn entry_version(n: u16, kind: u8, value_bytes: usize) -> (Key, Entry) {
    let mut value = vec![kind; value_bytes];
    value.extend_from_slice(&n.to_be_bytes());
    let entry = match kind {
        0 => Entry::default(),
        1..=3 => single_value(dot(u64::from(kind), u64::from(kind)), &value),
        4 => with_write(single_value(dot(1, 1), &value), dot(9, 4), None),
        _ => with_write(single_value(dot(2, 2), &value), dot(9, 5), Some(&value)),
    };
    (key(format!("{n}")), entry)
}

/// Merges the entries into the model one by one, without using the store. Returns whether each entry changed
/// the model.
fn merge_into_model(model: &mut EntryMap, batch: &[(Key, Entry)]) -> Vec<bool> {
    batch
        .iter()
        .map(|(key, remote)| {
            let mut local = model.get(key).cloned().unwrap_or_default();
            let changed = local.merge(remote).changed;
            if changed {
                model.insert(key.clone(), local);
            }
            changed
        })
        .collect()
}

fn check_store(store: &Store, model: &EntryMap) {
    assert_eq!((store.root(), store.counts()), (root_of(model), counts_of(model)));
    assert!(list_all(store, b"", 1_000).iter().map(|(k, e)| (k, e)).eq(live_entries(model)));
    for (key, entry) in model {
        assert_eq!(store.get(key).unwrap().as_ref(), Some(entry));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn batch_merge_equals_individual_merges(case in any_case()) {
        let to_entries = |versions: &[(u16, u8)]| -> Vec<(Key, Entry)> {
            versions.iter().map(|(n, kind)| entry_version(*n, *kind, case.value_bytes)).collect()
        };
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        let mut model = EntryMap::new();
        for batch in [to_entries(&case.initial), to_entries(&case.batch)] {
            let (snapshot, _) = store.take_snapshot().unwrap();
            let (root_before, seq_before) = (root_of(&model), store.last_seq());
            let previous: BTreeMap<Key, Entry> = model.clone();
            let expected = merge_into_model(&mut model, &batch);
            let outcome = store.merge(&batch).unwrap();
            prop_assert_eq!(&outcome.changed, &expected);
            prop_assert_eq!((outcome.dot_collisions, outcome.seq), (0, store.last_seq()));
            let keys_changed = model.iter().filter(|(key, entry)| previous.get(*key) != Some(*entry)).count();
            prop_assert!(outcome.seq.0 - seq_before.0 >= keys_changed as u64);
            check_store(&store, &model);
            prop_assert_eq!(merkle::SnapshotReader::root(&store.snapshot(snapshot)).unwrap(), root_before);
            store.release_snapshot(snapshot);
            prop_assert!(store.merge(&batch).unwrap().changed.iter().all(|changed| !changed));
            prop_assert_eq!(store.last_seq(), outcome.seq);
        }
        drop(store);
        check_store(&open_store(engine), &model);
    }
}

/// Returns initial contents and a batch with deletes, new keys, updated keys, unchanged keys and several
/// versions of the same key.
fn mixed_batch() -> (EntryMap, Vec<(Key, Entry)>) {
    let mut initial = EntryMap::new();
    let initial_entries: Vec<_> = (0..12).map(|n| entry_version(n, 1, 3)).collect();
    merge_into_model(&mut initial, &initial_entries);
    let kinds = [4, 4, 4, 2, 2, 1, 0, 5, 5, 3, 4, 2].into_iter().zip(0..);
    let mut batch: Vec<_> = kinds.map(|(kind, n)| entry_version(n, kind, 3)).collect();
    batch.extend((20..32).map(|n| entry_version(n, 1 + (n % 5) as u8, 3)));
    batch.extend([
        entry_version(3, 4, 3),
        entry_version(20, 2, 3),
        entry_version(21, 4, 3),
        entry_version(3, 3, 3),
    ]);
    (initial, batch)
}

#[test]
fn crash_leaves_prefix_of_batch_with_all_live_keys_indexed() {
    let (initial, batch) = mixed_batch();
    let mut final_state = initial.clone();
    merge_into_model(&mut final_state, &batch);
    let mut changed: Vec<&Key> =
        final_state.iter().filter(|(k, e)| initial.get(*k) != Some(*e)).map(|(k, _)| k).collect();
    changed.sort_by_key(|key| (key.token(), (*key).clone()));
    // `states[n]` is the expected state after the first `n` changed keys have been written.
    let states: Vec<EntryMap> = (0..=changed.len())
        .map(|count| {
            let mut state = initial.clone();
            state.extend(changed[..count].iter().map(|key| ((*key).clone(), final_state[*key].clone())));
            state
        })
        .collect();
    let filled_store = || {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        store.merge(&initial.clone().into_iter().collect::<Vec<_>>()).unwrap();
        store.flush().unwrap();
        (engine, store)
    };
    let mut previous_state = 0;
    for surviving_writes in 0.. {
        let (engine, store) = filled_store();
        let applies_before = engine.call_counts().0;
        store.merge(&batch).unwrap();
        assert_eq!(engine.call_counts().0 - applies_before, 1, "expected a single engine batch");
        let write_count = engine.unflushed_count();
        engine.crash_keeping(surviving_writes);
        let store = open_store(engine);
        assert_eq!(
            store.open_report().key_index_rows_added,
            0,
            "{surviving_writes} of {write_count} writes survived"
        );
        let root = store.root();
        let state = states
            .iter()
            .position(|state| root_of(state) == root)
            .expect("the state is not a prefix of the batch");
        assert!(state >= previous_state, "{state} after {previous_state}");
        previous_state = state;
        check_store(&store, &states[state]);
        if surviving_writes == write_count {
            assert_eq!(state, states.len() - 1);
            break;
        }
    }
    // An engine failure stops the store, and a restart likewise finds a prefix of the batch.
    for surviving_writes in 0..10 {
        let (engine, store) = filled_store();
        engine.fail_next_apply(surviving_writes * 5);
        assert!(matches!(store.merge(&batch), Err(StoreError::Stopped(_))));
        assert!(matches!(store.merge(&batch), Err(StoreError::Stopped(_))));
        drop(store);
        let store = open_store(engine);
        let root = store.root();
        check_store(&store, states.iter().find(|state| root_of(*state) == root).unwrap());
        assert!(store.merge(&batch).is_ok());
        check_store(&store, &final_state);
    }
}

#[test]
fn transactions_are_bounded_in_rows_and_bytes() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let count_applies = |batch: &[(Key, Entry)]| {
        let applies_before = engine.call_counts().0;
        store.merge(batch).unwrap();
        engine.call_counts().0 - applies_before
    };
    let build_batch = |from: u16, count: u16, bytes| -> Vec<(Key, Entry)> {
        (from..from + count).map(|n| entry_version(n, 1, bytes)).collect()
    };
    assert_eq!(count_applies(&build_batch(0, 128, 10)), 1);
    assert_eq!(count_applies(&build_batch(0, 128, 10)), 0, "a no-op merge should not write");
    assert_eq!(count_applies(&build_batch(1_000, 129, 10)), 2);
    assert_eq!(count_applies(&build_batch(2_000, 10, 100_000)), 4);
    assert_eq!(count_applies(&build_batch(3_000, 2, 1_000_000)), 2);
    assert_eq!(count_applies(&[]), 0);
}

#[test]
fn corrupt_record_stops_merge_before_any_write() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let batch: Vec<_> = (0..50).map(|n| entry_version(n, 1, 9)).collect();
    store.merge(&batch).unwrap();
    let victim = &batch[20].0;
    let engine_key = [&victim.token().0.to_be_bytes()[..], victim.as_bytes()].concat();
    engine.corrupt(storage::Space::Entries, &engine_key, Some(b"not a record".to_vec().into()));
    let (root, applies_before) = (store.root(), engine.call_counts().0);
    let newer: Vec<_> = (0..50).map(|n| entry_version(n, 2, 9)).collect();
    assert!(matches!(store.merge(&newer), Err(StoreError::Corrupt { key, .. }) if key == *victim));
    assert_eq!((store.root(), engine.call_counts().0), (root, applies_before));
    assert!(store.stop_reason().is_some());
}

/// A load scans its token range to skip the reads of absent keys. A merge reads only its own keys.
#[test]
fn merge_does_no_range_scan() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let scans_at_open = engine.range_read_count();
    (0..20).for_each(|n| assert_eq!(store.merge(&[entry_version(n, 1, 8)]).unwrap().changed, [true]));
    assert_eq!(engine.range_read_count(), scans_at_open);
    let many: Vec<(Key, Entry)> = (20..400).map(|n| entry_version(n, 1, 8)).collect();
    store.load(&many).unwrap();
    assert!(engine.range_read_count() > scans_at_open, "a load should scan ahead");
}

/// A tree that is not presized has to scan the stored entries each time it grows.
#[test]
fn presized_tree_needs_no_scans_while_filling() {
    let count_scans = |expected_entries: u64| {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        store.set_expected_entries(expected_entries);
        let scans_at_open = engine.range_read_count();
        (0..5_000).for_each(|n| drop(store.merge(&[entry_version(n, 1, 8)]).unwrap()));
        store.set_expected_entries(0);
        assert!(!store.maintain().unwrap(), "no maintenance should remain");
        engine.range_read_count() - scans_at_open
    };
    assert_eq!(count_scans(5_000), 0);
    assert!(count_scans(0) > 100);
}
