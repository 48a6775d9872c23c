//! Tests that the store counts and locates conflicts, however it was last stopped.

use std::sync::Arc;

use model::{Entry, Key, RESERVED_PREFIX};
use storage::{Engine, EngineKind, MemoryEngine, Space, Store};

use crate::common::*;

fn conflict() -> Entry {
    let mut entry = single_value(dot(1, 1), b"a");
    entry.merge(&single_value(dot(1, 2), b"b"));
    entry
}

fn conflicts(count: u64) -> Vec<(Key, Entry)> {
    (0..count).map(|number| (key(number.to_string()), conflict())).collect()
}

/// Returns the number of entries in the ranges that the store reports.
fn count_candidates(store: &Store) -> usize {
    let ranges = std::iter::successors(store.next_conflict_range(0), |range| {
        store.next_conflict_range(range.end().checked_add(1)?)
    });
    ranges
        .map(|range| {
            store.read_range(None, *range.start(), *range.end(), usize::MAX, usize::MAX).unwrap().rows.len()
        })
        .sum()
}

#[test]
fn ranges_exclude_resolved_and_reserved_keys() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    store.load(&conflicts(300)).unwrap();
    store.merge(&[(key([RESERVED_PREFIX, b"token"].concat()), conflict())]).unwrap();
    assert_eq!(store.conflict_count(), 300);
    for (key, _) in conflicts(297) {
        put(&store, &key, dot(2, 1), b"resolved");
    }
    delete(&store, &key("299"), dot(2, 1));
    store.flush().unwrap();
    for store in [store, open_store(engine)] {
        assert_eq!((store.conflict_count(), count_candidates(&store)), (2, 2));
    }
}

/// An older release leaves the saved counts missing or outdated.
#[test]
fn recounts_if_saved_counts_are_missing_outdated_or_damaged() {
    let engine = Arc::new(MemoryEngine::new());
    let [outdated, current] = [1, 5].map(|count| {
        let store = open_store(engine.clone());
        store.merge(&conflicts(count)).unwrap();
        store.record_clean_stop().unwrap();
        engine.get(Space::Metadata, b"conflicts").unwrap().unwrap()
    });
    let mut damaged = current.to_vec();
    damaged[13] ^= 2;
    for row in [None, Some(outdated), Some(damaged.into()), Some(current)] {
        engine.corrupt(Space::Metadata, b"conflicts", row);
        let store = open_store(engine.clone());
        assert_eq!((store.conflict_count(), count_candidates(&store)), (5, 5));
        assert!(store.open_report().is_healthy());
        store.record_clean_stop().unwrap();
    }
}

/// The saved counts are large enough for an engine to store them apart from their key.
fn many_conflicts_survive_a_clean_stop(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let open = || open_store(open_engine(kind, &temp_dir.path().join("engine")));
    let store = open();
    store.merge(&conflicts(5_000)).unwrap();
    store.record_clean_stop().unwrap();
    drop(store);
    let store = open();
    assert_eq!((store.conflict_count(), count_candidates(&store)), (5_000, 5_000));
}

on_each_engine!(many_conflicts_survive_a_clean_stop);
