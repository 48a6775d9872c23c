//! Reports what opening a store found and did: damaged records, missing writes and index repairs.

use std::fmt;

use super::damage::DataLoss;
use super::record;
use crate::engine::EngineError;

/// The maximum number of damaged records that an open report lists. The report counts all of them.
pub const LISTED_DAMAGED_RECORDS_MAX: usize = 100;

/// The results of the scan that opened a store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The number of intact records.
    pub intact_record_count: u64,
    /// Whether the scan verified every record against its digest, and checked the indexes against the
    /// entries. The scan skips these checks after a clean shutdown, if the stored digests add up to the
    /// Merkle root that the shutdown saved.
    pub fully_verified: bool,
    /// The first `LISTED_DAMAGED_RECORDS_MAX` damaged records. The store rejects writes unless all damaged
    /// records were removed.
    pub damaged_records: Vec<DamagedRecordInfo>,
    /// The total number of damaged records, including unlisted ones. If the engine fails during the scan, all
    /// records that could not be read count as one.
    pub damaged_count: u64,
    /// The number of damaged records that [`super::Store::open_with_recovery`] saved and removed. It removes
    /// either all of them or none.
    pub removed_damaged_count: u64,
    /// Whether nearly all records are well formed but fail their digest check. This means that the digest key
    /// (the secret key for record digests) belongs to a different store. In that case the store rejects
    /// writes and no records are removed.
    pub wrong_digest_key: bool,
    /// Set if the store has a *gap*: records have silently disappeared or have reverted to older versions.
    pub gap: Option<GapStatus>,
    /// The engine error that ended the scan early, if any.
    pub read_failure: Option<ReadFailure>,
    /// The number of stale rows that were removed from the key index. A crash can leave such rows.
    pub key_index_rows_removed: u64,
    /// The number of missing rows that were added to the key index. Such rows were either lost, or still
    /// buffered in memory when the process crashed.
    pub key_index_rows_added: u64,
    /// The number of stale rows that were removed from the time indexes, which order expiring values and
    /// tombstones by time. A crash can leave such rows.
    pub time_index_rows_removed: u64,
    /// The number of missing rows that were added to the time indexes. A crash never causes this, so a
    /// nonzero count indicates data loss.
    pub time_index_rows_added: u64,
}

/// The status of a gap: every record is intact, but some writes are missing from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapStatus {
    /// The gap has not been handled, and the store rejects writes.
    Detected,
    /// [`super::Store::open_with_recovery`] has reported the loss to its caller, and the store continues with
    /// the remaining records.
    Reported,
}

/// An engine error that prevented the scan from reading all data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadFailure {
    /// The engine's error message.
    pub reason: String,
    /// Whether the data on disk caused the error, so that a retry would fail in the same way.
    pub is_damage: bool,
}

/// A record that failed verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRecordInfo {
    /// The record's key. If the key cannot be decoded, this is the raw key in the engine, in hexadecimal.
    pub location: String,
    /// A description of the damage.
    pub reason: String,
}

impl fmt::Display for DamagedRecordInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.reason)
    }
}

impl OpenReport {
    /// Returns whether the store has no unhandled data loss and can therefore accept writes.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.removed_damaged_count == self.damaged_count && self.gap != Some(GapStatus::Detected)
    }

    /// Returns whether the scan ended with an error that a later attempt may not have.
    #[must_use]
    pub fn has_io_error(&self) -> bool {
        self.read_failure.as_ref().is_some_and(|failure| !failure.is_damage)
    }

    /// Returns a description of the damage that prevents writes, if there is any.
    pub(super) fn damage_reason(&self) -> Option<String> {
        if self.gap == Some(GapStatus::Detected) {
            return Some(DataLoss::GAP_MESSAGE.to_owned());
        }
        let first = self.damaged_records.first().filter(|_| !self.is_healthy())?;
        Some(match self.damaged_count {
            1 => format!("a record is damaged: {first}"),
            count => format!("{count} records are damaged; the first is {first}"),
        })
    }

    pub(super) fn add_read_failure(&mut self, last_key: &[u8], error: &EngineError) {
        self.read_failure = Some(ReadFailure { reason: error.to_string(), is_damage: error.is_damage() });
        self.add_damaged_record(last_key, format!("nothing after this record can be read: {error}"));
    }

    pub(super) fn add_damaged_record(&mut self, engine_key: &[u8], reason: String) {
        self.damaged_count += 1;
        if self.damaged_records.len() < LISTED_DAMAGED_RECORDS_MAX {
            let location = match record::decode_engine_key(engine_key) {
                Ok((_, key)) => key.to_string(),
                Err(_) => model::hex::hex(engine_key),
            };
            self.damaged_records.push(DamagedRecordInfo { location, reason });
        }
    }
}
