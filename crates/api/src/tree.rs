//! The response of `/v1/tree`, which exposes a node's Merkle tree so that members can be compared. The tree
//! orders entries by token, which is the hash of the key. A `ShownHash` is a hash that is computed with a
//! secret, and is therefore safe to show to clients.

use model::{ClusterId, Key, NodeId, ShownHash};
use serde::{Deserialize, Serialize};

use crate::text;

/// A snapshot of one token range of a node's Merkle tree. A token is the hash of a key. Each cluster computes
/// the `hash` fields with its own secret, so these fields are comparable only between members of one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = TreeView))]
pub struct TreeRange {
    /// The cluster ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub cluster: ClusterId,
    /// The ID of the responding node, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// The name of the responding node.
    pub node: String,
    /// The hex prefix shared by all tokens (key hashes) in the range. Empty for the whole tree.
    pub path: String,
    /// The number of entries in the range, including tombstones.
    pub count: u64,
    /// The hash of all entries in the range.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
    /// The 16 subranges, one for each hex digit that can follow `path`, in ascending order. Empty if `path`
    /// already has 16 digits.
    pub parts: Vec<TreePart>,
    /// The entries in the range, ordered by token and then by key. Null if there are more than 1,024.
    pub entries: Option<Vec<TreeEntry>>,
}

/// The entry count and hash of a subrange of the Merkle tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RangeView))]
pub struct TreePart {
    /// The number of entries in the subrange.
    pub count: u64,
    /// The hash of all entries in the subrange.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
}

/// The key and hash of one entry in the Merkle tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = EntryHash))]
pub struct TreeEntry {
    /// The key, percent-encoded in JSON.
    #[serde(with = "text::key")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub key: Key,
    /// The hash of the entry's values and causal history.
    #[serde(with = "text::hash")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub hash: ShownHash,
}
