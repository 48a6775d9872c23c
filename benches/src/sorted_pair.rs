//! Replicas backed by sorted arrays. Reads are almost free, so benchmarks measure only the diff search.

use std::collections::BTreeSet;
use std::ops::Range;

use merkle::{
    MethodPreference, RangeDigest, SketchCells, SnapshotEntry, SnapshotError, SnapshotReader, TokenPrefix,
    Tree, TreeSummary,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::{KeyDifference, ReplicaPair, SearchCost, key, search};

/// A pair of replicas backed by sorted arrays.
pub struct SortedPair {
    first: SortedReplica,
    second: SortedReplica,
    differing: u64,
    rng: StdRng,
}

impl ReplicaPair for SortedPair {
    fn new(keys: u64) -> SortedPair {
        let mut rng = StdRng::seed_from_u64(keys);
        let entry = |number| {
            let key = key(number);
            (key.token().0, key.as_bytes().into(), rng.random())
        };
        let first = SortedReplica::new((0..keys).map(entry).collect());
        SortedPair { second: first.clone(), first, differing: 0, rng }
    }

    fn diverge_to(&mut self, differing: u64) {
        let (mut removed_from_first, mut removed_from_second) = (BTreeSet::new(), BTreeSet::new());
        for number in self.differing..differing {
            let key = key(number);
            let sort_key = (key.token().0, key.as_bytes().into());
            match KeyDifference::for_key(number) {
                KeyDifference::Updated => self.second.update(&sort_key, self.rng.random()),
                KeyDifference::MissingInFirst => _ = removed_from_first.insert(sort_key),
                KeyDifference::MissingInSecond => _ = removed_from_second.insert(sort_key),
            }
        }
        self.first.remove(&removed_from_first);
        self.second.remove(&removed_from_second);
        self.differing = self.differing.max(differing);
    }

    fn search(&self, preference: MethodPreference) -> SearchCost {
        search(&self.first, &self.second, preference).unwrap()
    }
}

type SortKey = (u64, Box<[u8]>);

/// A sorted array of entries and its Merkle tree.
#[derive(Clone)]
pub struct SortedReplica {
    entries: Vec<SnapshotEntry>,
    tree: Tree,
    /// The index in `entries` of the first entry of each leaf.
    leaf_starts: Vec<usize>,
}

impl SortedReplica {
    /// Builds a replica from entries in any order.
    pub fn new(mut entries: Vec<SnapshotEntry>) -> SortedReplica {
        entries.sort_unstable();
        let mut tree = Tree::with_capacity(entries.len() as u64);
        for (token, _, digest) in &entries {
            tree.update(*token, None, Some(*digest));
        }
        let mut sorted = SortedReplica { entries, tree, leaf_starts: Vec::new() };
        sorted.rebuild_index();
        sorted
    }

    fn rebuild_index(&mut self) {
        let leaves = TokenPrefix::ROOT.children(self.tree.leaf_bits());
        let starts = leaves.map(|leaf| self.entries.partition_point(|entry| entry.0 < leaf.first_token()));
        self.leaf_starts = starts.collect();
    }

    /// Returns the index range of the entries in the leaf that contains `token`.
    fn leaf_range(&self, token: u64) -> Range<usize> {
        let leaf = TokenPrefix::containing(token, self.tree.leaf_bits()).value() as usize;
        let start = |leaf: usize| self.leaf_starts.get(leaf).copied().unwrap_or(self.entries.len());
        start(leaf)..start(leaf + 1)
    }

    /// Returns the index of the first entry at or after `(token, key)`.
    fn position(&self, token: u64, key: &[u8]) -> usize {
        let leaf = self.leaf_range(token);
        let entries = self.entries.get(leaf.clone()).unwrap_or(&[]);
        leaf.start + entries.partition_point(|entry| (entry.0, &*entry.1) < (token, key))
    }

    fn find(&self, token: u64, key: &[u8]) -> Option<&SnapshotEntry> {
        let candidate = self.entries.get(self.position(token, key));
        candidate.filter(|entry| (entry.0, &*entry.1) == (token, key))
    }

    fn update(&mut self, sort_key: &SortKey, digest: u128) {
        let position = self.position(sort_key.0, &sort_key.1);
        let entry = self.entries.get_mut(position).unwrap();
        let old = std::mem::replace(&mut entry.2, digest);
        self.tree.update(sort_key.0, Some(old), Some(digest));
    }

    fn remove(&mut self, removed: &BTreeSet<SortKey>) {
        for (token, key) in removed {
            let old = self.find(*token, key).unwrap().2;
            self.tree.update(*token, Some(old), None);
        }
        let mut removed = removed.iter().peekable();
        self.entries
            .retain(|entry| removed.next_if(|(token, key)| (*token, key) == (entry.0, &entry.1)).is_none());
        self.rebuild_index();
    }
}

impl SnapshotReader for SortedReplica {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        Ok(self.tree.tree_summary())
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.tree.range(prefix)
    }

    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        let mut page = Vec::new();
        let mut collect = |token, key: &[u8], digest| page.push((token, key.into(), digest));
        self.scan(first, last, after, limit, &mut collect)?;
        Ok(page)
    }

    fn scan(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        let from = match after {
            Some((token, key)) => self.position(token, key) + usize::from(self.find(token, key).is_some()),
            None => self.position(first, &[]),
        };
        let remaining = self.entries.get(from..).unwrap_or(&[]);
        for (token, key, digest) in remaining.iter().take(limit).take_while(|entry| entry.0 <= last) {
            visit(*token, key, *digest);
        }
        Ok(())
    }

    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError> {
        Ok(self.tree.cells(from, to))
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        Ok(self.find(token, key).map(|entry| entry.2))
    }
}
