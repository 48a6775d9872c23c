//! Tests the store's fail-stop behaviour: after any failure, the store reports the reason and rejects all
//! writes instead of hiding the failure.

use std::sync::Arc;

use bytes::Bytes;
use merkle::{SnapshotError, SnapshotReader};
use storage::{Engine, GcBounds, MemoryEngine, Space, Store, StoreError, UpdateError};

use crate::common::*;

fn filled_store() -> (Arc<MemoryEngine>, Store) {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    for i in 0..50 {
        put(&store, &key(format!("k{i:02}")), dot(i + 1, 1), b"value");
    }
    store.flush().unwrap();
    (engine, store)
}

/// Returns the engine key and the encoded record of an entry.
fn raw_record(engine: &MemoryEngine, target: &model::Key) -> (Vec<u8>, Bytes) {
    let engine_key = [&target.token().0.to_be_bytes()[..], target.as_bytes()].concat();
    let record = engine.get(Space::Entries, &engine_key).unwrap().unwrap();
    (engine_key, record)
}

fn assert_stopped(store: &Store, expected_reason: &str) {
    let reason = store.stop_reason().expect("the store should have stopped");
    assert!(reason.contains(expected_reason), "{reason}");
    let any_key = key("any");
    let result = store.update(&any_key, |entry| Ok::<_, ()>(Some(with_write(entry, dot(99, 1), Some(b"x")))));
    assert!(matches!(result, Err(UpdateError::Store(StoreError::Stopped(_)))), "{result:?}");
    assert!(matches!(
        store.merge(&[(any_key.clone(), single_value(dot(99, 2), b"x"))]),
        Err(StoreError::Stopped(_))
    ));
    assert!(matches!(store.flush(), Err(StoreError::Stopped(_))));
    assert!(matches!(store.take_snapshot(), Err(StoreError::Stopped(_))));
    assert!(matches!(store.maintain(), Err(StoreError::Stopped(_))));
    assert_eq!(store.stop_reason(), Some(reason), "the stop reason should not change");
}

#[test]
fn failed_write_stops_store() {
    for surviving_writes in 0..2 {
        let (engine, store) = filled_store();
        let (snapshot, _) = store.take_snapshot().unwrap();
        let state_before = (store.root(), store.counts(), store.last_seq());
        engine.fail_next_apply(surviving_writes);
        let new_key = key("new");
        let result =
            store.update(&new_key, |entry| Ok::<_, ()>(Some(with_write(entry, dot(90, 1), Some(b"x")))));
        assert!(matches!(result, Err(UpdateError::Store(StoreError::Stopped(_)))));
        assert_eq!((store.root(), store.counts(), store.last_seq()), state_before);
        assert_stopped(&store, "a write failed");
        assert!(matches!(store.snapshot(snapshot).root(), Err(SnapshotError::Unreadable(_))));
        assert_eq!(store.get(&key("k07")).unwrap().unwrap().siblings().len(), 1, "reads should still work");
        // Only a restart makes the store writable again.
        engine.crash();
        let store = open_store(engine);
        assert_eq!((store.root(), store.counts()), (state_before.0, state_before.1));
        put(&store, &new_key, dot(91, 1), b"x");
    }
}

#[test]
fn failed_flush_stops_store() {
    let (engine, store) = filled_store();
    let durable_seq = store.durable_seq();
    put(&store, &key("new"), dot(90, 1), b"x");
    engine.fail_next_flush();
    assert!(matches!(store.flush(), Err(StoreError::Stopped(_))));
    assert_eq!(store.durable_seq(), durable_seq);
    assert_stopped(&store, "a flush failed");
}

#[test]
fn corrupt_record_returns_error_and_stops_store() {
    let target = key("k07");
    let (_, valid) = raw_record(&filled_store().0, &target);
    for offset in 0..valid.len() {
        let (engine, store) = filled_store();
        let (engine_key, valid) = raw_record(&engine, &target);
        let mut corrupted = valid.to_vec();
        corrupted[offset] ^= 1;
        engine.corrupt(Space::Entries, &engine_key, Some(corrupted.into()));
        assert!(matches!(store.get(&target), Err(StoreError::Corrupt { .. })), "byte {offset}");
        assert_stopped(&store, "k07");
        assert!(store.get(&key("k08")).unwrap().is_some());

        // Reopening reports the damaged record, and all other records remain readable.
        let reopened = open_store(engine);
        let report = reopened.open_report();
        assert_eq!(
            (report.intact_record_count, report.damaged_count, report.damaged_records[0].location.as_str()),
            (49, 1, "k07")
        );
        assert_stopped(&reopened, "k07");
        assert!(matches!(reopened.get(&target), Err(StoreError::Corrupt { .. })));
        assert!(reopened.get(&key("k08")).unwrap().is_some());
        let result = list_page(&reopened, b"", None, 100);
        assert!(matches!(result, Err(StoreError::Corrupt { .. })), "{result:?}");
    }
}

#[test]
fn open_reports_truncated_or_misplaced_record() {
    let target = key("k07");
    let (_, valid) = raw_record(&filled_store().0, &target);
    for len in 0..valid.len() {
        let (engine, _) = filled_store();
        let (engine_key, valid) = raw_record(&engine, &target);
        engine.corrupt(Space::Entries, &engine_key, Some(valid.slice(..len)));
        assert_eq!(open_store(engine).open_report().damaged_count, 1, "truncated to {len} bytes");
    }
    let (engine, _) = filled_store();
    let (mut engine_key, valid) = raw_record(&engine, &target);
    engine.corrupt(Space::Entries, &engine_key, None);
    engine_key[3] ^= 1;
    engine.corrupt(Space::Entries, &engine_key, Some(valid.clone()));
    engine.corrupt(Space::Entries, b"short", Some(valid));
    assert_eq!(open_store(engine).open_report().damaged_count, 2);
}

#[test]
fn read_failure_returns_error_and_stops_store() {
    let (engine, store) = filled_store();
    engine.fail_reads();
    assert!(matches!(store.get(&key("k07")), Err(StoreError::Engine(_))));
    assert_stopped(&store, "cannot be read");
    // Opening an unreadable engine yields an empty store that reports the damage and rejects writes.
    let store = open_store(engine);
    assert_eq!((store.open_report().intact_record_count, store.open_report().damaged_count), (0, 1));
    assert_stopped(&store, "damaged");
}

#[test]
fn snapshot_is_lost_on_unreadable_entry() {
    let (engine, store) = filled_store();
    let (snapshot, _) = store.take_snapshot().unwrap();
    let (engine_key, _) = raw_record(&engine, &key("k07"));
    engine.corrupt(Space::Entries, &engine_key, Some(Bytes::from_static(b"short")));
    assert!(matches!(
        store.snapshot(snapshot).entries(0, u64::MAX, None, 100),
        Err(SnapshotError::Unreadable(_))
    ));
    assert_stopped(&store, "truncated");
}

#[test]
fn panic_in_update_closure_stops_store() {
    let (_, store) = filled_store();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        store.update(&key("k07"), |_| -> Result<_, ()> { panic!("on purpose") })
    }));
    assert!(result.is_err());
    assert!(store.flush().is_ok(), "the poisoned lock has not been detected yet");
    assert_eq!(store.counts().keys, 50);
    assert_stopped(&store, "panic");
}

#[test]
fn records_with_other_digest_key_count_as_corrupt() {
    let (engine, _) = filled_store();
    let store = Store::open(engine, model::DigestKey([8; 32]), GcBounds::default(), &mut |_| {}).unwrap();
    assert_eq!(store.open_report().damaged_count, 50);
    assert_eq!(store.open_report().damaged_records.len(), 50);
    assert_stopped(&store, "50 records are damaged");
}

/// Writes grow the tree incrementally, which reads existing records. If a write finds damage that way, it has
/// already been applied and therefore succeeds. A caller that waits for it to become durable learns that the
/// store has stopped.
#[test]
fn write_succeeds_when_tree_resize_finds_damage() {
    let (engine, store) = filled_store();
    let (engine_key, valid) = raw_record(&engine, &key("k07"));
    // Corrupt the digest in the record's header. The new leaves are built from these digests, and nothing
    // else in this test reads the record.
    let mut corrupted = valid.to_vec();
    corrupted[0] ^= 1;
    engine.corrupt(Space::Entries, &engine_key, Some(corrupted.into()));
    let mut last_write = None;
    for n in 0..2_000_u64 {
        let new_key = key(format!("n{n:04}"));
        let dot = dot(100 + n, 1);
        let updated = store.update(&new_key, |entry| Ok::<_, ()>(Some(with_write(entry, dot, Some(b"x")))));
        let updated = updated.unwrap_or_else(|error| panic!("{n}: {error:?}"));
        assert!(updated.changed && updated.seq == store.last_seq());
        last_write = Some((new_key, dot));
        if store.stop_reason().is_some() {
            break;
        }
    }
    let (new_key, dot) = last_write.unwrap();
    assert_stopped(&store, "the tree cannot be resized");
    assert!(store.get(&new_key).unwrap().unwrap().sibling(dot).is_some());
}
