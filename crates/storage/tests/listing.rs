//! Tests paginated listings with all query options against a simple model that filters and groups a map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::{Context, Entry, Expiry, Hlc, RESERVED_PREFIX, Sibling};
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{
    Batch, CountStep, Engine, GcBounds, LIST_BYTES_MAX, ListingQuery, ListingRow, MemoryEngine, Space, Store,
};

use crate::common::slow_engine::slow_store;
use crate::common::*;

/// The expiry time of each live key in milliseconds, or `None` if its value never expires.
type ExpiryByKey = BTreeMap<Vec<u8>, Option<u64>>;

fn put_with_expiry(store: &Store, key_bytes: &[u8], expires_ms: Option<u64>, time: u64) {
    let expiry = expires_ms.map_or(Expiry::NEVER, |millis| Expiry::at(Hlc::new(millis, 0)));
    let sibling = Sibling::new(dot(time, 1), key_bytes.to_vec().into(), None, expiry);
    let write = |mut entry: Entry| {
        let context: Context = entry.context().clone();
        entry.write(&context, dot(time, 1), Some(sibling.clone()));
        Ok::<_, ()>(Some(entry))
    };
    store.update(&key(key_bytes), write).unwrap();
}

/// Returns all expected rows of a query. Each row has its bytes and a flag that is true for a common prefix.
fn list_model(model: &ExpiryByKey, query: &ListingQuery) -> Vec<(Vec<u8>, bool)> {
    let mut rows: Vec<(Vec<u8>, bool)> = Vec::new();
    for (key_bytes, expires_ms) in model {
        let is_listed = key_bytes.starts_with(&query.prefix)
            && query.start.as_ref().is_none_or(|start| key_bytes >= start)
            && query.end.as_ref().is_none_or(|end| key_bytes < end)
            && expires_ms.is_none_or(|millis| millis > query.now.millis());
        if !is_listed {
            continue;
        }
        let delimiter = &query.delimiter;
        let suffix = &key_bytes[query.prefix.len()..];
        let offset = (0..suffix.len())
            .find(|offset| !delimiter.is_empty() && suffix[*offset..].starts_with(delimiter));
        let row = match offset {
            Some(offset) => (key_bytes[..query.prefix.len() + offset + delimiter.len()].to_vec(), true),
            None => (key_bytes.clone(), false),
        };
        if rows.last() != Some(&row) {
            rows.push(row);
        }
    }
    if query.reverse {
        rows.reverse();
    }
    rows
}

fn list_paged(store: &Store, query: &ListingQuery, rows_max: usize) -> Vec<(Vec<u8>, bool)> {
    let (mut query, mut rows) = (query.clone(), Vec::new());
    loop {
        let page = store.list(&query, rows_max, LIST_BYTES_MAX).unwrap();
        assert!(page.rows.len() <= rows_max.max(1));
        assert!(page.rows.len() == rows_max.max(1) || page.next.is_none(), "only the last page may be short");
        for row in page.rows {
            rows.push(match row {
                ListingRow::Key(key, entry) => {
                    assert_eq!(entry.is_some(), query.include_entries);
                    assert!(entry.is_none_or(|entry| entry.siblings()[0].value() == key.as_bytes()));
                    (key.as_bytes().to_vec(), false)
                }
                ListingRow::CommonPrefix(common_prefix) => (common_prefix.as_bytes().to_vec(), true),
            });
        }
        let Some(next) = page.next else { return rows };
        let next = Some(next.as_bytes().to_vec());
        *if query.reverse { &mut query.end } else { &mut query.start } = next;
    }
}

fn count(store: &Store, query: &ListingQuery) -> u64 {
    let (mut query, mut count) = (query.clone(), 0);
    loop {
        let step = store.count_keys(&query).unwrap();
        count += step.count;
        let Some(next) = step.next else { return count };
        query.start = Some(next);
    }
}

/// Returns the keys of a whole scan, in the form of the rows of a listing.
fn scan(store: &Store, query: &ListingQuery, records_max: usize) -> Vec<(Vec<u8>, bool)> {
    let (mut rows, mut next_token) = (Vec::new(), Some(0));
    while let Some(token) = next_token {
        let page = store.scan_keys(query, token, records_max).unwrap();
        rows.extend(page.keys.iter().map(|key| (key.as_bytes().to_vec(), false)));
        next_token = page.last_token.map(|token| token + 1);
    }
    rows.sort();
    rows
}

/// Uses a small alphabet so that keys often match prefixes, delimiters and bounds. It includes 0xff, which
/// has no successor.
fn any_key_bytes(len_max: usize) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![b'/', b'a', b'b', 0xff]), 0..=len_max)
}

prop_compose! {
    fn any_query()(
        prefix in any_key_bytes(2),
        start in prop::option::of(any_key_bytes(4)),
        end in prop::option::weighted(0.3, any_key_bytes(4)),
        reverse in any::<bool>(),
        delimiter in prop::sample::select(vec![&b""[..], b"/", b"a", b"/a", b"//", b"\xff"]),
        entries in any::<bool>(),
        now in prop::sample::select(vec![0_u64, 10, 50, 99]),
    ) -> ListingQuery {
        let (delimiter, now) = (delimiter.to_vec(), Hlc::new(now, 0));
        ListingQuery { prefix, start, end, reverse, delimiter, include_entries: entries, now, ..ListingQuery::default() }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn listing_matches_model_at_any_page_size(
        keys in prop::collection::vec((any_key_bytes(5), prop::option::weighted(0.2, 1..99_u64), any::<bool>()), 0..150),
        queries in prop::collection::vec((any_query(), 0..9_usize), 12),
    ) {
        let store = open_store(Arc::new(MemoryEngine::new()));
        let mut model = ExpiryByKey::new();
        for ((key_bytes, expires_ms, deleted), time) in keys.into_iter().zip(1_000..).filter(|((n, ..), _)| !n.is_empty()) {
            put_with_expiry(&store, &key_bytes, expires_ms, time);
            model.insert(key_bytes.clone(), expires_ms);
            if deleted && time % 5 == 0 {
                delete(&store, &key(&key_bytes), dot(time + 10_000, 1));
                model.remove(&key_bytes);
            }
        }
        for (query, rows_max) in queries {
            let rows = list_paged(&store, &query, rows_max);
            prop_assert_eq!(rows, list_model(&model, &query), "{:?} with page size {}", query, rows_max);
            let keys = list_model(&model, &ListingQuery { reverse: false, delimiter: Vec::new(), ..query.clone() });
            prop_assert_eq!(count(&store, &query), keys.len() as u64);
            let ttl_count = keys.iter().filter(|(key_bytes, _)| model[key_bytes].is_some()).count() as u64;
            prop_assert_eq!(store.count_keys_with_ttl(&query, None).unwrap(), CountStep { count: ttl_count, next: None });
            prop_assert_eq!(scan(&store, &query, 5 * rows_max), keys);
        }
    }
}

/// Adds indexed keys with damaged records, so that a listing fails if it reads any of those records.
fn add_corrupt_records(store: &Store, engine: &MemoryEngine, prefixes: &[&str], count: u64) {
    let mut batch = Batch::new();
    for key in prefixes.iter().flat_map(|prefix| (0..count).map(move |i| key(format!("{prefix}{i:06}")))) {
        let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
        put(store, &key, dot(1, 1), b"");
        batch.put(Space::Entries, engine_key, &b"x"[..]);
    }
    engine.apply(&batch).unwrap();
}

#[test]
fn common_prefix_reads_only_one_key() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    for (key_text, time) in ["a/0", "b/0", "c", "d/0"].into_iter().zip(1..) {
        put(&store, &key(key_text), dot(time, 1), key_text.as_bytes());
    }
    add_corrupt_records(&store, &engine, &["a/1", "b/1"], 20_000);
    let query = ListingQuery { delimiter: b"/".to_vec(), include_entries: true, ..ListingQuery::default() };
    let rows = list_paged(&store, &query, 2);
    let to_row = |key_text: &str| (key_text.as_bytes().to_vec(), key_text.ends_with('/'));
    assert_eq!(rows, ["a/", "b/", "c", "d/"].map(to_row));
}

#[test]
fn page_that_is_full_of_bytes_reads_no_further_value() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    put(&store, &key("a"), dot(1, 1), &[0; 1_000]);
    put(&store, &key("b"), dot(2, 1), &[0; 100_000]);
    let query = ListingQuery { include_entries: true, ..ListingQuery::default() };
    let page = store.list_reserving(&query, 10, 1_000, &mut |bytes| bytes < 100_000).unwrap();
    assert_eq!((page.rows.len(), page.next), (1, Some(key("b"))));
}

#[test]
fn reserved_keys_are_listed_only_on_request() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    let reserved_key = [RESERVED_PREFIX, b"x"].concat();
    for (key_bytes, time) in [&b"\0"[..], b"\0mangrove", &reserved_key, b"\0z", b"a"].into_iter().zip(1..) {
        put(&store, &key(key_bytes), dot(time, 1), key_bytes);
    }
    for reverse in [false, true] {
        for rows_max in 1..4 {
            let query = ListingQuery { reverse, include_entries: true, ..ListingQuery::default() };
            let mut rows = list_paged(&store, &query, rows_max);
            rows.sort_unstable();
            assert_eq!(
                rows,
                [&b"\0"[..], b"\0mangrove", b"\0z", b"a"].map(|key_bytes| (key_bytes.to_vec(), false))
            );
            let reserved = ListingQuery { list_reserved_keys: true, ..query };
            assert_eq!(list_paged(&store, &reserved, rows_max), [(reserved_key.clone(), false)]);
        }
    }
}

/// With many expired keys, a listing reads the headers of the other records instead.
#[test]
fn listings_of_keys_read_no_other_values_while_keys_expire() {
    for expired_count in [1, 20_000] {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        for i in 0..expired_count {
            put_with_expiry(&store, format!("expired{i}").as_bytes(), Some(50), 1);
        }
        for key in (0..3_000).map(|i| key(format!("k{i}"))) {
            put(&store, &key, dot(1, 1), b"value");
            let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
            let record = engine.get(Space::Entries, &engine_key).unwrap().unwrap();
            engine.corrupt(Space::Entries, &engine_key, Some(record.slice(..record.len() - 1)));
        }
        let query = ListingQuery { now: Hlc::new(50, 0), ..ListingQuery::default() };
        assert_eq!(list_paged(&store, &query, 700).len(), 3_000);
        assert_eq!((count(&store, &query), scan(&store, &query, 512).len()), (3_000, 3_000));
        assert_eq!(store.stop_reason(), None);
        assert!(store.get(&key("k0")).is_err(), "the values are not damaged");
    }
}

#[test]
fn listings_of_keys_read_no_values_that_have_a_ttl() {
    for expired_count in [1, 20_000] {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        let expired = (0..expired_count).map(|i| (key(format!("expired{i}")), 50));
        for (key, expires_ms) in expired.chain((0..300).map(|i| (key(format!("k{i}")), 51))) {
            put_with_expiry(&store, key.as_bytes(), Some(expires_ms), 1);
            let engine_key = [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat();
            let record = engine.get(Space::Entries, &engine_key).unwrap().unwrap();
            engine.corrupt(Space::Entries, &engine_key, Some(record.slice(..record.len() - 1)));
        }
        let query = ListingQuery { now: Hlc::new(50, 0), ..ListingQuery::default() };
        assert_eq!((list_paged(&store, &query, 700).len(), count(&store, &query)), (300, 300));
        assert_eq!(store.stop_reason(), None);
        assert!(store.get(&key("k0")).is_err(), "the values are not damaged");
    }
}

#[test]
fn repeated_count_reads_only_the_expiry_index() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine.clone());
    (0..20_000).for_each(|i| put_with_expiry(&store, format!("k{i:05}").as_bytes(), None, 1));
    let query = ListingQuery::default();
    assert_eq!(count(&store, &query), 20_000);
    put(&store, &key("k1"), dot(2, 1), b"");
    put(&store, &key([RESERVED_PREFIX, b"x"].concat()), dot(2, 1), b"");
    (0..2).for_each(|i| drop(delete(&store, &key(format!("k{i:05}")), dot(2, 1))));
    let reads_before = engine.range_read_count();
    assert_eq!((count(&store, &query), engine.range_read_count() - reads_before), (19_999, 2));
}

#[test]
fn count_is_right_after_a_write_during_an_earlier_count() {
    for reads_to_skip in 0..4 {
        let (engine, store) = slow_store(Duration::ZERO);
        (0..300).for_each(|i| put_with_expiry(&store, format!("k{i}").as_bytes(), None, 1));
        let writer = store.clone();
        engine.set_read_hook(reads_to_skip, move || put_with_expiry(&writer, b"new", None, 2));
        assert!((300..=301).contains(&count(&store, &ListingQuery::default())));
        assert_eq!(count(&store, &ListingQuery::default()), 301, "after {reads_to_skip} reads");
    }
}

#[test]
fn counts_of_overlapping_ranges_follow_writes_expiry_and_garbage_collection() {
    let mut rng = StdRng::seed_from_u64(1);
    let (store, mut model) = (open_store(Arc::new(MemoryEngine::new())), ExpiryByKey::new());
    let name = |number: u32| format!("{number:05}").into_bytes();
    let mut time = 1_000;
    for round in 0..150 {
        for _ in 0..if round == 0 { 15_000 } else { 20 } {
            time += 1;
            let key_bytes = name(rng.random_range(0..12_000));
            if rng.random_ratio(1, 5) {
                delete(&store, &key(&key_bytes), dot(time, 1));
                model.remove(&key_bytes);
            } else {
                let expires_ms = rng.random_ratio(1, 200).then(|| rng.random_range(1..150));
                put_with_expiry(&store, &key_bytes, expires_ms, time);
                model.insert(key_bytes, expires_ms);
            }
        }
        let now = Hlc::new(round, 0);
        if round % 3 == 0 {
            store.advance_gc(GcBounds::new(now, now), 1_000).unwrap();
        }
        let mut bound = || rng.random_bool(0.5).then(|| name(rng.random_range(0..12_000)));
        let query = ListingQuery { start: bound(), end: bound(), now, ..ListingQuery::default() };
        assert_eq!(count(&store, &query), list_model(&model, &query).len() as u64, "round {round}");
    }
}

#[test]
fn keys_only_listing_omits_expired_key_that_is_removed_concurrently() {
    let now = Hlc::new(50, 0);
    // The removal happens after each of the listing's first reads in turn.
    for reads_to_skip in 0..3 {
        let (engine, store) = slow_store(Duration::ZERO);
        put_with_expiry(&store, b"expired", Some(50), 1);
        put_with_expiry(&store, b"live", None, 2);
        let collector = store.clone();
        engine.set_read_hook(reads_to_skip, move || {
            let gc_bounds = GcBounds { horizon: now, ..GcBounds::default() };
            assert_eq!(collector.advance_gc(gc_bounds, 10).unwrap().expired, 1);
        });
        let rows = list_paged(&store, &ListingQuery { now, ..ListingQuery::default() }, 10);
        assert_eq!(rows, [(b"live".to_vec(), false)], "after {reads_to_skip} reads");
        assert!(!store.has_expired_values(now).unwrap(), "the hook did not run");
    }
}

#[test]
fn page_ends_at_scan_limit_when_keys_are_expired() {
    let store = open_store(Arc::new(MemoryEngine::new()));
    for i in 0..70_000_u64 {
        put_with_expiry(&store, format!("k{i:06}").as_bytes(), Some(5), i + 1_000);
    }
    put_with_expiry(&store, b"last", None, 100_000);
    for reverse in [false, true] {
        let mut query = ListingQuery { now: Hlc::new(9, 0), reverse, ..ListingQuery::default() };
        let (mut pages, mut rows) = (0, 0);
        loop {
            let page = store.list(&query, 10, LIST_BYTES_MAX).unwrap();
            (pages, rows) = (pages + 1, rows + page.rows.len());
            let Some(next) = page.next.map(|next| next.as_bytes().to_vec()) else { break };
            *if reverse { &mut query.end } else { &mut query.start } = Some(next);
        }
        assert_eq!((pages, rows), (2, 1));
    }
}
