//! Tests that bulk reads return the same entries as individual reads, and respect their size limits.

use std::sync::Arc;

use bytes::Bytes;
use model::{Entry, Key};
use proptest::prelude::*;
use storage::{Engine, EngineKind, MemoryEngine, RangePage, Space, Store, StoreError};

use crate::common::*;

/// Creates one store per engine, each with the same 200 keys. The keys include tombstones and values of
/// several sizes. The returned entries are in token order.
fn filled_stores() -> (tempfile::TempDir, Vec<Store>, Vec<(Key, Entry)>) {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut engines: Vec<Arc<dyn Engine>> = vec![Arc::new(MemoryEngine::new())];
    engines.extend(EngineKind::ALL.map(|kind| open_engine(kind, &temp_dir.path().join(kind.name()))));
    let mut all_entries: Vec<(Key, Entry)> = Vec::new();
    for i in 0..200_u64 {
        let size = [3, 90, 900, 40_000][(i % 61 % 4) as usize];
        let mut entry = single_value(dot(i + 1, 1), &vec![i as u8; size]);
        if i % 7 == 0 {
            entry = with_write(entry, dot(i + 2, 1), None);
        }
        all_entries.push((key(format!("key {i}")), entry));
    }
    all_entries.sort_by_key(|(key, _)| (key.token(), key.clone()));
    let stores = engines.into_iter().map(|engine| {
        let store = open_store(engine);
        assert!(store.merge(&all_entries).unwrap().changed.iter().all(|changed| *changed));
        store
    });
    (temp_dir, stores.collect(), all_entries)
}

fn into_entries(page: RangePage) -> Vec<(Key, Entry)> {
    page.rows.into_iter().map(|(key, stored)| (key, stored.entry)).collect()
}

fn read_all_pages(
    store: &Store,
    first: u64,
    last: u64,
    bytes_max: usize,
    rows_max: usize,
) -> Vec<(Key, Entry)> {
    let mut all_entries: Vec<(Key, Entry)> = Vec::new();
    loop {
        let page = store
            .read_range(all_entries.last().map(|(key, _)| key), first, last, bytes_max, rows_max)
            .unwrap();
        assert!(page.rows.len() <= rows_max.max(1));
        let all_but_last = page.rows.split_last().map_or(&[][..], |(_, rest)| rest);
        assert!(
            all_but_last
                .iter()
                .map(|(_, e)| e.entry.siblings().iter().map(|s| s.value().len()).sum::<usize>())
                .sum::<usize>()
                < bytes_max.max(1)
        );
        assert!(!page.rows.is_empty() || !page.has_more);
        let has_more = page.has_more;
        all_entries.extend(into_entries(page));
        if !has_more {
            return all_entries;
        }
    }
}

#[test]
fn read_range_returns_entries_within_any_bounds() {
    let (_temp_dir, stores, all_entries) = filled_stores();
    let tokens: Vec<u64> = all_entries.iter().map(|(key, _)| key.token().0).collect();
    for store in &stores {
        let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(60));
        let bounds = (0..200_usize, 0..200_usize, 0..100_000_usize, 0..50_usize, -1..=1_i64);
        runner
            .run(&bounds, |(a, b, bytes_max, rows_max, token_offset)| {
                let (first, last) = (tokens[a.min(b)].saturating_add_signed(token_offset), tokens[a.max(b)]);
                let expected = all_entries.iter().filter(|(key, _)| (first..=last).contains(&key.token().0));
                prop_assert!(read_all_pages(store, first, last, bytes_max, rows_max).iter().eq(expected));
                Ok(())
            })
            .unwrap();
        assert_eq!(read_all_pages(store, 0, u64::MAX, usize::MAX, usize::MAX), all_entries);
        assert_eq!(read_all_pages(store, 9, 3, usize::MAX, usize::MAX), vec![]);
        // The resume key may be outside the range, either before it or after it.
        let (first, last) = (&all_entries[0].0, &all_entries[199].0);
        let read_after =
            |after, first, last| store.read_range(Some(after), first, last, usize::MAX, usize::MAX).unwrap();
        assert_eq!(into_entries(read_after(first, tokens[5], tokens[9])), all_entries[5..10]);
        assert_eq!(read_after(last, tokens[5], tokens[9]).rows, vec![]);
        assert!(!read_after(last, 0, u64::MAX).has_more);
    }
}

#[test]
fn get_many_returns_entries_in_order_up_to_byte_limit() {
    let (_temp_dir, stores, all_entries) = filled_stores();
    for store in &stores {
        let mut keys: Vec<Key> = all_entries.iter().map(|(key, _)| key.clone()).collect();
        keys.insert(100, key("not there"));
        let expected: Vec<Option<Entry>> = keys.iter().map(|key| store.get(key).unwrap()).collect();
        assert_eq!(expected[100], None);
        let get_many = |bytes_max| -> Vec<Option<Entry>> {
            let stored_entries = store.get_many(&keys, bytes_max).unwrap();
            for (key, stored) in keys.iter().zip(&stored_entries) {
                let digest = stored.as_ref().map(|stored| stored.entry.digest(key, &DIGEST_KEY));
                assert_eq!(digest, stored.as_ref().map(|stored| stored.digest));
            }
            stored_entries.into_iter().map(|stored| stored.map(|stored| stored.entry)).collect()
        };
        assert_eq!(get_many(usize::MAX), expected);
        for bytes_max in [0, 1, 1_000, 100_000] {
            let partial = get_many(bytes_max);
            assert!(partial.len() < keys.len() && partial == expected[..partial.len()]);
            let all_but_last = partial.split_last().unwrap().1;
            assert!(
                all_but_last.iter().flatten().map(Entry::estimated_size).sum::<usize>() < bytes_max.max(1)
            );
        }
        assert_eq!(store.get_many(&[], 0).unwrap(), vec![]);
    }
}

#[test]
fn corrupt_record_in_range_stops_store() {
    for damage in ["digest", "key", "length"] {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        let batch: Vec<(Key, Entry)> =
            (0..9_u64).map(|i| (key(format!("{i}")), single_value(dot(i + 1, 1), b"value"))).collect();
        store.merge(&batch).unwrap();
        let victim = &batch[4].0;
        let mut engine_key = [&victim.token().0.to_be_bytes()[..], victim.as_bytes()].concat();
        let mut record = engine.get(Space::Entries, &engine_key).unwrap().unwrap().to_vec();
        match damage {
            "digest" => record[3] ^= 1,
            "length" => record.truncate(20),
            _ => {
                engine.corrupt(Space::Entries, &engine_key, None);
                engine_key.push(b'x');
            }
        }
        engine.corrupt(Space::Entries, &engine_key, Some(Bytes::from(record)));
        let error = store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX).unwrap_err();
        assert_eq!(matches!(error, StoreError::Corrupt { .. }), damage != "key", "{error}");
        assert!(store.stop_reason().unwrap().contains("damaged"));
        assert!(store.merge(&batch).is_err());
    }
}
