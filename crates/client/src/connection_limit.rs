//! Bounds the concurrent requests to each endpoint, and thereby the connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::error::Error;

pub(crate) const DEFAULT_CONNECTIONS_MAX: usize = 256;

/// Each endpoint has its own permits, so that a hung node cannot hold up the requests to the others. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimit {
    count: usize,
    permits: Arc<Mutex<HashMap<String, Arc<Semaphore>>>>,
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
