//! What `/v1/tree` says of a range of tokens, its parts and its entries.

use model::{ClusterId, Key, NodeId, ShownHash};
use serde::{Deserialize, Serialize};

use crate::text;

/// What a node holds in one range, all of one instant. Hashes are keyed with the cluster's own key: they can be compared
/// among its members alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TreeView))]
pub struct TreeRange {
    /// The cluster's id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub cluster: ClusterId,
    /// The id of the answering node, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// The name of the answering node.
    pub node: String,
    /// The hexadecimal digits that all tokens of the range begin with; empty for everything.
    pub path: String,
    /// Entries in it, deletes that are remembered included.
    pub count: u64,
    /// The keyed hash of all of them.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
    /// Its 16 parts, in the order of their next digit; none if the path has all 16 digits.
    pub parts: Vec<TreePart>,
    /// The entries themselves, in order of token and key; null if there are too many.
    pub entries: Option<Vec<TreeEntry>>,
}

/// How much is in a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RangeView))]
pub struct TreePart {
    /// Entries.
    pub count: u64,
    /// The keyed hash of all of them.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
}

/// One entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = EntryHash))]
pub struct TreeEntry {
    /// Its key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// Its keyed hash, over values and history.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
}
