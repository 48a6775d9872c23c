//! Looks up and scans the writes of the batches that wait in the write buffer.

use std::ops::Bound;

use bytes::Bytes;

use super::overlay::BufferedWrite;
use super::value_bytes;
use crate::engine::{Batch, KeyRange, RowKey, Space, WriteOp};

/// An immutable batch that supports lookups and range reads by key.
pub(super) struct SealedBatch {
    pub batch: Batch,
    /// For each space, the position in the batch of the last write to each key, sorted by key.
    sorted_positions: [Vec<u32>; Space::ALL.len()],
    /// For each space, the [`sort_prefix`] of the first and the last key. A bulk load buffers hundreds of
    /// batches, and a read skips nearly all of them by these bounds.
    prefix_bounds: [Option<(u64, u64)>; Space::ALL.len()],
    /// The total size of the values.
    pub bytes: usize,
    /// If the batch waits to be ingested, the memory that it occupies.
    pub ingestion_bytes: Option<usize>,
}

/// Returns the first eight bytes of a key as a number that preserves the order of keys.
fn sort_prefix(key: &[u8]) -> u64 {
    let pad = || std::array::from_fn(|index| key.get(index).copied().unwrap_or(0));
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(pad))
}

/// The value of a buffered write, or `None` for a removal.
pub(super) type BufferedValue<'a> = Option<&'a Bytes>;

impl SealedBatch {
    pub fn new(batch: Batch, ingestion_bytes: Option<usize>) -> SealedBatch {
        let writes = batch.writes();
        let write = |position: &u32| writes.get(*position as usize).map(WriteOp::as_parts);
        let sorted_positions = Space::ALL.map(|space| {
            let is_in_space =
                |position: &u32| write(position).is_some_and(|(write_space, ..)| write_space == space);
            let mut positions: Vec<u32> = (0..writes.len() as u32).rev().filter(is_in_space).collect();
            let key = |position: &u32| write(position).map(|(_, key, _)| key);
            // The positions are in reverse order and the sort is stable, so deduplication keeps the last
            // write to each key.
            positions.sort_by(|a, b| key(a).cmp(&key(b)));
            positions.dedup_by(|a, b| key(a) == key(b));
            positions
        });
        let prefix = |position: Option<&u32>| write(position?).map(|(_, key, _)| sort_prefix(key));
        let prefix_bounds = sorted_positions
            .each_ref()
            .map(|positions| prefix(positions.first()).zip(prefix(positions.last())));
        let bytes = value_bytes(&batch);
        SealedBatch { batch, sorted_positions, prefix_bounds, bytes, ingestion_bytes }
    }

    /// Returns false if the batch certainly has no write between the bounds.
    pub fn may_overlap(&self, space: Space, (from, to): KeyRange<'_>) -> bool {
        let prefix = |bound: Bound<&[u8]>, unbounded: u64| match bound {
            Bound::Included(key) | Bound::Excluded(key) => sort_prefix(key),
            Bound::Unbounded => unbounded,
        };
        let bounds = self.prefix_bounds.get(space.index()).copied().flatten();
        bounds.is_some_and(|(first, last)| prefix(from, 0) <= last && first <= prefix(to, u64::MAX))
    }

    pub fn positions(&self, space: Space) -> &[u32] {
        self.sorted_positions.get(space.index()).map_or(&[], Vec::as_slice)
    }

    fn get_write(&self, position: u32) -> Option<(&[u8], BufferedValue<'_>)> {
        self.batch.writes().get(position as usize).map(WriteOp::as_parts).map(|(_, key, value)| (key, value))
    }

    pub fn get(&self, space: Space, key: &[u8]) -> Option<BufferedValue<'_>> {
        if !self.may_overlap(space, (Bound::Included(key), Bound::Included(key))) {
            return None;
        }
        let positions = self.positions(space);
        let search_result = positions.binary_search_by(|position| {
            self.get_write(*position).map(|(write_key, _)| write_key).cmp(&Some(key))
        });
        self.get_write(*positions.get(search_result.ok()?)?).map(|(_, value)| value)
    }

    /// Returns the first `limit` writes in a range, or the last ones if `reverse` is set.
    pub fn read(&self, space: Space, range: KeyRange<'_>, reverse: bool, limit: usize) -> Vec<BufferedWrite> {
        let writes =
            self.positions_in_range(space, range).iter().filter_map(|position| self.get_write(*position));
        let writes = writes.map(|(key, value)| (RowKey::from(key), value.cloned()));
        if reverse { writes.rev().take(limit).collect() } else { writes.take(limit).collect() }
    }

    /// Returns the positions of the writes to keys between the bounds, sorted by key.
    fn positions_in_range(&self, space: Space, range: KeyRange<'_>) -> &[u32] {
        let (from, to) = range;
        let positions = self.positions(space);
        let lower_bound = |key: &[u8]| {
            positions.partition_point(|position| {
                self.get_write(*position).is_some_and(|(write_key, _)| write_key < key)
            })
        };
        let upper_bound = |key: &[u8]| {
            positions.partition_point(|position| {
                self.get_write(*position).is_some_and(|(write_key, _)| write_key <= key)
            })
        };
        let start = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) => lower_bound(key),
            Bound::Excluded(key) => upper_bound(key),
        };
        let end = match to {
            Bound::Unbounded => positions.len(),
            Bound::Included(key) => upper_bound(key),
            Bound::Excluded(key) => lower_bound(key),
        };
        positions.get(start..end).unwrap_or_default()
    }
}
