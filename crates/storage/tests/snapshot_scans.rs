//! Tests snapshot reads on all engines. Scanning many spans (token ranges) in one call must match scanning
//! them individually, and later writes must not affect a snapshot's entries or sketch cells.

use std::sync::Arc;
use std::time::Duration;

use merkle::{SketchCells, SketchField, SnapshotEntry, SnapshotReader};
use proptest::{collection::vec, prelude::*};
use storage::{Engine, EngineKind, MemoryEngine, Store, StoreSnapshot};

use crate::common::slow_engine::slow_store;
use crate::common::{DIGEST_KEY, delete, dot, key, on_each_engine, open_engine, open_store, put};

const KEY_COUNT: u64 = 3_000;

/// Reads all entries of the spans with `scan_many`, page by page. Each entry is paired with the index of its
/// span.
fn read_spans_batched(
    snapshot: &StoreSnapshot<'_>,
    spans: &[(u64, u64)],
    limit: usize,
) -> Vec<(usize, SnapshotEntry)> {
    let mut rows: Vec<(usize, SnapshotEntry)> = Vec::new();
    let (mut span_index, mut after) = (0, None);
    while span_index < spans.len() {
        let resume: Option<(u64, Box<[u8]>)> = after.take();
        let resume = resume.as_ref().map(|(token, key)| (*token, &**key));
        let len_before = rows.len();
        snapshot
            .scan_many(&spans[span_index..], resume, limit, &mut |offset, token, key, digest| {
                rows.push((span_index + offset, (token, key.into(), digest)));
            })
            .unwrap();
        assert!(rows.len() - len_before <= limit);
        if rows.len() - len_before < limit {
            break;
        }
        let (last_span, (token, key, _)) = rows.last().unwrap();
        (span_index, after) = (*last_span, Some((*token, key.clone())));
    }
    rows
}

fn read_spans_individually(
    snapshot: &StoreSnapshot<'_>,
    spans: &[(u64, u64)],
) -> Vec<(usize, SnapshotEntry)> {
    let rows = spans.iter().enumerate().flat_map(|(span_index, (first, last))| {
        let rows = snapshot.entries(*first, *last, None, usize::MAX).unwrap();
        rows.into_iter().map(move |row| (span_index, row))
    });
    rows.collect()
}

/// Reads all entries of the spans with `read_spans`, and checks each value against the store.
fn read_span_pages(
    store: &Store,
    snapshot: &StoreSnapshot<'_>,
    spans: &[(u64, u64)],
    bytes_max: usize,
) -> Vec<SnapshotEntry> {
    let (mut entries, mut spans) = (Vec::new(), spans.to_vec());
    while !spans.is_empty() {
        let page = snapshot.read_spans(&spans, bytes_max).unwrap();
        spans.retain(|(_, last)| *last > page.last_token());
        spans.iter_mut().for_each(|(first, _)| *first = (*first).max(page.last_token() + 1));
        for row in page.verify().unwrap() {
            let current = store.get_many(std::slice::from_ref(&row.key), 1).unwrap().remove(0);
            let unchanged = current.filter(|stored| stored.digest == row.digest);
            assert_eq!(snapshot.are_unchanged(&[(row.token, row.key.as_bytes())]), [unchanged.is_some()]);
            assert_eq!(row.stored_entry, unchanged);
            entries.push((row.token, row.key.as_bytes().into(), row.digest));
        }
    }
    entries
}

/// Builds ascending, disjoint spans from unsorted bounds. If `dense` is set, the spans are packed into a
/// small part of the token space.
fn spans_from_bounds(mut bounds: Vec<u64>, dense: bool) -> Vec<(u64, u64)> {
    if dense {
        bounds.iter_mut().for_each(|bound| *bound >>= 6);
    }
    bounds.sort_unstable();
    bounds.dedup();
    bounds.as_chunks().0.iter().map(|[start, end]| (*start, end - 1)).collect()
}

fn filled_store(engine: Arc<dyn Engine>) -> Store {
    let store = open_store(engine);
    (0..KEY_COUNT).for_each(|n| _ = put(&store, &key(n.to_string()), dot(1, 1), b"a value"));
    store
}

fn apply_write(store: &Store, n: u64, kind: u8) {
    let test_key = key(n.to_string());
    _ = match kind {
        0 => delete(store, &test_key, dot(2, 1)),
        1 => store.update(&test_key, |_| Ok::<_, ()>(Some(model::Entry::default()))).unwrap(),
        _ => put(store, &test_key, dot(3, 1), b"another"),
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn batched_span_scan_matches_individual_scans(
        bounds in vec(any::<u64>(), 0..300),
        dense in any::<bool>(),
        limit in prop_oneof![1..40_usize, Just(1_024)],
        writes in vec((0..KEY_COUNT + 200, 0..3_u8), 0..60),
    ) {
        let store = filled_store(Arc::new(MemoryEngine::new()));
        let (id, _) = store.take_snapshot().unwrap();
        let snapshot = store.snapshot(id);
        let spans = spans_from_bounds(bounds, dense);
        let expected = read_spans_individually(&snapshot, &spans);
        prop_assert_eq!(&read_spans_batched(&snapshot, &spans, limit), &expected);
        writes.into_iter().for_each(|(n, kind)| apply_write(&store, n, kind));
        prop_assert_eq!(&read_spans_batched(&snapshot, &spans, limit), &expected);
        prop_assert_eq!(&read_spans_individually(&snapshot, &spans), &expected);
        let expected: Vec<_> = expected.into_iter().map(|(_, entry)| entry).collect();
        prop_assert_eq!(read_span_pages(&store, &snapshot, &spans, limit * 100), expected);
        store.release_snapshot(id);
        prop_assert_eq!(snapshot.are_unchanged(&[(0, b"key")]), [false]);
    }
}

#[test]
fn writes_during_a_page_read_neither_wait_nor_change_the_page() {
    let interruptions: [fn(&Store); 3] = [
        // More keys change than a page can hold.
        |store| (0..2 * KEY_COUNT).for_each(|n| apply_write(store, n, (n % 3) as u8)),
        // Keys that the snapshot lacks disappear again.
        |store| (10_000..10_100).for_each(|n| apply_write(store, n, 1)),
        // Tombstones are stored as already collected.
        |store| {
            let time = dot(5, 1).hlc;
            store.advance_gc(storage::GcBounds::new(time, time), usize::MAX).unwrap();
            (20_000..20_100).for_each(|n| apply_write(store, n, 0));
            assert_eq!(store.tombstone_stats().awaiting_purge, 100);
        },
    ];
    for interrupt in interruptions {
        let (engine, store) = slow_store(Duration::ZERO);
        (0..500).for_each(|n| _ = put(&store, &key(n.to_string()), dot(1, 1), b"a value"));
        let snapshot = store.snapshot(store.take_snapshot().unwrap().0);
        // The writes happen between the scans of these two spans.
        let spans = [(0, 1 << 62), (3 << 62, u64::MAX)];
        let expected = read_span_pages(&store, &snapshot, &spans, usize::MAX);
        (10_000..10_100).for_each(|n| apply_write(&store, n, 2));
        let (writer, seq) = (Arc::clone(&store), store.last_seq());
        engine.set_read_hook(0, move || interrupt(&writer));
        assert_eq!(read_span_pages(&store, &snapshot, &spans, usize::MAX), expected);
        assert!(store.last_seq() > seq);
    }
}

#[test]
fn snapshot_rows_ignore_later_writes() {
    for bytes_max in [1, 5_000, usize::MAX] {
        let engine = Arc::new(MemoryEngine::new());
        let store = filled_store(engine.clone());
        put(&store, &key("large"), dot(2, 1), &[7; 20_000]);
        let expected = storage::read_all(&*engine, &DIGEST_KEY).unwrap();
        let snapshot = store.snapshot(store.take_snapshot().unwrap().0);
        let (mut rows, mut next_token, mut write_numbers) = (Vec::new(), Some(0), 0..400);
        while let Some(first) = next_token {
            write_numbers.by_ref().take(50).for_each(|n| apply_write(&store, n * 11, n as u8 % 3));
            let page = snapshot.read_spans(&[(first, u64::MAX)], bytes_max).unwrap();
            let (continuation, page) = (page.last_token().checked_add(1), page.verify().unwrap());
            assert!(page.iter().filter(|row| row.stored_entry.is_some()).count() <= bytes_max.div_ceil(50));
            rows.extend(page);
            next_token = continuation;
        }
        assert_eq!(rows.len(), expected.len());
        for (row, (key, entry)) in rows.iter().zip(&expected) {
            assert_eq!(
                (row.token, &row.key, row.digest),
                (key.token().0, key, entry.digest(key, &DIGEST_KEY))
            );
            match &row.stored_entry {
                stored if key.as_bytes() == b"large" => assert_eq!(*stored, None),
                Some(stored) => assert_eq!(&stored.entry, entry),
                None => assert_ne!(store.get(key).unwrap().as_ref(), Some(entry)),
            }
        }
        assert!(rows.iter().any(|row| row.stored_entry.is_none()));
    }
}

/// Computes the first `len` sketch cells of these entries.
fn cells_of(entries: &[SnapshotEntry], len: usize) -> SketchCells {
    let mut cells = SketchCells::empty(SketchField::Small, 0, len);
    entries.iter().for_each(|(token, _, digest)| cells.update(*token, None, Some(*digest)));
    cells
}

fn check_snapshot_cells(store: &Store) {
    let (id, _) = store.take_snapshot().unwrap();
    let snapshot = store.snapshot(id);
    let cell_count = 3 << snapshot.tree_summary().unwrap().leaf_bits;
    let expected = cells_of(&snapshot.entries(0, u64::MAX, None, usize::MAX).unwrap(), cell_count);
    assert_eq!(snapshot.cells(0, cell_count).unwrap(), expected);
    // Change some existing keys, and add enough new keys to make the tree grow twice.
    (0..3 * KEY_COUNT).for_each(|n| apply_write(store, n * 2, (n % 3) as u8 * 2));
    while store.maintain().unwrap() {}
    assert_eq!(snapshot.cells(0, cell_count).unwrap(), expected);
    let (new_id, _) = store.take_snapshot().unwrap();
    let new_snapshot = store.snapshot(new_id);
    let new_cell_count = 3 << new_snapshot.tree_summary().unwrap().leaf_bits;
    assert!(new_cell_count > cell_count, "the tree should have grown");
    let entries = new_snapshot.entries(0, u64::MAX, None, usize::MAX).unwrap();
    assert_eq!(new_snapshot.cells(0, new_cell_count).unwrap(), cells_of(&entries, new_cell_count));
}

#[test]
fn snapshot_cells_ignore_later_writes_in_memory() {
    check_snapshot_cells(&filled_store(Arc::new(MemoryEngine::new())));
}

on_each_engine!(snapshot_cells_and_spans_are_consistent_on_disk);

fn snapshot_cells_and_spans_are_consistent_on_disk(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(open_engine(kind, &dir.path().join("engine")));
    let (id, _) = store.take_snapshot().unwrap();
    let snapshot = store.snapshot(id);
    let spans =
        spans_from_bounds((1..200).map(|n: u64| n.wrapping_mul(0x9E37_79B9_7F4A_7C15)).collect(), true);
    assert_eq!(read_spans_batched(&snapshot, &spans, 7), read_spans_individually(&snapshot, &spans));
    check_snapshot_cells(&store);
}
