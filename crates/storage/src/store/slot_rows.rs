//! Stores the rows in which the protocol keeps its votes on conditional writes. The store does not interpret them. They
//! share the commit log with the entries, so a crash never keeps the removal of a row without the writes before it.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::{Store, StoreError};
use crate::engine::{Batch, Space, ValuePart};

/// The metadata key of a row is this prefix and the row's number in big-endian order.
const ROW_PREFIX: &[u8] = b"slots ";

fn row_key(number: u64) -> Vec<u8> {
    [ROW_PREFIX, &number.to_be_bytes()].concat()
}

/// The rows to write, with their numbers, and the numbers of the rows to remove afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotRowChanges {
    pub written: Vec<(u64, Bytes)>,
    pub removed: Vec<u64>,
}

impl Store {
    /// Applies `changes`. The written rows get a sequence number. A removal alone becomes durable with a later flush.
    ///
    /// # Errors
    /// Returns an error if the store has stopped or is closed.
    pub fn change_slot_rows(&self, changes: SlotRowChanges) -> Result<(), StoreError> {
        let written_count = changes.written.len() as u64;
        let mut batch = Batch::new();
        for (number, row) in changes.written {
            self.churn.add(row.len() as u64, row.len() as u64);
            batch.put(Space::Metadata, row_key(number), row);
        }
        for number in changes.removed {
            batch.remove(Space::Metadata, row_key(number));
        }
        if batch.is_empty() {
            return Ok(());
        }
        let _state = self.lock_for_write()?;
        self.apply(&batch)?;
        if written_count > 0 {
            self.assign_seqs(written_count);
        }
        Ok(())
    }

    /// Returns all rows with their numbers, in ascending order.
    ///
    /// # Errors
    /// Returns an error and stops the store if the engine fails.
    pub fn read_slot_rows(&self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let first = row_key(0);
        let last = row_key(u64::MAX);
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], row: &[u8]| {
            if let Some(number) = key.last_chunk() {
                rows.push((u64::from_be_bytes(*number), Bytes::copy_from_slice(row)));
            }
            ControlFlow::Continue(())
        };
        self.engine
            .range(
                Space::Metadata,
                Bound::Included(&first),
                Bound::Included(&last),
                ValuePart::Full,
                &mut visit,
            )
            .map_err(|error| self.fail_read("the votes on conditional writes cannot be read", error))?;
        Ok(rows)
    }
}
