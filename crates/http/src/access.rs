//! Who may do what: the access token that comes with a request, and what it allows.
//!
//! What a request must show follows from its route alone ([`AuthRequirement`]). One on keys is looked at key by key where these are known: its
//! handler finds an [`Access`] to ask.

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

/// The cookie in which a browser keeps its access token. Under HTTPS its name has a prefix by which browsers take it from this
/// very host alone, and not from others of its domain.
fn cookie_name(https: bool) -> &'static str {
    if https { "__Host-mangrove-token" } else { "mangrove-token" }
}

/// What is asked for with a 401. For this scheme no browser opens a window of its own in front of the page that asks.
pub(crate) const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"mangrove\"");

/// In place of reasons that can name keys and members.
const REDACTED_DETAIL: &str = "Ask with an admin token to see why.";

/// What an access token allows. Nothing by default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    /// How the keys begin that may be read; an empty one is for all keys.
    pub read: Vec<Vec<u8>>,
    /// How the keys begin that may be written and deleted.
    pub write: Vec<Vec<u8>>,
    /// Whether all is allowed, on keys and beside them.
    pub admin: bool,
}

/// Whoever sends a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The name of the access token; none where the node asks for none.
    pub name: Option<String>,
    /// What it allows.
    pub rights: Rights,
}

/// What is to be done with keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    Read,
    Write,
}

/// What a request must show to be let in, by its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthRequirement {
    /// No token: it tells nothing of the data.
    Public,
    /// The same, of load balancers: they ask under names of all kinds, there is nothing to take from it, and it takes no place.
    Probe,
    /// No token, since it is how one is shown. Strangers have places of their own.
    SignIn,
    /// Any token.
    AnyAccessToken,
    /// One for the keys that it is about.
    KeyAccess,
    /// The same, of a page: a person is asked for the token on it.
    DashboardPage,
    /// One that allows everything.
    Admin,
}

impl Access {
    /// Of everybody, where no tokens are asked for.
    #[must_use]
    pub fn unrestricted() -> Access {
        Access { name: None, rights: Rights { admin: true, ..Rights::default() } }
    }

    /// Of somebody who has shown nothing, where tokens are asked for.
    pub(crate) fn anonymous() -> Access {
        Access { name: None, rights: Rights::default() }
    }

    /// A refusal as it may be told.
    pub(crate) fn redact_problem(&self, problem: Problem) -> Problem {
        redact_problem(problem, self.rights.admin)
    }

    /// The cluster as it may be shown.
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

    /// Warnings as they may be shown: what they say can name members and folders.
    pub(crate) fn redact_warnings(&self, mut warnings: Vec<Warning>) -> Vec<Warning> {
        if !self.rights.admin {
            warnings.iter_mut().for_each(|warning| warning.detail = REDACTED_DETAIL.to_owned());
        }
        warnings
    }

    /// The name for logs.
    pub(crate) fn display_name(&self) -> &str {
        self.name.as_deref().unwrap_or("anybody")
    }

    /// Whether this may be done with a key. The cluster's own are nobody's.
    pub(crate) fn check_key(&self, permission: Permission, key: &Key) -> Result<(), Problem> {
        if key.is_reserved() {
            let detail = "Keys that begin so are the cluster's own. Use another key.";
            return Err(Problem::new(ProblemKind::ReservedKey, detail));
        }
        self.check_prefix(permission, key.as_bytes())
    }

    /// Whether this may be done with all keys that begin so.
    pub(crate) fn check_prefix(&self, permission: Permission, prefix: &[u8]) -> Result<(), Problem> {
        let (allowed, verb, flag) = match permission {
            Permission::Read => (&self.rights.read, "read", "--read"),
            Permission::Write => (&self.rights.write, "write", "--write"),
        };
        if self.rights.admin || allowed.iter().any(|allowed_prefix| prefix.starts_with(allowed_prefix)) {
            return Ok(());
        }
        let scope = match allowed.as_slice() {
            [] => format!("It may {verb} nothing"),
            prefixes => {
                let quoted: Vec<String> =
                    prefixes.iter().map(|prefix| format!("'{}'", prefix_to_percent(prefix))).collect();
                format!("It may {verb} what begins with {}", quoted.join(" or "))
            }
        };
        Err(self.forbidden(&format!("{scope}; {flag} of `mangrove token new` says so"), verb))
    }

    /// Whether there is any key at all with which something may be done.
    pub(crate) fn check_any_key(&self) -> Result<(), Problem> {
        let Rights { read, write, admin } = &self.rights;
        if *admin || !read.is_empty() || !write.is_empty() {
            return Ok(());
        }
        Err(self.forbidden("It may read and write no keys", "do"))
    }

    /// Whether everything is allowed.
    pub(crate) fn check_admin(&self) -> Result<(), Problem> {
        if self.rights.admin {
            return Ok(());
        }
        Err(self.forbidden("That takes one that was made with --admin", "do"))
    }

    fn forbidden(&self, reason: &str, verb: &str) -> Problem {
        let name = self.display_name();
        let detail = format!("The access token '{name}' does not allow to {verb} that. {reason}.");
        Problem::new(ProblemKind::Forbidden, detail)
    }
}

/// A refusal as it may be told to an admin, or to others: why a node does not serve can name keys and members.
pub(crate) fn redact_problem(mut problem: Problem, is_admin: bool) -> Problem {
    if !is_admin && matches!(problem.kind, ProblemKind::NotReady | ProblemKind::Stopped) {
        problem.detail =
            format!("This node does not serve this now. {REDACTED_DETAIL} Try again, or another node.")
                .into();
    }
    problem
}

/// The token that a request shows: as a program does, or as a browser.
pub(crate) fn extract_access_token(parts: &Parts, https: bool) -> Result<Option<&str>, Problem> {
    let Some(header) = parts.headers.get(header::AUTHORIZATION) else {
        return Ok(find_cookie(&parts.headers, cookie_name(https)));
    };
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, access_token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(Some(access_token.trim()))
        }
        _ => Err(unauthorized("The header Authorization holds 'Bearer' and an access token")),
    }
}

fn find_cookie<'a>(headers: &'a HeaderMap, cookie_name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='));
    cookies.find(|(name, value)| *name == cookie_name && !value.is_empty()).map(|(_, value)| value)
}

/// A cookie that keeps a token as long as the browser is open, out of reach of scripts and of other sites; an empty one
/// takes it back.
pub(crate) fn set_cookie_header(access_token: &str, https: bool) -> Result<HeaderValue, Problem> {
    let (name, secure_attribute) = (cookie_name(https), if https { "; Secure" } else { "" });
    let max_age = if access_token.is_empty() { "; Max-Age=0" } else { "" };
    let text = format!("{name}={access_token}; Path=/; HttpOnly; SameSite=Strict{secure_attribute}{max_age}");
    HeaderValue::from_str(&text).map_err(|_| unauthorized("That is no access token"))
}

/// The refusal of a request whose token is missing or holds no more.
pub(crate) fn unauthorized(reason: &str) -> Problem {
    let detail = format!(
        "{reason}. This node needs an access token: send 'Authorization: Bearer TOKEN', or set MANGROVE_TOKEN for \
         the command line. `mangrove token operator SECRET-FILE` prints the first one, `mangrove token new` makes others."
    );
    Problem::new(ProblemKind::Unauthorized, detail).with_header(header::WWW_AUTHENTICATE, CHALLENGE)
}

// The audit log: a line for each act of an admin, whatever comes of it. What is sent in parts is one act.

/// What comes in parts, each a request of its own: an import may be thousands.
const CHUNKED_IMPORT_PATH: &str = "/v1/import";

/// Of the parts behind a first one a line tells this often.
const COALESCE_INTERVAL: Duration = Duration::from_secs(60);

/// The entry of an act under way. It is logged when this is dropped: a client that hangs up keeps nothing out of the log.
pub(crate) struct AuditGuard<'a> {
    log: &'a AuditLog,
    event: AuditEvent,
}

impl<'a> AuditGuard<'a> {
    /// None where nothing but a look is asked for, or anybody may do it.
    pub fn start(auth: AuthRequirement, parts: &Parts, access: &Access, log: &'a AuditLog) -> Option<Self> {
        let is_admin_action =
            auth == AuthRequirement::Admin && parts.method != Method::GET && parts.method != Method::HEAD;
        // Not `then_some`: one that is made and not wanted would be logged.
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

/// What the log says of an act.
#[derive(Clone, Default, PartialEq, Eq)]
struct AuditEvent {
    actor: String,
    client_addr: String,
    method: Method,
    path: String,
    status: Option<u16>,
}

impl AuditEvent {
    /// With the number of parts that came behind it, if it is of them.
    fn log(&self, more: Option<u64>) {
        let AuditEvent { actor: by, client_addr: from, method, path, status } = self;
        // What it has asked for may be done all the same.
        let client_gone = status.is_none().then_some(true);
        tracing::info!(target: "audit", by, from, %method, path, status, client_gone, more, "an admin's act");
    }
}

/// What was told last of something that comes in parts.
#[derive(Default)]
pub(crate) struct AuditLog(Arc<Mutex<Option<CoalescedEvents>>>);

/// Parts that are all alike, but for what they have.
struct CoalescedEvents {
    event: AuditEvent,
    /// Those that no line has told of yet.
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
        // What the former one has not told yet it tells now.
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
