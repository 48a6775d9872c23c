//! An ordered set of keys that is optimized for random inserts and for being drained in key order.
//!
//! The keys are packed into *buckets*, each of which covers a key range. An insert appends to its bucket, and only
//! a reader sorts it.

use std::ops::{Bound, RangeBounds};

use crate::engine::KeyRange;

/// The capacity of a bucket. It holds hundreds of typical keys, and a dozen of the longest.
const BUCKET_BYTES: usize = 12 << 10;
const LENGTH_BYTES: usize = 2;

#[derive(Default)]
pub(super) struct KeyBuffer {
    /// Sorted by lower bound. Only the first bucket may be empty, and only if it is not the only one.
    buckets: Vec<Bucket>,
    /// The bucket to drain next. Draining wraps around only at the end, so consecutive keys are mostly ascending
    /// even while inserts continue.
    cursor: usize,
}

/// A key, preceded by its first bytes as a number. Most comparisons are decided by that number, without a call of
/// `memcmp` and without following a pointer.
type SortKey<'a> = (u128, &'a [u8]);

#[inline]
fn sort_key(key: &[u8]) -> SortKey<'_> {
    let pad = || std::array::from_fn(|index| key.get(index).copied().unwrap_or(0));
    (u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(pad)), key)
}

struct Bucket {
    /// The number of `lower` as a [`SortKey`].
    lower_prefix: u128,
    /// The inclusive lower bound of the keys. It is empty for the first bucket.
    lower: Box<[u8]>,
    /// Each key, preceded by its length, in no particular order.
    bytes: Vec<u8>,
}

impl Bucket {
    fn new<'a>(lower: &[u8], keys: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut bucket = Self {
            lower_prefix: sort_key(lower).0,
            lower: lower.into(),
            bytes: Vec::with_capacity(BUCKET_BYTES),
        };
        keys.into_iter().for_each(|key| bucket.push(key));
        bucket
    }

    fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(&(key.len() as u16).to_ne_bytes());
        self.bytes.extend_from_slice(key);
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let (len, tail) = rest.split_first_chunk::<LENGTH_BYTES>()?;
            rest = tail;
            rest.split_off(..usize::from(u16::from_ne_bytes(*len)))
        })
    }

    fn sorted_keys(&self, range: KeyRange<'_>) -> Vec<&[u8]> {
        let is_in_range = |key: &&[u8]| RangeBounds::<[u8]>::contains(&range, *key);
        let mut keys: Vec<_> = self.keys().filter(is_in_range).map(sort_key).collect();
        keys.sort_unstable();
        keys.into_iter().map(|(_, key)| key).collect()
    }

    /// Moves the upper half of the keys to a new bucket. There must be at least two keys.
    fn split(&mut self) -> Self {
        let mut keys: Vec<_> = self.keys().map(sort_key).collect();
        let middle = keys.len() / 2;
        let (below, median, above) = keys.select_nth_unstable(middle);
        let upper_half = Self::new(median.1, above.iter().chain([&*median]).map(|(_, key)| *key));
        *self = Self::new(&self.lower, below.iter().map(|(_, key)| *key));
        upper_half
    }
}

impl KeyBuffer {
    /// Returns the memory that the keys take, which is 0 only if there are none.
    pub fn memory_bytes(&self) -> usize {
        self.buckets.len() * BUCKET_BYTES
    }

    fn bucket_index(&self, key: &[u8]) -> usize {
        let (prefix, _) = sort_key(key);
        // A search that compares only numbers needs no branches, half of which would be mispredicted.
        let (candidates, _) =
            self.buckets.split_at(self.buckets.partition_point(|bucket| bucket.lower_prefix <= prefix));
        let count = match candidates.last().is_some_and(|last| last.lower_prefix == prefix) {
            true => candidates.partition_point(|bucket| *bucket.lower <= *key),
            false => candidates.len(),
        };
        count.saturating_sub(1)
    }

    /// Adds a key, which must not be in the set.
    pub fn insert(&mut self, key: &[u8]) {
        loop {
            let index = self.bucket_index(key);
            let Some(bucket) = self.buckets.get_mut(index) else {
                return self.buckets.push(Bucket::new(&[], [key]));
            };
            if bucket.bytes.len() + LENGTH_BYTES + key.len() <= BUCKET_BYTES {
                return bucket.push(key);
            }
            let upper_half = bucket.split();
            self.buckets.insert(index + 1, upper_half);
            self.cursor += usize::from(index < self.cursor);
        }
    }

    pub fn remove(&mut self, key: &[u8]) {
        let index = self.bucket_index(key);
        let Some(bucket) = self.buckets.get_mut(index) else { return };
        let start: usize =
            bucket.keys().take_while(|other| *other != key).map(|other| LENGTH_BYTES + other.len()).sum();
        if start < bucket.bytes.len() {
            bucket.bytes.drain(start..start + LENGTH_BYTES + key.len());
            self.discard_if_empty(index);
        }
    }

    /// Returns the keys in a range, which must not be inverted, in ascending or descending order.
    pub fn range<'a>(&'a self, range: KeyRange<'a>, reverse: bool) -> impl Iterator<Item = &'a [u8]> {
        let index = |bound: Bound<&[u8]>, unbounded: usize| match bound {
            Bound::Included(key) | Bound::Excluded(key) => self.bucket_index(key),
            Bound::Unbounded => unbounded,
        };
        let indexes = index(range.0, 0)..=index(range.1, self.buckets.len().saturating_sub(1));
        let mut buckets = self.buckets.get(indexes).unwrap_or_default().iter();
        std::iter::from_fn(move || if reverse { buckets.next_back() } else { buckets.next() }).flat_map(
            move |bucket| {
                let mut keys = bucket.sorted_keys(range);
                if reverse {
                    keys.reverse();
                }
                keys
            },
        )
    }

    fn next_index(&self) -> usize {
        let index = if self.cursor < self.buckets.len() { self.cursor } else { 0 };
        index + usize::from(self.buckets.get(index).is_some_and(|bucket| bucket.bytes.is_empty()))
    }

    /// Returns the next keys to drain, in ascending order. The result is empty only if the set is.
    pub fn peek_next(&self) -> Vec<&[u8]> {
        let bucket = self.buckets.get(self.next_index());
        bucket.map_or_else(Vec::new, |bucket| bucket.sorted_keys((Bound::Unbounded, Bound::Unbounded)))
    }

    /// Removes the keys that [`KeyBuffer::peek_next`] returns.
    pub fn pop_next(&mut self) {
        let index = self.next_index();
        if let Some(bucket) = self.buckets.get_mut(index) {
            bucket.bytes.clear();
            self.cursor = index + 1;
            self.discard_if_empty(index);
        }
    }

    /// Removes an empty bucket, whose range then belongs to the previous bucket.
    fn discard_if_empty(&mut self, index: usize) {
        if index > 0 && self.buckets.get(index).is_some_and(|bucket| bucket.bytes.is_empty()) {
            self.buckets.remove(index);
            self.cursor -= usize::from(index < self.cursor);
        }
        if matches!(&self.buckets[..], [only] if only.bytes.is_empty()) {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn behaves_like_an_ordered_set() {
        for seed in 0..8 {
            let (mut rng, mut buffer) = (StdRng::seed_from_u64(seed), KeyBuffer::default());
            let mut model = BTreeSet::<Vec<u8>>::new();
            let random_key = |rng: &mut StdRng| {
                let number = rng.random_range(0..3_000_usize);
                // The longer prefixes make the numbers of some or all sort keys equal.
                let prefix = "p".repeat(seed as usize * 3);
                format!("{prefix}{number:<width$}", width = 1 + number % 1_000).into_bytes()
            };
            for _ in 0..4_000 {
                let key = random_key(&mut rng);
                match rng.random_range(0..100) {
                    0..60 if model.insert(key.clone()) => buffer.insert(&key),
                    0..60 => {}
                    60..96 => {
                        model.remove(&key);
                        buffer.remove(&key);
                    }
                    96 => {
                        let keys = buffer.peek_next();
                        assert!(keys.is_sorted() && keys.is_empty() == model.is_empty(), "seed {seed}");
                        assert!(keys.iter().all(|key| model.remove(*key)), "seed {seed}");
                        buffer.pop_next();
                    }
                    _ => {
                        let other = random_key(&mut rng);
                        let (from, to) = (key.as_slice().min(&other), key.as_slice().max(&other));
                        let range = (Bound::Included(from), Bound::Excluded(to));
                        let expected = || model.range::<[u8], _>(range).map(Vec::as_slice);
                        assert!(buffer.range(range, false).eq(expected()), "seed {seed}");
                        assert!(buffer.range(range, true).eq(expected().rev()), "seed {seed}");
                    }
                }
                assert_eq!(buffer.memory_bytes() == 0, model.is_empty(), "seed {seed}");
            }
            assert!(buffer.buckets.len() > 10, "seed {seed}");
            while buffer.memory_bytes() > 0 {
                assert!(buffer.peek_next().iter().all(|key| model.remove(*key)), "seed {seed}");
                buffer.pop_next();
            }
            assert!(model.is_empty(), "seed {seed}");
        }
    }
}
