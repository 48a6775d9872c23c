//! Types for listing, counting and deleting ranges of keys.

use bytes::Bytes;
use model::Key;
use serde::{Deserialize, Serialize};

use crate::{Problem, text};

/// A range of keys, in byte order. [`KeyRange::default`] contains all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The prefix that keys must start with, up to 1,024 bytes.
    pub prefix: Vec<u8>,
    /// The inclusive lower bound, up to 1,024 bytes.
    pub start: Option<Vec<u8>>,
    /// The exclusive upper bound, up to 1,024 bytes.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        KeyRange { prefix: prefix.into(), ..KeyRange::default() }
    }
}

/// The level of detail that a listing returns for each key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Show {
    /// Only the key. This is the cheapest listing for the node.
    Keys,
    /// The key and the value's metadata, as in an HTTP `HEAD` request: size, entity tag, content type, write
    /// ID and expiry.
    #[default]
    Heads,
    /// The key, the metadata and the value.
    Values,
}

/// The response to a listing request that is not streamed.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum ListView {
    /// A page of keys.
    Page(PageView),
    /// The number of keys in the range.
    Count(CountView),
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PageView<Item = RowView> {
    /// The keys, in the requested order.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<RowView>))]
    pub items: Vec<Item>,
    /// The common prefixes ("folders") of the keys that contain the delimiter, percent-encoded in JSON.
    /// Present only if the request has a delimiter.
    #[serde(default, with = "text::keys", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<Vec<String>>))]
    pub prefixes: Option<Vec<Key>>,
    /// The cursor for the next page, percent-encoded in JSON. Pass it as `start`, or as `end` if the listing
    /// is in reverse order. Null on the last page.
    #[serde(default, with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
}

/// One row of a listing. The variant with the most fields comes first, because generated clients choose the
/// first variant that matches. The key-only variant would also match a row with metadata.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum RowView {
    /// A key with its metadata.
    Item(ItemView),
    /// A key without metadata.
    KeyOnly(NameView),
    /// A common prefix of several keys.
    Folder(FolderView),
}

/// The final line of a streamed listing.
#[allow(missing_docs, reason = "a doc comment would duplicate the route's description in `/openapi.json`")]
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct LastLine {
    // `false` if an error interrupted the listing. `problem` then describes the error.
    pub complete: bool,
    /// The number of preceding lines.
    pub count: u64,
    /// The cursor from which to continue, percent-encoded in JSON. Pass it as `start`, or as `end` if the
    /// listing is in reverse order. Null if no keys remain.
    #[serde(with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// A row of a keys-only listing.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NameView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
}

/// A row that represents all keys with a common prefix, like a directory in a file listing.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FolderView {
    /// The prefix, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub prefix: Key,
}

/// A row with a key, its metadata and optionally its value.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ItemView {
    /// The key, its metadata and optionally the base64-encoded value.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(inline))]
    pub listed: Listed,
    /// The value as text. It replaces `value` if the request asked for text and the value is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// A key and its metadata, as returned by a listing. If the key has several siblings, the metadata describes
/// the sibling that a GET returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Listed {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The length of the value, in bytes.
    pub size: u64,
    /// The value's entity tag: the `ETag` header of a GET, without the quotes.
    pub etag: String,
    /// The `Content-Type` that the writer sent.
    pub content_type: Option<String>,
    /// The unique ID of the write (its "dot"), which consists of its timestamp and the writer's ID.
    pub dot: String,
    /// The timestamp that the writer assigned (RFC 3339). It orders siblings for display, and never decides
    /// which write replaces another.
    pub time: Option<String>,
    /// The number of siblings of the key. More than 1 indicates concurrent writes.
    pub siblings: usize,
    /// The time at which the value expires (RFC 3339), or null if it never expires.
    pub expires: Option<String>,
    /// The value, base64-encoded in JSON. Present only if the request asked for values.
    #[serde(default, with = "text::value::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub value: Option<Bytes>,
}

/// The response to a range delete, or to its dry run.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DeletedView {
    /// The number of keys that were deleted, or that would be deleted in a dry run.
    pub keys: u64,
    /// Whether this was a dry run, which deletes nothing.
    pub dry_run: bool,
    /// The `start` for the next request, percent-encoded in JSON. Null if the whole range was processed.
    #[serde(with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
    /// How to undo the delete. Absent with `undo=false`, for an empty range, and in a dry run without `undo=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo: Option<crate::history::UndoOffer>,
}

// The response to a request that counts the keys in a range.
#[allow(missing_docs, reason = "a doc comment would duplicate the route's description in `/openapi.json`")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CountView {
    pub count: u64,
}
