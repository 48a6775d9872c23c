//! Handlers for `/v1/tokens`, which list, create, rotate and revoke access tokens.

use std::sync::Arc;
use std::time::Duration;

use api::FollowRight;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use model::{Scope, prefix_from_percent};
use service::{
    AccessTokenRequest, NewAccessToken, Rights, Service, ServiceError, check_access_token_name,
    check_prefix_count,
};

use crate::problem::{Problem, ProblemKind, bad_ttl};
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields, LargeJsonBody, bad_field};
use crate::request::options::parse_duration;
use crate::request::target::NoQuery;
use crate::response::json_response;
use crate::state::app::App;

/// The fields of a request to create an access token.
const FIELDS: &[&str] = &["name", "read", "write", "admin", "follow", "scope", "report", "ttl"];

const DEFAULT_OVERLAP: Duration = Duration::from_secs(24 * 60 * 60);

const UNCONFIRMED_REVOCATION: &str = "No majority has confirmed the revocation, so other members may still \
    accept the token, and a rotation there can give it a new secret. Repeat it at a member that reaches a majority.";

/// Lists the valid access tokens.
pub(crate) async fn list<S: Service>(
    _: MayManageAccessTokens,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&api::TokensView { tokens: app.service.admin(&access)?.list_access_tokens().await? })
}

/// Creates an access token.
pub(crate) async fn create<S: Service>(
    _: MayManageAccessTokens,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    LargeJsonBody(body): LargeJsonBody,
) -> Result<Response, Problem> {
    let request = parse_request(JsonFields::parse(&body, FIELDS)?)?;
    created_response(&app.service.admin(&access)?.create_access_token(request).await?)
}

/// Gives an access token a new secret.
pub(crate) async fn rotate<S: Service>(
    _: MayManageAccessTokens,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let name = uri.path().strip_prefix("/v1/tokens/").and_then(|rest| rest.strip_suffix("/rotate"));
    let mut fields = JsonFields::parse(&body, &["overlap", "ttl"])?;
    let overlap = take_duration(&mut fields, "overlap")?.unwrap_or(DEFAULT_OVERLAP);
    let ttl = take_duration(&mut fields, "ttl")?;
    let admin = app.service.admin(&access)?;
    let result = admin.rotate_access_token(name.unwrap_or_default().to_owned(), overlap, ttl);
    created_response(&result.await.map_err(rotation_problem)?)
}

/// Replaces the advice that applies only to ordinary keys.
fn rotation_problem(error: ServiceError) -> Problem {
    match error {
        ServiceError::TooManySiblings { limit } => Problem::new(
            ProblemKind::TooManySiblings,
            format!("The token already has {limit} valid secrets. Wait, or rotate it with an overlap of 0s."),
        ),
        error => error.into(),
    }
}

fn created_response(token: &NewAccessToken) -> Result<Response, Problem> {
    let mut response = json_response(token)?;
    *response.status_mut() = StatusCode::CREATED;
    // The response contains the secret, so it must not be cached.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Revokes an access token.
pub(crate) async fn revoke<S: Service>(
    _: MayManageAccessTokens,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = uri.path().strip_prefix("/v1/tokens/").unwrap_or_default();
    let is_confirmed =
        app.service.admin(&access)?.revoke_access_token(name.to_owned()).await.map_err(revocation_problem)?;
    let warning = (!is_confirmed).then_some([("mangrove-warning", UNCONFIRMED_REVOCATION)]);
    Ok((StatusCode::NO_CONTENT, warning, ()).into_response())
}

fn revocation_problem(error: ServiceError) -> Problem {
    match error {
        ServiceError::TooFewMembers { .. } | ServiceError::TooFewResponses { .. } => Problem::new(
            ProblemKind::TooFewMembers,
            "This member reaches no majority, so the token may still be valid at other members. Revoke it there, \
             or try again later.",
        ),
        error => error.into(),
    }
}

/// An extractor that checks whether the client may manage access tokens, before the request body is read. It
/// also rejects query parameters.
pub(crate) struct MayManageAccessTokens;

impl<S: Service> FromRequestParts<Arc<App<S>>> for MayManageAccessTokens {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App<S>>) -> Result<Self, Problem> {
        NoQuery::from_request_parts(parts, app).await?;
        app.service.check_can_manage_access_tokens(&AdmittedRequest::from_parts(parts)?.access)?;
        Ok(MayManageAccessTokens)
    }
}

fn parse_request(mut fields: JsonFields) -> Result<AccessTokenRequest, Problem> {
    // "web" is the example that the error message shows if the field is missing.
    let name = fields.take_string("name", "web")?;
    check_access_token_name(&name)?;
    let rights = Rights {
        read: parse_prefixes(&mut fields, "read")?,
        write: parse_prefixes(&mut fields, "write")?,
        admin: fields.take_bool("admin")?,
        follow: parse_follow_right(&mut fields)?,
        follow_scope: parse_scope(&mut fields)?,
        report: fields.take_bool("report")?,
    };
    if rights.follow_scope.is_some() && rights.follow.is_none() {
        return Err(bad_field("'scope' limits the right to follow. Add 'follow', or omit it.".to_owned()));
    }
    Ok(AccessTokenRequest { name, rights, ttl: take_duration(&mut fields, "ttl")? })
}

fn take_duration(fields: &mut JsonFields, name: &str) -> Result<Option<Duration>, Problem> {
    let duration = fields.take_optional_string(name)?.map(|text| parse_duration(&text)).transpose();
    duration.map_err(|error| bad_ttl(&error.to_string()))
}

fn parse_follow_right(fields: &mut JsonFields) -> Result<Option<FollowRight>, Problem> {
    match fields.take_optional_string("follow")?.as_deref() {
        None => Ok(None),
        Some("leaf") => Ok(Some(FollowRight::Leaf)),
        Some("relay") => Ok(Some(FollowRight::Relay)),
        Some(_) => {
            Err(bad_field("'follow' must be \"leaf\" or \"relay\". Send one of them, or omit it.".to_owned()))
        }
    }
}

/// An empty list is an error, because it must not stand for all data.
fn parse_scope(fields: &mut JsonFields) -> Result<Option<Scope>, Problem> {
    if !fields.contains("scope") {
        return Ok(None);
    }
    let scope = Scope::new(parse_prefixes(fields, "scope")?);
    scope.map(Some).map_err(|error| bad_field(format!("'scope' is invalid: {error}.")))
}

fn parse_prefixes(fields: &mut JsonFields, name: &'static str) -> Result<Vec<Vec<u8>>, Problem> {
    let encoded = fields.take_string_list(name)?;
    check_prefix_count(name, encoded.len())?;
    let to_problem =
        |error| bad_field(format!("'{name}' must contain percent-encoded key prefixes: {error}."));
    encoded.iter().map(|text| prefix_from_percent(text).map_err(to_problem)).collect()
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use api::{NewAccessToken, TokensView};
    use service::ACCESS_TOKEN_PREFIXES_MAX;
    use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/tokens", Get, list()),
            Endpoint("/v1/tokens", Post, create()),
            Endpoint("/v1/tokens/{name}", Delete, revoke()),
            Endpoint("/v1/tokens/{name}/rotate", Post, rotate()),
        ]
    }

    fn follow_schema() -> ObjectBuilder {
        params::string().enum_values(Some(["leaf", "relay"]))
    }

    fn list() -> OperationSpec {
        OperationSpec::new(
            "tokens",
            "List the access tokens",
            "Returns the valid tokens, sorted by name. Their secrets are not stored.",
        )
        .tag(tag::ACCESS_TOKENS)
        .json_response::<TokensView>("The tokens.")
        .problems(&[STATUS_PROBLEMS, &[MemberRequired, NotReady, WritesStopped]])
    }

    fn create() -> OperationSpec {
        let description = "Creates a token for `Authorization: Bearer` that is valid on every node of the \
                           cluster. Any token may read the cluster status and metrics. `read` lists the key \
                           prefixes that the token may read, and `write` lists those that it may write or \
                           delete. `follow` allows replicating all data, or the prefixes in `scope`, and cannot be combined \
                           with `write` or `admin`. `report` allows reports for the bundles that the token may read. \
                           Only nodes that require tokens enforce these rights.";
        let prefixes = || {
            ArrayBuilder::new()
                .items(params::percent_encoded_key_schema())
                .max_items(Some(ACCESS_TOKEN_PREFIXES_MAX))
        };
        let body = strict_object()
            .property("name", params::access_token_name_schema())
            .required("name")
            .property("read", prefixes())
            .property("write", prefixes())
            .property("admin", params::boolean())
            .property("follow", follow_schema())
            .property("scope", prefixes().min_items(Some(1)))
            .property("report", params::boolean())
            .property("ttl", params::duration_schema());
        OperationSpec::new("makeToken", "Create an access token", description)
            .tag(tag::ACCESS_TOKENS)
            .request_body(
                "An empty prefix matches all keys. With `ttl`, the token expires automatically.",
                [json_with_schema(body)],
            )
            .response(
                StatusCode::CREATED,
                "The token. Its secret cannot be retrieved again.",
                &[],
                [json::<NewAccessToken>()],
            )
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[BadTtl, AccessTokenExists, TooFewMembers],
                &[MemberRequired, NotReady, WritesStopped, DiskNearlyFull],
            ])
    }

    fn rotate() -> OperationSpec {
        let description = "Creates a new secret with the token's name and rights. The previous secrets stay valid \
                           for the overlap, unless they expire earlier. A majority of the members must be reachable.";
        let body = strict_object()
            .property("overlap", params::duration_schema())
            .property("ttl", params::duration_schema());
        OperationSpec::new("rotateToken", "Rotate an access token", description)
            .tag(tag::ACCESS_TOKENS)
            .parameters([params::access_token_name_in_path()])
            .request_body(
                "`overlap` defaults to 24 hours, and `ttl` to the lifetime of the previous secret.",
                [json_with_schema(body)],
            )
            .response(
                StatusCode::CREATED,
                "The token. Its secret cannot be retrieved again.",
                &[],
                [json::<NewAccessToken>()],
            )
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[BadTtl, NoSuchAccessToken, TooManySiblings, TooFewMembers],
                &[MemberRequired, NotReady, WritesStopped, DiskNearlyFull],
            ])
    }

    fn revoke() -> OperationSpec {
        let description = "This node rejects the token immediately, and other nodes do so once the \
                           revocation has replicated.";
        let warning = ("Mangrove-Warning", "What to do if no majority has confirmed the revocation.");
        OperationSpec::new("revokeToken", "Revoke an access token", description)
            .tag(tag::ACCESS_TOKENS)
            .parameters([params::access_token_name_in_path()])
            .response(StatusCode::NO_CONTENT, "The token was revoked.", &[warning], [])
            .problems(&[
                STATUS_PROBLEMS,
                &[NoSuchAccessToken, TooFewMembers, MemberRequired, NotReady, WritesStopped],
            ])
    }
}

#[cfg(test)]
mod tests {
    use api::{AccessToken, NewAccessToken};
    use service::UnixMillis;

    use super::*;

    fn parse(body: &str) -> Result<AccessTokenRequest, Problem> {
        parse_request(JsonFields::parse(body.as_bytes(), FIELDS).unwrap())
    }

    #[test]
    fn parses_and_validates_access_token_request() {
        let request = parse(r#"{"name":"web","read":["","a%2F"],"write":["app/"],"ttl":"90d"}"#).unwrap();
        let rights =
            Rights { read: vec![vec![], b"a/".to_vec()], write: vec![b"app/".to_vec()], ..Rights::default() };
        let ttl = Some(Duration::from_secs(90 * 24 * 3600));
        assert_eq!(request, AccessTokenRequest { name: "web".into(), rights, ttl });
        for (body, kind) in [
            (r#"{"read":[""]}"#, ProblemKind::BadField),
            (r#"{"name":"","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"a b","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"..","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"a","read":"app/"}"#, ProblemKind::BadField),
            (r#"{"name":"a","read":["%"]}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":"member"}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":true}"#, ProblemKind::BadField),
            (r#"{"name":"a","scope":["a/"]}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":"leaf","scope":[]}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":"leaf","scope":null}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":"leaf","scope":["a/",""]}"#, ProblemKind::BadField),
            (r#"{"name":"a","follow":"leaf","scope":["%00mangrove/"]}"#, ProblemKind::BadField),
            (r#"{"name":"a","admin":true,"ttl":"soon"}"#, ProblemKind::BadTtl),
        ] {
            assert_eq!(parse(body).unwrap_err().kind, kind, "{body}");
        }
    }

    #[test]
    fn secret_appears_in_json_but_not_in_debug_output() {
        let mut view = AccessToken::new("a".into());
        view.read = vec!["".into()];
        view.made = Some(UnixMillis(0));
        let new_token = NewAccessToken { view, token: "the secret".into() };
        assert!(!format!("{new_token:?}").contains("secret"));
        let json = serde_json::to_value(&new_token).unwrap();
        let expected = serde_json::json!({
            "name": "a", "read": [""], "write": [], "admin": false, "made": "1970-01-01T00:00:00.000Z",
            "expires": null, "token": "the secret",
        });
        assert_eq!(json, expected);
    }
}
