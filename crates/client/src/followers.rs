//! Followers, which are read-only replicas that are not members of the cluster.

use std::time::{Duration, Instant};

use api::{FollowersForgotten, FollowersReset, FollowersView, FollowersWaited, RosterFilter, RosterView};
use hyper::Method;
use model::ClusterId;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::proxy_timeout::{shorter_wait, was_cut};
use crate::send::PreparedRequest;

impl Client {
    /// Returns the counts of connected followers and the responding node's child slots. If that node is a
    /// follower, the result also describes its upstream.
    pub async fn followers(&self) -> Result<FollowersView, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/followers")).await?.json()
    }

    /// Returns up to `limit` followers by name, at most 1,000. `start` is empty, or the `next` of the previous page.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `member-required` if the responding node is a follower.
    pub async fn roster(
        &self,
        filter: &RosterFilter,
        start: &str,
        limit: usize,
    ) -> Result<RosterView, Error> {
        let target = format!(
            "/v1/followers/roster?{}start={}&limit={limit}",
            to_query(filter),
            url_encode(start.as_bytes())
        );
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }

    /// Waits up to `timeout`, at most an hour, until the selected followers have all writes that a majority of the members
    /// has now. A timeout is not an error, so check [`FollowersWaited::complete`]. Connected followers that the
    /// roster lacks keep the wait from completing, unless `ignore_unnamed` is set. If a proxy cuts the wait, it continues in
    /// shorter steps, each of which also covers the writes since the call.
    ///
    /// # Errors
    /// Same as [`Client::roster`].
    pub async fn wait_for_followers(
        &self,
        filter: &RosterFilter,
        timeout: Duration,
        ignore_unnamed: bool,
    ) -> Result<FollowersWaited, Error> {
        let (filter, called_at, mut wait) = (to_query(filter), Instant::now(), timeout);
        let remaining = || timeout.saturating_sub(called_at.elapsed());
        loop {
            let millis = wait.as_millis();
            let started_at = Instant::now();
            let endpoint = self.endpoint_in_use()?;
            let target =
                format!("/v1/followers/wait?{filter}timeout={millis}ms&ignore_unnamed={ignore_unnamed}");
            let result = self
                .send(PreparedRequest {
                    long_poll_timeout: wait,
                    ..PreparedRequest::new(Method::GET, target)
                })
                .await;
            match result.and_then(|response| response.json::<FollowersWaited>()) {
                Err(error) if was_cut(&error, started_at, wait) => wait = shorter_wait(started_at.elapsed()),
                Ok(waited)
                    if !waited.complete
                        && started_at.elapsed() >= wait / 2
                        && wait < timeout
                        && !remaining().is_zero() => {}
                result => return result,
            }
            // If another endpoint has answered, the cause was not a timeout.
            let limit = if self.endpoint_in_use()? == endpoint { wait } else { timeout };
            wait = limit.min(remaining()).max(Duration::from_millis(1));
        }
    }

    /// Removes the named followers from the roster unless they are running, and with `all_missing` every missing one.
    ///
    /// # Errors
    /// Same as [`Client::roster`].
    pub async fn forget_followers(
        &self,
        names: &[String],
        all_missing: bool,
    ) -> Result<FollowersForgotten, Error> {
        self.post_json("/v1/followers/forget", &serde_json::json!({ "names": names, "missing": all_missing }))
            .await
    }

    /// Makes every follower download all data again and drop the data that the cluster does not have. The
    /// followers of the cluster `replaces` switch to this cluster if their seeds lead to it.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] of type `member-required` if the responding node is a follower.
    pub async fn reset_followers(&self, replaces: Option<ClusterId>) -> Result<FollowersReset, Error> {
        let body = match replaces {
            Some(cluster) => serde_json::json!({ "replaces": cluster.to_string() }),
            None => serde_json::json!({}),
        };
        self.post_json("/v1/followers/reset", &body).await
    }
}

fn to_query(filter: &RosterFilter) -> String {
    filter.parameters().map(|(name, value)| format!("{name}={}&", url_encode(value.as_bytes()))).collect()
}
