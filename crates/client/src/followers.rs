//! Followers, which are read-only replicas that are not members of the cluster.

use api::{FollowersReset, FollowersView};
use hyper::Method;
use model::ClusterId;

use crate::send::PreparedRequest;
use crate::{Client, Error};

impl Client {
    /// Returns the counts of connected followers and the responding node's child slots. If that node is a
    /// follower, the result also describes its upstream.
    ///
    /// # Errors
    /// Returns a [`crate::Problem`] with status 404 if the node runs a version without followers.
    pub async fn followers(&self) -> Result<FollowersView, Error> {
        self.send(PreparedRequest::new(Method::GET, "/v1/followers")).await?.json()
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
