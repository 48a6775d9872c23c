//! Compares the store with the state that the model derives from its entries and GC bounds.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use merkle::{DiffEstimator, SketchCells, SketchField, SnapshotReader};
use model::{Entry, Key};
use storage::{Space, TombstoneStats, ValuePart};

use super::world::{World, engine_key, is_in_tree, nth_key};
use crate::common::*;

impl World {
    pub fn entries_in_tree(&self) -> EntryMap {
        let in_tree = |(_, entry): &(&Key, &Entry)| is_in_tree(entry, self.gc_bounds.watermark);
        self.expected.iter().filter(in_tree).map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }

    fn check_snapshot(&self) {
        let Some((id, snapshot_entries)) = &self.snapshot else { return };
        let snapshot = self.store().snapshot(*id);
        assert_eq!(snapshot.root().unwrap(), root_of(snapshot_entries));
        let mut expected: Vec<(u64, Box<[u8]>, u128)> = snapshot_entries
            .iter()
            .map(|(k, e)| (k.token().0, k.as_bytes().into(), e.digest(k, &DIGEST_KEY)))
            .collect();
        expected.sort();
        for limit in [1, 3, 100] {
            let mut scanned: Vec<(u64, Box<[u8]>, u128)> = Vec::new();
            loop {
                let after = scanned.last().map(|(token, key, _)| (*token, key.clone()));
                let page =
                    snapshot.entries(0, u64::MAX, after.as_ref().map(|(t, k)| (*t, &**k)), limit).unwrap();
                let is_last = page.len() < limit;
                scanned.extend(page);
                if is_last {
                    break;
                }
            }
            assert_eq!(scanned, expected);
        }
        let mut span_entries = Vec::new();
        let spans = [(0, u64::MAX / 3), (u64::MAX / 3 + 1, u64::MAX / 2), (u64::MAX / 2 + 1, u64::MAX)];
        snapshot
            .scan_many(&spans, None, 1_000, &mut |_, token, key, digest| {
                span_entries.push((token, key.into(), digest))
            })
            .unwrap();
        assert_eq!(span_entries, expected);
        for i in 0..12 {
            let key = nth_key(i);
            let digest = snapshot_entries.get(&key).map(|entry| entry.digest(&key, &DIGEST_KEY));
            assert_eq!(snapshot.entry_digest(key.token().0, key.as_bytes()).unwrap(), digest);
        }
    }

    /// Checks the root, counts, listing, entries, sketch, tombstone statistics, indexes and open snapshot.
    pub fn check(&self) {
        assert!(self.is_gc_done);
        let (store, tree_entries) = (self.store(), self.entries_in_tree());
        assert_eq!(store.gc_bounds(), self.gc_bounds);
        assert_eq!((store.root(), store.counts()), (root_of(&tree_entries), counts_of(&tree_entries)));
        assert!(list_all(store, b"", 5).iter().map(|(k, e)| (k, e)).eq(live_entries(&self.expected)));
        for i in 0..12 {
            assert_eq!(self.get_checked(&nth_key(i)).as_ref(), self.expected.get(&nth_key(i)));
        }
        self.check_sketch(&tree_entries);
        let mut expected_stats = TombstoneStats::default();
        let (mut expiries, mut tombstones) = (BTreeSet::new(), BTreeSet::new());
        for (key, entry) in &self.expected {
            if let Some(time) = entry.next_expiry().time() {
                expiries.insert([&time.as_u64().to_be_bytes()[..], &engine_key(key)].concat());
            }
            if entry.siblings().is_empty() {
                let time = entry.context().max_timestamp();
                tombstones.insert([&time.as_u64().to_be_bytes()[..], &engine_key(key)].concat());
                let mut record = vec![0; 16];
                model::compact::encode_into(entry, &mut record);
                let bytes = (engine_key(key).len() + record.len()) as u64;
                let (count, sum) = match is_in_tree(entry, self.gc_bounds.watermark) {
                    true => (&mut expected_stats.tombstones, &mut expected_stats.tombstone_bytes),
                    false => (&mut expected_stats.awaiting_purge, &mut expected_stats.awaiting_purge_bytes),
                };
                (*count, *sum) = (*count + 1, *sum + bytes);
            }
        }
        assert_eq!(store.tombstone_stats(), expected_stats);
        assert_eq!(self.index_rows(Space::Expiry), expiries);
        assert_eq!(self.index_rows(Space::Tombstones), tombstones);
        self.check_snapshot();
    }

    fn check_sketch(&self, tree_entries: &EntryMap) {
        let (id, _) = self.store().take_snapshot().unwrap();
        let snapshot = self.store().snapshot(id);
        let summary = snapshot.tree_summary().unwrap();
        let len = 3 << summary.leaf_bits;
        let mut cells = SketchCells::empty(SketchField::for_leaf_bits(summary.leaf_bits), 0, len);
        let mut estimator = DiffEstimator::default();
        for (key, entry) in tree_entries {
            let digest = Some(entry.digest(key, &DIGEST_KEY));
            cells.update(key.token().0, None, digest);
            estimator.update(key.token().0, None, digest);
        }
        assert_eq!((snapshot.cells(0, len).unwrap(), summary.estimator), (cells, estimator));
        self.store().release_snapshot(id);
    }

    fn index_rows(&self, space: Space) -> BTreeSet<Vec<u8>> {
        let mut rows = BTreeSet::new();
        let mut visit = |row: &[u8], _: &[u8]| {
            rows.insert(row.to_vec());
            ControlFlow::Continue(())
        };
        self.engine
            .range(space, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)
            .unwrap();
        rows
    }
}
