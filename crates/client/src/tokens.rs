//! Access tokens, for nodes that ask clients for one.

use std::time::Duration;

use api::TokensView;
use hyper::Method;

use crate::endpoint::url_encode;
use crate::send::Call;
use crate::{Client, Error};

/// What a new access token is to allow. Any may see the cluster and its metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessTokenOptions {
    /// How the keys begin that it may read, percent-encoded; an empty text is for all keys.
    pub read: Vec<String>,
    /// How the keys begin that it may write and delete.
    pub write: Vec<String>,
    /// Whether it may do everything.
    pub admin: bool,
    /// After how long it ends by itself, in whole milliseconds. `None`: it does not.
    pub ttl: Option<Duration>,
}

/// An access token, as a node shows it. Moments are RFC 3339.
pub type AccessToken = api::AccessToken<String>;
/// A token that was just made. Its `token` is for [`crate::ClientOptions::token`]; nobody can ask for it again.
pub type NewAccessToken = api::NewAccessToken<String>;

impl Client {
    /// All access tokens that hold, by name.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn tokens(&self) -> Result<Vec<AccessToken>, Error> {
        let view: TokensView = self.send(Call::new(Method::GET, "/v1/tokens")).await?.json()?;
        Ok(view.tokens)
    }

    /// Makes an access token of this name.
    ///
    /// # Errors
    /// Any [`Error`]; a [`crate::Problem`] `token-exists` where there is one.
    pub async fn make_token(
        &self,
        name: &str,
        options: &AccessTokenOptions,
    ) -> Result<NewAccessToken, Error> {
        let AccessTokenOptions { read, write, admin, ttl } = options;
        let mut body = serde_json::json!({ "name": name, "read": read, "write": write, "admin": admin });
        if let (Some(ttl), Some(fields)) = (ttl, body.as_object_mut()) {
            fields.insert("ttl".to_owned(), format!("{}ms", ttl.as_millis()).into());
        }
        self.post_json("/v1/tokens", &body).await
    }

    /// Revokes an access token: the node that answers refuses it from now on, and every other once it has heard of it.
    ///
    /// # Errors
    /// Any [`Error`]; a [`crate::Problem`] `no-such-token` where there is none.
    pub async fn revoke_token(&self, name: &str) -> Result<(), Error> {
        self.send(Call::new(Method::DELETE, format!("/v1/tokens/{}", url_encode(name.as_bytes()))))
            .await
            .map(drop)
    }
}
