//! The response of `/v1/usage`.

use model::Key;
use serde::{Deserialize, Serialize};

use crate::text;

/// A number of keys that have a value, and the space that they use on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Usage {
    /// The number of keys. A key stops counting at most a hundredth of its TTL after it has expired.
    pub keys: u64,
    /// The size of those keys and their records in bytes, including siblings, before any compression.
    pub bytes: u64,
}

impl Usage {
    /// Creates a usage from its fields.
    #[must_use]
    pub fn new(keys: u64, bytes: u64) -> Self {
        Self { keys, bytes }
    }
}

impl std::ops::AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// The usage of a *folder*: the keys that are equal up to the first delimiter after the request's prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct FolderUsage {
    /// The start of the folder's keys, including the delimiter, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub prefix: Key,
    /// The keys in the folder and in all folders below it.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(inline))]
    pub usage: Usage,
}

impl FolderUsage {
    /// Creates a folder's usage from its fields.
    #[must_use]
    pub fn new(prefix: Key, usage: Usage) -> Self {
        Self { prefix, usage }
    }
}

/// The usage of some consecutive keys. The sum of all pages is the usage of the prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct UsagePage {
    /// The folders in key order. The last one may continue as the first one of the next page.
    pub folders: Vec<FolderUsage>,
    /// The keys that have no delimiter after the prefix, and so belong to no folder.
    pub direct: Usage,
    /// The cursor for the next page, percent-encoded in JSON. Pass it as `after`. Null on the last page.
    #[serde(default, with = "text::next")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub next: Option<Key>,
}

impl UsagePage {
    /// Returns the usage of all keys of this page.
    #[must_use]
    pub fn total(&self) -> Usage {
        let mut total = self.direct;
        self.folders.iter().for_each(|folder| total += folder.usage);
        total
    }
}
