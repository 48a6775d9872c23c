//! The responses of the `/v1/tokens` routes, which manage access tokens.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::FollowRight;

/// The name and permissions of an access token. The secret is not included, because the cluster does not
/// store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TokenView))]
#[non_exhaustive]
pub struct AccessToken<Time = String> {
    /// The token's name.
    pub name: String,
    /// The key prefixes that the token may read, percent-encoded in JSON. An empty prefix matches all keys.
    pub read: Vec<String>,
    /// The key prefixes that the token may write and delete, in the same format as `read`.
    pub write: Vec<String>,
    /// Whether the token has all permissions.
    pub admin: bool,
    /// The time at which the token was created (RFC 3339).
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub made: Option<Time>,
    /// The time at which the token expires (RFC 3339), or null if it never expires.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub expires: Option<Time>,
    /// The token's right to replicate data as a follower, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(schema_with = follow_schema))]
    pub follow: Option<FollowRight>,
    /// Whether the token may send reports for the bundles that it can read. Omitted if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub report: bool,
    /// The percent-encoded key prefixes to which `follow` is limited. Omitted if there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(nullable = false))]
    pub scope: Option<Vec<String>>,
}

/// The derived schema of an inlined enum with its own description would be an `allOf` that no value satisfies.
#[cfg(feature = "schema")]
fn follow_schema() -> utoipa::openapi::ObjectBuilder {
    let description = "The token's right to replicate data: `leaf` allows following, and `relay` also \
                       allows other followers to be sent to the holder. Omitted if it has neither.";
    utoipa::openapi::ObjectBuilder::new()
        .schema_type(utoipa::openapi::Type::String)
        .enum_values(Some(["leaf", "relay"]))
        .description(Some(description))
}

impl<Time> AccessToken<Time> {
    /// Creates the description of a token that has no permissions and never expires.
    pub fn new(name: String) -> Self {
        Self {
            name,
            read: Vec::new(),
            write: Vec::new(),
            admin: false,
            made: None,
            expires: None,
            follow: None,
            report: false,
            scope: None,
        }
    }
}

/// A newly created access token, including its secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TokenMade))]
pub struct NewAccessToken<Time = String> {
    /// The token's name and permissions.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = AccessToken))]
    pub view: AccessToken<Time>,
    /// The secret that clients send as a bearer token. It is returned only in this response.
    pub token: String,
}

/// Omits the secret, so that it cannot end up in logs.
impl<Time: fmt::Debug> fmt::Debug for NewAccessToken<Time> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NewAccessToken").field("view", &self.view).finish_non_exhaustive()
    }
}

// The response of `GET /v1/tokens`.
#[allow(missing_docs, reason = "a doc comment would duplicate the route's description in `/openapi.json`")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TokensView<Time = String> {
    #[cfg_attr(feature = "schema", schema(value_type = Vec<AccessToken>))]
    pub tokens: Vec<AccessToken<Time>>,
}
