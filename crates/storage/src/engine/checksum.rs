//! A checksum over the digests (hashes) of all records, for engines that can silently lose writes
//! ([`super::EngineProperties::may_lose_writes_out_of_order`]).
//!
//! A record's digest verifies that record, but cannot reveal that a record is missing or has reverted to an
//! earlier value. The sum of all digests reveals both.
//!
//! A crash may truncate a batch after any write. Each batch therefore starts with a *checkpoint* that lists
//! every sum that a crash could leave: the sum before the batch, and the sum after each of its records. The
//! next open adds up the digests. If the total is not in the checkpoint, the engine has lost writes in a way
//! that a crash cannot explain. This row is unrelated to the checkpoints of the commit log.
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
        engine.properties().may_lose_writes_out_of_order.then_some(Checksum { sum, batch_count: 0 })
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
