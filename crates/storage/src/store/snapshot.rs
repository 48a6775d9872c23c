//! Frozen views: the store as of one instant, while writes go on.

use std::ops::{Bound, ControlFlow};

use merkle::{
    RangeDigest, SketchCells, SnapshotEntry, SnapshotError, SnapshotOverlay, SnapshotReader, SpanVisitor,
    TokenPrefix, TreeSnapshot, TreeSummary,
};
use model::Key;

use super::{GcCursor, Seq, Store, StoreError, StoreState, StoredEntry, record};
use crate::engine::{EngineError, INLINE_PREFIX_BYTES, Space, ValuePart};

/// So many views may be open at once.
pub const SNAPSHOTS_MAX: usize = 16;
/// A view is lost once so many keys have changed since it was frozen.
pub const SNAPSHOT_CHANGES_MAX: usize = 262_144;
/// Live entries read in one critical section.
const ROWS_PER_LOCK: usize = 512;

/// Names a frozen view of one store. Never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(u64);

/// A frozen view, for reading. Once it was released, has overflowed, or the store has stopped, every
/// answer is [`SnapshotError`].
#[derive(Clone, Copy)]
pub struct StoreSnapshot<'a> {
    store: &'a Store,
    id: SnapshotId,
}

/// An entry of a frozen view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRow {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: Key,
    /// The entry's frozen digest.
    pub digest: u128,
    /// The entry itself, verified; none if it has changed since, or may be too large to be read while writers wait.
    pub stored: Option<StoredEntry>,
}

/// An entry that is in the tree now, as a scan meets it.
struct CurrentRow<'a> {
    token: u64,
    key: &'a [u8],
    digest: u128,
    /// Its key in the engine.
    engine_key: &'a [u8],
    /// As much of it as was asked for.
    record: &'a [u8],
}

/// How much is read in one critical section.
#[derive(Clone, Copy)]
struct ReadLimits {
    part: ValuePart,
    rows_max: usize,
    bytes_max: usize,
}

impl ReadLimits {
    fn headers_only(limit: usize) -> ReadLimits {
        ReadLimits {
            part: ValuePart::Prefix(record::HEADER_BYTES),
            rows_max: limit.min(ROWS_PER_LOCK),
            bytes_max: usize::MAX,
        }
    }
}

impl Store {
    /// Freezes a view of the store as it is now. All that it shows was written at or under the number
    /// returned. It must be released.
    ///
    /// # Errors
    /// When [`SNAPSHOTS_MAX`] are open, or the store has stopped.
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

    /// A frozen view by its name.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> StoreSnapshot<'_> {
        StoreSnapshot { store: self, id }
    }

    /// Gives a view's memory back. No effect if it was released before.
    pub fn release_snapshot(&self, id: SnapshotId) {
        // Dropped outside the critical section: there may be much to free.
        let released = self.lock().snapshots.remove(&id);
        drop(released);
    }
}

impl StoreSnapshot<'_> {
    /// Runs `read` in the critical section on the live tree and the frozen view.
    fn with_lock<T>(
        &self,
        read: impl FnOnce(&StoreState, &TreeSnapshot) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let state = self.store.lock();
        // A failed write may have changed entries and no view.
        if let Some(reason) = self.store.stop_reason() {
            return Err(SnapshotError::Unreadable(reason));
        }
        let snapshot = state.snapshots.get(&self.id).ok_or(SnapshotError::Released)?;
        read(&state, snapshot)
    }

    /// The entries of the view from a token on, in one scan: about `bytes_max` bytes of them and a thousand at most, perhaps none. With
    /// them the token at which the next ones begin; none at the end.
    ///
    /// # Errors
    /// The view is lost. A damaged record loses it, and stops the store.
    pub fn read_rows(
        &self,
        first: u64,
        bytes_max: usize,
    ) -> Result<(Vec<SnapshotRow>, Option<u64>), SnapshotError> {
        // Only copied in the critical section, and verified outside of it.
        let (mut copied, mut lengths) = (Vec::new(), Vec::with_capacity(ROWS_PER_LOCK));
        let (up_to, changed) = self.with_lock(|state, snapshot| {
            snapshot.root()?;
            let mut copy = |row: CurrentRow<'_>| {
                copied.extend_from_slice(row.engine_key);
                copied.extend_from_slice(row.record);
                lengths.push((row.token, row.digest, row.engine_key.len(), row.record.len()));
            };
            let limits = ReadLimits { part: ValuePart::Small, rows_max: ROWS_PER_LOCK, bytes_max };
            let last = snapshot
                .changed_keys_in(first, u64::MAX)
                .nth(ROWS_PER_LOCK)
                .map_or(u64::MAX, |change| change.token);
            let up_to = self.visit_current(&state.gc_cursor, (first, last), None, limits, &mut copy)?;
            let changed = snapshot
                .changed_keys_in(first, up_to)
                .map(|change| (change.token, change.key.to_vec(), change.snapshot_digest));
            Ok((up_to, changed.collect::<Vec<_>>()))
        })?;
        let (mut rows, mut rest) = (Vec::with_capacity(lengths.len()), &copied[..]);
        for (token, digest, key_len, record_len) in lengths {
            let [engine_key, record] =
                [key_len, record_len].map(|length| rest.split_off(..length).unwrap_or_default());
            let decoded = match record.len() {
                INLINE_PREFIX_BYTES => self.store.decode_scanned_key(engine_key).map(|key| (key, None)),
                _ => self
                    .store
                    .decode_scanned_record(engine_key, record)
                    .map(|(key, stored)| (key, Some(stored))),
            };
            let (key, stored) = decoded.map_err(|error| SnapshotError::Unreadable(error.to_string()))?;
            if changed
                .binary_search_by(|(changed_token, changed_key, _)| {
                    (*changed_token, &changed_key[..]).cmp(&(token, key.as_bytes()))
                })
                .is_err()
            {
                rows.push(SnapshotRow { token, key, digest, stored });
            }
        }
        if !changed.is_empty() {
            rows.extend(changed.into_iter().filter_map(|(token, key, snapshot_digest)| {
                Some(SnapshotRow { token, key: Key::new(key).ok()?, digest: snapshot_digest?, stored: None })
            }));
            rows.sort_by(|a, b| (a.token, &a.key).cmp(&(b.token, &b.key)));
        }
        Ok((rows, up_to.checked_add(1)))
    }

    /// Visits about so many entries that are in the tree now, and gives the last token whose keys were all visited. Call it in
    /// the critical section.
    fn visit_current(
        &self,
        gc_cursor: &GcCursor,
        (first, last): (u64, u64),
        after: Option<(u64, &[u8])>,
        ReadLimits { part, rows_max, bytes_max }: ReadLimits,
        visit: &mut dyn FnMut(CurrentRow<'_>),
    ) -> Result<u64, SnapshotError> {
        let (mut row_count, mut bytes, mut current_token, mut up_to, mut truncated) =
            (0, 0, None, last, false);
        let after_key = after.map(|(token, key)| record::engine_key(token, key));
        let first_key = record::token_lower_bound(first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(last, &mut buf);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(header)) =
                (record::split_engine_key(engine_key), record::decode_header(value))
            else {
                truncated = true;
                return ControlFlow::Break(());
            };
            // Keys of one token are never cut apart.
            if let Some(previous_token) = current_token.replace(token)
                && (row_count >= rows_max || bytes >= bytes_max)
                && previous_token != token
            {
                up_to = previous_token;
                return ControlFlow::Break(());
            }
            (row_count, bytes) = (row_count + 1, bytes + value.len());
            if !header.is_collected(engine_key, gc_cursor) {
                visit(CurrentRow { token, key, digest: header.digest, engine_key, record: value });
            }
            ControlFlow::Continue(())
        };
        let result = self.store.engine.range(Space::Entries, from, to, part, &mut visit);
        match result {
            Ok(()) if !truncated => Ok(up_to),
            Ok(()) => Err(self.stop_on_truncated_record()),
            Err(error) => Err(self.stop_on_read_error(&error)),
        }
    }

    /// A record has no head.
    fn stop_on_truncated_record(&self) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop_for_damage("a record is cut short").to_string())
    }

    fn stop_on_read_error(&self, error: &EngineError) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop(&format!("entries cannot be read: {error}")).to_string())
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
        // Each turn is a critical section of its own; the view makes them one instant.
        while page.len() < limit && first <= last {
            let remaining = limit - page.len();
            let up_to = self.with_lock(|state, snapshot| {
                let mut rows: Vec<SnapshotEntry> = Vec::new();
                let mut collect = |row: CurrentRow<'_>| rows.push((row.token, row.key.into(), row.digest));

                let up_to = self.visit_current(
                    &state.gc_cursor,
                    (first, last),
                    after,
                    ReadLimits::headers_only(remaining),
                    &mut collect,
                )?;
                let mut overlay = SnapshotOverlay::new(snapshot, first, up_to, after, remaining)?;
                for (token, key, digest) in &rows {
                    if overlay.push_live(*token, key, *digest).is_break() {
                        break;
                    }
                }
                page.extend(overlay.finish());
                Ok(up_to)
            })?;
            let Some(next) = up_to.checked_add(1) else { break };
            (first, after) = (next, None);
        }
        Ok(page)
    }

    /// Where nothing has changed since the freezing, live entries are visited in place.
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
            let up_to = self.with_lock(|state, snapshot| {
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

                self.visit_current(
                    &state.gc_cursor,
                    (first, last),
                    after,
                    ReadLimits::headers_only(limit),
                    &mut visit_limited,
                )
                .map(Some)
            })?;
            let Some(up_to) = up_to else {
                let rest = self.entries(first, last, after, remaining)?;
                rest.iter().for_each(|(token, key, digest)| visit(*token, key, *digest));
                break;
            };
            let Some(next) = up_to.checked_add(1) else { break };
            (first, after) = (next, None);
        }
        Ok(())
    }

    /// What has changed since the freezing is taken back outside of the critical section.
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
            // Most keys that are asked for are not there, which a read of one key tells soonest.
            let record = self
                .store
                .engine
                .get_small(Space::Entries, &engine_key)
                .map_err(|error| self.stop_on_read_error(&error))?;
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

// Reading many token ranges of a frozen view, several of them in one critical section.

/// Live entries read in one critical section, those between the ranges included.
const SPAN_ROWS_PER_LOCK: usize = 1024;
/// Ranges looked at in one critical section.
const SPANS_PER_LOCK: usize = 256;

/// Where reading goes on: the number of a span, and the last entry of it that was visited, if it was read in part.
#[derive(Debug, Default)]
struct SpanCursor {
    span: usize,
    after: Option<(u64, Box<[u8]>)>,
}

/// One critical section's reading.
struct SpanScan<'a> {
    spans: &'a [(u64, u64)],
    cursor: SpanCursor,
    /// Entries that may still be visited, and rows that may still be read.
    visits_left: usize,
    rows_left: usize,
    visit: SpanVisitor<'a>,
}

impl StoreSnapshot<'_> {
    /// What [`SnapshotReader::scan_many`] asks for. A span in which something has changed since the freezing is read alone.
    fn visit_spans(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: SpanVisitor<'_>,
    ) -> Result<(), SnapshotError> {
        let mut cursor = SpanCursor { span: 0, after: after.map(|(token, key)| (token, key.into())) };
        let mut remaining = limit;
        while remaining > 0 && cursor.span < spans.len() {
            let mut span_scan = SpanScan {
                spans,
                cursor,
                visits_left: remaining,
                rows_left: SPAN_ROWS_PER_LOCK,
                visit: &mut *visit,
            };
            let has_changed = self.with_lock(|state, snapshot| {
                snapshot.root()?;
                self.read_unchanged_spans(&mut span_scan, state, snapshot)
            })?;
            (cursor, remaining) = (span_scan.cursor, span_scan.visits_left);
            if let Some((first, last)) =
                spans.get(cursor.span).copied().filter(|_| has_changed && remaining > 0)
            {
                let after = cursor.after.as_ref().map(|(token, key)| (*token, &**key));
                let span_limit = remaining;
                self.scan(first, last, after, span_limit, &mut |token, key, digest| {
                    remaining -= 1;
                    visit(cursor.span, token, key, digest);
                })?;
                cursor = SpanCursor { span: cursor.span + 1, after: None };
            }
        }
        Ok(())
    }

    /// Reads on, as far as one critical section goes. True when the next span has changed since the freezing.
    fn read_unchanged_spans(
        &self,
        span_scan: &mut SpanScan<'_>,
        state: &StoreState,
        snapshot: &TreeSnapshot,
    ) -> Result<bool, SnapshotError> {
        let gap_max =
            (u64::MAX / state.tree.root().count.max(1)).saturating_mul(self.store.engine.seek_cost_in_rows());
        let spans_end = span_scan.spans.len().min(span_scan.cursor.span + SPANS_PER_LOCK);
        while span_scan.cursor.span < spans_end && span_scan.visits_left > 0 && span_scan.rows_left > 0 {
            let end = span_scan.adjacent_spans_end(spans_end, gap_max, snapshot);
            if end == span_scan.cursor.span {
                return Ok(true);
            }
            self.read_adjacent_spans(span_scan, end, &state.gc_cursor)?;
        }
        Ok(false)
    }

    /// Reads spans that lie close together, up to `end`, in one scan.
    fn read_adjacent_spans(
        &self,
        span_scan: &mut SpanScan<'_>,
        end: usize,
        gc_cursor: &GcCursor,
    ) -> Result<(), SnapshotError> {
        let boundary_spans = (
            span_scan.spans.get(span_scan.cursor.span),
            end.checked_sub(1).and_then(|index| span_scan.spans.get(index)),
        );
        let (Some((first, _)), Some((_, last))) = boundary_spans else { return Ok(()) };
        let after_key = span_scan.cursor.after.as_ref().map(|(token, key)| record::engine_key(*token, key));
        let first_key = record::token_lower_bound(*first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut buf = [0; 8];
        let to = record::token_upper_bound(*last, &mut buf);
        let (mut truncated, mut limit_reached) = (false, false);
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(header)) =
                (record::split_engine_key(engine_key), record::decode_header(value))
            else {
                truncated = true;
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
            Ok(()) if truncated => return Err(self.stop_on_truncated_record()),
            Ok(()) => {}
            Err(error) => return Err(self.stop_on_read_error(&error)),
        }
        if !limit_reached {
            span_scan.cursor = SpanCursor { span: end, after: None };
        }
        Ok(())
    }
}

impl SpanScan<'_> {
    /// The number behind the last of the spans from the current one on that are unchanged and lie close together.
    fn adjacent_spans_end(&self, spans_end: usize, gap_max: u64, snapshot: &TreeSnapshot) -> usize {
        let mut end = self.cursor.span;
        let mut previous_last: Option<u64> = None;
        for (first, last) in self.spans.get(end..spans_end).unwrap_or(&[]) {
            let is_near = previous_last.is_none_or(|previous| first.saturating_sub(previous) <= gap_max);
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

    /// Takes one row, without a digest if it is not in the tree. False, with the place to go on from put down, when
    /// no more may be read.
    fn visit_row(&mut self, token: u64, key: &[u8], digest: Option<u128>) -> bool {
        while self.spans.get(self.cursor.span).is_some_and(|(_, last)| token > *last) {
            self.cursor = SpanCursor { span: self.cursor.span + 1, after: None };
        }
        let is_inside = self.spans.get(self.cursor.span).is_some_and(|(first, _)| token >= *first);
        if let Some(digest) = digest.filter(|_| is_inside) {
            (self.visit)(self.cursor.span, token, key, digest);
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
