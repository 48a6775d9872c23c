//! Bounds the concurrent requests to each endpoint, and thereby the connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::{Client, Error};

pub(crate) const DEFAULT_CONNECTIONS_MAX: usize = 256;

/// Each endpoint has its own permits, so that a hung node cannot hold up the requests to the others. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimit {
    count: usize,
    permits: Arc<Mutex<HashMap<String, Arc<Semaphore>>>>,
}

impl Client {
    /// Sets the number of concurrent requests to one endpoint, which is 256 by default and at least 1. Further requests
    /// wait for up to `request_time_max`, and their own timeout starts afterwards. Watches, long polls, exports and probes
    /// do not count.
    ///
    /// Later clones of the returned client share the limit.
    #[must_use]
    pub fn with_connections_max(mut self, count: usize) -> Self {
        self.connection_limit = ConnectionLimit::new(count);
        self
    }
}

impl ConnectionLimit {
    pub fn new(count: usize) -> Self {
        Self { count: count.clamp(1, Semaphore::MAX_PERMITS), permits: Arc::default() }
    }

    pub async fn acquire(&self, endpoint: &str, wait_max: Duration) -> Result<OwnedSemaphorePermit, Error> {
        let permit = timeout(wait_max, self.semaphore(endpoint).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| Error::Unreachable {
            endpoint: endpoint.to_owned(),
            reason: format!("all {} connections to it were busy for {wait_max:?}", self.count),
            sent: false,
        })
    }

    fn semaphore(&self, endpoint: &str) -> Arc<Semaphore> {
        let mut permits = self.permits.lock();
        Arc::clone(permits.entry(endpoint.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(self.count))))
    }
}
