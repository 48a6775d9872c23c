//! A *memtable* holds the last write to each key of one segment of the commit log, in key order.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::Mutex;

use super::overlay::BufferedWrite;
use crate::buffer::commit_log::frame::{self, FrameBuilder};
use crate::buffer::commit_log::{SEGMENT_BYTES_MAX, Segment};
use crate::engine::{Batch, KeyRange, RowKey, Space, WriteOp};

/// The approximate memory that a write takes in addition to its key and value. It exceeds the write's overhead in the
/// log, even in a frame of its own.
const WRITE_OVERHEAD_BYTES: usize = 64;
/// A heavier batch always bypasses the log.
pub(super) const LOGGED_BATCH_WEIGHT_MAX: usize = 4 << 20;
/// A memtable is full when its segment has room only for one more batch and the frame that ends it.
const LOG_BYTES_MAX: usize = SEGMENT_BYTES_MAX as usize - LOGGED_BATCH_WEIGHT_MAX - frame::HEADER_BYTES;
/// A checkpoint passes this many writes to the engine at a time.
const CHECKPOINT_BATCH_WRITES: usize = 128;

/// Returns a batch's *weight*, which approximates its memory and bounds its size in the log.
pub(super) fn weight(batch: &Batch) -> usize {
    batch.bytes_with_overhead(WRITE_OVERHEAD_BYTES)
}

pub(crate) struct Memtable {
    pub segment: Segment,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rows: [BTreeMap<RowKey, Option<Bytes>>; Space::ALL.len()],
    /// The weight of all writes, including those that later ones have replaced.
    weight: usize,
    /// An upper bound on the size of the segment, without the frame that ends it.
    log_bytes: usize,
    /// The writes that are not in the log yet.
    next_frame: Option<FrameBuilder>,
    has_frames: bool,
}

impl State {
    fn insert(&mut self, batch: &Batch) {
        self.weight += weight(batch);
        self.log_bytes += frame::bytes_max(batch);
        for (space, key, value) in batch.writes().iter().map(WriteOp::as_parts) {
            if let Some(rows) = self.rows.get_mut(space.index()) {
                rows.insert(RowKey::from(key), value.cloned());
            }
        }
    }
}

impl Memtable {
    pub(super) fn new(segment: Segment) -> Memtable {
        Memtable::recovered(segment, &[])
    }

    /// Creates a memtable from writes that are already in the log.
    pub fn recovered(segment: Segment, frames: &[Batch]) -> Memtable {
        let mut state = State { has_frames: !frames.is_empty(), ..State::default() };
        frames.iter().for_each(|batch| state.insert(batch));
        Memtable { segment, state: Mutex::new(state) }
    }

    pub(super) fn insert(&self, batch: &Batch) {
        let mut state = self.state.lock();
        state.next_frame.get_or_insert_default().add(batch);
        state.insert(batch);
    }

    /// Makes the next frame end the segment. No write may follow.
    pub(super) fn finish(&self) {
        self.state.lock().next_frame.get_or_insert_default().ends_segment = true;
    }

    /// Returns what the log still lacks of this memtable. The caller must append it.
    pub(super) fn take_frame(&self) -> Option<FrameBuilder> {
        let mut state = self.state.lock();
        state.has_frames |= state.next_frame.is_some();
        state.next_frame.take()
    }

    pub(super) fn has_frames(&self) -> bool {
        self.state.lock().has_frames
    }

    pub(super) fn weight(&self) -> usize {
        self.state.lock().weight
    }

    /// Returns the used share of `weight_max` or of the segment, whichever is greater. It can exceed 1 by one batch.
    pub(super) fn fullness(&self, weight_max: usize) -> f64 {
        let state = self.state.lock();
        (state.weight as f64 / weight_max as f64).max(state.log_bytes as f64 / LOG_BYTES_MAX as f64)
    }

    pub(super) fn row_count(&self, space: Space) -> usize {
        self.state.lock().rows.get(space.index()).map_or(0, BTreeMap::len)
    }

    pub(super) fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.state.lock().rows.get(space.index())?.get(key).cloned()
    }

    /// Returns the first `limit` writes in a range that is not empty, or the last ones if `reverse` is set.
    pub(super) fn read(
        &self,
        space: Space,
        range: KeyRange<'_>,
        reverse: bool,
        limit: usize,
    ) -> Vec<BufferedWrite> {
        let state = self.state.lock();
        let Some(rows) = state.rows.get(space.index()) else { return Vec::new() };
        let writes = rows.range::<[u8], _>(range).map(|(key, value)| (key.clone(), value.clone()));
        if reverse { writes.rev().take(limit).collect() } else { writes.take(limit).collect() }
    }

    /// Returns all writes as sorted batches for the engine.
    pub fn batches(&self) -> impl Iterator<Item = Batch> {
        Space::ALL.into_iter().flat_map(move |space| {
            let mut last_key: Option<RowKey> = None;
            std::iter::from_fn(move || {
                let from = last_key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let writes = self.read(space, (from, Bound::Unbounded), false, CHECKPOINT_BATCH_WRITES);
                last_key = Some(writes.last()?.0.clone());
                let writes = writes.into_iter().map(|(key, value)| WriteOp::new(space, key, value));
                Some(Vec::from_iter(writes).into())
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_has_the_last_write_to_each_key_in_key_order() {
        let (memtable, mut expected) = (Memtable::new(Segment::containing(0)), BTreeMap::new());
        for n in 0..1_000_u32 {
            let (mut batch, key) = (Batch::new(), (n * 7 % 300).to_be_bytes());
            match n % 11 {
                0 => batch.remove(Space::Entries, key),
                _ => batch.put(Space::Entries, key, n.to_string()),
            };
            memtable.insert(&batch);
            expected.insert(key, batch.writes()[0].clone());
        }
        assert!(memtable.batches().flat_map(|batch| batch.writes().to_vec()).eq(expected.into_values()));
    }
}
