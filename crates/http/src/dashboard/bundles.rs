//! The page that lists the bundles and their agents. All text in a row comes from an agent, and is untrusted.

use std::collections::BTreeMap;

use api::reports::{AgentState, ReportEntry, ReportsView, index_key, is_name};
use api::{HashView, KeyRange, Show};
use axum::http::request::Parts;
use maud::{Html, html};
use model::Key;
use service::{Access, ListRequest, ListRow, ReadOptions, ReportCounts, ReportsRequest, Service};

use super::format::{duration, format_count, percent_encode};
use super::page::PageResult;
use crate::request::target::Query;
use crate::state::app::App;

const AGENTS_PER_PAGE: usize = 200;
const BUNDLES_MAX: usize = 100;
const PREFIX: &str = "bundles/";

/// The newest revisions in an index, according to the names of its fields.
struct Revisions {
    finished: Option<String>,
    unfinished: Option<String>,
}

/// Returns the names of the first bundles that the client may read.
async fn list_names<S: Service>(app: &App<S>, access: &Access) -> Vec<String> {
    let range = KeyRange { prefix: PREFIX.into(), start: None, end: None };
    let request =
        ListRequest { range, reverse: false, delimiter: b"/".to_vec(), show: Show::Keys, limit: BUNDLES_MAX };
    let mut folders = Vec::from_iter(access.readable_prefixes(PREFIX.as_bytes()).unwrap_or_default());
    for row in app.service.list(access, request).await.unwrap_or_default().rows {
        if let ListRow::CommonPrefix(folder) = row {
            folders.push(folder.as_bytes().to_vec());
        }
    }
    let names = folders
        .iter()
        .filter_map(|folder| str::from_utf8(folder).ok()?.strip_prefix(PREFIX)?.split('/').next());
    names.filter(|name| is_name(name)).take(BUNDLES_MAX).map(str::to_owned).collect()
}

async fn read_revisions<S: Service>(app: &App<S>, access: &Access, bundle: &str) -> Option<Revisions> {
    let index =
        app.service.get(access, Key::new(index_key(bundle)).ok()?, ReadOptions::default()).await.ok()??;
    let HashView { fields } = serde_json::from_slice(&index.winner()?.value).ok()?;
    let records = || fields.keys().filter(|name| is_name(name)).filter_map(|name| name.split_once('.'));
    let finished = records().filter(|(_, threshold)| *threshold == "ffffffff").max();
    let unfinished = records().filter(|record| record.1 != "00000000" && Some(*record) > finished).max();
    let [finished, unfinished] = [finished, unfinished].map(|record| record.map(|(id, _)| id.to_owned()));
    Some(Revisions { finished, unfinished })
}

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
    let names = if agents.is_some() { vec![request.bundle.clone()] } else { list_names(app, access).await };
    let mut revisions = BTreeMap::new();
    for name in names {
        if let Some(found) = read_revisions(app, access, &name).await {
            counts.entry(name.clone()).or_default();
            revisions.insert(name, found);
        }
    }
    let main = html! {
        section #bundles {
            h1 { "Bundles" }
            p.quiet {
                "This page shows up to 100 bundles, and the agents that report to this member. "
                code { "mangrove bundle status" } " combines the reports of all members."
            }
            (render_counts(&counts, &revisions))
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

fn render_counts(counts: &ReportCounts, revisions: &BTreeMap<String, Revisions>) -> Html {
    html! {
        @if counts.is_empty() { p { "There is no bundle to show." } }
        @for (bundle, states) in counts {
            h2 { a href=(url(bundle, None)) { (bundle) } }
            @if let Some(Revisions { finished, unfinished }) = revisions.get(bundle) {
                @if let Some(id) = finished { p { "Revision " code { (id) } } }
                @if let Some(id) = unfinished { p { "Unfinished rollout of " code { (id) } } }
            }
            @if states.is_empty() { p.quiet { "No agent has reported to this member." } }
            dl {
                @for (state, count) in states.iter().filter(|(_, count)| **count > 0) {
                    div { dt { (state.name()) } dd { a href=(url(bundle, Some(*state))) { (format_count(*count)) } } }
                }
            }
        }
    }
}

fn render_agents(view: &ReportsView, request: &ReportsRequest) -> Html {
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

fn render_row(entry @ ReportEntry { agent, age_ms, report }: &ReportEntry) -> Html {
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
