//! The sum of all records' digests, kept in an engine that can lose writes in silence ([`Engine::may_leave_gaps`]).
//!
//! A record's digest proves that record. It says nothing of one that is gone, or of an older one that is back in its place. The sum does.
//!
//! A crash may cut a batch behind any write. So each batch of records begins with a note of every sum that it can leave: the one before it, and
//! one after each of its records. If the records add up to none of them at the next opening, something else than a crash has
//! happened. Batches that are written together share one note: see [`join_batches`].
//!
//! A clean stop removes the note and leaves its own. So a program that does not know this one does not let it go stale.

use crate::engine::{Batch, Engine, EngineError, Space, WriteOp};

/// Where the note lies. It holds the number of its batch (4), then the sums (8 each), all big endian.
const CHECKSUM_KEY: &[u8] = b"checksum";

/// What a record adds to the sum; `None` stands for no record.
pub(crate) fn digest_term(digest: Option<u128>) -> u64 {
    digest.map_or(0, |digest| digest as u64)
}

/// What the records of an open store add up to.
pub(crate) struct Checksum {
    sum: u64,
    /// Makes each note another than the last: sled does not log a value that it has already.
    batch_count: u32,
}

impl Checksum {
    /// Of records that add up to `sum`; none where the engine needs none.
    pub(crate) fn for_engine(engine: &dyn Engine, sum: u64) -> Option<Checksum> {
        engine.may_leave_gaps().then_some(Checksum { sum, batch_count: 0 })
    }

    /// Begins a batch whose records change the sum by these steps, in their order.
    pub(crate) fn write_checkpoint(&mut self, batch: &mut Batch, deltas: impl ExactSizeIterator<Item = u64>) {
        self.batch_count = self.batch_count.wrapping_add(1);
        let mut checkpoint = Vec::with_capacity(12 + 8 * deltas.len());
        checkpoint.extend_from_slice(&self.batch_count.to_be_bytes());
        checkpoint.extend_from_slice(&self.sum.to_be_bytes());
        for delta in deltas {
            self.sum = self.sum.wrapping_add(delta);
            checkpoint.extend_from_slice(&self.sum.to_be_bytes());
        }
        batch.put(Space::Metadata, CHECKSUM_KEY, checkpoint);
    }
}

/// One batch with the writes of these, in their order. Their notes become one, in the place of the first: to write a note takes as long
/// as to write a record.
pub(crate) fn join_batches(batches: impl ExactSizeIterator<Item = Batch>) -> Batch {
    let mut writes = Vec::with_capacity(2 * batches.len());
    // Where each note stands, and what it says. Only a removal ends one.
    let (mut checkpoints, mut can_extend): (Vec<(usize, Vec<u8>)>, _) = (Vec::new(), false);
    for write in batches.flat_map(Batch::into_writes) {
        if let (Space::Metadata, CHECKSUM_KEY, checkpoint) = write.as_parts() {
            if let (Some(later), true, Some((_, joined))) = (checkpoint, can_extend, checkpoints.last_mut()) {
                let sums = later.get(4..).unwrap_or_default();
                let last = joined.last_chunk::<8>().map_or(&[][..], |last| last);
                let sums = sums.strip_prefix(last).unwrap_or(sums);
                joined.extend_from_slice(sums);
                continue;
            }
            can_extend = checkpoint.is_some();
            checkpoints.extend(checkpoint.map(|checkpoint| (writes.len(), checkpoint.to_vec())));
        }
        writes.push(write);
    }
    for (index, joined) in checkpoints {
        if let Some(WriteOp::Put { value, .. }) = writes.get_mut(index) {
            *value = joined.into();
        }
    }
    writes.into()
}

/// Whether a crash can have left records that add up to `sum`. Without a note nothing speaks against them.
pub(crate) fn is_valid_sum(engine: &dyn Engine, sum: u64) -> Result<bool, EngineError> {
    let Some(checkpoint) = engine.get(Space::Metadata, CHECKSUM_KEY)? else { return Ok(true) };
    let (sums, _) = checkpoint.get(4..).unwrap_or_default().as_chunks::<8>();
    Ok(sums.contains(&sum.to_be_bytes()))
}

/// Has the batch remove the note, if there is one.
pub(crate) fn remove(engine: &dyn Engine, batch: &mut Batch) -> Result<(), EngineError> {
    if engine.get(Space::Metadata, CHECKSUM_KEY)?.is_some() {
        batch.remove(Space::Metadata, CHECKSUM_KEY);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::MemoryEngine;

    proptest! {
        /// A record is its own term here. `None` is a clean stop.
        #[test]
        fn joined_batch_can_be_truncated_anywhere(
            batches in prop::collection::vec(prop::option::weighted(0.8, prop::collection::vec(1..=u64::MAX, 0..4)), 1..8),
        ) {
            let (mut checksum, mut keys) = (Checksum { sum: 0, batch_count: 0 }, 0_u32..);
            let built = batches.iter().map(|terms| {
                let mut batch = Batch::new();
                let Some(terms) = terms else { return batch.remove(Space::Metadata, CHECKSUM_KEY).clone() };
                checksum.write_checkpoint(&mut batch, terms.iter().copied());
                for (term, key) in terms.iter().zip(&mut keys) {
                    batch.put(Space::Entries, key.to_be_bytes(), term.to_be_bytes().to_vec());
                }
                batch
            });
            let joined = join_batches(built);
            let (engine, mut sum, mut checkpoint_count) = (MemoryEngine::new(), 0_u64, 0);
            for write in joined.writes() {
                engine.apply(&vec![write.clone()].into()).unwrap();
                match write.as_parts() {
                    (Space::Entries, _, Some(term)) => sum = sum.wrapping_add(u64::from_be_bytes(term[..].try_into().unwrap())),
                    (_, _, checkpoint) => checkpoint_count += usize::from(checkpoint.is_some()),
                }
                prop_assert!(is_valid_sum(&engine, sum).unwrap());
            }
            prop_assert_eq!(sum, checksum.sum);
            prop_assert_eq!(checkpoint_count, batches.split(Option::is_none).filter(|group| !group.is_empty()).count());
            prop_assert_eq!(is_valid_sum(&engine, sum ^ 1).unwrap(), batches.last() == Some(&None));
        }
    }
}
