//! Tracks a lower bound on the first key of a keyspace, so that scans can skip deleted rows.
//!
//! The expiry and tombstone indexes are consumed from the front like queues. Their deleted rows stay in the
//! LSM tree until compaction. Without the bound, every scan from the start would iterate over all of them.

use parking_lot::Mutex;

/// A lower bound on the keys of one keyspace.
#[derive(Debug, Default)]
pub(super) struct ScanStart(Mutex<ScanStartState>);

#[derive(Debug, Default)]
struct ScanStartState {
    lower_bound: Vec<u8>,
    /// The ID of the scan that started last.
    latest_scan_id: u64,
    /// The smallest key that was written since the latest scan started.
    smallest_written_key: Option<Vec<u8>>,
}

impl ScanStart {
    /// Records a write of `key`. Must be called after the row has become visible to reads.
    pub(super) fn record_write(&self, key: &[u8]) {
        let mut state = self.0.lock();
        if key < &*state.lower_bound {
            state.lower_bound = key.to_vec();
        }
        if state.smallest_written_key.as_deref().is_none_or(|smallest| key < smallest) {
            state.smallest_written_key = Some(key.to_vec());
        }
    }

    /// Registers a scan from the start of the keyspace, and returns the scan's start key and ID. Must be
    /// called before the scan reads any row.
    pub(super) fn start_scan(&self) -> (Vec<u8>, u64) {
        let mut state = self.0.lock();
        state.latest_scan_id += 1;
        state.smallest_written_key = None;
        (state.lower_bound.clone(), state.latest_scan_id)
    }

    /// Records that the scan found no row before `key`. The bound advances only for the latest scan, and not
    /// past any key that was written during that scan.
    pub(super) fn record_first_key(&self, scan_id: u64, key: &[u8]) {
        let mut state = self.0.lock();
        if state.latest_scan_id == scan_id {
            let smallest_written_key = state.smallest_written_key.take();
            state.lower_bound =
                smallest_written_key.filter(|smallest| &**smallest < key).unwrap_or_else(|| key.to_vec());
            // This keeps a second call for the same scan from advancing the bound further.
            state.smallest_written_key = Some(state.lower_bound.clone());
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
        // The scan misses a concurrent write of "n" and finds "p" first. The bound must stop at "n".
        let (_, scan_id) = scan_start.start_scan();
        scan_start.record_write(b"n");
        scan_start.record_first_key(scan_id, b"p");
        assert_eq!(scan_start.start_scan().0, b"n");
        scan_start.record_write(b"c");
        assert_eq!(scan_start.start_scan().0, b"c");
        // The result of a scan is ignored once a newer scan has started. Starting the newer scan clears the
        // record of the writes that the older scan may have missed.
        let (_, scan_id) = scan_start.start_scan();
        scan_start.record_write(b"d");
        scan_start.start_scan();
        scan_start.record_first_key(scan_id, b"q");
        assert_eq!(scan_start.start_scan().0, b"c");
    }
}
