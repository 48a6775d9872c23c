//! Tests that the reads of clients share large entries, and never get an outdated one.

use std::sync::Arc;

use bytes::Bytes;
use model::{Component, Contents, Entry, Expiry, Hlc, Sibling, Ttl, TtlAdoption};
use storage::{EngineKind, Space, StoreError};

use crate::common::*;

on_each_engine!(
    second_read_copies_nothing_until_the_key_changes,
    hash_is_assembled_again_only_when_a_field_expires
);

fn second_read_copies_nothing_until_the_key_changes(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_engine(kind, dir.path());
    let store = open_store(engine.clone());
    for size in [3_000, 100_000, 1_000_000] {
        let key = key(size.to_string());
        let address = |entry: &Entry| entry.siblings()[0].value().as_ptr();
        for time in 1..4 {
            let written = put(&store, &key, dot(time, 1), &random_bytes(size, time)).entry;
            store.flush().unwrap();
            let first = store.get_reserving(&key, &mut |_| true).unwrap().unwrap();
            let second = store.get_shared(&key, &mut |_| false).unwrap().unwrap();
            assert_eq!((&first, address(&first)), (&written, address(&second)));
            let refused = store.get_reserving(&key, &mut |_| false);
            assert!(matches!(refused, Err(StoreError::MemoryRefused { bytes }) if bytes > size));
        }
        let tombstone = delete(&store, &key, dot(4, 1)).entry;
        assert_eq!(store.get_reserving(&key, &mut |_| true).unwrap(), Some(tombstone));
    }

    let key = key("damaged");
    put(&store, &key, dot(1, 1), &random_bytes(100_000, 1));
    store.get_shared(&key, &mut |_| true).unwrap();
    let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
    let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
    record[0] ^= 1;
    engine.apply(storage::Batch::new().put(Space::Entries, engine_key, record)).unwrap();
    assert!(matches!(store.get_shared(&key, &mut |_| true), Err(StoreError::Corrupt { .. })));
}

fn hash_is_assembled_again_only_when_a_field_expires(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let (store, key) = (open_store(open_engine(kind, dir.path())), key("hash"));
    let mut entry = Entry::default();
    for number in 1..=100 {
        let field = Component::Field { name: number.to_string().into(), value: Bytes::from_static(&[7; 64]) };
        let ttl = Ttl::fixed(Expiry::at(Hlc::new(1_000 * number, 0)));
        entry.insert(Sibling::from_component(dot(number, 1), &field, ttl));
    }
    store.update(&key, |_| Ok::<_, ()>(Some(entry.clone()))).unwrap();
    let fields_at = |millis| {
        let (time, adoption) = (Hlc::new(millis, 0), TtlAdoption::default());
        let winner = store.get_shared(&key, &mut |_| true).unwrap().unwrap().winner_at(time, adoption);
        assert_eq!(winner, entry.values_at(time, adoption).pop(), "at {millis}");
        let Contents::Hash(fields) = winner?.contents else { panic!("the value is not a hash") };
        Some(fields)
    };
    assert!(Arc::ptr_eq(&fields_at(1_000).unwrap(), &fields_at(1_999).unwrap()));
    // The clock is set back once.
    let lengths = [2_000, 999, 100_000].map(|millis| fields_at(millis).map(|fields| fields.len()));
    assert_eq!(lengths, [Some(98), Some(100), None]);
}
