//! Whether the clients of a node must authenticate, and what they may do without a token.

use std::sync::Arc;

use tokio::sync::watch;

use crate::AccessError;

/// Whether the clients of a node must authenticate.
#[derive(Debug, Clone)]
pub enum AccessPolicy {
    /// Every client has admin rights.
    Open,
    /// A client has only the rights of its access token.
    RequireAccessToken,
    /// The policy of a follower, which changes with that of its cluster.
    Follower(Arc<FollowerPolicy>),
}

/// A follower requires tokens if its cluster or its own settings do.
#[derive(Debug)]
pub struct FollowerPolicy {
    always_requires_token: bool,
    requires_token: watch::Sender<bool>,
    /// The *open prefixes*, whose keys a client may read without a token.
    open_prefixes: Vec<Vec<u8>>,
}

impl FollowerPolicy {
    pub fn new(always_requires_token: bool, open_prefixes: Vec<Vec<u8>>) -> Self {
        Self {
            always_requires_token,
            requires_token: watch::Sender::new(always_requires_token),
            open_prefixes,
        }
    }

    /// Records whether the cluster requires tokens. Call this before the follower serves that cluster's data.
    pub fn inherit(&self, cluster_requires_token: bool) {
        let required = self.always_requires_token || cluster_requires_token;
        self.requires_token.send_if_modified(|current| std::mem::replace(current, required) != required);
    }
}

impl AccessPolicy {
    pub(crate) fn requires_token(&self) -> bool {
        match self {
            Self::Open => false,
            Self::RequireAccessToken => true,
            Self::Follower(follower) => *follower.requires_token.borrow(),
        }
    }

    pub(crate) fn open_prefixes(&self) -> &[Vec<u8>] {
        match self {
            Self::Open | Self::RequireAccessToken => &[],
            Self::Follower(follower) => &follower.open_prefixes,
        }
    }

    pub(crate) fn missing_token_error(&self) -> AccessError {
        match self {
            Self::Open | Self::RequireAccessToken => AccessError::Unauthenticated,
            Self::Follower(_) => AccessError::UnauthenticatedAtFollower,
        }
    }

    /// Completes once the node requires tokens.
    pub(crate) async fn wait_until_token_is_required(&self) {
        match self {
            Self::Open => std::future::pending().await,
            Self::RequireAccessToken => {}
            Self::Follower(follower) => {
                // The wait cannot fail, because this policy owns the sender.
                let _ = follower.requires_token.subscribe().wait_for(|required| *required).await;
            }
        }
    }
}
