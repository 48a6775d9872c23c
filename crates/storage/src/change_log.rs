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
type ChangeCallback = Box<dyn Fn() + Send + Sync>;

/// Changed keys, oldest first, each with the number of its write. A key stands there once for each change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// Each with where its key ends in `keys`; it begins where the one before ends.
    ends: Vec<(Seq, usize)>,
    keys: Vec<u8>,
}

impl ChangedKeys {
    /// The keys' bytes and the numbers of their writes, oldest first. From behind it may be walked, too.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Seq, &[u8])> {
        self.ends.iter().enumerate().map(|(index, (seq, end))| {
            let from = self.key_start(index);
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
    pub fn last_seq(&self) -> Option<Seq> {
        self.ends.last().map(|(seq, _)| *seq)
    }

    fn key_start(&self, index: usize) -> usize {
        let previous = index.checked_sub(1).and_then(|previous| self.ends.get(previous));
        previous.map_or(0, |(_, end)| *end)
    }

    fn push(&mut self, seq: Seq, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.ends.push((seq, self.keys.len()));
    }

    fn is_full(&self) -> bool {
        self.ends.len() >= SEGMENT_CHANGES_MAX || self.keys.len() >= SEGMENT_KEY_BYTES_MAX
    }

    /// Adds those of `other` from a place on, at most `limit`.
    fn extend_from(&mut self, other: &ChangedKeys, index: usize, limit: usize) {
        let up_to = other.ends.len().min(index.saturating_add(limit));
        let Some(ends) = other.ends.get(index..up_to) else { return };
        let (from, to) = (other.key_start(index), other.key_start(up_to));
        let shift = self.keys.len();
        self.keys.extend_from_slice(other.keys.get(from..to).unwrap_or_default());
        self.ends.extend(ends.iter().map(|(seq, end)| (*seq, end - from + shift)));
    }
}

/// The log, in segments, so that neither adding nor dropping ever moves what is there.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    segments: VecDeque<ChangedKeys>,
    /// Changes up to here may have been dropped; all later ones are there.
    truncated_up_to: Seq,
    last_seq: Seq,
}

impl ChangeLog {
    fn push(&mut self, seq: Seq, key: &[u8]) {
        if self.segments.back().is_none_or(ChangedKeys::is_full) {
            if self.segments.len() >= SEGMENTS_MAX
                && let Some(dropped) = self.segments.pop_front()
            {
                self.truncated_up_to = dropped.last_seq().unwrap_or(self.truncated_up_to);
            }
            self.segments.push_back(ChangedKeys::default());
        }
        if let Some(segment) = self.segments.back_mut() {
            segment.push(seq, key);
            self.last_seq = seq;
        }
    }

    fn changes_after(&self, seq: Seq, limit: usize) -> Option<ChangedKeys> {
        if seq < self.truncated_up_to {
            return None;
        }
        let mut result = ChangedKeys::default();
        let first =
            self.segments.partition_point(|segment| segment.last_seq().is_none_or(|last| last <= seq));
        for segment in self.segments.range(first..) {
            let remaining = limit.saturating_sub(result.len());
            if remaining == 0 {
                break;
            }
            let index = segment.ends.partition_point(|(change_seq, _)| *change_seq <= seq);
            result.extend_from(segment, index, remaining);
        }
        Some(result)
    }
}

/// The log of a store, and who is to hear of the next change.
#[derive(Default)]
pub(crate) struct SharedChangeLog(Mutex<ChangeLogState>);

#[derive(Default)]
struct ChangeLogState {
    log: ChangeLog,
    armed: bool,
    callback: Option<ChangeCallback>,
}

impl fmt::Debug for SharedChangeLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedLog").finish_non_exhaustive()
    }
}

impl SharedChangeLog {
    /// Adds changes in the order of their numbers.
    pub(crate) fn append<'a>(&self, changes: impl Iterator<Item = (Seq, &'a [u8])>) {
        let mut state = None;
        for (seq, key) in changes {
            state.get_or_insert_with(|| self.lock()).log.push(seq, key);
        }
        let Some(mut state) = state else { return };
        if std::mem::take(&mut state.armed)
            && let Some(callback) = &state.callback
        {
            callback();
        }
    }

    /// What the change that is waited for is to call, in place of what it was.
    pub(crate) fn on_change(&self, callback: ChangeCallback) {
        self.lock().callback = Some(callback);
    }

    /// Those after a number, or none where not all of them are known any more. `awaits`: if there is none, the next one
    /// makes the call.
    pub(crate) fn changes_after(&self, seq: Seq, limit: usize, notify_if_empty: bool) -> Option<ChangedKeys> {
        let mut state = self.lock();
        let result = state.log.changes_after(seq, limit)?;
        if notify_if_empty && result.is_empty() {
            state.armed = true;
        }
        Some(result)
    }

    pub(crate) fn last_seq(&self) -> Seq {
        self.lock().log.last_seq
    }

    /// Numbers begin again.
    pub(crate) fn clear(&self) {
        self.lock().log = ChangeLog::default();
    }

    fn lock(&self) -> MutexGuard<'_, ChangeLogState> {
        // Nothing under this lock can leave it half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn seqs(changes: &ChangedKeys) -> Vec<u64> {
        changes.iter().map(|(seq, _)| seq.0).collect()
    }

    #[test]
    fn reads_changes_across_segments() {
        let mut log = ChangeLog::default();
        // Only every third write is a change.
        for number in 1..=10_000 {
            log.push(Seq(number * 3), format!("k{number}").as_bytes());
        }
        assert_eq!(log.changes_after(Seq(30_000), 10).unwrap(), ChangedKeys::default());
        let result = log.changes_after(Seq(12_285), 5).unwrap();
        assert_eq!(seqs(&result), [12_288, 12_291, 12_294, 12_297, 12_300]);
        let keys: Vec<&[u8]> = result.iter().map(|(_, key)| key).collect();
        assert_eq!(keys, [&b"k4096"[..], b"k4097", b"k4098", b"k4099", b"k4100"]);
        // A number between two changes.
        assert_eq!(seqs(&log.changes_after(Seq(4), 2).unwrap()), [6, 9]);
        let all = log.changes_after(Seq(0), usize::MAX).unwrap();
        assert_eq!((all.len(), all.last_seq()), (10_000, Some(Seq(30_000))));
        assert!(all.iter().enumerate().all(|(index, (_, key))| key == format!("k{}", index + 1).as_bytes()));
    }

    #[test]
    fn stays_bounded_and_reports_truncation() {
        let mut log = ChangeLog::default();
        let key = [7; 1_024];
        for number in 1..=100_000 {
            log.push(Seq(number), &key);
        }
        let key_bytes: usize = log.segments.iter().map(|segment| segment.keys.len()).sum();
        assert!(key_bytes <= SEGMENTS_MAX * (SEGMENT_KEY_BYTES_MAX + 1_024), "{key_bytes}");
        assert!(
            log.truncated_up_to.0 > 90_000 && log.changes_after(Seq(log.truncated_up_to.0 - 1), 1).is_none()
        );
        assert_eq!(seqs(&log.changes_after(log.truncated_up_to, 1).unwrap()), [log.truncated_up_to.0 + 1]);
        assert_eq!(
            log.changes_after(log.truncated_up_to, usize::MAX).unwrap().last_seq(),
            Some(Seq(100_000))
        );
    }

    #[test]
    fn notifies_once_and_only_when_armed() {
        let (shared, notifications) = (SharedChangeLog::default(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&notifications);
        shared.on_change(Box::new(move || {
            counter.fetch_add(1, Ordering::SeqCst);
        }));
        let append = |seq| shared.append([(Seq(seq), &b"k"[..])].into_iter());
        append(1);
        assert_eq!(seqs(&shared.changes_after(Seq(0), 9, true).unwrap()), [1]);
        append(2);
        assert_eq!(notifications.load(Ordering::SeqCst), 0);
        assert!(shared.changes_after(Seq(2), 9, true).unwrap().is_empty());
        shared.append(std::iter::empty());
        assert_eq!(notifications.load(Ordering::SeqCst), 0);
        append(3);
        append(4);
        assert_eq!(notifications.load(Ordering::SeqCst), 1);
    }
}
