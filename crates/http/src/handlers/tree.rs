//! The handler for `/v1/tree`, which exposes the Merkle tree's hashes to operators and tools.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use service::Service;

use crate::problem::Problem;
use crate::request::extensions::AdmittedRequest;
use crate::request::target::{NoQuery, parse_tree_path};
use crate::response::json_response;
use crate::state::app::App;

/// Returns this node's entry counts and hashes for a range of tokens.
pub(crate) async fn tree<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let digits = uri.path().strip_prefix("/v1/tree").unwrap_or_default();
    let path = parse_tree_path(digits.strip_prefix('/').unwrap_or_default())?;
    let as_of = app.follower_as_of();
    Ok(as_of.add_to(json_response(&app.service.admin(&access)?.tree_range(path).await?)?))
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
            .problems(&[STATUS_PROBLEMS, &[BadTreePath, OutsideScope, NotReady, WritesStopped]])
    }
}
