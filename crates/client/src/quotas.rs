//! Quotas, which limit the bytes under key prefixes. Only admins may manage them.

use std::time::Duration;

use api::QuotasView;
use hyper::Method;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::send::PreparedRequest;

/// A member responds within about this time even if it has not finished counting a prefix.
const RECOUNT_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Returns all quotas, with their usage at the responding member.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `member-required` if the responding node is a follower.
    pub async fn quotas(&self) -> Result<QuotasView, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/quotas")).await?.json()
    }

    /// Creates or changes the quota of `prefix`. Writes beyond it then fail with a [`crate::Problem`] of type
    /// `quota-exceeded`. The result lists only this quota.
    ///
    /// The responding member waits only a few seconds for its count of the prefix. See [`crate::QuotaView::counted`].
    ///
    /// # Errors
    /// Same as [`Client::quotas`]. The type is `too-many-quotas` if there are already 1,000, and `bad-parameter` if the prefix
    /// has more than 1,008 bytes. Nothing has changed in these cases.
    pub async fn set_quota(&self, prefix: &[u8], limit_bytes: u64) -> Result<QuotasView, Error> {
        let mut request = PreparedRequest::new(Method::PUT, quota_target(prefix))
            .header("content-type", "application/json")?;
        request.body = serde_json::json!({ "limit_bytes": limit_bytes }).to_string().into();
        request.long_poll_timeout = RECOUNT_TIMEOUT;
        self.send(request).await?.json()
    }

    /// Removes the quota of `prefix`.
    ///
    /// # Errors
    /// Same as [`Client::quotas`]. The type is `no-such-quota` if the responding member has no quota with exactly this prefix.
    pub async fn remove_quota(&self, prefix: &[u8]) -> Result<(), Error> {
        self.send(PreparedRequest::new(Method::DELETE, quota_target(prefix))).await.map(drop)
    }
}

fn quota_target(prefix: &[u8]) -> String {
    format!("/v1/quotas?prefix={}", url_encode(prefix))
}
