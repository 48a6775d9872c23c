//! Counts the keys that have a conflict, and records roughly where they are.
//!
//! A key has a *conflict* if its siblings form more than one value. The components of one counter, hash or set merge,
//! so they are no conflict. An expired sibling counts until it is removed, and reserved keys never count.
//!
//! The token space is divided into 65,536 *buckets*, each with its own count. A search reads only the buckets that
//! have conflicts. Unlike an index, the counts need no disk writes, and their memory is bounded.
//!
//! The scan after a crash computes the counts. The scan after a clean stop reads no siblings, so a clean stop saves
//! the counts in a row that is valid only for the current Merkle root. Older releases ignore that row.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use merkle::RangeDigest;
use model::{DigestKey, Entry, Kind, Sibling};

use super::Store;
use crate::engine::{Engine, Space};

/// The metadata key of the saved counts.
pub(super) const CONFLICTS_KEY: &[u8] = b"conflicts";
const MAGIC: &[u8; 8] = b"MGVCONF1";
const BUCKET_SHIFT: u32 = u64::BITS - u16::BITS;

/// Returns whether the entry's siblings form more than one value, without assembling the values.
pub(super) fn has_conflict(entry: &Entry) -> bool {
    let mut kinds = entry.siblings().iter().map(Sibling::kind).filter(|kind| *kind != Kind::ResetMarker);
    let Some(first) = kinds.next() else { return false };
    let mut has_plain = first == Kind::Plain;
    kinds.any(|kind| {
        kind.value_type() != first.value_type()
            || (kind == Kind::Plain && std::mem::replace(&mut has_plain, true))
    })
}

fn bucket_of(token: u64) -> u16 {
    (token >> BUCKET_SHIFT) as u16
}

#[derive(Debug, Default)]
pub(super) struct ConflictCounts {
    /// The buckets whose count is not zero.
    buckets: BTreeMap<u16, u32>,
    total: u64,
}

impl ConflictCounts {
    pub(super) fn add(&mut self, token: u64) {
        *self.buckets.entry(bucket_of(token)).or_default() += 1;
        self.total += 1;
    }

    pub(super) fn remove(&mut self, token: u64) {
        let bucket = bucket_of(token);
        match self.buckets.get_mut(&bucket) {
            None => return,
            Some(count @ 2..) => *count -= 1,
            Some(_) => drop(self.buckets.remove(&bucket)),
        }
        self.total -= 1;
    }

    /// Encodes the magic (8), each bucket (2) with its count (4), and a keyed hash (32) of these bytes and the root.
    pub(super) fn encode(&self, root: RangeDigest, digest_key: &DigestKey) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        for (bucket, count) in &self.buckets {
            out.extend(bucket.to_be_bytes());
            out.extend(count.to_be_bytes());
        }
        let mut hasher = blake3::Hasher::new_keyed(&digest_key.0);
        hasher.update(&out).update(&root.count.to_be_bytes()).update(&root.sum.to_be_bytes());
        out.extend(hasher.finalize().as_bytes());
        out
    }

    /// Reads the saved counts. Returns `None` if they are missing or damaged, or belong to another root.
    pub(super) fn read(engine: &dyn Engine, root: RangeDigest, digest_key: &DigestKey) -> Option<Self> {
        let bytes = engine.get(Space::Metadata, CONFLICTS_KEY).ok()??;
        let (rows, _hash) = bytes.strip_prefix(MAGIC)?.split_last_chunk::<32>()?;
        let decode =
            |&[high, low, count @ ..]: &[u8; 6]| (u16::from_be_bytes([high, low]), u32::from_be_bytes(count));
        let buckets: BTreeMap<u16, u32> = rows.as_chunks().0.iter().map(decode).collect();
        let counts = Self { total: buckets.values().copied().map(u64::from).sum(), buckets };
        (counts.encode(root, digest_key) == *bytes).then_some(counts)
    }
}

impl Store {
    /// Returns the number of keys that have more than one value. This never waits for the disk.
    #[must_use]
    pub fn conflict_count(&self) -> u64 {
        self.conflicts.lock().total
    }

    /// Returns the first range of tokens, from `first_token` on, in which a key may have more than one value.
    #[must_use]
    pub fn next_conflict_range(&self, first_token: u64) -> Option<RangeInclusive<u64>> {
        let bucket = *self.conflicts.lock().buckets.range(bucket_of(first_token)..).next()?.0;
        let start = u64::from(bucket) << BUCKET_SHIFT;
        Some(start.max(first_token)..=start | (u64::MAX >> u16::BITS))
    }
}
