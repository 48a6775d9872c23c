//! The reports of the agents that install bundles.

use api::reports::{AgentReport, ReportReceipt, ReportsView};
use hyper::Method;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::send::PreparedRequest;

impl Client {
    /// Sends an agent's report. A follower passes it on to a member. It is safe to repeat a report.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] with status 403 if the access token may not report.
    pub async fn put_report(
        &self,
        bundle: &str,
        agent: &str,
        report: &AgentReport,
    ) -> Result<ReportReceipt, Error> {
        let target =
            format!("/v1/reports/{}/{}", url_encode(bundle.as_bytes()), url_encode(agent.as_bytes()));
        let body = serde_json::json!(report).to_string().into();
        let request = PreparedRequest { body, ..PreparedRequest::new(Method::PUT, target) };
        self.send(request.header("content-type", "application/json")?).await?.json()
    }

    /// Returns one page of the reports that the responding member has received. `start` is empty, or the `next` of the
    /// previous page.
    ///
    /// # Errors
    /// Same as [`Client::roster`].
    pub async fn reports(&self, bundle: &str, start: &str) -> Result<ReportsView, Error> {
        let target =
            format!("/v1/reports/{}?start={}", url_encode(bundle.as_bytes()), url_encode(start.as_bytes()));
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }
}
