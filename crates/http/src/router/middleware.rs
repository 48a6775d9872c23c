//! The middleware around every handler.
//!
//! `handle_request` records tracing spans, metrics and logs, catches panics, and turns errors into problem
//! documents (RFC 9457). `admit_and_run` checks size limits, the host name, the concurrency limit and the
//! access token. It then runs the handler and writes the audit log.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use listener::LogThrottle;
use service::{Resource, Service, ServiceHandle, TracedRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::dashboard;
use crate::handlers::{forward, watch};
use crate::headers::TRACE_PARENT;
use crate::problem::{Problem, ProblemKind, overloaded, redact_problem};
use crate::request::access::{AuthRequirement, cookie_deletions};
use crate::request::body::SharedBody;
use crate::request::extensions::{AdmittedRequest, ClientInfo};
use crate::request::host::check_single_host_header;
use crate::request::options;
use crate::request::target::TARGET_BYTES_MAX;
use crate::response::budget::reserve_response_memory;
use crate::router::route::Route;
use crate::state::app::App;
use crate::state::audit::AuditGuard;
use crate::state::metrics::RequestKind;

/// The maximum total size of a request's headers.
const HEADER_BYTES_MAX: usize = 32 * 1024;

/// The `tracing` target of this module's log lines, which log filters match.
const LOG_TARGET: &str = "http_api::app";

/// The handler that runs once a request is admitted.
pub(crate) type InnerHandler<'a> = &'a mut (dyn FnMut(Request) -> BoxFuture<'static, Response> + Send);

/// Runs a request through admission and its handler, and instruments it until the response head is ready.
pub(crate) async fn handle_request<S: Service>(
    app: &Arc<App<S>>,
    route: Route,
    request: Request,
    handler: InnerHandler<'_>,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let kind = route.kind(&parts);
    let span_guard = SpanGuard::start(&app.service, kind, route.span_name(), &mut parts);
    let timer = app.metrics.start_timer(kind);
    let request_info = RequestInfo::from_parts(&parts);
    let client_is_event_source = route.serves_event_source() && watch::accepts_event_stream(&parts);
    let cookie_deletions = cookie_deletions(&parts.headers);
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let mut body = (!body.is_end_stream()).then(|| SharedBody::new(body, ClientInfo::requester(&parts)));
    let result = AssertUnwindSafe(admit_and_run(app, route, parts, &mut body, handler)).catch_unwind().await;
    let result = result.unwrap_or_else(|panic| Err(Problem::internal(panic_message(panic.as_ref()))));
    let mut response = result.unwrap_or_else(|problem| {
        // If the connection closes with unread request bytes, the client may never receive the error
        // response. So read and discard the rest of the body, unless reading the body has already timed out.
        if let Some(body) = body.filter(|_| problem.kind != ProblemKind::RequestTimeout) {
            body.drain(expects_continue);
        }
        app.metrics.record_problem(problem.kind);
        log_server_error(&problem, &request_info);
        log_auth_failure(&problem, &request_info, &app.auth_failure_throttle);
        // A browser's `EventSource` stops reconnecting after an error status. A temporary error is therefore
        // sent as an event instead, so that the browser retries.
        let retry_event = if client_is_event_source { watch::retry_event_response(&problem) } else { None };
        retry_event.unwrap_or_else(|| problem.into_http_response(&request_info.method, &request_info.uri))
    });
    if matches!(request_info.method, Method::GET | Method::HEAD) {
        default_to_no_store(response.headers_mut());
    }
    for deletion in cookie_deletions {
        response.headers_mut().append(header::SET_COOKIE, deletion);
    }
    let micros = timer.finish(response.status()).as_micros() as u64;
    if let Some(span_guard) = span_guard {
        span_guard.finish(response.status());
    }
    let status = response.status().as_u16();
    tracing::debug!(
        target: LOG_TARGET, method = %request_info.method, path = request_info.uri.path(), status, micros,
        "request"
    );
    response
}

/// Runs the admission checks and then the handler. A request that fails a check is rejected before its body
/// is read.
async fn admit_and_run<S: Service>(
    app: &App<S>,
    route: Route,
    mut parts: Parts,
    body: &mut Option<SharedBody>,
    handler: InnerHandler<'_>,
) -> Result<Response, Problem> {
    ClientInfo::check_connection_limit(&parts)?;
    check_head_size(&parts)?;
    check_single_host_header(&parts)?;
    // Health probes skip this check, because load balancers use arbitrary host names.
    if route.auth != AuthRequirement::Probe {
        app.options.allowed_hosts.check(&parts)?;
    }
    forward::check_cluster(app, &parts.headers)?;
    forward::check_current(app, forward::requires_majority(&parts.headers))?;
    // The service has a separate limit for watches and long polls (`Wait`).
    let needs_request_permit = route.auth != AuthRequirement::Probe
        && !matches!(route.kind(&parts), RequestKind::Watch | RequestKind::Wait);
    let mut permit =
        if needs_request_permit { Some(try_acquire_permit(&app.options.limits.permits)?) } else { None };
    let access = match app.authorize(route.auth, &parts).await {
        // The dashboard asks the user to sign in instead of returning an error.
        Err(problem) if route.auth == AuthRequirement::DashboardPage => {
            return dashboard::handle_unauthenticated(app, parts.uri.path(), problem);
        }
        access => access?.with_address(ClientInfo::address(&parts)),
    };
    if let Some(client) =
        parts.extensions.get::<ClientInfo>().filter(|_| route.auth != AuthRequirement::Probe)
    {
        client.share.claim(&app.service, &access).await?;
    }
    let mut share = if needs_request_permit {
        app.service.acquire_share(&access, Resource::Requests, || false).await?
    } else {
        None
    };
    // If the request has a body, the permit moves into the body. The body can then release the permit
    // while the upload is stalled.
    if let Some(body) = body
        && let Some(permit) = permit.take()
    {
        body.attach_permit(permit, share.take());
    }
    let audit_guard = AuditGuard::start(route.auth, &parts, &access, &app.audit_log);
    let is_get = parts.method == Method::GET;
    let is_admin = access.is_admin();
    let requester = ClientInfo::requester(&parts);
    parts.extensions.insert(AdmittedRequest { access, body: body.clone() });
    let mut response = handler(Request::from_parts(parts, Body::empty())).await;
    // A handler that fails puts its problem into a response extension.
    let problem = response.extensions_mut().remove::<Problem>();
    if let Some(audit_guard) = audit_guard {
        audit_guard.finish(response.status());
    }
    match problem {
        Some(problem) => Err(redact_problem(problem, is_admin)),
        // A large response counts against a memory budget until it has been sent.
        None if is_get => reserve_response_memory(response, requester, &app.options.limits.response_memory),
        None => Ok(response),
    }
}

fn try_acquire_permit(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(semaphore).try_acquire_owned().map_err(|_| overloaded())
}

/// The parts of a request that are still needed after the handler has consumed it.
struct RequestInfo {
    method: Method,
    uri: Uri,
    client_addr: Option<SocketAddr>,
}

impl RequestInfo {
    fn from_parts(parts: &Parts) -> Self {
        RequestInfo {
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            client_addr: ClientInfo::address(parts),
        }
    }
}

/// Logs rejected access tokens and host names. Lines are rate-limited, so that a client cannot flood the log by
/// guessing tokens.
fn log_auth_failure(problem: &Problem, request_info: &RequestInfo, throttle: &LogThrottle) {
    use ProblemKind::{Forbidden, Unauthorized, UnknownHost};
    if matches!(problem.kind, Unauthorized | Forbidden | UnknownHost) && throttle.allows() {
        let from = request_info.client_addr.map_or_else(String::new, |addr| addr.to_string());
        let (method, path, reason) = (&request_info.method, request_info.uri.path(), &problem.detail);
        tracing::warn!(target: LOG_TARGET, from, %method, path, %reason, "a request was refused");
    }
}

fn check_head_size(parts: &Parts) -> Result<(), Problem> {
    let target_len = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    if target_len > TARGET_BYTES_MAX {
        let detail = format!(
            "The path and query are {target_len} bytes long, but the limit is {TARGET_BYTES_MAX}. Use a \
             shorter key."
        );
        return Err(Problem::new(ProblemKind::UriTooLong, detail));
    }
    let headers_len = header_bytes(&parts.headers);
    if headers_len > HEADER_BYTES_MAX {
        let detail = format!(
            "The headers total {headers_len} bytes, but the limit is {HEADER_BYTES_MAX}. Send fewer or \
             shorter headers."
        );
        return Err(Problem::new(ProblemKind::HeadersTooLarge, detail));
    }
    Ok(())
}

fn header_bytes(headers: &HeaderMap) -> usize {
    // Each header also has a colon, a space and a CRLF.
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum()
}

/// Sets `Cache-Control: no-store` unless the handler has set that header. Otherwise a cache could keep a
/// listing or a 404 indefinitely.
fn default_to_no_store(headers: &mut HeaderMap) {
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("a request panicked: {}", message.unwrap_or("no message"))
}

/// Logs unexpected server errors. Expected conditions, such as "not ready", "disk full" or a missed quorum,
/// are skipped, because they can persist and would produce one line per request.
fn log_server_error(problem: &Problem, request_info: &RequestInfo) {
    let status = problem.kind.status();
    if status.is_server_error()
        && !matches!(
            problem.kind,
            ProblemKind::NotReady
                | ProblemKind::WritesStopped
                | ProblemKind::Overloaded
                | ProblemKind::DiskNearlyFull
                | ProblemKind::UnsupportedCondition
                | ProblemKind::TooFewMembers
                | ProblemKind::TooFewCopies
                | ProblemKind::TooFewResponses
                | ProblemKind::Undecided
                | ProblemKind::OutcomeUnknown
                | ProblemKind::ContextNotReplicated
        )
    {
        let reason = problem.log_detail.as_deref().unwrap_or(&problem.detail);
        tracing::warn!(
            target: LOG_TARGET, method = %request_info.method, path = request_info.uri.path(),
            status = status.as_u16(), reason, "request failed"
        );
    }
}

/// A traced request in progress. Dropping the guard reports the request to the service.
struct SpanGuard<'a, S: Service> {
    service: &'a ServiceHandle<S>,
    started_at: Instant,
    /// `None` if the span has been discarded.
    request: Option<TracedRequest>,
}

impl<'a, S: Service> SpanGuard<'a, S> {
    /// Starts a span if the request is traced. Also writes the new span into the `traceparent` header, so
    /// that the handler's spans have the new span as their parent, rather than the client's span.
    pub fn start(
        service: &'a ServiceHandle<S>,
        kind: RequestKind,
        route: &'static str,
        parts: &mut Parts,
    ) -> Option<Self> {
        // Health probes arrive every few seconds and would only add noise.
        if kind == RequestKind::Probe {
            return None;
        }
        let parent = options::parse_trace_parent(&parts.headers);
        let span = service.start_span(parent)?;
        if let Ok(header_value) = HeaderValue::from_str(&span.to_string()) {
            parts.headers.insert(TRACE_PARENT, header_value);
        }
        let request = TracedRequest {
            span,
            parent: parent.map(|parent| parent.span),
            method: parts.method.to_string(),
            route,
            duration: Duration::ZERO,
            status: None,
        };
        Some(Self { service, started_at: Instant::now(), request: Some(request) })
    }

    /// Records the response status. The span of a request with a bad access token or host name is discarded,
    /// so that unauthenticated clients cannot add spans to other clients' traces.
    pub fn finish(mut self, status: StatusCode) {
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::MISDIRECTED_REQUEST) {
            self.request = None;
        }
        if let Some(request) = &mut self.request {
            request.status = Some(status.as_u16());
        }
    }
}

impl<S: Service> Drop for SpanGuard<'_, S> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            self.service.finish_span(TracedRequest { duration: self.started_at.elapsed(), ..request });
        }
    }
}
