//! The conformance suite for the `Engine` trait. Its cases run against every engine.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use storage::{Batch, Engine, EngineKind, INLINE_PREFIX_BYTES, MemoryEngine, Space, ValuePart, WriteOp};

use crate::common::open_engine;

struct EngineFixture {
    engine: Arc<dyn Engine>,
    _dir: Option<tempfile::TempDir>,
}

fn memory_engine() -> EngineFixture {
    EngineFixture { engine: Arc::new(MemoryEngine::new()), _dir: None }
}

fn disk_engine(kind: EngineKind) -> EngineFixture {
    let dir = tempfile::tempdir().unwrap();
    EngineFixture { engine: open_engine(kind, &dir.path().join("engine")), _dir: Some(dir) }
}

type Pair = (Vec<u8>, Vec<u8>);

fn read_range(engine: &dyn Engine, space: Space, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Vec<Pair> {
    let mut pairs = Vec::new();
    engine
        .range(space, from, to, ValuePart::Full, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
    pairs
}

fn read_space(engine: &dyn Engine, space: Space) -> Vec<Pair> {
    read_range(engine, space, Bound::Unbounded, Bound::Unbounded)
}

fn put(engine: &dyn Engine, space: Space, key: &[u8], value: &[u8]) {
    let mut batch = Batch::new();
    batch.put(space, key, value.to_vec());
    engine.apply(&batch).unwrap();
}

fn test_value(len: usize, salt: u8) -> Vec<u8> {
    (0..len).map(|i| (i % 251) as u8 ^ salt).collect()
}

fn get_returns_last_put(engine: &dyn Engine) {
    assert_eq!(engine.get(Space::Entries, b"a").unwrap(), None);
    put(engine, Space::Entries, b"a", b"1");
    put(engine, Space::Entries, b"a", b"2");
    assert_eq!(engine.get(Space::Entries, b"a").unwrap().unwrap(), &b"2"[..]);
    put(engine, Space::Entries, b"a", b"");
    assert_eq!(engine.get(Space::Entries, b"a").unwrap().unwrap(), &b""[..]);
    let mut batch = Batch::new();
    batch.remove(Space::Entries, &b"a"[..]).remove(Space::Entries, &b"never"[..]);
    engine.apply(&batch).unwrap();
    assert_eq!(engine.get(Space::Entries, b"a").unwrap(), None);
}

fn applies_batch_in_order(engine: &dyn Engine) {
    let mut batch = Batch::new();
    batch.put(Space::KeyIndex, &b"k"[..], &b"1"[..]).remove(Space::KeyIndex, &b"k"[..]);
    batch.put(Space::Entries, &b"k"[..], &b"1"[..]).put(Space::Entries, &b"k"[..], &b"2"[..]);
    engine.apply(&batch).unwrap();
    engine.apply(&Batch::new()).unwrap();
    assert_eq!(engine.get(Space::KeyIndex, b"k").unwrap(), None);
    assert_eq!(engine.get(Space::Entries, b"k").unwrap().unwrap(), &b"2"[..]);
}

fn spaces_are_independent(engine: &dyn Engine) {
    for space in Space::ALL {
        put(engine, space, b"k", &[space.index() as u8]);
    }
    for space in Space::ALL {
        assert_eq!(engine.get(space, b"k").unwrap().unwrap(), vec![space.index() as u8]);
        assert_eq!(read_space(engine, space), vec![(b"k".to_vec(), vec![space.index() as u8])]);
    }
}

fn range_is_ascending_and_respects_bounds(engine: &dyn Engine) {
    for key in [&b"b"[..], b"a", b"", b"ba", b"c", &[0xff; 9]] {
        put(engine, Space::Entries, key, key);
    }
    let keys = |from, to| {
        read_range(engine, Space::Entries, from, to).into_iter().map(|(k, _)| k).collect::<Vec<_>>()
    };
    let (included, excluded) = (Bound::Included::<&[u8]>, Bound::Excluded::<&[u8]>);
    let all_keys: Vec<&[u8]> = vec![b"", b"a", b"b", b"ba", b"c", &[0xff; 9]];
    assert_eq!(keys(Bound::Unbounded, Bound::Unbounded), all_keys);
    assert_eq!(keys(included(b"b"), excluded(b"c")), [&b"b"[..], b"ba"]);
    assert_eq!(keys(excluded(b"b"), included(b"c")), [&b"ba"[..], b"c"]);
    assert_eq!(keys(included(b"aa"), excluded(b"ab")), Vec::<Vec<u8>>::new());
    assert_eq!(keys(included(b"b"), included(b"b")), [b"b"]);
    for (from, to) in [
        (included(b"b"), excluded(b"b")),
        (excluded(b"b"), excluded(b"b")),
        (excluded(b"b"), included(b"b")),
        (included(b"c"), included(b"a")),
        (excluded(b"c"), excluded(b"a")),
    ] {
        assert_eq!(keys(from, to), Vec::<Vec<u8>>::new(), "{from:?} {to:?}");
    }
}

fn reverse_key_scan_matches_forward_range(engine: &dyn Engine) {
    let mut batch = Batch::new();
    for i in 0..2_000_u16 {
        batch.put(Space::KeyIndex, &(i.wrapping_mul(331) % 5_000).to_be_bytes()[..], &b""[..]);
    }
    engine.apply(&batch).unwrap();
    let bounds = [0_u16, 1, 700, 701, 4_998, 4_999, 9_000].map(u16::to_be_bytes);
    let all_bounds = || {
        let both_kinds = |b| [Bound::Included(b), Bound::Excluded(b)];
        bounds.iter().flat_map(move |b| both_kinds(&b[..])).chain([Bound::Unbounded])
    };
    for (from, to) in all_bounds().flat_map(|from| all_bounds().map(move |to| (from, to))) {
        let mut expected: Vec<Vec<u8>> =
            read_range(engine, Space::KeyIndex, from, to).into_iter().map(|(k, _)| k).collect();
        expected.reverse();
        let mut visited = Vec::new();
        let mut visit = |key: &[u8]| {
            visited.push(key.to_vec());
            if visited.len() == 900 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        engine.range_keys_rev(Space::KeyIndex, from, to, &mut visit).unwrap();
        expected.truncate(900);
        assert_eq!(visited, expected, "{from:?} {to:?}");
    }
}

fn visitor_can_stop_range_scan(engine: &dyn Engine) {
    for i in 0..100_u8 {
        put(engine, Space::Entries, &[i], &[i]);
    }
    let mut visit_count = 0;
    engine
        .range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Full, &mut |_, _| {
            visit_count += 1;
            if visit_count == 7 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .unwrap();
    assert_eq!(visit_count, 7);
}

fn values_of_any_size_round_trip(engine: &dyn Engine) {
    let sizes =
        [0, 1, 63, 64, 65, 4096, 16 << 10, (16 << 10) + 1, 32 << 10, (32 << 10) + 1, 100_000, 1 << 20];
    for (i, size) in sizes.into_iter().enumerate() {
        put(engine, Space::Entries, &[i as u8], &test_value(size, i as u8));
    }
    engine.flush().unwrap();
    for (i, size) in sizes.into_iter().enumerate() {
        assert!(
            engine.get(Space::Entries, &[i as u8]).unwrap().unwrap() == test_value(size, i as u8),
            "{size} bytes"
        );
    }
    for ((_, actual), (i, size)) in
        read_space(engine, Space::Entries).into_iter().zip(sizes.into_iter().enumerate())
    {
        assert!(actual == test_value(size, i as u8), "{size} bytes in a range");
    }
}

fn value_can_grow_and_shrink(engine: &dyn Engine) {
    for (salt, size) in [10, 40_000, 20_000, 20_000, 5, 300_000, 0].into_iter().enumerate() {
        put(engine, Space::Entries, b"k", &test_value(size, salt as u8));
        assert!(engine.get(Space::Entries, b"k").unwrap().unwrap() == test_value(size, salt as u8));
    }
}

fn prefix_read_returns_at_least_requested_bytes(engine: &dyn Engine) {
    for size in [0, 10, 16 << 10, 40_000] {
        put(engine, Space::Entries, b"k", &test_value(size, 1));
        // Empty the write buffer first, because a value that is still in it is returned in full.
        if let Some(buffer) = engine.as_buffer() {
            buffer.close_log().unwrap();
        }
        let mut small = Vec::new();
        let mut visit = |_: &[u8], value: &[u8]| {
            small = value.to_vec();
            ControlFlow::Continue(())
        };
        engine
            .range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::InlineOrPrefix, &mut visit)
            .unwrap();
        assert_eq!(small, test_value(size, 1)[..if size > 16 << 10 { INLINE_PREFIX_BYTES } else { size }]);
        let prefix = engine.get_value_head(Space::Entries, b"k").unwrap().unwrap();
        assert!(
            prefix.len() >= INLINE_PREFIX_BYTES.min(size) && test_value(size, 1).starts_with(&prefix),
            "value of {size} bytes"
        );
        assert_eq!(engine.get_value_head(Space::Entries, b"other").unwrap(), None);
        for requested in [0, 16, INLINE_PREFIX_BYTES, INLINE_PREFIX_BYTES + 1, 39_000, 1 << 20] {
            let mut actual = Vec::new();
            let mut visit = |_: &[u8], value: &[u8]| {
                actual = value.to_vec();
                ControlFlow::Continue(())
            };
            engine
                .range(
                    Space::Entries,
                    Bound::Unbounded,
                    Bound::Unbounded,
                    ValuePart::Prefix(requested),
                    &mut visit,
                )
                .unwrap();
            assert!(actual.len() >= requested.min(size), "{requested} of {size}");
            assert!(test_value(size, 1).starts_with(&actual));
        }
    }
}

#[test]
fn get_small_returns_only_prefix_of_large_value_on_disk() {
    for EngineFixture { engine, .. } in &[EngineKind::Sled, EngineKind::Fjall].map(disk_engine) {
        put(&**engine, Space::Entries, b"k", &test_value(1 << 20, 1));
        engine.flush().unwrap();
        let prefix = engine.get_value_head(Space::Entries, b"k").unwrap().unwrap();
        assert_eq!(prefix, test_value(1 << 20, 1)[..INLINE_PREFIX_BYTES]);
    }
}

fn inserts_and_removes_many_keys(engine: &dyn Engine) {
    let key = |i: u32| (i.wrapping_mul(2_654_435_761)).to_be_bytes();
    for chunk in 0..20_u32 {
        let mut batch = Batch::new();
        for i in chunk * 100..(chunk + 1) * 100 {
            batch.put(Space::Entries, key(i), i.to_be_bytes().to_vec());
        }
        engine.apply(&batch).unwrap();
    }
    for i in (0..2000).step_by(2) {
        let mut batch = Batch::new();
        batch.remove(Space::Entries, key(i));
        engine.apply(&batch).unwrap();
    }
    engine.flush().unwrap();
    let expected: BTreeMap<Vec<u8>, Vec<u8>> =
        (1..2000).step_by(2).map(|i| (key(i).to_vec(), i.to_be_bytes().to_vec())).collect();
    assert_eq!(read_space(engine, Space::Entries), expected.into_iter().collect::<Vec<_>>());
}

/// Consumes an index like a queue, as garbage collection does: the first rows are read and removed until none
/// remain, while new rows are appended.
fn index_can_be_drained_from_front(engine: &dyn Engine) {
    for space in [Space::Expiry, Space::Tombstones] {
        (0..500_u32).for_each(|i| put(engine, space, &i.to_be_bytes(), b""));
        let (mut removed, mut next) = (Vec::new(), 500_u32);
        loop {
            let mut front_keys = Vec::new();
            let mut visit = |key: &[u8], _: &[u8]| {
                front_keys.push(key.to_vec());
                if front_keys.len() < 7 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            engine
                .range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)
                .unwrap();
            if front_keys.is_empty() {
                break;
            }
            let mut batch = Batch::new();
            for key in &front_keys {
                batch.remove(space, &key[..]);
            }
            if next < 600 {
                batch.put(space, next.to_be_bytes(), &b""[..]);
                next += 1;
            }
            engine.apply(&batch).unwrap();
            removed.extend(front_keys);
        }
        let expected: Vec<Vec<u8>> = (0..next).map(|i| i.to_be_bytes().to_vec()).collect();
        assert!(removed == expected && next > 550);
        // A scan must also find rows that are inserted before the drained position.
        for i in [300_u32, 2] {
            put(engine, space, &i.to_be_bytes(), b"");
            assert_eq!(read_space(engine, space).first().unwrap().0, i.to_be_bytes());
        }
    }
}

fn threads_read_their_own_writes(engine: &dyn Engine) {
    std::thread::scope(|scope| {
        for thread in 0..4_u8 {
            scope.spawn(move || {
                for i in 0..200_u8 {
                    // Every second value is large, so threads write and remove chunks concurrently.
                    let bytes = test_value(if i % 2 == 0 { 10 } else { 20_000 }, i);
                    put(engine, Space::Entries, &[thread, i % 8], &bytes);
                    assert!(engine.get(Space::Entries, &[thread, i % 8]).unwrap().unwrap() == bytes);
                }
                engine.flush().unwrap();
            });
        }
    });
    assert_eq!(read_space(engine, Space::Entries).len(), 4 * 8);
}

/// A reader of a large value that is being replaced must see one complete version, never a mixture.
fn readers_never_see_torn_value(engine: &dyn Engine) {
    put(engine, Space::Entries, b"k", &[0; 50_000]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for i in 1..=100_u8 {
                put(engine, Space::Entries, b"k", &vec![i; 50_000 + usize::from(i)]);
            }
        });
        while !writer.is_finished() {
            let actual = engine.get(Space::Entries, b"k").unwrap().unwrap();
            let i = actual[0];
            assert_eq!(actual.len(), 50_000 + usize::from(i));
            assert!(actual.iter().all(|byte| *byte == i));
            assert_eq!(read_space(engine, Space::Entries).len(), 1);
        }
    });
}

/// Bypasses the write buffer, which would otherwise serve most reads of a value that is being replaced.
#[test]
fn unbuffered_fjall_readers_never_see_torn_value() {
    let dir = tempfile::tempdir().unwrap();
    let opened = storage::FjallEngine::open(&dir.path().join("engine"), &Default::default()).unwrap();
    readers_never_see_torn_value(&opened.engine);
}

fn any_write() -> impl Strategy<Value = WriteOp> {
    let key = prop::collection::vec(any::<u8>(), 0..3);
    let len = prop_oneof![6 => 0..100_usize, 1 => 16_300..16_500_usize, 1 => 30_000..60_000_usize];
    let space = prop::sample::select(Space::ALL.to_vec());
    (space, key, prop::option::weighted(0.7, (len, any::<u8>()))).prop_map(|(space, key, new_value)| {
        match new_value {
            Some((len, salt)) => WriteOp::Put { space, key: key.into(), value: test_value(len, salt).into() },
            None => WriteOp::Remove { space, key: key.into() },
        }
    })
}

fn random_batches_match_model(engine: &dyn Engine) {
    let mut model: BTreeMap<(Space, Vec<u8>), Vec<u8>> = BTreeMap::new();
    let cases = prop::collection::vec(prop::collection::vec(any_write(), 0..8), 30);
    let mut runner = TestRunner::deterministic();
    for batches in (0..4).map(|_| cases.new_tree(&mut runner).unwrap().current()) {
        for writes in batches {
            let mut batch = Batch::new();
            for write in writes {
                match write {
                    WriteOp::Put { space, key, value } => {
                        model.insert((space, key.to_vec()), value.to_vec());
                        batch.put(space, key, value);
                    }
                    WriteOp::Remove { space, key } => {
                        model.remove(&(space, key.to_vec()));
                        batch.remove(space, key);
                    }
                }
            }
            engine.apply(&batch).unwrap();
        }
        for space in Space::ALL {
            let expected: Vec<Pair> = model
                .iter()
                .filter(|((s, _), _)| *s == space)
                .map(|((_, k), v)| (k.clone(), v.clone()))
                .collect();
            assert!(read_space(engine, space) == expected, "{space:?}");
        }
        engine.flush().unwrap();
    }
}

macro_rules! suite {
    ($($case:ident),* $(,)?) => {
        mod on_memory {
            $(#[test] fn $case() { super::$case(&*super::memory_engine().engine); })*
        }
        mod on_fjall {
            $(#[test] fn $case() { super::$case(&*super::disk_engine(storage::EngineKind::Fjall).engine); })*
        }
        mod on_sled {
            $(#[test] fn $case() { super::$case(&*super::disk_engine(storage::EngineKind::Sled).engine); })*
        }
    };
}

use proptest::strategy::ValueTree;

suite! {
    get_returns_last_put,
    applies_batch_in_order,
    spaces_are_independent,
    range_is_ascending_and_respects_bounds,
    reverse_key_scan_matches_forward_range,
    visitor_can_stop_range_scan,
    values_of_any_size_round_trip,
    value_can_grow_and_shrink,
    prefix_read_returns_at_least_requested_bytes,
    inserts_and_removes_many_keys,
    index_can_be_drained_from_front,
    threads_read_their_own_writes,
    readers_never_see_torn_value,
    random_batches_match_model,
}
