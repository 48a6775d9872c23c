//! The dashboard: pages for people, made of the same views as the API, by the node that is asked.
//!
//! | file | what it holds |
//! |---|---|
//! | this file | what every page has around it, and what a browser may do with it |
//! | `overview` | the first page: its first sentences, members, charts, and deletes that wait |
//! | `differences` | where two members differ |
//! | `keys` | keys and values |
//! | `sign_in` | where the node asks for access tokens |
//! | `format` | numbers, times and keys as people read them |
//!
//! All that is shown is escaped by [`maud`], keys and values first of all: whoever may write a key may be hostile. Pages
//! only read. What they write goes through the API, by a script that sends what no page of another origin may.
//!
//! There is no build step and no framework. One script brings an open page up to date: it fetches the page again and changes only
//! what differs.

mod differences;
mod format;
mod keys;
pub(crate) mod overview;
mod sign_in;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::{KeyRange, Show};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::unfold;
use maud::{DOCTYPE, Markup, html};
use model::{KEY_BYTES_MAX, Key};

use self::overview::{Seen, overview};
pub(crate) use self::sign_in::{closed, sign_in, sign_in_page};
use crate::access::{Access, Permission};
use crate::app::App;
use crate::layers::Admitted;
use crate::options::ReadOptions;
use crate::problem::{Problem, ProblemKind};
use crate::routes::no_route;
use crate::service::{ListRequest, Service};
use crate::target::{self, Query};
use crate::tree;
use crate::view::NodeView;

/// An open page is shown how things stand this often.
const SHOWN_EVERY: Duration = Duration::from_secs(1);
/// Longest name of a member that is looked for, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// A page, a file that goes with it, or what an open page is told.
pub(crate) async fn dashboard<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    request: Request,
) -> Result<Response, Problem> {
    let (app, parts, access) = (&*app, &request.into_parts().0, &access);
    let path = parts.uri.path();
    let (tab, made) = match path.strip_prefix("/dashboard/").unwrap_or(path) {
        "/" => {
            let wanted = wanted(parts)?;
            let seen = seen(&*app.service, access).await;
            let main = overview(&seen, &wanted);
            return Ok(html_answer(
                StatusCode::OK,
                page((&seen.cluster.node, access), Tab::Overview, true, "Overview", &main),
            ));
        }
        "live" => return live(app, parts, access),
        "differences" => (Tab::Differences, differences(app, parts, access).await),
        "keys" => (Tab::Keys, keys(app, parts, access).await),
        "key" => (Tab::Keys, key(app, parts, access).await),
        name => return asset(name).ok_or_else(no_route),
    };
    // A person is told what went wrong on a page like any other.
    let (status, title, main) = match made {
        Ok((title, main)) => (StatusCode::OK, title, main),
        Err(problem) => {
            let problem = access.told(problem);
            (problem.kind.status(), problem.kind.title().to_owned(), refusal(&problem))
        }
    };
    Ok(html_answer(status, page((&app.service.cluster().await.node, access), tab, false, &title, &main)))
}

fn refusal(problem: &Problem) -> Markup {
    html! { section { h1 { (problem.kind.title()) } p { (problem.detail) } } }
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

async fn seen<S: Service>(service: &S, access: &Access) -> Seen {
    let (cluster, repairs) = (access.sees(service.cluster().await), service.repairs().await);
    Seen {
        cluster,
        pairs: service.pairs(),
        repairs,
        history: service.history(),
        isolated_until_ms: service.drills().isolated_until_ms,
    }
}

/// The member that is looked for.
fn wanted(parts: &Parts) -> Result<String, Problem> {
    name(&mut Query::parse(parts.uri.query(), &["member"])?, "member")
}

fn name(query: &mut Query, parameter: &str) -> Result<String, Problem> {
    let name = query.take(parameter).unwrap_or_default();
    if name.len() > NAME_BYTES_MAX {
        let detail = format!("A member's name has at most {NAME_BYTES_MAX} bytes. Use a shorter one.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    Ok(String::from_utf8_lossy(&name).into_owned())
}

/// Shows an open page again and again how things stand, until the node stops serving.
fn live<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Result<Response, Problem> {
    let (wanted, place) = (wanted(parts)?, app.place_to_stream()?);
    let service = Arc::clone(&app.service);
    let stopping = Box::pin(service.stopping());
    let pictures =
        unfold((service, wanted, access.clone(), place), |(service, wanted, access, place)| async {
            tokio::time::sleep(SHOWN_EVERY).await;
            let picture = overview(&seen(&*service, &access).await, &wanted).into_string();
            // As JSON it has no line break, which would end the event.
            let event = format!("data: {}\n\n", serde_json::Value::String(picture));
            Some((Ok::<_, Infallible>(event), (service, wanted, access, place)))
        });
    let ends = select(stopping, Box::pin(app.token_ends(parts)));
    let body = Body::from_stream(pictures.take_until(ends));
    Ok(answer(StatusCode::OK, body, "text/event-stream", "no-store"))
}

type Made = Result<(String, Markup), Problem>;

async fn differences<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Made {
    access.admin()?;
    let mut query = Query::parse(parts.uri.query(), &["peer", "range"])?;
    let peer = name(&mut query, "peer")?;
    let range = tree::parse(&String::from_utf8_lossy(&query.take("range").unwrap_or_default()))?;
    let view = app.service.cluster().await;
    let compared = if peer.is_empty() { None } else { Some(app.service.compare(peer.clone(), range).await) };
    let compared = compared.map(|compared| compared.map_err(Problem::from));
    Ok(("Differences".to_owned(), differences::page(&view, compared.as_ref(), &peer)))
}

async fn keys<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Made {
    let mut query = Query::parse(parts.uri.query(), &["prefix", "start"])?;
    let (prefix, start) = (query.take("prefix").unwrap_or_default(), query.take("start"));
    if prefix.len() > KEY_BYTES_MAX || start.as_ref().is_some_and(|start| start.len() > KEY_BYTES_MAX) {
        let detail = format!("A key has at most {KEY_BYTES_MAX} bytes, and so has what it begins with.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    access.range(Permission::Read, &prefix)?;
    let request = ListRequest {
        range: KeyRange { prefix: prefix.clone(), start, end: None },
        reverse: false,
        delimiter: b"/".to_vec(),
        show: Show::Heads,
        limit: keys::LISTED,
    };
    let page = app.service.list(request).await?;
    Ok(("Keys".to_owned(), keys::listing(&page, &prefix, now_ms())))
}

async fn key<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Made {
    let named = Query::parse(parts.uri.query(), &["key"])?.take("key").unwrap_or_default();
    let key: Key = target::key(named)?;
    access.key(Permission::Read, &key)?;
    let read = app.service.get(key.clone(), ReadOptions::default()).await?;
    Ok((format::key(&key), keys::key(&key, read.as_ref(), now_ms())))
}

// What every page has around it, the files that go with it, and what a browser may do with both.

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");
const ICON: &str = include_str!("icon.svg");

/// Nothing from anywhere else, nothing written into a page, and no page of another origin around this one.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
     base-uri 'none'; frame-ancestors 'none'",
);

/// The pages that each one links to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tab {
    Overview,
    Differences,
    Keys,
}

const TABS: [(Tab, &str, &str); 3] = [
    (Tab::Overview, "/", "Overview"),
    (Tab::Differences, "/dashboard/differences", "Differences"),
    (Tab::Keys, "/dashboard/keys", "Keys"),
];

/// What every page begins with.
fn head(title: &str, live: bool) -> Markup {
    html! {
        head {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width";
            title { (title) }
            link rel="icon" href=(file("icon.svg", ICON));
            link rel="stylesheet" href=(file("style.css", STYLE));
            script src=(file("script.js", SCRIPT)) defer {}
            @if live { noscript { meta http-equiv="refresh" content="10"; } }
        }
    }
}

/// A page for whom the node does not know: it tells nothing of it.
fn bare(title: &str, main: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            (head(title, false))
            body { header { p.name { "Mangrove" } } main #main { (main) } }
        }
    }
}

/// A whole page. One that is `live` goes on showing how things stand.
fn page((node, access): (&NodeView, &Access), tab: Tab, live: bool, title: &str, main: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            (head(&format!("{title} \u{2013} {}", node.name), live))
            body {
                a.skip href="#main" { "To the content" }
                header {
                    p.name { "Mangrove on " (node.name) }
                    nav aria-label="pages" {
                        @for (of, path, name) in TABS { a href=(path) aria-current=[(of == tab).then_some("page")] { (name) } }
                    }
                    p #stale role="status" {}
                }
                main #main data-live=[live.then_some("/dashboard/live")] { (main) }
                footer {
                    (node.name) " speaks for itself and for what it has heard of the others. Times are those of its clock."
                    @if let Some(name) = &access.name { (sign_in::out(name)) }
                }
            }
        }
    }
}

/// The path of a file, which changes with what is in it.
fn file(name: &str, content: &str) -> String {
    // FNV-1a.
    let hash = content.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("/dashboard/{name}?{hash:016x}")
}

/// One of the files that go with the pages.
fn asset(name: &str) -> Option<Response> {
    let (content, kind) = match name {
        "style.css" => (STYLE, "text/css; charset=utf-8"),
        "script.js" => (SCRIPT, "text/javascript; charset=utf-8"),
        "icon.svg" => (ICON, "image/svg+xml"),
        _ => return None,
    };
    Some(answer(StatusCode::OK, Body::from(content), kind, "public, max-age=31536000, immutable"))
}

fn html_answer(status: StatusCode, page: Markup) -> Response {
    answer(status, Body::from(page.into_string()), "text/html; charset=utf-8", "no-store")
}

fn answer(status: StatusCode, body: Body, kind: &'static str, kept: &'static str) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers: [(HeaderName, HeaderValue); 5] = [
        (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
        (header::CACHE_CONTROL, HeaderValue::from_static(kept)),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    ];
    response.headers_mut().extend(headers);
    response
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;

    pub(crate) fn operations() -> Vec<At> {
        vec![At(
            "/",
            Get,
            Described::tool(
                "dashboard",
                "The dashboard, for people",
                "Whether the members agree, what is being done about it, and the keys.",
            )
            .takes([take::member_shown()])
            .answers(StatusCode::OK, "A page.", &[], [text("text/html")])
            .refuses(&[&[Overloaded, BadParameter, DuplicateParameter]]),
        )]
    }
}
