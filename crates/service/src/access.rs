//! A client's permissions: which keys and operations it may use, and which details it may see.

use std::net::SocketAddr;
use std::sync::Arc;

use api::{FollowRight, FollowersView};
use model::{Key, Operation, Scope, prefix_to_percent};
use thiserror::Error;

use crate::{AccessPolicy, Author, ClusterView, Readiness, ServiceError, Warning};

/// The text that non-admins see in place of details that could reveal keys or member names.
pub const REDACTED_DETAIL: &str = "Use an admin token to see the reason.";

/// The text that non-admins see in place of the URLs of a follower's seeds and upstreams, and of scopes in the roster.
pub const REDACTED_URL: &str = "(hidden)";

/// The permissions of an access token. The default allows nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    /// The key prefixes that may be read. An empty prefix matches all keys.
    pub read: Vec<Vec<u8>>,
    /// The key prefixes that may be written and deleted.
    pub write: Vec<Vec<u8>>,
    /// Whether every operation is allowed, including cluster administration.
    pub admin: bool,
    /// The right to replicate data as a follower. It excludes `write` and `admin`.
    pub follow: Option<FollowRight>,
    /// The keys to which `follow` is limited, or `None` for all data.
    pub follow_scope: Option<Scope>,
    /// The right to send reports for the bundles that `read` covers. It writes no key.
    pub report: bool,
}

/// The name and permissions of a valid access token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub name: String,
    pub rights: Rights,
}

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    Read,
    Write,
}

/// The reason why a client may not perform an operation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccessError {
    /// The node requires an access token, and the client has none.
    #[error("The request has no access token")]
    Unauthenticated,
    /// The same at a follower, whose operator has a further remedy.
    #[error(
        "This follower requires an access token from `mangrove token new`: send 'Authorization: Bearer TOKEN', or set \
         MANGROVE_TOKEN for the command line. Without one, a program can only read the keys under the \
         follower's --open-prefix."
    )]
    UnauthenticatedAtFollower,
    /// The client's access token lacks a permission. `detail` explains which one.
    #[error("{detail}")]
    Forbidden { detail: String },
    /// The key is reserved for the cluster's internal data, such as access tokens.
    #[error("Keys with this prefix are reserved for the cluster's internal use. Use another key.")]
    ReservedKey,
    /// The node is a follower that does not hold all keys of the request.
    #[error(
        "This follower holds only the keys that start with {}, and the request is not limited to them. Use a member, \
         or a follower that holds these keys.",
        quote_prefixes(.0.prefixes())
    )]
    OutsideScope(Scope),
    /// Access tokens cannot be managed on a node with [`AccessPolicy::Open`].
    #[error(
        "This node does not require access tokens, so any client could create one here. Start it with \
         --require-token, or use a node that was started with that flag."
    )]
    AccessTokensDisabled,
}

fn quote_prefixes<'a>(prefixes: impl Iterator<Item = &'a [u8]>) -> String {
    let quoted: Vec<String> = prefixes.map(|prefix| format!("'{}'", prefix_to_percent(prefix))).collect();
    quoted.join(" or ")
}

/// The identity and permissions of a client, as determined by a [`crate::ServiceHandle`].
///
/// The `ServiceHandle` runs the `check_*` methods itself. A front end, such as the HTTP server, may also call
/// them to reject a request before reading its whole body.
///
/// An `Access` stays valid even if its access token is revoked later. A front end with long-lived connections
/// must therefore authenticate each request, or close the connection when
/// [`crate::ServiceHandle::wait_for_revocation`] completes.
#[derive(Clone)]
pub struct Access {
    client: Client,
    author: Author,
    /// The scope of the node, which limits every client.
    scope: Option<Scope>,
}

#[derive(Clone)]
enum Client {
    /// A client that arrived while the node required no token. It counts as `Anonymous` if the policy changes.
    Unrestricted(AccessPolicy),
    /// A client without an access token, on a node that requires one.
    Anonymous(AccessPolicy),
    Authenticated(Arc<VerifiedToken>),
}

/// A valid access token and its identity. This type does not implement `Debug`, so that the secret cannot be
/// logged.
struct VerifiedToken {
    identity: Identity,
    access_token: String,
}

impl Access {
    pub(crate) fn unauthenticated(policy: AccessPolicy, scope: Option<Scope>) -> Self {
        let client =
            if policy.requires_token() { Client::Anonymous(policy) } else { Client::Unrestricted(policy) };
        Access { client, author: Author::default(), scope }
    }

    pub(crate) fn authenticated(identity: Identity, access_token: &str, scope: Option<Scope>) -> Self {
        let access_token = access_token.to_owned();
        let author = Author { name: Some(identity.name.as_str().into()), address: None };
        Access {
            client: Client::Authenticated(Arc::new(VerifiedToken { identity, access_token })),
            author,
            scope,
        }
    }

    /// Adds the client's address, which the history and the audit log show with its changes.
    #[must_use]
    pub fn with_address(mut self, address: Option<SocketAddr>) -> Self {
        self.author.address = address;
        self
    }

    pub(crate) fn author(&self) -> Author {
        self.author.clone()
    }

    fn verified_token(&self) -> Option<&VerifiedToken> {
        match &self.client {
            Client::Authenticated(verified) => Some(verified),
            Client::Unrestricted(_) | Client::Anonymous(_) => None,
        }
    }

    pub(crate) fn access_token(&self) -> Option<&str> {
        self.verified_token().map(|verified| verified.access_token.as_str())
    }

    /// Returns the name of the client's access token, or `None` if the client is not authenticated.
    pub fn name(&self) -> Option<&str> {
        self.verified_token().map(|verified| verified.identity.name.as_str())
    }

    /// Returns the client's name for logs and error messages. An unauthenticated client is called `anybody`.
    pub fn display_name(&self) -> &str {
        self.name().unwrap_or("anybody")
    }

    pub fn is_admin(&self) -> bool {
        match &self.client {
            Client::Unrestricted(policy) => !policy.requires_token(),
            Client::Anonymous(_) => false,
            Client::Authenticated(verified) => verified.identity.rights.admin,
        }
    }

    fn prefixes(&self, permission: Permission) -> &[Vec<u8>] {
        match (&self.client, permission) {
            (Client::Unrestricted(policy) | Client::Anonymous(policy), Permission::Read) => {
                policy.open_prefixes()
            }
            (Client::Unrestricted(_) | Client::Anonymous(_), Permission::Write) => &[],
            (Client::Authenticated(verified), Permission::Read) => &verified.identity.rights.read,
            (Client::Authenticated(verified), Permission::Write) => &verified.identity.rights.write,
        }
    }

    /// Checks that the client has a valid access token, if the node requires one.
    pub fn check_authenticated(&self) -> Result<(), AccessError> {
        match &self.client {
            Client::Authenticated(_) => Ok(()),
            Client::Unrestricted(policy) if !policy.requires_token() => Ok(()),
            Client::Unrestricted(policy) | Client::Anonymous(policy) => Err(policy.missing_token_error()),
        }
    }

    /// Completes when a client without a token loses its admin rights, because the node has started to require one.
    pub(crate) async fn wait_until_restricted(&self) {
        match &self.client {
            Client::Unrestricted(policy) => policy.wait_until_token_is_required().await,
            Client::Anonymous(_) | Client::Authenticated(_) => std::future::pending().await,
        }
    }

    /// Like [`Self::check_authenticated`], but also admits a client that can read open prefixes.
    pub fn check_admitted(&self) -> Result<(), AccessError> {
        if self.prefixes(Permission::Read).is_empty() { self.check_authenticated() } else { Ok(()) }
    }

    /// Checks that the client has `permission` on a key. Reserved keys, which hold the cluster's internal
    /// data, are denied to all clients, including admins.
    pub fn check_key(&self, permission: Permission, key: &Key) -> Result<(), AccessError> {
        if key.is_reserved() {
            return Err(AccessError::ReservedKey);
        }
        self.check_prefix(permission, key.as_bytes())
    }

    /// Checks that the client may apply `operation` to a key. An operation that returns a value, such as an
    /// increment, also needs the permission to read.
    pub fn check_operation(&self, key: &Key, operation: &Operation) -> Result<(), AccessError> {
        if operation.is_write() {
            self.check_key(Permission::Write, key)?;
            if !operation.reveals_value() {
                return Ok(());
            }
        }
        self.check_key(Permission::Read, key)
    }

    /// Checks that this node holds all keys under a prefix. A scoped follower refuses even writes and admins, so that
    /// no client takes a key for absent, and no value from outside the scope passes through it.
    pub fn check_scope(&self, prefix: &[u8]) -> Result<(), AccessError> {
        self.check_admitted()?;
        match &self.scope {
            Some(scope) if !scope.covers(prefix) => Err(AccessError::OutsideScope(scope.clone())),
            _ => Ok(()),
        }
    }

    /// Checks that the client has `permission` on all keys under a prefix.
    pub fn check_prefix(&self, permission: Permission, prefix: &[u8]) -> Result<(), AccessError> {
        self.check_scope(prefix)?;
        let allowed = self.prefixes(permission);
        if self.is_admin() || allowed.iter().any(|allowed_prefix| prefix.starts_with(allowed_prefix)) {
            return Ok(());
        }
        self.check_authenticated()?;
        let verb = match permission {
            Permission::Read => "read",
            Permission::Write => "write",
        };
        let allowed_description = match allowed {
            [] => format!("It may not {verb} any keys"),
            prefixes => {
                let quoted = quote_prefixes(prefixes.iter().map(Vec::as_slice));
                format!("It may {verb} only keys that start with {quoted}")
            }
        };
        Err(self
            .forbidden(&format!("{allowed_description}, as set by --{verb} of `mangrove token new`"), verb))
    }

    /// Returns sorted, disjoint prefixes that cover the keys under `prefix` that the client may read. Fails if there
    /// are no such keys.
    pub fn readable_prefixes(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, AccessError> {
        let Err(error) = self.check_prefix(Permission::Read, prefix) else {
            return Ok(vec![prefix.to_vec()]);
        };
        let mut prefixes = self.prefixes(Permission::Read).to_vec();
        prefixes.extend(self.scope.iter().flat_map(Scope::prefixes).map(<[u8]>::to_vec));
        prefixes.retain(|part| part.starts_with(prefix) && self.check_prefix(Permission::Read, part).is_ok());
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        if prefixes.is_empty() { Err(error) } else { Ok(prefixes) }
    }

    /// Checks that the client may read or write at least some keys.
    pub fn check_has_any_key_permission(&self) -> Result<(), AccessError> {
        self.check_admitted()?;
        let has_prefixes = |permission| !self.prefixes(permission).is_empty();
        if self.is_admin() || has_prefixes(Permission::Read) || has_prefixes(Permission::Write) {
            return Ok(());
        }
        Err(self.forbidden("It may not read or write any keys", "do"))
    }

    pub(crate) fn check_can_read_bundle(&self, bundle: &str) -> Result<(), AccessError> {
        self.check_prefix(Permission::Read, api::reports::index_key(bundle).as_bytes())
    }

    /// Checks that the client may send reports for a bundle.
    pub fn check_can_report(&self, bundle: &str) -> Result<(), AccessError> {
        self.check_authenticated()?;
        self.check_can_read_bundle(bundle)?;
        if self.is_admin() || self.verified_token().is_some_and(|verified| verified.identity.rights.report) {
            return Ok(());
        }
        Err(self.forbidden("The request needs a token that was created with --report", "do"))
    }

    /// Checks that the client may administer the cluster.
    pub fn check_admin(&self) -> Result<(), AccessError> {
        self.check_authenticated()?;
        if self.is_admin() {
            return Ok(());
        }
        Err(self.forbidden("The request needs a token that was created with --admin", "do"))
    }

    /// Builds the error for a missing permission. `verb` completes the phrase "is not allowed to ... that".
    fn forbidden(&self, reason: &str, verb: &str) -> AccessError {
        let name = self.display_name();
        let detail = format!("The access token '{name}' is not allowed to {verb} that. {reason}.");
        AccessError::Forbidden { detail }
    }

    /// Replaces `detail` with a placeholder unless the client is an admin, because the text can reveal the
    /// names of keys, members and directories.
    fn redact(&self, detail: &mut String) {
        if !self.is_admin() {
            crate::public_reason(detail).unwrap_or(REDACTED_DETAIL).clone_into(detail);
        }
    }

    fn redact_warnings(&self, warnings: &mut [Warning]) {
        warnings.iter_mut().for_each(|warning| self.redact(&mut warning.detail));
    }

    pub(crate) fn redact_error(&self, mut error: ServiceError) -> ServiceError {
        if let ServiceError::NotReady { reason }
        | ServiceError::WritesStopped { reason }
        | ServiceError::DiskStalled { reason } = &mut error
        {
            self.redact(reason);
        }
        error
    }

    pub(crate) fn redact_readiness(&self, mut readiness: Readiness) -> Readiness {
        match &mut readiness {
            Readiness::Ready(warnings) => self.redact_warnings(warnings),
            Readiness::CatchingUp(reason) | Readiness::NotReady(reason) => self.redact(reason),
        }
        readiness
    }

    pub(crate) fn redact_cluster_view(&self, mut view: ClusterView) -> ClusterView {
        if let Some(reason) = &mut view.node.reason {
            self.redact(reason);
        }
        self.redact_warnings(&mut view.node.warnings);
        if !self.is_admin() {
            view.secrets = None;
            // A follower reads this setting with its own token.
            view.settings.retain(|key, _| key == crate::DB0_PREFIX_SETTING);
        }
        if let Some(damage) = view.damage.as_mut().filter(|_| !self.is_admin()) {
            // The field `what` describes the damage, so it is redacted too.
            damage.what = "records were damaged".to_owned();
        }
        view
    }

    /// Leaves the address of the member, which every token can see there, and which commands such as `bundle status` need.
    pub(crate) fn redact_followers_view(&self, mut view: FollowersView) -> FollowersView {
        let Some(follower) = view.follower.as_mut().filter(|_| !self.is_admin()) else { return view };
        for url in follower.seeds.iter_mut().chain(&mut follower.upstream) {
            REDACTED_URL.clone_into(url);
        }
        for failure in &mut follower.failures {
            REDACTED_URL.clone_into(&mut failure.url);
            self.redact(&mut failure.detail);
        }
        view
    }

    pub(crate) fn redact_roster_entry(&self, entry: &mut api::RosterEntry) {
        entry.warnings.iter_mut().for_each(|warning| self.redact(&mut warning.detail));
    }

    /// Also hides the scopes, because the token of one site must not reveal the prefixes of the others.
    pub(crate) fn redact_roster(&self, roster: &mut api::RosterView) {
        for entry in &mut roster.followers {
            self.redact_roster_entry(entry);
            if let Some(scope) = entry.scope.as_mut().filter(|_| !self.is_admin()) {
                *scope = vec![REDACTED_URL.to_owned()];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access_with_prefixes(read: &[&str], write: &[&str]) -> Access {
        let to_bytes = |prefixes: &[&str]| prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
        let rights = Rights { read: to_bytes(read), write: to_bytes(write), ..Rights::default() };
        Access::authenticated(Identity { name: "web".into(), rights }, "secret", None)
    }

    #[test]
    fn readable_prefixes_are_within_both_the_token_and_the_scope() {
        let scope: Scope = "app/web/,etc/,flags/".parse().unwrap();
        let web = Access {
            scope: Some(scope.clone()),
            ..access_with_prefixes(&["app/", "etc/hosts", "var/"], &[])
        };
        assert_eq!(web.readable_prefixes(b"").unwrap(), [&b"app/web/"[..], b"etc/hosts"]);
        assert_eq!(web.readable_prefixes(b"var/"), Err(AccessError::OutsideScope(scope.clone())));
        assert!(matches!(web.readable_prefixes(b"flags/"), Err(AccessError::Forbidden { .. })));
        let admin = Access::unauthenticated(AccessPolicy::Open, Some(scope));
        assert_eq!(admin.readable_prefixes(b"app").unwrap(), [b"app/web/"]);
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
            match web.check_prefix(permission, prefix.as_bytes()) {
                Ok(()) => assert!(allowed, "{permission:?} {prefix}"),
                Err(error) => assert!(!allowed && error.to_string().contains("'app/"), "{prefix}: {error}"),
            }
        }
        assert!(access_with_prefixes(&[""], &[]).check_prefix(Permission::Read, b"").is_ok());
        assert!(access_with_prefixes(&[""], &[]).check_prefix(Permission::Write, b"a").is_err());
    }
}
