//! Implements `ReportService` for a member. The reports stay in memory, so no fault of the disk affects them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::reports::{AgentReport, AgentState, ReportEntry, ReportReceipt, ReportsView, SPREAD_PER_AGENT};
use follow::roster::{ReportTable, Row};
use parking_lot::{Mutex, MutexGuard};
use service::{ReportCounts, ReportService, ReportsRequest};
use tokio::time::Instant;

const TABLE_BYTES_MAX: usize = 32 << 20;
/// The memory of a row without its texts, including the table's indexes.
const ROW_BYTES: usize = 640;
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
const RUNS_PER_NAME_MAX: usize = 4;
const COUNTED_BUNDLES_MAX: usize = 100;

/// The bundle, the agent and the run.
type ReportKey = (Arc<str>, Arc<str>, u32);

struct StoredReport {
    key: ReportKey,
    account: Arc<str>,
    received_at: Instant,
    report: AgentReport,
}

impl Row for StoredReport {
    fn account(&self) -> &Arc<str> {
        &self.account
    }

    fn bytes(&self) -> usize {
        let AgentReport { installed, target, seen, error, .. } = &self.report;
        let texts: usize = [installed, target, seen, error].into_iter().flatten().map(String::len).sum();
        ROW_BYTES + self.key.0.len() + self.key.1.len() + self.account.len() + texts
    }

    fn priority(&self) -> u8 {
        (self.report.state != AgentState::Stopped).into()
    }
}

impl StoredReport {
    fn age_ms(&self) -> u64 {
        self.received_at.elapsed().as_millis() as u64
    }

    /// Returns the state in which the agent is counted.
    fn state(&self) -> AgentState {
        let AgentReport { installed, target, error, .. } = &self.report;
        match self.report.state_at(self.age_ms()) {
            // A single run reports a stop even if it fails, so that no rollout waits for it.
            AgentState::Stopped if error.is_some() && installed != target => AgentState::Failed,
            state => state,
        }
    }

    fn to_entry(&self) -> ReportEntry {
        ReportEntry { agent: self.key.1.to_string(), age_ms: self.age_ms(), report: self.report.clone() }
    }
}

struct Reports {
    table: ReportTable<ReportKey, StoredReport>,
    /// The number of rows of each bundle.
    sizes: BTreeMap<Arc<str>, u32>,
}

impl Reports {
    /// Removes a row, or only its count if the table has evicted it.
    fn remove(&mut self, key: &ReportKey) {
        self.table.remove(key);
        match self.sizes.get_mut(&key.0) {
            Some(size @ 2..) => *size -= 1,
            _ => drop(self.sizes.remove(&key.0)),
        }
    }

    fn rows(&self, bundle: &str, start: &str) -> impl Iterator<Item = &StoredReport> {
        let rows = self.table.range((Arc::from(bundle), Arc::from(start), 0)..).map(|(_, row)| row);
        rows.take_while(move |row| &*row.key.0 == bundle)
    }
}

pub struct MemberReports {
    node: String,
    reports: Mutex<Reports>,
}

impl MemberReports {
    pub fn new(node: String) -> Self {
        let reports = Reports { table: ReportTable::new(TABLE_BYTES_MAX), sizes: BTreeMap::new() };
        Self { node, reports: Mutex::new(reports) }
    }

    fn lock_unexpired(&self) -> MutexGuard<'_, Reports> {
        let mut reports = self.reports.lock();
        let expired =
            reports.table.changes_after(0).take_while(|(_, row)| row.received_at.elapsed() > RETENTION);
        let keys: Vec<ReportKey> = expired.map(|(_, row)| row.key.clone()).collect();
        keys.iter().for_each(|key| reports.remove(key));
        reports
    }
}

impl ReportService for MemberReports {
    fn put(&self, account: &str, bundle: &str, agent: &str, report: AgentReport) -> ReportReceipt {
        let (mut reports, key): (_, ReportKey) =
            (self.lock_unexpired(), (bundle.into(), agent.into(), report.run));
        if reports.table.get(&key).is_none_or(|stored| stored.report.uptime_ms <= report.uptime_ms) {
            let row = StoredReport {
                key: key.clone(),
                account: account.into(),
                received_at: Instant::now(),
                report,
            };
            let runs = reports.rows(bundle, agent).take_while(|other| other.key.1 == key.1).enumerate();
            let replaced = runs.filter(|(number, other)| {
                number + 1 >= RUNS_PER_NAME_MAX || !other.to_entry().runs_beside(&row.to_entry())
            });
            let replaced: Vec<ReportKey> = replaced.map(|(_, other)| other.key.clone()).collect();
            replaced.iter().for_each(|key| reports.remove(key));
            *reports.sizes.entry(Arc::clone(&key.0)).or_default() += 1;
            reports.table.insert(key, row).iter().for_each(|evicted| reports.remove(evicted));
        }
        let spread = SPREAD_PER_AGENT * reports.sizes.get(bundle).copied().unwrap_or(0);
        ReportReceipt { spread_ms: spread.as_millis() as u64 }
    }

    fn list(&self, request: &ReportsRequest) -> ReportsView {
        let mut view = ReportsView { node: self.node.clone(), reports: Vec::new(), next: None };
        let reports = self.lock_unexpired();
        let rows = reports.rows(&request.bundle, &request.start);
        for entry in rows
            .filter(|row| request.state.is_none_or(|state| state == row.state()))
            .map(StoredReport::to_entry)
        {
            if view.reports.len() >= request.limit
                && view.reports.last().is_none_or(|last| last.agent != entry.agent)
            {
                view.next = Some(entry.agent);
                break;
            }
            view.reports.push(entry);
        }
        view
    }

    fn counts(&self) -> ReportCounts {
        let (reports, mut counts) = (self.lock_unexpired(), ReportCounts::new());
        let mut bundles = Vec::from_iter(&reports.sizes);
        bundles.sort_by_key(|(_, size)| Reverse(**size));
        for (bundle, _) in bundles.into_iter().take(COUNTED_BUNDLES_MAX) {
            let states =
                counts.entry(bundle.to_string()).or_insert(AgentState::ALL.map(|state| (state, 0)).into());
            reports.rows(bundle, "").for_each(|row| *states.entry(row.state()).or_default() += 1);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn report(run: u32, uptime_ms: u64) -> AgentReport {
        AgentReport { run, uptime_ms, ..AgentReport::default() }
    }

    fn first_runs(reports: &MemberReports) -> Vec<(u32, u64)> {
        let request = ReportsRequest { bundle: "web".into(), start: String::new(), state: None, limit: 1 };
        reports
            .list(&request)
            .reports
            .iter()
            .map(|entry| (entry.report.run, entry.report.uptime_ms))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn restart_replaces_a_report_but_a_namesake_or_a_late_report_does_not() {
        let reports = MemberReports::new("n1".into());
        for (run, uptime_ms) in [(1, 50_000), (2, 20), (2, 10)] {
            reports.put("", "web", "a", report(run, uptime_ms));
        }
        assert_eq!(first_runs(&reports), [(2, 20)]);
        reports.put("", "web", "a", report(1, 60_000));
        assert_eq!(first_runs(&reports), [(1, 60_000), (2, 20)]);
        advance(Duration::from_secs(700)).await;
        assert_eq!(reports.counts()["web"][&AgentState::Silent], 2);
        advance(RETENTION).await;
        assert!(reports.counts().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn flood_displaces_only_the_reports_of_its_own_token() {
        let reports = MemberReports::new("n1".into());
        reports.put("honest", "web", "a", report(1, 1));
        for number in 0..55_000 {
            reports.put("flood", &number.to_string(), "a", report(1, 1));
        }
        assert_eq!((first_runs(&reports).len(), reports.counts().len()), (1, COUNTED_BUNDLES_MAX));
        assert!(reports.lock_unexpired().sizes.len() <= TABLE_BYTES_MAX / ROW_BYTES);
    }
}
