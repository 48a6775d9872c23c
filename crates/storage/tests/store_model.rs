//! A model-based test that compares the store with a plain map. After any sequence of writes, crashes and
//! restarts, the root, counts, listings and snapshots must match the map.

use std::collections::BTreeMap;
use std::sync::Arc;

use merkle::{RangeDigest, SnapshotReader, TokenPrefix};
use model::{Entry, Key};
use proptest::prelude::*;
use storage::{MemoryEngine, Seq, SnapshotId, Store};

use crate::common::*;

#[derive(Debug, Clone)]
enum Step {
    Put(u16),
    /// A put of a value that is large enough for an amendment.
    PutLarge(u16),
    UpdateTtl(u16),
    Delete(u16),
    /// A batch of entries from another replica, including concurrent values and entries that the store
    /// already has.
    Merge(Vec<(u16, u8)>),
    /// Updates whose closure leaves the entry unchanged or returns an error.
    NoOpUpdate(u16),
    Remove(u16),
    /// Writes to many keys, which make the tree grow. The fields are the first key number and the count.
    Burst(u16, u16),
    Maintain,
    Flush,
    Reopen,
    /// A crash that preserves about this fraction of the unflushed writes.
    Crash(f64),
    TakeSnapshot,
    ReleaseSnapshot(prop::sample::Index),
    CheckSnapshot(prop::sample::Index, u64, u64, usize),
    List(Vec<u8>, usize),
}

fn any_steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..40_u16;
    let any_step = prop_oneof![
        8 => key.clone().prop_map(Step::Put),
        4 => (0..4_u16).prop_map(Step::PutLarge),
        6 => (0..4_u16).prop_map(Step::UpdateTtl),
        4 => key.clone().prop_map(Step::Delete),
        4 => prop::collection::vec((key.clone(), 0..5_u8), 0..12).prop_map(Step::Merge),
        1 => key.clone().prop_map(Step::NoOpUpdate),
        1 => key.prop_map(Step::Remove),
        1 => (0..2000_u16, 50..250_u16).prop_map(|(from, count)| Step::Burst(from, count)),
        1 => Just(Step::Maintain),
        2 => Just(Step::Flush),
        1 => Just(Step::Reopen),
        2 => (0.0..1.0_f64).prop_map(Step::Crash),
        2 => Just(Step::TakeSnapshot),
        1 => any::<prop::sample::Index>().prop_map(Step::ReleaseSnapshot),
        3 => (any::<prop::sample::Index>(), any::<u64>(), any::<u64>(), 1..70_usize)
            .prop_map(|(i, a, b, limit)| Step::CheckSnapshot(i, a, b, limit)),
        1 => (prop::collection::vec(b'0'..=b'3', 0..2), 1..10_usize).prop_map(|(prefix, limit)| Step::List(prefix, limit)),
    ];
    prop::collection::vec(any_step, 1..60)
}

fn nth_key(i: u16) -> Key {
    key(format!("{}/{i}", i % 4))
}

struct World {
    engine: Arc<MemoryEngine>,
    store: Store,
    expected: EntryMap,
    /// The state at the last flush, followed by the state after each later write.
    states_since_flush: Vec<EntryMap>,
    snapshots: BTreeMap<SnapshotId, EntryMap>,
    time: u64,
}

impl World {
    fn new() -> World {
        let engine = Arc::new(MemoryEngine::new());
        let store = open_store(engine.clone());
        World {
            engine,
            store,
            expected: EntryMap::new(),
            states_since_flush: vec![EntryMap::new()],
            snapshots: BTreeMap::new(),
            time: 0,
        }
    }

    fn record_write(&mut self, key: Key, entry: Entry, changed: bool) {
        if changed {
            self.expected.insert(key, entry);
            self.states_since_flush.push(self.expected.clone());
        }
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    fn write(&mut self, key: Key, value: Option<Vec<u8>>) {
        let dot = dot(self.tick(), 1);
        let seq_before = self.store.last_seq();
        let expected =
            with_write(self.expected.get(&key).cloned().unwrap_or_default(), dot, value.as_deref());
        let updated = match value {
            Some(value) => put(&self.store, &key, dot, &value),
            None => delete(&self.store, &key, dot),
        };
        assert_eq!((updated.entry.clone(), updated.changed), (expected, true));
        assert_eq!(updated.seq, Seq(seq_before.0 + 1));
        self.record_write(key, updated.entry, true);
    }

    fn merge(&mut self, specs: Vec<(u16, u8)>) {
        let batch: Vec<(Key, Entry)> = specs
            .into_iter()
            .map(|(i, kind)| {
                let local = self.expected.get(&nth_key(i)).cloned().unwrap_or_default();
                let time = self.tick();
                let remote = match kind {
                    0 => local,
                    1 => with_write(local, dot(time, 2), None),
                    4 => Entry::default(),
                    _ => single_value(dot(time, u64::from(kind)), &time.to_be_bytes()),
                };
                (nth_key(i), remote)
            })
            .collect();
        let outcome = self.store.merge(&batch).unwrap();
        assert_eq!((outcome.dot_collisions, outcome.seq), (0, self.store.last_seq()));
        // The store writes entries in token order, and entries for the same key in batch order.
        let mut in_order: Vec<_> = batch.into_iter().zip(outcome.changed).collect();
        in_order.sort_by_key(|((key, _), _)| (key.token(), key.clone()));
        for ((key, remote), changed) in in_order {
            let mut local = self.expected.get(&key).cloned().unwrap_or_default();
            assert_eq!(local.merge(&remote).changed, changed);
            self.record_write(key, local, changed);
        }
    }

    fn check_no_op_update(&mut self, key: &Key) {
        let seq_before = self.store.last_seq();
        let skipped = self.store.update(key, |_| Ok::<_, ()>(None)).unwrap();
        assert_eq!((skipped.changed, skipped.seq), (false, seq_before));
        assert_eq!(skipped.entry, self.expected.get(key).cloned().unwrap_or_default());
        let unchanged = self.store.update(key, |entry| Ok::<_, ()>(Some(entry))).unwrap();
        assert_eq!(unchanged, skipped);
        assert!(self.store.update(key, |_| Err("no")).is_err());
        assert_eq!(self.store.last_seq(), seq_before);
    }

    fn remove(&mut self, key: &Key) {
        let removed = self.store.update(key, |_| Ok::<_, ()>(Some(Entry::default()))).unwrap();
        assert_eq!(removed.changed, self.expected.remove(key).is_some());
        self.states_since_flush.push(self.expected.clone());
    }

    fn flush(&mut self) {
        self.store.flush().unwrap();
        assert_eq!(self.store.durable_seq(), self.store.last_seq());
        self.states_since_flush = vec![self.expected.clone()];
    }

    fn reopen(&mut self) {
        self.store = open_store(self.engine.clone());
        self.snapshots.clear();
        let report = self.store.open_report();
        assert_eq!(
            (report.intact_record_count, report.damaged_count, report.key_index_rows_added),
            (self.expected.len() as u64, 0, 0)
        );
        self.states_since_flush = vec![self.expected.clone()];
        assert_eq!(self.engine.unflushed_count(), 0, "opening should flush all visible data");
    }

    /// Simulates a crash, and checks that the store is in a state that it has had since the last flush.
    fn crash(&mut self, surviving_fraction: f64) {
        self.engine.crash_keeping((self.engine.unflushed_count() as f64 * surviving_fraction) as usize);
        self.store = open_store(self.engine.clone());
        self.snapshots.clear();
        let root = self.store.root();
        let state_index = self.states_since_flush.iter().rposition(|state| root_of(state) == root);
        self.expected = self.states_since_flush[state_index.expect("unexpected state after crash")].clone();
        self.states_since_flush = vec![self.expected.clone()];
        assert_eq!(self.store.open_report().key_index_rows_added, 0);
    }

    fn take_snapshot(&mut self) {
        match self.store.take_snapshot() {
            Ok((id, seq)) => {
                assert_eq!(seq, self.store.last_seq());
                self.snapshots.insert(id, self.expected.clone());
            }
            Err(error) => assert_eq!(self.snapshots.len(), storage::SNAPSHOTS_MAX, "{error}"),
        }
    }

    fn pick_snapshot(&self, index: prop::sample::Index) -> Option<(SnapshotId, &EntryMap)> {
        let snapshots: Vec<_> = self.snapshots.iter().collect();
        (!snapshots.is_empty()).then(|| *index.get(&snapshots)).map(|(id, contents)| (*id, contents))
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Put(i) => self.write(nth_key(i), Some(i.to_be_bytes().to_vec())),
            Step::PutLarge(i) => self.write(nth_key(i), Some(random_bytes(17_000, self.time))),
            Step::UpdateTtl(i) => {
                let (key, dot) = (nth_key(i), dot(self.tick(), 1));
                let expected = with_ttl_update(self.expected.get(&key).cloned().unwrap_or_default(), dot);
                assert_eq!(update_ttl(&self.store, &key, dot).entry, expected);
                self.record_write(key, expected, true);
            }
            Step::Delete(i) => self.write(nth_key(i), None),
            Step::Merge(specs) => self.merge(specs),
            Step::NoOpUpdate(i) => self.check_no_op_update(&nth_key(i)),
            Step::Remove(i) => self.remove(&nth_key(i)),
            Step::Burst(from, count) => {
                (from..from + count).for_each(|i| self.write(nth_key(i), Some(vec![1])))
            }
            Step::Maintain => drop(self.store.maintain().unwrap()),
            Step::Flush => self.flush(),
            Step::Reopen => self.reopen(),
            Step::Crash(surviving_fraction) => self.crash(surviving_fraction),
            Step::TakeSnapshot => self.take_snapshot(),
            Step::ReleaseSnapshot(index) => {
                if let Some((id, _)) = self.pick_snapshot(index) {
                    self.store.release_snapshot(id);
                    assert!(self.store.snapshot(id).root().is_err());
                    self.snapshots.remove(&id);
                }
            }
            Step::CheckSnapshot(index, a, b, limit) => {
                if let Some((id, contents)) = self.pick_snapshot(index) {
                    check_snapshot(&self.store, id, contents, a, b, limit);
                }
            }
            Step::List(prefix, limit) => {
                let listed = list_all(&self.store, &prefix, limit);
                let expected =
                    live_entries(&self.expected).filter(|(key, _)| key.as_bytes().starts_with(&prefix));
                assert!(listed.iter().map(|(k, e)| (k, e)).eq(expected));
            }
        }
    }
}

/// Checks a snapshot against the contents at the time it was taken: its root, range digests, paginated scans
/// and point lookups. The tokens `a` and `b` select the ranges to check.
fn check_snapshot(store: &Store, id: SnapshotId, contents: &EntryMap, a: u64, b: u64, limit: usize) {
    let snapshot = store.snapshot(id);
    let mut expected: Vec<(u64, Box<[u8]>, u128)> =
        contents.iter().map(|(k, e)| (k.token().0, k.as_bytes().into(), e.digest(k, &DIGEST_KEY))).collect();
    expected.sort();
    let sum = |prefix: TokenPrefix| {
        expected
            .iter()
            .filter(|(token, ..)| prefix.contains(*token))
            .fold(RangeDigest::ZERO, |sum, (.., digest)| sum.add(RangeDigest::from_entry(*digest)))
    };
    let summary = snapshot.tree_summary().unwrap();
    assert_eq!(summary.root, root_of(contents));
    let prefixes: Vec<TokenPrefix> = (0..=summary.leaf_bits)
        .flat_map(|bits| [TokenPrefix::containing(a, bits), TokenPrefix::containing(b, bits)])
        .collect();
    assert_eq!(
        snapshot.ranges(&prefixes).unwrap(),
        prefixes.iter().map(|prefix| sum(*prefix)).collect::<Vec<_>>()
    );

    for (first, last) in [(0, u64::MAX), (a.min(b), a.max(b)), (a, a), (b.saturating_add(1), b)] {
        let mut all_pages: Vec<(u64, Box<[u8]>, u128)> = Vec::new();
        loop {
            let after = all_pages.last().map(|(token, key, _)| (*token, key.clone()));
            let page = snapshot.entries(first, last, after.as_ref().map(|(t, k)| (*t, &**k)), limit).unwrap();
            assert!(page.len() <= limit);
            let mut scanned = Vec::new();
            let mut visit = |token, key: &[u8], digest| scanned.push((token, key.into(), digest));
            snapshot.scan(first, last, after.as_ref().map(|(t, k)| (*t, &**k)), limit, &mut visit).unwrap();
            assert_eq!(scanned, page);
            let has_more = page.len() == limit;
            all_pages.extend(page);
            if !has_more {
                break;
            }
        }
        let expected_in_range: Vec<_> =
            expected.iter().filter(|(token, ..)| (first..=last).contains(token)).cloned().collect();
        assert_eq!(all_pages, expected_in_range);
    }
    for i in 0..60 {
        let key = nth_key(i);
        let expected = contents.get(&key).map(|entry| entry.digest(&key, &DIGEST_KEY));
        assert_eq!(snapshot.entry_digest(key.token().0, key.as_bytes()).unwrap(), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn store_matches_model(steps in any_steps()) {
        let mut world = World::new();
        for step in steps {
            world.apply(step);
            assert_eq!(world.store.root(), root_of(&world.expected));
            assert_eq!(world.store.counts(), counts_of(&world.expected));
        }
        assert_contents(&world.store, &world.expected);
        for (id, contents) in &world.snapshots {
            check_snapshot(&world.store, *id, contents, 1 << 62, 3 << 62, 7);
        }
        world.reopen();
        assert_contents(&world.store, &world.expected);
    }
}

#[test]
fn tree_grows_while_snapshot_is_open() {
    let mut world = World::new();
    (0..100).for_each(|i| world.write(nth_key(i), Some(vec![0])));
    world.take_snapshot();
    let (id, contents) = world.snapshots.iter().next().map(|(id, state)| (*id, state.clone())).unwrap();
    let leaf_bits_before = world.store.snapshot(id).tree_summary().unwrap().leaf_bits;
    for i in 100..6000 {
        world.expected.clear();
        world.states_since_flush.clear();
        world.write(nth_key(i), Some(vec![0]));
        if i % 997 == 0 {
            check_snapshot(&world.store, id, &contents, u64::from(i) << 48, u64::from(i) << 50, 64);
        }
    }
    while world.store.maintain().unwrap() {}
    let (later_id, _) = world.store.take_snapshot().unwrap();
    assert!(world.store.snapshot(later_id).tree_summary().unwrap().leaf_bits >= leaf_bits_before + 4);
    check_snapshot(&world.store, id, &contents, 5, u64::MAX - 5, 64);
    let root_before_reopen = world.store.root();
    world.store = open_store(world.engine.clone());
    assert_eq!(world.store.root(), root_before_reopen);
    assert_eq!(world.store.counts().keys, 6000);
}

#[test]
fn snapshot_count_is_bounded_until_release() {
    let store = World::new().store;
    let ids: Vec<SnapshotId> =
        (0..storage::SNAPSHOTS_MAX).map(|_| store.take_snapshot().unwrap().0).collect();
    assert!(store.take_snapshot().is_err());
    store.release_snapshot(ids[3]);
    store.release_snapshot(ids[3]);
    let (id, _) = store.take_snapshot().unwrap();
    assert!(!ids.contains(&id));
    assert!(store.snapshot(ids[3]).root().is_err());
    assert!(store.snapshot(id).root().is_ok());
}

#[test]
fn snapshot_is_stable_under_concurrent_writes() {
    let engine = Arc::new(MemoryEngine::new());
    let store = open_store(engine);
    let mut expected = EntryMap::new();
    for i in 0..400 {
        expected.insert(nth_key(i), put(&store, &nth_key(i), dot(u64::from(i) + 1, 1), b"before").entry);
    }
    let (id, _) = store.take_snapshot().unwrap();
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..3_u16)
            .map(|writer| {
                let store = &store;
                scope.spawn(move || {
                    for i in 0..1500_u16 {
                        let (key, dot) = (
                            nth_key((i * 7 + writer) % 900),
                            dot(u64::from(i) + 1000, u64::from(writer) + 2),
                        );
                        if i % 3 == 0 {
                            delete(store, &key, dot)
                        } else {
                            put(store, &key, dot, b"after")
                        };
                    }
                })
            })
            .collect();
        let mut checks = 0_u64;
        while checks < 3 || !writers.iter().all(|writer| writer.is_finished()) {
            check_snapshot(&store, id, &expected, checks << 57, checks << 59, 50);
            checks += 1;
        }
    });
    check_snapshot(&store, id, &expected, 0, u64::MAX, 1000);
}

#[test]
fn listing_page_is_bounded_in_bytes() {
    let store = World::new().store;
    let value = vec![1; storage::LIST_BYTES_MAX / 3];
    for i in 0..7 {
        put(&store, &key([i]), dot(u64::from(i) + 1, 1), &value);
    }
    let (keys, next) = list_page(&store, b"", None, 100).unwrap();
    assert_eq!((keys.len(), next), (3, Some(key([3]))));
    assert_eq!(list_all(&store, b"", 100).len(), 7);
    assert_eq!(list_page(&store, b"", Some(&[5]), 0).unwrap().0.len(), 1);
    assert_eq!(list_page(&store, &[9], None, 5).unwrap().0.len(), 0);
    assert_eq!(list_page(&store, &[2], Some(&[0]), 5).unwrap().0.len(), 1);
    assert_eq!(list_page(&store, &[2], Some(&[3]), 5).unwrap().0.len(), 0);
}
