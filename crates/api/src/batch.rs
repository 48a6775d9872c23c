//! What the operations of a batch came to.

use bytes::Bytes;
use model::Key;
use serde::{Deserialize, Serialize};

use crate::{Problem, text};

/// What a batch answers with.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultsView {
    /// One for each operation, in their order.
    pub results: Vec<ResultView>,
}

/// One operation's answer, with the status that a request of its own would have had.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ResultView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The HTTP status that a request of its own would have had.
    pub status: u16,
    /// The value that was read, if one was.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(value_type = Option<Content>))]
    pub content: Content,
    /// The `Content-Type` that the writer sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The version, as the `ETag` of a GET has it, without quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// How many siblings the key has. More than 1: concurrent writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// A context token, for the next write of this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// When the value expires, RFC 3339. Left out if it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// How many members have a write that too few have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
    /// Why the operation was refused, or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
    /// Where what was stored may not be what was meant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// A value as JSON shows it: as text where that was asked for and it is UTF-8, else in base64.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Content {
    /// The value, base64 in JSON.
    #[serde(default, with = "text::value::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub value: Option<Bytes>,
    /// The value as text, in place of `value`, where that was asked for and it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}
