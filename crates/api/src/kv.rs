//! One key: all its siblings, and the events of a watch that are no listed key.

use bytes::Bytes;
use model::Key;
use serde::{Deserialize, Serialize};

use crate::text;

/// Every sibling of a key.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SiblingsView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The siblings, the latest first.
    pub siblings: Vec<Sibling>,
}

/// One sibling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = SiblingView))]
pub struct Sibling {
    /// The value, base64 in JSON.
    #[serde(with = "text::value")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub value: Bytes,
    /// The `Content-Type` that the writer sent.
    pub content_type: Option<String>,
    /// The version, as the `ETag` of a GET has it, without quotes.
    pub etag: String,
    /// Names the write: its time and its writer.
    pub dot: String,
    /// The writer's timestamp, RFC 3339.
    pub time: Option<String>,
    /// When the value expires, RFC 3339. Null if it does not.
    pub expires: Option<String>,
}

/// A key alone: the event `delete`, and a row of a listing of keys as a client reads it. Unlike [`crate::NameView`] it
/// lets unknown fields pass, which a later node may send.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyRepr {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    pub key: Key,
}

/// The events `reset` and `cut`. A node has its own type for `Reason`; a client reads any word.
#[derive(Debug, Serialize, Deserialize)]
pub struct WatchInterruption<Reason = String> {
    /// Why, for programs.
    pub reason: Reason,
    /// Why, for people.
    #[serde(default)]
    pub detail: String,
}
