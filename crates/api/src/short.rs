//! The answers that say one thing: of `/healthz`, `/readyz`, a count of keys and the list of access tokens.

#![allow(
    missing_docs,
    reason = "`/openapi.json` describes these with their requests, and would repeat a comment"
)]

use serde::{Deserialize, Serialize};

use crate::{AccessToken, Warning};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Health {
    pub healthy: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Ready<W = Warning> {
    pub ready: bool,
    /// What somebody should look into all the same; left out where there is nothing.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<Warning>))]
    pub warnings: Vec<W>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CountView {
    pub count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TokensView<Time = String> {
    #[cfg_attr(feature = "schema", schema(value_type = Vec<AccessToken>))]
    pub tokens: Vec<AccessToken<Time>>,
}
