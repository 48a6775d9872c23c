//! Forwards the requests that a follower cannot serve to one of its seeds, and relays the responses.
//!
//! A handler first validates the request and calls the service, which checks the client's permissions. It
//! forwards only if the service returns [`ServiceError::MemberRequired`]. A request is sent once, with the
//! client's own access token. The follower then waits briefly until its replica has the state that the
//! response shows, so that the client's next read sees that state.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::{KeyRange, ResultView};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header};
use axum::response::Response;
use bytes::Bytes;
use model::{Dot, Key};
use service::{
    ExpectedState, ForwardedRequest, ForwardedResponse, Forwarder, MAJORITY_REQUIRED, MAJORITY_UNREACHABLE,
    Resource, Service, ServiceError,
};

use crate::headers::{
    CLUSTER, CONSISTENCY, CONTEXT, HOPS, IMPORT, TRACE_PARENT, UNLESS_PREFIX, list_header_items,
};
use crate::problem::{Problem, ProblemKind, is_safe_to_repeat};
use crate::request::access::bearer_token;
use crate::request::extensions::AdmittedRequest;
use crate::request::options::single_header;
use crate::request::target::without_param;
use crate::response::empty_body_without_length;
use crate::state::app::App;

/// The maximum number of followers that may forward one request. A seed can be a follower too, so wrong
/// settings can form a loop.
const HOPS_MAX: u32 = 4;

const MAJORITY: HeaderName = HeaderName::from_static(service::MAJORITY_HEADER);
const DOT: HeaderName = HeaderName::from_static("mangrove-dot");

/// The request headers that are forwarded unchanged.
const REQUEST_HEADERS: [HeaderName; 10] = [
    CONSISTENCY,
    IMPORT,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    UNLESS_PREFIX,
    CONTEXT,
    header::CONTENT_TYPE,
    header::ACCEPT,
    header::VIA,
    TRACE_PARENT,
];

/// The response headers that describe the connection to the seed (RFC 9110, 7.6.1), and are not relayed.
const HOP_BY_HOP_HEADERS: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// A client's request at a follower, with the means to forward it.
pub(crate) struct Forwarding<'a, S> {
    app: &'a App<S>,
    parts: &'a Parts,
    forwarder: Arc<dyn Forwarder>,
}

impl<'a, S: Service> Forwarding<'a, S> {
    /// Returns `None` if this node is a member.
    pub fn new(app: &'a App<S>, parts: &'a Parts) -> Option<Self> {
        app.service.forwarder().map(|forwarder| Forwarding { app, parts, forwarder })
    }

    /// Forwards a read or write of one key.
    pub async fn forward_key(self, key: Key, body: Bytes) -> Result<Response, Problem> {
        let response = self.relay(self.send(body).await?)?;
        if has_succeeded(response.status().as_u16()) {
            let headers = response.headers();
            let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
            let etag = text(header::ETAG).map(|etag| etag.trim_matches('"'));
            let expected = expected_state(key, text(CONTEXT), text(DOT), etag);
            self.wait_for(expected.into_iter().collect()).await;
        }
        Ok(response)
    }

    /// Forwards the delete of `range`.
    pub async fn forward_range_delete(self, mut range: KeyRange) -> Result<Response, Problem> {
        let response = self.send(Bytes::new()).await?;
        if response.status == StatusCode::OK
            && let Ok(api::history::RangeDeleteOutcome { next, .. }) = serde_json::from_slice(&response.body)
        {
            // The member has not yet deleted the keys from `next` on.
            range.end = next.map(|next| next.as_bytes().to_vec()).or(range.end);
            self.wait_for(vec![ExpectedState::EmptyRange(range)]).await;
        }
        self.relay(response)
    }

    /// Waits for the state that the last successful operation on each key reported. The replica may never
    /// have the states that earlier operations reported.
    pub async fn wait_for_batch(&self, results: &[ResultView]) {
        let successes = results.iter().filter(|result| has_succeeded(result.status));
        let last_results: BTreeMap<&Key, &ResultView> =
            successes.map(|result| (&result.key, result)).collect();
        let expected = last_results.into_values().filter_map(|result| {
            expected_state(
                result.key.clone(),
                result.context.as_deref(),
                result.dot.as_deref(),
                result.etag.as_deref(),
            )
        });
        self.wait_for(expected.collect()).await;
    }

    async fn wait_for(&self, expected: Vec<ExpectedState>) {
        if !expected.is_empty() {
            self.forwarder.wait_for_replication(expected).await;
        }
    }

    /// Sends the request to a seed.
    pub async fn send(&self, body: Bytes) -> Result<ForwardedResponse, Problem> {
        let access = &AdmittedRequest::from_parts(self.parts)?.access;
        let _share = self.app.service.acquire_share(access, Resource::Forwards, || false).await?;
        let request = ForwardedRequest {
            method: self.parts.method.to_string(),
            // A long poll waits at the follower, so that it does not occupy a member.
            target: without_param(&self.parts.uri, "wait"),
            headers: self.request_headers()?,
            body,
        };
        self.forwarder.forward(request).await.map_err(|error| match error {
ServiceError::Timeout { mut reason } => {
// The reason can contain the URL of the seed, which only admins may see.
if !access.is_admin() && service::public_reason(&reason) != Some(reason.as_str()) { reason = "this follower forwarded the request, but received no response".into(); }
match self.parts.method.is_safe() {
true => Problem::new(ProblemKind::Timeout, service::to_sentence(&reason) + " Try again."),
false => ServiceError::Timeout { reason }.into(),
}
}
ServiceError::ResponseTooLarge { limit_bytes } => Problem::new(ProblemKind::ResponseTooLarge,
format!("A follower forwards at most {limit_bytes} bytes of a response. Send the request to a member.")),
            error => error.into(),
        })
    }

    fn request_headers(&self) -> Result<Vec<(String, Bytes)>, Problem> {
        let hops = next_hop_count(&self.parts.headers)?;
        let mut headers = vec![(HOPS.to_string(), Bytes::from(hops.to_string()))];
        headers.extend(self.app.service.cluster_id().map(|id| (CLUSTER.to_string(), id.to_string().into())));
        for name in REQUEST_HEADERS {
            let values = self.parts.headers.get_all(&name).iter();
            headers.extend(values.map(|value| (name.to_string(), Bytes::copy_from_slice(value.as_bytes()))));
        }
        // A gateway appends itself to `Via`, and may use a pseudonym (RFC 9110, 7.6.3).
        let via = if self.parts.version == Version::HTTP_10 { "1.0 mangrove" } else { "1.1 mangrove" };
        headers.push((header::VIA.to_string(), via.into()));
        // If this node requires tokens, it has already rejected a malformed `Authorization` header.
        if let Ok(Some(access_token)) = bearer_token(&self.parts.headers) {
            headers.push((header::AUTHORIZATION.to_string(), format!("Bearer {access_token}").into()));
        }
        Ok(headers)
    }

    /// Converts the seed's response to the response for the client.
    pub fn relay(&self, forwarded: ForwardedResponse) -> Result<Response, Problem> {
        let status = StatusCode::from_u16(forwarded.status)
            .map_err(|_| Problem::internal("the response to a forwarded request has an invalid status"))?;
        let kind = problem_kind(&forwarded);
        if let Some(kind) = kind {
            self.app.metrics.record_problem(kind);
        }
        let mut headers = end_to_end_headers(forwarded.headers);
        // The response may come from a proxy in front of the seed, which cannot know what was stored.
        if status.is_server_error() && !is_safe_to_repeat(&self.parts.method, kind) {
            headers.remove(header::RETRY_AFTER);
        }
        let body = if self.parts.method == Method::HEAD || status == StatusCode::NOT_MODIFIED {
            empty_body_without_length()
        } else {
            // The server derives the length from the body.
            headers.remove(header::CONTENT_LENGTH);
            Body::from(forwarded.body)
        };
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// Rejects a request that a follower of another cluster has forwarded. A seed that has lost its disk and founded
/// a new cluster would otherwise acknowledge writes that the follower never sees.
pub(crate) fn check_cluster<S: Service>(app: &App<S>, headers: &HeaderMap) -> Result<(), Problem> {
    let Some(expected) = headers.get(CLUSTER) else { return Ok(()) };
    if app.service.cluster_id().is_some_and(|id| *expected == id.to_string()) {
        return Ok(());
    }
    let reason = "this node does not serve the cluster of the follower that forwarded the request".to_owned();
    Err(ServiceError::NotReady { reason }.into())
}

/// Returns whether the client prefers another node to one that is cut off from the majority.
pub(crate) fn requires_majority(headers: &HeaderMap) -> bool {
    headers.get(MAJORITY).is_some_and(|value| value == MAJORITY_REQUIRED)
}

/// Rejects a new request that requires a majority if this node is cut off or catching up. An open watch outlasts a
/// catch-up, because it receives the missing writes.
pub(crate) fn check_current<S: Service>(app: &App<S>, is_required: bool) -> Result<(), Problem> {
    check_majority(app, is_required)?;
    if !is_required || !app.service.is_catching_up() {
        return Ok(());
    }
    let reason = "this node is catching up with the other members".to_owned();
    Err(with_majority_header(ServiceError::NotReady { reason }.into(), false))
}

/// Rejects a request that requires a majority if this node is cut off.
pub(crate) fn check_majority<S: Service>(app: &App<S>, is_required: bool) -> Result<(), Problem> {
    if !is_required || app.service.reaches_majority() {
        return Ok(());
    }
    let reason = "this node cannot reach a majority of the members".to_owned();
    Err(with_majority_header(ServiceError::NotReady { reason }.into(), false))
}

/// Adds the headers by which a follower chooses among its seeds.
pub(crate) fn describe_seed<S: Service>(problem: Problem, app: &App<S>) -> Problem {
    let is_current = app.service.reaches_majority() && !app.service.is_catching_up();
    let mut problem = with_majority_header(problem, is_current);
    if app.service.is_follower() {
        problem = problem.with_header(HOPS, HeaderValue::from(1));
    }
    match app.options.zone.as_ref().and_then(|zone| HeaderValue::from_str(zone).ok()) {
        Some(zone) => problem.with_header(HeaderName::from_static(service::ZONE_HEADER), zone),
        None => problem,
    }
}

fn with_majority_header(problem: Problem, reaches_majority: bool) -> Problem {
    let value = if reaches_majority { "reachable" } else { MAJORITY_UNREACHABLE };
    problem.with_header(MAJORITY, HeaderValue::from_static(value))
}

/// Names the write in a response that has no context token, so that a follower can wait for that write.
pub(crate) fn set_dot_header(headers: &mut HeaderMap, dot: Option<Dot>) {
    if !headers.contains_key(CONTEXT) {
        headers.extend(dot.and_then(|dot| Some((DOT, dot.to_string().try_into().ok()?))));
    }
}

/// Returns the value of `Mangrove-Hops` for the forwarded request.
fn next_hop_count(headers: &HeaderMap) -> Result<u32, Problem> {
    let Some(value) = single_header(headers, &HOPS)? else { return Ok(1) };
    match value.to_str().ok().and_then(|text| text.parse().ok()) {
        Some(hops @ 0..HOPS_MAX) => Ok(hops + 1),
        Some(_) => {
            let detail = format!(
                "{HOPS_MAX} followers have forwarded the request, and it has not reached a member. Nothing \
                 was stored; check that --follow leads to a member, or send the request to one."
            );
            Err(Problem::new(ProblemKind::TooManyHops, detail))
        }
        None => {
            let detail = "Mangrove-Hops must be a number. Only followers set this header, so omit it.";
            Err(Problem::new(ProblemKind::BadHeader, detail))
        }
    }
}

/// Returns whether an operation on one key was carried out. A 304 or 404 is the result of a successful read.
fn has_succeeded(status: u16) -> bool {
    matches!(status, 200..300 | 304 | 404)
}

/// Prefers the context token and the dot, because the replica still satisfies them after a later write to the key.
/// It may never have the value with the entity tag.
fn expected_state(
    key: Key,
    context: Option<&str>,
    dot: Option<&str>,
    etag: Option<&str>,
) -> Option<ExpectedState> {
    match (context, dot.and_then(Dot::parse), etag) {
        (Some(context), ..) => Some(ExpectedState::Covers { key, context: context.to_owned() }),
        (None, Some(dot), _) => Some(ExpectedState::HasWrite { key, dot }),
        (None, None, etag) => Some(ExpectedState::HasValue { key, etag: etag?.to_owned() }),
    }
}

/// Returns the type of the problem in an error response, if this node knows that type.
fn problem_kind(response: &ForwardedResponse) -> Option<ProblemKind> {
    if response.status < 400 {
        return None;
    }
    let problem: api::Problem = serde_json::from_slice(&response.body).ok()?;
    ProblemKind::ALL.iter().copied().find(|kind| kind.slug() == problem.slug())
}

/// Drops the hop-by-hop headers, which include those that `Connection` lists.
fn end_to_end_headers(headers: Vec<(String, Bytes)>) -> HeaderMap {
    let parse = |(name, value): (String, Bytes)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_maybe_shared(value).ok()?))
    };
    let mut headers: HeaderMap = headers.into_iter().filter_map(parse).collect();
    let listed: Vec<String> = list_header_items(&headers, header::CONNECTION).map(str::to_owned).collect();
    for name in listed.iter().map(String::as_str).chain(HOP_BY_HOP_HEADERS) {
        headers.remove(name);
    }
    headers
}
