//! Evaluates the operations on a counter, hash, set or TTL that only read.

use std::sync::Arc;

use gossip::clock::ExpiryClockReading;
use model::{Entry, Hlc, Key, Operation, Outcome};
use requests::coordinator::Visibility;
use requests::operations;
use service::{KeyState, PendingUpdate, ReadGroup, ServiceError, UpdateRequest, UpdateResponse};
use storage::StoreError;

use super::Replica;
use super::errors::{operation_error, to_service_error};

/// Evaluates an operation that is not a write.
pub(crate) async fn read(replica: &Replica, request: &UpdateRequest) -> Result<PendingUpdate, ServiceError> {
    let mut memory = None;
    let entry = replica.read_entry_reserving(&request.key, &mut memory).await?.unwrap_or_default();
    let visibility = replica.visibility_at(replica.read_time(&request.key, replica.now_for_expiry()));
    let outcome = evaluate(&entry, &request.operation, visibility);
    let response = UpdateResponse { outcome, key_state: KeyState::default() };
    Ok(PendingUpdate { response, acknowledgement: None, memory })
}

pub(super) fn evaluate(
    entry: &Entry,
    operation: &Operation,
    visibility: Visibility,
) -> Result<Outcome, ServiceError> {
    operations::read(entry, operation, visibility).map_err(operation_error)
}

/// Evaluates the reads of a group.
pub(crate) struct GroupReader<F: FnOnce(u64)> {
    replica: Arc<Replica>,
    started_at: ExpiryClockReading,
    read_count: u64,
    on_end: Option<F>,
}

impl<F: FnOnce(u64)> GroupReader<F> {
    /// `on_end` receives the number of reads that the group has served.
    pub fn new(replica: Arc<Replica>, on_end: F) -> Self {
        Self { started_at: replica.now_for_expiry(), replica, read_count: 0, on_end: Some(on_end) }
    }

    /// Only an entry with a TTL needs a new reading of the clock, but that is cheaper than a search of many siblings.
    fn time_for(&self, key: &Key, entry: &Entry) -> ExpiryClockReading {
        if entry.siblings().len() > 1 || entry.next_expiry().time().is_some() {
            return self.replica.read_time(key, self.replica.now_for_expiry());
        }
        self.started_at
    }
}

impl<F: FnOnce(u64) + Send + Sync> ReadGroup for GroupReader<F> {
    fn try_read(&mut self, key: &Key, operation: &Operation) -> Option<Result<Outcome, ServiceError>> {
        let replica = &*self.replica;
        // A read of a stale catalogue may have to wait for the node's first sync.
        if replica.read_time(key, self.started_at).now_ms < self.started_at.now_ms {
            return None;
        }
        let result = replica.blocking_limiter.try_run(|| {
            let mut is_small = |bytes| replica.read_memory.needs_no_reservation(bytes);
            replica.distrust_absence(replica.store.get_shared(key, &mut is_small))
        });
        let entry = match result? {
            Ok(entry) => entry.unwrap_or_default(),
            Err(StoreError::MemoryRefused { .. }) => return None,
            Err(error) => return Some(Err(to_service_error(&error))),
        };
        self.read_count += 1;
        let Visibility { now_ms, adoption } = replica.visibility_at(self.time_for(key, &entry));
        let winner = entry.winner_at(Hlc::end_of_millisecond(now_ms), adoption);
        Some(operations::read_winner(winner, operation, now_ms).map_err(operation_error))
    }
}

impl<F: FnOnce(u64)> Drop for GroupReader<F> {
    fn drop(&mut self) {
        if let Some(on_end) = self.on_end.take() {
            on_end(self.read_count);
        }
    }
}
