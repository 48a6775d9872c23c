//! Replicates or compares many keys in few round trips, for batch requests, range deletes and undo.
//!
//! The keys travel in the protocol's batches, of which many are in flight at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use gossip::core::CoreResponse;
use gossip::policy::write_groups::needs_single_request;
use gossip::quorum::{BatchItems, QuorumError, write_bytes};
use model::{Entry, Key};
use service::{ServiceError, Shortfall};
use tokio::sync::Semaphore;

use super::quorum::{Quorum, TIMEOUT_MARGIN};
use crate::member::state::ActiveMember;

/// Other frames wait while a batch is sent, which takes a second at 256 kbit/s.
const BATCH_BYTES: usize = 32 << 10;
/// The maximum number of batches and single keys in flight, for all clients together.
pub(super) const IN_FLIGHT_MAX: usize = 512;
pub(super) const IN_FLIGHT_PER_CALL_MAX: usize = 128;
/// A link's burst allowance can make a small step look fast.
const STEP_GROWTH_MAX: f64 = 16.0;

/// The result of replicating many keys.
#[derive(Default)]
pub(super) struct Replication {
    pub failures: BTreeMap<Key, ServiceError>,
    pub shortfall: Shortfall,
}

impl Replication {
    pub fn record(&mut self, key: Key, result: Result<Shortfall, ServiceError>) {
        match result {
            Ok(shortfall) => self.shortfall = self.shortfall.and(shortfall),
            Err(error) => drop(self.failures.insert(key, error)),
        }
    }

    /// Fails if any key has.
    pub fn into_result(self) -> Result<Shortfall, ServiceError> {
        self.failures.into_values().next().map_or(Ok(self.shortfall), Err)
    }
}

impl ActiveMember {
    /// Waits until the quorum stores the entries, which must be durable. Each request needs one of the `permits`.
    pub(super) async fn replicate_entries(
        &self,
        quorum: Quorum,
        entries: Vec<(Key, Entry)>,
        permits: &Semaphore,
    ) -> Replication {
        let size = |(key, entry): &(Key, Entry)| write_bytes(key, entry);
        // A large entry travels alone, so that it can be sent as a patch or by a session.
        let (batched, mut singles): (Vec<_>, Vec<_>) = entries.into_iter().partition(|write| {
            size(write) <= BATCH_BYTES / 8
                || (size(write) <= BATCH_BYTES && self.replica.store.find_edit(&write.0, &write.1).is_none())
        });
        let batches = split(batched.clone(), size).into_iter().map(BatchItems::Writes).collect();
        let mut replication = Replication::default();
        for ((key, entry), result) in
            batched.into_iter().zip(self.run_batches(quorum, batches, permits).await)
        {
            if needs_single_request(result, quorum.remaining_time()) {
                singles.push((key, entry));
                continue;
            }
            if matches!(result, Err(QuorumError::NoMajority(_))) {
                self.written_keys.push([key.clone()]);
            }
            replication.record(key, quorum.replication_result(result));
        }
        let writes = singles.into_iter().map(|(key, entry)| async move {
            let _permit = permits.acquire().await;
            let result = self.replicate_write(quorum, &key, entry).await;
            (key, result)
        });
        let results: Vec<_> = stream::iter(writes).buffer_unordered(IN_FLIGHT_PER_CALL_MAX).collect().await;
        results.into_iter().for_each(|(key, result)| replication.record(key, result));
        replication
    }

    /// Like [`Self::replicate_entries`], but reads each entry from the store once there is memory for it.
    pub(super) async fn replicate_stored(
        &self,
        quorum: Quorum,
        keys: Vec<Key>,
        permits: &Semaphore,
    ) -> Vec<(Key, Result<Shortfall, ServiceError>)> {
        let writes = keys.into_iter().map(|key| async move {
            let _permit = permits.acquire().await;
            let result = self.replicate_stored_key(quorum, &key).await;
            (key, result)
        });
        stream::iter(writes).buffer_unordered(IN_FLIGHT_PER_CALL_MAX).collect().boxed().await
    }

    async fn replicate_stored_key(&self, quorum: Quorum, key: &Key) -> Result<Shortfall, ServiceError> {
        let mut memory = None;
        let Ok(Some(entry)) = self.replica.read_entry_reserving(key, &mut memory).await else {
            self.written_keys.push([key.clone()]);
            return quorum.replication_result(Err(QuorumError::Unavailable));
        };
        // The entry may have later writes.
        self.wait_durable(self.replica.store.last_seq()).await?;
        self.replicate_write(quorum, key, entry).await
    }

    /// Returns for each key whether the quorum has confirmed its digest.
    pub(super) async fn confirm_digests(
        &self,
        quorum: Quorum,
        digests: Vec<(Key, u128)>,
        permits: &Semaphore,
    ) -> Vec<bool> {
        if quorum.is_local_only() {
            return vec![true; digests.len()];
        }
        let batches = split(digests, |(key, digest)| key.as_bytes().len() + size_of_val(digest));
        let batches = batches.into_iter().map(BatchItems::Digests).collect();
        self.run_batches(quorum, batches, permits).await.iter().map(Result::is_ok).collect()
    }

    /// Returns the result for each key, in order.
    async fn run_batches(
        &self,
        quorum: Quorum,
        batches: Vec<BatchItems>,
        permits: &Semaphore,
    ) -> Vec<Result<(), QuorumError>> {
        let requests = batches.into_iter().map(|items| async move {
            let _permit = permits.acquire().await;
            let (key_count, time_limit) = (items.key_count(), quorum.remaining_time() + TIMEOUT_MARGIN);
            let event = |reply| quorum.batch_event(reply, items);
            match self.pending_requests.request(&self.events, time_limit, event).await {
                Ok(CoreResponse::Batch(results)) => results,
                _ => vec![Err(QuorumError::Unavailable); key_count],
            }
        });
        stream::iter(requests).buffered(IN_FLIGHT_PER_CALL_MAX).concat().boxed().await
    }
}

fn split<T>(items: Vec<T>, size: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut batches, mut bytes) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        bytes += size(&item);
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES && batch.len() < BatchItems::KEYS_MAX => batch.push(item),
            _ => {
                bytes = size(&item);
                batches.push(vec![item]);
            }
        }
    }
    batches
}

/// An operation on any number of keys proceeds in *steps*, and waits for the quorum after each. Returns the size of
/// the step that follows one of `size`: what the members can confirm in half of the `timeout` at the same rate.
pub(super) fn next_step_size(size: usize, elapsed: Duration, timeout: Duration) -> usize {
    ((size as f64 * (timeout / 2).div_duration_f64(elapsed).min(STEP_GROWTH_MAX)) as usize).max(1)
}
