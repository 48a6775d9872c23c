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

use crate::access::{self, Access, AuditEntry, Required};
use crate::app::App;
use crate::body::SharedBody;
use crate::budget::counted;
use crate::metrics::Kind;
use crate::options::{self, TRACE_PARENT, single};
use crate::problem::{Problem, ProblemKind, overloaded};
use crate::routes::Route;
use crate::server::Caller;
use crate::service::Service;
use crate::target::TARGET_BYTES_MAX;
use crate::{dashboard, watch};

/// Greatest length of a request's headers in bytes, all together.
const HEADER_BYTES_MAX: usize = 32 * 1024;

/// Of the requests that are refused for who sends them one is told in this time; `/metrics` counts all.
const REFUSAL_EVERY: Duration = Duration::from_secs(1);

/// What filters of the log call these lines by.
const LOG: &str = "http_api::app";

/// What answers a request once it is let in.
pub(crate) type Handle<'a> =
    &'a mut (dyn FnMut(Request) -> BoxFuture<'static, Result<Response, Infallible>> + Send);

/// Observes a request from its first byte to the beginning of its answer.
pub(crate) async fn observe<S: Service>(
    app: Arc<App<S>>,
    route: Route,
    request: Request,
    handler: Handle<'_>,
) -> Result<Response, Infallible> {
    let (mut parts, body) = request.into_parts();
    let kind = route.kind(&parts);
    let traced = Tracing::begin(&*app.service, (kind, route.name()), &mut parts);
    let measured = app.metrics.begin(kind);
    let sent = Sent::of(&parts);
    let follows = route.is_followed() && watch::asks_for_events(&parts);
    let waits_for_continue = parts.headers.contains_key(header::EXPECT);
    let caller = sent.caller.map(|caller| caller.ip());
    let mut body = (!body.is_end_stream()).then(|| SharedBody::new(body, caller));
    let answered = AssertUnwindSafe(admit(&app, route, (parts, &mut body), handler)).catch_unwind().await;
    let answered = answered.unwrap_or_else(|panic| Err(Problem::internal(panicked(panic.as_ref()))));
    let mut response = answered.unwrap_or_else(|problem| {
        // Whoever was too slow gets no more time.
        if let Some(body) = body.filter(|_| problem.kind != ProblemKind::RequestTimeout) {
            body.discard(waits_for_continue);
        }
        app.metrics.problem(problem.kind);
        log_failure(&problem, &sent);
        app.refusals.log(&problem, &sent);
        let event = if follows { watch::refusal_that_passes(&problem) } else { None };
        event.unwrap_or_else(|| problem.answer(&sent.uri))
    });
    if matches!(sent.method, Method::GET | Method::HEAD) {
        kept_by_nobody(response.headers_mut());
    }
    let micros = measured.answered(response.status()).as_micros() as u64;
    if let Some(traced) = traced {
        traced.answered(response.status());
    }
    let status = response.status().as_u16();
    tracing::debug!(target: LOG, method = %sent.method, path = sent.uri.path(), status, micros, "request");
    Ok(response)
}

/// What a handler may take of a request that was let in.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub access: Access,
    /// None where there is none to read.
    pub body: Option<SharedBody>,
}

impl Admitted {
    pub fn of(parts: &Parts) -> Result<&Self, Problem> {
        parts.extensions.get().ok_or_else(|| Problem::internal("a request that nobody has let in"))
    }
}

impl<S: Sync> FromRequestParts<S> for Admitted {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Admitted::of(parts).cloned()
    }
}

/// Lets a request in to its handler, or refuses it before anything of its body is read.
async fn admit<S: Service>(
    app: &App<S>,
    route: Route,
    (mut parts, body): (Parts, &mut Option<SharedBody>),
    handler: Handle<'_>,
) -> Result<Response, Problem> {
    Caller::admit(&parts)?;
    within_limits(&parts)?;
    has_one_host(&parts)?;
    if route.required != Required::Probe {
        app.options.hosts.admit(&parts)?;
    }
    let _place = match route.required {
        Required::Probe => None,
        Required::SignIn => Some(place(&app.sign_ins)?),
        // The service has places for those that stay.
        _ if matches!(route.kind(&parts), Kind::Watch | Kind::Wait) => None,
        _ => match (place(&app.requests)?, body.as_mut()) {
            (place, None) => Some(place),
            (place, Some(body)) => {
                body.admitted(place);
                None
            }
        },
    };
    let access = match app.access(route.required, &parts).await {
        // A person is asked for the token on a page.
        Err(problem) if route.required == Required::Page => {
            return dashboard::closed(parts.uri.path(), problem);
        }
        access => access?,
    };
    let entry = AuditEntry::begin(route.required, &parts, &access, &app.audit);
    let (is_get, caller, is_admin) =
        (parts.method == Method::GET, Caller::address(&parts), access.rights.admin);
    parts.extensions.insert(Admitted { access, body: body.clone() });
    let Ok(mut response) = handler(Request::from_parts(parts, Body::empty())).await;
    let problem = response.extensions_mut().remove::<Problem>();
    if let Some(entry) = entry {
        entry.answered(response.status());
    }
    match problem {
        Some(problem) => Err(access::told(problem, is_admin)),
        None if is_get => counted(response, caller.map(|caller| caller.ip()), &app.answers),
        None => Ok(response),
    }
}

fn place(places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(places).try_acquire_owned().map_err(|_| overloaded())
}

/// What is left to know of a request once its handler has it.
struct Sent {
    method: Method,
    uri: Uri,
    caller: Option<SocketAddr>,
}

impl Sent {
    fn of(parts: &Parts) -> Self {
        Sent { method: parts.method.clone(), uri: parts.uri.clone(), caller: Caller::address(parts) }
    }
}

/// When a refusal for who sends a request was told last: who guesses at tokens must not fill the log.
#[derive(Default)]
pub(crate) struct RefusalLog(Mutex<Option<Instant>>);

impl RefusalLog {
    fn log(&self, problem: &Problem, sent: &Sent) {
        use ProblemKind::{Forbidden, Unauthorized, UnknownHost};
        if !matches!(problem.kind, Unauthorized | Forbidden | UnknownHost) {
            return;
        }
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if told.is_none_or(|at| at.elapsed() >= REFUSAL_EVERY) {
            *told = Some(Instant::now());
            let from = sent.caller.map_or_else(String::new, |caller| caller.to_string());
            let (method, path, why) = (&sent.method, sent.uri.path(), &problem.detail);
            tracing::warn!(target: LOG, from, %method, path, %why, "a request was refused");
        }
    }
}

fn within_limits(parts: &Parts) -> Result<(), Problem> {
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    if target > TARGET_BYTES_MAX {
        let detail = format!(
            "Path and query have at most {TARGET_BYTES_MAX} bytes, these have {target}. Use a shorter key."
        );
        return Err(Problem::new(ProblemKind::UriTooLong, detail));
    }
    let headers = header_bytes(&parts.headers);
    if headers > HEADER_BYTES_MAX {
        let detail = format!(
            "Headers have at most {HEADER_BYTES_MAX} bytes, these have {headers}. Send fewer or shorter ones."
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
fn kept_by_nobody(headers: &mut HeaderMap) {
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

fn panicked(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("a request panicked: {}", message.unwrap_or("no message"))
}

/// Failures of the node are told at `warn`; that it is not ready or full is told elsewhere, and
/// would be told once a request here.
fn log_failure(problem: &Problem, sent: &Sent) {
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
                | ProblemKind::TooFewAnswers
                | ProblemKind::NotSeenYet
        )
    {
        let why = problem.logged.as_deref().unwrap_or(&problem.detail);
        tracing::warn!(target: LOG, method = %sent.method, path = sent.uri.path(), status = status.as_u16(), why, "request failed");
    }
}

// By which names a node may be called.
//
// A page on the web cannot read what another origin answers, unless its name, once the page is loaded, leads to this node
// instead (DNS rebinding): then the two are one origin to the browser. What still tells them apart is the `Host` that is sent.

/// The names by which clients may call a node. IP addresses, `localhost` and names that end in `.localhost` always may: no
/// stranger can have them lead elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hosts {
    /// Any name: no page of the web is kept out that has its own name lead here.
    Any,
    /// These beside those that always may, in any case.
    Named(Vec<String>),
}

impl Hosts {
    /// Whether a client may call the node so. A request without any host comes from no browser.
    fn admit(&self, parts: &Parts) -> Result<(), Problem> {
        let Hosts::Named(names) = self else { return Ok(()) };
        if let Some(authority) = parts.uri.authority() {
            return known(names, authority.as_str().as_bytes());
        }
        parts.headers.get_all(header::HOST).iter().try_for_each(|host| known(names, host.as_bytes()))
    }
}

/// A request names one host (RFC 9112, 3.2): where there are two, whoever stands between may go by the other one. Before HTTP/1.1 it
/// need not name any.
fn has_one_host(parts: &Parts) -> Result<(), Problem> {
    if single(&parts.headers, &header::HOST)?.is_some() || parts.version < Version::HTTP_11 {
        return Ok(());
    }
    let detail = "The header Host is missing. Send the host and port that the request goes to.";
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

fn known(names: &[String], sent: &[u8]) -> Result<(), Problem> {
    // The most common one, told without an allocation.
    if str::from_utf8(sent).is_ok_and(|text| text.parse::<SocketAddrV4>().is_ok()) {
        return Ok(());
    }
    let authority = Authority::try_from(sent).ok();
    let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
    let address = host.trim_start_matches('[').trim_end_matches(']');
    let known = address.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(&host));
    if known {
        return Ok(());
    }
    let sent: String = String::from_utf8_lossy(sent).chars().take(100).collect();
    let detail = format!(
        "This node is not called {sent:?}, and a web page could have such a name lead here. Use its IP address; or start it \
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
    pub above: Option<SpanRef>,
    /// What the client wrote, so it may be any word.
    pub method: Method,
    /// The path as the documents have it, `/v1/kv/{key}`: which key it was is nobody's business. Empty where there is no such path.
    pub route: &'static str,
    /// How long it took until its answer began, which is now.
    pub took: Duration,
    /// `None`: the client was gone before that.
    pub status: Option<StatusCode>,
}

/// A traced request under way. The service is told when this is dropped.
struct Tracing<'a, S: Service> {
    service: &'a S,
    since: Instant,
    request: Option<TracedRequest>,
}

impl<'a, S: Service> Tracing<'a, S> {
    /// Begins the span of a request, if it is to have one; from then on its headers say that span in place of the client's.
    pub fn begin(service: &'a S, (kind, route): (Kind, &'static str), parts: &mut Parts) -> Option<Self> {
        // Machines ask these every few seconds, for ever.
        if kind == Kind::Probe {
            return None;
        }
        let above = options::trace_parent(&parts.headers);
        let span = service.span(above)?;
        if let Ok(own) = HeaderValue::from_str(&span.to_string()) {
            parts.headers.insert(TRACE_PARENT, own);
        }
        let request = TracedRequest {
            span,
            above: above.map(|above| above.span),
            method: parts.method.clone(),
            route,
            took: Duration::ZERO,
            status: None,
        };
        Some(Self { service, since: Instant::now(), request: Some(request) })
    }

    /// The answer begins. Whoever is turned away at the door has no span: strangers could fill the traces of others.
    pub fn answered(mut self, status: StatusCode) {
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::MISDIRECTED_REQUEST) {
            self.request = None;
        }
        if let Some(request) = &mut self.request {
            request.status = Some(status);
        }
    }
}

impl<S: Service> Drop for Tracing<'_, S> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            self.service.traced(TracedRequest { took: self.since.elapsed(), ..request });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(hosts: &Hosts, target: &str, sent: &[&str]) -> bool {
        let request = axum::http::Request::builder().uri(target);
        let request = sent.iter().fold(request, |request, host| request.header("host", *host));
        hosts.admit(&request.body(()).unwrap().into_parts().0).is_ok()
    }

    #[test]
    fn only_names_that_nobody_else_can_have_lead_here_are_taken() {
        let hosts = Hosts::Named(vec!["Store.example".to_owned()]);
        for own in [
            "127.0.0.1:7710",
            "10.0.0.7",
            "[::1]:7710",
            "localhost",
            "LOCALHOST:7710",
            "n1.localhost:7710",
            "store.EXAMPLE.:443",
        ] {
            assert!(admits(&hosts, "/", &[own]), "{own}");
        }
        for strange in [
            "evil.example:7710",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "evil@",
            "",
            "a b",
        ] {
            assert!(!admits(&hosts, "/", &[strange]), "{strange}");
            assert!(admits(&Hosts::Any, "/", &[strange]), "{strange}");
        }
        assert!(admits(&hosts, "/", &[]), "no browser leaves it out");
        assert!(!admits(&hosts, "/", &["127.0.0.1", "evil.example"]));
        assert!(!admits(&hosts, "http://evil.example/", &["127.0.0.1"]), "a target's own host counts");
    }
}
