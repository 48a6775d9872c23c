//! Merges the replicas' entries before a write: in groups with the reads of other clients, and otherwise as single requests.

use std::sync::Arc;
use std::time::Instant;

use api::KeyRange;
use futures_util::{StreamExt, stream};
use gossip::core::CoreResponse;
use gossip::policy::write_groups::needs_single_request;
use gossip::policy::write_reads::result_of_single_read;
use gossip::quorum::{BatchItems, KeyBounds, KeyPage, QuorumError};
use model::Key;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::quorum::{Quorum, TIMEOUT_MARGIN};
use super::quorum_batches::IN_FLIGHT_PER_CALL_MAX;
use crate::member::state::ActiveMember;

/// One request reads this many keys at a time.
const STEP_KEYS_MAX: usize = 4 * BatchItems::KEYS_MAX;

impl ActiveMember {
    /// Waits until the store has the quorum's entries for `keys`. Each single request needs one of the `permits`.
    pub(super) async fn read_before_write(
        self: &Arc<Self>,
        quorum: Quorum,
        keys: &[&Key],
        permits: &Semaphore,
    ) -> Result<(), QuorumError> {
        for keys in keys.chunks(STEP_KEYS_MAX) {
            let reads = timeout(quorum.remaining_time() + TIMEOUT_MARGIN, self.read_in_groups(quorum, keys));
            let remaining_keys = reads.await.map_err(|_| QuorumError::Unavailable)??;
            if remaining_keys.is_empty() {
                continue;
            }
            let singles = remaining_keys.into_iter().map(|key| self.read_alone(quorum, key, permits));
            let mut results = stream::iter(singles).buffer_unordered(IN_FLIGHT_PER_CALL_MAX).boxed();
            while let Some(result) = results.next().await {
                result?;
            }
        }
        Ok(())
    }

    /// Like [`Self::read_before_write`], for the keys of `range` that have values on the quorum. It ends early at `deadline`
    /// or after `keys_max` keys, and then returns the start of the rest.
    pub(super) async fn read_range_before_delete(
        self: &Arc<Self>,
        quorum: Quorum,
        range: &KeyRange,
        keys_max: u64,
        deadline: Instant,
        permits: &Semaphore,
    ) -> Result<Option<Key>, QuorumError> {
        let mut page = self.list_on_quorum(quorum, range, range.start.clone()).await?;
        let mut key_count = 0;
        loop {
            let KeyPage { keys, next } = page;
            key_count += keys.len() as u64;
            let keys = Vec::from_iter(&keys);
            let read = self.read_before_write(quorum.restarted(), &keys, permits);
            let start = match next {
                Some(next) if key_count < keys_max && Instant::now() < deadline => next.as_bytes().to_vec(),
                _ => return read.await.map(|()| next),
            };
            ((), page) = tokio::try_join!(read, self.list_on_quorum(quorum.restarted(), range, Some(start)))?;
        }
    }

    async fn list_on_quorum(
        &self,
        quorum: Quorum,
        range: &KeyRange,
        start: Option<Vec<u8>>,
    ) -> Result<KeyPage, QuorumError> {
        let bounds = KeyBounds { prefix: range.prefix.clone(), start, end: range.end.clone() };
        let event = |reply| quorum.batch_event(reply, BatchItems::Listing(bounds));
        match self
            .pending_requests
            .request(&self.events, quorum.remaining_time() + TIMEOUT_MARGIN, event)
            .await
        {
            Ok(CoreResponse::Listing(result)) => result,
            _ => Err(QuorumError::Unavailable),
        }
    }

    /// Returns the keys that need single requests.
    async fn read_in_groups(
        self: &Arc<Self>,
        quorum: Quorum,
        keys: &[&Key],
    ) -> Result<Vec<Key>, QuorumError> {
        let mut results = Vec::with_capacity(keys.len());
        self.queue_reads(keys.iter().map(|&key| {
            let (result_tx, result_rx) = oneshot::channel();
            results.push(result_rx);
            quorum.queued_read(key.clone(), result_tx)
        }));
        let mut remaining_keys = Vec::new();
        for (&key, result) in keys.iter().zip(results) {
            let result = result.await.unwrap_or(Err(QuorumError::Unavailable));
            if needs_single_request(result, quorum.remaining_time()) {
                remaining_keys.push(key.clone());
            } else {
                result?;
            }
        }
        Ok(remaining_keys)
    }

    async fn read_alone(&self, quorum: Quorum, key: Key, permits: &Semaphore) -> Result<(), QuorumError> {
        let _permit = permits.acquire().await;
        let event = |reply| quorum.read_event(reply, key.clone(), None);
        let request =
            self.pending_requests.request(&self.events, quorum.remaining_time() + TIMEOUT_MARGIN, event);
        let response = request.await.map_err(|_| QuorumError::Unavailable)?;
        self.replica.blocking_limiter.run(|| result_of_single_read(response, &key, &self.replica.store)).await
    }
}
