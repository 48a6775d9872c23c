//! A bounded in-memory log of recently changed keys, in write order. It serves consumers such as clients that
//! watch keys for changes. The log is a queue of *segments*, each of which holds consecutive changes.

use std::collections::VecDeque;
use std::fmt;

use parking_lot::Mutex;

use crate::store::Seq;

/// The maximum number of changes in a segment.
const SEGMENT_CHANGES_MAX: usize = 4_096;
/// The approximate maximum size of the keys in a segment, in bytes.
const SEGMENT_KEY_BYTES_MAX: usize = 256 << 10;
/// The maximum number of segments. When the log is full, it drops the oldest segment. Depending on key size,
/// the log retains between about 8,000 and 131,072 changes, in at most 10 MiB.
const SEGMENTS_MAX: usize = 32;

/// A callback that notifies a waiting consumer of a new change. It runs while the store's write lock is held.
type ChangeCallback = Box<dyn Fn() + Send + Sync>;

/// A list of changed keys and their sequence numbers, oldest first. A key appears once for each change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// For each change, its sequence number and the end offset of its key in `keys`. Each key starts where
    /// the previous one ends.
    changes: Vec<(Seq, usize)>,
    keys: Vec<u8>,
}

impl ChangedKeys {
    /// Returns an iterator over the sequence numbers and keys, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Seq, &[u8])> {
        self.changes.iter().enumerate().map(|(index, (seq, end))| {
            let from = self.key_start(index);
            (*seq, self.keys.get(from..*end).unwrap_or_default())
        })
    }

    /// Returns the number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns whether the list contains no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the sequence number of the newest change.
    #[must_use]
    pub fn last_seq(&self) -> Option<Seq> {
        self.changes.last().map(|(seq, _)| *seq)
    }

    fn key_start(&self, index: usize) -> usize {
        let previous = index.checked_sub(1).and_then(|previous| self.changes.get(previous));
        previous.map_or(0, |(_, end)| *end)
    }

    fn push(&mut self, seq: Seq, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.changes.push((seq, self.keys.len()));
    }

    fn is_full(&self) -> bool {
        self.changes.len() >= SEGMENT_CHANGES_MAX || self.keys.len() >= SEGMENT_KEY_BYTES_MAX
    }

    /// Appends at most `limit` changes from `other`, starting at `index`.
    fn extend_from(&mut self, other: &ChangedKeys, index: usize, limit: usize) {
        let end_index = other.changes.len().min(index.saturating_add(limit));
        let Some(copied_changes) = other.changes.get(index..end_index) else { return };
        let (from, to) = (other.key_start(index), other.key_start(end_index));
        let base_offset = self.keys.len();
        self.keys.extend_from_slice(other.keys.get(from..to).unwrap_or_default());
        self.changes.extend(copied_changes.iter().map(|(seq, end)| (*seq, end - from + base_offset)));
    }
}

/// The change log, which is split into segments so that appending and truncating never move the whole log.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    segments: VecDeque<ChangedKeys>,
    /// Changes up to this sequence number may have been dropped. All later changes are retained.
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
        let first_segment =
            self.segments.partition_point(|segment| segment.last_seq().is_none_or(|last| last <= seq));
        for segment in self.segments.range(first_segment..) {
            let remaining = limit.saturating_sub(result.len());
            if remaining == 0 {
                break;
            }
            let index = segment.changes.partition_point(|(change_seq, _)| *change_seq <= seq);
            result.extend_from(segment, index, remaining);
        }
        Some(result)
    }
}

/// A store's change log behind a mutex, with a callback for the next change.
#[derive(Default)]
pub(crate) struct SharedChangeLog(Mutex<ChangeLogState>);

#[derive(Default)]
struct ChangeLogState {
    log: ChangeLog,
    notify_on_next_change: bool,
    callback: Option<ChangeCallback>,
}

impl fmt::Debug for SharedChangeLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedChangeLog").finish_non_exhaustive()
    }
}

impl SharedChangeLog {
    /// Appends changes, which must be in sequence order. Invokes the callback if a consumer is waiting.
    pub(crate) fn append<'a>(&self, changes: impl Iterator<Item = (Seq, &'a [u8])>) {
        // The lock is taken only if there is at least one change.
        let mut state = None;
        for (seq, key) in changes {
            state.get_or_insert_with(|| self.0.lock()).log.push(seq, key);
        }
        let Some(mut state) = state else { return };
        if std::mem::take(&mut state.notify_on_next_change)
            && let Some(callback) = &state.callback
        {
            callback();
        }
    }

    /// Sets the change callback, replacing any previous callback.
    pub(crate) fn set_change_callback(&self, callback: ChangeCallback) {
        self.0.lock().callback = Some(callback);
    }

    /// Returns up to `limit` changes after `seq`, or `None` if some changes after `seq` have been dropped. If
    /// `notify_if_empty` is set and the result is empty, the next change invokes the callback.
    pub(crate) fn changes_after(&self, seq: Seq, limit: usize, notify_if_empty: bool) -> Option<ChangedKeys> {
        let mut state = self.0.lock();
        let result = state.log.changes_after(seq, limit)?;
        if notify_if_empty && result.is_empty() {
            state.notify_on_next_change = true;
        }
        Some(result)
    }

    pub(crate) fn last_seq(&self) -> Seq {
        self.0.lock().log.last_seq
    }

    /// Empties the log. The store calls this when it resets its sequence numbers.
    pub(crate) fn clear(&self) {
        self.0.lock().log = ChangeLog::default();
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
        // The sequence numbers have gaps, because not every write changes a key.
        for number in 1..=10_000 {
            log.push(Seq(number * 3), format!("k{number}").as_bytes());
        }
        assert_eq!(log.changes_after(Seq(30_000), 10).unwrap(), ChangedKeys::default());
        let result = log.changes_after(Seq(12_285), 5).unwrap();
        assert_eq!(seqs(&result), [12_288, 12_291, 12_294, 12_297, 12_300]);
        let keys: Vec<&[u8]> = result.iter().map(|(_, key)| key).collect();
        assert_eq!(keys, [&b"k4096"[..], b"k4097", b"k4098", b"k4099", b"k4100"]);
        // Sequence number 4 falls between two changes.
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
    fn notifies_once_and_only_after_an_empty_read() {
        let (shared, notifications) = (SharedChangeLog::default(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&notifications);
        shared.set_change_callback(Box::new(move || {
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
