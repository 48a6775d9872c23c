//! The sign-in page of nodes that require access tokens.
//!
//! A browser navigates without a token, so it always receives this page first. The page's script then requests the same
//! URL with the token that `session.js` keeps, and shows the form only if it has no valid one.

use axum::http::{StatusCode, header};
use axum::response::Response;
use maud::{Html, html};
use service::Service;

use super::page::{TABS, asset_response, html_response, render_anonymous_page};
use crate::headers::CHALLENGE;
use crate::problem::{Problem, ProblemKind, UNAUTHORIZED_ADVICE};
use crate::state::app::App;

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
            Ok(sign_in_prompt(problem.detail.trim_end_matches(UNAUTHORIZED_ADVICE).trim_end()))
        }
        _ => asset_response(page_name).ok_or_else(|| app.route_not_found()),
    }
}

/// Returns the sign-in form with status 401. The script shows `reason` if it has sent a token.
fn sign_in_prompt(reason: &str) -> Response {
    let mut response =
        html_response(StatusCode::UNAUTHORIZED, render_anonymous_page("Sign in", &render_form(reason)));
    response.headers_mut().insert(header::WWW_AUTHENTICATE, CHALLENGE);
    response
}

fn render_form(reason: &str) -> Html {
    html! {
        noscript { section { p { "This node needs an access token, and signing in needs JavaScript." } } }
        section #sign-in data-reason=(reason) hidden {
            h1 { "Sign in" }
            p { "This node needs an access token. " code { "mangrove token operator SECRET-FILE" } " prints the built-in admin token, which followers do not accept, and " code { "mangrove token new" } " creates more." }
            p.note.differs role="alert" hidden {}
            form.write data-signs-in {
                label for="token" { "Access token" }
                // The field has no name, so that the browser never puts the token into a URL.
                input #token type="password" required pattern=r"\s*[!-~]+\s*" autocomplete="current-password" spellcheck="false";
                button { "Sign in" }
            }
        }
    }
}
