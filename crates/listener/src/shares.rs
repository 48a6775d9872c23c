//! Counts each connection towards the share of the access token that used it last.
//!
//! A client that leaks connections must keep working, as it does at the other limits. A token at its share therefore
//! replaces an idle connection, and is refused only if there is none.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use service::{Access, Resource, Service, ServiceError, ServiceHandle, SharePermit};

use crate::ConnectionActivity;
use crate::budget::client_network;
use crate::requester::{CurrentToken, Requester};

/// The connections that count towards a share.
pub(crate) struct TokenConnections {
    by_id: Mutex<HashMap<u64, TokenConnection>>,
    next_id: AtomicU64,
    min_idle_before_eviction: Duration,
}

struct TokenConnection {
    token: Arc<str>,
    network: IpAddr,
    activity: Arc<ConnectionActivity>,
    _permits: Vec<SharePermit>,
}

impl TokenConnections {
    pub fn new(min_idle_before_eviction: Duration) -> Arc<Self> {
        Arc::new(Self { by_id: Mutex::default(), next_id: AtomicU64::new(0), min_idle_before_eviction })
    }

    /// Closes the longest idle connection of `token`, or of a token that holds more of `resource`. Returns whether there
    /// was one.
    fn evict_longest_idle(&self, token: &str, resource: Resource) -> bool {
        let mut by_id = self.by_id.lock();
        let candidates = by_id.iter().filter(|(_, connection)| {
            resource == Resource::Connections || resource == Resource::ConnectionsFrom(connection.network)
        });
        let mut counts: HashMap<&str, usize> = HashMap::new();
        candidates.clone().for_each(|(_, connection)| *counts.entry(&connection.token).or_default() += 1);
        let idle = candidates
            .filter(|(_, connection)| {
                *connection.token == *token || counts.get(&*connection.token) > counts.get(token)
            })
            .filter_map(|(id, connection)| {
                Some((connection.activity.idle_since()?, *id, &connection.activity))
            });
        let Some((since, id, activity)) = idle.min_by_key(|(since, ..)| *since) else { return false };
        since.elapsed() >= self.min_idle_before_eviction
            && activity.try_close(since)
            && by_id.remove(&id).is_some()
    }
}

/// One connection's part of a token's share. It is released on drop.
pub struct ConnectionShare {
    table: Arc<TokenConnections>,
    id: u64,
    network: IpAddr,
    activity: Arc<ConnectionActivity>,
    /// A copy of the table's entry, so that a request locks nothing that other connections use.
    token: CurrentToken,
    is_refused: AtomicBool,
}

impl ConnectionShare {
    pub(crate) fn new(
        table: &Arc<TokenConnections>,
        address: IpAddr,
        activity: Arc<ConnectionActivity>,
    ) -> Arc<Self> {
        Arc::new(Self {
            table: Arc::clone(table),
            id: table.next_id.fetch_add(1, Ordering::Relaxed),
            network: client_network(address),
            activity,
            token: Arc::default(),
            is_refused: AtomicBool::new(false),
        })
    }

    /// Counts the connection towards the share of the client's token, if it has one. After an error, the front end must
    /// report it and close the connection.
    pub async fn claim<S: Service>(
        &self,
        service: &ServiceHandle<S>,
        access: &Access,
    ) -> Result<(), ServiceError> {
        match access.name() {
            // The box keeps this rare future out of every request.
            Some(token) if self.token.lock().as_ref().is_none_or(|last| *last.token != *token) => {
                let result = Box::pin(self.change_token(service, access, token)).await;
                result.inspect_err(|_| self.is_refused.store(true, Ordering::Relaxed))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether [`Self::claim`] has failed.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Returns the client that uses this connection from `address`, with whichever token it has at the time.
    pub fn requester(&self, address: IpAddr) -> Requester {
        Requester { address: Some(address), token: Some(Arc::clone(&self.token)) }
    }

    async fn change_token<S: Service>(
        &self,
        service: &ServiceHandle<S>,
        access: &Access,
        token: &str,
    ) -> Result<(), ServiceError> {
        self.release();
        let mut permits = Vec::new();
        for resource in [Resource::Connections, Resource::ConnectionsFrom(self.network)] {
            let make_room = || self.table.evict_longest_idle(token, resource);
            permits.extend(service.acquire_share(access, resource, make_room).await?);
        }
        let shares = service.token_shares(token);
        let token = Arc::clone(&shares.token);
        *self.token.lock() = Some(shares);
        let activity = Arc::clone(&self.activity);
        let connection = TokenConnection { token, network: self.network, activity, _permits: permits };
        self.table.by_id.lock().insert(self.id, connection);
        Ok(())
    }

    fn release(&self) {
        if self.token.lock().take().is_some() {
            self.table.by_id.lock().remove(&self.id);
        }
    }
}

impl Drop for ConnectionShare {
    fn drop(&mut self) {
        self.release();
    }
}
