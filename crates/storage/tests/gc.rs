//! Tests garbage collection: deleted and expired values must not be resurrected, and their space must be
//! freed.
//!
//! A tombstone is *collected* (removed from the Merkle tree) once the watermark reaches it, and *purged* from
//! disk after a grace period. An expired value is removed once the horizon reaches its expiry time.

use std::sync::Arc;

use bytes::Bytes;
use merkle::SnapshotReader;
use model::{Context, Dot, Entry, Expiry, Hlc, Key, Sibling};
use storage::{Engine, EntryCounts, GcBounds, MemoryEngine, Space, Store, StoreError, TombstoneStats};

use crate::common::*;

fn hlc(millis: u64) -> Hlc {
    Hlc::new(millis, 0)
}

/// Returns the bounds of a store that has every TTL update up to the horizon.
fn gc_bounds(watermark: u64, horizon: u64) -> GcBounds {
    GcBounds { extended_horizon: hlc(horizon), ..GcBounds::new(hlc(watermark), hlc(horizon)) }
}

fn memory_store() -> (Arc<MemoryEngine>, Store) {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    (engine, store)
}

fn open_with_bounds(engine: &Arc<MemoryEngine>, bounds: GcBounds) -> Store {
    Store::open(engine.clone(), DIGEST_KEY, bounds, &mut |_| {}).unwrap()
}

fn advance_gc_fully(store: &Store, bounds: GcBounds) {
    while !store.advance_gc(bounds, 100).unwrap().done {}
}

fn expiring_sibling(dot: Dot, expires_ms: u64) -> Sibling {
    Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::at(hlc(expires_ms)))
}

/// Returns `entry` after a write that replaces all of its siblings with an expiring value.
fn with_expiring_write(mut entry: Entry, dot: Dot, expires_ms: u64) -> Entry {
    let context = entry.context().clone();
    entry.write(&context, dot, Some(expiring_sibling(dot, expires_ms)));
    entry
}

fn set_entry(store: &Store, key: &Key, entry: &Entry) {
    store.update(key, |_| Ok::<_, ()>(Some(entry.clone()))).unwrap();
}

fn count_rows(engine: &MemoryEngine, space: Space) -> usize {
    let mut count = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        count += 1;
        std::ops::ControlFlow::Continue(())
    };
    let unbounded = std::ops::Bound::Unbounded;
    engine.range(space, unbounded, unbounded, storage::ValuePart::Prefix(0), &mut visit).unwrap();
    count
}

/// A tombstone is first collected and later purged. Between the two phases, it still prevents the deleted
/// value from being resurrected.
#[test]
fn deleted_key_stays_deleted_until_tombstone_is_purged() {
    let (engine, store) = memory_store();
    let test_key = key("k");
    let old_entry = put(&store, &test_key, dot(50, 1), b"v").entry;
    let tombstone = delete(&store, &test_key, dot(70, 1)).entry;
    put(&store, &key("other"), dot(71, 1), b"v");
    let others = [(key("other"), store.get(&key("other")).unwrap().unwrap())];
    let root_without_tombstone = root_of(others.iter().map(|(k, e)| (k, e)));

    let first = store.advance_gc(gc_bounds(69, 0), 100).unwrap();
    assert_eq!((first.done, first.collected), (true, 0));
    assert_eq!(store.counts(), EntryCounts { keys: 1, tombstones: 1 });
    let tombstone_bytes = store.tombstone_stats().tombstone_bytes;
    assert_eq!(
        store.tombstone_stats(),
        TombstoneStats { tombstones: 1, tombstone_bytes, ..TombstoneStats::default() }
    );

    let (snapshot, _) = store.take_snapshot().unwrap();
    let root_before = store.root();
    let second = store.advance_gc(gc_bounds(70, 0), 100).unwrap();
    assert_eq!((second.done, second.collected, second.seq), (true, 1, store.last_seq()));
    assert_eq!(
        (store.root(), store.counts()),
        (root_without_tombstone, EntryCounts { keys: 1, tombstones: 0 })
    );
    assert_eq!(
        store.tombstone_stats(),
        TombstoneStats {
            awaiting_purge: 1,
            awaiting_purge_bytes: tombstone_bytes,
            ..TombstoneStats::default()
        }
    );
    assert_eq!(store.snapshot(snapshot).root().unwrap(), root_before, "the snapshot should not change");
    assert_eq!(store.snapshot(snapshot).entries(0, u64::MAX, None, 10).unwrap().len(), 2);
    store.release_snapshot(snapshot);

    // A repair session that started earlier delivers the old value, and the collected tombstone rejects it.
    assert_eq!(store.get(&test_key).unwrap().as_ref(), Some(&tombstone));
    assert_eq!(store.merge(&[(test_key.clone(), old_entry.clone())]).unwrap().changed, [false]);
    // Merging the tombstone again does not put it back into the tree.
    assert_eq!(store.merge(&[(test_key.clone(), tombstone)]).unwrap().changed, [false]);
    assert_eq!(store.root(), root_without_tombstone);

    assert_eq!(
        store.purge_tombstones(hlc(69), 100).unwrap().purged,
        0,
        "a tombstone newer than the cutoff should not be purged"
    );
    let progress = store.purge_tombstones(hlc(1_000), 100).unwrap();
    assert_eq!((progress.purged, progress.done), (1, true));
    assert_eq!((store.get(&test_key).unwrap(), store.tombstone_stats()), (None, TombstoneStats::default()));
    assert_eq!((count_rows(&engine, Space::Entries), count_rows(&engine, Space::Tombstones)), (1, 0));
    assert_eq!(store.root(), root_without_tombstone);
    // After the purge, nothing records the delete and the old value is accepted. This is the reason for the
    // grace period.
    assert_eq!(store.merge(&[(test_key, old_entry)]).unwrap().changed, [true]);
}

#[test]
fn tombstone_below_watermark_does_not_enter_tree() {
    let (_, store) = memory_store();
    advance_gc_fully(&store, gc_bounds(100, 0));
    let empty_root = store.root();
    let tombstone_at = |time| with_write(single_value(dot(time - 1, 1), b"v"), dot(time, 2), None);
    let outcome = store.merge(&[(key("old"), tombstone_at(100)), (key("new"), tombstone_at(101))]).unwrap();
    assert_eq!(outcome.changed, [true, true]);
    assert_eq!((store.counts().tombstones, store.tombstone_stats().awaiting_purge), (1, 1));
    assert_ne!(store.root(), empty_root);
    // A new write puts the collected entry back into the tree, including its context.
    put(&store, &key("old"), dot(200, 1), b"again");
    assert_eq!(
        (store.counts(), store.tombstone_stats().awaiting_purge),
        (EntryCounts { keys: 1, tombstones: 1 }, 0)
    );
    advance_gc_fully(&store, gc_bounds(300, 0));
    assert_eq!(store.purge_tombstones(hlc(300), 10).unwrap().purged, 1);
    assert!(store.get(&key("old")).unwrap().is_some());
}

#[test]
fn entry_is_removed_only_at_its_max_expiry() {
    // A value that expires at 100 is replaced by one that expires at 90. The entry must remain until 100, or
    // the first value could be resurrected (`Rule::EntryKeepsLatestExpiry`).
    let (engine, store) = memory_store();
    let test_key = key("k");
    let first = with_expiring_write(Entry::default(), dot(60, 1), 100);
    let second = with_expiring_write(first.clone(), dot(70, 1), 90);
    set_entry(&store, &test_key, &second);
    let progress = store.advance_gc(gc_bounds(0, 95), 10).unwrap();
    assert_eq!((progress.done, progress.trimmed, progress.expired), (true, 1, 0));
    let remaining = store.get(&test_key).unwrap().unwrap();
    assert!(remaining.is_tombstone() && remaining.context() == second.context());
    assert_eq!(list_page(&store, b"", None, 10).unwrap().0.len(), 0);
    assert_eq!(
        store.merge(&[(test_key.clone(), first.clone())]).unwrap().changed,
        [false],
        "the replaced value was resurrected"
    );
    let progress = store.advance_gc(gc_bounds(0, 100), 10).unwrap();
    assert_eq!((progress.trimmed, progress.expired), (0, 1));
    assert_eq!((store.get(&test_key).unwrap(), store.root().count), (None, 0));
    assert_eq!(
        (
            count_rows(&engine, Space::Expiry),
            count_rows(&engine, Space::Entries),
            count_rows(&engine, Space::KeyIndex)
        ),
        (0, 0, 0)
    );
    assert_eq!(
        store.merge(&[(test_key.clone(), first)]).unwrap().changed,
        [false],
        "the first value has now expired too"
    );

    // If an expiring value replaces a permanent one, the entry becomes a tombstone at expiry and remains
    // until the watermark reaches it.
    let permanent = single_value(dot(50, 1), b"v");
    set_entry(&store, &test_key, &with_expiring_write(permanent.clone(), dot(60, 1), 110));
    advance_gc_fully(&store, gc_bounds(0, 200));
    assert_eq!(store.counts(), EntryCounts { keys: 0, tombstones: 1 });
    assert_eq!(
        store.merge(&[(test_key, permanent)]).unwrap().changed,
        [false],
        "the replaced value was resurrected"
    );
}

/// The write's context covers a value that this node does not have, so the node cannot know when that value
/// expires. It must therefore keep a tombstone.
#[test]
fn replaced_remote_value_stays_replaced_after_write_expires() {
    let (_, store) = memory_store();
    let remote = single_value(dot(50, 1), b"lasts");
    let mut local = Entry::default();
    local.write(remote.context(), dot(60, 2), Some(expiring_sibling(dot(60, 2), 100)));
    set_entry(&store, &key("k"), &local);
    advance_gc_fully(&store, gc_bounds(0, 100));
    assert_eq!(store.merge(&[(key("k"), remote)]).unwrap().changed, [false]);
    assert_eq!(store.counts(), EntryCounts { keys: 0, tombstones: 1 });
}

#[test]
fn expired_sibling_is_removed_from_live_entry() {
    let (engine, store) = memory_store();
    let mut entry = with_expiring_write(Entry::default(), dot(60, 1), 100);
    entry.merge(&single_value(dot(61, 2), b"stays"));
    set_entry(&store, &key("k"), &entry);
    assert_eq!(count_rows(&engine, Space::Expiry), 1);
    advance_gc_fully(&store, gc_bounds(0, 100));
    let remaining = store.get(&key("k")).unwrap().unwrap();
    assert_eq!((remaining.siblings().len(), remaining.context()), (1, entry.context()));
    assert_eq!((store.counts().keys, count_rows(&engine, Space::Expiry)), (1, 0));
}

#[test]
fn merge_drops_expired_siblings() {
    let (_, store) = memory_store();
    advance_gc_fully(&store, gc_bounds(0, 100));
    let root = store.root();
    let expired = with_expiring_write(Entry::default(), dot(60, 1), 100);
    assert_eq!(store.merge(&[(key("k"), expired.clone())]).unwrap().changed, [false]);
    assert_eq!((store.root(), store.get(&key("k")).unwrap()), (root, None));
    let mut partly_expired = expired.clone();
    partly_expired.merge(&with_expiring_write(Entry::default(), dot(61, 2), 101));
    assert_eq!(store.merge(&[(key("k"), partly_expired.clone())]).unwrap().changed, [true]);
    let stored_entry = store.get(&key("k")).unwrap().unwrap();
    assert_eq!((stored_entry.siblings().len(), stored_entry.context()), (1, partly_expired.context()));
    assert_eq!(
        store.merge(&[(key("k"), partly_expired), (key("k"), expired)]).unwrap().changed,
        [false, false]
    );
    // Merges apply the new horizon even to entries that garbage collection has not reached yet.
    let (_, store) = memory_store();
    let expiring_entries: Vec<_> =
        (0..20).map(|n| (key([n]), with_expiring_write(Entry::default(), dot(60, 1), 100))).collect();
    store.merge(&expiring_entries).unwrap();
    assert!(!store.advance_gc(gc_bounds(0, 100), 1).unwrap().done);
    assert_eq!(store.counts().keys, 19);
    let stored_keys: Vec<_> = (0..20).filter(|n| store.get(&key([*n])).unwrap().is_some()).collect();
    let outcome = store.merge(&expiring_entries).unwrap();
    assert!(outcome.changed.iter().all(|changed| !changed));
    assert_eq!(
        (stored_keys.len(), store.counts().keys),
        (19, 0),
        "a merge should remove the expired entries that it reads"
    );
}

#[test]
fn gc_step_respects_row_limit() {
    let (_, store) = memory_store();
    for n in 0..30_u64 {
        let test_key = key(format!("{n}"));
        put(&store, &test_key, dot(n + 1, 1), b"v");
        if n % 2 == 0 {
            delete(&store, &test_key, dot(n + 1, 2));
        } else {
            set_entry(&store, &test_key, &with_expiring_write(Entry::default(), dot(n + 1, 2), 500));
        }
    }
    let target = gc_bounds(100, 500);
    let (mut expired, mut collected, mut calls) = (0, 0, 0);
    loop {
        let progress = store.advance_gc(target, 4).unwrap();
        assert!(progress.expired + progress.collected <= 4);
        (expired, collected, calls) = (expired + progress.expired, collected + progress.collected, calls + 1);
        if progress.done {
            break;
        }
    }
    assert_eq!((expired, collected, store.root().count), (15, 15, 0));
    assert!((8..=9).contains(&calls), "{calls}");
    assert!(
        store.advance_gc(target, 0).unwrap().done && store.advance_gc(GcBounds::default(), 5).unwrap().done
    );
    assert_eq!(store.gc_bounds(), target);
    assert_eq!(
        (store.purge_tombstones(hlc(100), 7).unwrap().purged, store.tombstone_stats().awaiting_purge),
        (7, 8)
    );
    while !store.purge_tombstones(hlc(100), 7).unwrap().done {}
    assert_eq!(store.tombstone_stats(), TombstoneStats::default());
}

#[test]
fn gc_bounds_are_readable_inside_update() {
    let (_, store) = memory_store();
    advance_gc_fully(&store, gc_bounds(5, 9));
    let updated = store.update(&key("k"), |entry| {
        let horizon = store.gc_bounds().horizon;
        Ok::<_, ()>(Some(with_expiring_write(entry, dot(1, 1), horizon.millis() + 30)))
    });
    assert_eq!(updated.unwrap().entry.max_expiry(), Expiry::at(hlc(39)));
}

/// Stops the store during garbage collection, with or without a clean stop marker, and reopens it with equal,
/// higher or lower GC bounds.
#[test]
fn gc_resumes_after_restart() {
    for (clean_stop, reopen_bounds) in [
        (true, gc_bounds(20, 0)),
        (true, gc_bounds(25, 1_000)),
        (false, gc_bounds(20, 0)),
        (true, gc_bounds(9, 0)),
    ] {
        let (engine, store) = memory_store();
        for n in 0..40_u64 {
            put(&store, &key([n as u8]), dot(n + 1, 1), b"v");
            delete(&store, &key([n as u8]), dot(n + 1, 2));
            set_entry(
                &store,
                &key([n as u8, 0]),
                &with_expiring_write(Entry::default(), dot(n + 1, 3), 500 + n),
            );
        }
        assert!(!store.advance_gc(gc_bounds(20, 0), 12).unwrap().done);
        assert_eq!(store.tombstone_stats().awaiting_purge, 12);
        if clean_stop {
            store.record_clean_stop().unwrap();
        } else {
            store.flush().unwrap();
        }
        drop(store);
        let store = open_with_bounds(&engine, reopen_bounds);
        // A watermark below the one in the clean stop marker, as an outdated node state would contain, forces
        // a full verification.
        assert_eq!(store.open_report().fully_verified, !clean_stop || reopen_bounds.watermark < hlc(12));
        assert_eq!((store.gc_bounds(), store.stop_reason()), (reopen_bounds, None));
        let live_keys = if reopen_bounds.horizon == hlc(0) { 40 } else { 0 };
        let tombstones = 40 - reopen_bounds.watermark.millis();
        assert_eq!(store.counts(), EntryCounts { keys: live_keys, tombstones });
        assert_eq!(
            (store.tombstone_stats().awaiting_purge, store.root().count),
            (40 - tombstones, live_keys + tombstones)
        );
        assert_eq!((store.last_seq(), engine.unflushed_count()), (storage::Seq(0), 0));
        while store.maintain().unwrap() {}
    }
}

fn index_row(time: u64, test_key: &Key) -> Vec<u8> {
    [&hlc(time).as_u64().to_be_bytes()[..], &test_key.token().0.to_be_bytes(), test_key.as_bytes()].concat()
}

/// At worst, a crash leaves index rows that match no entry. The store must repair those and any other
/// incorrect rows.
#[test]
fn index_rows_are_validated_against_entries() {
    let (engine, store) = memory_store();
    delete(&store, &key("old"), dot(5, 1));
    put(&store, &key("live"), dot(6, 1), b"v");
    set_entry(&store, &key("ttl"), &with_expiring_write(Entry::default(), dot(6, 1), 50));
    store.flush().unwrap();
    let empty_value = Some(Bytes::new());
    for (space, key_text, time) in [
        (Space::Tombstones, "live", 6),
        (Space::Tombstones, "never", 3),
        (Space::Tombstones, "old", 2),
        (Space::Expiry, "live", 7),
        (Space::Expiry, "never", 8),
        (Space::Expiry, "ttl", 49),
    ] {
        engine.corrupt(space, &index_row(time, &key(key_text)), empty_value.clone());
    }
    engine.corrupt(Space::Expiry, b"no row", empty_value.clone());
    engine.corrupt(Space::Tombstones, &[0; 20], empty_value);
    let state_before = (store.root(), store.counts());
    // Garbage collection checks each due row against its entry and removes the stale ones.
    let progress = store.advance_gc(gc_bounds(4, 49), 100).unwrap();
    assert_eq!((progress.done, progress.collected, progress.expired, progress.trimmed), (true, 0, 0, 0));
    assert_eq!((store.root(), store.counts()), state_before);
    assert_eq!(
        count_rows(&engine, Space::Expiry),
        2,
        "the malformed row sorts in the far future, so it should remain"
    );
    drop(store);
    let store = open_with_bounds(&engine, gc_bounds(4, 49));
    // Opening removes the remaining stale rows. They include the row with time zero, which no tombstone in
    // the tree can have.
    assert_eq!(
        (store.open_report().time_index_rows_removed, store.open_report().time_index_rows_added),
        (3, 0)
    );
    assert_eq!((count_rows(&engine, Space::Expiry), count_rows(&engine, Space::Tombstones)), (1, 1));
    drop(store);
    // Wrong times must be detected even if their sum equals the sum of the correct times.
    for (space, key_text, correct_time, wrong_time) in
        [(Space::Tombstones, "old", 5, 9), (Space::Expiry, "ttl", 50, 46)]
    {
        engine.corrupt(space, &index_row(correct_time, &key(key_text)), None);
        engine.corrupt(space, &index_row(wrong_time, &key(key_text)), Some(Bytes::new()));
    }
    let store = open_with_bounds(&engine, gc_bounds(4, 45));
    assert_eq!(
        (store.open_report().time_index_rows_removed, store.open_report().time_index_rows_added),
        (2, 2)
    );
    assert_eq!((store.root(), store.counts()), state_before);
    let progress = store.advance_gc(gc_bounds(5, 50), 100).unwrap();
    assert_eq!((progress.collected, progress.expired, store.counts().keys), (1, 1, 1));
}

/// Garbage collection must not mistake a damaged record for a removed one.
#[test]
fn corrupt_record_or_engine_failure_stops_gc() {
    for space in [Space::Tombstones, Space::Expiry] {
        let (engine, store) = memory_store();
        let test_key = key("k");
        match space {
            Space::Expiry => {
                set_entry(&store, &test_key, &with_expiring_write(Entry::default(), dot(6, 1), 50))
            }
            _ => drop(delete(&store, &test_key, dot(5, 1))),
        }
        store.flush().unwrap();
        let engine_key = [&test_key.token().0.to_be_bytes()[..], test_key.as_bytes()].concat();
        let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
        // Corrupt the GC time in the record's header.
        record[20] ^= 1;
        engine.corrupt(Space::Entries, &engine_key, Some(record.into()));
        assert!(matches!(store.advance_gc(gc_bounds(99, 99), 9), Err(StoreError::Corrupt { .. })));
        assert!(store.stop_reason().is_some());
        assert!(matches!(store.purge_tombstones(Hlc::MAX, 9), Err(StoreError::Stopped(_))));
        assert_eq!(count_rows(&engine, Space::Entries), 1);
    }
    for surviving_writes in 0..3 {
        let (engine, store) = memory_store();
        set_entry(&store, &key("k"), &with_expiring_write(Entry::default(), dot(6, 1), 50));
        store.flush().unwrap();
        engine.fail_next_apply(surviving_writes);
        assert!(matches!(store.advance_gc(gc_bounds(0, 50), 9), Err(StoreError::Stopped(_))));
        drop(store);
        engine.crash_keeping(usize::MAX);
        let store = open_with_bounds(&engine, gc_bounds(0, 50));
        assert_eq!((store.counts().keys, store.open_report().time_index_rows_added), (0, 0));
        assert_eq!((count_rows(&engine, Space::Entries), count_rows(&engine, Space::Expiry)), (0, 0));
    }
}

/// Collects many tombstones in bounded steps while a snapshot is open. Afterwards, the tree has its minimum
/// size and the tombstones' rows are gone.
#[test]
fn mass_delete_shrinks_tree_and_frees_rows() {
    const KEYS: u64 = 40_000;
    let (engine, store) = memory_store();
    let tombstones: Vec<(Key, Entry)> = (0..KEYS)
        .map(|n| {
            let mut entry = Entry::default();
            entry.write(&Context::default(), dot(n + 1, 1), None);
            (key(n.to_be_bytes()), entry)
        })
        .collect();
    store.merge(&tombstones).unwrap();
    put(&store, &key("stays"), dot(KEYS + 1, 1), b"v");
    let leaf_bits = || {
        let (id, _) = store.take_snapshot().unwrap();
        let bits = store.snapshot(id).tree_summary().unwrap().leaf_bits;
        store.release_snapshot(id);
        bits
    };
    assert_eq!((leaf_bits(), store.root().count), (12, KEYS + 1));
    let (snapshot, _) = store.take_snapshot().unwrap();
    let mut remaining = KEYS + 1;
    while !store.advance_gc(gc_bounds(KEYS + 10, 0), 1_000).unwrap().done {
        assert!(store.root().count < remaining && remaining - store.root().count <= 1_000);
        remaining = store.root().count;
    }
    assert_eq!(store.root().count, 1);
    // The tree must not shrink while a snapshot needs its current number of leaves.
    assert_eq!(leaf_bits(), 12);
    assert_eq!(store.snapshot(snapshot).root().unwrap().count, KEYS + 1);
    assert!(store.snapshot(snapshot).cells(0, 3 << 12).is_ok());
    store.release_snapshot(snapshot);
    while !store.purge_tombstones(Hlc::MAX, 1_000).unwrap().done {}
    while store.maintain().unwrap() {}
    assert_eq!(leaf_bits(), merkle::LEAF_BITS_MIN);
    assert_eq!((count_rows(&engine, Space::Entries), count_rows(&engine, Space::Tombstones)), (1, 0));
    assert_eq!(store.tombstone_stats(), TombstoneStats::default());
    let expected: EntryMap = [(key("stays"), store.get(&key("stays")).unwrap().unwrap())].into();
    assert_contents(&store, &expected);
}
