//! What the two sides hold: a million keys in common, and a number that differ anywhere among them.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// A key.
pub type Key = [u8; 16];
/// What identifies the contents of an entry: a hash of key and version, made by the store and not by a method.
pub type Digest = u128;
/// An entry: its key and its digest.
pub type Item = (Key, Digest);

/// Which side holds what, for one number of differing keys.
pub struct Workload {
    /// What both hold before they part, in key order.
    pub common: Vec<Item>,
    /// What the first side writes after that: new keys.
    pub first_writes: Vec<Item>,
    /// What the second side writes after that: new keys, and new versions of common ones.
    pub second_writes: Vec<Item>,
}

impl Workload {
    /// Keys and digests at random, the same in each run. Half of those that differ are updated on the second side, a
    /// quarter is missing on each side.
    pub fn new(keys: usize, differing: usize) -> Workload {
        let mut rng = StdRng::seed_from_u64(2_026);
        let common = generate_common(keys, &mut rng);
        // The same keys differ in a run of more, and some besides.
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

    /// All that the first side holds, in key order.
    pub fn first_items(&self) -> Vec<Item> {
        merge_writes(&self.common, &self.first_writes)
    }

    /// All that the second side holds, in key order.
    pub fn second_items(&self) -> Vec<Item> {
        merge_writes(&self.common, &self.second_writes)
    }

    /// How many keys have a version on both sides, and not the same.
    pub fn updated_count(&self) -> usize {
        let is_common =
            |item: &&Item| self.common.binary_search_by_key(&item.0, |is_common| is_common.0).is_ok();
        self.second_writes.iter().filter(is_common).count()
    }

    /// The keys that differ, in key order.
    pub fn differing_keys(&self) -> Vec<Key> {
        let mut keys: Vec<Key> =
            self.first_writes.iter().chain(&self.second_writes).map(|item| item.0).collect();
        keys.sort_unstable();
        keys
    }
}

/// The keys that both sides begin with, in key order.
pub fn generate_common(keys: usize, rng: &mut StdRng) -> Vec<Item> {
    let mut common: Vec<Item> = (0..keys).map(|_| (rng.random(), rng.random())).collect();
    common.sort_unstable();
    common.dedup_by_key(|item| item.0);
    common
}

/// A store's contents after some writes.
fn merge_writes(base: &[Item], writes: &[Item]) -> Vec<Item> {
    // A stable sort: where a key is there twice, its write stands behind what it replaces.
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

/// The keys of which the two sides hold different entries; both in key order.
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

/// Where the items from a key on begin, of items in key order.
pub fn lower_bound(items: &[Item], key: &Key) -> usize {
    items.partition_point(|item| item.0 < *key)
}
