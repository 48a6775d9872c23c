//! Tests `Store::update_many`, with which a follower replaces and removes entries.

use std::sync::Arc;

use merkle::SnapshotReader;
use model::{Entry, Key};
use storage::{EngineKind, MemoryEngine, Store};

use crate::common::*;

on_each_engine!(replacements_and_removals_survive_reopening);

fn replace_all(store: &Store, batch: &[(Key, Entry)]) {
    store.update_many(batch, |_, incoming| incoming.clone()).unwrap();
}

fn replacements_and_removals_survive_reopening(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(open_engine(kind, dir.path()));
    let numbered = |n: u32| key(format!("k{n}"));
    store
        .merge(&(0..600).map(|n| (numbered(n), single_value(dot(20, 1), b"new"))).collect::<Vec<_>>())
        .unwrap();

    // A merge would ignore all of these entries. The batch spans several chunks, and includes absent keys.
    let entry_of = |n| match n % 3 {
        0 => Entry::default(),
        1 => single_value(dot(10, 1), b"old"),
        _ => with_write(Entry::default(), dot(10, 1), None),
    };
    let batch: Vec<_> = (0..900).map(|n| (numbered(n), entry_of(n))).collect();
    replace_all(&store, &batch);
    let expected: EntryMap = batch.into_iter().filter(|(_, entry)| !entry.is_blank()).collect();
    assert_contents(&store, &expected);
    assert_eq!(store.get(&numbered(0)).unwrap(), None);

    store.flush().unwrap();
    drop(store);
    assert_contents(&open_store(open_engine(kind, dir.path())), &expected);
}

#[test]
fn resolves_repeated_keys_in_batch_order() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let entries = [1, 2, 3].map(|writer| single_value(dot(10, writer), b"v"));
    replace_all(&store, &[(key("a"), entries[0].clone())]);
    let mut calls = Vec::new();
    let resolve = |mut stored: Entry, incoming: &Entry| {
        calls.push((stored.siblings().len(), incoming.clone()));
        stored.merge(incoming);
        stored
    };
    store.update_many(&[(key("a"), entries[1].clone()), (key("a"), entries[2].clone())], resolve).unwrap();
    assert_eq!(calls, [(1, entries[1].clone()), (2, entries[2].clone())]);
    let merged = store.get(&key("a")).unwrap().unwrap();
    assert_eq!(merged.siblings().len(), 3);
    assert_contents(&store, &[(key("a"), merged)].into());
}

#[test]
fn unchanged_entries_are_not_written() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let stored = put(&store, &key("a"), dot(10, 1), b"v").entry;
    let before = (store.last_assigned_seq(), engine.call_counts());
    replace_all(&store, &[(key("a"), stored), (key("absent"), Entry::default())]);
    store.update_many(&[(key("a"), Entry::default())], |stored, _| stored).unwrap();
    assert_eq!((store.last_assigned_seq(), engine.call_counts()), before);
}

#[test]
fn removal_reaches_watches_but_not_earlier_snapshots() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    put(&store, &key("a"), dot(10, 1), b"v");
    let (root, (snapshot, seq)) = (store.root(), store.take_snapshot().unwrap());
    replace_all(&store, &[(key("a"), Entry::default())]);
    let changes = store.changes_after(seq, 10, false).unwrap();
    assert_eq!(changes.iter().map(|(_, key)| key).collect::<Vec<_>>(), [b"a"]);
    assert_eq!(store.snapshot(snapshot).tree_summary().unwrap().root, root);
}

#[test]
fn failed_write_stops_the_store() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    engine.fail_next_apply(0);
    let batch = [(key("a"), single_value(dot(10, 1), b"v"))];
    assert!(store.update_many(&batch, |_, incoming| incoming.clone()).is_err());
    assert!(store.stop_reason().is_some());
}
