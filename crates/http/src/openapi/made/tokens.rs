//! Access tokens, where a node asks for them.

use api::{NewAccessToken, TokensView};
use axum::http::StatusCode;
use utoipa::openapi::HttpMethod::{Delete, Get, Post};
use utoipa::openapi::schema::ArrayBuilder;

use super::describe::{At, Described, json, json_like};
use super::many::object;
use super::members::{FIELDS, VIEW};
use super::parameters as take;
use crate::problem::ProblemKind::*;
use crate::tokens::PREFIXES_MAX;

/// Under which heading these stand.
pub(super) const TAG: &str = "access tokens";

pub(super) fn operations() -> Vec<At> {
    vec![
        At("/v1/tokens", Get, list()),
        At("/v1/tokens", Post, make()),
        At("/v1/tokens/{name}", Delete, revoke()),
    ]
}

fn list() -> Described {
    Described::new(
        "tokens",
        "List the access tokens",
        "Those that hold, by name. Their secrets are kept nowhere.",
    )
    .tag(TAG)
    .shows::<TokensView>("The tokens.")
    .refuses(&[VIEW, &[NotReady, Stopped]])
}

fn make() -> Described {
    let about = "For `Authorization: Bearer`, at every node of the cluster that asks for tokens. Any token may see the cluster and \
                 its metrics; `read` and `write` say how the keys begin that it may read, and write or delete.";
    let prefixes = || ArrayBuilder::new().items(take::key()).max_items(Some(PREFIXES_MAX));
    let body = object()
        .property("name", take::token_name())
        .required("name")
        .property("read", prefixes())
        .property("write", prefixes())
        .property("admin", take::boolean())
        .property("ttl", take::duration());
    Described::new("makeToken", "Make an access token", about)
        .tag(TAG)
        .reads(
            "An empty text among the beginnings is for all keys. `ttl`: it ends by itself.",
            [json_like(body)],
        )
        .answers(
            StatusCode::CREATED,
            "The token. Nobody can ask for it again.",
            &[],
            [json::<NewAccessToken>()],
        )
        .refuses(&[VIEW, FIELDS, &[BadTtl, TokenExists, NotReady, Stopped, DiskNearlyFull]])
}

fn revoke() -> Described {
    let about = "This node refuses it from now on, and every other as soon as that has come there.";
    Described::new("revokeToken", "Revoke an access token", about)
        .tag(TAG)
        .takes([take::token_in_path()])
        .answers(StatusCode::NO_CONTENT, "It is revoked.", &[], [])
        .refuses(&[VIEW, &[NoSuchToken, NotReady, Stopped]])
}
