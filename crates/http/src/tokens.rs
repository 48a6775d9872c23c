//! `/v1/tokens`: who may come in over HTTP, and may do what.

use std::sync::Arc;
use std::time::Duration;

use api::TokensView;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use model::prefix_from_percent;

use crate::access::Rights;
use crate::app::{App, json};
use crate::body::{Fields, JsonBody, bad};
use crate::options::parse_ttl;
use crate::problem::{Problem, ProblemKind, bad_ttl};
use crate::service::Service;
use crate::target::NoQuery;

/// The longest name of an access token, in bytes.
pub const TOKEN_NAME_BYTES_MAX: usize = 63;

/// Prefixes that a token may have of each kind.
const PREFIXES_MAX: usize = 16;

/// An access token that is to be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRequest {
    /// Its name: 1 to [`TOKEN_NAME_BYTES_MAX`] letters, digits, `.`, `_` and `-`, the first one not `.`.
    pub name: String,
    /// What it is to allow. Every token may see the cluster and its metrics.
    pub rights: Rights,
    /// After how long it ends by itself. `None`: it does not.
    pub ttl: Option<Duration>,
}

/// Lists the access tokens that hold.
pub(crate) async fn tokens<S: Service>(_: Asks, State(app): State<Arc<App<S>>>) -> Result<Response, Problem> {
    json(&TokensView { tokens: app.service.tokens().await? })
}

/// Makes one.
pub(crate) async fn make<S: Service>(
    _: Asks,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let fields = Fields::parse(&body, &["name", "read", "write", "admin", "ttl"])?;
    let mut response = json(&app.service.make_token(request(fields)?).await?)?;
    *response.status_mut() = StatusCode::CREATED;
    // It is a secret.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Revokes one.
pub(crate) async fn revoke<S: Service>(
    _: Asks,
    State(app): State<Arc<App<S>>>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let name = uri.path().strip_prefix("/v1/tokens/").unwrap_or_default();
    app.service.revoke_token(name.to_owned()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A node that asks for access tokens: others have none.
pub(crate) struct Asks;

impl<S: Service> FromRequestParts<Arc<App<S>>> for Asks {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App<S>>) -> Result<Self, Problem> {
        NoQuery::from_request_parts(parts, app).await?;
        if app.options.tokens {
            return Ok(Asks);
        }
        let detail = "This node asks for no access tokens, so anybody could make one here. Start it with --require-token, or \
                      ask a node that was.";
        Err(Problem::new(ProblemKind::Forbidden, detail))
    }
}

fn request(mut fields: Fields) -> Result<TokenRequest, Problem> {
    let name = fields.text("name", "web")?;
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    // Clients fold `.` and `..` away in a path, so that such a token could not be revoked.
    let has_length = (1..=TOKEN_NAME_BYTES_MAX).contains(&name.len());
    if !has_length || !name.bytes().all(allowed) || name.starts_with('.') {
        return Err(bad(format!(
            "'name' is 1 to {TOKEN_NAME_BYTES_MAX} letters of A-Z and a-z, digits, '.', '_' and '-', and begins with no '.'. Send \
             {{\"name\": \"web\"}}."
        )));
    }
    let rights = Rights {
        read: prefixes(&mut fields, "read")?,
        write: prefixes(&mut fields, "write")?,
        admin: fields.flag("admin")?,
    };
    let ttl = fields.optional_text("ttl")?.map(|text| parse_ttl(&text)).transpose();
    let ttl = ttl.map_err(|wrong| bad_ttl(&wrong.to_string()))?;
    Ok(TokenRequest { name, rights, ttl })
}

fn prefixes(fields: &mut Fields, name: &str) -> Result<Vec<Vec<u8>>, Problem> {
    let texts = fields.texts(name)?;
    if texts.len() > PREFIXES_MAX {
        return Err(bad(format!(
            "'{name}' has at most {PREFIXES_MAX} beginnings of keys. Make several tokens."
        )));
    }
    let wrong = |error| bad(format!("'{name}' says how keys begin, percent-encoded: {error}."));
    texts.iter().map(|text| prefix_from_percent(text).map_err(wrong)).collect()
}

#[cfg(test)]
pub(crate) mod described {
    use super::PREFIXES_MAX;
    use crate::openapi::describe::*;
    use api::{NewAccessToken, TokensView};
    use utoipa::openapi::schema::ArrayBuilder;

    pub(crate) fn operations() -> Vec<At> {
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
        .tag(tag::TOKENS)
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
            .tag(tag::TOKENS)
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
            .tag(tag::TOKENS)
            .takes([take::token_in_path()])
            .answers(StatusCode::NO_CONTENT, "It is revoked.", &[], [])
            .refuses(&[VIEW, &[NoSuchToken, NotReady, Stopped]])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::AccessToken;
    use crate::view::{Moment, NewAccessToken};

    fn read(body: &str) -> Result<TokenRequest, Problem> {
        request(Fields::parse(body.as_bytes(), &["name", "read", "write", "admin", "ttl"]).unwrap())
    }

    #[test]
    fn a_token_has_a_name_and_allows_what_begins_so() {
        let request = read(r#"{"name":"web","read":["","a%2F"],"write":["app/"],"ttl":"90d"}"#).unwrap();
        let rights =
            Rights { read: vec![vec![], b"a/".to_vec()], write: vec![b"app/".to_vec()], admin: false };
        let ttl = Some(Duration::from_secs(90 * 24 * 3600));
        assert_eq!(request, TokenRequest { name: "web".into(), rights, ttl });
        for (body, kind) in [
            (r#"{"read":[""]}"#, ProblemKind::BadField),
            (r#"{"name":"","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"a b","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"..","admin":true}"#, ProblemKind::BadField),
            (r#"{"name":"a","read":"app/"}"#, ProblemKind::BadField),
            (r#"{"name":"a","read":["%"]}"#, ProblemKind::BadField),
            (r#"{"name":"a","admin":true,"ttl":"soon"}"#, ProblemKind::BadTtl),
        ] {
            assert_eq!(read(body).unwrap_err().kind, kind, "{body}");
        }
    }

    #[test]
    fn a_new_token_shows_itself_in_json_alone() {
        let (name, made) = ("a".into(), Some(Moment(0)));
        let view =
            AccessToken { name, read: vec!["".into()], write: vec![], admin: false, made, expires: None };
        let made = NewAccessToken { view, token: "the secret".into() };
        assert!(!format!("{made:?}").contains("secret"));
        let json = serde_json::to_value(&made).unwrap();
        let wanted = serde_json::json!({
            "name": "a", "read": [""], "write": [], "admin": false, "made": "1970-01-01T00:00:00.000Z", "expires": null,
            "token": "the secret",
        });
        assert_eq!(json, wanted);
    }
}
