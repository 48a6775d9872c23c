//! The interface to a member's roster of followers.

use std::time::Duration;

use api::{FollowersForgotten, FollowersWaited, RosterFilter, RosterView};
use futures_util::future::BoxFuture;

use crate::ServiceError;

/// The maximum number of followers in a response.
pub const ROSTER_PAGE_MAX: usize = 1_000;

/// The default asks only for the counts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RosterRequest {
    pub filter: RosterFilter,
    /// A name, or the `next` of the previous page.
    pub start: String,
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowersWaitRequest {
    pub filter: RosterFilter,
    pub timeout: Duration,
    pub ignores_unnamed: bool,
}

pub trait RosterService: Send + Sync {
    fn list(&self, request: &RosterRequest) -> RosterView;

    /// Waits until the selected followers have all writes that a majority has now. A timeout is not an error.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`] if the member stops.
    fn wait(&self, request: FollowersWaitRequest) -> BoxFuture<'_, Result<FollowersWaited, ServiceError>>;

    /// Removes the named followers unless they are running, and with `all_missing` every missing one.
    fn forget(&self, names: Vec<String>, all_missing: bool) -> BoxFuture<'_, FollowersForgotten>;
}
