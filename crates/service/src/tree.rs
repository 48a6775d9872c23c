//! Ranges of the Merkle tree, and the result of comparing a range with a peer.
//!
//! The tree orders keys by token, which is a key's 64-bit hash position, as in Cassandra.

use model::Key;

/// A path into the Merkle tree, written as a hexadecimal prefix. It selects the range of all tokens that
/// start with that prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreePath {
    /// The number of hexadecimal digits in the prefix, from 0 to 16. With 0 digits, the range covers all
    /// tokens.
    pub digit_count: u8,
    /// The numeric value of the prefix.
    pub value: u64,
}

impl TreePath {
    /// Returns the path of a subrange, which has one more digit.
    #[must_use]
    pub fn child(self, digit: u8) -> Self {
        Self { digit_count: self.digit_count + 1, value: self.value << 4 | u64::from(digit) }
    }

    /// Returns the path with only the first `digit_count` digits.
    #[must_use]
    pub fn ancestor(self, digit_count: u8) -> Self {
        let dropped_bits = 4 * u32::from(self.digit_count.saturating_sub(digit_count));
        Self { digit_count, value: self.value.checked_shr(dropped_bits).unwrap_or(0) }
    }

    /// Returns the prefix as a hexadecimal string.
    pub fn to_hex(self) -> String {
        match self.digit_count {
            0 => String::new(),
            digit_count => format!("{:0width$x}", self.value, width = usize::from(digit_count)),
        }
    }
}

/// The result of comparing a token range between this node and a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeComparison {
    /// The peer's name.
    pub peer: String,
    /// The range that was compared.
    pub path: TreePath,
    /// The comparison of the whole range.
    pub whole_range: RangeComparison,
    /// The comparisons of the 16 subranges, ordered by their next digit. Empty if the path has all 16 digits.
    pub subranges: Vec<RangeComparison>,
    /// The comparisons of the subranges that differ. These have none of their own.
    pub differing_subranges: Vec<TreeComparison>,
    /// The keys that differ, in key order, or `None` if the range is too large to list on either node.
    pub differing_keys: Option<Vec<KeyDifference>>,
}

/// The entry counts of this node and the peer in one range, and whether their data is equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeComparison {
    /// The number of entries on this node.
    pub local_entries: u64,
    /// The number of entries on the peer.
    pub remote_entries: u64,
    /// Whether both nodes have the same entries.
    pub equal: bool,
}

/// A key whose entry differs between this node and the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDifference {
    /// The key.
    pub key: Key,
    /// Whether this node has an entry, which may be a tombstone.
    pub has_local_entry: bool,
    /// Whether the peer has an entry.
    pub has_remote_entry: bool,
}
