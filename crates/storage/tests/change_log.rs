//! Tests that the change log contains exactly the keys whose values changed, whatever caused the change.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use model::{Context, Entry, Expiry, Hlc, Sibling};
use storage::{GcBounds, MemoryEngine, Seq, Store};

use crate::common::*;

/// A consumer of the change log.
struct ChangeReader {
    cursor: Seq,
}

impl ChangeReader {
    /// Returns the keys that were logged since the last call, and checks that their sequence numbers increase
    /// up to the store's latest change.
    fn read_keys(&mut self, store: &Store) -> Vec<String> {
        let changes = store.changes_after(self.cursor, 1_000, false).unwrap();
        let mut keys = Vec::new();
        for (seq, key) in changes.iter() {
            assert!(seq > self.cursor && seq <= store.last_seq());
            self.cursor = seq;
            keys.push(String::from_utf8(key.to_vec()).unwrap());
        }
        assert_eq!(self.cursor, store.last_change_seq());
        keys
    }
}

#[test]
fn logs_only_writes_and_merges_that_change_values() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let mut reader = ChangeReader { cursor: Seq(0) };
    let old_entry = put(&store, &key("a"), dot(10, 1), b"v").entry;
    put(&store, &key("b"), dot(11, 1), b"v");
    delete(&store, &key("a"), dot(12, 1));
    assert_eq!(reader.read_keys(&store), ["a", "b", "a"]);
    // Deleting a deleted key and merging an obsolete value change nothing that a client can see.
    delete(&store, &key("a"), dot(13, 1));
    store.merge(&[(key("a"), old_entry)]).unwrap();
    assert!(reader.read_keys(&store).is_empty());

    // This batch changes four records, but only the two keys whose values change are logged.
    let stored_entry = store.get(&key("b")).unwrap().unwrap();
    let mut with_larger_context = stored_entry.clone();
    with_larger_context.write(&Context::default(), dot(20, 2), None);
    let tombstone = with_write(Entry::default(), dot(21, 2), None);
    let batch = [
        (key("b"), with_larger_context),
        (key("never-seen"), tombstone),
        (key("c"), single_value(dot(22, 2), b"v")),
        (key("d"), single_value(dot(23, 2), b"v")),
    ];
    let outcome = store.merge(&batch).unwrap();
    assert_eq!(outcome.changed, [true; 4]);
    let mut changed_keys = reader.read_keys(&store);
    changed_keys.sort_unstable();
    assert_eq!(changed_keys, ["c", "d"]);
    store.merge(&[(key("c"), single_value(dot(24, 3), b"beside"))]).unwrap();
    assert_eq!(reader.read_keys(&store), ["c"]);
}

#[test]
fn logs_expiry_but_not_tombstone_gc() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let mut reader = ChangeReader { cursor: Seq(0) };
    let mut expiring = Entry::default();
    let expiry = Expiry::at(Hlc::new(50, 0));
    expiring.write(&Context::default(), dot(10, 1), Some(Sibling::new(dot(10, 1), "v".into(), None, expiry)));
    store.merge(&[(key("session"), expiring)]).unwrap();
    put(&store, &key("deleted"), dot(11, 1), b"v");
    delete(&store, &key("deleted"), dot(12, 1));
    assert_eq!(reader.read_keys(&store), ["session", "deleted", "deleted"]);
    let gc_bounds = |watermark, horizon| GcBounds::new(Hlc::new(watermark, 0), Hlc::new(horizon, 0));
    while !store.advance_gc(gc_bounds(40, 0), 100).unwrap().done {}
    assert_eq!(store.tombstone_stats().awaiting_purge, 1);
    while !store.purge_tombstones(Hlc::new(40, 0), 100).unwrap().done {}
    assert_eq!(store.get(&key("deleted")).unwrap(), None);
    assert!(reader.read_keys(&store).is_empty());
    while !store.advance_gc(gc_bounds(40, 50), 100).unwrap().done {}
    assert_eq!(reader.read_keys(&store), ["session"]);
}

fn merge_expiring(store: &Store, name: &str, siblings: &[(u64, u64)]) {
    let mut entry = Entry::default();
    for (time, expiry) in siblings {
        let expiry = Expiry::at(Hlc::new(*expiry, 0));
        entry.write(
            &Context::default(),
            dot(*time, 1),
            Some(Sibling::new(dot(*time, 1), "v".into(), None, expiry)),
        );
    }
    store.merge(&[(key(name), entry)]).unwrap();
}

#[test]
fn logs_expired_key_once_at_expiry_time() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let mut reader = ChangeReader { cursor: Seq(0) };
    let notifications = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&notifications);
    store.on_earlier_expiry(Box::new(move || _ = counter.fetch_add(1, Ordering::SeqCst)));
    let end_of_ms = |ms| Hlc::new(ms, u16::MAX);
    assert_eq!(store.log_expired_keys(end_of_ms(1)).unwrap(), None);
    put(&store, &key("lasting"), dot(9, 1), b"v");
    assert_eq!(notifications.load(Ordering::SeqCst), 0);
    merge_expiring(&store, "a", &[(10, 50)]);
    merge_expiring(&store, "b", &[(11, 60)]);
    merge_expiring(&store, "both", &[(12, 50), (13, 70)]);
    assert_eq!(notifications.load(Ordering::SeqCst), 1, "only the first of these expiries should notify");
    assert_eq!(store.log_expired_keys(end_of_ms(49)).unwrap(), Some(Hlc::new(50, 0)));
    assert_eq!(reader.read_keys(&store), ["lasting", "a", "b", "both"]);
    assert_eq!(store.log_expired_keys(end_of_ms(50)).unwrap(), Some(Hlc::new(60, 0)));
    let mut changed_keys = reader.read_keys(&store);
    changed_keys.sort_unstable();
    assert_eq!(changed_keys, ["a", "both"]);
    merge_expiring(&store, "later", &[(14, 90)]);
    merge_expiring(&store, "sooner", &[(15, 55)]);
    assert_eq!(notifications.load(Ordering::SeqCst), 2);
    assert_eq!(reader.read_keys(&store), ["later", "sooner"]);

    // Advancing the horizon removes the expired values. Key "both" still has a live sibling, so it is logged
    // again. Key "a" is not, because its expiry was already logged.
    while !store.advance_gc(GcBounds::new(Hlc::new(50, 0), Hlc::new(50, 0)), 100).unwrap().done {}
    assert_eq!(store.get(&key("a")).unwrap(), None);
    assert_eq!(reader.read_keys(&store), ["both"]);
    // A single call logs thousands of expired keys.
    (0..3_000).for_each(|n| merge_expiring(&store, &format!("k{n}"), &[(100 + n, 200)]));
    reader.cursor = store.last_change_seq();
    assert_eq!(store.log_expired_keys(end_of_ms(300)).unwrap(), None);
    assert_eq!(store.changes_after(reader.cursor, 10_000, false).unwrap().len(), 3_000 + 4);
}

#[test]
fn logs_later_expiries_of_a_key_that_waits_for_garbage_collection() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let mut reader = ChangeReader { cursor: Seq(0) };
    let log_up_to = |ms| store.log_expired_keys(Hlc::end_of_millisecond(ms)).unwrap().map(Hlc::millis);
    merge_expiring(&store, "k", &[(10, 50), (11, 60), (12, 70)]);
    assert_eq!(reader.read_keys(&store), ["k"]);
    for (now, next) in [(50, Some(60)), (60, Some(70)), (70, None)] {
        assert_eq!(log_up_to(now), next);
        assert_eq!(reader.read_keys(&store), ["k"], "at {now}");
    }
    // The key's row in the index has been passed when this sibling arrives.
    merge_expiring(&store, "k", &[(75, 90)]);
    assert_eq!(reader.read_keys(&store), ["k"]);
    assert_eq!(log_up_to(80), Some(90));
    assert!(reader.read_keys(&store).is_empty());
    assert_eq!(log_up_to(90), None);
    assert_eq!(reader.read_keys(&store), ["k"]);
}

#[test]
fn sequence_numbers_restart_on_open() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    put(&store, &key("a"), dot(10, 1), b"v");
    store.flush().unwrap();
    drop(store);
    let store = open_store(engine);
    assert!(ChangeReader { cursor: Seq(0) }.read_keys(&store).is_empty());
    put(&store, &key("a"), dot(11, 2), b"w");
    assert_eq!(ChangeReader { cursor: Seq(0) }.read_keys(&store), ["a"]);
}
