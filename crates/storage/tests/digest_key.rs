//! Tests that opening a store with another cluster's digest key does not modify the store.

use std::sync::Arc;

use model::DigestKey;
use storage::{DataLoss, Engine, GcBounds, MemoryEngine, Space, Store};

use crate::common::*;

fn filled_store(key_count: u64) -> (Arc<MemoryEngine>, Store, EntryMap) {
    let engine = Arc::new(MemoryEngine::with_out_of_order_write_loss());
    let store = open_store(engine.clone());
    let keys = (0..key_count).map(|n| key(format!("k{n}")));
    let expected = keys.map(|key| (key.clone(), put(&store, &key, dot(1, 1), b"v").entry)).collect();
    store.flush().unwrap();
    (engine, store, expected)
}

#[test]
fn wrong_digest_key_removes_no_records() {
    for (key_count, stops_cleanly, has_identity) in
        [(1, true, true), (1, false, false), (50, true, false), (50, false, true)]
    {
        let (engine, store, expected) = filled_store(key_count);
        if stops_cleanly {
            store.record_clean_stop().unwrap();
        }
        if !has_identity {
            // Earlier versions did not write the identity row.
            engine.corrupt(Space::Metadata, b"identity", None);
        }
        let mut on_loss = |loss: DataLoss<'_>| panic!("{loss:?}");
        let result = Store::open_with_recovery(
            engine.clone(),
            DigestKey([8; 32]),
            GcBounds::default(),
            &mut |_| {},
            &mut on_loss,
        );
        let wrong_key_store = result.unwrap();
        assert!(wrong_key_store.open_report().wrong_digest_key && wrong_key_store.stop_reason().is_some());
        assert_eq!(engine.unflushed_count(), 0);
        assert_contents(&open_store(engine), &expected);
    }
}

#[test]
fn removes_damaged_digests_unless_nearly_all_mismatch() {
    for (key_count, damaged_count, is_wrong_key) in [(1, 1, false), (50, 40, false), (50, 48, true)] {
        let (engine, _, expected) = filled_store(key_count);
        for key in expected.keys().take(damaged_count) {
            let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
            let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
            record[0] ^= 1;
            engine.corrupt(Space::Entries, &engine_key, Some(record.into()));
        }
        let store = open_store_with_recovery(engine);
        let removed = if is_wrong_key { 0 } else { damaged_count as u64 };
        assert_eq!(
            (store.open_report().wrong_digest_key, store.open_report().removed_damaged_count),
            (is_wrong_key, removed)
        );
    }
}
