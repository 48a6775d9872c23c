//! The web dashboard. Each node renders the HTML itself, from the same data as the JSON API.
//!
//! | module | contents |
//! |---|---|
//! | this file | routing, and loading the data of the pages |
//! | `overview` | the home page, including its sections on repairs and garbage collection |
//! | `summary`, `members`, `charts` | the home page's status summary, member tables and charts |
//! | `followers` | the home page's sections on followers, and on a follower's upstream |
//! | `roster` | the list of all followers |
//! | `bundles` | the agents of bundles |
//! | `differences` | the comparison of this node with another member |
//! | `keys` | the key browser and editor |
//! | `usage` | the keys and bytes of the key browser's folders |
//! | `history` | the changes of a key, with diffs and undo buttons |
//! | `search` | the search by key name |
//! | `conflicts` | the list of keys that have more than one value |
//! | `collections` | the tables of hashes and sets |
//! | `access_tokens` | the list of access tokens, and the forms that create and revoke them |
//! | `sign_in` | the sign-in form, for nodes that require access tokens |
//! | `page` | the page layout, static assets and security headers |
//! | `format` | formatting of numbers, times and keys |
//!
//! [`maud`] escapes all content. This matters most for keys and values, which come from untrusted clients.
//! The page handlers only read data. The page's script sends all writes through the HTTP API. Browsers block
//! such API requests from other origins, which prevents cross-site request forgery.
//!
//! There is no build step and no framework. To keep the overview up to date, the script receives new HTML as
//! server-sent events and patches the parts of the DOM that differ.

mod access_tokens;
mod bundles;
mod charts;
mod collections;
mod conflicts;
mod differences;
#[cfg(test)]
pub(crate) mod fixtures;
mod followers;
mod format;
mod history;
mod keys;
mod members;
mod overview;
mod page;
mod roster;
mod search;
mod sign_in;
mod summary;
mod usage;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api::{KeyRange, Show};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use futures_util::future::select;
use futures_util::stream::unfold;
use futures_util::{FutureExt, StreamExt};
use maud::{Markup, html};
use model::{Key, SiblingSelection};
use service::{
    Access, AccessError, ListPage, ListRequest, ListRow, ReadOptions, RosterRequest, Service, ServiceHandle,
};

use self::overview::{OverviewData, render_overview};
use self::page::{PageResult, Tab, asset_response, build_response, html_response, now_ms, render_layout};
pub(crate) use self::sign_in::{handle_unauthenticated, sign_in, sign_in_page};
use crate::problem::{Problem, ProblemKind, redact_problem};
use crate::request::extensions::AdmittedRequest;
use crate::request::target::{self, Query, check_key_length, take_parsed};
use crate::state::app::App;

/// The interval between updates of an open overview page.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum length of a member name in a query.
const NAME_BYTES_MAX: usize = 256;

/// Serves a dashboard page, a static asset, or the stream of live updates.
pub(crate) async fn dashboard<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (app, parts, access) = (&*app, &request.into_parts().0, &access);
    let path = parts.uri.path();
    let (tab, page) = match path.strip_prefix("/dashboard/").unwrap_or(path) {
        "/" => {
            let member_filter = parse_member_filter(parts)?;
            let data = load_overview_data(&app.service, access).await?;
            let main = render_overview(&data, &member_filter);
            return Ok(html_response(
                StatusCode::OK,
                render_layout(app, &data.cluster.node, access, Tab::Overview, "Overview", &main),
            ));
        }
        "live" => return stream_overview(app, parts, access),
        "differences" => (Tab::Differences, differences_page(app, parts, access).boxed()),
        "followers" => (Tab::Followers, followers_page(app, parts, access).boxed()),
        "bundles" => (Tab::Bundles, bundles::page(app, parts, access).boxed()),
        "keys" => (Tab::Keys, keys_page(app, parts, access).boxed()),
        "key" => (Tab::Keys, key_page(app, parts, access).boxed()),
        "conflicts" => (Tab::Conflicts, conflicts_page(app, parts, access).boxed()),
        "tokens" => (Tab::Tokens, access_tokens::page(app, parts, access).boxed()),
        name => return asset_response(name).ok_or_else(|| app.route_not_found()),
    };
    // The page is rendered last, so that it is not held during a wait before it is charged to the memory budget.
    let node = app.service.cluster_view(access).await?.node;
    // Errors are rendered as normal pages rather than as JSON.
    let (status, title, main) = match page.await {
        Ok((title, main)) => (StatusCode::OK, title, main),
        Err(problem) => {
            let problem = redact_problem(problem, access.is_admin());
            (problem.kind.status(), problem.kind.title().to_owned(), render_problem(&problem))
        }
    };
    Ok(html_response(status, render_layout(app, &node, access, tab, &title, &main)))
}

fn render_problem(problem: &Problem) -> Markup {
    html! { section { h1 { (problem.kind.title()) } p { (problem.detail) } } }
}

async fn load_overview_data<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
) -> Result<OverviewData, AccessError> {
    Ok(OverviewData {
        cluster: service.cluster_view(access).await?,
        catching_up: service.members_catching_up(access)?,
        repairs: service.repairs(access).await?,
        // For each pair of members, the time at which they were last verified to be in sync.
        pairs: service.member_pairs(access)?,
        followers: service.followers_view(access)?,
        roster: service
            .list_followers(access, &RosterRequest::default())
            .map(|roster| roster.counts)
            .unwrap_or_default(),
        conflict_count: service.conflict_count(access)?,
        history: service.status_history(access)?,
        // A *drill* is a simulated partition: an operator isolates this node for a limited time.
        isolated_until_ms: service.drills(access)?.isolated_until_ms,
    })
}

fn parse_member_filter(parts: &Parts) -> Result<String, Problem> {
    take_member_name(&mut Query::parse(parts.uri.query(), &["member"])?, "member")
}

fn take_member_name(query: &mut Query, parameter: &str) -> Result<String, Problem> {
    let name = query.take(parameter).unwrap_or_default();
    if name.len() > NAME_BYTES_MAX {
        let detail = format!("A member name is limited to {NAME_BYTES_MAX} bytes. Use a shorter one.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    Ok(String::from_utf8_lossy(&name).into_owned())
}

/// Streams the rendered overview as server-sent events, until the node shuts down or the access token is
/// revoked.
fn stream_overview<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Result<Response, Problem> {
    let (member_filter, permit) = (parse_member_filter(parts)?, app.try_acquire_stream_permit()?);
    let service = app.service.clone();
    let shutdown = Box::pin(service.wait_for_shutdown());
    let updates = unfold(
        (service, member_filter, access.clone(), permit),
        |(service, member_filter, access, permit)| async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let markup = render_overview(&load_overview_data(&service, &access).await.ok()?, &member_filter)
                .into_string();
            // JSON encoding escapes line breaks, which would otherwise end the event.
            let event = format!("data: {}\n\n", serde_json::Value::String(markup));
            Some((Ok::<_, Infallible>(event), (service, member_filter, access, permit)))
        },
    );
    let stop = select(shutdown, Box::pin(app.service.wait_for_revocation(access)));
    let body = Body::from_stream(updates.take_until(stop));
    Ok(build_response(StatusCode::OK, body, "text/event-stream", "no-store"))
}

async fn differences_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let admin = app.service.admin(access)?;
    if app.service.is_follower() {
        let detail =
            "This node is a follower, and only members can be compared. Open the dashboard of a member.";
        return Err(Problem::new(ProblemKind::MemberRequired, detail));
    }
    let mut query = Query::parse(parts.uri.query(), &["peer", "range"])?;
    let peer = take_member_name(&mut query, "peer")?;
    let range = target::parse_tree_path(&String::from_utf8_lossy(&query.take("range").unwrap_or_default()))?;
    let view = app.service.cluster_view(access).await?;
    let comparison = if peer.is_empty() { None } else { Some(admin.compare(peer.clone(), range).await) };
    let comparison = comparison.map(|comparison| comparison.map_err(Problem::from));
    Ok(("Differences".to_owned(), differences::render_page(&view, comparison.as_ref(), &peer)))
}

async fn followers_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let request = crate::request::roster::parse_request(&parts.uri, roster::FOLLOWERS_PER_PAGE)?;
    let view = app.service.list_followers(access, &request)?;
    Ok(("Followers".to_owned(), roster::render_page(&view, &request.filter)))
}

async fn keys_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let mut query = Query::parse(parts.uri.query(), &["prefix", "start", "search"])?;
    let mut take = |name| check_key_length(name, query.take(name));
    let prefix = take("prefix")?.unwrap_or_default();
    let range = KeyRange { prefix: prefix.clone(), start: take("start")?, end: None };
    if let Some(text) = take("search")?.filter(|text| !text.is_empty()) {
        let text = String::from_utf8_lossy(&text);
        let page = search::search(&app.service, access, &range, &text).await?;
        return Ok(("Keys".to_owned(), search::render_page(&page, &range, &text, now_ms())));
    }
    let readable_prefixes = access.readable_prefixes(&prefix)?;
    let page = if readable_prefixes.contains(&prefix) {
        let request = ListRequest {
            range,
            reverse: false,
            delimiter: b"/".to_vec(),
            show: Show::Values,
            limit: keys::KEYS_PER_PAGE,
        };
        app.service.list(access, request).await?
    } else {
        // The client may read only parts of this folder, so the page links to those.
        let folders = readable_prefixes.into_iter().filter_map(|prefix| Key::new(prefix).ok());
        ListPage { rows: folders.map(ListRow::CommonPrefix).collect(), ..ListPage::default() }
    };
    let sizes = usage::measure_folders(&app.service, access, &page.rows).await;
    Ok(("Keys".to_owned(), keys::render_listing(&page, &sizes, &prefix, now_ms())))
}

async fn conflicts_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let mut query = Query::parse(parts.uri.query(), &["prefix", "cursor"])?;
    let prefix = check_key_length("prefix", query.take("prefix"))?.unwrap_or_default();
    let cursor = query.take("cursor").map_or(Ok(0), |cursor| String::from_utf8_lossy(&cursor).parse());
    let cursor = cursor.map_err(|_| {
        Problem::new(ProblemKind::BadParameter, "'cursor' is invalid. Omit it to see the first page.")
    })?;
    let page = app.service.list_conflicts(access, &prefix, cursor, keys::KEYS_PER_PAGE).await?;
    let total = app.service.conflict_count(access)?;
    Ok(("Conflicts".to_owned(), conflicts::render_page(page, &prefix, total, now_ms())))
}

async fn key_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let mut query = Query::parse(parts.uri.query(), &["key", "start"])?;
    let key: Key = target::key_from_bytes(query.take("key").unwrap_or_default())?;
    let start = take_parsed(&mut query, "start", "a number", |text| text.parse().ok())?;
    // The history comes first, so that the value's memory is not held while other members respond.
    let history = history::section(&app.service, access, &key, start).await;
    let options = ReadOptions { siblings: SiblingSelection::All, ..ReadOptions::default() };
    let entry = app.service.get(access, key.clone(), options).await?;
    Ok((format::display_key(&key), html! { (keys::render_key(&key, entry.as_ref(), now_ms())) (history) }))
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint(
            "/",
            Get,
            OperationSpec::new_tooling_endpoint(
                "dashboard",
                "The web dashboard",
                "Shows whether the members are in sync, the progress of repairs, and the stored keys.",
            )
            .parameters([params::member_filter()])
            .response(StatusCode::OK, "An HTML page.", &[], [text("text/html")])
            .problems(&[&[Overloaded, BadParameter, DuplicateParameter]]),
        )]
    }
}
