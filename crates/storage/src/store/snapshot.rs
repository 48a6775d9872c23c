//! Point-in-time snapshots of the store, which anti-entropy sessions read while writes continue.
//!
//! A snapshot copies no entries. It stores the old digests (entry hashes) of the keys that have changed since
//! it was taken. A read combines those digests with the current data. Entries are read in the order of their
//! tokens (key hash positions). Reads skip *collected* tombstones, which garbage collection has removed from
//! the Merkle tree but not yet from disk.

use std::ops::{Bound, ControlFlow};

use merkle::{
    RangeDigest, SketchCells, SnapshotEntry, SnapshotError, SnapshotOverlay, SnapshotReader, SpanVisitor,
    TokenPrefix, TreeSnapshot, TreeSummary,
};

use super::{GcCursor, Seq, Store, StoreError, StoreState, record};
use crate::engine::{EngineError, Space, ValuePart};

/// The maximum number of open snapshots.
pub const SNAPSHOTS_MAX: usize = 16;
/// A snapshot overflows, and can no longer be read, once this many keys have changed since it was taken.
pub const SNAPSHOT_CHANGES_MAX: usize = 262_144;
/// The number of entries that are read in one critical section (one acquisition of the store's write lock).
const ROWS_PER_LOCK: usize = 512;

/// The ID of a snapshot. A store never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(u64);

/// A handle for reading a snapshot. Every read fails with a [`SnapshotError`] once the snapshot has been
/// released or has overflowed, or once the store has stopped after a failure.
#[derive(Clone, Copy)]
pub struct StoreSnapshot<'a> {
    pub(super) store: &'a Store,
    id: SnapshotId,
}

/// A scanned entry in its current state, which may be newer than the snapshot.
pub(super) struct CurrentRow<'a> {
    pub token: u64,
    pub key: &'a [u8],
    pub digest: u128,
    pub engine_key: &'a [u8],
    /// The part of the record that the scan requested.
    pub record: &'a [u8],
}

/// Limits on the data that is read in one critical section.
#[derive(Clone, Copy)]
pub(super) struct ReadLimits {
    pub part: ValuePart,
    pub rows_max: usize,
    pub bytes_max: usize,
}

impl ReadLimits {
    fn headers_only(limit: usize) -> ReadLimits {
        ReadLimits {
            part: ValuePart::Prefix(record::HEADER_BYTES),
            rows_max: limit.min(ROWS_PER_LOCK),
            bytes_max: usize::MAX,
        }
    }

    pub fn subtract(&mut self, rows: usize, bytes: usize) {
        (self.rows_max, self.bytes_max) =
            (self.rows_max.saturating_sub(rows), self.bytes_max.saturating_sub(bytes));
    }

    pub fn is_reached(&self) -> bool {
        self.rows_max == 0 || self.bytes_max == 0
    }
}

impl Store {
    /// Takes a snapshot of the store. Returns its ID and the sequence number of the last write that it
    /// includes. The caller must release the snapshot.
    ///
    /// # Errors
    /// Returns an error if [`SNAPSHOTS_MAX`] snapshots are already open, or if the store has stopped or is
    /// closed.
    pub fn take_snapshot(&self) -> Result<(SnapshotId, Seq), StoreError> {
        let mut state = self.lock_if_open()?;
        if state.snapshots.len() >= SNAPSHOTS_MAX {
            return Err(StoreError::TooManySnapshots(SNAPSHOTS_MAX));
        }
        state.snapshots_created += 1;
        let id = SnapshotId(state.snapshots_created);
        let snapshot = TreeSnapshot::new(&state.tree, SNAPSHOT_CHANGES_MAX);
        state.snapshots.insert(id, snapshot);
        Ok((id, self.last_assigned_seq()))
    }

    /// Returns a handle for reading the snapshot with this ID.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> StoreSnapshot<'_> {
        StoreSnapshot { store: self, id }
    }

    /// Returns whether any snapshot is open.
    #[must_use]
    pub fn has_open_snapshots(&self) -> bool {
        !self.lock().snapshots.is_empty()
    }

    /// Releases a snapshot and frees its memory. Does nothing if the snapshot was already released.
    pub fn release_snapshot(&self, id: SnapshotId) {
        // The snapshot may be large, so it is dropped after the lock is released.
        let released = self.lock().snapshots.remove(&id);
        drop(released);
    }
}

impl StoreSnapshot<'_> {
    /// Calls `read` under the write lock with the store's current state and the snapshot.
    pub(super) fn with_lock<T>(
        &self,
        read: impl FnOnce(&StoreState, &TreeSnapshot) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let state = self.store.lock();
        // A failed write may have changed entries without updating the snapshots.
        if let Some(reason) = self.store.stop_reason() {
            return Err(SnapshotError::Unreadable(reason));
        }
        let snapshot = state.snapshots.get(&self.id).ok_or(SnapshotError::Released)?;
        read(&state, snapshot)
    }

    /// Visits the current entries, except for collected tombstones, until a limit is reached. Returns the
    /// token up to which all keys have been visited. If `after` is set, the scan resumes after that token and
    /// key. The rows that were read are subtracted from `limits`. Without the write lock, concurrent writes may or
    /// may not be visible.
    pub(super) fn visit_current_entries(
        &self,
        gc_cursor: &GcCursor,
        first_token: u64,
        last_token: u64,
        after: Option<(u64, &[u8])>,
        limits: &mut ReadLimits,
        visit: &mut dyn FnMut(CurrentRow<'_>),
    ) -> Result<u64, SnapshotError> {
        let part = limits.part;
        let (mut current_token, mut last_scanned_token) = (None, last_token);
        let mut found_truncated_record = false;
        let after_key = after.map(|(token, key)| record::engine_key(token, key));
        let first_key = record::token_lower_bound(first_token);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(last_token, &mut buf);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(header)) =
                (record::split_engine_key(engine_key), record::decode_header(value))
            else {
                found_truncated_record = true;
                return ControlFlow::Break(());
            };
            // A page never ends between two keys that have the same token.
            if let Some(previous_token) = current_token.replace(token)
                && limits.is_reached()
                && previous_token != token
            {
                last_scanned_token = previous_token;
                return ControlFlow::Break(());
            }
            limits.subtract(1, engine_key.len() + value.len());
            if !header.is_collected(engine_key, gc_cursor) {
                visit(CurrentRow { token, key, digest: header.digest, engine_key, record: value });
            }
            ControlFlow::Continue(())
        };
        let result = self.store.engine.range(Space::Entries, from, to, part, &mut visit);
        match result {
            Ok(()) if !found_truncated_record => Ok(last_scanned_token),
            Ok(()) => Err(self.stop_on_truncated_record()),
            Err(error) => Err(self.stop_on_read_error(&error)),
        }
    }

    /// Returns the longest gap between two token ranges that is cheaper to read through than to skip with a seek.
    pub(super) fn token_gap_max(&self, state: &StoreState) -> u64 {
        let tokens_per_row = u64::MAX / state.tree.root().count.max(1);
        tokens_per_row.saturating_mul(self.store.engine.properties().seek_cost_in_rows)
    }

    /// Returns whether the snapshot is more than halfway to overflowing.
    pub fn is_half_full(&self) -> bool {
        self.with_lock(|_, snapshot| Ok(snapshot.is_half_full())).unwrap_or(true)
    }

    /// Returns whether each key, given with its token, has the same entry as in the snapshot. No key counts as
    /// unchanged if the snapshot can no longer be read.
    pub fn are_unchanged(&self, keys: &[(u64, &[u8])]) -> Vec<bool> {
        let result = self.with_lock(|_, snapshot| {
            // This call only checks that the snapshot is still readable.
            snapshot.root()?;
            let is_unchanged = |(token, key): &(u64, &[u8])| {
                snapshot.changed_keys_in(*token, *token).all(|change| change.key != *key)
            };
            Ok(keys.iter().map(is_unchanged).collect())
        });
        result.unwrap_or_else(|_| vec![false; keys.len()])
    }

    /// Stops the store because a record is shorter than its header.
    fn stop_on_truncated_record(&self) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop_for_damage("a record is truncated").to_string())
    }

    fn stop_on_read_error(&self, error: &EngineError) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop_for_read_error("entries cannot be read", error).to_string())
    }
}

impl SnapshotReader for StoreSnapshot<'_> {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.with_lock(|_, snapshot| snapshot.tree_summary())
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.with_lock(|state, snapshot| snapshot.range(&state.tree, prefix))
    }

    fn ranges(&self, prefixes: &[TokenPrefix]) -> Result<Vec<RangeDigest>, SnapshotError> {
        let mut ranges = Vec::with_capacity(prefixes.len());
        for chunk in prefixes.chunks(ROWS_PER_LOCK) {
            let digests = self.with_lock(|state, snapshot| {
                chunk.iter().map(|prefix| snapshot.range(&state.tree, *prefix)).collect::<Result<Vec<_>, _>>()
            })?;
            ranges.extend(digests);
        }
        Ok(ranges)
    }

    fn entries(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
    ) -> Result<Vec<SnapshotEntry>, SnapshotError> {
        let mut page = Vec::new();
        let mut after = after.filter(|(token, _)| *token >= first);
        let mut first = after.map_or(first, |(token, _)| token);
        // Each iteration takes the lock again. The snapshot overlay keeps the results consistent across
        // iterations.
        while page.len() < limit && first <= last {
            let remaining = limit - page.len();
            let last_scanned_token = self.with_lock(|state, snapshot| {
                let mut rows: Vec<SnapshotEntry> = Vec::new();
                let mut collect = |row: CurrentRow<'_>| rows.push((row.token, row.key.into(), row.digest));

                let last_scanned_token = self.visit_current_entries(
                    &state.gc_cursor,
                    first,
                    last,
                    after,
                    &mut ReadLimits::headers_only(remaining),
                    &mut collect,
                )?;
                let mut overlay =
                    SnapshotOverlay::new(snapshot, first, last_scanned_token, after, remaining)?;
                for (token, key, digest) in &rows {
                    if overlay.push_current(*token, key, *digest).is_break() {
                        break;
                    }
                }
                page.extend(overlay.finish());
                Ok(last_scanned_token)
            })?;
            let Some(next) = last_scanned_token.checked_add(1) else { break };
            (first, after) = (next, None);
        }
        Ok(page)
    }

    /// If the range has not changed since the snapshot, visits the current entries without copying them.
    /// Otherwise falls back to `entries`.
    fn scan(
        &self,
        first: u64,
        last: u64,
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        let mut after = after.filter(|(token, _)| *token >= first);
        let mut first = after.map_or(first, |(token, _)| token);
        let mut remaining = limit;
        while remaining > 0 && first <= last {
            let last_scanned_token = self.with_lock(|state, snapshot| {
                // This call only checks that the snapshot is still readable.
                snapshot.root()?;
                if snapshot.changed_keys_in(first, last).next().is_some() {
                    return Ok(None);
                }
                let mut visit_limited = |CurrentRow { token, key, digest, .. }: CurrentRow<'_>| {
                    if remaining > 0 {
                        remaining -= 1;
                        visit(token, key, digest);
                    }
                };

                self.visit_current_entries(
                    &state.gc_cursor,
                    first,
                    last,
                    after,
                    &mut ReadLimits::headers_only(limit),
                    &mut visit_limited,
                )
                .map(Some)
            })?;
            let Some(last_scanned_token) = last_scanned_token else {
                let rest = self.entries(first, last, after, remaining)?;
                rest.iter().for_each(|(token, key, digest)| visit(*token, key, *digest));
                break;
            };
            let Some(next) = last_scanned_token.checked_add(1) else { break };
            (first, after) = (next, None);
        }
        Ok(())
    }

    /// Returns a range of cells (buckets) of the sketch, the invertible Bloom lookup table that peers use to
    /// find differences. The current cells are copied under the lock. The changes since the snapshot are
    /// rolled back after the lock is released.
    fn cells(&self, from: usize, to: usize) -> Result<SketchCells, SnapshotError> {
        Ok(self.with_lock(|state, snapshot| snapshot.cells(&state.tree, from, to))?.roll_back())
    }

    fn scan_many(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(usize, u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        self.visit_spans(spans, after, limit, visit)
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        self.with_lock(|state, snapshot| {
            let engine_key = record::engine_key(token, key);
            // Most requested keys do not exist, and a point lookup is the fastest way to find that out.
            let record =
                self.store.read_record_head(&engine_key).map_err(|error| self.stop_on_read_error(&error))?;
            let header = record
                .map(|record| record::decode_header(&record).ok_or_else(|| self.stop_on_truncated_record()))
                .transpose()?;
            let current_digest = header
                .filter(|header| !header.is_collected(&engine_key, &state.gc_cursor))
                .map(|header| header.digest);
            snapshot.digest_at_snapshot(token, key, current_digest)
        })
    }
}

// The rest of this file scans many spans (inclusive token ranges) of a snapshot. Each critical section reads
// several spans.

/// The number of rows that are read in one critical section, including the rows between spans.
const SPAN_ROWS_PER_LOCK: usize = 1024;
/// The number of spans that are examined in one critical section.
const SPANS_PER_LOCK: usize = 256;

/// The position at which a scan resumes: the index of a span and, if that span was partly read, its last
/// visited entry.
#[derive(Debug, Default)]
struct SpanCursor {
    span_index: usize,
    after: Option<(u64, Box<[u8]>)>,
}

/// The state of a scan during one critical section.
struct SpanScan<'a> {
    spans: &'a [(u64, u64)],
    cursor: SpanCursor,
    /// The number of entries that may still be passed to `visit`.
    visits_left: usize,
    /// The number of rows that may still be read before the lock is released.
    rows_left: usize,
    visit: SpanVisitor<'a>,
}

impl StoreSnapshot<'_> {
    /// Implements [`SnapshotReader::scan_many`]. A span that has changed since the snapshot is scanned
    /// separately.
    fn visit_spans(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: SpanVisitor<'_>,
    ) -> Result<(), SnapshotError> {
        let mut cursor = SpanCursor { span_index: 0, after: after.map(|(token, key)| (token, key.into())) };
        let mut remaining = limit;
        while remaining > 0 && cursor.span_index < spans.len() {
            let mut span_scan = SpanScan {
                spans,
                cursor,
                visits_left: remaining,
                rows_left: SPAN_ROWS_PER_LOCK,
                visit: &mut *visit,
            };
            let reached_changed_span = self.with_lock(|state, snapshot| {
                // This call only checks that the snapshot is still readable.
                snapshot.root()?;
                self.read_unchanged_spans(&mut span_scan, state, snapshot)
            })?;
            (cursor, remaining) = (span_scan.cursor, span_scan.visits_left);
            if let Some((first, last)) =
                spans.get(cursor.span_index).copied().filter(|_| reached_changed_span && remaining > 0)
            {
                let after = cursor.after.as_ref().map(|(token, key)| (*token, &**key));
                let span_limit = remaining;
                self.scan(first, last, after, span_limit, &mut |token, key, digest| {
                    remaining -= 1;
                    visit(cursor.span_index, token, key, digest);
                })?;
                cursor = SpanCursor { span_index: cursor.span_index + 1, after: None };
            }
        }
        Ok(())
    }

    /// Reads spans until the limits of one critical section are reached. Returns true if it stopped at a span
    /// that has changed since the snapshot.
    fn read_unchanged_spans(
        &self,
        span_scan: &mut SpanScan<'_>,
        state: &StoreState,
        snapshot: &TreeSnapshot,
    ) -> Result<bool, SnapshotError> {
        let token_gap_max = self.token_gap_max(state);
        let batch_end = span_scan.spans.len().min(span_scan.cursor.span_index + SPANS_PER_LOCK);
        while span_scan.cursor.span_index < batch_end && span_scan.visits_left > 0 && span_scan.rows_left > 0
        {
            let end = span_scan.nearby_spans_end(batch_end, token_gap_max, snapshot);
            if end == span_scan.cursor.span_index {
                return Ok(true);
            }
            self.read_nearby_spans(span_scan, end, &state.gc_cursor)?;
        }
        Ok(false)
    }

    /// Reads the spans from the cursor up to the index `end` (exclusive) in a single engine scan.
    fn read_nearby_spans(
        &self,
        span_scan: &mut SpanScan<'_>,
        end: usize,
        gc_cursor: &GcCursor,
    ) -> Result<(), SnapshotError> {
        let boundary_spans = (
            span_scan.spans.get(span_scan.cursor.span_index),
            end.checked_sub(1).and_then(|index| span_scan.spans.get(index)),
        );
        let (Some((first, _)), Some((_, last))) = boundary_spans else { return Ok(()) };
        let after_key = span_scan.cursor.after.as_ref().map(|(token, key)| record::engine_key(*token, key));
        let first_key = record::token_lower_bound(*first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(*last, &mut buf);
        let (mut found_truncated_record, mut limit_reached) = (false, false);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(header)) =
                (record::split_engine_key(engine_key), record::decode_header(value))
            else {
                found_truncated_record = true;
                return ControlFlow::Break(());
            };
            let digest = (!header.is_collected(engine_key, gc_cursor)).then_some(header.digest);
            if span_scan.visit_row(token, key, digest) {
                return ControlFlow::Continue(());
            }
            limit_reached = true;
            ControlFlow::Break(())
        };
        let part = ValuePart::Prefix(record::HEADER_BYTES);
        let result = self.store.engine.range(Space::Entries, from, to, part, &mut visit);
        match result {
            Ok(()) if found_truncated_record => return Err(self.stop_on_truncated_record()),
            Ok(()) => {}
            Err(error) => return Err(self.stop_on_read_error(&error)),
        }
        if !limit_reached {
            span_scan.cursor = SpanCursor { span_index: end, after: None };
        }
        Ok(())
    }
}

impl SpanScan<'_> {
    /// Finds the spans that one engine scan can read, starting at the cursor, and returns their exclusive end
    /// index. These spans are unchanged since the snapshot, and are at most `token_gap_max` tokens apart.
    fn nearby_spans_end(&self, batch_end: usize, token_gap_max: u64, snapshot: &TreeSnapshot) -> usize {
        let mut end = self.cursor.span_index;
        let mut previous_last: Option<u64> = None;
        for (first, last) in self.spans.get(end..batch_end).unwrap_or(&[]) {
            let is_near =
                previous_last.is_none_or(|previous| first.saturating_sub(previous) <= token_gap_max);
            if !is_near
                || (snapshot.change_count() > 0 && snapshot.changed_keys_in(*first, *last).next().is_some())
            {
                break;
            }
            previous_last = Some(*last);
            end += 1;
        }
        end
    }

    /// Processes one row. `digest` is `None` for a collected tombstone. If a limit has been reached, saves
    /// the position in the cursor and returns false.
    fn visit_row(&mut self, token: u64, key: &[u8], digest: Option<u128>) -> bool {
        while self.spans.get(self.cursor.span_index).is_some_and(|(_, last)| token > *last) {
            self.cursor = SpanCursor { span_index: self.cursor.span_index + 1, after: None };
        }
        let is_inside = self.spans.get(self.cursor.span_index).is_some_and(|(first, _)| token >= *first);
        if let Some(digest) = digest.filter(|_| is_inside) {
            (self.visit)(self.cursor.span_index, token, key, digest);
            self.visits_left = self.visits_left.saturating_sub(1);
        }
        self.rows_left = self.rows_left.saturating_sub(1);
        let can_continue = self.visits_left > 0 && self.rows_left > 0;
        if !can_continue && is_inside {
            self.cursor.after = Some((token, key.into()));
        }
        can_continue
    }
}
