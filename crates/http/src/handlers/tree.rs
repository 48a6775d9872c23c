//! The handler for `/v1/tree`, which exposes the Merkle tree's hashes to operators and tools.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use service::{Service, TreePath};

use crate::problem::{Problem, ProblemKind};
use crate::request::target::NoQuery;
use crate::router::middleware::AdmittedRequest;
use crate::state::app::{App, json_response};

/// The number of hexadecimal digits in a token (a key's 64-bit hash position).
const TOKEN_HEX_DIGITS: usize = 16;

/// Returns this node's entry counts and hashes for a range of tokens.
pub(crate) async fn tree<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let digits = uri.path().strip_prefix("/v1/tree").unwrap_or_default();
    let path = parse_path(digits.strip_prefix('/').unwrap_or_default())?;
    let as_of = app.follower_as_of();
    Ok(as_of.add_to(json_response(&app.service.tree_range(&access, path).await?)?))
}

/// Parses the hexadecimal prefix that identifies a range of tokens. An empty prefix means all tokens.
pub(crate) fn parse_path(digits: &str) -> Result<TreePath, Problem> {
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex || digits.len() > TOKEN_HEX_DIGITS {
        let detail = "The path after /v1/tree/ must be 0 to 16 hexadecimal digits, the prefix of a token \
                      range. Start at /v1/tree, and append the digit of a subrange to descend into it.";
        return Err(Problem::new(ProblemKind::BadTreePath, detail));
    }
    let value = u64::from_str_radix(digits, 16).unwrap_or(0);
    Ok(TreePath { digit_count: digits.len() as u8, value })
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/tree", Get, tree_operation("tree", "Get the hash of all data on this node")),
            Endpoint(
                "/v1/tree/{path}",
                Get,
                tree_operation("treePart", "Get the hash of a range of tokens")
                    .parameters([params::tree_path()]),
            ),
        ]
    }

    fn tree_operation(id: &str, summary: &str) -> OperationSpec {
        let description = "Returns counts and keyed hashes for a range and its 16 subranges. Use them to \
                           compare members: equal hashes mean equal data.";
        OperationSpec::new(id, summary, description)
            .tag(tag::CLUSTER)
            .response(StatusCode::OK, "The range.", &[FOLLOWER_AS_OF], [json::<api::TreeRange>()])
            .problems(&[STATUS_PROBLEMS, &[BadTreePath, NotReady, WritesStopped]])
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
            assert_eq!(parse_path(text).unwrap_err().kind, ProblemKind::BadTreePath, "{text}");
        }
    }
}
