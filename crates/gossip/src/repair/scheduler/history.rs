//! Counters and reports of the anti-entropy sessions that have ended.

use std::collections::{BTreeMap, VecDeque};

use api::{RepairOutcome, RepairSession, RepairTotals};

/// The number of reports that are retained.
pub const REPORTS_MAX: usize = 64;

/// The counters and recent reports of a node's finished sessions.
#[derive(Debug, Default)]
pub struct SessionHistory {
    /// The latest reports, most recent first.
    pub reports: VecDeque<RepairSession>,
    /// The number of sessions that found equal Merkle roots, and so had nothing to repair.
    pub equal_root_sessions: u64,
    /// The number of sessions by [`RepairOutcome::name`].
    pub outcomes: BTreeMap<&'static str, u64>,
    /// The number of failed sessions by reason.
    pub failures: BTreeMap<String, u64>,
    /// The summed counters of all sessions.
    pub totals: RepairTotals,
}

impl SessionHistory {
    /// Adds a finished session to the counters.
    pub(super) fn record_outcome(
        &mut self,
        report: &RepairSession,
        outcome: RepairOutcome,
        found_equal_roots: bool,
    ) {
        self.equal_root_sessions += u64::from(found_equal_roots);
        *self.outcomes.entry(outcome.name()).or_default() += 1;
        let totals = &mut self.totals;
        totals.sessions += 1;
        // `found` is the number of differing keys.
        totals.found += report.found;
        totals.sent += report.sent;
        totals.received += report.received;
        totals.bytes_sent += report.bytes_sent;
        totals.bytes_received += report.bytes_received;
    }

    pub(super) fn record_failure(&mut self, reason: String) {
        *self.failures.entry(reason).or_default() += 1;
    }

    pub(super) fn push_report(&mut self, report: RepairSession) {
        self.reports.push_front(report);
        self.reports.truncate(REPORTS_MAX);
    }
}
