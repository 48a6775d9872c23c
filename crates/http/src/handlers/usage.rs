//! The handler for `/v1/usage`, which reports keys and bytes by folder.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use model::Key;
use service::{Service, USAGE_PAGE_KEYS_MAX, UsageRequest};

use crate::problem::Problem;
use crate::request::extensions::AdmittedRequest;
use crate::request::target::{Query, check_key_length};
use crate::response::json_response;
use crate::state::app::App;

/// Returns one page of the usage of a prefix.
pub(crate) async fn usage<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let mut query = Query::parse(uri.query(), &["prefix", "delimiter", "after"])?;
    let request = UsageRequest {
        prefix: check_key_length("prefix", query.take("prefix"))?.unwrap_or_default(),
        delimiter: check_key_length("delimiter", query.take("delimiter"))?.unwrap_or_else(|| b"/".to_vec()),
        // An empty cursor precedes every key.
        after: check_key_length("after", query.take("after"))?.and_then(|bytes| Key::new(bytes).ok()),
        limit: USAGE_PAGE_KEYS_MAX,
    };
    let as_of = app.follower_as_of();
    Ok(as_of.add_to(json_response(&app.service.usage(&access, request).await?)?))
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        let description = "Counts the keys that have an unexpired value on this node, and the bytes of those keys and their \
                           records. A page covers only some keys, so add up the pages until `next` is null.";
        let operation = OperationSpec::new("usage", "Get keys and bytes by folder", description)
            .tag(tag::BULK)
            .parameters(params::usage_params())
            .response(StatusCode::OK, "One page.", &[FOLLOWER_AS_OF], [json::<api::UsagePage>()])
            .problems(&[COMMON_PROBLEMS]);
        vec![Endpoint("/v1/usage", Get, operation)]
    }
}
