//! The page that lists the agents of bundles. All text in a row comes from an agent, and is untrusted.

use api::reports::{AgentState, ReportEntry, ReportsView};
use axum::http::request::Parts;
use maud::{Markup, html};
use service::{Access, ReportCounts, ReportsRequest, Service};

use super::PageResult;
use super::format::{duration, format_count, percent_encode};
use crate::app::App;
use crate::target::Query;

const AGENTS_PER_PAGE: usize = 200;

pub(super) async fn page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let mut query = Query::parse(parts.uri.query(), &["name", "state", "start"])?;
    let [bundle, state, start] = ["name", "state", "start"]
        .map(|name| String::from_utf8_lossy(&query.take(name).unwrap_or_default()).into_owned());
    let state = AgentState::ALL.into_iter().find(|known| known.name() == state);
    let request = ReportsRequest { bundle, start, state, limit: AGENTS_PER_PAGE };
    let agents =
        (!request.bundle.is_empty()).then(|| app.service.list_reports(access, &request)).transpose()?;
    let mut counts = app.service.count_reports(access)?;
    counts.retain(|bundle, _| agents.is_none() || *bundle == request.bundle);
    let main = html! {
        section #bundles {
            h1 { "Bundles" }
            p.quiet {
                "This page shows the agents that report to this member. "
                code { "mangrove bundle status" } " combines the reports of all members."
            }
            (render_counts(&counts))
            @if let Some(agents) = &agents { (render_agents(agents, &request)) }
        }
    };
    Ok(("Bundles".to_owned(), main))
}

fn url(bundle: &str, state: Option<AgentState>) -> String {
    format!(
        "/dashboard/bundles?name={}&state={}",
        percent_encode(bundle),
        state.map_or("any", AgentState::name)
    )
}

fn render_counts(counts: &ReportCounts) -> Markup {
    html! {
        @if counts.is_empty() { p { "No agent has reported to this member." } }
        @for (bundle, states) in counts {
            h2 { a href=(url(bundle, None)) { (bundle) } }
            dl {
                @for (state, count) in states.iter().filter(|(_, count)| **count > 0) {
                    div { dt { (state.name()) } dd { a href=(url(bundle, Some(*state))) { (format_count(*count)) } } }
                }
            }
        }
    }
}

fn render_agents(view: &ReportsView, request: &ReportsRequest) -> Markup {
    html! {
        div.scrolls {
            table {
                thead { tr { th { "agent" } th { "state" } th { "revision" } th { "last report" } } }
                tbody { @for entry in &view.reports { (render_row(entry)) } }
            }
        }
        @if let Some(next) = &view.next {
            p { a rel="next" href={ (url(&request.bundle, request.state)) "&start=" (percent_encode(next)) } { "Next page" } }
        }
    }
}

fn render_row(entry @ ReportEntry { agent, age_ms, report }: &ReportEntry) -> Markup {
    let class = match entry.state() {
        AgentState::Healthy => "state",
        AgentState::Failed | AgentState::Unhealthy | AgentState::Silent => "state away",
        AgentState::Stopped | AgentState::Waiting => "state quiet",
        _ => "state differs",
    };
    html! {
        tr {
            th scope="row" { (agent) }
            td {
                span class=(class) { (entry.state().name()) }
                @if let Some(error) = &report.error { small { bdi { (error) } } }
            }
            td {
                (report.installed.as_deref().unwrap_or("\u{2013}"))
                @if let Some(target) = report.target.as_ref().filter(|_| report.target != report.installed) {
                    small { "target " (target) }
                }
            }
            td { (duration(*age_ms)) " ago" }
        }
    }
}
