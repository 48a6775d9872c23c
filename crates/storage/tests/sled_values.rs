//! Tests the sled engine with keys and values of all sizes. All data must survive a restart, and no page may
//! grow so large that sled moves it from its log to a blob file.

use std::path::Path;
use std::sync::Arc;

use model::Key;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Batch, Engine, EngineOptions, OpenedEngine, SledEngine, Space, Store};

use crate::common::*;

fn open_sled(dir: &Path) -> Arc<SledEngine> {
    let OpenedEngine { engine, loss_description: losses, .. } =
        SledEngine::open(dir, &EngineOptions::default()).unwrap();
    assert_eq!(losses, None);
    Arc::new(engine)
}

fn assert_no_blobs(dir: &Path) {
    let blobs: Vec<_> =
        std::fs::read_dir(dir.join("blobs")).unwrap().map(|blob| blob.unwrap().path()).collect();
    assert!(blobs.is_empty(), "{blobs:?}");
}

#[test]
fn one_and_sixteen_mib_values_round_trip() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let mut expected = EntryMap::new();
    let sizes = [1 << 20, 16 << 20, (1 << 20) - 1, (1 << 20) + 1, 0, 100];
    {
        let store = open_store(open_sled(&dir));
        for (i, size) in sizes.into_iter().enumerate() {
            // Each key is written twice, and the second value must win.
            for seed in [1, 2] {
                let key = key([i as u8]);
                let updated = put(&store, &key, dot(seed, 1), &random_bytes(size, seed + i as u64));
                expected.insert(key, updated.entry);
            }
        }
        store.flush().unwrap();
        assert_contents(&store, &expected);
        assert_no_blobs(&dir);
    }
    let store = open_store(open_sled(&dir));
    assert_contents(&store, &expected);
    assert_eq!(store.get(&key([1])).unwrap().unwrap().siblings()[0].value(), &random_bytes(16 << 20, 3));
    for i in 0..sizes.len() {
        expected.insert(key([i as u8]), delete(&store, &key([i as u8]), dot(9, 1)).entry);
    }
    assert_contents(&store, &expected);
    assert_no_blobs(&dir);
}

/// A leaf page holds about 20 values and an inner page about 300 keys, regardless of their size. This test
/// builds the worst case for both.
#[test]
fn long_keys_do_not_create_blob_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let engine = open_sled(&dir);
    // The keys differ only in their last bytes, so sled cannot shorten the separator keys of its pages.
    let key = |i: u32| [&[b'x'; 1020][..], &i.to_be_bytes()].concat();
    for i in (0..12_000_u32).rev() {
        let mut batch = Batch::new();
        batch.put(Space::KeyIndex, key(i.wrapping_mul(7919) % 12_000), &b""[..]);
        if i % 40 == 0 {
            batch.put(Space::Entries, key(i), random_bytes(16 << 10, u64::from(i)));
            batch.put(Space::Entries, key(i / 80), random_bytes(15 << 10, u64::from(i)));
        }
        engine.apply(&batch).unwrap();
    }
    // Removing most keys makes sled merge the emptied leaves into fuller ones.
    for i in (0..12_000_u32).filter(|i| i % 9 != 0) {
        let mut batch = Batch::new();
        batch.remove(Space::KeyIndex, key(i)).remove(Space::Entries, key(i));
        engine.apply(&batch).unwrap();
    }
    engine.flush().unwrap();
    assert_no_blobs(&dir);
}

#[test]
fn random_writes_survive_reopen_without_leaking_space() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let mut rng = StdRng::seed_from_u64(11);
    let mut expected = EntryMap::new();
    for round in 0..6_u64 {
        let store: Store = open_store(open_sled(&dir));
        assert_contents(&store, &expected);
        for i in 0..150_u64 {
            let key: Key = key(format!("key {}", rng.random_range(0..60_u8)));
            let dot = dot(round * 1000 + i + 1, 1);
            let size = [0, 200, 16_300, 16_400, 70_000, 400_000][rng.random_range(0..6_usize)];
            let updated = match rng.random_range(0..4) {
                0 => delete(&store, &key, dot),
                _ => put(&store, &key, dot, &random_bytes(size, i)),
            };
            expected.insert(key, updated.entry);
        }
        // Half of the rounds rely on the flush that happens when the store is dropped.
        if round % 2 == 0 {
            store.flush().unwrap();
        }
    }
    assert_no_blobs(&dir);
    let live_bytes: u64 = expected.values().map(|entry| entry.estimated_size() as u64).sum();
    let on_disk = std::fs::metadata(dir.join("db")).unwrap().len();
    assert!(on_disk < 8 * live_bytes + (64 << 20), "{on_disk} bytes on disk for {live_bytes}");
}
