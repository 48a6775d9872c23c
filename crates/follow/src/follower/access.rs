//! Keeps a follower's data as protected as its cluster's, also while the follower is offline.

use super::{Follower, FollowerEnv};

impl Follower {
    /// Returns whether the cluster requires tokens, or `None` while the follower has no replica.
    pub fn cluster_requires_token(&self) -> Option<bool> {
        self.replica.as_ref().map(|replica| replica.meta.requires_token)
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

    /// Saves any change. After a failure, the next poll tries again.
    pub(super) fn poll_access(&mut self, env: &mut FollowerEnv<'_>) {
        let Some(replica) = &mut self.replica else { return };
        if let Err(error) = replica.save_access(env.disk) {
            tracing::debug!(%error, "cannot save who may read this follower's data");
        }
    }
}
