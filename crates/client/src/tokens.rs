//! Management of the access tokens with which clients authenticate.

use std::time::Duration;

use api::{FollowRight, TokensView};
use hyper::Method;
use model::Scope;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::send::PreparedRequest;

/// The permissions and lifetime of a new access token. Every token may read the cluster status and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessTokenOptions {
    /// The percent-encoded key prefixes that the token may read. An empty prefix matches all keys.
    pub read: Vec<String>,
    /// The key prefixes that the token may write and delete, in the same format as `read`.
    pub write: Vec<String>,
    /// Whether the token has all permissions.
    pub admin: bool,
    /// The token's right to replicate data as a follower. It cannot be combined with `write` or `admin`.
    pub follow: Option<FollowRight>,
    /// The key prefixes to which `follow` is limited, or `None` for all data.
    pub scope: Option<Scope>,
    /// Whether the token may send reports for the bundles that it can read.
    pub report: bool,
    /// The token's lifetime in whole milliseconds, or `None` if it never expires.
    pub ttl: Option<Duration>,
}

/// The name and permissions of an access token, without its secret. Times are in RFC 3339 format.
pub type AccessToken = api::AccessToken<String>;
/// A newly created access token. Its `token` field is the secret for [`crate::ClientOptions::token`], and
/// cannot be retrieved again.
pub type NewAccessToken = api::NewAccessToken<String>;

impl Client {
    /// Returns all valid access tokens, ordered by name.
    pub async fn tokens(&self) -> Result<Vec<AccessToken>, Error> {
        let view: TokensView = self.send(PreparedRequest::new(Method::GET, "/v1/tokens")).await?.json()?;
        Ok(view.tokens)
    }

    /// Creates an access token with the given name.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `token-exists` if the name is already in use, or with status 400
    /// if the permissions cannot be combined.
    pub async fn make_token(
        &self,
        name: &str,
        options: &AccessTokenOptions,
    ) -> Result<NewAccessToken, Error> {
        self.post_json("/v1/tokens", &token_request(name, options).into()).await
    }

    /// Gives an access token a new secret. Its previous secrets stay valid for at most `overlap`, which defaults to
    /// 24 hours. `ttl` defaults to the lifetime of the previous secret.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `no-such-token` if no valid token has this name, or `too-few-members` if the
    /// node reaches no majority. The token is then unchanged.
    pub async fn rotate_token(
        &self,
        name: &str,
        overlap: Option<Duration>,
        ttl: Option<Duration>,
    ) -> Result<NewAccessToken, Error> {
        let fields = [("overlap", overlap), ("ttl", ttl)].into_iter();
        let body =
            fields.filter_map(|(field, time)| Some((field, format!("{}ms", time?.as_millis())))).collect();
        self.post_json(&format!("/v1/tokens/{}/rotate", url_encode(name.as_bytes())), &body).await
    }

    /// Revokes an access token. The responding node rejects the token immediately, and the other nodes do so
    /// once the revocation has replicated to them.
    ///
    /// Returns the node's warning if no majority has confirmed the revocation. A rotation at other members can then give
    /// the token a new secret.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `no-such-token` if no token has this name, or `too-few-members` if the
    /// node has no such token and reaches no majority.
    pub async fn revoke_token(&self, name: &str) -> Result<Option<String>, Error> {
        let target = format!("/v1/tokens/{}", url_encode(name.as_bytes()));
        let response = self.send(PreparedRequest::new(Method::DELETE, target)).await?;
        Ok(response.headers.get("mangrove-warning").and_then(|text| text.to_str().ok()).map(str::to_owned))
    }
}

/// Returns the fields of a request that creates a token.
fn token_request(name: &str, options: &AccessTokenOptions) -> serde_json::Map<String, serde_json::Value> {
    let AccessTokenOptions { read, write, admin, follow, scope, report, ttl } = options;
    let mut fields = serde_json::Map::new();
    fields.insert("name".to_owned(), name.into());
    fields.insert("read".to_owned(), read.as_slice().into());
    fields.insert("write".to_owned(), write.as_slice().into());
    fields.insert("admin".to_owned(), (*admin).into());
    if let Some(right) = follow {
        fields.insert("follow".to_owned(), serde_json::json!(right));
    }
    if let Some(scope) = scope {
        fields.insert("scope".to_owned(), scope.encoded_prefixes().into());
    }
    fields.insert("report".to_owned(), (*report).into());
    if let Some(ttl) = ttl {
        fields.insert("ttl".to_owned(), format!("{}ms", ttl.as_millis()).into());
    }
    fields
}
