//! The reports of the fake service. The bundle `web` has one failed agent, whose error is markup.

use api::reports::{AgentReport, AgentState, ReportEntry, ReportReceipt, ReportsView};
use service::{ReportCounts, ReportService, ReportsRequest};

pub(super) struct FakeReports;

impl ReportService for FakeReports {
    fn put(&self, _: &str, _: &str, _: &str, _: AgentReport) -> ReportReceipt {
        ReportReceipt { spread_ms: 2 }
    }

    fn list(&self, _: &ReportsRequest) -> ReportsView {
        let report = AgentReport {
            state: AgentState::Failed,
            error: Some("<i>error".into()),
            ..AgentReport::default()
        };
        ReportsView {
            node: "a".into(),
            reports: vec![ReportEntry { agent: "shop-1".into(), age_ms: 0, report }],
            next: None,
        }
    }

    fn counts(&self) -> ReportCounts {
        [("web".to_owned(), [(AgentState::Failed, 1)].into())].into()
    }
}
