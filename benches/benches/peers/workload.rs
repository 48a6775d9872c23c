//! Generates the contents of two replicas that share most keys and differ in a few random ones.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

pub type Key = [u8; 16];
/// A hash of an entry's key and version. The store computes it, so it does not count toward a method's cost.
pub type Digest = u128;
pub type Item = (Key, Digest);

/// The contents of both replicas for one number of differing keys.
pub struct Workload {
    /// The entries that both sides have before they diverge, in key order.
    pub common: Vec<Item>,
    /// The new keys that the first side then writes.
    pub first_writes: Vec<Item>,
    /// The new keys and updates that the second side then writes.
    pub second_writes: Vec<Item>,
}

impl Workload {
    /// Generates pseudorandom keys and digests from fixed seeds. Half of the differing keys are updated on
    /// the second side, and a quarter are missing on each side.
    pub fn new(keys: usize, differing: usize) -> Workload {
        let mut rng = StdRng::seed_from_u64(2_026);
        let common = generate_common(keys, &mut rng);
        // With a fixed seed, a run with more differences includes those of the smaller runs.
        let mut rng = StdRng::seed_from_u64(11);
        let mut indices: Vec<usize> = (0..common.len()).collect();
        indices.shuffle(&mut rng);
        let (mut first_writes, mut second_writes, mut indices) =
            (Vec::new(), Vec::new(), indices.into_iter());
        for number in 0..differing {
            match (number % 4, indices.next()) {
                (0, _) => first_writes.push((rng.random(), rng.random())),
                (1, _) => second_writes.push((rng.random(), rng.random())),
                (_, Some(index)) => second_writes.push((common[index].0, rng.random())),
                (_, None) => break,
            }
        }
        Workload { common, first_writes, second_writes }
    }

    /// Returns the first side's entries in key order.
    pub fn first_items(&self) -> Vec<Item> {
        merge_writes(&self.common, &self.first_writes)
    }

    /// Returns the second side's entries in key order.
    pub fn second_items(&self) -> Vec<Item> {
        merge_writes(&self.common, &self.second_writes)
    }

    /// Returns the number of keys that exist on both sides with different versions.
    pub fn updated_count(&self) -> usize {
        let is_common = |item: &&Item| self.common.binary_search_by_key(&item.0, |common| common.0).is_ok();
        self.second_writes.iter().filter(is_common).count()
    }

    /// Returns the differing keys in key order.
    pub fn differing_keys(&self) -> Vec<Key> {
        let mut keys: Vec<Key> =
            self.first_writes.iter().chain(&self.second_writes).map(|item| item.0).collect();
        keys.sort_unstable();
        keys
    }
}

/// Generates the entries that both sides start with, in key order.
pub fn generate_common(keys: usize, rng: &mut StdRng) -> Vec<Item> {
    let mut common: Vec<Item> = (0..keys).map(|_| (rng.random(), rng.random())).collect();
    common.sort_unstable();
    common.dedup_by_key(|item| item.0);
    common
}

/// Returns the entries that result from applying `writes` to `base`.
fn merge_writes(base: &[Item], writes: &[Item]) -> Vec<Item> {
    // The sort is stable, so each write comes after the entry that it replaces.
    let mut all: Vec<Item> = base.iter().chain(writes).copied().collect();
    all.sort_by_key(|item| item.0);
    let mut merged: Vec<Item> = Vec::with_capacity(all.len());
    for item in all {
        match merged.last_mut() {
            Some(last) if last.0 == item.0 => *last = item,
            _ => merged.push(item),
        }
    }
    merged
}

/// Returns the keys whose entries differ. Both inputs must be sorted by key.
pub fn diff_items(first: &[Item], second: &[Item]) -> Vec<Key> {
    let (mut first, mut second) = (first.iter().peekable(), second.iter().peekable());
    let mut keys = Vec::new();
    loop {
        match (first.peek(), second.peek()) {
            (None, None) => return keys,
            (Some(a), Some(b)) if a.0 == b.0 => {
                if a.1 != b.1 {
                    keys.push(a.0);
                }
                first.next();
                second.next();
            }
            (Some(a), b) if b.is_none_or(|b| a.0 < b.0) => {
                keys.push(a.0);
                first.next();
            }
            (_, Some(b)) => {
                keys.push(b.0);
                second.next();
            }
            (Some(_), None) => return keys,
        }
    }
}

/// Returns the index of the first item whose key is at least `key`. The items must be sorted by key.
pub fn lower_bound(items: &[Item], key: &Key) -> usize {
    items.partition_point(|item| item.0 < *key)
}
