//! Measures the time to open a store with many small keys, after a clean stop and after a kill.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mangrove_benches::{DIGEST_KEY, dot, entry, key, value};
use storage::{EngineOptions, GcBounds, SledEngine, Store};

const DEFAULT_KEYS: u64 = 1_000_000;
const KEYS_VARIABLE: &str = "MANGROVE_BENCH_KEYS";
const VALUE_BYTES: usize = 16;
/// The number of keys merged between flushes.
const BATCH_KEYS: u64 = 100_000;

/// Prints the time to open the store in each scenario.
pub fn run() {
    let keys = std::env::var(KEYS_VARIABLE).ok().and_then(|keys| keys.parse().ok()).unwrap_or(DEFAULT_KEYS);
    let temp_dir = tempfile::tempdir().unwrap();
    let (clean_dir, killed_dir) = (temp_dir.path().join("kept"), temp_dir.path().join("killed"));
    let (store, ..) = timed_open(&clean_dir);
    fill(&store, keys);
    // Copying the files while the engine is open simulates a kill.
    copy_files(&clean_dir, &killed_dir);
    stop_cleanly(store);
    println!("opening: {keys} keys, {} MiB on disk", dir_size(&clean_dir) >> 20);
    for (label, dir) in [
        ("after a clean stop, replaying the engine's whole log", &clean_dir),
        ("after a clean stop", &clean_dir),
        ("after a kill, replaying the engine's whole log", &killed_dir),
    ] {
        let (store, engine_time, store_time) = timed_open(dir);
        let total_time = engine_time + store_time;
        assert_eq!(store.counts().keys, keys);
        println!(
            "opening: {label}: {:.1} s, including {:.1} s in the engine (records verified: {})",
            total_time.as_secs_f64(),
            engine_time.as_secs_f64(),
            store.open_report().fully_verified
        );
        stop_cleanly(store);
    }
}

fn timed_open(dir: &Path) -> (Store, Duration, Duration) {
    let started_at = Instant::now();
    let engine = SledEngine::open(dir, &EngineOptions::default()).unwrap().engine;
    let engine_time = started_at.elapsed();
    let store = Store::open(Arc::new(engine), DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
    (store, engine_time, started_at.elapsed() - engine_time)
}

fn stop_cleanly(store: Store) {
    store.record_clean_stop().unwrap();
}

fn fill(store: &Store, keys: u64) {
    for first in (0..keys).step_by(BATCH_KEYS as usize) {
        let numbers = first..keys.min(first + BATCH_KEYS);
        let mut rows: Vec<_> =
            numbers.map(|number| (key(number), entry(dot(1, 1), value(VALUE_BYTES)))).collect();
        rows.sort_by_cached_key(|(key, _)| key.token());
        store.merge(&rows).unwrap();
        store.flush().unwrap();
    }
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        if file.file_type().unwrap().is_file() {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

fn dir_size(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    files.map(|file| file.metadata().unwrap().len()).sum()
}
