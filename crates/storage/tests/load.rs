//! Tests that a bulk load has the same result as a merge, on each engine and after a crash at any moment.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::{Context, Entry, Expiry, Hlc, Key, Sibling};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use storage::{
    EngineKind, EngineOptions, EngineProfile, GcBounds, MemoryEngine, RecordBatch, Reserve, Store,
};
use test_support::small_disk::SmallDisk;

use crate::common::*;
use crate::disk::{ChildProcess, child_config};
use crate::power_cuts::cut_power;

/// With the smallest cache, fjall ingests the records in several runs.
const LOADED_ENTRIES: usize = 12_000;
const ENTRIES_PER_BATCH: usize = 500;

fn sort_by_token(entries: &mut [(Key, Entry)]) {
    entries.sort_by_cached_key(|(key, _)| (key.token(), key.clone()));
}

fn to_record_batch(store: &Store, entries: &[(Key, Entry)]) -> RecordBatch {
    let mut builder = store.build_record_batch(0);
    assert!(entries.iter().all(|(key, entry)| builder.push(key, entry)));
    builder.finish()
}

/// Returns a value, a tombstone, or a value that expires before or after the time 50.
fn random_entry(rng: &mut StdRng, expiry_probability: f64) -> Entry {
    let write = dot(rng.random_range(1..9), rng.random_range(1..4));
    // The same dot must always have the same contents.
    if rng.random_bool(expiry_probability) {
        let (mut entry, time) = (Entry::default(), [20, 90][rng.random_range(0..2_usize)]);
        let sibling = Sibling::new(dot(1, time), "brief".into(), None, Expiry::at(Hlc::new(time, 0)));
        entry.write(&Context::default(), sibling.dot(), Some(sibling));
        return entry;
    }
    match rng.random_range(0..500) {
        0 => single_value(dot(1, 7), &[7; 20_000]),
        // This record is exactly as long as the prefix of a large one.
        1..50 => single_value(dot(1, 8), &[8; 25]),
        50..150 => with_write(single_value(write, b"v"), dot(10, 9), None),
        _ => single_value(write, b"v"),
    }
}

#[test]
fn load_equals_merge() {
    for seed in 0..24 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut random_entries = |count: usize, step: usize| -> Vec<(Key, Entry)> {
            let expiry_probability = [0.0, 0.002, 0.2][seed as usize / 4 % 3];
            (0..count)
                .map(|n| (key(format!("{}", n * step)), random_entry(&mut rng, expiry_probability)))
                .collect()
        };
        // The stored keys are absent, sparse, about as dense as the incoming keys, or too dense for a scan.
        let initial = random_entries([0, 2, 900, 15_000][seed as usize % 4], 1);
        let mut batch = random_entries(600, 2);
        sort_by_token(&mut batch);
        let gc_bounds = GcBounds { horizon: Hlc::new(50, 0), ..GcBounds::default() };
        let [merged, loaded, loaded_records, shuffled] = [(); 4].map(|()| {
            let store =
                Store::open(Arc::new(MemoryEngine::new()), DIGEST_KEY, gc_bounds, &mut |_| {}).unwrap();
            store.merge(&initial).unwrap();
            store
        });
        let changed = merged.merge(&batch).unwrap().changed;
        assert_eq!(loaded.load(&batch).unwrap().changed, changed, "seed {seed}");
        let records = to_record_batch(&loaded_records, &batch);
        assert_eq!(loaded_records.load_records(&records).unwrap().changed, changed, "seed {seed}");
        batch.shuffle(&mut rng);
        shuffled.load(&batch).unwrap();
        let describe = |store: &Store| {
            let expired_keys = store.has_expired_values(Hlc::new(100, 0)).unwrap();
            (
                store.root(),
                store.counts(),
                store.tombstone_stats(),
                expired_keys,
                list_all(store, b"1", 1_000),
            )
        };
        for store in [loaded, loaded_records, shuffled] {
            assert!(describe(&store) == describe(&merged), "seed {seed}");
        }
    }
}

#[test]
fn record_batch_rejects_unordered_and_blank_entries() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let mut entries = ["a", "b", "c"].map(|name| (key(name), single_value(dot(1, 1), b"v")));
    sort_by_token(&mut entries);
    let [(first, entry), (second, _), (third, _)] = &entries;
    let mut builder = store.build_record_batch(0);
    assert!(builder.push(second, entry));
    assert!(
        !builder.push(second, entry)
            && !builder.push(first, entry)
            && !builder.push(third, &Entry::default())
    );
    assert_eq!(builder.finish().to_entries(), entries[1..2]);
}

/// Returns the entries of the tests on disk, in token order. A few are tombstones.
fn loaded_entries() -> Vec<(Key, Entry)> {
    let to_entry = |n: u64| {
        let entry = single_value(dot(n + 1, 1), &random_bytes(800, n));
        (key(format!("key {n}")), if n % 100 == 1 { with_write(entry, dot(n + 2, 1), None) } else { entry })
    };
    let mut entries: Vec<_> = (0..LOADED_ENTRIES as u64).map(to_entry).collect();
    sort_by_token(&mut entries);
    entries
}

fn open_on_disk(kind: EngineKind, base_dir: &Path, context: &str) -> Store {
    let options = EngineOptions { cache_bytes: 8 << 20, ..EngineOptions::default() };
    let opened =
        kind.open(&base_dir.join("engine"), &options).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.loss_description, None, "{context}");
    let store = open_store(opened.engine);
    assert_eq!(store.stop_reason(), None, "{context}");
    store
}

on_each_engine! {
    load_is_readable_at_once_and_after_a_restart,
    writes_during_a_load_are_kept,
    #[ignore = "large: .ci/run large runs it"]
    power_cut_during_a_load_leaves_a_prefix,
}

fn load_is_readable_at_once_and_after_a_restart(kind: EngineKind) {
    let (temp_dir, entries) = (tempfile::tempdir().unwrap(), loaded_entries());
    let store = open_on_disk(kind, temp_dir.path(), "");
    // These keys leave removals in the engine's log, whose replay must not hide the loaded records.
    for (key, _) in entries.iter().step_by(1_000) {
        put(&store, key, dot(1, 2), b"old");
        store.update_many(&[(key.clone(), Entry::default())], |_, blank| blank.clone()).unwrap();
    }
    store.flush().unwrap();
    drop(store);
    let store = open_on_disk(kind, temp_dir.path(), "");
    for batch in entries.chunks(ENTRIES_PER_BATCH) {
        store.load_records(&to_record_batch(&store, batch)).unwrap();
        assert_eq!(store.get(&batch[0].0).unwrap().as_ref(), Some(&batch[0].1));
    }
    let expected: EntryMap = entries.into_iter().collect();
    assert_contents(&store, &expected);
    store.flush().unwrap();
    drop(store);
    if kind == EngineKind::Fjall {
        assert_journal_was_bypassed(temp_dir.path());
    }
    assert_contents(&open_on_disk(kind, temp_dir.path(), ""), &expected);
}

#[test]
fn rumors_do_not_keep_a_load_from_being_ingested() {
    let (temp_dir, entries) = (tempfile::tempdir().unwrap(), loaded_entries());
    let store = open_on_disk(EngineKind::Fjall, temp_dir.path(), "");
    let mut expected: EntryMap = entries.iter().cloned().collect();
    for (number, batch) in (1..).zip(entries.chunks(ENTRIES_PER_BATCH)) {
        let rumor = [(key(format!("rumor {number}")), single_value(dot(number, 2), b"v"))];
        store.merge_unawaited(&rumor).unwrap();
        expected.extend(rumor);
        store.load_records(&to_record_batch(&store, batch)).unwrap();
    }
    assert_contents(&store, &expected);
    store.flush().unwrap();
    drop(store);
    assert_journal_was_bypassed(temp_dir.path());
    assert_contents(&open_on_disk(EngineKind::Fjall, temp_dir.path(), ""), &expected);
}

fn assert_journal_was_bypassed(base_dir: &Path) {
    let journal = std::fs::read(base_dir.join("engine/0.jnl")).unwrap();
    let logged_bytes = journal.iter().take(16 << 20).filter(|byte| **byte != 0).count();
    assert!(logged_bytes < LOADED_ENTRIES * 800 / 4, "{logged_bytes} bytes went through the journal");
}

#[test]
fn follower_ingests_its_fill_and_passes_later_writes_to_the_os_at_once() {
    let (temp_dir, entries) = (tempfile::tempdir().unwrap(), loaded_entries());
    let options =
        EngineOptions { cache_bytes: 8 << 20, profile: EngineProfile::Follower, ..EngineOptions::default() };
    let store = open_store(EngineKind::Fjall.open(&temp_dir.path().join("engine"), &options).unwrap().engine);
    // Each step of a diff may end with a short frame.
    for batch in entries.chunks(ENTRIES_PER_BATCH).flat_map(|step| step.chunks(ENTRIES_PER_BATCH - 3)) {
        store.fill_with(batch, |_, _, entry| entry.clone()).unwrap();
    }
    let mut expected: EntryMap = entries.iter().cloned().collect();
    assert_contents(&store, &expected);
    let (last_key, value) = (&entries[LOADED_ENTRIES - 1].0, b"written after the fill");
    expected.insert(last_key.clone(), put(&store, last_key, dot(50_000, 2), value).entry);
    let journal = std::fs::read(temp_dir.path().join("engine/0.jnl")).unwrap();
    assert!(journal.windows(value.len()).any(|bytes| bytes == value));
    drop(store);
    assert_journal_was_bypassed(temp_dir.path());
    assert_contents(&open_on_disk(EngineKind::Fjall, temp_dir.path(), ""), &expected);
}

/// Records that wait to be ingested would not fit in the reserve if another process filled the disk.
#[test]
fn load_does_not_wait_in_memory_on_a_small_disk() {
    let Some(disk) = SmallDisk::with_size(64) else {
        return println!("SKIPPED: mounting is not allowed here");
    };
    let opened = EngineKind::Fjall.open(&disk.path().join("engine"), &EngineOptions::default()).unwrap();
    let (store, reserve) = (open_store(opened.engine), Arc::new(Reserve::open(disk.path())));
    reserve.release_or_refill();
    store.set_reserve(reserve);
    for batch in loaded_entries().chunks(ENTRIES_PER_BATCH) {
        store.load_records(&to_record_batch(&store, batch)).unwrap();
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while store.disk_usage().stored < LOADED_ENTRIES as u64 * 400 {
        assert!(Instant::now() < deadline, "the records are still waiting in memory");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn writes_during_a_load_are_kept(kind: EngineKind) {
    let (temp_dir, entries) = (tempfile::tempdir().unwrap(), loaded_entries());
    let store = open_on_disk(kind, temp_dir.path(), "");
    let mut expected: EntryMap = entries.iter().cloned().collect();
    for (number, batch) in entries.chunks(ENTRIES_PER_BATCH).enumerate() {
        store.load_records(&to_record_batch(&store, batch)).unwrap();
        // The first write finds several megabytes of loaded records that are still buffered.
        if number % 8 == 7 {
            let (loaded_key, future_key) = (&batch[0].0, &entries[LOADED_ENTRIES - number].0);
            expected.insert(loaded_key.clone(), delete(&store, loaded_key, dot(50_000, 2)).entry);
            let written = put(&store, future_key, dot(50_001, 2), &[9; 30_000]).entry;
            expected.get_mut(future_key).unwrap().merge(&written);
        }
    }
    assert_contents(&store, &expected);
    store.flush().unwrap();
    drop(store);
    assert_contents(&open_on_disk(kind, temp_dir.path(), ""), &expected);
}

/// The entry point of the child process, which loads all entries. It does nothing in a normal test run.
#[test]
fn child() {
    let Some((kind, base_dir)) = child_config() else { return };
    let store = open_on_disk(kind, &base_dir, "the child");
    for (batch, count) in loaded_entries().chunks(ENTRIES_PER_BATCH).zip(1..) {
        store.load_records(&to_record_batch(&store, batch)).unwrap();
        if count % 12 == 0 {
            store.flush().unwrap();
            println!("durable {}", count * ENTRIES_PER_BATCH);
        }
    }
}

fn power_cut_during_a_load_leaves_a_prefix(kind: EngineKind) {
    let entries = loaded_entries();
    let check = |dir: &Path, durable_count: u64, context: &str| {
        let store = open_on_disk(kind, dir, context);
        let count = store.root().count;
        assert!(count >= durable_count, "{context}: {count} entries are left of {durable_count}");
        let prefix: EntryMap = entries[..count as usize].iter().cloned().collect();
        assert_eq!((store.root(), store.counts()), (root_of(&prefix), counts_of(&prefix)), "{context}");
        assert_eq!(list_all(&store, b"", 1_000).len() as u64, store.counts().keys, "{context}");
        count
    };
    let cut_count = if kind == EngineKind::Fjall { 60 } else { 6 };
    cut_power(&|dir| ChildProcess::for_test("load::child", kind, dir), 1, cut_count, 1, &check);
}
