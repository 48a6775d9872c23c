//! Ranges of keys: which are meant, what a listing shows of them, and what deleting them came to.

use bytes::Bytes;
use model::Key;
use serde::{Deserialize, Serialize};

use crate::{Problem, text};

/// A range of keys, in key order. [`KeyRange::default`] is all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Only keys that begin with these bytes; 0 to 1,024 of them.
    pub prefix: Vec<u8>,
    /// Only keys at or after these bytes; 0 to 1,024 of them.
    pub start: Option<Vec<u8>>,
    /// Only keys before these bytes; 0 to 1,024 of them.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// The keys that begin so.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        KeyRange { prefix: prefix.into(), ..KeyRange::default() }
    }
}

/// How much of each key a listing shows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Show {
    /// The key alone, which costs the node least.
    Keys,
    /// Also size, tag, content type, dot and expiry of the value.
    #[default]
    Heads,
    /// Also the value.
    Values,
}

/// The answer to a listing that is not a stream.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum ListView {
    /// Keys.
    Page(PageView),
    /// How many there are.
    Count(CountView),
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PageView<Item = RowView> {
    /// The keys, in the order asked for.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<RowView>))]
    pub items: Vec<Item>,
    /// Folders, percent-encoded in JSON. Present if a delimiter is given.
    #[serde(default, with = "text::keys", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<Vec<String>>))]
    pub prefixes: Option<Vec<Key>>,
    /// The next `start`, or the next `end` if the order is reversed; percent-encoded in JSON. Null if nothing is left.
    #[serde(default, with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
}

/// One row of a listing. The widest form is described first: programs that are made from the description take the first one that
/// fits, and a name alone fits every key.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum RowView {
    /// A key with what there is to know of it.
    Item(ItemView),
    /// A key alone.
    Name(NameView),
    /// A folder.
    Folder(FolderView),
}

/// The last line.
#[allow(missing_docs, reason = "`/openapi.json` describes it with its request, and would repeat a comment")]
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct LastLine {
    pub complete: bool,
    /// How many lines were before it.
    pub count: u64,
    /// The next `start`, or the next `end` if the order is reversed; percent-encoded in JSON. Null if nothing is left.
    #[serde(with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// A key alone.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NameView {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
}

/// A folder: the prefix that its keys share.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FolderView {
    /// The prefix, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub prefix: Key,
}

/// A key with what there is to know of it.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ItemView {
    /// All but the value as text.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(inline))]
    pub listed: Listed,
    /// The value as text, in place of `value`, if that was asked for and it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// One key of a listing. All but `siblings` is of the sibling that a GET answers with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Listed {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The length of the value, in bytes.
    pub size: u64,
    /// The version, as the `ETag` of a GET has it, without quotes.
    pub etag: String,
    /// The `Content-Type` that the writer sent.
    pub content_type: Option<String>,
    /// Names the write: its time and its writer.
    pub dot: String,
    /// The writer's timestamp, RFC 3339. Clocks order siblings for people, and decide nothing.
    pub time: Option<String>,
    /// How many siblings the key has. More than 1: concurrent writes.
    pub siblings: usize,
    /// When the value expires, RFC 3339. Null if it does not.
    pub expires: Option<String>,
    /// The value, base64 in JSON, if it was asked for.
    #[serde(default, with = "text::value::optional", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub value: Option<Bytes>,
}

/// What deleting a range came to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct RangeDeleted {
    /// Keys that had a value to show, and have none any more.
    pub keys: u64,
    /// Where to go on, as the [`KeyRange::start`] of the next call; `None`: all of the range was gone through.
    #[serde(default, with = "text::next")]
    pub next: Option<Key>,
}

/// What deleting a range came to, or would.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DeletedView {
    /// How many were deleted, or would be.
    pub keys: u64,
    /// Whether nothing was deleted.
    pub dry_run: bool,
    /// The next `start`, percent-encoded in JSON. Null if nothing is left.
    #[serde(with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
}

#[allow(missing_docs, reason = "`/openapi.json` describes it with its request, and would repeat a comment")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CountView {
    pub count: u64,
}
