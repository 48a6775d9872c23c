//! Iterates over the local entries that take part in an exchange.
//!
//! A sketch only finds the *units* (small token ranges) that differ. The exchange scans them as it proceeds, so one
//! pass reads both keys and values. If the peer's data follows closely, the engine still has the pages in its cache.

use std::collections::VecDeque;

use merkle::DifferingUnits;
use model::Key;
use storage::{SnapshotRow, StoreSnapshot};

use super::BYTES_PER_READ;
use crate::repair::session::{DiffEntry, SessionError};

/// The maximum number of differing keys that one side handles per session. The next session, which starts
/// immediately, handles the rest. This bounds a session's memory to tens of megabytes.
pub const DIFF_ENTRIES_MAX: usize = 125_000;
/// The maximum number of units in one page.
const UNITS_PER_PAGE: usize = 256;
/// The number of entries that a page costs in a step's budget. The scan also passes rows that it does not return.
const PAGE_COST_IN_ENTRIES: usize = 32;
/// While the snapshot is in danger of overflowing, the scan reads this many pages for each one that it returns.
const READ_AHEAD_PAGES: usize = 32;

/// A scan of the snapshot's entries in the differing units.
#[derive(Debug)]
pub struct UnitScan {
    units: DifferingUnits,
    /// The token at which the next page starts, or `None` after the last page.
    next_token: Option<u64>,
    /// The rows that were read ahead of the exchange. They have no values, which would take too much memory.
    read_ahead: VecDeque<SnapshotRow>,
    entries_left: usize,
    is_truncated: bool,
}

impl UnitScan {
    /// Creates a scan that ends after `entries_max` entries.
    pub fn new(units: DifferingUnits, entries_max: usize) -> Self {
        Self {
            units,
            next_token: Some(0),
            read_ahead: VecDeque::new(),
            entries_left: entries_max,
            is_truncated: false,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.next_token.is_none() && self.read_ahead.is_empty()
    }

    /// Returns whether the scan has found more entries than a session can handle.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Estimates the number of entries that the scan has yet to return.
    fn remaining(&self) -> usize {
        let unread_units = self.next_token.map_or(0, |token| self.units.spans_from(token).len());
        self.read_ahead.len() + unread_units.min(self.entries_left)
    }

    /// Returns the next rows, possibly none, and charges their cost to `entry_budget`.
    pub fn read_page(
        &mut self,
        snapshot: &StoreSnapshot<'_>,
        entry_budget: &mut usize,
    ) -> Result<Vec<SnapshotRow>, SessionError> {
        if self.read_ahead.is_empty() && !snapshot.is_half_full() {
            return self.read_next_units(snapshot, entry_budget);
        }
        for _ in 0..READ_AHEAD_PAGES {
            let rows = self.read_next_units(snapshot, entry_budget)?;
            self.read_ahead.extend(rows.into_iter().map(|row| SnapshotRow { stored_entry: None, ..row }));
        }
        Ok(self.read_ahead.drain(..UNITS_PER_PAGE.min(self.read_ahead.len())).collect())
    }

    fn read_next_units(
        &mut self,
        snapshot: &StoreSnapshot<'_>,
        entry_budget: &mut usize,
    ) -> Result<Vec<SnapshotRow>, SessionError> {
        let Some(first_token) = self.next_token else { return Ok(Vec::new()) };
        let spans: Vec<(u64, u64)> = self.units.spans_from(first_token).take(UNITS_PER_PAGE).collect();
        let page = snapshot.read_spans(&spans, BYTES_PER_READ).map_err(|_| SessionError::SnapshotLost)?;
        let next_token = page.last_token().checked_add(1);
        let mut rows = page.verify().map_err(SessionError::Store)?;
        self.is_truncated = rows.len() > self.entries_left;
        rows.truncate(self.entries_left);
        self.entries_left -= rows.len();
        self.next_token =
            next_token.filter(|token| !self.is_truncated && self.units.spans_from(*token).len() > 0);
        *entry_budget = entry_budget.saturating_sub(PAGE_COST_IN_ENTRIES);
        Ok(rows)
    }
}

/// The requester's entries, in order of token and key.
#[derive(Debug)]
pub struct LocalEntries {
    page: VecDeque<SnapshotRow>,
    pub(super) source: EntrySource,
}

/// Where the pages of [`LocalEntries`] come from.
#[derive(Debug)]
pub(super) enum EntrySource {
    /// The tree method has listed the keys, so there is only one page, which has no values.
    Listed {
        /// Whether the diff found more entries than a session can handle.
        is_truncated: bool,
    },
    Units(UnitScan),
    /// All entries of the snapshot, for a bulk transfer.
    FullScan {
        /// The token at which the next page starts, or `None` after the last page.
        next_token: Option<u64>,
        /// The number of entries in the pages that have not been read.
        unread_count: u64,
    },
}

impl LocalEntries {
    pub fn listed(entries: Vec<DiffEntry>, is_truncated: bool) -> Self {
        let to_row =
            |DiffEntry { token, key, digest }| SnapshotRow { token, key, digest, stored_entry: None };
        Self { page: entries.into_iter().map(to_row).collect(), source: EntrySource::Listed { is_truncated } }
    }

    pub fn in_units(scan: UnitScan) -> Self {
        Self { page: VecDeque::new(), source: EntrySource::Units(scan) }
    }

    /// Creates a scan of the approximately `count` entries from `first_token` on.
    pub fn full_scan(first_token: u64, count: u64) -> Self {
        let source = EntrySource::FullScan { next_token: Some(first_token), unread_count: count };
        Self { page: VecDeque::new(), source }
    }

    pub fn is_truncated(&self) -> bool {
        match &self.source {
            EntrySource::Listed { is_truncated } => *is_truncated,
            EntrySource::Units(scan) => scan.is_truncated(),
            EntrySource::FullScan { .. } => false,
        }
    }

    pub fn remaining(&self) -> u64 {
        let unread_count = match &self.source {
            EntrySource::Listed { .. } => 0,
            EntrySource::Units(scan) => scan.remaining() as u64,
            EntrySource::FullScan { unread_count, .. } => *unread_count,
        };
        self.page.len() as u64 + unread_count
    }

    /// Returns whether a page must be read before the next `peek`.
    pub fn needs_page(&self) -> bool {
        self.page.is_empty()
            && match &self.source {
                EntrySource::Listed { .. } => false,
                EntrySource::Units(scan) => !scan.is_finished(),
                EntrySource::FullScan { next_token, .. } => next_token.is_some(),
            }
    }

    pub fn set_page(&mut self, rows: Vec<SnapshotRow>) {
        self.page = rows.into();
    }

    /// Continues a full scan with the page that ends at `last_token`. It has `rows` to process, and `sent_count` more
    /// entries that were already sent.
    pub fn continue_full_scan(&mut self, last_token: u64, rows: Vec<SnapshotRow>, sent_count: u64) {
        if let EntrySource::FullScan { next_token, unread_count } = &mut self.source {
            *next_token = last_token.checked_add(1);
            *unread_count = unread_count.saturating_sub(rows.len() as u64 + sent_count);
        }
        self.set_page(rows);
    }

    /// Returns the token and key of the next entry.
    pub fn peek(&self) -> Option<(u64, &Key)> {
        self.page.front().map(|row| (row.token, &row.key))
    }

    /// Removes and returns the next entry.
    pub fn pop(&mut self) -> Option<SnapshotRow> {
        self.page.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use merkle::{DiffSearch, DigestWidth, MethodPreference, NextAction, SnapshotReader};
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine, Store};

    use super::*;

    fn filled_store(key_count: usize) -> Store {
        let (mut entry, dot) = (Entry::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) });
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, "v".into(), None, Expiry::NEVER)));
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
        let entries = (0..key_count).map(|n| (Key::new(n.to_string()).unwrap(), entry.clone()));
        store.merge(&entries.collect::<Vec<_>>()).unwrap();
        while store.maintain().unwrap() {}
        store
    }

    fn find_units(snapshots: &[StoreSnapshot<'_>; 2]) -> DifferingUnits {
        let ([first, second], width) =
            (snapshots.map(|snapshot| snapshot.tree_summary().unwrap()), DigestWidth::Truncated);
        let mut searches = [
            DiffSearch::responder(&first, &second, width, MethodPreference::Sketch).without_unit_scan(),
            DiffSearch::initiator(&second, &first, width).without_unit_scan(),
        ];
        let (mut side, mut step) = (0, searches[0].start(&snapshots[0]).unwrap());
        while let Some(message) = step.message {
            side = 1 - side;
            step = searches[side].handle_message(&snapshots[side], message).unwrap();
            while step.next == NextAction::Resume && step.message.is_none() {
                step = searches[side].resume(&snapshots[side]).unwrap();
            }
        }
        searches[0].take_differing_units().unwrap()
    }

    #[test]
    fn scan_is_truncated_only_if_it_omits_an_entry() {
        let stores = [filled_store(5_512), filled_store(5_000)];
        let snapshots = [0, 1].map(|side| stores[side].snapshot(stores[side].take_snapshot().unwrap().0));
        let scan_all = |entries_max| {
            let (mut scan, mut count) = (UnitScan::new(find_units(&snapshots), entries_max), 0);
            while !scan.is_finished() {
                count += scan.read_page(&snapshots[0], &mut 0).unwrap().len();
            }
            (count, scan.is_truncated())
        };
        assert_eq!(
            [256, 511, 512, 513].map(scan_all),
            [(256, true), (511, true), (512, false), (512, false)]
        );
    }
}
