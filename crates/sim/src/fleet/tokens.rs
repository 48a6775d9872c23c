//! The access tokens of followers. Each follower has its own token, whose text is its number. All nodes share
//! one table, so a revocation takes effect everywhere at once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use follow::{Authorizer, Grant};
use model::Scope;

use super::FollowerId;

pub(super) struct Token {
    pub may_relay: bool,
    pub scope: Option<Scope>,
    /// The period in which the token is rejected.
    pub revoked: Range<Duration>,
}

pub(super) type Tokens = BTreeMap<FollowerId, Token>;

/// Checks tokens at one moment.
pub(super) struct TokenChecker<'a> {
    pub tokens: &'a Tokens,
    pub now: Duration,
}

impl Authorizer for TokenChecker<'_> {
    fn requires_token(&self) -> bool {
        true
    }

    fn authorize(&self, access_token: Option<&str>) -> Option<Grant> {
        let token = self.tokens.get(&FollowerId(access_token?.parse().ok()?))?;
        (!token.revoked.contains(&self.now)).then(|| Grant {
            token_name: access_token.map(str::to_owned),
            may_relay: token.may_relay,
            scope: token.scope.clone(),
        })
    }
}
