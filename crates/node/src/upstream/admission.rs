//! Checks the access tokens of followers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api::FollowRight;
use follow::{Authorizer, Grant, LinkFeatures};
use gossip::capabilities::describe_unsupported_peer;
use service::{AccessError, FollowFeatures, FollowerAcceptor, ServiceError};
use settings::Settings;
use tokio::sync::Semaphore;
use transport::access_token::OPERATOR_NAME;

use super::connections::{Input, InputSender};
use crate::host::connection_limits;
use crate::replica::{Replica, access_tokens};

/// The number of connections beyond the child slots. They belong to callers that are about to be redirected.
const EXTRA_CONNECTIONS_MAX: usize = 512;

/// Checks tokens against the local replica. This may block on the disk.
pub struct TokenAuthorizer<'a> {
    pub replica: Option<&'a Replica>,
    pub requires_token: bool,
}

impl TokenAuthorizer<'_> {
    fn check(&self, access_token: Option<&str>) -> Result<Grant, ServiceError> {
        if !self.requires_token {
            return Ok(Grant { token_name: None, may_relay: true, scope: None });
        }
        let (replica, text) = self.replica.zip(access_token).ok_or(AccessError::Unauthenticated)?;
        let access_token = access_tokens::parse(text)?;
        if access_token.name == OPERATOR_NAME {
            let detail = "The operator token is not allowed to follow. `mangrove token new NAME --follow` creates a \
                          token that is.";
            return Err(AccessError::Forbidden { detail: detail.to_owned() }.into());
        }
        let identity = access_tokens::look_up(replica, access_token)?;
        let right = identity.rights.follow.ok_or_else(|| AccessError::Forbidden {
            detail: format!(
                "The access token '{}' is not allowed to follow. `mangrove token new NAME --follow` creates one \
                 that is.",
                identity.name
            ),
        })?;
        Ok(Grant {
            token_name: Some(identity.name),
            may_relay: right == FollowRight::Relay,
            scope: identity.rights.follow_scope,
        })
    }
}

impl Authorizer for TokenAuthorizer<'_> {
    fn requires_token(&self) -> bool {
        self.requires_token
    }

    fn authorize(&self, access_token: Option<&str>) -> Option<Grant> {
        self.check(access_token).ok()
    }
}

/// Passes the connections of authorized callers to the thread that runs the protocol.
pub struct Admission {
    inputs: InputSender,
    /// The `require_token` setting.
    requires_token: bool,
    /// The `repair_compression` setting.
    allows_compression: bool,
    permits: Arc<Semaphore>,
    rejected_tokens: AtomicU64,
}

impl Admission {
    pub fn new(inputs: InputSender, settings: &Settings, children_max: usize) -> Self {
        // These connections no longer count as clients, so they get their own share of the file descriptors.
        let extra = EXTRA_CONNECTIONS_MAX.min(connection_limits::from_settings(settings).connections / 4);
        Self {
            inputs,
            requires_token: settings.require_token,
            allows_compression: settings.repair_compression,
            permits: Arc::new(Semaphore::new(children_max + extra)),
            rejected_tokens: AtomicU64::new(0),
        }
    }

    /// Returns the number of callers whose token was rejected. They never reach the protocol.
    pub fn rejected_tokens(&self) -> u64 {
        self.rejected_tokens.load(Ordering::Relaxed)
    }

    pub async fn admit(
        &self,
        replica: Arc<Replica>,
        upstream_requires_token: bool,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        let requires_token = self.requires_token || upstream_requires_token;
        let authorizer = TokenAuthorizer { replica: Some(&replica), requires_token };
        let checked = replica.blocking_limiter.run(|| authorizer.check(access_token.as_deref())).await;
        checked.inspect_err(|_| {
            self.rejected_tokens.fetch_add(1, Ordering::Relaxed);
        })?;
        let Some(mut features) = LinkFeatures::from_names(&features) else {
            return Err(ServiceError::NotReady { reason: describe_unsupported_peer("the follower") });
        };
        features.compression &= self.allows_compression;
        let permit = Arc::clone(&self.permits)
            .try_acquire_owned()
            .map_err(|_| ServiceError::NotReady { reason: "too many followers are connecting".into() })?;
        let inputs = self.inputs.clone();
        Ok(Box::new(move |stream| {
            let _ = inputs.send(Input::Accepted { stream, access_token, features, permit });
        }))
    }
}
