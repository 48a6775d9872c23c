//! Tests how the layers together recover from damage inside an engine.

use std::path::Path;
use std::sync::Arc;

use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};

use crate::buffer::tests::unlogged_buffer;
use crate::directory::recovery::remove_loss_marker;
use crate::engine::disk::{EngineKind, EngineOptions};
use crate::engine::sled::SledEngine;
use crate::engine::{Batch, Engine, EngineError, Space};
use crate::store::{DataLoss, GcBounds, ListingQuery, Store};

fn open(dir: &Path) -> SledEngine {
    let opened = SledEngine::open(&dir.join("engine"), &EngineOptions::default()).unwrap();
    assert_eq!(opened.loss_description, None);
    opened.engine
}

fn key(number: u32) -> Vec<u8> {
    format!("{number:03}").into_bytes()
}

fn expiring_entries() -> Vec<(Key, Entry)> {
    let entry = |number: u32| {
        let (dot, mut entry) = (Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) }, Entry::default());
        let value = vec![1; if number == 0 { 40_000 } else { 50 }].into();
        entry.write(
            &Context::default(),
            dot,
            Some(Sibling::new(dot, value, None, Expiry::at(Hlc::new(9, 0)))),
        );
        (Key::new(key(number)).unwrap(), entry)
    };
    (0..100).map(entry).collect()
}

#[test]
fn damaged_page_is_reported_and_repaired_like_a_damaged_record() {
    let (digest_key, entries) = (DigestKey([7; 32]), expiring_entries());
    let large_key = &entries[0].0;
    let damaged_rows = [
        (Space::Entries, [&large_key.token().0.to_be_bytes()[..], large_key.as_bytes()].concat()),
        (Space::KeyIndex, key(50)),
        (Space::Expiry, Vec::new()),
    ];
    for (space, row_key) in damaged_rows {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(open(temp_dir.path()));
        let store =
            Store::open(engine.clone(), digest_key.clone(), GcBounds::default(), &mut |_| {}).unwrap();
        store.merge(&entries).unwrap();
        let (root, page) = (store.root(), engine.damage_page(space, &row_key));

        let has_failed = match space {
            Space::Entries => store.get(large_key).is_err(),
            Space::KeyIndex => store.list(&ListingQuery::default(), 1_000, usize::MAX).is_err(),
            _ => store.has_expired_values(Hlc::new(10, 0)).is_err(),
        };
        assert!(
            has_failed && store.stop_reason().is_some() && store.engine_for_recovery().is_some(),
            "{space:?}"
        );
        engine.flush().unwrap();
        drop((store, engine));

        let mut reported = Vec::new();
        let mut on_loss = |loss: DataLoss<'_>| {
            if let DataLoss::Damaged(records) = loss {
                reported.extend(records.iter().map(|record| record.bytes.clone()));
            }
            Ok(())
        };
        let engine = Arc::new(open(temp_dir.path()));
        let store = Store::open_with_recovery(
            engine,
            digest_key.clone(),
            GcBounds::default(),
            &mut |_| {},
            &mut on_loss,
        );
        let store = store.unwrap();
        assert_eq!((reported, store.stop_reason()), (vec![page], None), "{space:?}");
        assert_eq!(store.root() == root, space != Space::Entries, "only a page of records loses data");
        assert!(store.counts().keys > 80);
        store.merge(&entries).unwrap();
        assert_eq!(store.root(), root);
        let gc_bounds = GcBounds::new(Hlc::ZERO, Hlc::new(10, 0));
        assert!(store.advance_gc(gc_bounds, 1_000).unwrap().done);
        assert_eq!(store.counts().keys, 0, "the expiry index is complete");
    }
}

#[test]
fn damaged_page_does_not_block_the_replay_of_the_commit_log() {
    let temp_dir = tempfile::tempdir().unwrap();
    let engine = open(temp_dir.path());
    engine.apply(Batch::new().put(Space::KeyIndex, *b"old", "")).unwrap();
    engine.overwrite_last_page(Space::KeyIndex, "not a page");
    engine.flush().unwrap();
    drop(engine);
    let reopen =
        || EngineKind::Sled.open(&temp_dir.path().join("engine"), &EngineOptions::default()).unwrap();
    let engine = reopen().engine;
    for space in [Space::Entries, Space::KeyIndex] {
        engine.apply(Batch::new().put(space, *b"new", "")).unwrap();
        engine.flush().unwrap();
    }
    assert!(matches!(engine.as_buffer().unwrap().close_log(), Err(EngineError::DamagedPage)));
    drop(engine);

    let opened = reopen();
    assert!(opened.loss_description.is_some());
    assert_eq!(opened.cleared_pages[0].bytes, "not a page");
    assert!(opened.engine.get(Space::KeyIndex, b"new").unwrap().is_some());
}

#[test]
fn detects_lost_flushes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let engine = open(temp_dir.path());
    for i in 0..5 {
        engine.apply(Batch::new().put(Space::Entries, [i], "v")).unwrap();
        engine.flush().unwrap();
    }
    // Lower the flush count to simulate a truncated log.
    engine.overwrite_flush_count(3);
    drop(engine);
    // The loss is reported until it is cleared, even after further flushes.
    for _ in 0..2 {
        let opened = SledEngine::open(&dir, &EngineOptions::default()).unwrap();
        assert!(opened.loss_description.unwrap().contains("2 of 5 flushes"));
        opened.engine.flush().unwrap();
    }
    remove_loss_marker(&dir).unwrap();
    open(temp_dir.path());
}

#[test]
fn a_store_that_reuses_the_buffer_reads_only_what_the_engine_has() {
    let buffer = Arc::new(unlogged_buffer());
    let open = || Store::open(buffer.clone(), DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
    let (store, key) = (open(), Key::new("lost").unwrap());
    let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
    let write = |mut entry: Entry| {
        entry.insert(Sibling::new(dot, "v".into(), None, Expiry::NEVER));
        Ok::<_, ()>(Some(entry))
    };
    store.update(&key, write).unwrap();
    store.flush().unwrap();
    let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
    buffer.engine().apply(Batch::new().remove(Space::Entries, engine_key)).unwrap();
    assert!(store.get(&key).unwrap().is_some(), "the record is cached");

    let store = open();
    assert_eq!((store.counts().keys, store.get(&key).unwrap()), (0, None));
}
