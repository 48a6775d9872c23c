//! What `/v1/tokens` answers with.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An access token, as people see it: its secret is kept nowhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TokenView))]
pub struct AccessToken<Time = String> {
    /// Its name.
    pub name: String,
    /// The prefixes of the keys that it may read, percent-encoded in JSON. An empty prefix stands for all keys.
    pub read: Vec<String>,
    /// The prefixes of the keys that it may write and delete.
    pub write: Vec<String>,
    /// Whether it may do everything.
    pub admin: bool,
    /// When it was made, RFC 3339.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub made: Option<Time>,
    /// When it ends by itself, RFC 3339; null if it does not.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub expires: Option<Time>,
}

/// A new access token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TokenMade))]
pub struct NewAccessToken<Time = String> {
    /// What it is.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = AccessToken))]
    pub view: AccessToken<Time>,
    /// The token itself, as clients show it. It is given this once.
    pub token: String,
}

impl<Time: fmt::Debug> fmt::Debug for NewAccessToken<Time> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NewAccessToken").field("view", &self.view).finish_non_exhaustive()
    }
}

#[allow(missing_docs, reason = "`/openapi.json` describes it with its request, and would repeat a comment")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TokensView<Time = String> {
    #[cfg_attr(feature = "schema", schema(value_type = Vec<AccessToken>))]
    pub tokens: Vec<AccessToken<Time>>,
}
