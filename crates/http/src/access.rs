//! Who may do what: the access token that comes with a request, and what it allows.
//!
//! What a request must show follows from its route alone ([`Required`]). One on keys is looked at key by key where these are known: its
//! handler finds an [`Access`] to ask.

use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use model::{Key, prefix_to_percent};
use tokio::runtime::Handle;

use crate::problem::{Problem, ProblemKind};
use crate::server::Caller;
use crate::view::{ClusterView, Warning};

/// The cookie in which a browser keeps its access token. Under HTTPS its name has a prefix by which browsers take it from this
/// very host alone, and not from others of its domain.
fn cookie_name(secure: bool) -> &'static str {
    if secure { "__Host-mangrove-token" } else { "mangrove-token" }
}

/// What is asked for with a 401. For this scheme no browser opens a window of its own in front of the page that asks.
pub(crate) const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"mangrove\"");

/// In place of reasons that can name keys and members.
const UNTOLD: &str = "Ask with an admin token to see why.";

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
pub(crate) enum Required {
    /// No token: it tells nothing of the data.
    Nothing,
    /// The same, of load balancers: they ask under names of all kinds, there is nothing to take from it, and it takes no place.
    Probe,
    /// No token, since it is how one is shown. Strangers have places of their own.
    SignIn,
    /// Any token.
    Token,
    /// One for the keys that it is about.
    Keys,
    /// The same, of a page: a person is asked for the token on it.
    Page,
    /// One that allows everything.
    Admin,
}

impl Access {
    /// Of everybody, where no tokens are asked for.
    #[must_use]
    pub fn everything() -> Access {
        Access { name: None, rights: Rights { admin: true, ..Rights::default() } }
    }

    /// Of somebody who has shown nothing, where tokens are asked for.
    pub(crate) fn nobody() -> Access {
        Access { name: None, rights: Rights::default() }
    }

    /// A refusal as it may be told.
    pub(crate) fn told(&self, problem: Problem) -> Problem {
        told(problem, self.rights.admin)
    }

    /// The cluster as it may be shown.
    pub(crate) fn sees(&self, mut view: ClusterView) -> ClusterView {
        if !self.rights.admin {
            view.node.reason = view.node.reason.map(|_| UNTOLD.to_owned());
            view.node.warnings = self.warned(view.node.warnings);
            if let Some(damage) = &mut view.damage {
                damage.what = "records were damaged".to_owned();
            }
        }
        view
    }

    /// Warnings as they may be shown: what they say can name members and folders.
    pub(crate) fn warned(&self, mut warnings: Vec<Warning>) -> Vec<Warning> {
        if !self.rights.admin {
            warnings.iter_mut().for_each(|warning| warning.detail = UNTOLD.to_owned());
        }
        warnings
    }

    /// The name for logs.
    pub(crate) fn shown(&self) -> &str {
        self.name.as_deref().unwrap_or("anybody")
    }

    /// Whether this may be done with a key. The cluster's own are nobody's.
    pub(crate) fn key(&self, permission: Permission, key: &Key) -> Result<(), Problem> {
        if key.is_reserved() {
            let detail = "Keys that begin so are the cluster's own. Use another key.";
            return Err(Problem::new(ProblemKind::ReservedKey, detail));
        }
        self.range(permission, key.as_bytes())
    }

    /// Whether this may be done with all keys that begin so.
    pub(crate) fn range(&self, permission: Permission, prefix: &[u8]) -> Result<(), Problem> {
        let (allowed, verb, flag) = match permission {
            Permission::Read => (&self.rights.read, "read", "--read"),
            Permission::Write => (&self.rights.write, "write", "--write"),
        };
        if self.rights.admin || allowed.iter().any(|begin| prefix.starts_with(begin)) {
            return Ok(());
        }
        let where_to = match allowed.as_slice() {
            [] => format!("It may {verb} nothing"),
            some => {
                let some: Vec<String> =
                    some.iter().map(|prefix| format!("'{}'", prefix_to_percent(prefix))).collect();
                format!("It may {verb} what begins with {}", some.join(" or "))
            }
        };
        Err(self.forbidden(&format!("{where_to}; {flag} of `mangrove token new` says so"), verb))
    }

    /// Whether there is any key at all with which something may be done.
    pub(crate) fn some_key(&self) -> Result<(), Problem> {
        let Rights { read, write, admin } = &self.rights;
        if *admin || !read.is_empty() || !write.is_empty() {
            return Ok(());
        }
        Err(self.forbidden("It may read and write no keys", "do"))
    }

    /// Whether everything is allowed.
    pub(crate) fn admin(&self) -> Result<(), Problem> {
        if self.rights.admin {
            return Ok(());
        }
        Err(self.forbidden("That takes one that was made with --admin", "do"))
    }

    fn forbidden(&self, why: &str, verb: &str) -> Problem {
        let name = self.shown();
        let detail = format!("The access token '{name}' does not allow to {verb} that. {why}.");
        Problem::new(ProblemKind::Forbidden, detail)
    }
}

/// A refusal as it may be told to an admin, or to others: why a node does not serve can name keys and members.
pub(crate) fn told(mut problem: Problem, is_admin: bool) -> Problem {
    if !is_admin && matches!(problem.kind, ProblemKind::NotReady | ProblemKind::Stopped) {
        problem.detail =
            format!("This node does not serve this now. {UNTOLD} Try again, or another node.").into();
    }
    problem
}

/// The token that a request shows: as a program does, or as a browser.
pub(crate) fn shown(parts: &Parts, secure: bool) -> Result<Option<&str>, Problem> {
    let Some(header) = parts.headers.get(header::AUTHORIZATION) else {
        return Ok(cookie(&parts.headers, cookie_name(secure)));
    };
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        _ => Err(unauthorized("The header Authorization holds 'Bearer' and an access token")),
    }
}

fn cookie<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|one| one.trim().split_once('='));
    cookies.find(|(name, value)| *name == wanted && !value.is_empty()).map(|(_, value)| value)
}

/// A cookie that keeps a token as long as the browser is open, out of reach of scripts and of other sites; an empty one
/// takes it back.
pub(crate) fn set_cookie(token: &str, secure: bool) -> Result<HeaderValue, Problem> {
    let (name, secure) = (cookie_name(secure), if secure { "; Secure" } else { "" });
    let ends = if token.is_empty() { "; Max-Age=0" } else { "" };
    let text = format!("{name}={token}; Path=/; HttpOnly; SameSite=Strict{secure}{ends}");
    HeaderValue::from_str(&text).map_err(|_| unauthorized("That is no access token"))
}

/// The refusal of a request whose token is missing or holds no more.
pub(crate) fn unauthorized(why: &str) -> Problem {
    let detail = format!(
        "{why}. This node needs an access token: send 'Authorization: Bearer TOKEN', or set MANGROVE_TOKEN for \
         the command line. `mangrove token operator SECRET-FILE` prints the first one, `mangrove token new` makes others."
    );
    Problem::new(ProblemKind::Unauthorized, detail).with(header::WWW_AUTHENTICATE, CHALLENGE)
}

// The audit log: a line for each act of an admin, whatever comes of it. What is sent in parts is one act.

/// What comes in parts, each a request of its own: an import may be thousands.
const IN_PARTS: &str = "/v1/import";

/// Of the parts behind a first one a line tells this often.
const PARTS_TOLD_EVERY: Duration = Duration::from_secs(60);

/// The entry of an act under way. It is logged when this is dropped: a client that hangs up keeps nothing out of the log.
pub(crate) struct AuditEntry<'a> {
    log: &'a AuditLog,
    line: Line,
}

impl<'a> AuditEntry<'a> {
    /// None where nothing but a look is asked for, or anybody may do it.
    pub fn begin(required: Required, parts: &Parts, access: &Access, log: &'a AuditLog) -> Option<Self> {
        let acts = required == Required::Admin && parts.method != Method::GET && parts.method != Method::HEAD;
        // Not `then_some`: one that is made and not wanted would be logged.
        acts.then(|| {
            let line = Line {
                by: access.shown().to_owned(),
                from: Caller::address(parts).map_or_else(String::new, |caller| caller.to_string()),
                method: parts.method.clone(),
                path: parts.uri.path().to_owned(),
                status: None,
            };
            AuditEntry { log, line }
        })
    }

    pub fn answered(mut self, status: StatusCode) {
        self.line.status = Some(status.as_u16());
    }
}

impl Drop for AuditEntry<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.line.status = Some(StatusCode::INTERNAL_SERVER_ERROR.as_u16());
        }
        self.log.tell(mem::take(&mut self.line));
    }
}

/// What the log says of an act.
#[derive(Clone, Default, PartialEq, Eq)]
struct Line {
    by: String,
    from: String,
    method: Method,
    path: String,
    status: Option<u16>,
}

impl Line {
    /// With the number of parts that came behind it, if it is of them.
    fn log(&self, more: Option<u64>) {
        let Line { by, from, method, path, status } = self;
        // What it has asked for may be done all the same.
        let client_gone = status.is_none().then_some(true);
        tracing::info!(target: "audit", by, from, %method, path, status, client_gone, more, "an admin's act");
    }
}

/// What was told last of something that comes in parts.
#[derive(Default)]
pub(crate) struct AuditLog(Arc<Mutex<Option<Row>>>);

/// Parts that are all alike, but for what they have.
struct Row {
    line: Line,
    /// Those that no line has told of yet.
    more: u64,
}

impl AuditLog {
    fn tell(&self, line: Line) {
        if line.path != IN_PARTS {
            return line.log(None);
        }
        let mut row = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(row) = row.as_mut().filter(|row| row.line == line) {
            row.more += 1;
            return;
        }
        // What the former one has not told yet it tells now.
        *row = None;
        line.log(None);
        *row = Some(Row { line, more: 0 });
        if let Ok(runtime) = Handle::try_current() {
            let row = Arc::downgrade(&self.0);
            runtime.spawn(async move {
                tokio::time::sleep(PARTS_TOLD_EVERY).await;
                if let Some(row) = row.upgrade() {
                    row.lock().unwrap_or_else(PoisonError::into_inner).take();
                }
            });
        }
    }
}

impl Drop for Row {
    fn drop(&mut self) {
        if self.more > 0 {
            self.line.log(Some(self.more));
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn access(read: &[&str], write: &[&str]) -> Access {
        let all = |prefixes: &[&str]| prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
        let rights = Rights { read: all(read), write: all(write), admin: false };
        Access { name: Some("web".into()), rights }
    }

    #[test]
    fn a_token_is_for_what_begins_so_and_for_nothing_else() {
        let web = access(&["app/", "etc/"], &["app/web/"]);
        for (permission, prefix, allowed) in [
            (Permission::Read, "app/", true),
            (Permission::Read, "etc/hosts", true),
            (Permission::Read, "app", false),
            (Permission::Read, "", false),
            (Permission::Write, "app/web/1", true),
            (Permission::Write, "app/other", false),
            (Permission::Write, "etc/hosts", false),
        ] {
            let outcome = web.range(permission, prefix.as_bytes());
            assert_eq!(outcome.is_ok(), allowed, "{permission:?} {prefix}");
            if let Err(problem) = outcome {
                assert_eq!(problem.kind, ProblemKind::Forbidden);
                assert!(problem.detail.contains("'app/"), "{}", problem.detail);
            }
        }
        assert!(access(&[""], &[]).range(Permission::Read, b"").is_ok());
        assert!(access(&[""], &[]).range(Permission::Write, b"a").is_err());
        assert!(web.admin().is_err() && Access::everything().admin().is_ok());
        assert!(Access::everything().range(Permission::Write, b"").is_ok());
        let own = Key::new(&b"\0mangrove/token/web"[..]).unwrap();
        assert_eq!(
            Access::everything().key(Permission::Read, &own).unwrap_err().kind,
            ProblemKind::ReservedKey
        );
    }

    #[test]
    fn a_token_comes_in_a_header_or_a_cookie() {
        let shown = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
            let parts = request.body(()).unwrap().into_parts().0;
            shown(&parts, false).map(|token| token.map(str::to_owned)).map_err(|problem| problem.kind)
        };
        assert_eq!(shown(&[]), Ok(None));
        assert_eq!(shown(&[("authorization", "Bearer abc")]), Ok(Some("abc".into())));
        assert_eq!(
            shown(&[("authorization", "bearer  abc "), ("cookie", "mangrove-token=x")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(shown(&[("authorization", "Basic abc")]), Err(ProblemKind::Unauthorized));
        assert_eq!(
            shown(&[("cookie", "a=b; mangrove-token=abc;c"), ("cookie", "d=e")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(shown(&[("cookie", "mangrove-token=; x-mangrove-token=1")]), Ok(None));
    }
}
