//! Enforces each access token's share of the node's resources.

use std::sync::Arc;

use futures_util::{Stream, StreamExt};

use super::ServiceHandle;
use crate::shares::{Claim, Shares};
use crate::{
    Access, AccessError, Resource, Service, ServiceError, ShareLimits, SharePermit, ShareRefusalCount,
    TokenShares,
};

impl<S: Service> ServiceHandle<S> {
    /// Sets the limits that the tokens share. Call this before cloning the handle.
    #[must_use]
    pub fn with_share_limits(self, limits: ShareLimits) -> Self {
        Self { shares: Shares::new(limits), ..self }
    }

    /// Counts one unit of `resource` towards the share of the client's token. A client without a token needs no permit.
    ///
    /// A token may exceed its share if the cluster stores no other token, or if `make_room` has freed a unit.
    pub async fn acquire_share(
        &self,
        access: &Access,
        resource: Resource,
        make_room: impl FnOnce() -> bool,
    ) -> Result<Option<SharePermit>, ServiceError> {
        let Some(token) = access.name() else { return Ok(None) };
        let claim = Claim { token, is_admin: access.is_admin(), resource, may_exceed_share: false };
        let error = match self.shares.try_acquire(claim) {
            Err(ServiceError::ShareReached(error)) => error,
            result => return result.map(Some),
        };
        if self.service.has_other_access_token(token).await && !make_room() {
            self.shares.record_refusal(&error);
            return Err(error.into());
        }
        self.shares.try_acquire(Claim { may_exceed_share: true, ..claim }).map(Some)
    }

    pub fn token_shares(&self, token: &str) -> TokenShares {
        TokenShares { shares: Arc::clone(&self.shares), token: token.into() }
    }

    /// Any valid access token may read the counts, because they are part of the metrics.
    pub fn count_share_refusals(&self, access: &Access) -> Result<Vec<ShareRefusalCount>, AccessError> {
        access.check_authenticated()?;
        Ok(self.shares.refusal_counts())
    }
}

/// Keeps `permit` until the stream is dropped.
pub(super) fn hold<T: Stream>(stream: T, permit: Option<SharePermit>) -> impl Stream<Item = T::Item> {
    stream.inspect(move |_| {
        let _held = &permit;
    })
}
