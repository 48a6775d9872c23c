//! Counts the keys in a range, and remembers the result, so that the next count need not read them again.
//!
//! A count divides its range into *segments* of the key index. Transactions keep the number of live keys in each segment current.
//! A segment that has expired keys is read again, because their number depends on the time.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use model::{KEY_BYTES_MAX, RESERVED_PREFIX};
use parking_lot::Mutex;

use super::expired_keys::{ExpiredKeys, FIRST_READ_KEYS_MAX};
use super::{ListingQuery, Store, StoreError};
use crate::engine::KeyRange;

/// One step of a count reads at most this many keys, which then form a segment.
const SEGMENT_KEYS_MAX: usize = 4_096;
/// Fewer keys are cheap to count again.
const SEGMENT_KEYS_MIN: usize = 256;
/// Beyond this number, all segments are forgotten.
const SEGMENTS_MAX: usize = 4_096;

/// The result of one step of a count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountStep {
    /// The number of keys in the first part of the range.
    pub count: u64,
    /// Where the next step continues, or `None` after the last one.
    pub next: Option<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct KeyCounts(Mutex<Segments>);

#[derive(Default)]
struct Segments {
    /// Segments do not overlap.
    by_start: BTreeMap<Vec<u8>, Segment>,
    /// Whether a transaction is changing the key index.
    is_changing: bool,
    /// Only the latest read can become a segment.
    pending: Option<PendingSegment>,
    read_count: u64,
}

/// A segment whose keys are being read.
struct PendingSegment {
    start: Vec<u8>,
    /// The lowest key from `start` on that has been added or removed since the read began.
    first_changed_key: Option<Vec<u8>>,
}

struct Segment {
    /// The exclusive upper bound.
    end: Vec<u8>,
    /// The number of live keys that are not reserved.
    key_count: u64,
}

impl KeyCounts {
    /// Must precede a change of the key index. The keys that it removes stop counting before their rows leave the expiry index.
    pub(super) fn begin_change<'a>(&self, removed_keys: impl Iterator<Item = &'a [u8]>) {
        let mut segments = self.0.lock();
        segments.is_changing = true;
        segments.adjust(removed_keys, -1);
    }

    /// Must follow a change of the key index.
    pub(super) fn end_change<'a>(&self, added_keys: impl Iterator<Item = &'a [u8]>) {
        let mut segments = self.0.lock();
        segments.is_changing = false;
        segments.adjust(added_keys, 1);
    }

    /// Forgets all segments, after a row has left the key index outside a transaction.
    pub(super) fn clear(&self) {
        let mut segments = self.0.lock();
        segments.by_start.clear();
        segments.pending = None;
    }
}

impl Segments {
    fn adjust<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>, change: i64) {
        if self.by_start.is_empty() && self.pending.is_none() {
            return;
        }
        for key in keys.filter(|key| !key.starts_with(RESERVED_PREFIX)) {
            if let Some(pending) = &mut self.pending
                && *key >= *pending.start
                && pending.first_changed_key.as_deref().is_none_or(|first| key < first)
            {
                pending.first_changed_key = Some(key.to_vec());
            }
            let mut earlier = self.by_start.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
            if let Some((_, segment)) = earlier.next_back()
                && *key < *segment.end
            {
                segment.key_count = segment.key_count.saturating_add_signed(change);
            }
        }
    }

    /// Adds up the adjacent segments from `start` that end at `end` or earlier. Returns the sum, and the end of the last one.
    fn sum(&self, start: &[u8], end: &[u8]) -> (u64, Vec<u8>) {
        let (mut sum, mut position) = (0, start);
        while let Some(segment) = self.by_start.get(position)
            && *segment.end <= *end
        {
            sum += segment.key_count;
            position = &segment.end;
        }
        (sum, position.to_vec())
    }

    /// Returns the first bound of a segment after `start`.
    fn next_bound(&self, start: &[u8]) -> Option<&Vec<u8>> {
        let earlier = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(start))).next_back();
        let later = self.by_start.range::<[u8], _>((Bound::Excluded(start), Bound::Unbounded)).next();
        let enclosing_end = earlier.map(|(_, segment)| &segment.end).filter(|end| ***end > *start);
        enclosing_end.or(later.map(|(start, _)| start))
    }

    /// Must precede the read of a segment's keys. Returns the number of the read.
    fn begin_read(&mut self, start: &[u8]) -> u64 {
        self.read_count += 1;
        self.pending = None;
        if !self.is_changing {
            self.pending = Some(PendingSegment { start: start.to_vec(), first_changed_key: None });
        }
        self.read_count
    }

    /// Records the segment that a read has found, unless one of its keys may have changed since the read began.
    fn end_read(&mut self, read_number: u64, end: &[u8], key_count: u64) {
        let Some(pending) = self.pending.take_if(|_| read_number == self.read_count) else { return };
        if !self.is_changing && pending.first_changed_key.is_none_or(|first| *first >= *end) {
            self.insert(pending.start..end.to_vec(), key_count);
        }
    }

    fn insert(&mut self, range: Range<Vec<u8>>, key_count: u64) {
        while let Some((start, segment)) = self.by_start.range::<Vec<u8>, _>(..&range.end).next_back()
            && segment.end > range.start
        {
            let start = start.clone();
            self.by_start.remove(&start);
        }
        if self.by_start.len() >= SEGMENTS_MAX {
            self.by_start.clear();
        }
        self.by_start.insert(range.start, Segment { end: range.end, key_count });
    }
}

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> KeyRange<'a> {
    (Bound::Included(start), Bound::Excluded(end))
}

impl Store {
    /// Does one bounded step of counting the user keys that a listing would return. Only the bounds and the time of `query` apply.
    /// [`CountStep::next`] is the [`ListingQuery::start`] of the next step.
    ///
    /// # Errors
    /// See [`Store::list`].
    pub fn count_keys(&self, query: &ListingQuery) -> Result<CountStep, StoreError> {
        let (start, end) = query.bounds();
        // No key is this long.
        let end = end.unwrap_or_else(|| vec![u8::MAX; KEY_BYTES_MAX + 1]);
        if start >= end {
            return Ok(CountStep { count: 0, next: None });
        }
        let query = ListingQuery { now: query.now, ..ListingQuery::default() };
        let (count, position) = match self.sum_segments(&start, &end, &query)? {
            Some(sum) => sum,
            None => self.count_segment(start, &end, &query)?,
        };
        Ok(CountStep { count, next: (position < end).then_some(position) })
    }

    /// Adds up the known segments from `start` to the first expired key, if there are any. Also returns where they end.
    fn sum_segments(
        &self,
        start: &[u8],
        end: &[u8],
        query: &ListingQuery,
    ) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        if !self.key_counts.0.lock().by_start.contains_key(start) {
            return Ok(None);
        }
        let mut before = ExpiredKeys::default();
        self.add_expired_keys(&mut before, bounds(start, end), query.now, SEGMENT_KEYS_MAX)?;
        let (sum, position) =
            self.key_counts.0.lock().sum(start, before.keys.first().map_or(end, Vec::as_slice));
        if before.is_incomplete || position == start {
            return Ok(None);
        }
        // An expired value may have arrived in the meantime.
        let mut after = ExpiredKeys::default();
        self.add_expired_keys(&mut after, bounds(start, &position), query.now, SEGMENT_KEYS_MAX)?;
        Ok(after.is_empty().then_some((sum, position)))
    }

    /// Counts the keys of one segment from `start`, and also returns its end.
    fn count_segment(
        &self,
        start: Vec<u8>,
        end: &[u8],
        query: &ListingQuery,
    ) -> Result<(u64, Vec<u8>), StoreError> {
        let mut end = self
            .key_counts
            .0
            .lock()
            .next_bound(&start)
            .map_or(end, |bound| end.min(bound.as_slice()))
            .to_vec();
        let range = bounds(&start, &end);
        let read_keys = |limit| self.read_index_keys(range, false, limit, limit);
        let mut expected_count = read_keys(FIRST_READ_KEYS_MAX)?.len();
        let mut read_number = None;
        if expected_count == FIRST_READ_KEYS_MAX {
            expected_count = SEGMENT_KEYS_MAX;
            read_number = Some(self.key_counts.0.lock().begin_read(&start));
        }
        let (mut keys, expired) = self
            .read_with_expired_keys(range, query.now, expected_count, || read_keys(SEGMENT_KEYS_MAX + 1))?;
        if let Some(next) = keys.get(SEGMENT_KEYS_MAX) {
            end = next.as_bytes().to_vec();
            keys.truncate(SEGMENT_KEYS_MAX);
        }
        keys.retain(|key| !key.is_reserved());
        // Only a complete result shows that no key is a retained one.
        if let Some(read_number) = read_number
            && keys.len() >= SEGMENT_KEYS_MIN
            && !expired.is_incomplete
        {
            self.key_counts.0.lock().end_read(read_number, &end, keys.len() as u64);
        }
        let mut count = 0;
        for key in &keys {
            count += u64::from(self.has_unexpired_value(key, &expired, query, &mut |_| true)?);
        }
        Ok((count, end))
    }
}
