//! Management of the access tokens with which clients authenticate.

use std::time::Duration;

use api::{FollowRight, TokensView, WithFollowRight, WithReportRight, WithScope};
use hyper::Method;
use model::{Scope, prefix_to_percent};
use serde::Deserialize;

use crate::endpoint::url_encode;
use crate::send::PreparedRequest;
use crate::{Client, Error};

/// The permissions and lifetime of a new access token. Every token may read the cluster status and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessTokenOptions {
    /// The percent-encoded key prefixes that the token may read. An empty prefix matches all keys.
    pub read: Vec<String>,
    /// The key prefixes that the token may write and delete, in the same format as `read`.
    pub write: Vec<String>,
    /// Whether the token has all permissions.
    pub admin: bool,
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

    /// Returns all valid access tokens, ordered by name, each with its right to follow.
    pub async fn tokens_with_follow_rights(&self) -> Result<Vec<WithFollowRight<AccessToken>>, Error> {
        Ok(self.tokens_with_report_rights().await?.into_iter().map(|token| token.inner).collect())
    }

    /// Returns all valid access tokens, ordered by name, each with its rights to follow and to report.
    pub async fn tokens_with_report_rights(&self) -> Result<Vec<WithReportRight<AccessToken>>, Error> {
        Ok(self.tokens_with_scopes().await?.into_iter().map(|token| token.inner).collect())
    }

    /// Like [`Client::tokens_with_report_rights`], but also returns each token's scope. A member that runs a version
    /// without scopes omits the tokens that have one.
    pub async fn tokens_with_scopes(&self) -> Result<Vec<WithScope<WithReportRight<AccessToken>>>, Error> {
        #[derive(Deserialize)]
        struct Response {
            tokens: Vec<WithScope<WithReportRight<AccessToken>>>,
        }
        let response: Response = self.send(PreparedRequest::new(Method::GET, "/v1/tokens")).await?.json()?;
        Ok(response.tokens)
    }

    /// Creates an access token with the given name.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `token-exists` if the name is already in use.
    pub async fn make_token(
        &self,
        name: &str,
        options: &AccessTokenOptions,
    ) -> Result<NewAccessToken, Error> {
        self.post_json("/v1/tokens", &token_request(name, options).into()).await
    }

    /// Creates an access token with which a follower replicates all data. Such a token cannot have the
    /// `write` or `admin` permission.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `token-exists` if the name is already in use, or with status 400
    /// if `options` allows writes or the node runs a version without followers.
    pub async fn make_follow_token(
        &self,
        name: &str,
        right: FollowRight,
        options: &AccessTokenOptions,
    ) -> Result<WithFollowRight<NewAccessToken>, Error> {
        let mut body = token_request(name, options);
        body.insert("follow".to_owned(), serde_json::json!(right));
        self.post_json("/v1/tokens", &body.into()).await
    }

    /// Creates an access token that may also send reports for the bundles that it can read.
    ///
    /// # Errors
    /// Same as [`Client::make_follow_token`]. A node that runs a version without reports returns a
    /// [`crate::Problem`] of type `unknown-field`, and creates nothing.
    pub async fn make_report_token(
        &self,
        name: &str,
        follow: Option<FollowRight>,
        options: &AccessTokenOptions,
    ) -> Result<WithReportRight<NewAccessToken>, Error> {
        let mut body = token_request(name, options);
        body.extend(follow.map(|right| ("follow".to_owned(), serde_json::json!(right))));
        body.insert("report".to_owned(), true.into());
        self.post_json("/v1/tokens", &body.into()).await
    }

    /// Creates an access token with which a follower replicates only the keys in `scope`. With `report`, it may also send
    /// reports for the bundles that it can read.
    ///
    /// # Errors
    /// Same as [`Client::make_follow_token`]. A node that runs a version without scopes returns a [`crate::Problem`] of
    /// type `unknown-field`, and creates nothing.
    pub async fn make_scoped_token(
        &self,
        name: &str,
        right: FollowRight,
        scope: &Scope,
        report: bool,
        options: &AccessTokenOptions,
    ) -> Result<WithScope<WithReportRight<NewAccessToken>>, Error> {
        let mut body = token_request(name, options);
        body.insert("follow".to_owned(), serde_json::json!(right));
        body.insert("scope".to_owned(), scope.prefixes().map(prefix_to_percent).collect());
        body.insert("report".to_owned(), report.into());
        self.post_json("/v1/tokens", &body.into()).await
    }

    /// Gives an access token a new secret. Its previous secrets stay valid for at most `overlap`, which defaults to
    /// 24 hours. `ttl` defaults to the lifetime of the previous secret.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `no-such-token` if no valid token has this name, `too-few-members` if the
    /// node reaches no majority, or `no-such-route` if it runs a version without rotation. The token is then unchanged.
    pub async fn rotate_token(
        &self,
        name: &str,
        overlap: Option<Duration>,
        ttl: Option<Duration>,
    ) -> Result<WithReportRight<NewAccessToken>, Error> {
        Ok(self.rotate_token_with_scope(name, overlap, ttl).await?.inner)
    }

    /// Like [`Client::rotate_token`], but also returns the token's scope, which stays the same. A member that runs a
    /// version without scopes returns `no-such-token` for a token that has one.
    pub async fn rotate_token_with_scope(
        &self,
        name: &str,
        overlap: Option<Duration>,
        ttl: Option<Duration>,
    ) -> Result<WithScope<WithReportRight<NewAccessToken>>, Error> {
        let fields = [("overlap", overlap), ("ttl", ttl)].into_iter();
        let body =
            fields.filter_map(|(field, time)| Some((field, format!("{}ms", time?.as_millis())))).collect();
        self.post_json(&format!("/v1/tokens/{}/rotate", url_encode(name.as_bytes())), &body).await
    }

    /// Revokes an access token. The responding node rejects the token immediately, and the other nodes do so
    /// once the revocation has replicated to them.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `no-such-token` if no token has this name, or `too-few-members` if the
    /// node has no such token and reaches no majority.
    pub async fn revoke_token(&self, name: &str) -> Result<(), Error> {
        self.revoke_token_with_warning(name).await.map(drop)
    }

    /// Like `revoke_token`, but returns the node's warning if no majority has confirmed the revocation. A rotation at
    /// other members can then give the token a new secret.
    pub async fn revoke_token_with_warning(&self, name: &str) -> Result<Option<String>, Error> {
        let target = format!("/v1/tokens/{}", url_encode(name.as_bytes()));
        let response = self.send(PreparedRequest::new(Method::DELETE, target)).await?;
        Ok(response.headers.get("mangrove-warning").and_then(|text| text.to_str().ok()).map(str::to_owned))
    }
}

/// Returns the fields of a request that creates a token.
fn token_request(name: &str, options: &AccessTokenOptions) -> serde_json::Map<String, serde_json::Value> {
    let AccessTokenOptions { read, write, admin, ttl } = options;
    let mut fields = serde_json::Map::new();
    fields.insert("name".to_owned(), name.into());
    fields.insert("read".to_owned(), read.as_slice().into());
    fields.insert("write".to_owned(), write.as_slice().into());
    fields.insert("admin".to_owned(), (*admin).into());
    if let Some(ttl) = ttl {
        fields.insert("ttl".to_owned(), format!("{}ms", ttl.as_millis()).into());
    }
    fields
}
