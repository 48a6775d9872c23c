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
//! | `differences`, `merkle_tree` | the comparison of this node with another member, and its drawing |
//! | `cluster` | the drawings of the members and of the relays |
//! | `live` | the pages that update themselves |
//! | `keys` | the key browser and editor |
//! | `usage` | the keys and bytes of the key browser's folders |
//! | `quotas` | the quotas of the key browser's folder |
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
//! There is no build step and no framework. To keep a page up to date, the script receives new HTML as
//! server-sent events and patches the parts of the DOM that differ.

mod access_tokens;
mod bundles;
mod charts;
mod cluster;
mod collections;
mod conflicts;
mod differences;
#[cfg(test)]
pub(crate) mod fixtures;
mod followers;
mod format;
mod history;
mod keys;
mod live;
mod members;
mod merkle_tree;
mod overview;
mod page;
mod quotas;
mod roster;
mod search;
mod sign_in;
mod summary;
mod usage;

use std::sync::Arc;

use api::{KeyRange, Show};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use futures_util::FutureExt;
use maud::{Html, html};
use model::{Key, SiblingSelection};
use service::{Access, ListPage, ListRequest, ListRow, ReadOptions, RosterRequest, Service};

use self::page::{PageResult, Tab, asset_response, html_response, now_ms, render_layout};
pub(crate) use self::sign_in::handle_unauthenticated;
use crate::problem::{Problem, ProblemKind, redact_problem};
use crate::request::extensions::AdmittedRequest;
use crate::request::target::{self, Query, check_key_length, take_parsed};
use crate::state::app::App;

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
            // The overview is part of the API, whose errors are JSON.
            let overview = live::page(app, parts, access, Tab::Overview).await?;
            (Tab::Overview, std::future::ready(Ok(overview)).boxed())
        }
        "live" => return live::stream(app, parts, access, Tab::Overview).await,
        "live-differences" => return live::stream(app, parts, access, Tab::Differences).await,
        "live-cluster" => return live::stream(app, parts, access, Tab::Cluster).await,
        "differences" => (Tab::Differences, live::page(app, parts, access, Tab::Differences).boxed()),
        "cluster" => (Tab::Cluster, live::page(app, parts, access, Tab::Cluster).boxed()),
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
    let live_url = tab.live_url().filter(|_| status == StatusCode::OK);
    Ok(html_response(status, render_layout(app, &node, access, tab, live_url, &title, &main)))
}

fn render_problem(problem: &Problem) -> Html {
    html! { section { h1 { (problem.kind.title()) } p { (problem.detail) } } }
}

async fn followers_page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let request = crate::request::roster::parse_request(&parts.uri, roster::FOLLOWERS_PER_PAGE)?;
    let offset = if request.start.is_empty() { Ok(0) } else { request.start.parse() };
    let offset = offset.map_err(|_| {
        Problem::new(ProblemKind::BadParameter, "'start' is invalid. Omit it to see the first page.")
    })?;
    let all_matches =
        RosterRequest { filter: request.filter.clone(), start: String::new(), limit: usize::MAX };
    let mut view = app.service.list_followers(access, &all_matches)?;
    roster::select_page(&mut view, offset, request.limit);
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
    let quotas = quotas::section(&app.service, access, &prefix).await;
    Ok(("Keys".to_owned(), html! { (keys::render_listing(&page, &sizes, &prefix, now_ms())) (quotas) }))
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
