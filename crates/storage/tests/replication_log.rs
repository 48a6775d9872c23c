//! Tests that the replication log contains every change to an entry, except for garbage collection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use model::{Context, Entry, Expiry, Hlc, Sibling};
use storage::{GcBounds, MemoryEngine, Seq, Store};

use crate::common::*;

fn store_with_log() -> Store {
    let store = open_store(Arc::new(MemoryEngine::new()));
    store.replication_log();
    store
}

fn keys_after(store: &Store, seq: Seq) -> Vec<String> {
    let changes = store.replication_log().changes_after(seq, usize::MAX).unwrap();
    changes.iter().map(|(_, key)| String::from_utf8(key.to_vec()).unwrap()).collect()
}

#[test]
fn logs_context_changes_and_removals() {
    let store = store_with_log();
    let obsolete = put(&store, &key("a"), dot(10, 1), b"v").entry;
    delete(&store, &key("a"), dot(11, 1));
    let seq = store.replication_log().last_seq();
    delete(&store, &key("a"), dot(12, 1));
    store.merge(&[(key("never-seen"), with_write(Entry::default(), dot(13, 2), None))]).unwrap();
    store.merge(&[(key("a"), obsolete)]).unwrap();
    assert_eq!(keys_after(&store, seq), ["a", "never-seen"]);
    assert!(store.changes_after(seq, 10, false).unwrap().is_empty(), "the log for watches omits these");

    let seq = store.replication_log().last_seq();
    store.update_many(&[(key("a"), Entry::default())], |_, blank| blank.clone()).unwrap();
    assert_eq!(keys_after(&store, seq), ["a"]);
}

#[test]
fn continues_exactly_after_a_snapshot() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    put(&store, &key("before the log"), dot(10, 1), b"v");
    assert_eq!(store.replication_log().last_seq(), Seq(0));
    put(&store, &key("before the snapshot"), dot(11, 1), b"v");
    let (_, seq) = store.take_snapshot().unwrap();
    let batch: Vec<_> = (0..300).map(|n| (key(format!("k{n}")), single_value(dot(12, 1), b"v"))).collect();
    store.merge(&batch).unwrap();

    // A reader resumes in the middle of a transaction, so each change needs a number of its own.
    let changes = store.replication_log().changes_after(seq, usize::MAX).unwrap();
    assert!(changes.iter().map(|(seq, _)| seq.0).eq(seq.0 + 1..=seq.0 + 300));
    assert!(changes.iter().all(|(_, key)| key.starts_with(b"k")));
    assert_eq!(store.replication_log().last_seq(), store.last_assigned_seq());
    assert_eq!(store.replication_log().changes_after(seq, 7).unwrap().len(), 7);
}

#[test]
fn omits_garbage_collection() {
    let store = store_with_log();
    let mut expiring = Entry::default();
    let sibling = Sibling::new(dot(10, 1), "v".into(), None, Expiry::at(Hlc::new(50, 0)));
    expiring.write(&Context::default(), dot(10, 1), Some(sibling));
    store.merge(&[(key("expiring"), expiring)]).unwrap();
    delete(&store, &key("deleted"), dot(11, 1));
    let (seq, time) = (store.replication_log().last_seq(), Hlc::new(100, 0));
    let progress = store.advance_gc(GcBounds::new(time, time), 100).unwrap();
    assert_eq!((progress.expired, store.purge_tombstones(time, 100).unwrap().purged), (1, 1));
    put(&store, &key("later"), dot(200, 1), b"v");
    assert_eq!(keys_after(&store, seq), ["later"]);
}

#[test]
fn reports_that_a_position_was_dropped() {
    let store = store_with_log();
    let entry = single_value(dot(10, 1), b"v");
    store.merge(&(0..9_000).map(|n| (key(format!("{n:01000}")), entry.clone())).collect::<Vec<_>>()).unwrap();
    let log = store.replication_log();
    assert_eq!(log.changes_after(Seq(0), 1), None);
    assert!(!log.notify_after(Seq(0)));
    assert_eq!(keys_after(&store, Seq(log.last_seq().0 - 7_000)).len(), 7_000);
}

#[test]
fn notifies_once_and_only_a_reader_that_has_caught_up() {
    let store = store_with_log();
    let (log, calls) = (store.replication_log(), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&calls);
    log.on_change(Box::new(move || _ = counter.fetch_add(1, Ordering::Relaxed)));
    put(&store, &key("a"), dot(10, 1), b"v");
    assert!(!log.notify_after(Seq(0)));
    put(&store, &key("a"), dot(11, 1), b"v");
    assert_eq!(calls.load(Ordering::Relaxed), 0);

    assert!(log.notify_after(log.last_seq()));
    put(&store, &key("a"), dot(12, 1), b"v");
    put(&store, &key("a"), dot(13, 1), b"v");
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}
