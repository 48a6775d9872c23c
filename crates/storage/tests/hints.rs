//! Tests the hints that a store keeps for absent members.

use std::ops::Range;
use std::sync::Arc;

use model::{Key, NodeId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{CacheFile, CacheFiles, Engine, HINT_BYTES_MAX, MemoryEngine, Store};

use crate::common::*;

pub const PEER: NodeId = NodeId(1);
const OTHER_PEER: NodeId = NodeId(2);
const HOUR_MS: u64 = 3_600_000;

/// A key and the digest of its entry.
pub type Hint = (Key, u128);

fn recording_store(engine: &Arc<MemoryEngine>) -> Store {
    let store = open_store(engine.clone());
    store.set_hint_limit(HINT_BYTES_MAX);
    store.hints().start_recording(PEER, 0);
    store
}

/// Writes 1 kB to each key, at times that start with `time`.
fn write(store: &Store, numbers: Range<u64>, time: u64) {
    for number in numbers {
        put(store, &key(number.to_string()), dot(time + number, 1), &[7; 1_000]);
    }
}

/// Returns the hints that would carry the present entries of these keys.
fn current_hints(store: &Store, numbers: Range<u64>) -> Vec<Hint> {
    let mut keys: Vec<Key> = numbers.map(|number| key(number.to_string())).collect();
    keys.sort_by_key(Key::token);
    keys.into_iter()
        .map(|key| (key.clone(), store.get(&key).unwrap().unwrap().digest(&key, &DIGEST_KEY)))
        .collect()
}

/// Reads at most `pages_max` pages of a peer's hints.
pub fn read_hints(store: &Store, peer: NodeId, pages_max: usize) -> Vec<Hint> {
    let Some(mut reader) = store.hints().open_reader(peer) else { return Vec::new() };
    let mut hints = Vec::new();
    for page in std::iter::from_fn(|| store.hints().read_page(&mut reader, 10_000)).take(pages_max) {
        hints.extend(page.records().iter().map(|record| (key(record.key), record.digest)));
    }
    hints
}

fn read_all_hints(store: &Store, peer: NodeId) -> Vec<Hint> {
    read_hints(store, peer, usize::MAX)
}

fn files(engine: &MemoryEngine) -> &dyn CacheFiles {
    engine.cache_files().unwrap()
}

fn file_size(engine: &MemoryEngine) -> u64 {
    files(engine).size(CacheFile::Hints).unwrap()
}

pub fn read_file(engine: &MemoryEngine, file: CacheFile) -> Vec<u8> {
    let contents = 0..files(engine).size(file).unwrap();
    files(engine).read(file, &[contents]).unwrap()
}

pub fn stop_cleanly(store: Store) {
    store.record_clean_stop().unwrap();
    store.prepare_for_restart();
}

#[test]
fn peer_gets_the_last_hint_of_each_key_in_token_order() {
    let engine = Arc::new(MemoryEngine::new());
    let store = recording_store(&engine);
    write(&store, 0..100, 1);
    store.flush().unwrap();
    write(&store, 50..120, 1_000);
    delete(&store, &key("3"), dot(2_000, 1));
    assert!((1..store.hint_bytes()).contains(&file_size(&engine)), "some hints must be in the file");
    assert_eq!(read_all_hints(&store, PEER), current_hints(&store, 0..120));
    assert_eq!(store.hint_bytes(), 0);
    store.set_hint_limit(HINT_BYTES_MAX);
    assert_eq!(file_size(&engine), 0);
}

#[test]
fn each_peer_gets_the_writes_since_its_absence_began() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    store.set_hint_limit(HINT_BYTES_MAX);
    write(&store, 0..5, 1);
    assert_eq!(store.hint_bytes(), 0);
    store.hints().start_recording(PEER, 0);
    write(&store, 5..10, 1);
    store.hints().start_recording(OTHER_PEER, 0);
    write(&store, 10..15, 1);
    put(&store, &key("large"), dot(20, 1), &[7; 5_000]);
    store.hints().stop_recording(PEER);
    store.hints().stop_recording(OTHER_PEER);
    write(&store, 15..20, 1);
    assert_eq!(read_all_hints(&store, PEER), current_hints(&store, 5..15));
    assert_eq!(read_all_hints(&store, OTHER_PEER), current_hints(&store, 10..15));
}

#[test]
fn interrupted_reader_is_continued_by_the_next() {
    let store = recording_store(&Arc::new(MemoryEngine::new()));
    write(&store, 0..100, 1);
    let first = read_hints(&store, PEER, 3);
    assert!((1..100).contains(&first.len()));
    assert_eq!([first, read_all_hints(&store, PEER)].concat(), current_hints(&store, 0..100));
    assert_eq!(read_all_hints(&store, PEER), []);
}

#[test]
fn file_gets_only_durable_records() {
    let engine = Arc::new(MemoryEngine::new());
    let store = recording_store(&engine);
    write(&store, 0..100, 1);
    assert_eq!(file_size(&engine), 0);
    engine.fail_next_flush();
    assert!(store.flush().is_err());
    assert_eq!(file_size(&engine), 0);
}

#[test]
fn hints_are_discarded_when_too_large_or_too_old() {
    let causes: [fn(&Store); 4] = [
        |store| store.set_hint_limit(50_000),
        |store| {
            store.set_hint_limit(store.hint_bytes());
            write(store, 0..1, 500);
        },
        |store| store.hints().expire(14 * HOUR_MS),
        |store| store.hints().expire(6 * HOUR_MS),
    ];
    for cause in causes {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        store.set_hint_limit(HINT_BYTES_MAX);
        store.hints().start_recording(PEER, 10 * HOUR_MS);
        write(&store, 0..100, 1);
        store.flush().unwrap();
        store.hints().expire(12 * HOUR_MS);
        assert!(store.hint_bytes() > 0 && file_size(&engine) > 0);
        cause(&store);
        store.set_hint_limit(HINT_BYTES_MAX);
        write(&store, 100..101, 1);
        assert_eq!((store.hint_bytes(), file_size(&engine)), (0, 0));
    }
}

#[test]
fn hints_survive_clean_stops_but_no_crash() {
    let engine = Arc::new(MemoryEngine::new());
    for round in 0..2 {
        let store = recording_store(&engine);
        write(&store, round * 100..round * 100 + 100, 1);
        stop_cleanly(store);
    }
    let store = open_store(Arc::new(engine.durable_copy()));
    assert_eq!(read_all_hints(&store, PEER), current_hints(&store, 0..200));

    drop(open_store(engine.clone()));
    engine.crash();
    assert_eq!(read_all_hints(&open_store(engine.clone()), PEER), []);
    assert_eq!(file_size(&engine), 0);
}

#[test]
fn file_of_an_earlier_stop_is_ignored() {
    let engine = Arc::new(MemoryEngine::new());
    let store = recording_store(&engine);
    write(&store, 0..10, 1);
    stop_cleanly(store);
    let old_file = read_file(&engine, CacheFile::Hints);
    let store = recording_store(&engine);
    delete(&store, &key("3"), dot(100, 1));
    stop_cleanly(store);
    files(&engine).write(CacheFile::Hints, 0, &old_file).unwrap();
    assert_eq!(read_all_hints(&open_store(engine), PEER), []);
}

#[test]
fn damaged_file_yields_no_hint() {
    let original = Arc::new(MemoryEngine::new());
    let store = recording_store(&original);
    write(&store, 0..3, 1);
    stop_cleanly(store);
    let intact = read_file(&original, CacheFile::Hints);
    let mut rng = StdRng::seed_from_u64(1);
    // The trailer is at the end, and the header of a hint at the start.
    let offsets = (0..40).chain(intact.len() - 100..intact.len());
    for offset in offsets {
        let mut flipped = intact.clone();
        flipped[offset] ^= 1 << rng.random_range(0..8);
        for bytes in [&flipped[..], &intact[..offset]] {
            let engine = Arc::new(original.durable_copy());
            files(&engine).write(CacheFile::Hints, 0, bytes).unwrap();
            let store = open_store(engine);
            assert_eq!(read_all_hints(&store, PEER), [], "offset {offset}");
            assert_eq!((store.hint_bytes(), store.stop_reason()), (0, None));
        }
    }
}
