//! `/v1/tree`: digests of ranges of the data, for people and tools.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use model::Key;

use crate::app::{App, json_response};
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::NoQuery;

/// Hexadecimal digits that a token has.
const DIGITS_MAX: usize = 16;

/// A range of tokens: all that begin with the same hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreePath {
    /// How many digits: 0 to 16. None is everything.
    pub digits: u8,
    /// The digits as a number.
    pub value: u64,
}

impl TreePath {
    /// As text: the digits.
    pub fn to_hex(self) -> String {
        match self.digits {
            0 => String::new(),
            digits => format!("{:0width$x}", self.value, width = usize::from(digits)),
        }
    }
}

/// Where two members differ in one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeComparison {
    /// The other member's name.
    pub peer: String,
    /// The range.
    pub path: TreePath,
    /// All of it.
    pub total: RangeComparison,
    /// Its 16 parts, in the order of their next digit; none where the path has all 16 digits.
    pub parts: Vec<RangeComparison>,
    /// The keys that differ, in key order; `None` where there are too many entries on a side.
    pub differing_keys: Option<Vec<KeyDifference>>,
}

/// How much two members hold of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeComparison {
    /// Entries of the answering node.
    pub local_entries: u64,
    /// Entries of the other member.
    pub remote_entries: u64,
    /// Whether they are the same.
    pub equal: bool,
}

/// A key under which two members hold different things.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDifference {
    /// The key.
    pub key: Key,
    /// Whether the answering node has an entry, a remembered delete included.
    pub on_local: bool,
    /// Whether the other member has one.
    pub on_remote: bool,
}

/// What this node holds in a range.
pub(crate) async fn tree<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    uri: Uri,
) -> Result<Response, Problem> {
    let digits = uri.path().strip_prefix("/v1/tree").unwrap_or_default();
    let path = parse_path(digits.strip_prefix('/').unwrap_or_default())?;
    json_response(&app.service.tree_range(path).await?)
}

/// A range by its digits.
pub(crate) fn parse_path(digits: &str) -> Result<TreePath, Problem> {
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex || digits.len() > DIGITS_MAX {
        let detail = "What follows /v1/tree/ is 0 to 16 hexadecimal digits: those that the tokens of a range begin \
                      with. Begin with /v1/tree, and put the place of a part behind its path.";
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
            Endpoint("/v1/tree", Get, tree("tree", "Hash all that this node holds")),
            Endpoint(
                "/v1/tree/{path}",
                Get,
                tree("treePart", "Hash a range of tokens").parameters([take::tree_path()]),
            ),
        ]
    }

    fn tree(id: &str, summary: &str) -> OperationSpec {
        let description = "Counts and keyed hashes of a range and of its 16 parts, to compare members by: equal hashes mean equal data.";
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
