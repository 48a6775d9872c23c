//! Tests recovery from damaged records. A store that reads a damaged record stops and can be reopened without
//! it. The remaining data must be consistent, and every removed record must be passed to the loss handler,
//! which saves it for operators.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use model::Key;
use storage::{
    DAMAGED_RECORDS_MAX, DamagedRecord, DataLoss, Engine, GcBounds, LossHandlerError, MemoryEngine, Space,
    Store, StoreError,
};

use crate::common::*;

const KEY_COUNT: u64 = 60;

/// Creates a store with small values, large values and tombstones.
fn filled_store() -> (Arc<MemoryEngine>, Store, EntryMap) {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    let mut expected = EntryMap::new();
    for n in 0..KEY_COUNT {
        let key = key(format!("k{n}"));
        let updated = match n % 5 {
            0 => delete(&store, &key, dot(n + 1, 1)),
            1 => put(&store, &key, dot(n + 1, 1), &vec![n as u8; 20_000]),
            _ => put(&store, &key, dot(n + 1, 1), format!("value {n}").as_bytes()),
        };
        expected.insert(key, updated.entry);
    }
    store.flush().unwrap();
    (engine, store, expected)
}

fn engine_key(target: &Key) -> Vec<u8> {
    [&target.token().0.to_be_bytes()[..], target.as_bytes()].concat()
}

/// Flips one bit of the record's byte at `offset`, or of its last byte if the record is shorter. Returns the
/// corrupted record.
fn flip_bit(engine: &MemoryEngine, target: &Key, offset: usize) -> Bytes {
    let mut bytes = engine.get(Space::Entries, &engine_key(target)).unwrap().unwrap().to_vec();
    let offset = offset.min(bytes.len() - 1);
    bytes[offset] ^= 1;
    engine.corrupt(Space::Entries, &engine_key(target), Some(bytes.clone().into()));
    bytes.into()
}

fn recover(engine: Arc<dyn Engine>) -> (Store, Vec<DamagedRecord>) {
    let mut removed = Vec::new();
    let mut on_loss = |loss: DataLoss<'_>| {
        let DataLoss::Damaged(records) = loss else { panic!("{loss:?}") };
        removed.extend_from_slice(records);
        Ok(())
    };
    let recovered =
        Store::open_with_recovery(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}, &mut on_loss)
            .unwrap();
    (recovered, removed)
}

#[test]
fn recovery_removes_damaged_record_and_keeps_the_rest() {
    for (n, offset) in [(0, 0), (0, 20), (1, 5_000), (2, 0), (2, 17), (2, 23), (2, 24), (2, 30), (3, 9_999)] {
        let (engine, store, mut expected) = filled_store();
        let target = key(format!("k{n}"));
        let corrupted = flip_bit(&engine, &target, offset);
        assert!(store.engine_for_recovery().is_none(), "the damage has not been detected yet");
        assert!(matches!(store.get(&target), Err(StoreError::Corrupt { .. })), "{n} {offset}");
        let engine = store.engine_for_recovery().unwrap();
        let (recovered, removed) = recover(engine.clone());
        let [record] = &removed[..] else { panic!("{removed:?}") };
        assert_eq!(
            (record.key.as_ref(), &record.bytes, &record.engine_key[..]),
            (Some(&target), &corrupted, &engine_key(&target)[..])
        );
        assert!(!record.reason.is_empty());
        let report = recovered.open_report();
        assert_eq!(
            (report.damaged_count, report.removed_damaged_count, report.damaged_records.len()),
            (1, 1, 1)
        );
        assert_eq!(recovered.stop_reason(), None);
        // The old store remains stopped for any caller that still holds it.
        assert!(matches!(
            store.merge(&[(target.clone(), expected[&target].clone())]),
            Err(StoreError::Stopped(_))
        ));
        let original = expected.remove(&target).unwrap();
        assert_contents(&recovered, &expected);
        assert_eq!(list_page(&recovered, b"", None, 100).unwrap().0.len(), recovered.counts().keys as usize);
        // Merging the entry from a peer restores the original state.
        assert_eq!(recovered.merge(&[(target.clone(), original.clone())]).unwrap().changed, [true]);
        expected.insert(target.clone(), original);
        recovered.flush().unwrap();
        assert_contents(&recovered, &expected);
        drop(recovered);
        let reopened = Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
        let (_, reference, _) = filled_store();
        assert_eq!(
            (reopened.root(), reopened.counts(), reopened.stop_reason()),
            (reference.root(), reference.counts(), None)
        );
        assert_eq!(
            reopened.open_report().time_index_rows_added + reopened.open_report().key_index_rows_added,
            0
        );
    }
}

#[test]
fn recovery_removes_multiple_records_and_invalid_keys() {
    let (engine, store, mut expected) = filled_store();
    let lost_keys: Vec<Key> = (0..KEY_COUNT).filter(|n| n % 3 == 0).map(|n| key(format!("k{n}"))).collect();
    lost_keys.iter().for_each(|target| drop(flip_bit(&engine, target, 40)));
    engine.corrupt(Space::Entries, b"short", Some(Bytes::from_static(b"x")));
    store.scrub(None, u64::MAX).unwrap_err();
    let (recovered, removed) = recover(store.engine_for_recovery().unwrap());
    assert_eq!(removed.len(), lost_keys.len() + 1);
    assert_eq!(removed.iter().filter(|record| record.key.is_none()).count(), 1);
    lost_keys.iter().for_each(|target| drop(expected.remove(target)));
    assert_contents(&recovered, &expected);
    assert!(engine.get(Space::Entries, b"short").unwrap().is_none());
}

#[test]
fn record_is_kept_if_loss_handler_fails() {
    let (engine, store, _) = filled_store();
    let target = key("k2");
    let corrupted = flip_bit(&engine, &target, 30);
    store.get(&target).unwrap_err();
    let engine = store.engine_for_recovery().unwrap();
    let failing_handler = &mut |_: DataLoss<'_>| {
        Err(LossHandlerError::RecordsNotSaved(Arc::new(std::io::Error::other("the disk is full"))))
    };
    let result = Store::open_with_recovery(
        engine.clone(),
        DIGEST_KEY,
        GcBounds::default(),
        &mut |_| {},
        failing_handler,
    );
    let error = result.map(drop).unwrap_err();
    assert!(matches!(error, StoreError::LossHandlerFailed(LossHandlerError::RecordsNotSaved(_))));
    assert_eq!(error.to_string(), "a damaged record could not be saved for inspection: the disk is full");
    assert_eq!(engine.get(Space::Entries, &engine_key(&target)).unwrap(), Some(corrupted));
    // The record is still in the engine, as it would be after a crash during recovery. The next recovery
    // reports it again.
    let (_, removed) = recover(engine);
    assert_eq!(removed.len(), 1);
}

#[test]
fn no_recovery_after_engine_failure_or_excessive_damage() {
    let target = key("k2");
    let (engine, store, _) = filled_store();
    flip_bit(&engine, &target, 30);
    store.get(&target).unwrap_err();
    engine.fail_reads();
    store.get(&key("k3")).unwrap_err();
    assert!(store.engine_for_recovery().is_none(), "the engine has failed too");
    let (engine, store, _) = filled_store();
    put(&store, &key("new"), dot(900, 1), b"x");
    engine.fail_next_flush();
    store.flush().unwrap_err();
    flip_bit(&engine, &target, 30);
    store.get(&target).unwrap_err();
    assert!(store.engine_for_recovery().is_none());
    // Recovery removes nothing if the engine is unreadable, or if too many records are damaged.
    engine.fail_reads();
    let (store, removed) = recover(engine);
    assert!(removed.is_empty() && store.stop_reason().is_some());
    assert!(store.open_report().read_failure.as_ref().is_some_and(|failure| !failure.is_damage));
    let engine = Arc::new(MemoryEngine::new());
    for n in 0..=DAMAGED_RECORDS_MAX {
        engine.corrupt(Space::Entries, &engine_key(&key(format!("{n}"))), Some(Bytes::from_static(b"x")));
    }
    let (store, removed) = recover(engine);
    assert!(
        removed.is_empty() && store.stop_reason().is_some() && store.open_report().read_failure.is_none()
    );
}

#[test]
fn stop_callback_runs_once() {
    let (engine, store, _) = filled_store();
    let notifications = Arc::new(AtomicUsize::new(0));
    let new_callback = || {
        let notifications = Arc::clone(&notifications);
        Box::new(move || {
            notifications.fetch_add(1, Ordering::SeqCst);
        })
    };
    store.on_stop(new_callback());
    flip_bit(&engine, &key("k2"), 30);
    assert_eq!(notifications.load(Ordering::SeqCst), 0);
    store.get(&key("k2")).unwrap_err();
    store.get(&key("k2")).unwrap_err();
    assert_eq!(notifications.load(Ordering::SeqCst), 1);
    store.on_stop(new_callback());
    assert_eq!(notifications.load(Ordering::SeqCst), 2, "a stopped store should call back immediately");
}
