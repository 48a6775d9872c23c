//! Handlers that accept the connections of followers, report on the followers and reset them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use service::{FOLLOW_FEATURES_HEADER, FOLLOW_PROTOCOL, Service};

use crate::handlers::forward::describe_seed;
use crate::headers::list_header_items;
use crate::problem::{Problem, ProblemKind};
use crate::request::access::bearer_token;
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields, bad_field};
use crate::request::target::NoQuery;
use crate::response::json_response;
use crate::state::app::App;
use crate::websocket::{self, WebSocket};

const FEATURES_MAX: usize = 64;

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
    let on_upgrade = take_upgrade(&mut parts).ok_or_else(|| describe_seed(upgrade_required(), &app))?;
    let features = list_header_items(&parts.headers, HeaderName::from_static(FOLLOW_FEATURES_HEADER));
    let features = features.take(FEATURES_MAX).map(str::to_owned).collect();
    let accept = app.service.admit_follower(bearer_token(&parts.headers)?, features).await?;
    let websocket_accept = websocket_accept_value(&parts);
    let is_websocket = websocket_accept.is_some();
    // The upgrade completes once the response has been written, so the write timeout bounds this task.
    tokio::spawn(async move {
        match on_upgrade.await {
            Ok(connection) if is_websocket => accept(Box::new(WebSocket::server(TokioIo::new(connection)))),
            Ok(connection) => accept(Box::new(TokioIo::new(connection))),
            Err(error) => tracing::debug!(%error, "failed to upgrade the connection of a follower"),
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.extend(UPGRADE_HEADERS);
    if let Some(value) = websocket_accept {
        headers.insert(header::UPGRADE, HeaderValue::from_static(websocket::PROTOCOL));
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(websocket::SUBPROTOCOL));
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, value);
    }
    Ok(response)
}

/// Returns the `Sec-WebSocket-Accept` if the request asks for the protocol of followers inside a WebSocket.
///
/// Any web page can open a WebSocket, and would then read all data. A browser always sends `Origin`, so a request with
/// that header does not qualify.
fn websocket_accept_value(parts: &Parts) -> Option<HeaderValue> {
    let is_requested = lists(parts, header::UPGRADE, websocket::PROTOCOL)
        && lists(parts, header::SEC_WEBSOCKET_VERSION, websocket::VERSION)
        && lists(parts, header::SEC_WEBSOCKET_PROTOCOL, websocket::SUBPROTOCOL)
        && !parts.headers.contains_key(header::ORIGIN);
    let key = parts.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_requested)?;
    websocket::accept_value(key.as_bytes()).try_into().ok()
}

/// Returns the pending upgrade if the request asks for the protocol of followers.
fn take_upgrade(parts: &mut Parts) -> Option<OnUpgrade> {
    let is_requested = parts.method == Method::GET
        && lists(parts, header::CONNECTION, "upgrade")
        && (lists(parts, header::UPGRADE, FOLLOW_PROTOCOL) || websocket_accept_value(parts).is_some());
    parts.extensions.remove().filter(|_| is_requested)
}

/// Returns whether the request's header `name` lists `item`.
fn lists(parts: &Parts, name: HeaderName, item: &str) -> bool {
    list_header_items(&parts.headers, name).any(|listed| listed.eq_ignore_ascii_case(item))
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
    json_response(&app.service.admin(&access)?.reset_followers(replaces).await?)
}

#[cfg(test)]
pub(crate) mod spec {
    use api::{FollowersReset, FollowersView};

    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/follow", Get, follow()),
            Endpoint("/v1/followers", Get, followers()),
            Endpoint("/v1/followers/reset", Post, reset()),
        ]
    }

    fn follow() -> OperationSpec {
        let description = "Upgrades the connection to the replication protocol of followers. Only `mangrove \
                           serve --follow` uses this request. If the node requires tokens, the \
                           `Authorization` header must have a token with the `follow` right.";
        OperationSpec::new("follow", "Connect as a follower", description)
            .tag(tag::FOLLOWERS)
            .parameters(params::upgrade_headers())
            .response(
                StatusCode::SWITCHING_PROTOCOLS,
                "The connection now carries the replication protocol.",
                &[("Upgrade", "The name and version of the protocol.")],
                [],
            )
            .problems(&[STATUS_PROBLEMS, &[UpgradeRequired, FollowersDisabled, NotReady]])
    }

    fn followers() -> OperationSpec {
        let description = "A member counts all connected followers of the cluster. A follower counts those \
                           below it, and describes its upstream. Only admins see URLs and the details of \
                           failures.";
        OperationSpec::new("followers", "Get the state of the followers", description)
            .tag(tag::FOLLOWERS)
            .json_response::<FollowersView>("The followers, as seen by this node.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn reset() -> OperationSpec {
        let description = "Starts a new generation. Every follower then copies all data again, and serves its \
                           old data until the copy is complete. Use this after restoring the cluster from a \
                           backup.";
        let cluster_id = params::string().pattern(Some("^[0-9a-fA-F]{32}$"));
        OperationSpec::new("resetFollowers", "Make all followers replace their data", description)
            .tag(tag::FOLLOWERS)
            .request_body(
                "With `replaces`, the followers of the cluster with that ID may switch to this cluster.",
                [json_with_schema(strict_object().property("replaces", cluster_id))],
            )
            .json_response::<FollowersReset>("The new generation.")
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[MemberRequired, NotReady, WritesStopped, DiskNearlyFull],
            ])
    }
}
