//! Which keys changed lately, in order: a bounded log in memory, for whoever follows a store.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::store::Seq;

/// A segment is full with so many changes.
const SEGMENT_CHANGES_MAX: usize = 4_096;
/// ... or with so many bytes of keys, about.
const SEGMENT_KEY_BYTES_MAX: usize = 256 << 10;
/// The oldest segment is dropped where there are more: at least some 8,000 changes are kept, and up to 131,072, in 10 MiB
/// at most.
const SEGMENTS_MAX: usize = 32;

/// What is called at a change that is waited for, in the store's critical section.
type OnChange = Box<dyn Fn() + Send + Sync>;

/// Changed keys, oldest first, each with the number of its write. A key stands there once for each change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Each with where its key ends in `keys`; it begins where the one before ends.
    ends: Vec<(Seq, usize)>,
    keys: Vec<u8>,
}

impl Changes {
    /// The keys' bytes and the numbers of their writes, oldest first. From behind it may be walked, too.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Seq, &[u8])> {
        self.ends.iter().enumerate().map(|(place, (seq, end))| {
            let from = self.end_before(place);
            (*seq, self.keys.get(from..*end).unwrap_or_default())
        })
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The number of the last.
    #[must_use]
    pub fn last(&self) -> Option<Seq> {
        self.ends.last().map(|(seq, _)| *seq)
    }

    fn end_before(&self, place: usize) -> usize {
        let before = place.checked_sub(1).and_then(|before| self.ends.get(before));
        before.map_or(0, |(_, end)| *end)
    }

    fn push(&mut self, seq: Seq, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.ends.push((seq, self.keys.len()));
    }

    fn is_full(&self) -> bool {
        self.ends.len() >= SEGMENT_CHANGES_MAX || self.keys.len() >= SEGMENT_KEY_BYTES_MAX
    }

    /// Adds those of `other` from a place on, at most `limit`.
    fn take_from(&mut self, other: &Changes, place: usize, limit: usize) {
        let upto = other.ends.len().min(place.saturating_add(limit));
        let Some(ends) = other.ends.get(place..upto) else { return };
        let (from, to) = (other.end_before(place), other.end_before(upto));
        let shift = self.keys.len();
        self.keys.extend_from_slice(other.keys.get(from..to).unwrap_or_default());
        self.ends.extend(ends.iter().map(|(seq, end)| (*seq, end - from + shift)));
    }
}

/// The log, in segments, so that neither adding nor dropping ever moves what is there.
#[derive(Debug, Default)]
pub(crate) struct Log {
    segments: VecDeque<Changes>,
    /// Changes up to here may have been dropped; all later ones are there.
    from: Seq,
    last: Seq,
}

impl Log {
    fn push(&mut self, seq: Seq, key: &[u8]) {
        if self.segments.back().is_none_or(Changes::is_full) {
            if self.segments.len() >= SEGMENTS_MAX
                && let Some(dropped) = self.segments.pop_front()
            {
                self.from = dropped.last().unwrap_or(self.from);
            }
            self.segments.push_back(Changes::default());
        }
        if let Some(segment) = self.segments.back_mut() {
            segment.push(seq, key);
            self.last = seq;
        }
    }

    fn after(&self, seq: Seq, limit: usize) -> Option<Changes> {
        if seq < self.from {
            return None;
        }
        let mut found = Changes::default();
        let first = self.segments.partition_point(|segment| segment.last().is_none_or(|last| last <= seq));
        for segment in self.segments.range(first..) {
            let left = limit.saturating_sub(found.len());
            if left == 0 {
                break;
            }
            let place = segment.ends.partition_point(|(at, _)| *at <= seq);
            found.take_from(segment, place, left);
        }
        Some(found)
    }
}

/// The log of a store, and who is to hear of the next change.
#[derive(Default)]
pub(crate) struct SharedLog(Mutex<Followed>);

#[derive(Default)]
struct Followed {
    log: Log,
    awaited: bool,
    then: Option<OnChange>,
}

impl fmt::Debug for SharedLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedLog").finish_non_exhaustive()
    }
}

impl SharedLog {
    /// Adds changes in the order of their numbers.
    pub(crate) fn add<'a>(&self, changes: impl Iterator<Item = (Seq, &'a [u8])>) {
        let mut followed = None;
        for (seq, key) in changes {
            followed.get_or_insert_with(|| self.lock()).log.push(seq, key);
        }
        let Some(mut followed) = followed else { return };
        if std::mem::take(&mut followed.awaited)
            && let Some(then) = &followed.then
        {
            then();
        }
    }

    /// What the change that is waited for is to call, in place of what it was.
    pub(crate) fn on_change(&self, then: OnChange) {
        self.lock().then = Some(then);
    }

    /// Those after a number, or none where not all of them are known any more. `awaits`: if there is none, the next one
    /// makes the call.
    pub(crate) fn after(&self, seq: Seq, limit: usize, awaits: bool) -> Option<Changes> {
        let mut followed = self.lock();
        let found = followed.log.after(seq, limit)?;
        if awaits && found.is_empty() {
            followed.awaited = true;
        }
        Some(found)
    }

    pub(crate) fn last(&self) -> Seq {
        self.lock().log.last
    }

    /// Numbers begin again.
    pub(crate) fn clear(&self) {
        self.lock().log = Log::default();
    }

    fn lock(&self) -> MutexGuard<'_, Followed> {
        // Nothing under this lock can leave it half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn numbers(changes: &Changes) -> Vec<u64> {
        changes.iter().map(|(seq, _)| seq.0).collect()
    }

    #[test]
    fn what_came_after_a_number_is_found_across_segments() {
        let mut log = Log::default();
        // Only every third write is a change.
        for number in 1..=10_000 {
            log.push(Seq(number * 3), format!("k{number}").as_bytes());
        }
        assert_eq!(log.after(Seq(30_000), 10).unwrap(), Changes::default());
        let found = log.after(Seq(12_285), 5).unwrap();
        assert_eq!(numbers(&found), [12_288, 12_291, 12_294, 12_297, 12_300]);
        let keys: Vec<&[u8]> = found.iter().map(|(_, key)| key).collect();
        assert_eq!(keys, [&b"k4096"[..], b"k4097", b"k4098", b"k4099", b"k4100"]);
        // A number between two changes.
        assert_eq!(numbers(&log.after(Seq(4), 2).unwrap()), [6, 9]);
        let all = log.after(Seq(0), usize::MAX).unwrap();
        assert_eq!((all.len(), all.last()), (10_000, Some(Seq(30_000))));
        assert!(all.iter().enumerate().all(|(at, (_, key))| key == format!("k{}", at + 1).as_bytes()));
    }

    #[test]
    fn what_was_dropped_is_said_and_the_log_stays_bounded() {
        let mut log = Log::default();
        let key = [7; 1_024];
        for number in 1..=100_000 {
            log.push(Seq(number), &key);
        }
        let held: usize = log.segments.iter().map(|segment| segment.keys.len()).sum();
        assert!(held <= SEGMENTS_MAX * (SEGMENT_KEY_BYTES_MAX + 1_024), "{held}");
        assert!(log.from.0 > 90_000 && log.after(Seq(log.from.0 - 1), 1).is_none());
        assert_eq!(numbers(&log.after(log.from, 1).unwrap()), [log.from.0 + 1]);
        assert_eq!(log.after(log.from, usize::MAX).unwrap().last(), Some(Seq(100_000)));
    }

    #[test]
    fn only_a_change_that_is_waited_for_rings_and_rings_once() {
        let (shared, rung) = (SharedLog::default(), Arc::new(AtomicUsize::new(0)));
        let bell = Arc::clone(&rung);
        shared.on_change(Box::new(move || {
            bell.fetch_add(1, Ordering::SeqCst);
        }));
        let add = |seq| shared.add([(Seq(seq), &b"k"[..])].into_iter());
        add(1);
        assert_eq!(numbers(&shared.after(Seq(0), 9, true).unwrap()), [1]);
        add(2);
        assert_eq!(rung.load(Ordering::SeqCst), 0);
        assert!(shared.after(Seq(2), 9, true).unwrap().is_empty());
        shared.add(std::iter::empty());
        assert_eq!(rung.load(Ordering::SeqCst), 0);
        add(3);
        add(4);
        assert_eq!(rung.load(Ordering::SeqCst), 1);
    }
}
