//! Frozen views: the store as of one instant, while writes go on.

use std::ops::{Bound, ControlFlow};

use merkle::{
    RangeDigest, SketchCells, SnapshotEntry, SnapshotError, SnapshotOverlay, SnapshotReader, SpanVisitor,
    TokenPrefix, TreeSnapshot, TreeSummary,
};
use model::Key;

use super::{Purged, Seq, State, Store, StoreError, Stored, record};
use crate::engine::{EngineError, FIRST_BYTES_CHEAP, Part, Space};

/// So many views may be open at once.
pub const VIEWS_MAX: usize = 16;
/// A view is lost once so many keys have changed since it was frozen.
pub const VIEW_CHANGES_MAX: usize = 262_144;
/// Live entries read in one critical section.
const ROWS_A_LOCK: usize = 512;

/// Names a frozen view of one store. Never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ViewId(u64);

/// A frozen view, for reading. Once it was released, has overflowed, or the store has stopped, every
/// answer is [`SnapshotError`].
#[derive(Clone, Copy)]
pub struct View<'a> {
    store: &'a Store,
    id: ViewId,
}

/// An entry of a frozen view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrozenRow {
    /// The key's token.
    pub token: u64,
    /// The key.
    pub key: Key,
    /// The entry's frozen digest.
    pub digest: u128,
    /// The entry itself, verified; none if it has changed since, or may be too large to be read while writers wait.
    pub stored: Option<Stored>,
}

/// An entry that is in the tree now, as a scan meets it.
struct Live<'a> {
    token: u64,
    key: &'a [u8],
    digest: u128,
    /// Its key in the engine.
    at: &'a [u8],
    /// As much of it as was asked for.
    record: &'a [u8],
}

/// How much is read in one critical section.
#[derive(Clone, Copy)]
struct Amount {
    part: Part,
    rows_max: usize,
    bytes_max: usize,
}

impl Amount {
    fn heads(rows: usize) -> Amount {
        Amount {
            part: Part::First(record::HEAD_BYTES),
            rows_max: rows.min(ROWS_A_LOCK),
            bytes_max: usize::MAX,
        }
    }
}

impl Store {
    /// Freezes a view of the store as it is now. All that it shows was written at or under the number
    /// returned. It must be released.
    ///
    /// # Errors
    /// When [`VIEWS_MAX`] are open, or the store has stopped.
    pub fn freeze(&self) -> Result<(ViewId, Seq), StoreError> {
        let mut state = self.lock_open()?;
        if state.views.len() >= VIEWS_MAX {
            return Err(StoreError::TooManyViews(VIEWS_MAX));
        }
        state.views_made += 1;
        let id = ViewId(state.views_made);
        let view = TreeSnapshot::new(&state.tree, VIEW_CHANGES_MAX);
        state.views.insert(id, view);
        Ok((id, self.counted()))
    }

    /// A frozen view by its name.
    #[must_use]
    pub fn view(&self, id: ViewId) -> View<'_> {
        View { store: self, id }
    }

    /// Gives a view's memory back. No effect if it was released before.
    pub fn release(&self, id: ViewId) {
        // Dropped outside the critical section: there may be much to free.
        let released = self.lock().views.remove(&id);
        drop(released);
    }
}

impl View<'_> {
    /// Runs `read` in the critical section on the live tree and the frozen view.
    fn with<T>(
        &self,
        read: impl FnOnce(&State, &TreeSnapshot) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let state = self.store.lock();
        // A failed write may have changed entries and no view.
        if let Some(reason) = self.store.failure() {
            return Err(SnapshotError::Unreadable(reason));
        }
        let view = state.views.get(&self.id).ok_or(SnapshotError::Released)?;
        read(&state, view)
    }

    /// The entries of the view from a token on, in one scan: about `bytes_max` bytes of them and a thousand at most, perhaps none. With
    /// them the token at which the next ones begin; none at the end.
    ///
    /// # Errors
    /// The view is lost. A damaged record loses it, and stops the store.
    pub fn rows(&self, first: u64, bytes_max: usize) -> Result<(Vec<FrozenRow>, Option<u64>), SnapshotError> {
        // Only copied in the critical section, and verified outside of it.
        let (mut copied, mut lengths) = (Vec::new(), Vec::with_capacity(ROWS_A_LOCK));
        let (up_to, changed) = self.with(|state, view| {
            view.root()?;
            let mut copy = |live: Live<'_>| {
                copied.extend_from_slice(live.at);
                copied.extend_from_slice(live.record);
                lengths.push((live.token, live.digest, live.at.len(), live.record.len()));
            };
            let amount = Amount { part: Part::Small, rows_max: ROWS_A_LOCK, bytes_max };
            let last =
                view.changed_keys_in(first, u64::MAX).nth(ROWS_A_LOCK).map_or(u64::MAX, |one| one.token);
            let up_to = self.visit_live(&state.purged, (first, last), None, amount, &mut copy)?;
            let changed = view
                .changed_keys_in(first, up_to)
                .map(|one| (one.token, one.key.to_vec(), one.snapshot_digest));
            Ok((up_to, changed.collect::<Vec<_>>()))
        })?;
        let (mut rows, mut rest) = (Vec::with_capacity(lengths.len()), &copied[..]);
        for (token, digest, at, record) in lengths {
            let [at, record] = [at, record].map(|length| rest.split_off(..length).unwrap_or_default());
            let read = match record.len() {
                FIRST_BYTES_CHEAP => self.store.scanned_key(at).map(|key| (key, None)),
                _ => self.store.scanned(at, record).map(|(key, stored)| (key, Some(stored))),
            };
            let (key, stored) = read.map_err(|error| SnapshotError::Unreadable(error.to_string()))?;
            if changed
                .binary_search_by(|(at, other, _)| (*at, &other[..]).cmp(&(token, key.as_bytes())))
                .is_err()
            {
                rows.push(FrozenRow { token, key, digest, stored });
            }
        }
        if !changed.is_empty() {
            rows.extend(changed.into_iter().filter_map(|(token, key, then)| {
                Some(FrozenRow { token, key: Key::new(key).ok()?, digest: then?, stored: None })
            }));
            rows.sort_by(|a, b| (a.token, &a.key).cmp(&(b.token, &b.key)));
        }
        Ok((rows, up_to.checked_add(1)))
    }

    /// Visits about so many entries that are in the tree now, and gives the last token whose keys were all visited. Call it in
    /// the critical section.
    fn visit_live(
        &self,
        purged: &Purged,
        (first, last): (u64, u64),
        after: Option<(u64, &[u8])>,
        Amount { part, rows_max, bytes_max }: Amount,
        visit: &mut dyn FnMut(Live<'_>),
    ) -> Result<u64, SnapshotError> {
        let (mut rows, mut bytes, mut token_now, mut up_to, mut cut_short) = (0, 0, None, last, false);
        let after_key = after.map(|(token, key)| record::entry_key(token, key));
        let first_key = record::from_token(first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut room = [0; 8];
        let to = record::past_token(last, &mut room);
        let mut visit = |at: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(head)) = (record::read_entry_key(at), record::read_head(value))
            else {
                cut_short = true;
                return ControlFlow::Break(());
            };
            // Keys of one token are never cut apart.
            if let Some(read) = token_now.replace(token)
                && (rows >= rows_max || bytes >= bytes_max)
                && read != token
            {
                up_to = read;
                return ControlFlow::Break(());
            }
            (rows, bytes) = (rows + 1, bytes + value.len());
            if !head.has_left(at, purged) {
                visit(Live { token, key, digest: head.digest, at, record: value });
            }
            ControlFlow::Continue(())
        };
        let scan = self.store.engine.range(Space::Entries, from, to, part, &mut visit);
        match scan {
            Ok(()) if !cut_short => Ok(up_to),
            Ok(()) => Err(self.cut_short()),
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    /// A record has no head.
    fn cut_short(&self) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop_for_damage("a record is cut short").to_string())
    }

    fn unreadable(&self, why: &EngineError) -> SnapshotError {
        SnapshotError::Unreadable(self.store.stop(&format!("entries cannot be read: {why}")).to_string())
    }
}

impl SnapshotReader for View<'_> {
    fn tree_summary(&self) -> Result<TreeSummary, SnapshotError> {
        self.with(|_, view| view.tree_summary())
    }

    fn range(&self, prefix: TokenPrefix) -> Result<RangeDigest, SnapshotError> {
        self.with(|state, view| view.range(&state.tree, prefix))
    }

    fn ranges(&self, prefixes: &[TokenPrefix]) -> Result<Vec<RangeDigest>, SnapshotError> {
        let mut ranges = Vec::with_capacity(prefixes.len());
        for some in prefixes.chunks(ROWS_A_LOCK) {
            let more = self.with(|state, view| {
                some.iter().map(|p| view.range(&state.tree, *p)).collect::<Result<Vec<_>, _>>()
            })?;
            ranges.extend(more);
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
            let wanted = limit - page.len();
            let up_to = self.with(|state, view| {
                let mut rows: Vec<SnapshotEntry> = Vec::new();
                let mut collect = |live: Live<'_>| rows.push((live.token, live.key.into(), live.digest));

                let up_to = self.visit_live(
                    &state.purged,
                    (first, last),
                    after,
                    Amount::heads(wanted),
                    &mut collect,
                )?;
                let mut overlay = SnapshotOverlay::new(view, first, up_to, after, wanted)?;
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
        let mut left = limit;
        while left > 0 && first <= last {
            let up_to = self.with(|state, view| {
                view.root()?;
                if view.changed_keys_in(first, last).next().is_some() {
                    return Ok(None);
                }
                let mut visit_some = |Live { token, key, digest, .. }: Live<'_>| {
                    if left > 0 {
                        left -= 1;
                        visit(token, key, digest);
                    }
                };

                self.visit_live(&state.purged, (first, last), after, Amount::heads(limit), &mut visit_some)
                    .map(Some)
            })?;
            let Some(up_to) = up_to else {
                let rest = self.entries(first, last, after, left)?;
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
        Ok(self.with(|state, view| view.cells(&state.tree, from, to))?.roll_back())
    }

    fn scan_many(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: &mut dyn FnMut(usize, u64, &[u8], u128),
    ) -> Result<(), SnapshotError> {
        self.visit_many(spans, after, limit, visit)
    }

    fn entry_digest(&self, token: u64, key: &[u8]) -> Result<Option<u128>, SnapshotError> {
        self.with(|state, view| {
            let at = record::entry_key(token, key);
            // Most keys that are asked for are not there, which a read of one key tells soonest.
            let record =
                self.store.engine.get_small(Space::Entries, &at).map_err(|error| self.unreadable(&error))?;
            let head = record
                .map(|record| record::read_head(&record).ok_or_else(|| self.cut_short()))
                .transpose()?;
            let now = head.filter(|head| !head.has_left(&at, &state.purged)).map(|head| head.digest);
            view.digest_at_snapshot(token, key, now)
        })
    }
}

// Reading many token ranges of a frozen view, several of them in one critical section.

/// Live entries read in one critical section, those between the ranges included.
const SPAN_ROWS_A_LOCK: usize = 1024;
/// Ranges looked at in one critical section.
const SPANS_A_LOCK: usize = 256;

/// Where reading goes on: the number of a span, and the last entry of it that was visited, if it was read in part.
#[derive(Debug, Default)]
struct Place {
    span: usize,
    after: Option<(u64, Box<[u8]>)>,
}

/// One critical section's reading.
struct Reading<'a> {
    spans: &'a [(u64, u64)],
    at: Place,
    /// Entries that may still be visited, and rows that may still be read.
    visits_left: usize,
    rows_left: usize,
    visit: SpanVisitor<'a>,
}

impl View<'_> {
    /// What [`SnapshotReader::scan_many`] asks for. A span in which something has changed since the freezing is read alone.
    fn visit_many(
        &self,
        spans: &[(u64, u64)],
        after: Option<(u64, &[u8])>,
        limit: usize,
        visit: SpanVisitor<'_>,
    ) -> Result<(), SnapshotError> {
        let mut at = Place { span: 0, after: after.map(|(token, key)| (token, key.into())) };
        let mut left = limit;
        while left > 0 && at.span < spans.len() {
            let mut reading =
                Reading { spans, at, visits_left: left, rows_left: SPAN_ROWS_A_LOCK, visit: &mut *visit };
            let has_changed = self.with(|state, view| {
                view.root()?;
                self.read_unchanged(&mut reading, state, view)
            })?;
            (at, left) = (reading.at, reading.visits_left);
            if let Some((first, last)) = spans.get(at.span).copied().filter(|_| has_changed && left > 0) {
                let after = at.after.as_ref().map(|(token, key)| (*token, &**key));
                let allowed = left;
                self.scan(first, last, after, allowed, &mut |token, key, digest| {
                    left -= 1;
                    visit(at.span, token, key, digest);
                })?;
                at = Place { span: at.span + 1, after: None };
            }
        }
        Ok(())
    }

    /// Reads on, as far as one critical section goes. True when the next span has changed since the freezing.
    fn read_unchanged(
        &self,
        reading: &mut Reading<'_>,
        state: &State,
        view: &TreeSnapshot,
    ) -> Result<bool, SnapshotError> {
        let gap_max =
            (u64::MAX / state.tree.root().count.max(1)).saturating_mul(self.store.engine.rows_a_seek());
        let spans_end = reading.spans.len().min(reading.at.span + SPANS_A_LOCK);
        while reading.at.span < spans_end && reading.visits_left > 0 && reading.rows_left > 0 {
            let end = reading.neighbours_end(spans_end, gap_max, view);
            if end == reading.at.span {
                return Ok(true);
            }
            self.read_neighbours(reading, end, &state.purged)?;
        }
        Ok(false)
    }

    /// Reads spans that lie close together, up to `end`, in one scan.
    fn read_neighbours(
        &self,
        reading: &mut Reading<'_>,
        end: usize,
        purged: &Purged,
    ) -> Result<(), SnapshotError> {
        let ends =
            (reading.spans.get(reading.at.span), end.checked_sub(1).and_then(|e| reading.spans.get(e)));
        let (Some((first, _)), Some((_, last))) = ends else { return Ok(()) };
        let after_key = reading.at.after.as_ref().map(|(token, key)| record::entry_key(*token, key));
        let first_key = record::from_token(*first);
        let from = after_key.as_deref().map_or(Bound::Included(&first_key[..]), Bound::Excluded);
        let mut room = [0; 8];
        let to = record::past_token(*last, &mut room);
        let (mut is_damaged, mut is_cut) = (false, false);
        let mut take = |at: &[u8], value: &[u8]| {
            let (Some((token, key)), Some(head)) = (record::read_entry_key(at), record::read_head(value))
            else {
                is_damaged = true;
                return ControlFlow::Break(());
            };
            let digest = (!head.has_left(at, purged)).then_some(head.digest);
            if reading.take(token, key, digest) {
                return ControlFlow::Continue(());
            }
            is_cut = true;
            ControlFlow::Break(())
        };
        let part = Part::First(record::HEAD_BYTES);
        let scan = self.store.engine.range(Space::Entries, from, to, part, &mut take);
        match scan {
            Ok(()) if is_damaged => return Err(self.cut_short()),
            Ok(()) => {}
            Err(error) => return Err(self.unreadable(&error)),
        }
        if !is_cut {
            reading.at = Place { span: end, after: None };
        }
        Ok(())
    }
}

impl Reading<'_> {
    /// The number behind the last of the spans from the current one on that are unchanged and lie close together.
    fn neighbours_end(&self, spans_end: usize, gap_max: u64, view: &TreeSnapshot) -> usize {
        let mut end = self.at.span;
        let mut last_before: Option<u64> = None;
        for (first, last) in self.spans.get(end..spans_end).unwrap_or(&[]) {
            let is_near = last_before.is_none_or(|before| first.saturating_sub(before) <= gap_max);
            if !is_near || (view.change_count() > 0 && view.changed_keys_in(*first, *last).next().is_some()) {
                break;
            }
            last_before = Some(*last);
            end += 1;
        }
        end
    }

    /// Takes one row, without a digest if it is not in the tree. False, with the place to go on from put down, when
    /// no more may be read.
    fn take(&mut self, token: u64, key: &[u8], digest: Option<u128>) -> bool {
        while self.spans.get(self.at.span).is_some_and(|(_, last)| token > *last) {
            self.at = Place { span: self.at.span + 1, after: None };
        }
        let is_inside = self.spans.get(self.at.span).is_some_and(|(first, _)| token >= *first);
        if let Some(digest) = digest.filter(|_| is_inside) {
            (self.visit)(self.at.span, token, key, digest);
            self.visits_left = self.visits_left.saturating_sub(1);
        }
        self.rows_left = self.rows_left.saturating_sub(1);
        let may_go_on = self.visits_left > 0 && self.rows_left > 0;
        if !may_go_on && is_inside {
            self.at.after = Some((token, key.into()));
        }
        may_go_on
    }
}
