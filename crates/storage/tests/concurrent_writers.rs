//! Tests writers that read a record before they take the store's lock. A slow read must not block other
//! writers, and must not cause their writes to be overwritten.

use std::sync::Arc;
use std::time::Duration;

use model::{Entry, Key};
use storage::EngineKind;

use crate::common::slow_engine::slow_store;
use crate::common::*;

fn merge_entries(a: &Entry, b: &Entry) -> Entry {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}

#[test]
fn update_sees_write_made_during_its_read() {
    let ((engine, store), key) = (slow_store(Duration::ZERO), key("k"));
    put(&store, &key, dot(1, 1), b"old");
    let (other_store, same_key) = (Arc::clone(&store), key.clone());
    engine.set_read_hook(0, move || drop(delete(&other_store, &same_key, dot(2, 2))));
    let new_entry = single_value(dot(3, 3), b"new");
    let entry = store
        .update(&key, |stored_entry| Ok::<_, ()>(Some(merge_entries(&stored_entry, &new_entry))))
        .unwrap()
        .entry;
    assert_eq!(entry.siblings(), new_entry.siblings(), "the deleted value was resurrected");
    assert_contents(&store, &EntryMap::from([(key, entry)]));
}

/// The merge reads only the key that has a record, and the token filter rules out the others. The concurrent write happens
/// during that read, which is at each position in turn.
#[test]
fn merge_keeps_writes_made_during_its_read() {
    let (local, remote) = (single_value(dot(1, 1), b"ours"), single_value(dot(1, 2), b"theirs"));
    let batch_of = |entry: &Entry| -> Vec<(Key, Entry)> {
        (0..20).map(|n| (key(format!("k{n}")), entry.clone())).collect()
    };
    for stored in batch_of(&remote) {
        let (engine, store) = slow_store(Duration::ZERO);
        store.merge(&[stored]).unwrap();
        let (other_store, concurrent_batch) = (Arc::clone(&store), batch_of(&local));
        engine.set_read_hook(0, move || drop(other_store.merge(&concurrent_batch).unwrap()));
        store.merge(&batch_of(&remote)).unwrap();
        assert_contents(&store, &batch_of(&merge_entries(&local, &remote)).into_iter().collect());
    }
}

/// Large records take a different path, because a disk engine reads only their first bytes before the lock is
/// taken.
fn updates_and_merges_records_of_every_size(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut expected) = (open_store(open_engine(kind, &dir.path().join("engine"))), EntryMap::new());
    let entries = [0, 1, 16_000, 16_384, 17_000, 300_000].map(|size| single_value(dot(1, 1), &vec![7; size]));
    let initial: Vec<_> =
        entries.into_iter().zip(0..).map(|(entry, n)| (key(format!("k{n}")), entry)).collect();
    store.merge(&initial).unwrap();
    let (merged, added) = (single_value(dot(1, 100), b"merged"), single_value(dot(1, 101), b"added"));
    for (key, entry) in initial {
        store.flush().unwrap();
        store.merge(&[(key.clone(), merged.clone())]).unwrap();
        store.flush().unwrap();
        store.update(&key, |stored_entry| Ok::<_, ()>(Some(merge_entries(&stored_entry, &added)))).unwrap();
        expected.insert(key, merge_entries(&merge_entries(&entry, &merged), &added));
    }
    assert_contents(&store, &expected);
}

on_each_engine!(updates_and_merges_records_of_every_size);
