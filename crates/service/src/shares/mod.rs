//! Divides a node's requests, watches, streams, exports, connections and memory among access tokens.
//!
//! A token's *share* of a resource is seven eighths of what the other tokens leave, and at least one unit. A token can
//! therefore use most of an idle node, but some always remains for the next one. Nothing is taken away from a token whose
//! share has shrunk.

mod refusals;

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use self::refusals::Refusals;
pub use self::refusals::ShareRefusalCount;
use crate::{ServiceError, Warning};

/// Something that a node has only a limited number of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Resource {
    /// Concurrent requests, and pipelines of the Redis port.
    Requests,
    /// The requests for which a follower waits for a member.
    Forwards,
    /// The memory for requests, and that for large responses, in KiB.
    RequestMemory,
    ResponseMemory,
    /// Watches, long polls and Redis subscriptions.
    Watches,
    /// Streaming listings, live dashboard pages and waits for followers.
    Streams,
    Exports,
    Connections,
    /// The connections from one client network. Tokens share these behind a proxy, and on a follower's own machine.
    ConnectionsFrom(IpAddr),
}

impl Resource {
    /// Returns the name for messages and metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Forwards => "forwarded requests",
            Self::RequestMemory => "request memory",
            Self::ResponseMemory => "response memory",
            Self::Watches => "watches",
            Self::Streams => "streams",
            Self::Exports => "exports",
            Self::Connections | Self::ConnectionsFrom(_) => "connections",
        }
    }
}

/// How much of each [`Resource`] all tokens have together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareLimits {
    pub requests: usize,
    pub forwards: usize,
    pub request_kib: usize,
    pub response_kib: usize,
    pub watches: usize,
    pub streams: usize,
    pub exports: usize,
    pub connections: usize,
    pub connections_per_address: usize,
}

impl ShareLimits {
    pub const UNLIMITED: Self = Self {
        requests: usize::MAX,
        forwards: usize::MAX,
        request_kib: usize::MAX,
        response_kib: usize::MAX,
        watches: usize::MAX,
        streams: usize::MAX,
        exports: usize::MAX,
        connections: usize::MAX,
        connections_per_address: usize::MAX,
    };

    fn of(&self, resource: Resource) -> usize {
        match resource {
            Resource::Requests => self.requests,
            Resource::Forwards => self.forwards,
            Resource::RequestMemory => self.request_kib,
            Resource::ResponseMemory => self.response_kib,
            Resource::Watches => self.watches,
            Resource::Streams => self.streams,
            Resource::Exports => self.exports,
            Resource::Connections => self.connections,
            Resource::ConnectionsFrom(_) => self.connections_per_address,
        }
    }
}

/// Returns how many watches an admin may open even if other tokens hold all `watches_max`, as a cluster's only token may.
/// A node that requires tokens must allow this many more, and its [`crate::ServiceHandle`] then enforces `watches_max`.
pub fn admin_watches_min(watches_max: usize) -> usize {
    watches_max.div_ceil(64)
}

/// The error for a token that already holds its share of a resource.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the access token '{token}' has reached its share of this node's {}{}, which is {share} of {limit}{}",
    .resource.name(),
    if matches!(.resource, Resource::ConnectionsFrom(_)) { " from one address" } else { "" },
    if matches!(.resource, Resource::RequestMemory | Resource::ResponseMemory) { " KiB" } else { "" }
)]
pub struct ShareError {
    pub token: Arc<str>,
    pub resource: Resource,
    pub share: usize,
    pub limit: usize,
}

/// A request for one unit of a resource.
#[derive(Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub token: &'a str,
    pub is_admin: bool,
    pub resource: Resource,
    pub may_exceed_share: bool,
}

/// What each token holds on one node.
pub(crate) struct Shares {
    limits: ShareLimits,
    /// This has no empty entries, so the limits bound its size.
    holdings: Mutex<HashMap<Resource, Holdings>>,
    refusals: Mutex<Refusals>,
}

#[derive(Default)]
struct Holdings {
    total: usize,
    by_token: HashMap<Arc<str>, usize>,
}

impl Holdings {
    fn add(&mut self, token: &Arc<str>, units: usize) {
        self.total += units;
        *self.by_token.entry(Arc::clone(token)).or_default() += units;
    }

    fn held_by(&self, token: &str) -> usize {
        self.by_token.get(token).copied().unwrap_or(0)
    }

    fn share_of(&self, token: &str, limit: usize) -> usize {
        let left = limit.saturating_sub(self.total - self.held_by(token));
        (left - left.div_ceil(8)).max(1)
    }

    fn check(&self, claim: Claim<'_>, limit: usize) -> Result<(), ServiceError> {
        let Claim { token, resource, .. } = claim;
        let held = self.held_by(token);
        if resource == Resource::Watches {
            if claim.is_admin && held < admin_watches_min(limit) && held < self.total {
                return Ok(());
            }
            if self.total >= limit {
                return Err(ServiceError::TooManyWatches { limit });
            }
        }
        let share = self.share_of(token, limit);
        if held < share || claim.may_exceed_share {
            return Ok(());
        }
        Err(ShareError { token: token.into(), resource, share, limit }.into())
    }
}

impl Shares {
    pub fn new(limits: ShareLimits) -> Arc<Self> {
        Arc::new(Self { limits, holdings: Mutex::default(), refusals: Mutex::default() })
    }

    pub fn try_acquire(self: &Arc<Self>, claim: Claim<'_>) -> Result<SharePermit, ServiceError> {
        let resource = claim.resource;
        let token = Arc::from(claim.token);
        let mut all_holdings = self.holdings.lock();
        let holdings = all_holdings.entry(resource).or_default();
        holdings.check(claim, self.limits.of(resource))?;
        holdings.add(&token, 1);
        Ok(SharePermit { shares: Arc::clone(self), token, resource, units: 1 })
    }

    pub fn record_refusal(&self, error: &ShareError) {
        self.refusals.lock().record(error);
    }

    pub fn refusal_counts(&self) -> Vec<ShareRefusalCount> {
        self.refusals.lock().counts()
    }

    /// Warns of each token that was refused recently, or has held its whole share since.
    pub fn warnings(&self) -> Vec<Warning> {
        self.refusals.lock().warnings(|ShareError { token, resource, limit, .. }| {
            let all_holdings = self.holdings.lock();
            let holdings = all_holdings.get(resource);
            holdings.is_some_and(|holdings| holdings.held_by(token) >= holdings.share_of(token, *limit))
        })
    }
}

/// The shares of one token, for callers that cannot wait. Unlike [`crate::ServiceHandle::acquire_share`], they make no
/// exception for a cluster's only token, because that takes a read of the store.
#[derive(Clone)]
pub struct TokenShares {
    pub(crate) shares: Arc<Shares>,
    pub token: Arc<str>,
}

impl TokenShares {
    /// Returns a permit for zero units.
    pub fn empty_permit(self, resource: Resource) -> SharePermit {
        SharePermit { shares: self.shares, token: self.token, resource, units: 0 }
    }
}

/// A permit could not grow. This is no refusal yet, because the caller may wait or do less instead.
#[derive(Clone)]
pub struct ShareShortage {
    shares: Arc<Shares>,
    error: ShareError,
}

impl ShareShortage {
    /// Records a refusal for the log, the warnings and the metrics, and returns the client's error.
    pub fn refuse(self) -> ServiceError {
        self.shares.record_refusal(&self.error);
        self.error.into()
    }
}

impl fmt::Debug for ShareShortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(formatter)
    }
}

/// Units of a resource, which count towards a token's share until the permit is dropped.
pub struct SharePermit {
    shares: Arc<Shares>,
    token: Arc<str>,
    resource: Resource,
    units: usize,
}

impl SharePermit {
    /// Adds a positive number of units. A token's sole permit may exceed the share, so that one large request can succeed.
    pub fn try_grow(&mut self, units: usize) -> Result<(), ShareShortage> {
        let resource = self.resource;
        let limit = self.shares.limits.of(resource);
        let mut all_holdings = self.shares.holdings.lock();
        let holdings = all_holdings.entry(resource).or_default();
        let held = holdings.held_by(&self.token);
        let share = holdings.share_of(&self.token, limit);
        if held > self.units && held + units > share {
            let error = ShareError { token: Arc::clone(&self.token), resource, share, limit };
            return Err(ShareShortage { shares: Arc::clone(&self.shares), error });
        }
        holdings.add(&self.token, units);
        self.units += units;
        Ok(())
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        let mut all_holdings = self.shares.holdings.lock();
        let Some(holdings) = all_holdings.get_mut(&self.resource) else { return };
        holdings.total -= self.units;
        match holdings.by_token.get_mut(&self.token) {
            Some(held) if *held > self.units => *held -= self.units,
            _ => drop(holdings.by_token.remove(&self.token)),
        }
        if holdings.total == 0 {
            all_holdings.remove(&self.resource);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_token_leaves_some_for_the_next() {
        let shares = Shares::new(ShareLimits { watches: 2_048, ..ShareLimits::UNLIMITED });
        let permits = ["a", "b", "c", "d", "e", "f", "admin"].map(|token| {
            let claim = Claim {
                token,
                is_admin: token == "admin",
                resource: Resource::Watches,
                may_exceed_share: false,
            };
            Vec::from_iter(std::iter::from_fn(|| shares.try_acquire(claim).ok()))
        });
        assert_eq!(permits.each_ref().map(Vec::len), [1_792, 224, 28, 3, 1, 0, 32]);
        drop(permits);
        assert!(shares.holdings.lock().is_empty());
    }
}
