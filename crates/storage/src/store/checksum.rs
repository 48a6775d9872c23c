//! The sum of all records' digests, kept in an engine that can lose writes in silence ([`Engine::may_leave_gaps`]).
//!
//! A record's digest proves that record. It says nothing of one that is gone, or of an older one that is back in its place. The sum does.
//!
//! A crash may cut a batch behind any write. So each batch of records begins with a note of every sum that it can leave: the one before it, and
//! one after each of its records. If the records add up to none of them at the next opening, something else than a crash has
//! happened.
//!
//! A clean stop removes the note and leaves its own. So a program that does not know this one does not let it go stale.

use crate::engine::{Batch, Engine, EngineError, Space};

/// Where the note lies. It holds the number of its batch (4), then the sums (8 each), all big endian.
const AT: &[u8] = b"checksum";

/// What a record adds to the sum; `None` stands for no record.
pub(super) fn term(digest: Option<u128>) -> u64 {
    digest.map_or(0, |digest| digest as u64)
}

/// What the records of an open store add up to.
pub(super) struct Checksum {
    sum: u64,
    /// Makes each note another than the last: sled does not log a value that it has already.
    batches: u32,
}

impl Checksum {
    /// Of records that add up to `sum`; none where the engine needs none.
    pub(super) fn of(engine: &dyn Engine, sum: u64) -> Option<Checksum> {
        engine.may_leave_gaps().then_some(Checksum { sum, batches: 0 })
    }

    /// Begins a batch whose records change the sum by these steps, in their order.
    pub(super) fn announce(&mut self, batch: &mut Batch, steps: impl ExactSizeIterator<Item = u64>) {
        self.batches = self.batches.wrapping_add(1);
        let mut note = Vec::with_capacity(12 + 8 * steps.len());
        note.extend_from_slice(&self.batches.to_be_bytes());
        note.extend_from_slice(&self.sum.to_be_bytes());
        for step in steps {
            self.sum = self.sum.wrapping_add(step);
            note.extend_from_slice(&self.sum.to_be_bytes());
        }
        batch.put(Space::Notes, AT, note);
    }
}

/// Whether a crash can have left records that add up to `sum`. Without a note nothing speaks against them.
pub(super) fn allows(engine: &dyn Engine, sum: u64) -> Result<bool, EngineError> {
    let Some(note) = engine.get(Space::Notes, AT)? else { return Ok(true) };
    let (sums, _) = note.get(4..).unwrap_or_default().as_chunks::<8>();
    Ok(sums.contains(&sum.to_be_bytes()))
}

/// Has the batch remove the note, if there is one.
pub(super) fn remove(engine: &dyn Engine, batch: &mut Batch) -> Result<(), EngineError> {
    if engine.get(Space::Notes, AT)?.is_some() {
        batch.remove(Space::Notes, AT);
    }
    Ok(())
}
