//! Deleted values give their space back while the store is open, and damage in them does not stop it for good.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use storage::{Batch, DiskState, Engine, EngineKind, EngineOptions, Reclaimer, Space, Store, Upkeep};

use crate::common::*;

on_each_engine! {
    deleting_most_large_values_shrinks_the_files,
    a_low_disk_gets_the_space_of_small_values_back_while_others_write,
}

/// The bytes of the files that hold the data. fjall's journals have a bound of their own.
fn data_bytes(dir: &Path) -> u64 {
    files(dir)
        .iter()
        .filter(|(name, _)| name.extension().is_none_or(|ends| ends != "jnl"))
        .map(|file| file.1)
        .sum()
}

/// Writes `count` values of this size, deletes all but one in `kept`, and returns what the store should hold.
fn write_and_delete(
    store: &Store,
    reclaimer: &mut Reclaimer,
    (count, kept): (u64, u64),
    bytes: usize,
) -> Map {
    let mut map = Map::new();
    for number in 0..count {
        let key = key(format!("k/{number}"));
        map.insert(key.clone(), put(store, &key, dot(1, 1), &vec![number as u8; bytes]).entry);
    }
    store.flush().unwrap();
    assert!(!reclaimer.step(store, disk(false)).unwrap(), "there is nothing to gain");
    for key in (0..count).filter(|number| number % kept != 0).map(|number| key(format!("k/{number}"))) {
        map.insert(key.clone(), delete(store, &key, dot(2, 1)).entry);
    }
    store.flush().unwrap();
    map
}

fn disk(is_low: bool) -> DiskState {
    DiskState { free: 1 << 30, is_low }
}

fn compact(store: &Store, reclaimer: &mut Reclaimer, is_low: bool) {
    assert!((0..30).any(|_| reclaimer.step(store, disk(is_low)).unwrap()), "no compaction was due");
}

fn deleting_most_large_values_shrinks_the_files(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("engine");
    let store = open(engine(kind, &dir));
    let mut reclaimer = Reclaimer::new(&store);
    let map = write_and_delete(&store, &mut reclaimer, (600, 20), 100_000);
    let before = data_bytes(&dir);
    compact(&store, &mut reclaimer, false);
    let after = data_bytes(&dir);
    println!("{before} bytes became {after}");
    assert!(after < before / 2, "{before} bytes became {after}, and 3 MB are live");
    assert!(!reclaimer.step(&store, disk(true)).unwrap(), "nothing was deleted since");
    assert_holds(&store, &map);
    drop(store);
    assert_holds(&open(engine(kind, &dir)), &map);
}

fn a_low_disk_gets_the_space_of_small_values_back_while_others_write(kind: EngineKind) {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("engine");
    let store = open(engine(kind, &dir));
    let mut reclaimer = Reclaimer::new(&store);
    let mut map = write_and_delete(&store, &mut reclaimer, (10_000, 4), 4_000);
    let (before, done) = (data_bytes(&dir), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for time in (3..).take_while(|_| !done.load(Ordering::Relaxed)) {
                let key = key(format!("new/{}", time % 100));
                map.insert(key.clone(), put(&store, &key, dot(time, 1), b"v").entry);
                store.flush().unwrap();
            }
        });
        let compacted = (0..30).any(|_| reclaimer.step(&store, disk(true)).unwrap_or(true));
        done.store(true, Ordering::Relaxed);
        assert!(compacted);
    });
    let after = data_bytes(&dir) - store.disk_use().reusable;
    println!("{before} bytes became {after}");
    assert!(after < before * 2 / 3, "{before} bytes became {after}");
    assert_holds(&store, &map);
    drop(store);
    assert_holds(&open(engine(kind, &dir)), &map);
}

/// Writes enough for several merges of fjall's.
fn write_much(engine: &dyn Engine, keys: std::ops::Range<u16>) -> Result<(), storage::EngineError> {
    for number in keys {
        engine.catch_up();
        engine.apply(Batch::new().put(Space::Entries, number.to_le_bytes(), vec![number as u8; 100_000]))?;
    }
    engine.flush()
}

/// sled has no merge that reads replaced values. It meets them when it reads its log, like any other damage.
#[test]
fn damage_in_a_replaced_value_does_not_stop_fjall_for_good() {
    const OLD: &[u8] = b"the replaced value";
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("engine");
    // As on a single node, no empty engine may take the place of this one.
    let options = EngineOptions { cache_bytes: 8 << 20, may_begin_empty: false };
    let reopen = || -> Arc<dyn Engine> { EngineKind::Fjall.open(&dir, &options).unwrap().engine };
    let engine = reopen();
    // The marker lies behind the first bytes, of which the value's head has a copy.
    let old = [&[1; 50_000], OLD, &[1; 50_000]].concat();
    engine.apply(Batch::new().put(Space::Entries, [0, 200], old)).unwrap();
    write_much(&*engine, 0..130).unwrap();
    engine.apply(Batch::new().put(Space::Entries, [0, 200], &b"new"[..])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let mut flipped = 0;
    for (name, _) in files(&dir).iter().filter(|(name, _)| name.extension().is_none_or(|ends| ends != "jnl"))
    {
        let mut bytes = fs::read(dir.join(name)).unwrap();
        if let Some(at) = bytes.windows(OLD.len()).position(|window| window == OLD) {
            bytes[at] ^= 1;
            fs::write(dir.join(name), bytes).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "the value is in no table");
    // Background merges may or may not reach the damaged table. A full merge always reads it.
    let engine = reopen();
    let upkeep = Upkeep { disk_is_low: false, is_settled: true, proceed: &|| true };
    let first = write_much(&*engine, 130..500).and_then(|()| engine.compact(&upkeep));
    assert!(first.is_err(), "no merge found the damage: {first:?}");
    drop(engine);
    let engine = reopen();
    write_much(&*engine, 130..500).unwrap();
    assert_eq!(engine.get(Space::Entries, &[0, 200]).unwrap().unwrap(), &b"new"[..]);
    for number in 0..500_u16 {
        let value = engine.get(Space::Entries, &number.to_le_bytes()).unwrap();
        assert!(value.is_some_and(|value| value == vec![number as u8; 100_000]), "{number}");
    }
}
