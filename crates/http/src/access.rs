//! Access control: extracts a request's access token, checks its rights, and writes the audit log.
//!
//! The route alone determines which kind of token a request needs ([`AuthRequirement`]). Rights on individual
//! keys are checked by the handlers, which know the keys and receive an [`Access`] from the middleware.

use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use model::{Key, prefix_to_percent};
use tokio::runtime::Handle;

use crate::problem::{Problem, ProblemKind};
use crate::server::ClientInfo;
use crate::view::{ClusterView, Warning};

/// Returns the name of the access token cookie. With HTTPS, the `__Host-` prefix makes browsers accept the
/// cookie only from this exact host, and not from other hosts in its domain.
fn cookie_name(https: bool) -> &'static str {
    if https { "__Host-mangrove-token" } else { "mangrove-token" }
}

/// The `WWW-Authenticate` challenge of a 401. Browsers show no login dialog for the Bearer scheme, so none
/// covers the sign-in page.
pub(crate) const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"mangrove\"");

/// Replaces details that could reveal keys or member names to a non-admin.
const REDACTED_DETAIL: &str = "Use an admin token to see the reason.";

/// The permissions of an access token. The default allows nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    /// The key prefixes that may be read. An empty prefix matches all keys.
    pub read: Vec<Vec<u8>>,
    /// The key prefixes that may be written and deleted.
    pub write: Vec<Vec<u8>>,
    /// Whether every operation is allowed, including cluster administration.
    pub admin: bool,
}

/// The identity and permissions of a request's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The name of the access token, or `None` if the request is not authenticated.
    pub name: Option<String>,
    /// The client's permissions.
    pub rights: Rights,
}

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    Read,
    Write,
}

/// The credentials that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthRequirement {
    /// No access token, because the route reveals no data.
    Public,
    /// No access token, for load balancer probes. Probes use arbitrary host names and reveal nothing, so they
    /// also skip the host check and the concurrency limit.
    Probe,
    /// No access token, because this route is where users submit one. It has a separate concurrency limit.
    SignIn,
    /// Any valid access token.
    AnyAccessToken,
    /// An access token that covers the keys in the request.
    KeyAccess,
    /// Like `KeyAccess`, but a user without a valid token is asked to sign in.
    DashboardPage,
    /// An admin access token.
    Admin,
}

impl Access {
    /// Returns full access, which every client has if the node does not require access tokens.
    #[must_use]
    pub fn unrestricted() -> Access {
        Access { name: None, rights: Rights { admin: true, ..Rights::default() } }
    }

    /// Returns the access of an unauthenticated client on a node that requires access tokens.
    pub(crate) fn anonymous() -> Access {
        Access { name: None, rights: Rights::default() }
    }

    /// Removes the details of a problem that this client may not see.
    pub(crate) fn redact_problem(&self, problem: Problem) -> Problem {
        redact_problem(problem, self.rights.admin)
    }

    /// Removes the details of the cluster view that this client may not see.
    pub(crate) fn redact_cluster_view(&self, mut view: ClusterView) -> ClusterView {
        if !self.rights.admin {
            view.node.reason = view.node.reason.map(|_| REDACTED_DETAIL.to_owned());
            view.node.warnings = self.redact_warnings(view.node.warnings);
            if let Some(damage) = &mut view.damage {
                damage.what = "records were damaged".to_owned();
            }
        }
        view
    }

    /// Hides the details of warnings from non-admins, because they can name members and directories.
    pub(crate) fn redact_warnings(&self, mut warnings: Vec<Warning>) -> Vec<Warning> {
        if !self.rights.admin {
            warnings.iter_mut().for_each(|warning| warning.detail = REDACTED_DETAIL.to_owned());
        }
        warnings
    }

    /// Returns the client's name for logs and error messages.
    pub(crate) fn display_name(&self) -> &str {
        self.name.as_deref().unwrap_or("anybody")
    }

    /// Checks that the client has `permission` on a key. Reserved keys are denied to all clients, including
    /// admins.
    pub(crate) fn check_key(&self, permission: Permission, key: &Key) -> Result<(), Problem> {
        if key.is_reserved() {
            let detail =
                "Keys with this prefix are reserved for the cluster's internal use. Use another key.";
            return Err(Problem::new(ProblemKind::ReservedKey, detail));
        }
        self.check_prefix(permission, key.as_bytes())
    }

    /// Checks that the client has `permission` on all keys under a prefix.
    pub(crate) fn check_prefix(&self, permission: Permission, prefix: &[u8]) -> Result<(), Problem> {
        let (allowed, verb, flag) = match permission {
            Permission::Read => (&self.rights.read, "read", "--read"),
            Permission::Write => (&self.rights.write, "write", "--write"),
        };
        if self.rights.admin || allowed.iter().any(|allowed_prefix| prefix.starts_with(allowed_prefix)) {
            return Ok(());
        }
        let scope = match allowed.as_slice() {
            [] => format!("It may not {verb} any keys"),
            prefixes => {
                let quoted: Vec<String> =
                    prefixes.iter().map(|prefix| format!("'{}'", prefix_to_percent(prefix))).collect();
                format!("It may {verb} only keys that start with {}", quoted.join(" or "))
            }
        };
        Err(self.forbidden(&format!("{scope}, as set by {flag} of `mangrove token new`"), verb))
    }

    /// Checks that the client may read or write at least some keys.
    pub(crate) fn check_any_key(&self) -> Result<(), Problem> {
        let Rights { read, write, admin } = &self.rights;
        if *admin || !read.is_empty() || !write.is_empty() {
            return Ok(());
        }
        Err(self.forbidden("It may not read or write any keys", "do"))
    }

    pub(crate) fn check_admin(&self) -> Result<(), Problem> {
        if self.rights.admin {
            return Ok(());
        }
        Err(self.forbidden("The request needs a token that was created with --admin", "do"))
    }

    fn forbidden(&self, reason: &str, verb: &str) -> Problem {
        let name = self.display_name();
        let detail = format!("The access token '{name}' is not allowed to {verb} that. {reason}.");
        Problem::new(ProblemKind::Forbidden, detail)
    }
}

/// Hides from non-admins why the node is not serving, because the reason can name keys and members.
pub(crate) fn redact_problem(mut problem: Problem, is_admin: bool) -> Problem {
    if !is_admin && matches!(problem.kind, ProblemKind::NotReady | ProblemKind::Stopped) {
        problem.detail = format!(
            "This node cannot serve the request now. {REDACTED_DETAIL} Try again, or use another node."
        )
        .into();
    }
    problem
}

/// Returns the access token from the `Authorization` header or, if there is no such header, from the cookie.
pub(crate) fn extract_access_token(parts: &Parts, https: bool) -> Result<Option<&str>, Problem> {
    let Some(header) = parts.headers.get(header::AUTHORIZATION) else {
        return Ok(find_cookie(&parts.headers, cookie_name(https)));
    };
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

/// Returns a `Set-Cookie` value for a session cookie that scripts and other sites cannot use. An empty token
/// deletes the cookie.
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
         MANGROVE_TOKEN for the command line. `mangrove token operator SECRET-FILE` prints the first token, \
         and `mangrove token new` creates more."
    );
    Problem::new(ProblemKind::Unauthorized, detail).with_header(header::WWW_AUTHENTICATE, CHALLENGE)
}

/// The path whose audit events are coalesced, because one import may consist of thousands of requests.
const CHUNKED_IMPORT_PATH: &str = "/v1/import";

/// How often the repeated requests of an import are summarized in the audit log.
const COALESCE_INTERVAL: Duration = Duration::from_secs(60);

/// An admin action in progress. It is logged on drop, so a client cannot avoid the audit log by
/// disconnecting.
pub(crate) struct AuditGuard<'a> {
    log: &'a AuditLog,
    event: AuditEvent,
}

impl<'a> AuditGuard<'a> {
    /// Returns `None` if the request is read-only or does not need an admin token.
    pub fn start(auth: AuthRequirement, parts: &Parts, access: &Access, log: &'a AuditLog) -> Option<Self> {
        let is_admin_action =
            auth == AuthRequirement::Admin && parts.method != Method::GET && parts.method != Method::HEAD;
        // `then_some` would construct and drop a guard, and thus log an event, for every request.
        is_admin_action.then(|| {
            let event = AuditEvent {
                actor: access.display_name().to_owned(),
                client_addr: ClientInfo::address(parts).map_or_else(String::new, |addr| addr.to_string()),
                method: parts.method.clone(),
                path: parts.uri.path().to_owned(),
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
    status: Option<u16>,
}

impl AuditEvent {
    /// Writes the log line. `more` is the number of coalesced repeats, if the line summarizes any.
    fn log(&self, more: Option<u64>) {
        let AuditEvent { actor: by, client_addr: from, method, path, status } = self;
        // The action may have taken effect even though the client disconnected.
        let client_gone = status.is_none().then_some(true);
        tracing::info!(target: "audit", by, from, %method, path, status, client_gone, more, "an admin's act");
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
        if event.path != CHUNKED_IMPORT_PATH {
            return event.log(None);
        }
        let mut coalesced = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(coalesced) = coalesced.as_mut().filter(|coalesced| coalesced.event == event) {
            coalesced.repeats += 1;
            return;
        }
        // Dropping the previous series logs its repeats before the new event.
        *coalesced = None;
        event.log(None);
        *coalesced = Some(CoalescedEvents { event, repeats: 0 });
        if let Ok(runtime) = Handle::try_current() {
            let coalesced = Arc::downgrade(&self.0);
            runtime.spawn(async move {
                tokio::time::sleep(COALESCE_INTERVAL).await;
                if let Some(coalesced) = coalesced.upgrade() {
                    coalesced.lock().unwrap_or_else(PoisonError::into_inner).take();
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

    fn access_with_prefixes(read: &[&str], write: &[&str]) -> Access {
        let to_bytes = |prefixes: &[&str]| prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
        let rights = Rights { read: to_bytes(read), write: to_bytes(write), admin: false };
        Access { name: Some("web".into()), rights }
    }

    #[test]
    fn access_token_allows_only_its_prefixes() {
        let web = access_with_prefixes(&["app/", "etc/"], &["app/web/"]);
        for (permission, prefix, allowed) in [
            (Permission::Read, "app/", true),
            (Permission::Read, "etc/hosts", true),
            (Permission::Read, "app", false),
            (Permission::Read, "", false),
            (Permission::Write, "app/web/1", true),
            (Permission::Write, "app/other", false),
            (Permission::Write, "etc/hosts", false),
        ] {
            let outcome = web.check_prefix(permission, prefix.as_bytes());
            assert_eq!(outcome.is_ok(), allowed, "{permission:?} {prefix}");
            if let Err(problem) = outcome {
                assert_eq!(problem.kind, ProblemKind::Forbidden);
                assert!(problem.detail.contains("'app/"), "{}", problem.detail);
            }
        }
        assert!(access_with_prefixes(&[""], &[]).check_prefix(Permission::Read, b"").is_ok());
        assert!(access_with_prefixes(&[""], &[]).check_prefix(Permission::Write, b"a").is_err());
        assert!(web.check_admin().is_err() && Access::unrestricted().check_admin().is_ok());
        assert!(Access::unrestricted().check_prefix(Permission::Write, b"").is_ok());
        let reserved_key = Key::new(&b"\0mangrove/token/web"[..]).unwrap();
        assert_eq!(
            Access::unrestricted().check_key(Permission::Read, &reserved_key).unwrap_err().kind,
            ProblemKind::ReservedKey
        );
    }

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
