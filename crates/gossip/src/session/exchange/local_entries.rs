//! Iterates over the local entries that take part in an exchange.
//!
//! A sketch only finds the *units* (small token ranges) that differ. The exchange scans them as it proceeds, so one
//! pass reads both keys and values, and the engine still has their pages in its cache when the peer's data arrives.

use std::collections::VecDeque;

use merkle::DifferingUnits;
use model::Key;
use storage::SnapshotRow;

use super::{BYTES_PER_READ, ExchangeEnv};
use crate::session::{DiffEntry, SessionError};

/// The maximum number of differing keys that one side handles per session. The next session, which starts
/// immediately, handles the rest. This bounds a session's memory to tens of megabytes.
pub const DIFF_ENTRIES_MAX: usize = 125_000;
/// The maximum number of units in one page.
const UNITS_PER_PAGE: usize = 256;
/// The number of entries that a page costs in a step's budget. The scan also passes rows that it does not return.
const PAGE_COST_IN_ENTRIES: usize = 32;

/// A scan of the snapshot's entries in the differing units.
#[derive(Debug)]
pub struct UnitScan {
    units: DifferingUnits,
    /// The token at which the next page starts, or `None` after the last page.
    next_token: Option<u64>,
    entries_left: usize,
    is_truncated: bool,
}

impl UnitScan {
    pub fn new(units: DifferingUnits) -> Self {
        Self { units, next_token: Some(0), entries_left: DIFF_ENTRIES_MAX, is_truncated: false }
    }

    pub fn is_finished(&self) -> bool {
        self.next_token.is_none()
    }

    /// Returns whether the scan has found more entries than a session can handle.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Estimates the number of entries that the scan has yet to return.
    fn remaining(&self) -> usize {
        self.next_token.map_or(0, |token| self.units.spans_from(token).len()).min(self.entries_left)
    }

    /// Reads and verifies the next page, which may be empty.
    pub fn read_page(&mut self, env: &mut ExchangeEnv<'_>) -> Result<Vec<SnapshotRow>, SessionError> {
        let Some(first_token) = self.next_token else { return Ok(Vec::new()) };
        let spans: Vec<(u64, u64)> = self.units.spans_from(first_token).take(UNITS_PER_PAGE).collect();
        let page = env.snapshot.read_spans(&spans, BYTES_PER_READ).map_err(|_| SessionError::SnapshotLost)?;
        let next_token = page.last_token().checked_add(1);
        let mut rows = page.verify().map_err(SessionError::Store)?;
        self.is_truncated = rows.len() > self.entries_left;
        rows.truncate(self.entries_left);
        self.entries_left -= rows.len();
        self.next_token =
            next_token.filter(|token| !self.is_truncated && self.units.spans_from(*token).len() > 0);
        env.entry_budget = env.entry_budget.saturating_sub(PAGE_COST_IN_ENTRIES);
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
