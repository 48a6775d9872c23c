//! Identifies the client to which a request's memory is charged.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use service::{Resource, SharePermit, ShareShortage, TokenShares};

/// The token that a client has used last. A Redis client can change it while its buffers exist.
pub(crate) type CurrentToken = Arc<Mutex<Option<TokenShares>>>;

/// A client's address and token, each of which has a limit. The default has neither.
#[derive(Clone, Default)]
pub struct Requester {
    pub(crate) address: Option<IpAddr>,
    pub(crate) token: Option<CurrentToken>,
}

impl Requester {
    /// Returns a client whose token never changes.
    pub fn with_token(address: Option<IpAddr>, token: Option<TokenShares>) -> Self {
        Self { address, token: Some(Arc::new(Mutex::new(token))) }
    }

    #[must_use]
    pub fn without_address(self) -> Self {
        Self { address: None, ..self }
    }

    /// Adds units to `permit`, which is created if necessary. A client without a token needs none.
    pub fn charge_token(
        &self,
        permit: &mut Option<SharePermit>,
        resource: Resource,
        units: usize,
    ) -> Result<(), ShareShortage> {
        if permit.is_none()
            && let Some(token) = &self.token
        {
            *permit = token.lock().clone().map(|token| token.empty_permit(resource));
        }
        match permit {
            Some(permit) => permit.try_grow(units),
            None => Ok(()),
        }
    }
}
