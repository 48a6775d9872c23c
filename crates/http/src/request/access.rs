//! Extracts a request's access token, converts access errors to *problems* (RFC 9457 error responses), and
//! writes the audit log.
//!
//! The service enforces all permissions. The middleware and the handlers repeat some of those checks early,
//! so that they can reject a forbidden request without parsing all of it or reading its body. The route
//! determines which kind of access token a request needs ([`AuthRequirement`]).

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use parking_lot::Mutex;
use service::{Access, AccessError, REDACTED_DETAIL};
use tokio::runtime::Handle;

use crate::problem::{Problem, ProblemKind};
use crate::router::server::ClientInfo;

/// Returns the name of the access token cookie. With HTTPS, the `__Host-` prefix makes browsers accept the
/// cookie only from this exact host, and not from other hosts in its domain.
fn cookie_name(https: bool) -> &'static str {
    if https { "__Host-mangrove-token" } else { "mangrove-token" }
}

/// The `WWW-Authenticate` challenge of a 401. It uses the Bearer scheme, so browsers do not show their own
/// login dialog on top of the sign-in page.
pub(crate) const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"mangrove\"");

/// The credentials that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthRequirement {
    /// No access token, because the route reveals no data.
    Public,
    /// No access token, because the route is a load balancer probe and reveals nothing. Probes are exempt
    /// from the concurrency limit. They also skip the `Host` header check, because load balancers use
    /// arbitrary host names.
    Probe,
    /// No access token, because this route is where users submit one. It has a separate concurrency limit.
    SignIn,
    /// The token of a follower, which the service checks when the handler asks it to admit the follower.
    Follower,
    /// Any valid access token.
    AnyAccessToken,
    /// An access token that covers the keys in the request.
    KeyAccess,
    /// Like `KeyAccess`, but a user without a valid token is asked to sign in.
    DashboardPage,
    /// An admin access token.
    Admin,
}

impl From<AccessError> for Problem {
    fn from(error: AccessError) -> Self {
        let detail = error.to_string();
        match error {
            AccessError::Unauthenticated => unauthorized(&detail),
            AccessError::Forbidden { .. } | AccessError::AccessTokensDisabled => {
                Problem::new(ProblemKind::Forbidden, detail)
            }
            AccessError::ReservedKey => Problem::new(ProblemKind::ReservedKey, detail),
        }
    }
}

/// Hides from non-admins why the node is not serving, because the reason can mention keys and members.
pub(crate) fn redact_problem(mut problem: Problem, is_admin: bool) -> Problem {
    if !is_admin && matches!(problem.kind, ProblemKind::NotReady | ProblemKind::WritesStopped) {
        problem.detail = format!(
            "This node cannot serve the request now. {REDACTED_DETAIL} Try again, or use another node."
        )
        .into();
    }
    problem
}

/// Returns the access token from the `Authorization` header or, if there is no such header, from the cookie.
pub(crate) fn extract_access_token(parts: &Parts, https: bool) -> Result<Option<&str>, Problem> {
    Ok(bearer_token(&parts.headers)?.or_else(|| find_cookie(&parts.headers, cookie_name(https))))
}

/// Returns the access token from the `Authorization` header, or `None` if there is no such header.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(header) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, access_token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(Some(access_token.trim()))
        }
        _ => Err(unauthorized("The Authorization header must be 'Bearer' followed by an access token")),
    }
}

fn find_cookie<'a>(headers: &'a HeaderMap, cookie_name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='));
    cookies.find(|(name, value)| *name == cookie_name && !value.is_empty()).map(|(_, value)| value)
}

/// Returns a `Set-Cookie` value that stores the access token in a session cookie. Scripts and other sites
/// cannot use the cookie. An empty token deletes it.
pub(crate) fn set_cookie_header(access_token: &str, https: bool) -> Result<HeaderValue, Problem> {
    let (name, secure_attribute) = (cookie_name(https), if https { "; Secure" } else { "" });
    let max_age = if access_token.is_empty() { "; Max-Age=0" } else { "" };
    let text = format!("{name}={access_token}; Path=/; HttpOnly; SameSite=Strict{secure_attribute}{max_age}");
    HeaderValue::from_str(&text).map_err(|_| unauthorized("The access token is malformed"))
}

/// Returns the 401 problem for a missing or invalid access token.
pub(crate) fn unauthorized(reason: &str) -> Problem {
    let detail = format!(
        "{reason}. This node needs an access token: send 'Authorization: Bearer TOKEN', or set \
         MANGROVE_TOKEN for the command line. `mangrove token operator SECRET-FILE` prints the built-in \
         admin token of the members, and `mangrove token new` creates more."
    );
    Problem::new(ProblemKind::Unauthorized, detail).with_header(header::WWW_AUTHENTICATE, CHALLENGE)
}

/// The path whose audit events are coalesced, because one import may consist of thousands of requests.
const IMPORT_PATH: &str = "/v1/import";

/// Marks the ordinary writes with which `mangrove import` stores files and deletes added keys.
pub(crate) const IMPORT: HeaderName = HeaderName::from_static("mangrove-import");

/// How often the repeated requests of an import are summarized in the audit log.
const COALESCE_INTERVAL: Duration = Duration::from_secs(60);

/// An admin action in progress. It is logged on drop, so a client cannot avoid the audit log by
/// disconnecting.
pub(crate) struct AuditGuard<'a> {
    log: &'a AuditLog,
    event: AuditEvent,
}

impl<'a> AuditGuard<'a> {
    /// Returns `None` if the request is read-only or does not need an admin token. A write of an import is logged at once.
    pub fn start(auth: AuthRequirement, parts: &Parts, access: &Access, log: &'a AuditLog) -> Option<Self> {
        let is_write = parts.method != Method::GET && parts.method != Method::HEAD;
        if is_write && auth == AuthRequirement::KeyAccess && parts.headers.contains_key(IMPORT) {
            // The event omits the key, the port and the status, so that all writes of the import are coalesced.
            log.record(AuditEvent {
                actor: access.display_name().to_owned(),
                client_addr: ClientInfo::address(parts)
                    .map_or_else(String::new, |addr| addr.ip().to_string()),
                is_import_write: true,
                method: parts.method.clone(),
                ..AuditEvent::default()
            });
        }
        let is_admin_action = is_write && auth == AuthRequirement::Admin;
        // `then_some` would construct and drop a guard, and thus log an event, for every request.
        is_admin_action.then(|| {
            let client_addr = ClientInfo::address(parts).map(|addr| match parts.uri.path() {
                // An import may use several connections, and its events must still be coalesced.
                IMPORT_PATH => addr.ip().to_string(),
                _ => addr.to_string(),
            });
            let event = AuditEvent {
                actor: access.display_name().to_owned(),
                client_addr: client_addr.unwrap_or_default(),
                method: parts.method.clone(),
                path: parts.uri.path().to_owned(),
                query: parts.uri.query().map(str::to_owned),
                is_import_write: false,
                status: None,
            };
            AuditGuard { log, event }
        })
    }

    pub fn finish(mut self, status: StatusCode) {
        self.event.status = Some(status.as_u16());
    }
}

impl Drop for AuditGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.event.status = Some(StatusCode::INTERNAL_SERVER_ERROR.as_u16());
        }
        self.log.record(mem::take(&mut self.event));
    }
}

/// The fields of one line in the audit log.
#[derive(Clone, Default, PartialEq, Eq)]
struct AuditEvent {
    actor: String,
    client_addr: String,
    method: Method,
    path: String,
    /// The query tells a restore from an import, and both from a dry run.
    query: Option<String>,
    is_import_write: bool,
    /// `None` if the client disconnected before the response.
    status: Option<u16>,
}

impl AuditEvent {
    /// Writes the log line. If the line summarizes repeated requests, `repeats` is their number.
    fn log(&self, repeats: Option<u64>) {
        // The field names and the message are documented, and operators search for them. "An admin's act"
        // means an admin action, and `more` is the number of repeats.
        let AuditEvent { actor, client_addr, method, path, query, is_import_write, status } = self;
        if *is_import_write {
            let verb = if method == Method::PUT { "writes files" } else { "deletes added keys" };
            return tracing::info!(target: "audit", by = actor, from = client_addr, more = repeats, "an import {verb}");
        }
        // The action may have taken effect even though the client disconnected.
        let client_disconnected = status.is_none().then_some(true);
        tracing::info!(
            target: "audit", by = actor, from = client_addr, %method, path, query, status,
            client_gone = client_disconnected, more = repeats, "an admin's act"
        );
    }
}

/// The audit log, which records every admin action regardless of its outcome. It keeps the latest import
/// event, so that the requests of one import can be coalesced.
#[derive(Default)]
pub(crate) struct AuditLog(Arc<Mutex<Option<CoalescedEvents>>>);

/// A series of identical audit events. The number of repeats is logged on drop.
struct CoalescedEvents {
    event: AuditEvent,
    /// The number of occurrences after the first, which was logged immediately.
    repeats: u64,
}

impl AuditLog {
    fn record(&self, event: AuditEvent) {
        if event.path != IMPORT_PATH && !event.is_import_write {
            return event.log(None);
        }
        let mut coalesced = self.0.lock();
        if let Some(coalesced) = coalesced.as_mut().filter(|coalesced| coalesced.event == event) {
            coalesced.repeats += 1;
            return;
        }
        // Dropping the previous series logs its repeats before the new event.
        *coalesced = None;
        event.log(None);
        *coalesced = Some(CoalescedEvents { event, repeats: 0 });
        // A timer ends the series, so that its repeats are logged even if no other import follows.
        if let Ok(runtime) = Handle::try_current() {
            let coalesced = Arc::downgrade(&self.0);
            runtime.spawn(async move {
                tokio::time::sleep(COALESCE_INTERVAL).await;
                if let Some(coalesced) = coalesced.upgrade() {
                    coalesced.lock().take();
                }
            });
        }
    }
}

impl Drop for CoalescedEvents {
    fn drop(&mut self) {
        if self.repeats > 0 {
            self.event.log(Some(self.repeats));
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn reads_access_token_from_header_or_cookie() {
        let extract = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
            let parts = request.body(()).unwrap().into_parts().0;
            extract_access_token(&parts, false)
                .map(|access_token| access_token.map(str::to_owned))
                .map_err(|problem| problem.kind)
        };
        assert_eq!(extract(&[]), Ok(None));
        assert_eq!(extract(&[("authorization", "Bearer abc")]), Ok(Some("abc".into())));
        assert_eq!(
            extract(&[("authorization", "bearer  abc "), ("cookie", "mangrove-token=x")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(extract(&[("authorization", "Basic abc")]), Err(ProblemKind::Unauthorized));
        assert_eq!(
            extract(&[("cookie", "a=b; mangrove-token=abc;c"), ("cookie", "d=e")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(extract(&[("cookie", "mangrove-token=; x-mangrove-token=1")]), Ok(None));
    }
}
