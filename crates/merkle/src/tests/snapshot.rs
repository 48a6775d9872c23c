//! Tests that a Merkle tree snapshot always returns the state at the time it was taken, despite later writes
//! and tree growth. A snapshot tracks a limited number of changed keys. Beyond that limit it *overflows*, and
//! all reads fail.
//!
//! A *token* is a key's hash position. *Cells* are the elements of the sketch, a rateless IBLT (invertible
//! Bloom lookup table) that the tree also maintains. The second argument of `StaticStore::new` is the number
//! of keys for which the tree is sized.

use std::ops::Bound;

use proptest::{collection::vec, prelude::*};

use super::support::{StaticStore, StoreData, differing_entries, search_by_tree, synthetic_digest};
use crate::{
    DigestWidth, MethodPreference, RangeDigest, RootRemainder, SketchCells, SnapshotEntry, SnapshotError,
    SnapshotOverlay, SnapshotReader, TokenPrefix, Tree, TreeSnapshot, TreeSummary, root_remainder,
};

/// A mutable store with one open snapshot.
struct LiveStore {
    data: StoreData,
    tree: Tree,
    snapshot: TreeSnapshot,
}

impl LiveStore {
    fn new(data: StoreData, changes_max: usize) -> LiveStore {
        let tree = StaticStore::new(&data, 1_000).tree;
        let snapshot = TreeSnapshot::new(&tree, changes_max);
        LiveStore { data, tree, snapshot }
    }

    fn update(&mut self, token: u64, key: &[u8], new_digest: Option<u128>) {
        let map_key = (token, Box::from(key));
        let old_digest = match new_digest {
            Some(new_digest) => self.data.insert(map_key, new_digest),
            None => self.data.remove(&map_key),
        };
        self.tree.update(token, old_digest, new_digest);
        self.snapshot.record_change(token, key, old_digest, new_digest);
    }

    fn grow(&mut self) {
        self.tree.start_growing();
        let batch = self.data.iter().map(|((token, _), digest)| (*token, *digest));
        self.tree.resize_step(batch, None).unwrap();
    }
}

/// Reads the snapshot as a real store does, by scanning the live entries and overlaying the snapshot's old
/// digests.
impl SnapshotReader for LiveStore {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.snapshot.tree_summary()
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.snapshot.range(&self.tree, prefix)
    }

    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        let mut overlay = SnapshotOverlay::new(&self.snapshot, first, last, after, limit)?;
        let from = match after {
            Some((token, key)) => Bound::Excluded((token, Box::from(key))),
            None => Bound::Included((first, Box::default())),
        };
        for ((token, key), digest) in self.data.range((from, Bound::Unbounded)) {
            if *token > last || overlay.push_current(*token, key, *digest).is_break() {
                break;
            }
        }
        Ok(overlay.finish())
    }

    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError> {
        // Copy the live cells, and undo all writes that were made after the snapshot.
        Ok(self.snapshot.cells(&self.tree, from, to)?.roll_back())
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        self.snapshot.digest_at_snapshot(token, key, self.data.get(&(token, Box::from(key))).copied())
    }
}

/// Generates tokens that are random, likely to collide, or on a range boundary.
fn any_token() -> impl Strategy<Value = u64> {
    prop_oneof![any::<u64>(), 0..6_u64, (0..16_u64).prop_map(|top| top << 60)]
}

/// Generates a token, a one-byte key and a version. A version of `None` means that the key has no entry.
fn any_entry() -> impl Strategy<Value = (u64, u8, Option<u64>)> {
    (any_token(), 0..3_u8, proptest::option::weighted(0.6, 0..4_u64))
}

fn insert(data: &mut StoreData, token: u64, key: u8, version: Option<u64>) {
    if let Some(version) = version {
        data.insert((token, [key].into()), synthetic_digest(token, &[key], version));
    }
}

proptest! {
    #[test]
    fn snapshot_matches_earlier_copy_of_store_despite_writes(
        initial_entries in vec(any_entry(), 0..60),
        writes in vec(any_entry(), 0..60),
        should_grow in any::<bool>(),
        token_bounds in (any_token(), any_token()),
        limit in 1..9_usize,
    ) {
        let mut data = StoreData::new();
        initial_entries.into_iter().for_each(|(token, key, version)| insert(&mut data, token, key, version));
        let copy = StaticStore::new(&data, 1_000);
        let mut live = LiveStore::new(data, 1_000);
        for (token, key, version) in writes {
            // Redirect some writes to existing keys. The modulus 97 exceeds the initial number of keys, so
            // some indexes are past the last key. Those writes keep their random key.
            let existing_key = live.data.keys().nth(token as usize % 97).map(|(token, key)| (*token, key[0]));
            let (token, key) = existing_key.unwrap_or((token, key));
            live.update(token, &[key], version.map(|version| synthetic_digest(token, &[key], version)));
        }
        if should_grow {
            live.grow();
        }
        live.tree.verify().unwrap();

        prop_assert_eq!(live.tree_summary(), copy.tree_summary());
        // The sketch has three cells per leaf.
        let cell_count = 3 << copy.tree.leaf_bits();
        for (from, to) in [(0, 4), (0, cell_count), (5, 5), (cell_count / 2, cell_count - 1)] {
            prop_assert_eq!(live.cells(from, to), copy.cells(from, to));
        }
        prop_assert_eq!(live.cells(0, cell_count + 1), Err(SnapshotError::OutOfRange));
        for prefix in (0..=live.snapshot.tree_summary().unwrap().leaf_bits).flat_map(|bits| TokenPrefix::ROOT.children(bits)) {
            prop_assert_eq!(live.range(prefix), copy.range(prefix));
        }
        let original_keys = copy.entries.iter().map(|(token, key, _)| (*token, key));
        for (token, key) in original_keys.chain(live.data.keys().map(|(token, key)| (*token, key))) {
            prop_assert_eq!(live.entry_digest(token, key), copy.entry_digest(token, key));
        }
        let (first, last) = (token_bounds.0.min(token_bounds.1), token_bounds.0.max(token_bounds.1));
        let mut after: Option<(u64, Box<[u8]>)> = None;
        loop {
            let cursor = after.as_ref().map(|(token, key)| (*token, &**key));
            let page = live.entries(first, last, cursor, limit).unwrap();
            prop_assert_eq!(&page, &copy.entries(first, last, cursor, limit).unwrap());
            let Some((token, key, _)) = page.last() else { break };
            after = Some((*token, key.clone()));
        }
    }

    #[test]
    fn diff_of_snapshot_ignores_later_writes(
        local_entries in vec(any_entry(), 0..60),
        remote_entries in vec(any_entry(), 0..60),
        writes in vec(any_entry(), 0..60),
    ) {
        let (mut data, mut remote_data) = (StoreData::new(), StoreData::new());
        local_entries.into_iter().for_each(|(token, key, version)| insert(&mut data, token, key, version));
        remote_entries.into_iter().for_each(|(token, key, version)| insert(&mut remote_data, token, key, version));
        let (copy, remote_store) = (StaticStore::new(&data, 1_000), StaticStore::new(&remote_data, 10_000));
        let mut live = LiveStore::new(data, 1_000);
        for (token, key, version) in writes {
            live.update(token, &[key], version.map(|version| synthetic_digest(token, &[key], version)));
        }
        live.grow();
        let result = search_by_tree(&live, &remote_store, DigestWidth::Full).unwrap();
        prop_assert_eq!(&result.initiator_entries, &differing_entries(&copy.entries, &remote_store.entries));
        prop_assert_eq!(&result.responder_entries, &differing_entries(&remote_store.entries, &copy.entries));

        // An anti-entropy session ends with this check. Each side subtracts its own digests of the differing
        // keys from its root, which leaves a *remainder*. The two remainders are equal only if the diff
        // missed no differing key.
        let differing_keys: std::collections::BTreeSet<(u64, Box<[u8]>)> =
            result.initiator_entries.iter().chain(&result.responder_entries).map(|(token, key, _)| (*token, key.clone())).collect();
        let keys = || differing_keys.iter().map(|(token, key)| (*token, &**key));
        prop_assert_eq!(root_remainder(&live, keys()).unwrap(), root_remainder(&remote_store, keys()).unwrap());
        if let Some((token, key)) = differing_keys.first() {
            // If the diff had missed the first key, the remainders would differ.
            let mut remainder = RootRemainder::new(live.root().unwrap());
            differing_keys.iter().skip(1).for_each(|(token, key)| remainder.exclude(live.entry_digest(*token, key).unwrap()));
            prop_assert_ne!(remainder.digest(), root_remainder(&remote_store, keys().skip(1)).unwrap());
            remainder.exclude(live.entry_digest(*token, key).unwrap());
            prop_assert_eq!(remainder.digest(), root_remainder(&remote_store, keys()).unwrap());
        }
    }
}

#[test]
fn reverted_changes_are_not_retained() {
    let mut live = LiveStore::new(StoreData::new(), 2);
    for round in 0..10 {
        live.update(round, b"key", Some(1));
        live.update(round, b"key", Some(2));
        assert_eq!(live.snapshot.change_count(), 1);
        live.update(round, b"key", None);
        assert_eq!(live.snapshot.change_count(), 0);
    }
    assert!(live.snapshot.tree_summary().unwrap().root.is_zero());
}

#[test]
fn snapshot_overflows_after_too_many_changes() {
    let mut live = LiveStore::new(StoreData::new(), 2);
    for token in 0..3 {
        assert!(live.root().is_ok());
        live.update(token, b"key", Some(1));
    }
    assert_eq!(live.root(), Err(SnapshotError::Overflowed));
    assert_eq!(live.range(TokenPrefix::ROOT), Err(SnapshotError::Overflowed));
    assert_eq!(live.entry_digest(0, b"key"), Err(SnapshotError::Overflowed));
    assert_eq!(live.entries(0, 9, None, 9), Err(SnapshotError::Overflowed));
    assert_eq!(live.snapshot.changed_keys_in(0, u64::MAX).count(), 0);
    live.update(0, b"key", None);
    assert_eq!(live.root(), Err(SnapshotError::Overflowed), "the snapshot should stay invalid");
}

#[test]
fn snapshot_overflows_sooner_with_long_keys() {
    let mut live = LiveStore::new(StoreData::new(), 1_000);
    let accepted_writes = (0..1_000_u64).take_while(|token| {
        live.update(*token, &[1; 1024], Some(1));
        live.root().is_ok()
    });
    // A snapshot also limits the total size of the changed keys, to about 64 bytes per allowed change.
    // Here that is about 64,000 bytes, and each key has 1,024.
    assert_eq!(accepted_writes.count(), 63);
}

#[test]
fn diff_of_overflowed_snapshot_returns_error() {
    let mut live = LiveStore::new(StoreData::new(), 1);
    live.update(1, b"a", Some(1));
    let summary_before_overflow = live.tree_summary().unwrap();
    let other_store = StaticStore::new(&StoreData::from([((9, [1].into()), 1)]), 10);
    let mut search = crate::DiffSearch::responder(
        &other_store.tree_summary().unwrap(),
        &other_store.tree_summary().unwrap(),
        DigestWidth::Truncated,
        MethodPreference::Auto,
    );
    // The two summaries are equal, so the diff finishes without reading the snapshot.
    assert_eq!(search.start(&live).unwrap().next, crate::NextAction::Done);
    // A second changed key exceeds the limit of 1, so the snapshot overflows.
    live.update(2, b"b", Some(1));
    // Use two summaries with different roots, so that the diff must read the snapshot.
    let mut remote_summary = summary_before_overflow;
    remote_summary.root = RangeDigest::from_entry(5);
    let local_summary = other_store.tree_summary().unwrap();
    let mut search = crate::DiffSearch::responder(
        &local_summary,
        &remote_summary,
        DigestWidth::Truncated,
        MethodPreference::Tree,
    );
    assert_eq!(search.start(&live).unwrap_err(), SnapshotError::Overflowed.into());
    // The first error ends the diff.
    assert_eq!(search.start(&live).unwrap_err(), crate::DiffError::Finished);
}
