//! JSON types for reading the siblings of a key, and for watch events.

use bytes::Bytes;
use model::Key;
use serde::{Deserialize, Serialize};

use crate::text;

/// All siblings (concurrent values) of a key.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SiblingsView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The siblings, newest first.
    pub siblings: Vec<Sibling>,
}

/// One of the concurrent values of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = SiblingView))]
pub struct Sibling {
    /// The value, base64-encoded in JSON.
    #[serde(with = "text::value")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub value: Bytes,
    /// The `Content-Type` that the writer sent.
    pub content_type: Option<String>,
    /// The value's entity tag: the `ETag` header of a GET, without the quotes.
    pub etag: String,
    /// The unique ID of the write (its "dot"), which consists of its timestamp and the writer's ID.
    pub dot: String,
    /// The timestamp that the writer assigned (RFC 3339). It orders siblings for display, and never decides
    /// which write replaces another.
    pub time: Option<String>,
    /// The time at which the value expires (RFC 3339), or null if it never expires.
    pub expires: Option<String>,
}

/// An object that contains only a key: the payload of a `delete` event, or a row of a keys-only listing.
///
/// [`crate::NameView`] has the same field, but its schema forbids unknown fields. Clients use `KeyRepr`
/// instead, because a newer node may send additional fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyRepr {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    pub key: Key,
}

/// The payload of the watch event `put` with `metadata=false`.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyContent {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    pub key: Key,
    /// The value, if the watch includes values.
    #[serde(flatten)]
    pub content: crate::Content,
}

/// How current the events of a watch are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchFreshness {
    /// The events so far include every write that a majority had this long ago, if the node knows that. The client adds
    /// the time that the event has spent in transit and in buffers.
    pub staleness_ms: Option<u64>,
    /// Whether the node is cut off, has not synced since it started, or delays the expiry of watched keys.
    pub stale: bool,
}

/// The payload of the watch events `synced` and `heartbeat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshnessReport {
    /// The freshness when the node sent the event.
    #[serde(flatten)]
    pub freshness: WatchFreshness,
    /// The time since the watch opened, from which a client can tell how long the event has waited in buffers.
    pub elapsed_ms: Option<u64>,
}

/// The payload of the watch events `reset` and `cut`. `reset` means that the client may have missed changes,
/// and `cut` means that the node is closing the watch.
///
/// A node uses its own enum for `Reason`, whereas a client accepts any string.
#[derive(Debug, Serialize, Deserialize)]
pub struct WatchInterruption<Reason = String> {
    /// The machine-readable reason.
    pub reason: Reason,
    /// The human-readable explanation.
    #[serde(default)]
    pub detail: String,
}
