//! The layer around every handler. First it observes a request: spans, metrics, panics, the log, and the document that a refusal
//! becomes. Then it lets it in or refuses it: sizes, host, place, access token, audit.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use model::SpanRef;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::{self, Access, AuditGuard, AuthRequirement};
use crate::app::App;
use crate::body::SharedBody;
use crate::budget::charge_response;
use crate::metrics::Kind;
use crate::options::{self, TRACE_PARENT, single_header};
use crate::problem::{Problem, ProblemKind, overloaded};
use crate::routes::Route;
use crate::server::ClientInfo;
use crate::service::Service;
use crate::target::TARGET_BYTES_MAX;
use crate::{dashboard, watch};

/// Greatest length of a request's headers in bytes, all together.
const HEADER_BYTES_MAX: usize = 32 * 1024;

/// Of the requests that are refused for who sends them one is told in this time; `/metrics` counts all.
const AUTH_FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What filters of the log call these lines by.
const LOG_TARGET: &str = "http_api::app";

/// What answers a request once it is let in.
pub(crate) type InnerHandler<'a> =
    &'a mut (dyn FnMut(Request) -> BoxFuture<'static, Result<Response, Infallible>> + Send);

/// Observes a request from its first byte to the beginning of its answer.
pub(crate) async fn handle_request<S: Service>(
    app: Arc<App<S>>,
    route: Route,
    request: Request,
    handler: InnerHandler<'_>,
) -> Result<Response, Infallible> {
    let (mut parts, body) = request.into_parts();
    let kind = route.kind(&parts);
    let span_guard = SpanGuard::start(&*app.service, (kind, route.span_name()), &mut parts);
    let timer = app.metrics.start_timer(kind);
    let request_info = RequestInfo::from_parts(&parts);
    let is_event_source = route.serves_event_source() && watch::accepts_event_stream(&parts);
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    let client_ip = request_info.client_addr.map(|client_ip| client_ip.ip());
    let mut body = (!body.is_end_stream()).then(|| SharedBody::new(body, client_ip));
    let result = AssertUnwindSafe(admit(&app, route, (parts, &mut body), handler)).catch_unwind().await;
    let result = result.unwrap_or_else(|panic| Err(Problem::internal(panic_message(panic.as_ref()))));
    let mut response = result.unwrap_or_else(|problem| {
        // Whoever was too slow gets no more time.
        if let Some(body) = body.filter(|_| problem.kind != ProblemKind::RequestTimeout) {
            body.discard(expects_continue);
        }
        app.metrics.record_problem(problem.kind);
        log_failure(&problem, &request_info);
        app.auth_failure_log.log(&problem, &request_info);
        let retry_event = if is_event_source { watch::retry_event_response(&problem) } else { None };
        retry_event.unwrap_or_else(|| problem.into_http_response(&request_info.uri))
    });
    if matches!(request_info.method, Method::GET | Method::HEAD) {
        default_to_no_store(response.headers_mut());
    }
    let micros = timer.finish(response.status()).as_micros() as u64;
    if let Some(span_guard) = span_guard {
        span_guard.finish(response.status());
    }
    let status = response.status().as_u16();
    tracing::debug!(target: LOG_TARGET, method = %request_info.method, path = request_info.uri.path(), status, micros, "request");
    Ok(response)
}

/// What a handler may take of a request that was let in.
#[derive(Clone)]
pub(crate) struct AdmittedRequest {
    pub access: Access,
    /// None where there is none to read.
    pub body: Option<SharedBody>,
}

impl AdmittedRequest {
    pub fn from_parts(parts: &Parts) -> Result<&Self, Problem> {
        parts.extensions.get().ok_or_else(|| Problem::internal("a request that nobody has let in"))
    }
}

impl<S: Sync> FromRequestParts<S> for AdmittedRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        AdmittedRequest::from_parts(parts).cloned()
    }
}

/// Lets a request in to its handler, or refuses it before anything of its body is read.
async fn admit<S: Service>(
    app: &App<S>,
    route: Route,
    (mut parts, body): (Parts, &mut Option<SharedBody>),
    handler: InnerHandler<'_>,
) -> Result<Response, Problem> {
    ClientInfo::check_connection_limit(&parts)?;
    check_size_limits(&parts)?;
    check_single_host_header(&parts)?;
    if route.auth != AuthRequirement::Probe {
        app.options.allowed_hosts.check(&parts)?;
    }
    let _permit = match route.auth {
        AuthRequirement::Probe => None,
        AuthRequirement::SignIn => Some(try_acquire_permit(&app.sign_in_permits)?),
        // The service has places for those that stay.
        _ if matches!(route.kind(&parts), Kind::Watch | Kind::Wait) => None,
        _ => match (try_acquire_permit(&app.request_permits)?, body.as_mut()) {
            (permit, None) => Some(permit),
            (permit, Some(body)) => {
                body.attach_permit(permit);
                None
            }
        },
    };
    let access = match app.authorize(route.auth, &parts).await {
        // A person is asked for the token on a page.
        Err(problem) if route.auth == AuthRequirement::DashboardPage => {
            return dashboard::handle_unauthenticated(parts.uri.path(), problem);
        }
        access => access?,
    };
    let audit_entry = AuditGuard::start(route.auth, &parts, &access, &app.audit_log);
    let (is_get, client_addr, is_admin) =
        (parts.method == Method::GET, ClientInfo::address(&parts), access.rights.admin);
    parts.extensions.insert(AdmittedRequest { access, body: body.clone() });
    let Ok(mut response) = handler(Request::from_parts(parts, Body::empty())).await;
    let problem = response.extensions_mut().remove::<Problem>();
    if let Some(audit_entry) = audit_entry {
        audit_entry.finish(response.status());
    }
    match problem {
        Some(problem) => Err(access::redact_problem(problem, is_admin)),
        None if is_get => charge_response(response, client_addr.map(|addr| addr.ip()), &app.response_budget),
        None => Ok(response),
    }
}

fn try_acquire_permit(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(semaphore).try_acquire_owned().map_err(|_| overloaded())
}

/// What is left to know of a request once its handler has it.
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

/// When a refusal for who sends a request was told last: who guesses at tokens must not fill the log.
#[derive(Default)]
pub(crate) struct AuthFailureLog(Mutex<Option<Instant>>);

impl AuthFailureLog {
    fn log(&self, problem: &Problem, request_info: &RequestInfo) {
        use ProblemKind::{Forbidden, Unauthorized, UnknownHost};
        if !matches!(problem.kind, Unauthorized | Forbidden | UnknownHost) {
            return;
        }
        let mut last_logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last_logged.is_none_or(|logged_at| logged_at.elapsed() >= AUTH_FAILURE_LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            let from = request_info.client_addr.map_or_else(String::new, |addr| addr.to_string());
            let (method, path, reason) = (&request_info.method, request_info.uri.path(), &problem.detail);
            tracing::warn!(target: LOG_TARGET, from, %method, path, why = %reason, "a request was refused");
        }
    }
}

fn check_size_limits(parts: &Parts) -> Result<(), Problem> {
    let target_len = parts.uri.path_and_query().map_or(0, |target_len| target_len.as_str().len());
    if target_len > TARGET_BYTES_MAX {
        let detail = format!(
            "Path and query have at most {TARGET_BYTES_MAX} bytes, these have {target_len}. Use a shorter key."
        );
        return Err(Problem::new(ProblemKind::UriTooLong, detail));
    }
    let headers_len = header_bytes(&parts.headers);
    if headers_len > HEADER_BYTES_MAX {
        let detail = format!(
            "Headers have at most {HEADER_BYTES_MAX} bytes, these have {headers_len}. Send fewer or shorter ones."
        );
        return Err(Problem::new(ProblemKind::HeadersTooLarge, detail));
    }
    Ok(())
}

fn header_bytes(headers: &HeaderMap) -> usize {
    // A colon, a space and a line's end besides.
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum()
}

/// What does not say how long it may be kept, a cache may keep for as long as it thinks fit: a listing, and that there is nothing.
fn default_to_no_store(headers: &mut HeaderMap) {
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("a request panicked: {}", message.unwrap_or("no message"))
}

/// Failures of the node are told at `warn`; that it is not ready or full is told elsewhere, and
/// would be told once a request here.
fn log_failure(problem: &Problem, request_info: &RequestInfo) {
    let status = problem.kind.status();
    if status.is_server_error()
        && !matches!(
            problem.kind,
            ProblemKind::NotReady
                | ProblemKind::Stopped
                | ProblemKind::Overloaded
                | ProblemKind::DiskNearlyFull
                | ProblemKind::UnsupportedCondition
                | ProblemKind::TooFewMembers
                | ProblemKind::TooFewCopies
                | ProblemKind::TooFewResponses
                | ProblemKind::ContextNotReplicated
        )
    {
        let reason = problem.log_detail.as_deref().unwrap_or(&problem.detail);
        tracing::warn!(target: LOG_TARGET, method = %request_info.method, path = request_info.uri.path(), status = status.as_u16(), why = reason, "request failed");
    }
}

// By which names a node may be called.
//
// A page on the web cannot read what another origin answers, unless its name, once the page is loaded, leads to this node
// instead (DNS rebinding): then the two are one origin to the browser. What still tells them apart is the `Host` that is sent.

/// The names by which clients may call a node. IP addresses, `localhost` and names that end in `.localhost` always may: no
/// stranger can have them lead elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowedHosts {
    /// Any name: no page of the web is kept out that has its own name lead here.
    Any,
    /// These beside those that always may, in any case.
    Named(Vec<String>),
}

impl AllowedHosts {
    /// Whether a client may call the node so. A request without any host comes from no browser.
    fn check(&self, parts: &Parts) -> Result<(), Problem> {
        let AllowedHosts::Named(allowed_names) = self else { return Ok(()) };
        if let Some(authority) = parts.uri.authority() {
            return check_host(allowed_names, authority.as_str().as_bytes());
        }
        parts
            .headers
            .get_all(header::HOST)
            .iter()
            .try_for_each(|host| check_host(allowed_names, host.as_bytes()))
    }
}

/// A request names one host (RFC 9112, 3.2): where there are two, whoever stands between may go by the other one. Before HTTP/1.1 it
/// need not name any.
fn check_single_host_header(parts: &Parts) -> Result<(), Problem> {
    if single_header(&parts.headers, &header::HOST)?.is_some() || parts.version < Version::HTTP_11 {
        return Ok(());
    }
    let detail = "The header Host is missing. Send the host and port that the request goes to.";
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

fn check_host(allowed_names: &[String], raw_host: &[u8]) -> Result<(), Problem> {
    // The most common one, told without an allocation.
    if str::from_utf8(raw_host).is_ok_and(|text| text.parse::<SocketAddrV4>().is_ok()) {
        return Ok(());
    }
    let authority = Authority::try_from(raw_host).ok();
    let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
    let address = host.trim_start_matches('[').trim_end_matches(']');
    let is_allowed = address.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || allowed_names.iter().any(|name| name.eq_ignore_ascii_case(&host));
    if is_allowed {
        return Ok(());
    }
    let host_excerpt: String = String::from_utf8_lossy(raw_host).chars().take(100).collect();
    let detail = format!(
        "This node is not called {host_excerpt:?}, and a web page could have such a name lead here. Use its IP address; or start it \
         with --http-names and the names that are its own."
    );
    Err(Problem::new(ProblemKind::UnknownHost, detail))
}

// Spans of requests: the service says which are traced, and is told how each of those went.

/// A traced request that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedRequest {
    /// Its own span.
    pub span: SpanRef,
    /// Its client's span; `None` where it begins the trace.
    pub parent: Option<SpanRef>,
    /// What the client wrote, so it may be any word.
    pub method: Method,
    /// The path as the documents have it, `/v1/kv/{key}`: which key it was is nobody's business. Empty where there is no such path.
    pub route: &'static str,
    /// How long it took until its answer began, which is now.
    pub duration: Duration,
    /// `None`: the client was gone before that.
    pub status: Option<StatusCode>,
}

/// A traced request under way. The service is told when this is dropped.
struct SpanGuard<'a, S: Service> {
    service: &'a S,
    started_at: Instant,
    request: Option<TracedRequest>,
}

impl<'a, S: Service> SpanGuard<'a, S> {
    /// Begins the span of a request, if it is to have one; from then on its headers say that span in place of the client's.
    pub fn start(service: &'a S, (kind, route): (Kind, &'static str), parts: &mut Parts) -> Option<Self> {
        // Machines ask these every few seconds, for ever.
        if kind == Kind::Probe {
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
            method: parts.method.clone(),
            route,
            duration: Duration::ZERO,
            status: None,
        };
        Some(Self { service, started_at: Instant::now(), request: Some(request) })
    }

    /// The answer begins. Whoever is turned away at the door has no span: strangers could fill the traces of others.
    pub fn finish(mut self, status: StatusCode) {
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::MISDIRECTED_REQUEST) {
            self.request = None;
        }
        if let Some(request) = &mut self.request {
            request.status = Some(status);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(hosts: &AllowedHosts, target: &str, host_headers: &[&str]) -> bool {
        let request = axum::http::Request::builder().uri(target);
        let request = host_headers.iter().fold(request, |request, host| request.header("host", *host));
        hosts.check(&request.body(()).unwrap().into_parts().0).is_ok()
    }

    #[test]
    fn rejects_host_names_vulnerable_to_dns_rebinding() {
        let hosts = AllowedHosts::Named(vec!["Store.example".to_owned()]);
        for allowed in [
            "127.0.0.1:7710",
            "10.0.0.7",
            "[::1]:7710",
            "localhost",
            "LOCALHOST:7710",
            "n1.localhost:7710",
            "store.EXAMPLE.:443",
        ] {
            assert!(is_allowed(&hosts, "/", &[allowed]), "{allowed}");
        }
        for foreign in [
            "evil.example:7710",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "evil@",
            "",
            "a b",
        ] {
            assert!(!is_allowed(&hosts, "/", &[foreign]), "{foreign}");
            assert!(is_allowed(&AllowedHosts::Any, "/", &[foreign]), "{foreign}");
        }
        assert!(is_allowed(&hosts, "/", &[]), "no browser leaves it out");
        assert!(!is_allowed(&hosts, "/", &["127.0.0.1", "evil.example"]));
        assert!(!is_allowed(&hosts, "http://evil.example/", &["127.0.0.1"]), "a target's own host counts");
    }
}
