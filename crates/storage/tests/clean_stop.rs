//! Tests the clean stop marker, which lets the next open skip the verification of records. If the marker is
//! missing or does not match the data, the store must verify every record and build the correct tree.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use model::{Entry, Key};
use storage::{
    Batch, Engine, EngineKind, GcBounds, LIST_BYTES_MAX, ListingQuery, MemoryEngine, Space, Store,
    StoreError, UpdateError, ValuePart,
};

use crate::common::*;

const CLEAN_STOP_KEY: &[u8] = b"clean stop";

fn sample_entries() -> Vec<(Key, Entry)> {
    let mut entries: Vec<_> =
        (0..3_000_u64).map(|n| (key(format!("{n}")), single_value(dot(n + 1, 1), b"v"))).collect();
    for pair in entries.iter_mut().step_by(9) {
        pair.1 = with_write(pair.1.clone(), dot(10_000, 1), None);
    }
    entries
}

fn to_map(entries: &[(Key, Entry)]) -> EntryMap {
    entries.iter().cloned().collect()
}

fn check_opened(store: &Store, expected: &EntryMap, verified: bool) {
    let report = store.open_report();
    assert_eq!((report.fully_verified, report.intact_record_count), (verified, expected.len() as u64));
    assert_eq!((report.damaged_count, report.key_index_rows_added, store.stop_reason()), (0, 0, None));
    assert_eq!((store.root(), store.counts()), (root_of(expected), counts_of(expected)));
    // Growing the tree to its final size compares every leaf with the entries.
    while store.maintain().unwrap() {}
}

/// Returns an in-memory engine whose store was filled and stopped cleanly, and the expected contents.
fn cleanly_stopped_engine() -> (Arc<MemoryEngine>, EntryMap) {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    store.merge(&sample_entries()).unwrap();
    store.record_clean_stop().unwrap();
    assert_eq!((engine.unflushed_count(), store.durable_seq()), (0, store.last_seq()));
    (engine, to_map(&sample_entries()))
}

fn engine_key(key: &Key) -> Vec<u8> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat()
}

fn read_marker(engine: &MemoryEngine) -> Option<Bytes> {
    engine.get(Space::Metadata, CLEAN_STOP_KEY).unwrap()
}

#[test]
fn clean_stop_skips_verification_once() {
    let (engine, expected) = cleanly_stopped_engine();
    let mut progress = Vec::new();
    let store =
        Store::open(engine.clone(), DIGEST_KEY, GcBounds::default(), &mut |entries| progress.push(entries))
            .unwrap();
    check_opened(&store, &expected, false);
    assert!(progress.is_sorted() && progress.last() == Some(&3_000));
    // The marker is removed durably before the store accepts any write.
    assert_eq!((read_marker(&engine), engine.unflushed_count()), (None, 0));
    drop(store);
    engine.crash();
    check_opened(&open_store(engine.clone()), &expected, true);
    // The previous store recorded no clean stop either, so the records are verified again.
    check_opened(&open_store(engine), &expected, true);
}

#[test]
fn detects_crash_after_earlier_clean_stop() {
    let (engine, mut expected) = cleanly_stopped_engine();
    let store = open_store(engine.clone());
    put(&store, &key("new"), dot(1, 2), b"v");
    expected.insert(key("new"), store.get(&key("new")).unwrap().unwrap());
    engine.crash_keeping(usize::MAX);
    check_opened(&open_store(engine.clone()), &expected, true);

    // Simulate a crash that lost the removal of the marker but preserved later writes.
    let (engine, mut expected) = cleanly_stopped_engine();
    let stale_marker = read_marker(&engine).unwrap();
    let store = open_store(engine.clone());
    delete(&store, &key("7"), dot(20_000, 1));
    store.flush().unwrap();
    expected.insert(key("7"), store.get(&key("7")).unwrap().unwrap());
    engine.corrupt(Space::Metadata, CLEAN_STOP_KEY, Some(stale_marker.clone()));
    check_opened(&open_store_with_recovery(engine.clone()), &expected, true);
    // The same marker is valid for an engine that lacks those later writes.
    let (fresh_engine, expected) = cleanly_stopped_engine();
    fresh_engine.corrupt(Space::Metadata, CLEAN_STOP_KEY, Some(stale_marker));
    check_opened(&open_store(fresh_engine), &expected, false);
}

/// A new key is added to the key index before its record is written. A crash between the two writes leaves a
/// stale index key that the digests cannot reveal, so an open that trusts the marker would list that key.
#[test]
fn rejects_writes_after_clean_stop() {
    let (engine, expected) = {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        store.merge(&sample_entries()).unwrap();
        store.record_clean_stop().unwrap();
        let late_write =
            store.update(&key("late"), |entry| Ok::<_, ()>(Some(with_write(entry, dot(1, 2), Some(b"v")))));
        assert!(matches!(late_write, Err(UpdateError::Store(StoreError::Closed))), "{late_write:?}");
        assert!(matches!(store.merge(&sample_entries()), Err(StoreError::Closed)));
        assert_eq!((store.stop_reason(), store.get(&key("late")).unwrap()), (None, None));
        assert!(store.record_clean_stop().is_err());
        (engine, to_map(&sample_entries()))
    };
    engine.crash_keeping(1);
    let store = open_store(engine);
    check_opened(&store, &expected, false);
    let query = ListingQuery { prefix: b"late".to_vec(), ..ListingQuery::default() };
    assert_eq!(store.list(&query, 10, LIST_BYTES_MAX).unwrap().rows, []);
}

#[test]
fn ignores_corrupt_clean_stop_marker() {
    let (engine, expected) = cleanly_stopped_engine();
    let valid = read_marker(&engine).unwrap();
    for offset in 0..valid.len() {
        let mut corrupted = valid.to_vec();
        corrupted[offset] ^= 1;
        engine.corrupt(Space::Metadata, CLEAN_STOP_KEY, Some(corrupted.into()));
        check_opened(&open_store(engine.clone()), &expected, true);
    }
    for len in [0, 8, valid.len() - 1] {
        engine.corrupt(Space::Metadata, CLEAN_STOP_KEY, Some(valid.slice(..len)));
        check_opened(&open_store(engine.clone()), &expected, true);
    }
    // A marker is also invalid under the digest key of another cluster.
    engine.corrupt(Space::Metadata, CLEAN_STOP_KEY, Some(valid));
    let store = Store::open(engine, model::DigestKey([8; 32]), GcBounds::default(), &mut |_| {}).unwrap();
    assert!(store.open_report().fully_verified && store.stop_reason().is_some());
}

#[test]
fn verifies_records_that_do_not_match_marker() {
    type Corruption = fn(&MemoryEngine);
    let remove_record: Corruption = |engine| engine.corrupt(Space::Entries, &engine_key(&key("70")), None);
    let flip_digest: Corruption = |engine| {
        let raw_key = engine_key(&key("70"));
        let mut record = engine.get(Space::Entries, &raw_key).unwrap().unwrap().to_vec();
        record[5] ^= 1;
        engine.corrupt(Space::Entries, &raw_key, Some(record.into()));
    };
    let truncate_record: Corruption =
        |engine| engine.corrupt(Space::Entries, &engine_key(&key("70")), Some(Bytes::from_static(b"x")));
    let add_invalid_key: Corruption =
        |engine| engine.corrupt(Space::Entries, b"odd", Some(Bytes::from_static(b"x")));
    for (corrupt_engine, corrupt_count) in
        [(remove_record, 0), (flip_digest, 1), (truncate_record, 1), (add_invalid_key, 1)]
    {
        let (engine, mut expected) = cleanly_stopped_engine();
        corrupt_engine(&engine);
        let store = open_store(engine);
        assert!(store.open_report().fully_verified && store.stop_reason().is_some());
        assert_eq!(
            (store.open_report().damaged_count, store.open_report().gap.is_some()),
            (corrupt_count, corrupt_count == 0)
        );
        if corrupt_count == 0 {
            expected.remove(&key("70"));
            assert_eq!((store.root(), store.counts()), (root_of(&expected), counts_of(&expected)));
        }
    }
    // Damage that leaves the stored digests intact is detected only when the record is read.
    let (engine, expected) = cleanly_stopped_engine();
    let raw_key = engine_key(&key("70"));
    let mut record = engine.get(Space::Entries, &raw_key).unwrap().unwrap().to_vec();
    *record.last_mut().unwrap() ^= 1;
    engine.corrupt(Space::Entries, &raw_key, Some(record.into()));
    let store = open_store(engine);
    check_opened(&store, &expected, false);
    assert!(store.get(&key("70")).is_err() && store.stop_reason().is_some());
}

on_each_engine! {
    marker_from_different_engine_state_forces_verification,
}

/// Combines an older copy of the engine directory with a newer marker, and a newer copy with an older marker.
fn marker_from_different_engine_state_forces_verification(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, early_dir, late_dir) =
        (temp_dir.path().join("engine"), temp_dir.path().join("early"), temp_dir.path().join("late"));
    let reopen_engine = || open_engine(kind, &dir);
    let entries = sample_entries();
    let mut markers = Vec::new();
    for (chunk, saved_dir) in [(&entries[..2_000], &early_dir), (&entries[2_000..], &late_dir)] {
        let store = open_store(reopen_engine());
        store.merge(chunk).unwrap();
        store.record_clean_stop().unwrap();
        drop(store);
        let engine = reopen_engine();
        markers.push(engine.get(Space::Metadata, CLEAN_STOP_KEY).unwrap().unwrap());
        drop(engine);
        copy_dir(&dir, saved_dir);
    }
    check_opened(&open_store(reopen_engine()), &to_map(&entries), false);
    for (saved_dir, expected, own_marker, other_marker) in
        [(&early_dir, to_map(&entries[..2_000]), 0, 1), (&late_dir, to_map(&entries), 1, 0)]
    {
        for (marker_index, verified) in [(own_marker, false), (other_marker, true)] {
            std::fs::remove_dir_all(&dir).unwrap();
            copy_dir(saved_dir, &dir);
            let engine = reopen_engine();
            let mut batch = Batch::new();
            batch.put(Space::Metadata, CLEAN_STOP_KEY, markers[marker_index].clone());
            engine.apply(&batch).unwrap();
            let store = open_store_with_recovery(engine);
            assert_eq!(store.open_report().gap.is_some(), marker_index == other_marker);
            check_opened(&store, &expected, verified);
        }
    }
}

/// The open scan divides the token space among threads. It must read every row exactly once, including the
/// rows at the boundaries.
#[test]
fn open_scan_covers_edges_of_token_space() {
    let (engine, expected) = cleanly_stopped_engine();
    let mut raw_keys = Vec::new();
    let mut visit = |raw_key: &[u8], _: &[u8]| {
        raw_keys.push(raw_key.to_vec());
        ControlFlow::Continue(())
    };
    engine
        .range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)
        .unwrap();
    assert_eq!(raw_keys.len(), expected.len());
    for raw_key in [vec![], vec![0], vec![0xff; 9], vec![0x80], vec![0x7f, 0xff]] {
        engine.corrupt(Space::Entries, &raw_key, Some(Bytes::from_static(b"x")));
    }
    let store = open_store(engine);
    assert_eq!(
        (store.open_report().damaged_count, store.open_report().intact_record_count),
        (5, expected.len() as u64)
    );
    let locations: Vec<&str> =
        store.open_report().damaged_records.iter().map(|corrupt| &*corrupt.location).collect();
    assert_eq!(locations, ["", "00", "7fff", "80", "ffffffffffffffffff"]);
}
