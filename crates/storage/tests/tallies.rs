//! Tests that tallies and reads in key order agree with the stored records, whatever happens during a recount.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use merkle::RangeDigest;
use model::{Context, Entry, Expiry, Hlc, Key, Sibling};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{
    Engine, EngineKind, GcBounds, KeyCursor, MemoryEngine, PrefixUsage, Space, Store, Tally, ValuePart,
    enclosing_prefixes, live_until_ms, read_all,
};

use crate::common::*;

const PREFIXES: [&str; 4] = ["", "a/", "a/1", "b/"];

on_each_engine!(large_values_count_with_their_whole_size);

fn random_key(rng: &mut StdRng) -> Key {
    key(format!("{}/{}", ["a", "b", "c"][rng.random_range(0..3)], rng.random_range(0..400)))
}

/// Makes one change of a random kind at the time `ms`.
fn change_randomly(store: &Store, ms: u64, rng: &mut StdRng) {
    let bounds = GcBounds::new(Hlc::new(ms.saturating_sub(200), 0), Hlc::new(ms.saturating_sub(200), 0));
    match rng.random_range(0..20) {
        0..8 => _ = put(store, &random_key(rng), dot(ms, 1), &vec![7; rng.random_range(0..100)]),
        8..13 => _ = delete(store, &random_key(rng), dot(ms, 1)),
        13..16 => {
            let mut entry = Entry::default();
            let expiry = Expiry::at(Hlc::new(ms + rng.random_range(1..2_000), 0));
            let sibling = Sibling::new(dot(ms, 2), "v".into(), None, expiry);
            entry.write(&Context::default(), dot(ms, 2), Some(sibling));
            store.merge(&[(random_key(rng), entry)]).unwrap();
        }
        16 => {
            let entries: EntryMap =
                (0..100).map(|_| (random_key(rng), single_value(dot(ms, 3), b"loaded"))).collect();
            store.load(&entries.into_iter().collect::<Vec<_>>()).unwrap();
        }
        17 => _ = store.advance_gc(bounds, usize::MAX).unwrap(),
        18 => _ = store.purge_tombstones(Hlc::new(ms.saturating_sub(400), 0), 20).unwrap(),
        _ => _ = store.maintain().unwrap(),
    }
}

fn visit_rows(engine: &dyn Engine, space: Space, mut visit: impl FnMut(&[u8], &[u8])) {
    let mut visit = |key: &[u8], value: &[u8]| {
        visit(key, value);
        ControlFlow::Continue(())
    };
    engine.range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit).unwrap();
}

fn stored_bytes(engine: &dyn Engine, prefix: &[u8]) -> u64 {
    let mut bytes = 0;
    visit_rows(engine, Space::Entries, |engine_key, record| {
        bytes += if engine_key[8..].starts_with(prefix) { engine_key.len() + record.len() } else { 0 };
    });
    bytes as u64
}

fn tombstone_row_count(engine: &dyn Engine) -> usize {
    let mut count = 0;
    visit_rows(engine, Space::Tombstones, |_, _| count += 1);
    count
}

fn walk(store: &Store, prefix: &[u8]) -> Vec<(Key, u128)> {
    let mut rows = Vec::new();
    let mut cursor = KeyCursor::new(prefix, None, None);
    loop {
        let page = store.key_digests(&mut cursor, 50).unwrap();
        rows.extend(page.rows);
        if page.resume_after.is_none() {
            return rows;
        }
    }
}

fn assert_matches_records(store: &Store, engine: &dyn Engine, tally: &Tally) {
    let prefix = tally.prefix();
    let mut entries: EntryMap = read_all(engine, &DIGEST_KEY).unwrap().into_iter().collect();
    entries.retain(|key, entry| {
        let is_collected =
            entry.is_tombstone() && entry.context().max_timestamp() <= store.gc_bounds().watermark;
        key.as_bytes().starts_with(prefix) && !is_collected
    });
    let totals = tally.totals();
    assert!(totals.is_complete);
    // The clock also moves back.
    for now_ms in [300, 5_000, 0, 1_000].map(|ms| store.gc_bounds().horizon.millis() + ms) {
        let live = entries.iter().filter(|(_, entry)| live_until_ms(entry) > now_ms);
        let live_bytes = live.clone().map(|(key, entry)| storage::stored_bytes(key, entry)).sum();
        let garbage_bytes = stored_bytes(engine, prefix) - live_bytes;
        assert_eq!(
            tally.usage_at(now_ms),
            PrefixUsage { keys: live.count() as u64, live_bytes, garbage_bytes }
        );
        let sizes = store.live_sizes(prefix, None, 10_000, Hlc::new(now_ms, 0)).unwrap();
        assert_eq!(sizes.iter().filter_map(|(_, bytes)| *bytes).sum::<u64>(), live_bytes);
    }
    assert_eq!(totals.digest, root_of(&entries));
    let digests: Vec<_> =
        entries.iter().map(|(key, entry)| (key.clone(), entry.digest(key, &DIGEST_KEY))).collect();
    assert_eq!(walk(store, prefix), digests);
}

#[test]
fn writes_during_a_recount_count_once() {
    for seed in 0..8 {
        println!("seed {seed}");
        let rng = &mut StdRng::seed_from_u64(seed);
        let engine = Arc::new(MemoryEngine::new());
        let mut gc_bounds = GcBounds::default();
        let mut times = 1..;
        // The second run finds the rows of the first.
        for _ in 0..2 {
            let store = Store::open(engine.clone(), DIGEST_KEY, gc_bounds, &mut |_| {}).unwrap();
            times.by_ref().take(400).for_each(|ms| change_randomly(&store, ms, rng));
            let tallies = PREFIXES.map(|prefix| store.track(prefix.as_bytes()));
            while !tallies.iter().all(|tally| tally.totals().is_complete) {
                store.recount(&tallies[rng.random_range(0..tallies.len())]).unwrap();
                times.by_ref().take(10).for_each(|ms| change_randomly(&store, ms, rng));
            }
            tallies.iter().for_each(|tally| assert_matches_records(&store, &*engine, tally));
            assert_eq!(tallies[0].totals().digest, store.root());
            gc_bounds = store.gc_bounds();
        }
    }
}

#[test]
fn deletes_write_a_further_row_only_while_a_prefix_needs_it() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    delete(&store, &key("a/1"), dot(10, 1));
    assert_eq!(tombstone_row_count(&*engine), 1);
    let tally = store.track(b"a/");
    while store.recount(&tally).unwrap() {}
    assert_eq!(tombstone_row_count(&*engine), 2);
    assert_eq!(store.recently_deleted_keys(10, |_| true).unwrap(), [key("a/1")]);

    let store = open_store(engine.clone());
    assert_eq!(store.open_report().time_index_rows_removed, 0);
    store.advance_gc(GcBounds::new(Hlc::new(20, 0), Hlc::ZERO), usize::MAX).unwrap();
    store.purge_tombstones(Hlc::new(20, 0), usize::MAX).unwrap();
    assert_eq!(tombstone_row_count(&*engine), 0);

    delete(&open_store(engine.clone()), &key("a/2"), dot(30, 1));
    assert_eq!(tombstone_row_count(&*engine), 1);
}

fn count_recount_steps(store: &Store, prefix: &[u8]) -> usize {
    let tally = store.track(prefix);
    std::iter::from_fn(|| store.recount(&tally).unwrap().then_some(())).count()
}

#[test]
fn small_prefix_waits_for_a_scan_only_if_rows_are_missing() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    store
        .merge(
            &(0..9_000).map(|n| (key(format!("b/{n}")), single_value(dot(1, 1), b"v"))).collect::<Vec<_>>(),
        )
        .unwrap();
    assert_eq!(count_recount_steps(&store, b"a/"), 0);
    delete(&store, &key("a/1"), dot(10, 1));
    delete(&store, &key("a/2"), dot(10, 1));
    assert_eq!(count_recount_steps(&open_store(engine.clone()), b"a/"), 0);

    // An older version would not have written this row.
    let mut batch = storage::Batch::new();
    batch.remove(Space::Tombstones, &[&[u8::MAX; 8][..], b"a/2"].concat()[..]);
    engine.apply(&batch).unwrap();
    let store = open_store(engine.clone());
    let tally = store.track(b"a/");
    assert!(count_recount_steps(&store, b"a/") > 0);
    assert_matches_records(&store, &*engine, &tally);
}

fn large_values_count_with_their_whole_size(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(open_engine(kind, dir.path()));
    for (number, len) in [0, 20, 5_000, 100_000, 3 << 20].into_iter().enumerate() {
        put(&store, &key(format!("a/{number}")), dot(10, 1), &random_bytes(len, 1));
    }
    store.record_clean_stop().unwrap();
    drop(store);
    let engine = open_engine(kind, dir.path());
    let store = open_store(engine.clone());
    let sizes = store.live_sizes(b"a/", None, 10, Hlc::ZERO).unwrap();
    assert_eq!(sizes.iter().filter_map(|(_, bytes)| *bytes).sum::<u64>(), stored_bytes(&*engine, b"a/"));
    let tally = store.track(b"a/");
    while store.recount(&tally).unwrap() {}
    assert_matches_records(&store, &*engine, &tally);
    for (key, _) in sizes {
        store.update(&key, |_| Ok::<_, ()>(Some(Entry::default()))).unwrap();
    }
    assert_eq!((tally.usage_at(0), tally.totals().digest), (PrefixUsage::default(), RangeDigest::ZERO));
}

#[test]
fn finds_all_enclosing_prefixes() {
    let rng = &mut StdRng::seed_from_u64(1);
    let mut random_text =
        || (0..rng.random_range(0..6)).map(|_| rng.random_range(0..3)).collect::<Box<[u8]>>();
    for _ in 0..500 {
        let map: BTreeMap<_, _> = (0..20).map(|_| (random_text(), ())).collect();
        let key = random_text();
        let expected = map.keys().rev().filter(|prefix| key.starts_with(prefix)).map(|prefix| &**prefix);
        assert!(enclosing_prefixes(&map, &key).map(|(prefix, _)| prefix).eq(expected), "{key:?} {map:?}");
    }
}
