//! Writes that an engine loses from the middle of its log are noticed. A crash, which takes them from the end, is no loss.

use std::sync::Arc;

use model::{Entry, Hlc, Key};
use storage::{EngineKind, EngineOptions, Gap, Loss, Marks, MemoryEngine, Space, Store, convert, read_all};

use crate::common::*;

/// Records are made, replaced and removed, alone and in batches. Nothing is flushed.
fn history() -> Arc<MemoryEngine> {
    let engine = Arc::new(MemoryEngine::with_gaps());
    let store = open(engine.clone());
    let rows: Vec<_> = (1..8).map(|n| (key(format!("k{n}")), single(dot(n, 1), b"v"))).collect();
    store.merge(&rows).unwrap();
    put(&store, &key("k1"), dot(10, 1), b"newer");
    delete(&store, &key("k2"), dot(11, 1));
    delete(&store, &key("k3"), dot(12, 1));
    store.advance(Marks { watermark: Hlc::new(11, 0), horizon: Hlc::ZERO }, 100).unwrap();
    assert_eq!(store.forget(Hlc::new(11, 0), 100).unwrap().rows, 1);
    put(&store, &key("last"), dot(13, 1), b"v");
    engine
}

fn without(lost: std::ops::Range<usize>) -> Arc<MemoryEngine> {
    let (engine, mut writes) = (history(), 0..);
    engine.crash_torn(&mut || !lost.contains(&writes.next().unwrap()));
    engine
}

fn held(engine: &MemoryEngine) -> Vec<(Key, Entry)> {
    read_all(engine, &DIGEST_KEY).unwrap()
}

#[test]
fn a_crash_behind_any_write_is_no_gap() {
    for kept in 0..=history().unflushed() {
        let engine = without(kept..usize::MAX);
        for round in 0..2 {
            let store = open(engine.clone());
            assert_eq!((store.opened().gap, store.failure()), (None, None), "{kept} writes");
            put(&store, &key("k1"), dot(20 + round, 1), b"goes on");
        }
    }
}

#[test]
fn every_gap_that_changes_a_record_is_noticed() {
    let (whole, writes, mut noticed) = (held(&history()), history().unflushed(), 0);
    for end in 1..writes {
        for start in 0..end {
            let engine = without(start..end);
            let differs = held(&engine) != whole;
            let store = open(engine);
            assert!(!differs || store.opened().gap == Some(Gap::Found), "without {start}..{end}");
            assert_eq!(store.failure().is_some(), store.opened().gap.is_some());
            noticed += usize::from(differs);
        }
    }
    assert!(noticed > 100, "{noticed}");
}

#[test]
fn a_gap_is_found_again_until_it_was_reported() {
    let engine = without(5..15);
    let mut cannot = |_: Loss<'_>| Err("the disk is full".to_owned());
    assert!(
        Store::open_healing(engine.clone(), DIGEST_KEY, Marks::default(), &mut |_| {}, &mut cannot).is_err()
    );
    assert_eq!(open(engine.clone()).opened().gap, Some(Gap::Found));
    let store = open_healing(engine.clone());
    assert_eq!(store.opened().gap, Some(Gap::Reported));
    assert_holds(&store, &held(&engine).into_iter().collect());
    engine.crash();
    assert_eq!(open(engine).opened().gap, None);
}

#[test]
fn the_checksum_stays_valid_across_conversions() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("engine");
    put(&open(engine(EngineKind::Sled, &dir)), &key("k"), dot(1, 1), b"v");
    for (kind, ms) in [(EngineKind::Fjall, 2), (EngineKind::Sled, 3)] {
        convert(&dir, kind, &EngineOptions::default(), &mut |_| {}).unwrap();
        let store = open(engine(kind, &dir));
        assert_eq!(store.opened().gap, None);
        put(&store, &key("k"), dot(ms, 1), b"v");
        store.flush().unwrap();
    }
}

#[test]
fn a_record_that_vanishes_without_a_trace_is_noticed_in_each_engine() {
    for kind in EngineKind::ALL {
        let home = tempfile::tempdir().unwrap();
        let engine = engine(kind, &home.path().join("engine"));
        let (store, lost) = (open(engine.clone()), key("lost"));
        put(&store, &lost, dot(1, 1), b"v");
        put(&store, &key("kept"), dot(2, 1), b"v");
        store.flush().unwrap();
        drop(store);
        let at = [&lost.token().0.to_be_bytes(), lost.as_bytes()].concat();
        engine.apply(storage::Batch::new().remove(storage::Space::Entries, at)).unwrap();
        assert_eq!(open(engine).opened().gap, Some(Gap::Found), "{kind:?}");
    }
}

/// No page is split meanwhile, so sled misses none afterwards.
#[test]
fn damaged_bytes_in_an_older_segment_of_sled_are_noticed() {
    const NEWER: &[u8] = b"the newer value";
    for stops_cleanly in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("engine");
        let mut keys: Vec<Key> = (0..1_000).map(|n| key(format!("k{n}"))).collect();
        keys.sort_by_key(Key::token);
        let store = open(engine(EngineKind::Sled, &dir));
        keys.iter().for_each(|key| drop(put(&store, key, dot(1, 1), b"old")));
        store.flush().unwrap();
        put(&store, &keys[0], dot(2, 1), NEWER);
        for key in keys[100..900].iter().step_by(2) {
            put(&store, key, dot(2, 1), &[7; 16_000]);
        }
        store.flush().unwrap();
        if stops_cleanly {
            store.note_clean_stop().unwrap();
        }
        drop(store);
        let mut log = std::fs::read(dir.join("db")).unwrap();
        for at in 0..log.len() {
            log[at] ^= u8::from(log[at] == NEWER[0] && log[at..].starts_with(NEWER));
        }
        std::fs::write(dir.join("db"), log).unwrap();
        let opened = EngineKind::Sled.open(&dir, &EngineOptions::default()).unwrap();
        let store = open(opened.engine);
        assert!(opened.losses.is_some() || store.failure().is_some());
    }
}

#[test]
fn a_clean_stop_hides_no_gap_among_names_or_behind_an_older_watermark() {
    let stopped = |marks| {
        let engine = history();
        let store = open(engine.clone());
        store.advance(marks, 100).unwrap();
        store.note_clean_stop().unwrap();
        engine
    };
    let engine = stopped(Marks::default());
    assert!(!open(Arc::new(engine.durable())).opened().verified);
    engine.damage(Space::Names, b"k5", None);
    let store = open(engine.clone());
    assert_eq!((store.opened().gap, store.opened().names_added), (None, 1));

    let engine = stopped(Marks { watermark: Hlc::new(12, 0), horizon: Hlc::ZERO });
    assert_eq!(open(Arc::new(engine.durable())).opened().gap, None);
    engine.damage(Space::Entries, &[&key("k5").token().0.to_be_bytes()[..], b"k5"].concat(), None);
    assert_eq!(open(engine).opened().gap, Some(Gap::Found));
}
