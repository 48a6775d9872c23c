//! Tests that an open store reclaims the space of deleted values, and that damage in obsolete values does not
//! stop it permanently.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use storage::{
    Batch, CompactionScheduler, DiskState, Engine, EngineKind, EngineOptions, MaintenanceContext, Space,
    Store,
};

use crate::common::*;

const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);

on_each_engine! {
    deleting_most_large_values_shrinks_files,
    low_disk_reclaims_small_values_during_writes,
}

/// Returns the total size of the data files. fjall's journals are excluded because they have their own size
/// limit.
fn data_bytes(dir: &Path) -> u64 {
    list_files(dir)
        .iter()
        .filter(|(name, _)| name.extension().is_none_or(|extension| extension != "jnl"))
        .map(|file| file.1)
        .sum()
}

/// Writes `count` values, deletes all but one in every `keep_one_in`, and returns the expected contents.
fn write_and_delete(
    store: &Store,
    scheduler: &mut CompactionScheduler,
    count: u64,
    keep_one_in: u64,
    value_bytes: usize,
) -> EntryMap {
    let mut expected = EntryMap::new();
    for n in 0..count {
        let key = key(format!("k/{n}"));
        expected.insert(key.clone(), put(store, &key, dot(1, 1), &random_bytes(value_bytes, n)).entry);
    }
    store.flush().unwrap();
    assert!(!scheduler.step(store, disk_state(false)).unwrap(), "there is no space to reclaim yet");
    for key in (0..count).filter(|n| n % keep_one_in != 0).map(|n| key(format!("k/{n}"))) {
        expected.insert(key.clone(), delete(store, &key, dot(2, 1)).entry);
    }
    store.flush().unwrap();
    expected
}

fn disk_state(is_low: bool) -> DiskState {
    DiskState { free: 1 << 30, is_low }
}

fn full_maintenance() -> MaintenanceContext<'static> {
    MaintenanceContext { disk_is_low: false, may_rewrite_data: true, should_continue: &|| true }
}

fn compact(store: &Store, scheduler: &mut CompactionScheduler, is_low: bool) {
    assert!((0..30).any(|_| scheduler.step(store, disk_state(is_low)).unwrap()), "no compaction was due");
}

fn deleting_most_large_values_shrinks_files(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let engine = open_engine(kind, &dir);
    let store = open_store(engine.clone());
    let mut scheduler = CompactionScheduler::new(&store);
    let expected = write_and_delete(&store, &mut scheduler, 600, 20, 100_000);
    let bytes_before = data_bytes(&dir);
    compact(&store, &mut scheduler, false);
    // sled frees a segment only after every thread of the process has finished its current sled operation.
    // Another test can therefore delay that until the compaction is over.
    let deadline = Instant::now() + RECLAIM_TIMEOUT;
    while kind == EngineKind::Sled && data_bytes(&dir) >= bytes_before / 2 && Instant::now() < deadline {
        engine.compact(&full_maintenance()).unwrap();
    }
    drop(engine);
    let bytes_after = data_bytes(&dir);
    println!("{bytes_before} bytes before, {bytes_after} after");
    assert!(bytes_after < bytes_before / 2, "{bytes_before} bytes before, {bytes_after} after, 3 MB live");
    assert!(!scheduler.step(&store, disk_state(true)).unwrap(), "nothing was deleted since the compaction");
    assert_contents(&store, &expected);
    drop(store);
    assert_contents(&open_store(open_engine(kind, &dir)), &expected);
}

fn low_disk_reclaims_small_values_during_writes(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let store = open_store(open_engine(kind, &dir));
    let mut scheduler = CompactionScheduler::new(&store);
    let mut expected = write_and_delete(&store, &mut scheduler, 10_000, 4, 4_000);
    let (bytes_before, done) = (data_bytes(&dir), AtomicBool::new(false));
    let bytes_after = std::thread::scope(|scope| {
        scope.spawn(|| {
            for time in (3..).take_while(|_| !done.load(Ordering::Relaxed)) {
                let key = key(format!("new/{}", time % 100));
                expected.insert(key.clone(), put(&store, &key, dot(time, 1), b"v").entry);
                store.flush().unwrap();
            }
        });
        // The test checks only the space, because sled's maintenance steps can free it without a compaction.
        let (deadline, mut used_bytes) = (Instant::now() + RECLAIM_TIMEOUT, bytes_before);
        while used_bytes >= bytes_before * 2 / 3
            && Instant::now() < deadline
            && scheduler.step(&store, disk_state(true)).is_ok()
        {
            used_bytes = data_bytes(&dir).saturating_sub(store.disk_usage().reusable);
        }
        done.store(true, Ordering::Relaxed);
        used_bytes
    });
    println!("{bytes_before} bytes before, {bytes_after} after");
    assert!(bytes_after < bytes_before * 2 / 3, "{bytes_before} bytes before, {bytes_after} after");
    assert_contents(&store, &expected);
    drop(store);
    assert_contents(&open_store(open_engine(kind, &dir)), &expected);
}

/// Writes enough data to trigger several of fjall's merges (LSM compactions).
fn write_large_values(engine: &dyn Engine, keys: std::ops::Range<u16>) -> Result<(), storage::EngineError> {
    for n in keys {
        engine.wait_for_write_capacity();
        engine.apply(Batch::new().put(Space::Entries, n.to_le_bytes(), random_bytes(100_000, n.into())))?;
    }
    engine.flush()
}

/// fjall's merges (LSM compactions) read overwritten values. sled needs no such test, because it reads them
/// only when it replays its log, where it finds any other damage too.
#[test]
fn fjall_recovers_from_damage_in_overwritten_value() {
    const MARKER: &[u8] = b"the replaced value";
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    // As on a single node, the engine must not be replaced with an empty one.
    let options =
        EngineOptions { cache_bytes: 8 << 20, allow_empty_replacement: false, ..EngineOptions::default() };
    let reopen = || -> Arc<dyn Engine> { EngineKind::Fjall.open(&dir, &options).unwrap().engine };
    let engine = reopen();
    // The marker is in the middle of the value, because the value's header contains a copy of its first
    // bytes.
    let old_value = [&[1; 50_000], MARKER, &[1; 50_000]].concat();
    engine.apply(Batch::new().put(Space::Entries, [0, 200], old_value)).unwrap();
    write_large_values(&*engine, 0..130).unwrap();
    engine.apply(Batch::new().put(Space::Entries, [0, 200], &b"new"[..])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let mut flipped = 0;
    for (name, _) in list_files(&dir)
        .iter()
        .filter(|(name, _)| name.extension().is_none_or(|extension| extension != "jnl"))
    {
        let mut bytes = fs::read(dir.join(name)).unwrap();
        if let Some(offset) = bytes.windows(MARKER.len()).position(|window| window == MARKER) {
            bytes[offset] ^= 1;
            fs::write(dir.join(name), bytes).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "the value was not found in any table");
    // Background merges may or may not reach the damaged table. A full merge always reads it.
    let engine = reopen();
    let result = write_large_values(&*engine, 130..500).and_then(|()| engine.compact(&full_maintenance()));
    assert!(result.is_err(), "no merge found the damage: {result:?}");
    drop(engine);
    let engine = reopen();
    write_large_values(&*engine, 130..500).unwrap();
    assert_eq!(engine.get(Space::Entries, &[0, 200]).unwrap().unwrap(), &b"new"[..]);
    for n in 0..500_u16 {
        let value = engine.get(Space::Entries, &n.to_le_bytes()).unwrap();
        assert!(value.is_some_and(|value| value == random_bytes(100_000, n.into())), "{n}");
    }
}
