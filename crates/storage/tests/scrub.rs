//! Tests that scrubbing reads every record and detects all damage.

use std::fs;
use std::sync::Arc;

use model::Key;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{
    Engine, EngineKind, EngineOptions, GcBounds, MemoryEngine, ScrubAction, ScrubProgress, ScrubScheduler,
    Space, Store, StoreError,
};

use crate::common::*;

fn fill(store: &Store, key_count: u64) -> EntryMap {
    let mut expected = EntryMap::new();
    for n in 0..key_count {
        let key = key(format!("{n}"));
        let updated = match n % 5 {
            0 => delete(store, &key, dot(n + 1, 1)),
            1 => put(store, &key, dot(n + 1, 1), &vec![n as u8; 20_000]),
            _ => put(store, &key, dot(n + 1, 1), format!("value {n}").as_bytes()),
        };
        expected.insert(key, updated.entry);
    }
    expected
}

fn keys_in_token_order(entries: &EntryMap) -> Vec<Key> {
    let mut keys: Vec<Key> = entries.keys().cloned().collect();
    keys.sort_by_key(|key| (key.token(), key.clone()));
    keys
}

/// Runs a complete scrub pass in steps of `bytes_max` bytes. Returns the number of entries and the number of
/// steps.
fn run_pass(store: &Store, bytes_max: u64) -> Result<(u64, usize), StoreError> {
    let (mut entries, mut steps, mut after) = (0, 0, None);
    loop {
        let batch = store.scrub(after.as_ref(), bytes_max)?;
        (entries, steps) = (entries + batch.entries, steps + 1);
        let position = |key: &Option<Key>| key.as_ref().map(|key| (key.token(), key.clone()));
        assert!(position(&batch.last_key) > position(&after) || batch.last_key.is_none());
        match batch.last_key {
            Some(last_key) => after = Some(last_key),
            None => return Ok((entries, steps)),
        }
    }
}

#[test]
fn pass_reads_each_entry_once_in_bounded_steps() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    assert_eq!(run_pass(&store, 100).unwrap(), (0, 1));
    let expected = fill(&store, 60);
    assert_eq!(run_pass(&store, u64::MAX).unwrap(), (60, 1));
    assert_eq!(run_pass(&store, 1).unwrap(), (60, 61), "each step should read at least one entry");
    let keys = keys_in_token_order(&expected);
    let mut after = None;
    for key in &keys {
        let batch = store.scrub(after.as_ref(), 1).unwrap();
        assert_eq!((batch.entries, batch.last_key.as_ref()), (1, Some(key)));
        after = batch.last_key;
    }
    // Collected tombstones are no longer in the tree, but merges still depend on them, so they are scrubbed
    // too.
    while !store.advance_gc(GcBounds { watermark: dot(900, 1).hlc, ..GcBounds::default() }, 100).unwrap().done
    {
    }
    assert!(store.tombstone_stats().awaiting_purge > 0);
    assert_eq!(run_pass(&store, 5_000).unwrap().0, 60);
}

#[test]
fn detects_any_corrupt_byte_and_stops_store() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let victim = key("victim");
    put(&store, &victim, dot(1, 1), b"value");
    store.flush().unwrap();
    drop(store);
    let engine_key = [&victim.token().0.to_be_bytes()[..], victim.as_bytes()].concat();
    let valid = engine.get(Space::Entries, &engine_key).unwrap().unwrap();
    for offset in 0..valid.len() {
        let store = open_store(engine.clone());
        let mut corrupted = valid.to_vec();
        corrupted[offset] ^= 4;
        engine.corrupt(Space::Entries, &engine_key, Some(corrupted.into()));
        assert!(matches!(store.scrub(None, 1_000), Err(StoreError::Corrupt { .. })), "byte {offset}");
        assert!(store.stop_reason().is_some_and(|reason| reason.contains("victim")));
        assert!(matches!(store.scrub(None, 1_000), Err(StoreError::Stopped(_))));
        assert!(store.save_scrub_progress(&ScrubProgress::default()).is_err());
        engine.corrupt(Space::Entries, &engine_key, Some(valid.clone()));
    }
    let store = open_store(engine.clone());
    engine.fail_reads();
    assert!(matches!(store.scrub(None, 1_000), Err(StoreError::Engine(_))));
    assert!(store.stop_reason().is_some());
}

#[test]
fn progress_survives_restart() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    fill(&store, 40);
    assert_eq!(store.load_scrub_progress(), ScrubProgress::default());
    let mut scheduler =
        ScrubScheduler::new(std::num::NonZeroU64::new(1_000).unwrap(), store.load_scrub_progress(), None);
    let ScrubAction::Read { after: None, bytes_max } = scheduler.next_action(5_000_000) else {
        panic!("a scrub should be due")
    };
    let batch = store.scrub(None, bytes_max).unwrap();
    let last_key = batch.last_key.clone();
    assert!(last_key.is_some());
    scheduler.record_batch(5_000_000, batch);
    store.save_scrub_progress(&scheduler.progress_to_save(5_000_000).unwrap().clone()).unwrap();
    let root = store.root();
    store.record_clean_stop().unwrap();
    drop(store);
    let store = open_store(engine);
    assert_eq!(
        (store.open_report().fully_verified, store.root()),
        (false, root),
        "saving the progress should not affect the root or the clean stop marker"
    );
    let saved = store.load_scrub_progress();
    assert_eq!(
        saved,
        ScrubProgress { verified_since_ms: None, current_pass: Some((5_000_000, last_key.clone())) }
    );
    let mut scheduler = ScrubScheduler::new(std::num::NonZeroU64::new(1_000).unwrap(), saved, None);
    assert!(matches!(scheduler.next_action(6_000_000), ScrubAction::Read { after, .. } if after == last_key));
}

on_each_engine! {
    detects_bit_flips_in_engine_files,
}

/// After a clean stop, opening the store reads only the digests, so the scrub has to find damage in the rest
/// of each record.
fn detects_bit_flips_in_engine_files(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let (template_dir, dir) = (temp_dir.path().join("good"), temp_dir.path().join("bad").join("engine"));
    let store = open_store(open_engine(kind, &template_dir));
    let expected = fill(&store, 200);
    store.record_clean_stop().unwrap();
    drop(store);
    // The engine's threads release its files shortly after the drop. Reopening the engine waits for that.
    drop(open_engine(kind, &template_dir));
    let (file, len) = largest_file(&template_dir);
    let mut rng = StdRng::seed_from_u64(11);
    let (mut found_by_scrub, mut found_at_open, mut harmless) = (0, 0, 0);
    for _ in 0..80 {
        copy_dir(&template_dir, &dir);
        let (offset, run_len) = (rng.random_range(0..len) as usize, [1, 1, 64][rng.random_range(0..3_usize)]);
        let mut bytes = fs::read(dir.join(&file)).unwrap();
        bytes.iter_mut().skip(offset).take(run_len).for_each(|byte| *byte ^= 1 << (offset % 8));
        fs::write(dir.join(&file), bytes).unwrap();
        let opened = kind.open(&dir, &EngineOptions::default()).unwrap();
        let store = open_store(opened.engine);
        if opened.loss_description.is_some() || store.stop_reason().is_some() {
            found_at_open += 1;
        } else if run_pass(&store, 50_000).is_err() {
            assert!(store.stop_reason().is_some(), "{run_len} bytes at {offset}");
            found_by_scrub += 1;
        } else {
            assert_contents(&store, &expected);
            harmless += 1;
        }
        drop(store);
        fs::remove_dir_all(temp_dir.path().join("bad")).unwrap();
    }
    println!("{found_by_scrub} found by scrub, {found_at_open} found at open, {harmless} harmless");
    assert!(found_at_open + found_by_scrub > 0);
}
