//! Names and entries are writes of their own: whatever prefix of them survives, no live key lacks its name once the store is open.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use model::{Entry, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Engine, Listing, MemoryEngine, Part, Row, Space, Store, WAITING_NAMES_BYTES_MAX, read_all};

use crate::common::*;

fn names(engine: &MemoryEngine) -> Vec<Vec<u8>> {
    let mut names = Vec::new();
    engine
        .range(Space::Names, Bound::Unbounded, Bound::Unbounded, Part::Whole, &mut |name, _| {
            names.push(name.to_vec());
            ControlFlow::Continue(())
        })
        .unwrap();
    names
}

/// Creates, deletes, creates again; crashes after every single write.
#[test]
fn a_crash_between_name_and_entry_is_harmless() {
    let keys = ["a", "b", "c"].map(key);
    for kept in 0..=15 {
        let engine = Arc::new(MemoryEngine::new());
        let store = open(engine.clone());
        put(&store, &keys[0], dot(1, 1), b"1");
        put(&store, &keys[1], dot(2, 1), b"1");
        delete(&store, &keys[0], dot(3, 1));
        put(&store, &keys[2], dot(4, 1), b"1");
        put(&store, &keys[0], dot(5, 1), b"2");
        delete(&store, &keys[1], dot(6, 1));
        // Six records, five writes of names, and the tombstones' rows: two come, one goes.
        assert_eq!(engine.unflushed(), 15);
        drop(store);
        engine.crash_keeping(kept);

        let names_before = names(&engine);
        let live_before: Vec<Vec<u8>> = keys
            .iter()
            .filter(|key| {
                let at = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
                let record = engine.get(Space::Entries, &at).unwrap();
                record.is_some_and(|r| !model::stored::decode(&r[24..]).unwrap().siblings().is_empty())
            })
            .map(|key| key.as_bytes().to_vec())
            .collect();
        assert!(live_before.iter().all(|live| names_before.contains(live)), "after {kept} writes");

        let store = open(engine.clone());
        let stale = names_before.len() - live_before.len();
        assert_eq!((store.opened().names_removed, store.opened().names_added), (stale as u64, 0));
        let listed: Vec<Vec<u8>> =
            list_all(&store, b"", 9).into_iter().map(|(k, _)| k.as_bytes().to_vec()).collect();
        assert_eq!(listed, live_before);
        assert_eq!(names(&engine), live_before);
    }
}

#[test]
fn a_stale_name_is_skipped_and_forgotten() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open(engine.clone());
    put(&store, &key("b"), dot(1, 1), b"1");
    put(&store, &key("c"), dot(2, 1), b"1");
    delete(&store, &key("c"), dot(3, 1));
    for stale in ["a", "c", "d"] {
        engine.damage(Space::Names, stale.as_bytes(), Some(Default::default()));
    }
    let (keys, next) = page(&store, b"", None, 1).unwrap();
    assert_eq!((keys.len(), keys[0].0.clone(), next), (1, key("b"), None));
    assert_eq!(names(&engine), [b"b"]);
}

#[test]
fn lost_and_odd_names_are_put_right_on_opening() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open(engine.clone());
    for i in 0..1500_u64 {
        put(&store, &key(format!("k{i}")), dot(i + 1, 1), b"1");
    }
    engine.damage(Space::Names, b"k3", None);
    engine.damage(Space::Names, b"k1499", None);
    engine.damage(Space::Names, b"", Some(Default::default()));
    engine.damage(Space::Names, &[b'x'; 2000], Some(Default::default()));
    let store = open(engine.clone());
    assert_eq!((store.opened().names_removed, store.opened().names_added), (2, 2));
    assert_eq!(list_all(&store, b"k", 400).len(), 1500);
    let again = open(engine);
    assert_eq!((again.opened().names_removed, again.opened().names_added), (0, 0));
}

fn rows(numbers: std::ops::Range<u64>, width: usize) -> Vec<(Key, Entry)> {
    numbers.map(|n| (key(format!("{:0width$}", n * 7_919 % 100_003)), single(dot(n + 1, 1), b"v"))).collect()
}

/// Keys alone, page by page, ascending in the end. Such a listing believes the names.
fn listed(store: &Store, reverse: bool) -> Vec<Key> {
    let (mut listing, mut keys) = (Listing { reverse, ..Listing::default() }, Vec::new());
    loop {
        let page = store.list(&listing, 100, usize::MAX).unwrap();
        keys.extend(page.rows.into_iter().map(|(Row::Key(key, _) | Row::Folder(key))| key));
        let Some(next) = page.next else { break };
        *(if reverse { &mut listing.end } else { &mut listing.start }) = Some(next.as_bytes().to_vec());
    }
    if reverse {
        keys.reverse();
    }
    keys
}

#[test]
fn names_that_wait_are_listed_deleted_and_outlast_any_stop() {
    let (mut waited, mut made_anew) = (0, 0);
    for seed in 0..12 {
        let (mut rng, engine) = (StdRng::seed_from_u64(seed), Arc::new(MemoryEngine::with_gaps()));
        let mut store = open(engine.clone());
        for step in 0..25 {
            let first = rng.random_range(0..2_000);
            let (some, dot) = (rows(first..first + 300, 6), dot(10_000 + step, 1));
            match rng.random_range(0..10) {
                0..3 => drop(store.merge(&some).unwrap()),
                3..5 => some.iter().step_by(7).for_each(|(key, _)| drop(delete(&store, key, dot))),
                5 => some.iter().step_by(5).for_each(|(key, _)| drop(put(&store, key, dot, b"again"))),
                6..8 => drop(store.maintain().unwrap()),
                stop => {
                    if stop == 8 {
                        store.note_clean_stop().unwrap();
                    }
                    engine.crash_keeping(rng.random_range(0..=engine.unflushed()));
                    store = open(engine.clone());
                    made_anew += store.opened().names_added;
                }
            }
            waited += u32::from(store.has_waiting_names());
            let held: Map = read_all(&*engine, &DIGEST_KEY).unwrap().into_iter().collect();
            let keys = listed(&store, rng.random());
            assert!(keys.iter().eq(live(&held).map(|(key, _)| key)), "seed {seed}, step {step}");
        }
        store.flush().unwrap();
        while store.maintain().unwrap() {}
        store.flush().unwrap();
        engine.crash();
        assert_eq!(open(engine).opened().names_added, 0, "seed {seed}");
    }
    assert!(waited > 50 && made_anew > 500, "{waited}, {made_anew}");
}

#[test]
fn a_listing_misses_no_name_on_its_way_to_the_engine() {
    let store = open(Arc::new(MemoryEngine::new()));
    store.merge(&rows(0..10_000, 6)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| while store.maintain().unwrap() {});
        for reverse in [false, true, false] {
            assert_eq!(listed(&store, reverse).len(), 10_000);
        }
    });
}

#[test]
fn names_wait_within_a_bound() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open(engine.clone());
    store.merge(&rows(0..20_000, 1_000)).unwrap();
    let waiting = (20_000 - names(&engine).len()) * 1_000;
    assert!((WAITING_NAMES_BYTES_MAX / 2..WAITING_NAMES_BYTES_MAX).contains(&waiting), "{waiting}");
    assert_eq!(listed(&store, false).len(), 20_000);
}
