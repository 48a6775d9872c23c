//! Tests that a TTL update writes little of a large value, and that every reader finds the update.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::Duration;

use model::{Entry, Hlc, Key};
use storage::{DataLoss, Engine, EngineKind, EngineOptions, GcBounds, MemoryEngine, Space, Store, ValuePart};

use crate::common::slow_engine::slow_store;
use crate::common::*;

on_each_engine!(
    restart_and_conversion_keep_the_update,
    conversion_refuses_a_damaged_amendment,
    salvage_of_a_damaged_store_finds_the_update
);

fn engine_key(key: &Key) -> Vec<u8> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat()
}

fn amendment_rows(engine: &dyn Engine) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.extend(key.starts_with(b"amendment ").then(|| (key.to_vec(), value.to_vec())));
        ControlFlow::Continue(())
    };
    engine.range(Space::Metadata, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut visit).unwrap();
    rows
}

/// Stores a large value, updates its TTL twice, and returns the resulting contents.
fn put_and_renew(store: &Store) -> EntryMap {
    let key = key("session");
    put(store, &key, dot(1, 1), &random_bytes(100_000, 1));
    update_ttl(store, &key, dot(2, 1));
    let entry = update_ttl(store, &key, dot(300, 2)).entry;
    store.flush().unwrap();
    [(key, entry)].into()
}

#[test]
fn ttl_update_writes_a_small_row_until_the_value_is_replaced() {
    let engine = Arc::new(MemoryEngine::new());
    let (store, key) = (open_store(engine.clone()), key("session"));
    let stored_record = || engine.get(Space::Entries, &engine_key(&key)).unwrap();
    let entry = put(&store, &key, dot(1, 1), &random_bytes(1_000_000, 1)).entry;
    let base = stored_record();
    let entry = with_ttl_update(entry, dot(2, 2));
    store.merge(&[(key.clone(), entry)]).unwrap();
    let expected = EntryMap::from([(key.clone(), update_ttl(&store, &key, dot(3, 1)).entry)]);
    assert!(stored_record() == base);
    let [(_, row)] = &amendment_rows(&*engine)[..] else { panic!("expected one amendment") };
    assert!(row.len() < 256, "{}", row.len());
    assert_contents(&store, &expected);
    let size = storage::stored_bytes(&key, &expected[&key]);
    assert_eq!(store.live_sizes(b"", None, 9, Hlc::ZERO).unwrap(), [(key.clone(), Some(size))]);
    let live_until = Hlc::new(storage::live_until_ms(&expected[&key]), 0);
    assert_eq!(store.live_sizes(b"", None, 9, live_until).unwrap(), [(key.clone(), None)]);
    assert_eq!(store.scrub(None, u64::MAX).unwrap().entries, 1);

    put(&store, &key, dot(4, 1), &random_bytes(1_000_000, 2));
    assert_eq!(amendment_rows(&*engine), []);
}

#[test]
fn store_without_the_permission_writes_whole_records() {
    let engine = Arc::new(MemoryEngine::new());
    let store = Store::open(engine.clone(), DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
    assert_contents(&store, &put_and_renew(&store));
    assert_eq!(amendment_rows(&*engine), []);
}

/// An engine that cannot lose a write silently has checksums of its own for the first 16 bytes.
#[test]
fn damaged_or_lost_amendment_is_reported() {
    let engine = Arc::new(MemoryEngine::with_out_of_order_write_loss());
    put_and_renew(&open_store(engine.clone()));
    let (row_key, row) = amendment_rows(&*engine).remove(0);
    let flipped = (0..row.len()).map(|index| {
        let mut row = row.clone();
        row[index] ^= 1;
        Some(row)
    });
    for damaged in flipped.chain([Some(row[..20].to_vec()), None]) {
        let engine = Arc::new(engine.durable_copy());
        engine.corrupt(Space::Metadata, &row_key, damaged.clone().map(Into::into));
        assert!(open_store(engine.clone()).stop_reason().is_some(), "{damaged:?}");
        let mut on_loss = |loss: DataLoss<'_>| {
            if let DataLoss::Damaged(records) = loss {
                assert!(records[0].bytes.len() > 100_000, "the value is not saved: {damaged:?}");
            }
            Ok(())
        };
        let recovered =
            Store::open_with_recovery(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}, &mut on_loss);
        assert_eq!(recovered.unwrap().stop_reason(), None, "{damaged:?}");
    }
}

#[test]
fn scrub_finds_unreadable_amendments() {
    let (engine, store) = slow_store(Duration::ZERO);
    put_and_renew(&store);
    *engine.damaged_range_start.lock().unwrap() = Some(b"amendment ");
    assert!(store.scrub(None, u64::MAX).is_err() && store.stop_reason().is_some());
}

#[test]
fn unamended_store_does_not_need_the_place_of_the_amendments() {
    let (engine, store) = slow_store(Duration::ZERO);
    let entry = put(&store, &key("k"), dot(1, 1), b"value").entry;
    store.flush().unwrap();
    drop(store);
    *engine.damaged_range_start.lock().unwrap() = Some(b"amendment ");
    let store = Store::open_unamended(engine, DIGEST_KEY, GcBounds::default()).unwrap();
    assert_eq!(store.get(&key("k")).unwrap(), Some(entry));
}

fn conversion_refuses_a_damaged_amendment(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let engine_dir = dir.path().join("engine");
    let engine = open_engine(kind, &engine_dir);
    put_and_renew(&open_store(engine.clone()));
    let (row_key, row) = amendment_rows(&*engine).remove(0);
    engine.apply(storage::Batch::new().put(Space::Metadata, row_key, row[..20].to_vec())).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let result = storage::convert(&engine_dir, kind, &EngineOptions::default(), &mut |_| {});
    assert!(result.unwrap_err().to_string().contains("does not fit its record"));
}

#[test]
fn reader_never_goes_back_while_values_and_amendments_alternate() {
    let (store, key) = (open_store(Arc::new(MemoryEngine::new())), key("session"));
    let value = random_bytes(17_000, 1);
    put(&store, &key, dot(1, 1), &value);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for time in 2..1_500 {
                if time % 3 == 0 {
                    put(&store, &key, dot(time, 1), &value)
                } else {
                    update_ttl(&store, &key, dot(time, 1))
                };
            }
        });
        let mut newest = Entry::default().context().max_timestamp();
        while !writer.is_finished() {
            let scanned = store.read_range(None, 0, u64::MAX, usize::MAX, 9).unwrap().rows.remove(0).1.entry;
            for entry in [scanned, store.get(&key).unwrap().unwrap()] {
                assert!(entry.context().max_timestamp() >= newest);
                newest = entry.context().max_timestamp();
            }
        }
    });
}

fn restart_and_conversion_keep_the_update(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let engine_dir = dir.path().join("engine");
    let expected = put_and_renew(&open_store(open_engine(kind, &engine_dir)));
    for is_verified in [true, false] {
        let store = open_store(open_engine(kind, &engine_dir));
        assert_eq!(store.open_report().fully_verified, is_verified);
        assert_contents(&store, &expected);
        store.record_clean_stop().unwrap();
    }
    assert_eq!(amendment_rows(&*open_engine(kind, &engine_dir)).len(), 1);
    storage::convert(&engine_dir, kind, &EngineOptions::default(), &mut |_| {}).unwrap();
    let engine = open_engine(kind, &engine_dir);
    assert_eq!(amendment_rows(&*engine), []);
    assert_contents(&open_store(engine), &expected);
}

fn salvage_of_a_damaged_store_finds_the_update(kind: EngineKind) {
    let (dir, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine_dir = dir.path().join("engine");
    let engine = open_engine(kind, &engine_dir);
    let expected = put_and_renew(&open_store(engine.clone()));
    engine
        .apply(storage::Batch::new().put(Space::Entries, engine_key(&key("damaged")), "no record"))
        .unwrap();
    engine.flush().unwrap();
    drop(engine);
    let mut salvaged = EntryMap::new();
    let damage = storage::salvage(&engine_dir, scratch.path(), &DIGEST_KEY, &mut |key, stored| {
        salvaged.insert(key.clone(), stored.entry.clone());
        Ok(())
    });
    assert!(damage.unwrap().is_some() && salvaged == expected);
}

/// fjall's journal still has the earlier version of a row.
#[test]
fn salvage_falls_back_to_an_earlier_amendment() {
    let later_engine = Arc::new(MemoryEngine::new());
    let later_store = open_store(later_engine.clone());
    put_and_renew(&later_store);
    update_ttl(&later_store, &key("session"), dot(400, 2));
    let (row_key, mut damaged_row) = amendment_rows(&*later_engine).remove(0);
    *damaged_row.last_mut().unwrap() ^= 1;

    let (dir, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine_dir = dir.path().join("engine");
    let engine = open_engine(EngineKind::Fjall, &engine_dir);
    let expected = put_and_renew(&open_store(engine.clone()));
    engine.apply(storage::Batch::new().put(Space::Metadata, row_key, damaged_row)).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let mut salvaged = EntryMap::new();
    let damage = storage::salvage(&engine_dir, scratch.path(), &DIGEST_KEY, &mut |key, stored| {
        salvaged.insert(key.clone(), stored.entry.clone());
        Ok(())
    });
    assert!(damage.unwrap().is_some() && salvaged == expected);
}
