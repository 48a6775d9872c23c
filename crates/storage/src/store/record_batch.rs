//! Holds the input of a bulk load as encoded records in one buffer. Each entry is hashed and encoded once, when it
//! is added, so the batch takes little more memory than its records.

use std::fmt;

use bytes::Bytes;
use model::{DigestKey, Entry, Hlc, Key};

use super::txn::RecordSummary;
use super::{Store, record};
use crate::engine::bulk_work::yield_core;

const TOKEN_BYTES: usize = 8;
const ROWS_PER_YIELD: usize = 512;

/// The records of distinct keys, sorted by token and then by key. See [`Store::load_records`].
#[derive(Clone)]
pub struct RecordBatch {
    /// The engine key and the record of each row.
    bytes: Bytes,
    rows: Vec<BatchRow>,
    totals: Totals,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    digest_sum: u128,
    newest: Hlc,
    oldest_tombstone: Option<Hlc>,
    /// The oldest time at which an entry has a sibling, or at which its causal context ends.
    oldest_write: Option<Hlc>,
    estimated_bytes: u64,
}

#[derive(Clone)]
pub(super) struct BatchRow {
    pub token: u64,
    pub summary: RecordSummary,
    /// The offsets of the engine key, of the record, and of the record's end.
    offsets: [usize; 3],
}

/// Builds a [`RecordBatch`] for one store.
pub struct RecordBatchBuilder<'a> {
    digest_key: &'a DigestKey,
    bytes: Vec<u8>,
    rows: Vec<BatchRow>,
    totals: Totals,
}

impl Store {
    /// Starts an empty batch that has space for about `bytes` bytes of keys and records.
    #[must_use]
    pub fn build_record_batch(&self, bytes: usize) -> RecordBatchBuilder<'_> {
        let (digest_key, bytes) = (&self.digest_key, Vec::with_capacity(bytes));
        RecordBatchBuilder { digest_key, bytes, rows: Vec::new(), totals: Totals::default() }
    }
}

impl RecordBatchBuilder<'_> {
    /// Appends an entry. Returns false, and appends nothing, if the entry is blank or if its key does not follow
    /// the previous key in token order.
    #[must_use]
    pub fn push(&mut self, key: &Key, entry: &Entry) -> bool {
        let token = key.token().0;
        let is_ascending =
            self.rows.last().is_none_or(|last| (last.token, last.key(&self.bytes)) < (token, key.as_bytes()));
        if !is_ascending || entry.is_blank() {
            return false;
        }
        let (digest, start) = (entry.digest(key, self.digest_key), self.bytes.len());
        self.bytes.extend_from_slice(&token.to_be_bytes());
        self.bytes.extend_from_slice(key.as_bytes());
        let record_start = self.bytes.len();
        record::encode_into(entry, digest, &mut self.bytes);
        let (summary, totals) = (RecordSummary::new(entry, digest), &mut self.totals);
        totals.digest_sum = totals.digest_sum.wrapping_add(digest);
        totals.newest = totals.newest.max(entry.context().max_timestamp());
        totals.oldest_tombstone = totals.oldest_tombstone.into_iter().chain(summary.times.gc_time).min();
        let dots = entry.siblings().iter().map(|sibling| sibling.dot().hlc);
        totals.oldest_write = dots.chain([entry.context().max_timestamp()]).chain(totals.oldest_write).min();
        totals.estimated_bytes += (key.as_bytes().len() + entry.estimated_size()) as u64;
        self.rows.push(BatchRow { token, summary, offsets: [start, record_start, self.bytes.len()] });
        if self.rows.len().is_multiple_of(ROWS_PER_YIELD) {
            yield_core(ROWS_PER_YIELD);
        }
        true
    }

    /// Returns the batch.
    #[must_use]
    pub fn finish(self) -> RecordBatch {
        RecordBatch { bytes: self.bytes.into(), rows: self.rows, totals: self.totals }
    }
}

impl BatchRow {
    fn key<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let [start, record_start, _] = self.offsets;
        bytes.get(start + TOKEN_BYTES..record_start).unwrap_or_default()
    }
}

impl RecordBatch {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether the batch has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the wrapping sum of the entries' digests.
    #[must_use]
    pub fn digest_sum(&self) -> u128 {
        self.totals.digest_sum
    }

    /// Returns the newest timestamp in any entry's causal context.
    #[must_use]
    pub fn newest_timestamp(&self) -> Hlc {
        self.totals.newest
    }

    /// Returns whether the batch has a tombstone whose whole context is at or below `time`.
    #[must_use]
    pub fn has_tombstone_up_to(&self, time: Hlc) -> bool {
        self.totals.oldest_tombstone.is_some_and(|oldest| oldest <= time)
    }

    /// Returns whether the batch has a sibling, or an entry's whole context, at or below `time`.
    #[must_use]
    pub fn has_write_up_to(&self, time: Hlc) -> bool {
        self.totals.oldest_write.is_some_and(|oldest| oldest <= time)
    }

    /// Returns the token and the key of the first and of the last entry.
    #[must_use]
    pub fn bounds(&self) -> Option<[(u64, &[u8]); 2]> {
        Some([self.rows.first()?, self.rows.last()?].map(|row| (row.token, self.key(row))))
    }

    /// Decodes all entries.
    #[must_use]
    pub fn to_entries(&self) -> Vec<(Key, Entry)> {
        self.decode(&self.rows)
    }

    pub(super) fn decode<'a>(&self, rows: impl IntoIterator<Item = &'a BatchRow>) -> Vec<(Key, Entry)> {
        // Decoding cannot fail, because the builder encoded valid keys and entries.
        let decode_row = |row: &BatchRow| {
            let key = Key::new(self.bytes.slice_ref(self.key(row))).ok()?;
            Some((key, record::decode_trusted(&self.record(row))?))
        };
        rows.into_iter().filter_map(decode_row).collect()
    }

    pub(super) fn estimated_bytes(&self) -> u64 {
        self.totals.estimated_bytes
    }

    pub(super) fn rows(&self) -> &[BatchRow] {
        &self.rows
    }

    pub(super) fn key(&self, row: &BatchRow) -> &[u8] {
        row.key(&self.bytes)
    }

    pub(super) fn engine_key(&self, row: &BatchRow) -> &[u8] {
        let [start, record_start, _] = row.offsets;
        self.bytes.get(start..record_start).unwrap_or_default()
    }

    pub(super) fn record(&self, row: &BatchRow) -> Bytes {
        let [_, record_start, end] = row.offsets;
        self.bytes.slice(record_start..end)
    }
}

impl fmt::Debug for RecordBatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RecordBatch").field("len", &self.len()).finish_non_exhaustive()
    }
}
