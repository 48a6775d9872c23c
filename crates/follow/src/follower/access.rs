//! Keeps a follower's data as protected as its cluster's, also while the follower is offline.
//!
//! A follower is *revoked* once its cluster has refused its token. It would never learn which of its clients' tokens are
//! revoked later, so it serves nothing. It keeps its copy, because the token may merely have expired.

use std::time::Duration;

use super::{Follower, FollowerEnv};

impl Follower {
    /// Returns whether the cluster requires tokens, or `None` while the follower has no replica.
    pub fn cluster_requires_token(&self) -> Option<bool> {
        self.replica.as_ref().map(|replica| replica.meta.requires_token)
    }

    /// Returns whether the follower is revoked. The driver must then not use [`Follower::served`] for any client.
    pub fn is_revoked(&self) -> bool {
        self.revoked_at.is_some()
    }

    /// Handles the refusal of the follower's token. A fresh link shows that the follower still has a valid one.
    pub(super) fn handle_revocation(&mut self, now: Duration) {
        if self.position(now).is_some_and(|position| !position.is_stale) {
            return;
        }
        if self.revoked_at.replace(now).is_none() {
            tracing::error!(
                "the cluster has refused this follower's token; it serves nothing until it has a valid one"
            );
        }
        self.set_requires_token(true);
    }

    /// Adopts the requirement of a new upstream. An old copy that is still served can only become more protected.
    pub(super) fn set_requires_token(&mut self, requires_token: bool) {
        if let Some(replica) = &mut self.replica {
            replica.meta.requires_token |= requires_token;
        }
        if let Some(target) = self.staged.as_mut().or(self.replica.as_mut()) {
            target.meta.requires_token = requires_token;
        }
    }

    /// Ends a revocation, and saves any change. After a failure, the next poll tries again.
    pub(super) fn poll_access(&mut self, env: &mut FollowerEnv<'_>) {
        let Some(replica) = &mut self.replica else { return };
        // An upstream that is cut off may still accept the token, so the copy must be fresher than the refusal.
        let fresh_as_of =
            replica.staleness(env.now.mono).and_then(|staleness| env.now.mono.checked_sub(staleness));
        if self.revoked_at.is_some() && fresh_as_of > self.revoked_at {
            tracing::info!("the cluster accepts this follower's token; it serves again");
            self.revoked_at = None;
        }
        replica.meta.is_revoked = self.revoked_at.is_some();
        if let Err(error) = replica.save_access(env.disk) {
            tracing::debug!(%error, "cannot save who may read this follower's data");
        }
    }
}
