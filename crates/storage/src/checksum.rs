//! A checksum over the digests (hashes) of all records, for engines that can silently lose writes
//! ([`Engine::may_lose_writes_out_of_order`]).
//!
//! A record's digest verifies that record, but cannot reveal that a record is missing or has reverted to an
//! earlier value. The sum of all digests reveals both.
//!
//! A crash may truncate a batch after any write. Each batch therefore starts with a *checkpoint* that lists
//! every sum that a crash could leave: the sum before the batch, and the sum after each of its records. The
//! next open adds up the digests. If the total is not in the checkpoint, the engine has lost writes in a way
//! that a crash cannot explain. Batches that are written together share one checkpoint (see
//! [`join_batches`]).
//!
//! A clean stop (an orderly shutdown) deletes the checkpoint, because the clean stop marker then describes
//! the records.

use crate::engine::{Batch, Engine, EngineError, Space, WriteOp};

/// The metadata key of the checkpoint. The value is a batch counter (4 bytes) followed by the sums (8 bytes
/// each), all big-endian.
const CHECKSUM_KEY: &[u8] = b"checksum";
const COUNTER_BYTES: usize = 4;
const SUM_BYTES: usize = 8;

/// Returns a record's contribution to the sum. `None` represents an absent record.
pub(crate) fn checksum_term(digest: Option<u128>) -> u64 {
    digest.map_or(0, |digest| digest as u64)
}

/// The running checksum of an open store.
pub(crate) struct Checksum {
    sum: u64,
    /// The batch counter. It makes each checkpoint differ from the previous one, because sled does not log a
    /// write that leaves a value unchanged.
    batch_count: u32,
}

impl Checksum {
    /// Creates a checksum that starts at `sum`, or returns `None` if the engine does not need one.
    pub(crate) fn for_engine(engine: &dyn Engine, sum: u64) -> Option<Checksum> {
        engine.may_lose_writes_out_of_order().then_some(Checksum { sum, batch_count: 0 })
    }

    /// Appends a checkpoint to `batch`. Call this before adding the batch's records. `deltas` lists how each
    /// of those records changes the sum, in order.
    pub(crate) fn write_checkpoint(&mut self, batch: &mut Batch, deltas: impl ExactSizeIterator<Item = u64>) {
        self.batch_count = self.batch_count.wrapping_add(1);
        let mut checkpoint = Vec::with_capacity(COUNTER_BYTES + SUM_BYTES * (1 + deltas.len()));
        checkpoint.extend_from_slice(&self.batch_count.to_be_bytes());
        checkpoint.extend_from_slice(&self.sum.to_be_bytes());
        for delta in deltas {
            self.sum = self.sum.wrapping_add(delta);
            checkpoint.extend_from_slice(&self.sum.to_be_bytes());
        }
        batch.put(Space::Metadata, CHECKSUM_KEY, checkpoint);
    }
}

/// Concatenates batches and merges their checkpoints, because a checkpoint costs as much to write as a
/// record.
pub(crate) fn join_batches(batches: impl ExactSizeIterator<Item = Batch>) -> Batch {
    let mut writes = Vec::with_capacity(2 * batches.len());
    // Consecutive checkpoints form a group, and are merged into the group's first checkpoint. A clean stop
    // deletes the checkpoint key, which ends the group. For each group, `checkpoints` holds the first
    // checkpoint's index in `writes`, and the merged contents.
    let (mut checkpoints, mut can_merge): (Vec<(usize, Vec<u8>)>, _) = (Vec::new(), false);
    for write in batches.flat_map(Batch::into_writes) {
        if let (Space::Metadata, CHECKSUM_KEY, checkpoint) = write.as_parts() {
            if let (Some(next_checkpoint), true, Some((_, merged_checkpoint))) =
                (checkpoint, can_merge, checkpoints.last_mut())
            {
                // Skip the batch counter. Also skip the first sum if it repeats the last sum of the previous
                // checkpoint.
                let sums = next_checkpoint.get(COUNTER_BYTES..).unwrap_or_default();
                let last_sum =
                    merged_checkpoint.last_chunk::<SUM_BYTES>().map_or(&[][..], |last_sum| last_sum);
                let sums = sums.strip_prefix(last_sum).unwrap_or(sums);
                merged_checkpoint.extend_from_slice(sums);
                continue;
            }
            can_merge = checkpoint.is_some();
            checkpoints.extend(checkpoint.map(|checkpoint| (writes.len(), checkpoint.to_vec())));
        }
        writes.push(write);
    }
    for (index, merged_checkpoint) in checkpoints {
        if let Some(WriteOp::Put { value, .. }) = writes.get_mut(index) {
            *value = merged_checkpoint.into();
        }
    }
    writes.into()
}

/// Returns whether `write` stores a checkpoint.
pub(crate) fn is_checkpoint(write: &WriteOp) -> bool {
    matches!(write.as_parts(), (Space::Metadata, CHECKSUM_KEY, Some(_)))
}

/// Returns the checkpoint for consecutive batches whose records are written atomically, given their first and last
/// checkpoint. It lists only the sum before the first batch and the sum after the last.
pub(crate) fn span_checkpoints(first: &WriteOp, last: &WriteOp) -> Option<WriteOp> {
    let counter_and_first_sum = first.as_parts().2?.get(..COUNTER_BYTES + SUM_BYTES)?;
    let value = [counter_and_first_sum, last.as_parts().2?.last_chunk::<SUM_BYTES>()?].concat().into();
    Some(WriteOp::Put { space: Space::Metadata, key: CHECKSUM_KEY.into(), value })
}

/// Returns whether `sum` is one of the sums that a crash could have left. Any sum is valid if there is no
/// checkpoint.
pub(crate) fn matches_checkpoint(engine: &dyn Engine, sum: u64) -> Result<bool, EngineError> {
    let Some(checkpoint) = engine.get(Space::Metadata, CHECKSUM_KEY)? else { return Ok(true) };
    let (sums, _) = checkpoint.get(COUNTER_BYTES..).unwrap_or_default().as_chunks::<SUM_BYTES>();
    Ok(sums.contains(&sum.to_be_bytes()))
}

/// Adds the removal of the checkpoint to `batch`, if the engine contains one.
pub(crate) fn remove_checkpoint(engine: &dyn Engine, batch: &mut Batch) -> Result<(), EngineError> {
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
        /// Each record's value is its checksum term. A `None` batch represents a clean stop.
        #[test]
        fn joined_batch_can_be_truncated_anywhere(
            batches in prop::collection::vec(prop::option::weighted(0.8, prop::collection::vec(1..=u64::MAX, 0..4)), 1..8),
        ) {
            let (mut checksum, mut keys) = (Checksum { sum: 0, batch_count: 0 }, 0_u32..);
            let checkpointed_batches = batches.iter().map(|terms| {
                let mut batch = Batch::new();
                let Some(terms) = terms else { return batch.remove(Space::Metadata, CHECKSUM_KEY).clone() };
                checksum.write_checkpoint(&mut batch, terms.iter().copied());
                for (term, key) in terms.iter().zip(&mut keys) {
                    batch.put(Space::Entries, key.to_be_bytes(), term.to_be_bytes().to_vec());
                }
                batch
            });
            let joined = join_batches(checkpointed_batches);
            let (engine, mut sum, mut checkpoint_count) = (MemoryEngine::new(), 0_u64, 0);
            for write in joined.writes() {
                engine.apply(&vec![write.clone()].into()).unwrap();
                match write.as_parts() {
                    (Space::Entries, _, Some(term)) => sum = sum.wrapping_add(u64::from_be_bytes(term[..].try_into().unwrap())),
                    (_, _, checkpoint) => checkpoint_count += usize::from(checkpoint.is_some()),
                }
                prop_assert!(matches_checkpoint(&engine, sum).unwrap());
            }
            prop_assert_eq!(sum, checksum.sum);
            prop_assert_eq!(checkpoint_count, batches.split(Option::is_none).filter(|group| !group.is_empty()).count());
            prop_assert_eq!(matches_checkpoint(&engine, sum ^ 1).unwrap(), batches.last() == Some(&None));
        }
    }
}
