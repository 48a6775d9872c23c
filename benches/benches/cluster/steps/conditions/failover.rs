//! A client that moves to the next node after a failure.

use std::io;
use std::time::Duration;

use command::cluster::NodeSlot;
use tokio::time::{sleep, timeout};

use crate::system::System;

/// The pause after a failure, which keeps the clients from taking the CPU away from an election.
const RETRY_DELAY: Duration = Duration::from_millis(5);

pub struct FailoverClient<'a, S: System> {
    system: &'a S,
    slots: &'a [NodeSlot],
    node: usize,
    request_timeout: Duration,
    connection: Option<S::CasClient>,
}

impl<'a, S: System> FailoverClient<'a, S> {
    /// Consecutive numbers start at different nodes.
    pub fn new(system: &'a S, slots: &'a [NodeSlot], number: usize, request_timeout: Duration) -> Self {
        Self { system, slots, node: number % slots.len(), request_timeout, connection: None }
    }

    /// Sends a request once. After a failure, the next request goes to the next node.
    pub async fn send<T>(
        &mut self,
        request: impl AsyncFnOnce(&mut S::CasClient) -> io::Result<T>,
    ) -> io::Result<T> {
        let time_limit = self.request_timeout;
        let exchange = async {
            // A connection is reused only after a success, so that a late reply cannot answer the next request.
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.system.connect_for_cas(&self.slots[self.node]).await?,
            };
            let response = request(&mut connection).await?;
            self.connection = Some(connection);
            Ok(response)
        };
        let result = timeout(time_limit, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if result.is_err() {
            self.node = (self.node + 1) % self.slots.len();
            sleep(RETRY_DELAY).await;
        }
        result
    }
}
