//! Decides when an agent sends its report. A finished revision never waits for a report.

use std::time::Duration;

use api::reports::{AgentReport, AgentState, REPORT_INTERVAL, ReportReceipt};

/// A member that restarts forgets its reports, so the agents on which a gate depends repeat theirs more often.
const CANARY_INTERVAL: Duration = Duration::from_secs(30);
/// An installation that ends within this time causes only one report.
const INSTALLING_DELAY: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Status {
    pub report: AgentReport,
    /// The error of a pending revision whose last health check has failed.
    pub failing_check: Option<String>,
    /// Whether the revision has been healthy for its bake time, or `None` if it is not healthy.
    pub has_baked: Option<bool>,
    /// Whether the agent's target is an unfinished revision.
    pub is_canary: bool,
}

impl Status {
    /// Returns the parts whose change causes a report. The output of a health check may differ every few seconds.
    fn essentials(&self) -> impl PartialEq {
        let AgentReport { state, installed, target, seen, error, .. } = &self.report;
        (
            state,
            installed,
            target,
            seen,
            error.as_ref().filter(|_| *state != AgentState::Unhealthy),
            self.has_baked,
        )
    }
}

pub struct Reporter {
    run: u32,
    /// The status at the last poll.
    status: Option<Status>,
    due_at: Duration,
    spread: Duration,
    backoff: Duration,
}

impl Reporter {
    /// `run` must be random. It also determines this agent's share of each delay.
    pub fn new(run: u32) -> Self {
        Self { run, status: None, due_at: Duration::MAX, spread: Duration::ZERO, backoff: BACKOFF_MIN }
    }

    fn share_of(&self, delay: Duration) -> Duration {
        delay.mul_f64(f64::from(self.run) / f64::from(u32::MAX))
    }

    pub fn next_deadline(&self) -> Duration {
        self.due_at
    }

    /// Schedules the report again, because the member may have restarted and forgotten it.
    pub fn handle_reconnection(&mut self, now: Duration) {
        if self.status.is_some() {
            self.due_at = self.due_at.min(now + self.share_of(self.spread));
        }
    }

    pub fn poll_report(&mut self, status: Status, now: Duration) -> Option<AgentReport> {
        if self.status.as_ref().is_none_or(|last| last.essentials() != status.essentials()) {
            let delay = match status.report.state {
                AgentState::Failed | AgentState::Unhealthy if status.is_canary => Duration::ZERO,
                AgentState::Installing => INSTALLING_DELAY + self.share_of(self.spread),
                _ => self.share_of(self.spread),
            };
            self.due_at = self.due_at.min(now + delay);
        }
        let status = self.status.insert(status);
        (self.due_at <= now).then(|| {
            self.due_at =
                now + if status.is_canary { CANARY_INTERVAL.max(self.spread) } else { REPORT_INTERVAL };
            AgentReport { run: self.run, uptime_ms: now.as_millis() as u64, ..status.report.clone() }
        })
    }

    /// Takes the response to a report, or `None` if there was none.
    pub fn handle_receipt(&mut self, receipt: Option<ReportReceipt>, now: Duration) {
        if let Some(ReportReceipt { spread_ms }) = receipt {
            (self.spread, self.backoff) =
                (Duration::from_millis(spread_ms).min(REPORT_INTERVAL), BACKOFF_MIN);
        } else {
            self.due_at = self.due_at.min(now + self.backoff + self.share_of(self.backoff));
            self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        }
    }

    /// Returns the last report of this run. A gate excuses an agent that has stopped, so a stop must not hide a failure.
    pub fn farewell(&self, Status { mut report, failing_check, .. }: Status, now: Duration) -> AgentReport {
        if failing_check.is_some() && report.state != AgentState::Failed {
            (report.state, report.error) = (AgentState::Unhealthy, failing_check);
        }
        let has_failed = matches!(report.state, AgentState::Failed | AgentState::Unhealthy);
        let state = if has_failed { report.state } else { AgentState::Stopped };
        report.error.take_if(|_| !has_failed);
        AgentReport { run: self.run, uptime_ms: now.as_millis() as u64 + 1, state, ..report }
    }
}
