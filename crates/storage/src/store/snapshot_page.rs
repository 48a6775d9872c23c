//! Reads the entries of a snapshot with their values, one page at a time: all of them for a bulk transfer, or those
//! in the token ranges that a diff has found.
//!
//! A page holds copies of the stored records. The caller either verifies them, or passes them on with their digests
//! to a peer, which must hash them anyway.

use std::ops::Range;

use merkle::{SnapshotError, TreeSnapshot};
use model::Key;
use model::compact::{EntryFields, SiblingFields};

use super::snapshot::{CurrentRow, ReadLimits};
use super::{GcCursor, Store, StoreError, StoreSnapshot, StoredEntry, record};
use crate::engine::bulk_work::yield_core;
use crate::engine::chunks::INLINE_BYTES_MAX;
use crate::engine::{INLINE_PREFIX_BYTES, ValuePart};

/// The maximum number of records in a page, and of changed keys.
const ROWS_PER_PAGE: usize = 1_024;
/// The number of rows that each seek counts as. With the row that it finds, this limits a page to about 256 seeks.
const ROWS_PER_SEEK: usize = 3;

/// One key of a snapshot, with its digest and, if available, its entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRow {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: Key,
    /// The entry's digest at the time of the snapshot.
    pub digest: u128,
    /// The entry, checked against its digest. `None` if the entry has changed since the snapshot, or if it
    /// may be too large for a page.
    pub stored_entry: Option<StoredEntry>,
}

/// The current record of a key in a snapshot, which has not been checked against its digest.
#[derive(Debug)]
pub struct UnverifiedRecord<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The contents of the record.
    pub fields: EntryFields<SiblingFields<'a>>,
    /// The digest that is stored in the record.
    pub digest: u128,
    /// The entry's digest at the time of the snapshot. It differs from `digest` if the entry has changed since.
    pub snapshot_digest: u128,
    /// The size of the stored record and its key.
    pub stored_len: usize,
}

/// The records of a snapshot in some token ranges. A page may be empty.
pub struct SnapshotPage<'a> {
    store: &'a Store,
    bytes: Vec<u8>,
    rows: Vec<CopiedRow>,
    /// The token, key and snapshot digest of the keys that have changed since the snapshot, in ascending order.
    changed_keys: Vec<(u64, Vec<u8>, Option<u128>)>,
    last_token: u64,
}

struct CopiedRow {
    token: u64,
    digest: u128,
    engine_key: Range<usize>,
    record: Range<usize>,
}

impl<'a> StoreSnapshot<'a> {
    /// Reads a page of the entries in `spans`, which are inclusive token ranges in ascending order. The page covers
    /// them up to [`SnapshotPage::last_token`], and always includes their first token. It has about `bytes_max`
    /// bytes of keys and records at most.
    ///
    /// Writes continue while the records are copied. The snapshot's changes are read afterwards, so they include every
    /// write that the copy has seen.
    ///
    /// # Errors
    /// Returns an error if the snapshot can no longer be read.
    pub fn read_spans(
        &self,
        spans: &[(u64, u64)],
        bytes_max: usize,
    ) -> Result<SnapshotPage<'a>, SnapshotError> {
        let (gc_cursor, revert_count, gap_max) = self.with_lock(|state, snapshot| {
            Ok((state.gc_cursor.clone(), snapshot.revert_count(), self.token_gap_max(state)))
        })?;
        let mut page = self.copy_current_records(spans, bytes_max, &gc_cursor, gap_max)?;
        self.with_lock(|state, snapshot| {
            // This call only checks that the snapshot is still readable.
            snapshot.root()?;
            // The changes lack a key that came and went, and a tombstone that arrived behind the new cursor.
            if snapshot.revert_count() != revert_count || state.gc_cursor != gc_cursor {
                page = self.copy_current_records(spans, bytes_max, &state.gc_cursor, gap_max)?;
            }
            page.add_changed_keys(snapshot, spans);
            Ok(())
        })?;
        yield_core(page.rows.len());
        Ok(page)
    }

    fn copy_current_records(
        &self,
        spans: &[(u64, u64)],
        bytes_max: usize,
        gc_cursor: &GcCursor,
        gap_max: u64,
    ) -> Result<SnapshotPage<'a>, SnapshotError> {
        let (bytes, rows, changed_keys) = (Vec::new(), Vec::with_capacity(ROWS_PER_PAGE), Vec::new());
        let mut page = SnapshotPage { store: self.store, bytes, rows, changed_keys, last_token: u64::MAX };
        let mut limits = ReadLimits { part: ValuePart::InlineOrPrefix, rows_max: ROWS_PER_PAGE, bytes_max };
        for nearby_spans in spans.chunk_by(|(_, last), (first, _)| first.saturating_sub(*last) <= gap_max) {
            let (Some((first, _)), Some((_, last))) = (nearby_spans.first(), nearby_spans.last()) else {
                break;
            };
            let mut copy = |row: CurrentRow<'_>| {
                let index = nearby_spans.partition_point(|(_, last)| *last < row.token);
                if nearby_spans.get(index).is_some_and(|(first, _)| *first <= row.token) {
                    page.push(&row);
                }
            };
            page.last_token =
                self.visit_current_entries(gc_cursor, *first, *last, None, &mut limits, &mut copy)?;
            limits.subtract(ROWS_PER_SEEK, 0);
            if page.last_token < *last || limits.is_reached() {
                break;
            }
        }
        Ok(page)
    }
}

impl SnapshotPage<'_> {
    /// Returns the last token that the page covers.
    #[must_use]
    pub fn last_token(&self) -> u64 {
        self.last_token
    }

    /// Ends the page early if many keys have changed, because each changed key also becomes a row.
    fn add_changed_keys(&mut self, snapshot: &TreeSnapshot, spans: &[(u64, u64)]) {
        let last_copied_token = self.last_token;
        let spans = spans.iter().take_while(|(first, _)| *first <= last_copied_token);
        for change in spans.flat_map(|(first, last)| snapshot.changed_keys_in(*first, *last)) {
            if change.token > self.last_token {
                break;
            }
            self.changed_keys.push((change.token, change.key.to_vec(), change.snapshot_digest));
            if self.changed_keys.len() == ROWS_PER_PAGE {
                self.last_token = change.token;
            }
        }
        self.rows.truncate(self.rows.partition_point(|row| row.token <= self.last_token));
    }

    fn push(&mut self, row: &CurrentRow<'_>) {
        let [engine_key, record] = [row.engine_key, row.record].map(|part| {
            self.bytes.extend_from_slice(part);
            self.bytes.len() - part.len()..self.bytes.len()
        });
        self.rows.push(CopiedRow { token: row.token, digest: row.digest, engine_key, record });
    }

    fn slice(&self, range: &Range<usize>) -> &[u8] {
        self.bytes.get(range.clone()).unwrap_or_default()
    }

    fn key(&self, row: &CopiedRow) -> &[u8] {
        record::split_engine_key(self.slice(&row.engine_key)).map_or(&[], |(_, key)| key)
    }

    /// Returns `None` if the row's key is unchanged, and otherwise its digest in the snapshot, if it had one.
    fn change_of(&self, row: &CopiedRow) -> Option<Option<u128>> {
        let position = (row.token, self.key(row));
        let index =
            self.changed_keys.binary_search_by(|(token, key, _)| (*token, &key[..]).cmp(&position)).ok()?;
        self.changed_keys.get(index).map(|(.., snapshot_digest)| *snapshot_digest)
    }

    /// Returns the current record of each of the snapshot's keys, in ascending order. Returns `None` if any of these
    /// records is large, has format 1, is malformed or has been removed.
    #[must_use]
    pub fn unverified_records(&self) -> Option<Vec<UnverifiedRecord<'_>>> {
        let mut records = Vec::with_capacity(self.rows.len());
        let mut unmatched_changes = self.changed_keys.iter().filter(|(.., digest)| digest.is_some()).count();
        for row in &self.rows {
            let snapshot_digest = match self.change_of(row) {
                None => row.digest,
                Some(None) => continue,
                Some(Some(snapshot_digest)) => {
                    unmatched_changes = unmatched_changes.checked_sub(1)?;
                    snapshot_digest
                }
            };
            let fields =
                record::parse(self.slice(&row.record)).filter(|_| row.record.len() <= INLINE_BYTES_MAX)?;
            records.push(UnverifiedRecord {
                key: self.key(row),
                fields,
                digest: row.digest,
                snapshot_digest,
                stored_len: row.engine_key.len() + row.record.len(),
            });
        }
        (unmatched_changes == 0).then_some(records)
    }

    /// Verifies the records, and returns the snapshot's rows in ascending order.
    ///
    /// # Errors
    /// Returns an error, and stops the store, if a record is damaged.
    pub fn verify(self) -> Result<Vec<SnapshotRow>, StoreError> {
        let mut rows = Vec::with_capacity(self.rows.len());
        for row in &self.rows {
            let (engine_key, record) = (self.slice(&row.engine_key), self.slice(&row.record));
            let (key, stored_entry) = match record.len() {
                // The scan truncates large records to this length, so this record may be incomplete.
                INLINE_PREFIX_BYTES => (self.store.decode_scanned_key(engine_key)?, None),
                _ => self
                    .store
                    .decode_scanned_record(engine_key, record)
                    .map(|(key, stored)| (key, Some(stored)))?,
            };
            // Changed keys are skipped here, and added below with their digests from the snapshot.
            if self.change_of(row).is_none() {
                rows.push(SnapshotRow { token: row.token, key, digest: row.digest, stored_entry });
            }
        }
        if !self.changed_keys.is_empty() {
            rows.extend(self.changed_keys.into_iter().filter_map(|(token, key, snapshot_digest)| {
                Some(SnapshotRow {
                    token,
                    key: Key::new(key).ok()?,
                    digest: snapshot_digest?,
                    stored_entry: None,
                })
            }));
            rows.sort_by(|a, b| (a.token, &a.key).cmp(&(b.token, &b.key)));
        }
        Ok(rows)
    }
}
