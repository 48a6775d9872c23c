//! Adapts the `merkle-search-tree` crate, a B-tree whose shape is determined by the hashes of its keys.
//! Replicas compare their trees page by page.

use std::ops::Range;

use merkle_search_tree::MerkleSearchTree;
use merkle_search_tree::diff::{DiffRange, PageRange, diff};
use merkle_search_tree::digest::PageDigest;
use serde::{Deserialize, Serialize};

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Item, Key, Workload, diff_items, lower_bound};

type Tree = MerkleSearchTree<Key, Digest16>;
type Digest16 = [u8; 16];

/// The tree and the entries of each replica.
pub struct SearchTreeMethod {
    first: (Tree, Vec<Item>),
    second: (Tree, Vec<Item>),
}

/// The wire format of a page: the smallest and largest key in its subtree, and its hash.
#[derive(Clone, Serialize, Deserialize)]
struct Page {
    start: Key,
    end: Key,
    hash: [u8; 16],
}

fn to_pages(tree: &Tree) -> Vec<Page> {
    let ranges = tree.serialise_page_ranges().unwrap();
    let to_page = |range: PageRange<'_, Key>| Page {
        start: *range.start(),
        end: *range.end(),
        hash: *range.hash().as_bytes(),
    };
    ranges.into_iter().map(to_page).collect()
}

fn to_page_ranges(pages: &[Page]) -> Vec<PageRange<'_, Key>> {
    pages.iter().map(|page| PageRange::new(&page.start, &page.end, PageDigest::new(page.hash))).collect()
}

fn upsert(tree: &mut Tree, items: &[Item]) {
    items.iter().for_each(|(key, digest)| tree.upsert(*key, &digest.to_be_bytes()));
    tree.root_hash();
}

/// Merges inclusive key ranges into sorted, disjoint ranges.
fn merge_overlapping(mut ranges: Vec<(Key, Key)>) -> Vec<(Key, Key)> {
    ranges.sort_unstable();
    let mut merged: Vec<(Key, Key)> = Vec::with_capacity(ranges.len());
    for (start, end) in ranges {
        match merged.last_mut() {
            Some(last) if start <= last.1 => last.1 = last.1.max(end),
            _ => merged.push((start, end)),
        }
    }
    merged
}

fn index_range(items: &[Item], start: &Key, end: &Key) -> Range<usize> {
    lower_bound(items, start)..items.partition_point(|item| item.0 <= *end)
}

impl ReconciliationMethod for SearchTreeMethod {
    type State = Tree;

    const NAME: &'static str = "merkle-search-tree";
    const SETTINGS: &'static str = "merkle-search-tree 0.8.0: defaults, as in its README: root hashes, then all page \
        ranges, then the keys and digests of the ranges that `diff` reports in either direction";

    fn build_state(common: &[Item]) -> Tree {
        let mut tree = Tree::default();
        upsert(&mut tree, common);
        tree
    }

    fn build_pair(base_tree: &Tree, workload: &Workload) -> SearchTreeMethod {
        let build_side = |writes: &[Item], items| {
            let mut tree = base_tree.clone();
            upsert(&mut tree, writes);
            (tree, items)
        };
        SearchTreeMethod {
            first: build_side(&workload.first_writes, workload.first_items()),
            second: build_side(&workload.second_writes, workload.second_items()),
        }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats::default();
        let ((local_tree, local_items), (remote_tree, remote_items)) = (&self.first, &self.second);
        let local_root: [u8; 16] = *local_tree.root_hash_cached().unwrap().as_bytes();
        session.round_trips = 1;
        if session.send(&local_root) == *remote_tree.root_hash_cached().unwrap().as_bytes() {
            session.send(&None::<Vec<Page>>);
            return session;
        }
        let remote_pages = session.send(&Some(to_pages(remote_tree))).unwrap();
        let (remote_ranges, local_ranges) =
            (to_page_ranges(&remote_pages), local_tree.serialise_page_ranges().unwrap());
        let bounds = |range: &DiffRange<'_, Key>| (*range.start(), *range.end());
        let mut differing_ranges: Vec<(Key, Key)> =
            diff(local_ranges.iter().cloned(), remote_ranges.iter().cloned()).iter().map(bounds).collect();
        differing_ranges
            .extend(diff(remote_ranges.iter().cloned(), local_ranges.iter().cloned()).iter().map(bounds));
        let requested_ranges = session.send(&merge_overlapping(differing_ranges));
        session.round_trips += 1;
        let remote_rows: Vec<Item> = requested_ranges
            .iter()
            .flat_map(|range| &remote_items[index_range(remote_items, &range.0, &range.1)])
            .copied()
            .collect();
        session.rows = remote_rows.len();
        let remote_rows = session.send(&remote_rows);
        let local_rows: Vec<Item> = requested_ranges
            .iter()
            .flat_map(|range| &local_items[index_range(local_items, &range.0, &range.1)])
            .copied()
            .collect();
        session.differing_keys = diff_items(&local_rows, &remote_rows);
        session
    }

    fn apply_writes(tree: &mut Tree, updates: &[(Item, Item)]) -> Option<()> {
        updates.iter().for_each(|(_, (key, digest))| tree.upsert(*key, &digest.to_be_bytes()));
        tree.root_hash();
        Some(())
    }
}
