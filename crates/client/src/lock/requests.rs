//! Sends the requests of a lock, which must not depend on any one node or connection.

use std::time::Duration;

use model::{HowMany, Key};
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use crate::kv::{ReadOptions, Value};
use crate::send::{BufferedResponse, PreparedRequest};

/// The upper bound of a request's timeout, which is otherwise a quarter of the TTL.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The number of copies of a repeatable request that fit into its timeout. A load balancer passes each to another member.
const COPIES_MAX: u32 = 8;
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The lock has its own limit, so that its renewals do not queue behind the program's other requests.
const CONNECTIONS_MAX: usize = COPIES_MAX as usize + 2;

/// A client whose timeouts suit a TTL.
#[derive(Debug, Clone)]
pub(super) struct Requests {
    pub client: Client,
    fastest_write: Duration,
}

impl Requests {
    pub fn new(client: &Client, ttl: Duration) -> Self {
        let request_timeout = (ttl / 4).min(REQUEST_TIMEOUT_MAX);
        // A request that meets a silent node must have time left for the others.
        let hedge_delay = client.hedge_delay.min(request_timeout / 4);
        let mut client = client.clone().next_after(hedge_delay).with_connections_max(CONNECTIONS_MAX);
        client.request_timeout = request_timeout;
        client.retry_timeout = Duration::ZERO;
        client.resend_interval = Some((request_timeout / COPIES_MAX).max(RESEND_INTERVAL_MIN));
        Self { client, fastest_write: Duration::MAX }
    }

    /// Copies of a write compete for the same decision, so a cluster that is merely distant must not get any.
    pub fn record_write(&mut self, duration: Duration) {
        self.fastest_write = self.fastest_write.min(duration);
        let limit = self.client.request_timeout;
        let interval = (self.fastest_write * 2).clamp(limit / COPIES_MAX, limit / 2);
        self.client.resend_interval = Some(interval.max(RESEND_INTERVAL_MIN));
    }

    pub async fn send(&self, request: PreparedRequest) -> Result<BufferedResponse, Error> {
        self.within_timeout(self.client.send(request)).await
    }

    pub async fn read(&self, key: &Key, r: HowMany) -> Result<Option<Value>, Error> {
        let options = ReadOptions { r, ..ReadOptions::default() };
        Ok(self.within_timeout(self.client.get_with(key, &options)).await?.value)
    }

    /// Bounds a request across all endpoints, so that a confirmed write has most of its TTL left. The hedged attempts at three
    /// endpoints end sooner, so their error gives each one's cause.
    pub async fn within_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let endpoint = self.client.endpoint_in_use()?;
        let limit = self.client.request_timeout * 7 / 4;
        timeout(limit, request).await.unwrap_or_else(|_| {
            Err(Error::Unreachable { endpoint, reason: format!("no response within {limit:?}"), sent: true })
        })
    }
}
