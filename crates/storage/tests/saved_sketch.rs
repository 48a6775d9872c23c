//! Tests that a store has the sketch of its entries after every start, whether or not it finds a saved one.

use std::ops::Range;
use std::sync::Arc;

use merkle::{SketchCells, SnapshotReader};
use model::{DigestKey, Entry, Key};
use storage::{CacheFile, Engine, EngineKind, GcBounds, MemoryEngine, Space, Store};

use crate::common::*;
use crate::hints::{read_file, stop_cleanly};

/// A store of this size saves its sketch.
pub const ENTRY_COUNT: u64 = 4_200;

fn entries(numbers: Range<u64>) -> Vec<(Key, Entry)> {
    numbers.map(|number| (key(number.to_string()), single_value(dot(number + 1, 1), b"v"))).collect()
}

/// Returns the start of the sketch. Every entry is in the first cell, and in several of the others.
pub fn sketch_of(store: &Store) -> SketchCells {
    let (id, _) = store.take_snapshot().unwrap();
    let cells = store.snapshot(id).cells(0, 500).unwrap();
    store.release_snapshot(id);
    cells
}

/// Returns the sketch that one write after another produces.
pub fn expected_sketch(entries: &[(Key, Entry)]) -> SketchCells {
    let store = open_store(Arc::new(MemoryEngine::new()));
    store.merge(entries).unwrap();
    while store.maintain().unwrap() {}
    sketch_of(&store)
}

fn stopped_engine(numbers: Range<u64>, digest_key: DigestKey) -> Arc<MemoryEngine> {
    let engine = Arc::new(MemoryEngine::new());
    let store = Store::open(engine.clone(), digest_key, GcBounds::default(), &mut |_| {}).unwrap();
    store.merge(&entries(numbers)).unwrap();
    while store.maintain().unwrap() {}
    stop_cleanly(store);
    engine
}

#[test]
fn file_that_is_old_damaged_or_foreign_is_ignored() {
    let original = stopped_engine(0..ENTRY_COUNT, DIGEST_KEY);
    let expected = expected_sketch(&entries(0..ENTRY_COUNT));
    let intact = read_file(&original, CacheFile::Sketch);
    let mut flipped = intact.clone();
    flipped[5] ^= 1;
    let cases = [
        ("intact", intact.clone()),
        ("flipped", flipped),
        ("truncated", intact[..intact.len() / 2].to_vec()),
        ("too long", intact.repeat(40)),
        ("old", read_file(&stopped_engine(1..ENTRY_COUNT + 1, DIGEST_KEY), CacheFile::Sketch)),
        ("foreign", read_file(&stopped_engine(0..ENTRY_COUNT, DigestKey([8; 32])), CacheFile::Sketch)),
    ];
    for (name, bytes) in cases {
        let engine = Arc::new(original.durable_copy());
        engine.cache_files().unwrap().write(CacheFile::Sketch, 0, &bytes).unwrap();
        let store = open_store(engine.clone());
        assert!(sketch_of(&store) == expected, "{name}");
        assert!(!store.open_report().fully_verified, "{name}");
        assert_eq!(engine.cache_files().unwrap().size(CacheFile::Sketch).unwrap(), 0, "{name}");
    }
}

#[test]
fn saved_sketch_does_not_hide_a_lost_record() {
    let engine = stopped_engine(0..ENTRY_COUNT, DIGEST_KEY);
    let lost_key = key("0");
    engine.corrupt(Space::Entries, &[&lost_key.token().0.to_be_bytes()[..], b"0"].concat(), None);
    let mut has_lost_data = false;
    let mut handle_loss = |_: storage::DataLoss<'_>| {
        has_lost_data = true;
        Ok(())
    };
    let store =
        Store::open_with_recovery(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}, &mut handle_loss);
    assert!(sketch_of(&store.unwrap()) == expected_sketch(&entries(1..ENTRY_COUNT)));
    assert!(has_lost_data);
}

on_each_engine! {
    sketch_is_the_same_after_a_crash_and_after_a_clean_stop,
}

/// Without the file, all readers of the scan build a part of the sketch.
fn sketch_is_the_same_after_a_crash_and_after_a_clean_stop(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let entries = entries(0..ENTRY_COUNT);
    let expected = expected_sketch(&entries);
    let store = open_store(open_engine(kind, temp_dir.path()));
    store.merge(&entries).unwrap();
    store.flush().unwrap();
    drop(store);
    let store = open_store(open_engine(kind, temp_dir.path()));
    while store.maintain().unwrap() {}
    assert!(sketch_of(&store) == expected);
    stop_cleanly(store);
    assert!(temp_dir.path().join("sketch").exists());
    assert!(sketch_of(&open_store(open_engine(kind, temp_dir.path()))) == expected);
}
