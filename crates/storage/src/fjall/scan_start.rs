//! Where the first row of a space stands.
//!
//! What was removed lies among the rows until tables are merged, and each read from the front would go through all of it. Indexes are
//! worked off from there: so it is remembered how far a space is empty.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// There is no row in front of this key.
#[derive(Debug, Default)]
pub(super) struct ScanStart(Mutex<ScanStartState>);

#[derive(Debug, Default)]
struct ScanStartState {
    lower_bound: Vec<u8>,
    /// How many reads from the front have begun.
    scan_count: u64,
    /// The first key that was written since the last of them has.
    smallest_written: Option<Vec<u8>>,
}

impl ScanStart {
    fn lock(&self) -> MutexGuard<'_, ScanStartState> {
        // Each change is a whole one.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A row was written: to be called once it can be read.
    pub(super) fn record_write(&self, key: &[u8]) {
        let mut state = self.lock();
        if key < &*state.lower_bound {
            state.lower_bound = key.to_vec();
        }
        if state.smallest_written.as_deref().is_none_or(|smallest| key < smallest) {
            state.smallest_written = Some(key.to_vec());
        }
    }

    /// Begins a read from the front, before it looks at any row. Gives where, and its number.
    pub(super) fn start_scan(&self) -> (Vec<u8>, u64) {
        let mut state = self.lock();
        state.scan_count += 1;
        state.smallest_written = None;
        (state.lower_bound.clone(), state.scan_count)
    }

    /// The read of this number has met no row in front of this key. That may have changed since.
    pub(super) fn record_first_key(&self, scan_id: u64, key: &[u8]) {
        let mut state = self.lock();
        if state.scan_count == scan_id {
            let smallest_written = state.smallest_written.take();
            state.lower_bound =
                smallest_written.filter(|smallest| &**smallest < key).unwrap_or_else(|| key.to_vec());
            state.smallest_written = Some(state.lower_bound.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_skip_row_written_during_scan() {
        let scan_start = ScanStart::default();
        let (from, scan_id) = scan_start.start_scan();
        assert!(from.is_empty());
        scan_start.record_write(b"x");
        scan_start.record_first_key(scan_id, b"m");
        assert_eq!(scan_start.start_scan().0, b"m");
        // In front of what a read has found, and which did not see it.
        let (_, scan_id) = scan_start.start_scan();
        scan_start.record_write(b"n");
        scan_start.record_first_key(scan_id, b"p");
        assert_eq!(scan_start.start_scan().0, b"n");
        scan_start.record_write(b"c");
        assert_eq!(scan_start.start_scan().0, b"c");
        // Another one has begun since, and what was written in front of that is not known any more.
        let (_, scan_id) = scan_start.start_scan();
        scan_start.record_write(b"d");
        scan_start.start_scan();
        scan_start.record_first_key(scan_id, b"q");
        assert_eq!(scan_start.start_scan().0, b"c");
    }
}
