//! The sign-in form for nodes that require access tokens.
//!
//! The browser stores the access token in a cookie that scripts and other sites cannot use. The node checks
//! that token like any other client's, so revoking the token also invalidates the cookie.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use maud::{Html, html};
use service::Service;

use super::page::{TABS, asset_response, html_response, render_anonymous_page};
use crate::headers::CHALLENGE;
use crate::problem::{Problem, ProblemKind};
use crate::request::access::set_cookie_header;
use crate::request::body::BodyLimits;
use crate::request::extensions::BodyGuard;
use crate::request::target::{NoQuery, Query};
use crate::state::app::App;

/// The size limit for the form data, which is many times the size of an access token.
const FORM_BYTES_MAX: usize = 1_024;

/// The time limit for receiving the form. It is short because the sender is not authenticated.
const FORM_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn sign_in_page(_: NoQuery) -> Response {
    html_response(StatusCode::OK, render_anonymous_page("Sign in", &render_form(None)))
}

/// Handles the submitted form. An empty access token signs the user out.
pub(crate) async fn sign_in<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    mut body: BodyGuard,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    if !is_same_origin(&headers) {
        let detail = "This form was submitted from another site. Open the node's own page to sign in or out.";
        return Err(Problem::new(ProblemKind::Forbidden, detail));
    }
    let limits =
        BodyLimits { bytes_max: FORM_BYTES_MAX, idle_timeout: FORM_TIMEOUT, total_timeout: FORM_TIMEOUT };
    let form_data = body.read(&limits).await?;
    let form_data = std::str::from_utf8(&form_data).unwrap_or_default();
    let access_token = Query::parse(Some(form_data), &["token"])?.take("token").unwrap_or_default();
    let access_token = String::from_utf8_lossy(&access_token).trim().to_owned();
    if !access_token.is_empty() {
        match app.service.authenticate(&access_token).await.map_err(Problem::from) {
            Ok(_) => {}
            Err(problem) if problem.kind == ProblemKind::Unauthorized => {
                return Ok(sign_in_prompt(Some(
                    "This access token is not valid for this cluster, or it was revoked.",
                )));
            }
            Err(problem) => return Err(problem),
        }
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let headers = response.headers_mut();
    headers.insert(header::SET_COOKIE, set_cookie_header(&access_token, app.options.https)?);
    headers.insert(header::LOCATION, HeaderValue::from_static("/"));
    Ok(response)
}

/// Returns false if the browser reports that the form came from another origin. Without this check, another
/// site could sign the user out, or sign the user in with an attacker's token (cross-site request forgery).
fn is_same_origin(headers: &HeaderMap) -> bool {
    let header_text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    match (header_text("sec-fetch-site"), header_text("origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").map(|(_, host)| host) == header_text("host"),
        (None, None) => true,
    }
}

/// Handles a dashboard request that failed authentication. Pages are replaced by the sign-in form, and static
/// assets are still served.
pub(crate) fn handle_unauthenticated<S: Service>(
    app: &App<S>,
    path: &str,
    problem: Problem,
) -> Result<Response, Problem> {
    let page_name = path.strip_prefix("/dashboard/").unwrap_or_default();
    match problem.kind {
        kind if kind != ProblemKind::Unauthorized => Err(problem),
        // An event stream cannot display a form.
        _ if TABS.iter().any(|(tab, ..)| tab.live_url() == Some(path)) => Err(problem),
        _ if page_name == "key" || TABS.iter().any(|(_, tab_path, _)| *tab_path == path) => {
            Ok(sign_in_prompt(None))
        }
        _ => asset_response(page_name).ok_or_else(|| app.route_not_found()),
    }
}

/// Returns the sign-in form with status 401.
fn sign_in_prompt(error: Option<&str>) -> Response {
    let mut response =
        html_response(StatusCode::UNAUTHORIZED, render_anonymous_page("Sign in", &render_form(error)));
    response.headers_mut().insert(header::WWW_AUTHENTICATE, CHALLENGE);
    response
}

fn render_form(error: Option<&str>) -> Html {
    html! {
        section #sign-in {
            h1 { "Sign in" }
            p { "This node needs an access token. " code { "mangrove token operator SECRET-FILE" } " prints the built-in admin token, and " code { "mangrove token new" } " creates more." }
            @if let Some(error) = error { p.note.differs role="alert" { (error) } }
            form.write method="post" action="/dashboard/sign-in" {
                label for="token" { "Access token" }
                input #token name="token" type="password" required autofocus autocomplete="current-password" spellcheck="false";
                button { "Sign in" }
            }
        }
    }
}
