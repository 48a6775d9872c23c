//! Tests the detection of gaps, which are writes that an engine lost from the middle of its log. A crash
//! loses writes only from the end of the log, and must not be reported as a gap.

use std::sync::Arc;

use model::{Entry, Hlc, Key};
use storage::{
    DataLoss, EngineKind, EngineOptions, GapStatus, GcBounds, LossHandlerError, MemoryEngine, Space, Store,
    convert, read_all,
};

use crate::common::*;

/// Returns an engine whose unflushed writes create, replace and remove records, both individually and in
/// batches.
fn engine_with_history() -> Arc<MemoryEngine> {
    let engine = Arc::new(MemoryEngine::with_out_of_order_write_loss());
    let store = open_store(engine.clone());
    let entries: Vec<_> = (1..8).map(|n| (key(format!("k{n}")), single_value(dot(n, 1), b"v"))).collect();
    store.merge(&entries).unwrap();
    put(&store, &key("k1"), dot(10, 1), b"newer");
    delete(&store, &key("k2"), dot(11, 1));
    delete(&store, &key("k3"), dot(12, 1));
    store.advance_gc(GcBounds::new(Hlc::new(11, 0), Hlc::ZERO), 100).unwrap();
    assert_eq!(store.purge_tombstones(Hlc::new(11, 0), 100).unwrap().purged, 1);
    put(&store, &key("last"), dot(13, 1), b"v");
    engine
}

/// Returns the engine of `engine_with_history` after a crash that lost the writes with these indexes.
fn engine_without_writes(lost_writes: std::ops::Range<usize>) -> Arc<MemoryEngine> {
    let (engine, mut write_indexes) = (engine_with_history(), 0..);
    engine.crash_torn(&mut || !lost_writes.contains(&write_indexes.next().unwrap()));
    engine
}

fn stored_entries(engine: &MemoryEngine) -> Vec<(Key, Entry)> {
    read_all(engine, &DIGEST_KEY).unwrap()
}

#[test]
fn crash_after_any_write_is_not_a_gap() {
    for surviving_writes in 0..=engine_with_history().unflushed_count() {
        let engine = engine_without_writes(surviving_writes..usize::MAX);
        for round in 0..2 {
            let store = open_store(engine.clone());
            assert_eq!(
                (store.open_report().gap, store.stop_reason()),
                (None, None),
                "{surviving_writes} writes"
            );
            put(&store, &key("k1"), dot(20 + round, 1), b"goes on");
        }
    }
}

#[test]
fn detects_every_gap_that_changes_a_record() {
    let (all_entries, write_count, mut detected) =
        (stored_entries(&engine_with_history()), engine_with_history().unflushed_count(), 0);
    for end in 1..write_count {
        for start in 0..end {
            let engine = engine_without_writes(start..end);
            let differs = stored_entries(&engine) != all_entries;
            let store = open_store(engine);
            assert!(
                !differs || store.open_report().gap == Some(GapStatus::Detected),
                "without {start}..{end}"
            );
            assert_eq!(store.stop_reason().is_some(), store.open_report().gap.is_some());
            detected += usize::from(differs);
        }
    }
    assert!(detected > 100, "{detected}");
}

#[test]
fn gap_is_detected_until_reported() {
    let engine = engine_without_writes(5..15);
    let mut failing_handler = |_: DataLoss<'_>| {
        Err(LossHandlerError::RecordsNotSaved(Arc::new(std::io::Error::other("the disk is full"))))
    };
    assert!(
        Store::open_with_recovery(
            engine.clone(),
            DIGEST_KEY,
            GcBounds::default(),
            &mut |_| {},
            &mut failing_handler
        )
        .is_err()
    );
    assert_eq!(open_store(engine.clone()).open_report().gap, Some(GapStatus::Detected));
    let store = open_store_with_recovery(engine.clone());
    assert_eq!(store.open_report().gap, Some(GapStatus::Reported));
    assert_contents(&store, &stored_entries(&engine).into_iter().collect());
    engine.crash();
    assert_eq!(open_store(engine).open_report().gap, None);
}

#[test]
fn checksum_stays_valid_across_conversions() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    put(&open_store(open_engine(EngineKind::Sled, &dir)), &key("k"), dot(1, 1), b"v");
    for (kind, ms) in [(EngineKind::Fjall, 2), (EngineKind::Sled, 3)] {
        convert(&dir, kind, &EngineOptions::default(), &mut |_| {}).unwrap();
        let store = open_store(open_engine(kind, &dir));
        assert_eq!(store.open_report().gap, None);
        put(&store, &key("k"), dot(ms, 1), b"v");
        store.flush().unwrap();
    }
}

#[test]
fn detects_silently_removed_record_on_each_engine() {
    for kind in EngineKind::ALL {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = open_engine(kind, &temp_dir.path().join("engine"));
        let (store, lost_key) = (open_store(engine.clone()), key("lost"));
        put(&store, &lost_key, dot(1, 1), b"v");
        put(&store, &key("kept"), dot(2, 1), b"v");
        store.flush().unwrap();
        drop(store);
        let engine_key = [&lost_key.token().0.to_be_bytes(), lost_key.as_bytes()].concat();
        engine.apply(storage::Batch::new().remove(storage::Space::Entries, engine_key)).unwrap();
        assert_eq!(open_store(engine).open_report().gap, Some(GapStatus::Detected), "{kind:?}");
    }
}

/// The writes in the damaged segment split no page, so sled itself does not notice that anything is missing.
#[test]
fn detects_damage_in_older_sled_segment() {
    const NEWER: &[u8] = b"the newer value";
    for stops_cleanly in [false, true] {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("engine");
        let mut keys: Vec<Key> = (0..1_000).map(|n| key(format!("k{n}"))).collect();
        keys.sort_by_key(Key::token);
        let store = open_store(open_engine(EngineKind::Sled, &dir));
        keys.iter().for_each(|key| drop(put(&store, key, dot(1, 1), b"old")));
        store.flush().unwrap();
        put(&store, &keys[0], dot(2, 1), NEWER);
        for key in keys[100..900].iter().step_by(2) {
            put(&store, key, dot(2, 1), &[7; 16_000]);
        }
        store.flush().unwrap();
        if stops_cleanly {
            store.record_clean_stop().unwrap();
        }
        drop(store);
        let mut log = std::fs::read(dir.join("db")).unwrap();
        for offset in 0..log.len() {
            log[offset] ^= u8::from(log[offset] == NEWER[0] && log[offset..].starts_with(NEWER));
        }
        std::fs::write(dir.join("db"), log).unwrap();
        let opened = EngineKind::Sled.open(&dir, &EngineOptions::default()).unwrap();
        let store = open_store(opened.engine);
        assert!(opened.loss_description.is_some() || store.stop_reason().is_some());
    }
}

#[test]
fn clean_stop_hides_neither_missing_index_key_nor_lost_record() {
    let stop_cleanly = |gc_bounds| {
        let engine = engine_with_history();
        let store = open_store(engine.clone());
        store.advance_gc(gc_bounds, 100).unwrap();
        store.record_clean_stop().unwrap();
        engine
    };
    let engine = stop_cleanly(GcBounds::default());
    assert!(!open_store(Arc::new(engine.durable_copy())).open_report().fully_verified);
    engine.corrupt(Space::KeyIndex, b"k5", None);
    let store = open_store(engine.clone());
    assert_eq!((store.open_report().gap, store.open_report().key_index_rows_added), (None, 1));

    let engine = stop_cleanly(GcBounds::new(Hlc::new(12, 0), Hlc::ZERO));
    assert_eq!(open_store(Arc::new(engine.durable_copy())).open_report().gap, None);
    engine.corrupt(Space::Entries, &[&key("k5").token().0.to_be_bytes()[..], b"k5"].concat(), None);
    assert_eq!(open_store(engine).open_report().gap, Some(GapStatus::Detected));
}
