//! The handler for `/v1/tree`, which exposes the Merkle tree's hashes to operators and tools.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use model::Key;

use crate::app::{App, json_response};
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::NoQuery;

/// The number of hexadecimal digits in a token (a key's 64-bit hash position).
const DIGITS_MAX: usize = 16;

/// The range of all tokens that start with the same hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreePath {
    /// The number of digits, from 0 to 16. With 0 digits, the range covers all tokens.
    pub digits: u8,
    /// The digits as a number.
    pub value: u64,
}

impl TreePath {
    /// Returns the digits as a string.
    pub fn to_hex(self) -> String {
        match self.digits {
            0 => String::new(),
            digits => format!("{:0width$x}", self.value, width = usize::from(digits)),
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
    pub total: RangeComparison,
    /// The comparisons of the 16 subranges, ordered by their next digit. Empty if the path has all 16 digits.
    pub parts: Vec<RangeComparison>,
    /// The keys that differ, in key order, or `None` if either node has too many entries in the range.
    pub differing_keys: Option<Vec<KeyDifference>>,
}

/// The entry counts of two members in one range, and whether their data is equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeComparison {
    /// The number of entries on this node.
    pub local_entries: u64,
    /// The number of entries on the peer.
    pub remote_entries: u64,
    /// Whether both nodes have the same entries.
    pub equal: bool,
}

/// A key whose entry differs between two members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDifference {
    /// The key.
    pub key: Key,
    /// Whether this node has an entry, which may be a tombstone.
    pub on_local: bool,
    /// Whether the peer has an entry.
    pub on_remote: bool,
}

/// Returns this node's counts and hashes for a token range.
pub(crate) async fn tree<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    uri: Uri,
) -> Result<Response, Problem> {
    let digits = uri.path().strip_prefix("/v1/tree").unwrap_or_default();
    let path = parse_path(digits.strip_prefix('/').unwrap_or_default())?;
    json_response(&app.service.tree_range(path).await?)
}

pub(crate) fn parse_path(digits: &str) -> Result<TreePath, Problem> {
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex || digits.len() > DIGITS_MAX {
        let detail = "The path after /v1/tree/ must be 0 to 16 hexadecimal digits, the prefix of a token \
                      range. Start at /v1/tree, and append the digit of a subrange to descend into it.";
        return Err(Problem::new(ProblemKind::BadPath, detail));
    }
    let value = u64::from_str_radix(digits, 16).unwrap_or(0);
    Ok(TreePath { digits: digits.len() as u8, value })
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/tree", Get, tree("tree", "Hash all data on this node")),
            Endpoint(
                "/v1/tree/{path}",
                Get,
                tree("treePart", "Hash a range of tokens").parameters([params::tree_path()]),
            ),
        ]
    }

    fn tree(id: &str, summary: &str) -> OperationSpec {
        let description = "Returns counts and keyed hashes for a range and its 16 subranges. Use them to \
                           compare members: equal hashes mean equal data.";
        OperationSpec::new(id, summary, description)
            .tag(tag::CLUSTER)
            .json_response::<api::TreeRange>("The range.")
            .problems(&[STATUS_PROBLEMS, &[BadPath, NotReady, Stopped]])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_path_round_trips_and_rejects_non_hex() {
        for text in ["", "0", "f", "00a0", "0123456789abcdef", "ffffffffffffffff"] {
            assert_eq!(parse_path(text).unwrap().to_hex(), text);
        }
        for text in ["g", "+1", "0x1", " 1", "00000000000000000", "\u{e9}", "1/2", "-1"] {
            assert_eq!(parse_path(text).unwrap_err().kind, ProblemKind::BadPath, "{text}");
        }
    }
}
