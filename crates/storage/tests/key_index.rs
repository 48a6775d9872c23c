//! Tests the key index, the ordered index of live keys. Index keys and records are separate writes. Whichever
//! prefix of them survives a crash, every live key must be indexed once the store is open.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use model::{Entry, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{
    DEFERRED_INDEX_BYTES_MAX, Engine, ListingQuery, ListingRow, MemoryEngine, Space, Store, ValuePart,
    read_all,
};

use crate::common::*;

fn read_key_index(engine: &MemoryEngine) -> Vec<Vec<u8>> {
    let mut index_keys = Vec::new();
    engine
        .range(Space::KeyIndex, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut |index_key, _| {
            index_keys.push(index_key.to_vec());
            ControlFlow::Continue(())
        })
        .unwrap();
    index_keys
}

/// Creates, deletes and recreates keys, and simulates a crash after each engine write.
#[test]
fn crash_between_index_and_entry_write_is_harmless() {
    let keys = ["a", "b", "c"].map(key);
    for surviving_writes in 0..=15 {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        put(&store, &keys[0], dot(1, 1), b"1");
        put(&store, &keys[1], dot(2, 1), b"1");
        delete(&store, &keys[0], dot(3, 1));
        put(&store, &keys[2], dot(4, 1), b"1");
        put(&store, &keys[0], dot(5, 1), b"2");
        delete(&store, &keys[1], dot(6, 1));
        // There are six record writes, six key index writes, and three tombstone index writes (two puts and
        // one removal).
        assert_eq!(engine.unflushed_count(), 15);
        drop(store);
        engine.crash_keeping(surviving_writes);

        let indexed_before = read_key_index(&engine);
        let live_before: Vec<Vec<u8>> = keys
            .iter()
            .filter(|key| {
                let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
                let record = engine.get(Space::Entries, &engine_key).unwrap();
                record
                    .is_some_and(|bytes| !model::compact::decode(&bytes[16..]).unwrap().siblings().is_empty())
            })
            .map(|key| key.as_bytes().to_vec())
            .collect();
        assert!(
            live_before.iter().all(|live| indexed_before.contains(live)),
            "after {surviving_writes} writes"
        );

        let store = open_store(engine.clone());
        let stale = indexed_before.len() - live_before.len();
        assert_eq!(
            (store.open_report().key_index_rows_removed, store.open_report().key_index_rows_added),
            (stale as u64, 0)
        );
        let listed: Vec<Vec<u8>> =
            list_all(&store, b"", 9).into_iter().map(|(k, _)| k.as_bytes().to_vec()).collect();
        assert_eq!(listed, live_before);
        assert_eq!(read_key_index(&engine), live_before);
    }
}

#[test]
fn listing_skips_and_removes_stale_index_key() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    put(&store, &key("b"), dot(1, 1), b"1");
    put(&store, &key("c"), dot(2, 1), b"1");
    delete(&store, &key("c"), dot(3, 1));
    for stale in ["a", "c", "d"] {
        engine.corrupt(Space::KeyIndex, stale.as_bytes(), Some(Default::default()));
    }
    let (keys, next) = list_page(&store, b"", None, 1).unwrap();
    assert_eq!((keys.len(), keys[0].0.clone(), next), (1, key("b"), None));
    assert_eq!(read_key_index(&engine), [b"b"]);
}

#[test]
fn open_repairs_missing_and_invalid_index_keys() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    for i in 0..1500_u64 {
        put(&store, &key(format!("k{i}")), dot(i + 1, 1), b"1");
    }
    engine.corrupt(Space::KeyIndex, b"k3", None);
    engine.corrupt(Space::KeyIndex, b"k1499", None);
    engine.corrupt(Space::KeyIndex, b"", Some(Default::default()));
    engine.corrupt(Space::KeyIndex, &[b'x'; 2000], Some(Default::default()));
    let store = open_store(engine.clone());
    assert_eq!(
        (store.open_report().key_index_rows_removed, store.open_report().key_index_rows_added),
        (2, 2)
    );
    assert_eq!(list_all(&store, b"k", 400).len(), 1500);
    let reopened = open_store(engine);
    assert_eq!(
        (reopened.open_report().key_index_rows_removed, reopened.open_report().key_index_rows_added),
        (0, 0)
    );
}

fn sample_entries(numbers: std::ops::Range<u64>, width: usize) -> Vec<(Key, Entry)> {
    numbers
        .map(|n| (key(format!("{:0width$}", n * 7_919 % 100_003)), single_value(dot(n + 1, 1), b"v")))
        .collect()
}

/// Lists all keys page by page, and returns them in ascending order. A listing without entries relies on the
/// key index alone.
fn list_keys(store: &Store, reverse: bool) -> Vec<Key> {
    let (mut query, mut keys) = (ListingQuery { reverse, ..ListingQuery::default() }, Vec::new());
    loop {
        let page = store.list(&query, 100, usize::MAX).unwrap();
        keys.extend(
            page.rows.into_iter().map(|(ListingRow::Key(key, _) | ListingRow::CommonPrefix(key))| key),
        );
        let Some(next) = page.next else { break };
        *(if reverse { &mut query.end } else { &mut query.start }) = Some(next.as_bytes().to_vec());
    }
    if reverse {
        keys.reverse();
    }
    keys
}

#[test]
fn deferred_index_keys_stay_consistent_across_deletes_and_restarts() {
    let (mut deferred_steps, mut rebuilt_keys) = (0, 0);
    for seed in 0..12 {
        let (mut rng, engine) =
            (StdRng::seed_from_u64(seed), Arc::new(MemoryEngine::with_out_of_order_write_loss()));
        let mut store = open_store(engine.clone());
        for step in 0..25 {
            let first = rng.random_range(0..2_000);
            let (batch, dot) = (sample_entries(first..first + 300, 6), dot(10_000 + step, 1));
            match rng.random_range(0..10) {
                0..3 => drop(store.load(&batch).unwrap()),
                3..5 => batch.iter().step_by(7).for_each(|(key, _)| drop(delete(&store, key, dot))),
                5 => batch.iter().step_by(5).for_each(|(key, _)| drop(put(&store, key, dot, b"again"))),
                6..8 => drop(store.maintain().unwrap()),
                action => {
                    if action == 8 {
                        store.record_clean_stop().unwrap();
                    }
                    engine.crash_keeping(rng.random_range(0..=engine.unflushed_count()));
                    store = open_store(engine.clone());
                    rebuilt_keys += store.open_report().key_index_rows_added;
                }
            }
            deferred_steps += u32::from(store.has_deferred_index_keys());
            let stored: EntryMap = read_all(&*engine, &DIGEST_KEY).unwrap().into_iter().collect();
            let keys = list_keys(&store, rng.random());
            assert!(keys.iter().eq(live_entries(&stored).map(|(key, _)| key)), "seed {seed}, step {step}");
        }
        store.flush().unwrap();
        while store.maintain().unwrap() {}
        store.flush().unwrap();
        engine.crash();
        assert_eq!(open_store(engine).open_report().key_index_rows_added, 0, "seed {seed}");
    }
    assert!(deferred_steps > 50 && rebuilt_keys > 500, "{deferred_steps}, {rebuilt_keys}");
}

#[test]
fn listing_misses_no_key_while_deferred_keys_are_written() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    store.load(&sample_entries(0..10_000, 6)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| while store.maintain().unwrap() {});
        for reverse in [false, true, false] {
            assert_eq!(list_keys(&store, reverse).len(), 10_000);
        }
    });
}

#[test]
fn deferred_index_keys_are_bounded_in_bytes() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    store.load(&sample_entries(0..20_000, 1_000)).unwrap();
    let deferred_bytes = (20_000 - read_key_index(&engine).len()) * 1_000;
    assert!(
        (DEFERRED_INDEX_BYTES_MAX / 2..DEFERRED_INDEX_BYTES_MAX).contains(&deferred_bytes),
        "{deferred_bytes}"
    );
    assert_eq!(list_keys(&store, false).len(), 20_000);
}
