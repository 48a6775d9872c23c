//! What all pages share: the layout, static assets and security headers.

use std::time::SystemTime;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use maud::{DOCTYPE, Html, html};
use service::{Access, NodeView, Service};

use crate::problem::Problem;
use crate::state::app::App;

/// The title and the main content of a page.
pub(super) type PageResult = Result<(String, Html), Problem>;

pub(super) fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");
const SESSION_SCRIPT: &str = include_str!("session.js");
const ICON: &str = include_str!("icon.svg");

/// Forbids resources from other origins, inline scripts and styles, and embedding in frames.
const CONTENT_SECURITY_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
     base-uri 'none'; frame-ancestors 'none'",
);

/// An item of the navigation bar.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tab {
    Overview,
    Cluster,
    Differences,
    Keys,
    Conflicts,
    Followers,
    Bundles,
    Tokens,
}

/// The navigation bar: each tab with its URL path and its label.
pub(super) const TABS: [(Tab, &str, &str); 8] = [
    (Tab::Overview, "/", "Overview"),
    (Tab::Cluster, "/dashboard/cluster", "Cluster"),
    (Tab::Differences, "/dashboard/differences", "Differences"),
    (Tab::Keys, "/dashboard/keys", "Keys"),
    (Tab::Conflicts, "/dashboard/conflicts", "Conflicts"),
    (Tab::Followers, "/dashboard/followers", "Followers"),
    (Tab::Bundles, "/dashboard/bundles", "Bundles"),
    (Tab::Tokens, "/dashboard/tokens", "Tokens"),
];

impl Tab {
    pub(super) fn label(self) -> &'static str {
        TABS.iter().find(|(tab, ..)| *tab == self).map_or("", |(_, _, label)| label)
    }

    /// Returns the URL of the page's updates, if it has any.
    pub(super) fn live_url(self) -> Option<&'static str> {
        match self {
            Tab::Overview => Some("/dashboard/live"),
            Tab::Cluster => Some("/dashboard/live-cluster"),
            Tab::Differences => Some("/dashboard/live-differences"),
            _ => None,
        }
    }
}

fn render_head(title: &str, is_live: bool) -> Html {
    html! {
        head {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width";
            title { (title) }
            link rel="icon" href=(asset_url("icon.svg", ICON));
            link rel="stylesheet" href=(asset_url("style.css", STYLE));
            script src=(asset_url("session.js", SESSION_SCRIPT)) defer {}
            script src=(asset_url("script.js", SCRIPT)) defer {}
            @if is_live { noscript { meta http-equiv="refresh" content="10"; } }
        }
    }
}

/// Renders a page for an unauthenticated user. It reveals nothing about the node.
pub(super) fn render_anonymous_page(title: &str, main: &Html) -> Html {
    let is_live = false;
    html! {
        (DOCTYPE)
        html lang="en" {
            (render_head(title, is_live))
            body { header { p.name { "Mangrove" } } main #main { (main) } }
        }
    }
}

/// Renders a complete page with `main` as its main content.
pub(super) fn render_layout<S: Service>(
    app: &App<S>,
    node: &NodeView,
    access: &Access,
    tab: Tab,
    live_url: Option<&str>,
    title: &str,
    main: &Html,
) -> Html {
    let is_live = live_url.is_some();
    let tabs = TABS.into_iter().filter(|(item, ..)| match item {
        Tab::Overview | Tab::Keys | Tab::Conflicts => true,
        Tab::Tokens if app.service.check_can_manage_access_tokens(access).is_err() => false,
        _ => !app.service.is_follower(),
    });
    html! {
        (DOCTYPE)
        html lang="en" {
            (render_head(&format!("{title} \u{2013} {}", node.name), is_live))
            body {
                a.skip href="#main" { "Skip to content" }
                header {
                    p.name {
                        "Mangrove on " (node.name)
                        // A search and the list of conflicts cover only these keys.
                        @if let Some(scope) = app.service.scope() {
                            small #holds { ", which holds only " (scope.to_string().replace(',', ", ")) }
                        }
                    }
                    nav aria-label="pages" {
                        @for (item, path, name) in tabs { a href=(path) aria-current=[(item == tab).then_some("page")] { (name) } }
                    }
                    // The script shows a warning here if the live updates stop.
                    p #stale role="status" {}
                }
                main #main data-live=[live_url] { (main) }
                footer {
                    "This page shows the cluster as seen by " (node.name) ". All times are based on its clock."
                    @if let Some(name) = access.name() { (render_sign_out(name)) }
                }
            }
        }
    }
}

/// Renders the sign-out form for the page footer.
fn render_sign_out(token_name: &str) -> Html {
    html! {
        form data-signs-out {
            p { "You are signed in with the access token " b { (token_name) } "." }
            button { "Sign out" }
        }
    }
}

/// Returns the URL of an asset. It includes a hash of the content, so that browsers can cache the asset
/// indefinitely.
fn asset_url(name: &str, content: &str) -> String {
    // This is the 64-bit FNV-1a hash.
    let hash = content.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("/dashboard/{name}?{hash:016x}")
}

/// Serves a static asset, or returns `None` if the name is unknown.
pub(super) fn asset_response(name: &str) -> Option<Response> {
    let (content, content_type) = match name {
        "style.css" => (STYLE, "text/css; charset=utf-8"),
        "script.js" => (SCRIPT, "text/javascript; charset=utf-8"),
        "session.js" => (SESSION_SCRIPT, "text/javascript; charset=utf-8"),
        "icon.svg" => (ICON, "image/svg+xml"),
        _ => return None,
    };
    Some(build_response(
        StatusCode::OK,
        Body::from(content),
        content_type,
        "public, max-age=31536000, immutable",
    ))
}

pub(super) fn html_response(status: StatusCode, page: Html) -> Response {
    build_response(status, Body::from(page.into_string()), "text/html; charset=utf-8", "no-store")
}

pub(super) fn build_response(
    status: StatusCode,
    body: Body,
    content_type: &'static str,
    cache_control: &'static str,
) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers: [(HeaderName, HeaderValue); 5] = [
        (header::CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (header::CACHE_CONTROL, HeaderValue::from_static(cache_control)),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    ];
    response.headers_mut().extend(headers);
    response
}
