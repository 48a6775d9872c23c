//! Handlers that accept the connections of followers, report on the followers and reset them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use service::{FOLLOW_PROTOCOL, Service};

use crate::access::bearer_token;
use crate::app::{App, json_response};
use crate::body::{JsonBody, JsonFields, bad_field};
use crate::middleware::AdmittedRequest;
use crate::options::list_header_items;
use crate::problem::{Problem, ProblemKind};
use crate::target::NoQuery;

/// The headers that name the protocol, in a 101 and in a 426 (RFC 9110, 7.8).
const UPGRADE_HEADERS: [(HeaderName, HeaderValue); 2] = [
    (header::CONNECTION, HeaderValue::from_static("upgrade")),
    (header::UPGRADE, HeaderValue::from_static(FOLLOW_PROTOCOL)),
];

/// Admits a follower, and hands its connection over to the service.
pub(crate) async fn follow<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut parts, _) = request.into_parts();
    let on_upgrade = take_upgrade(&mut parts).ok_or_else(upgrade_required)?;
    // The cookie is ignored, because a browser is never a follower.
    let accept = app.service.admit_follower(bearer_token(&parts.headers)?).await?;
    // The upgrade completes once the response has been written, so the write timeout bounds this task.
    tokio::spawn(async move {
        match on_upgrade.await {
            Ok(connection) => accept(Box::new(TokioIo::new(connection))),
            Err(error) => tracing::debug!(%error, "failed to upgrade the connection of a follower"),
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().extend(UPGRADE_HEADERS);
    Ok(response)
}

/// Returns the pending upgrade if the request asks for the protocol of followers.
fn take_upgrade(parts: &mut Parts) -> Option<OnUpgrade> {
    let lists = |name, item: &str| {
        list_header_items(&parts.headers, name).any(|listed| listed.eq_ignore_ascii_case(item))
    };
    let is_requested = parts.method == Method::GET
        && lists(header::CONNECTION, "upgrade")
        && lists(header::UPGRADE, FOLLOW_PROTOCOL);
    parts.extensions.remove().filter(|_| is_requested)
}

fn upgrade_required() -> Problem {
    let detail = format!(
        "This path is for followers, which send 'Connection: upgrade' and 'Upgrade: {FOLLOW_PROTOCOL}' over \
         HTTP/1.1. Any proxy in between must pass both headers on. GET /v1/followers reports on the followers."
    );
    let problem = Problem::new(ProblemKind::UpgradeRequired, detail);
    UPGRADE_HEADERS.into_iter().fold(problem, |problem, (name, value)| problem.with_header(name, value))
}

/// Returns this node's view of the followers.
pub(crate) async fn followers<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.followers_view(&access)?)
}

/// Makes all followers replace their data. The body may be empty, but its content type is still required,
/// because that prevents CSRF.
pub(crate) async fn reset<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let body = if body.is_empty() { b"{}" } else { &body[..] };
    let replaces = JsonFields::parse(body, &["replaces"])?.take_optional_string("replaces")?;
    let replaces = replaces.map(|text| text.parse()).transpose().map_err(|_| {
        let detail = "'replaces' must be a cluster ID of 32 hexadecimal digits. GET /v1/cluster at a \
                      follower shows the ID of the cluster that it follows.";
        bad_field(detail.to_owned())
    })?;
    json_response(&app.service.reset_followers(&access, replaces).await?)
}
