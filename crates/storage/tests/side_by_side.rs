//! Writers read side by side: one that waits for the disk holds up no other, and overwrites nothing that came meanwhile.

use std::sync::Arc;
use std::time::Duration;

use model::{Entry, Key};
use storage::EngineKind;

use crate::common::slow::slow;
use crate::common::*;

fn both(one: &Entry, other: &Entry) -> Entry {
    let mut both = one.clone();
    both.merge(other);
    both
}

#[test]
fn a_write_decides_on_what_came_while_it_read() {
    let ((engine, store), key) = (slow(Duration::ZERO), key("k"));
    put(&store, &key, dot(1, 1), b"old");
    let (other, same) = (Arc::clone(&store), key.clone());
    engine.hold_read(0, move || drop(delete(&other, &same, dot(2, 2))));
    let new = single(dot(3, 3), b"new");
    let entry = store.update(&key, |held| Ok::<_, ()>(Some(both(&held, &new)))).unwrap().entry;
    assert_eq!(entry.siblings(), new.siblings(), "the deleted value is back");
    assert_holds(&store, &Map::from([(key, entry)]));
}

/// In an empty store a merge reads one key, and learns from one scan that all others are absent.
#[test]
fn a_merge_keeps_what_came_while_it_read() {
    let (ours, theirs) = (single(dot(1, 1), b"ours"), single(dot(1, 2), b"theirs"));
    let all = |entry: &Entry| -> Vec<(Key, Entry)> {
        (0..20).map(|number| (key(format!("k{number}")), entry.clone())).collect()
    };
    for reads in 0..2 {
        let (engine, store) = slow(Duration::ZERO);
        let (other, meanwhile) = (Arc::clone(&store), all(&ours));
        engine.hold_read(reads, move || drop(other.merge(&meanwhile).unwrap()));
        store.merge(&all(&theirs)).unwrap();
        assert_holds(&store, &all(&both(&ours, &theirs)).into_iter().collect());
    }
}

/// Of a large record an engine on disk gives a few bytes before the lock is taken.
fn records_of_every_size_are_replaced_and_merged_into(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut map) = (open(engine(kind, &dir.path().join("engine"))), Map::new());
    let sizes = [0, 1, 16_000, 16_384, 17_000, 300_000].map(|size| single(dot(1, 1), &vec![7; size]));
    let held: Vec<_> = sizes.into_iter().zip(0..).map(|(entry, n)| (key(format!("k{n}")), entry)).collect();
    store.merge(&held).unwrap();
    let (merged, added) = (single(dot(1, 100), b"merged"), single(dot(1, 101), b"added"));
    for (key, entry) in held {
        store.flush().unwrap();
        store.merge(&[(key.clone(), merged.clone())]).unwrap();
        store.flush().unwrap();
        store.update(&key, |held| Ok::<_, ()>(Some(both(&held, &added)))).unwrap();
        map.insert(key, both(&both(&entry, &merged), &added));
    }
    assert_holds(&store, &map);
}

on_each_engine!(records_of_every_size_are_replaced_and_merged_into);
