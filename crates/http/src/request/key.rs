//! The extractor for requests that name a single key.

use axum::extract::FromRequestParts;
use axum::http::Method;
use axum::http::request::Parts;
use model::Key;
use service::{Access, Permission};

use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::AdmittedRequest;
use crate::request::target::{self, Query};

/// Extracts the key from the path or query, along with the remaining query parameters. The request is
/// rejected here, before its body is read, if its access token does not allow the operation on that key.
pub(crate) struct KeyRequest {
    pub access: Access,
    pub key: Key,
    pub query: Query,
}

impl<S: Sync> FromRequestParts<S> for KeyRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        // `w` and `r` are the numbers of members that must acknowledge a write or answer a read.
        let (permission, allowed_params): (_, &[&str]) = match parts.method {
            Method::PUT => {
                (Permission::Write, &["key", "ttl", "add", "w", "r", "timeout", "field", "element"])
            }
            Method::PATCH => (Permission::Write, &["key", "incr", "ttl", "w", "r", "timeout"]),
            Method::DELETE => (Permission::Write, &["key", "w", "r", "timeout", "field", "element"]),
            _ => (Permission::Read, &["key", "siblings", "r", "timeout", "wait", "field", "element", "raw"]),
        };
        let (key, query) = match parts.uri.path().strip_prefix("/v1/kv/") {
            Some(encoded_key) => {
                // The key is in the path, so the `key` parameter (the first in the list) is not allowed.
                (
                    target::key_from_path(encoded_key)?,
                    Query::parse(parts.uri.query(), allowed_params.get(1..).unwrap_or_default())?,
                )
            }
            None => {
                let mut query = Query::parse(parts.uri.query(), allowed_params)?;
                let key = query.take("key").ok_or_else(|| {
                    let detail =
                        "The key is missing. Put it after /v1/kv/ or in ?key=. DELETE also accepts ?prefix=.";
                    Problem::new(ProblemKind::KeyMissing, detail)
                })?;
                (target::key_from_bytes(key)?, query)
            }
        };
        let access = AdmittedRequest::from_parts(parts)?.access.clone();
        access.check_key(permission, &key)?;
        Ok(KeyRequest { access, key, query })
    }
}
