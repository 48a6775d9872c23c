//! Handlers that store and list the reports of the agents of bundles.

use std::sync::Arc;

use api::reports::{AgentReport, AgentState, ERROR_BYTES_MAX, NAME_RULE, PAGE_MAX, is_name};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::Uri;
use axum::response::Response;
use service::{ReportsRequest, Service};

use crate::handlers::forward::Forwarding;
use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, bad_field, decode_body};
use crate::request::target::{NoQuery, Query};
use crate::response::json_response;
use crate::state::app::App;

/// Returns the name at `position` after `/v1/reports/`.
fn name_in_path(uri: &Uri, position: usize) -> Result<String, Problem> {
    let name = uri.path().split('/').nth(3 + position).filter(|name| is_name(name));
    name.map(str::to_owned).ok_or_else(|| {
        Problem::new(
            ProblemKind::BadParameter,
            format!("The name of a bundle or agent must have {NAME_RULE}."),
        )
    })
}

fn parse_report(body: &[u8]) -> Result<AgentReport, Problem> {
    let report: AgentReport = serde_json::from_str(&decode_body(body)?)
        .map_err(|error| Problem::new(ProblemKind::BadJson, format!("The body is not a report: {error}.")))?;
    if ![&report.installed, &report.target, &report.seen].into_iter().flatten().all(|id| is_name(id)) {
        return Err(bad_field(format!("'installed', 'target' and 'seen' must have {NAME_RULE}.")));
    }
    if report.state == AgentState::Unknown {
        return Err(bad_field("'state' is not a state of an agent.".to_owned()));
    }
    if report.error.as_ref().is_some_and(|error| error.len() > ERROR_BYTES_MAX) {
        return Err(bad_field(format!("'error' is limited to {ERROR_BYTES_MAX} bytes. Shorten it.")));
    }
    Ok(report)
}

pub(crate) async fn put<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let mut parts = request.into_parts().0;
    let (bundle, agent) = (name_in_path(&parts.uri, 0)?, name_in_path(&parts.uri, 1)?);
    access.check_can_report(&bundle)?;
    let JsonBody(body) = JsonBody::from_request_parts(&mut parts, &app).await?;
    let report = parse_report(&body)?;
    match Forwarding::new(&app, &parts) {
        Some(forwarding) => forwarding.relay(forwarding.send(body).await?),
        None => json_response(&app.service.put_report(&access, &bundle, &agent, report)?),
    }
}

pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let start = Query::parse(uri.query(), &["start"])?.take("start").unwrap_or_default();
    let start = String::from_utf8_lossy(&start).into_owned();
    let request = ReportsRequest { bundle: name_in_path(&uri, 0)?, start, state: None, limit: PAGE_MAX };
    json_response(&app.service.list_reports(&access, &request)?)
}

#[cfg(test)]
pub(crate) mod spec {
    use api::reports::{AgentReport, ReportReceipt, ReportsView};

    use crate::openapi::builder::params::{name_in_path, query, string};
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        let bundle = || name_in_path("name", "The name of the bundle.");
        let description =
            "Reports are not replicated, so a client asks every member and uses each agent's newest one.";
        let list = OperationSpec::new("listReports", "List the reports of a bundle's agents", description)
            .tag(tag::BUNDLES)
            .parameters([bundle(), query("start", string(), "The `next` of the previous page.")])
            .json_response::<ReportsView>("One page of the reports that this member has received.")
            .problems(&[COMMON_PROBLEMS, &[MemberRequired]]);
        let description =
            "A member keeps the report in memory for a day. A follower forwards it to a member.";
        let put = OperationSpec::new("putReport", "Report the state of an agent", description)
            .tag(tag::BUNDLES)
            .parameters([bundle(), name_in_path("agent", "The name of the agent.")])
            .request_body("The report.", [json::<AgentReport>()])
            .json_response::<ReportReceipt>("The member has the report.")
            .problems(&[COMMON_PROBLEMS, JSON_BODY_PROBLEMS, FORWARDING_PROBLEMS]);
        vec![Endpoint("/v1/reports/{name}", Get, list), Endpoint("/v1/reports/{name}/{agent}", Put, put)]
    }
}
