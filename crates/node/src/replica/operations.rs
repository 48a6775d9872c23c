//! Evaluates the operations on a counter, hash, set or TTL that only read.

use std::sync::Arc;

use gossip::clock::ExpiryClockReading;
use model::{Entry, Key, Operation, Outcome};
use requests::coordinator::Visibility;
use requests::operations;
use service::{PendingUpdate, ReadGroup, ServiceError, UpdateRequest, UpdateResponse};
use storage::StoreError;

use super::Replica;
use super::errors::{operation_error, to_service_error};

/// Evaluates operations that are not writes.
pub(crate) async fn read(replica: &Replica, request: &UpdateRequest) -> Result<PendingUpdate, ServiceError> {
    let mut memory = None;
    let entry = replica.read_entry_reserving(&request.key, &mut memory).await?.unwrap_or_default();
    let visibility = replica.visibility_at(replica.read_time(&request.key, replica.now_for_expiry()));
    let response = UpdateResponse {
        outcomes: request
            .operations
            .iter()
            .map(|operation| evaluate(&entry, operation, visibility))
            .collect(),
        ..UpdateResponse::default()
    };
    Ok(PendingUpdate { response, acknowledgement: None, memory })
}

fn evaluate(entry: &Entry, operation: &Operation, visibility: Visibility) -> Result<Outcome, ServiceError> {
    operations::read(entry, operation, visibility).map_err(|error| operation_error(error, &[]))
}

/// Evaluates the reads of a group.
pub(crate) struct GroupReader<G> {
    replica: Arc<Replica>,
    now: ExpiryClockReading,
    visibility: Visibility,
    _guard: G,
}

impl<G> GroupReader<G> {
    /// `guard` is dropped when the group ends.
    pub fn new(replica: Arc<Replica>, guard: G) -> Self {
        let now = replica.now_for_expiry();
        Self { now, visibility: replica.visibility_at(now), replica, _guard: guard }
    }
}

impl<G: Send + Sync> ReadGroup for GroupReader<G> {
    fn try_read(&self, key: &Key, operation: &Operation) -> Option<Result<Outcome, ServiceError>> {
        let replica = &*self.replica;
        // A read of a stale catalogue may have to wait for the node's first sync.
        if replica.read_time(key, self.now).now_ms < self.now.now_ms {
            return None;
        }
        let result = replica.blocking_limiter.try_run(|| {
            replica.read_from_store(key, |bytes| replica.read_memory.needs_no_reservation(bytes))
        });
        match result? {
            Ok(entry) => Some(evaluate(&entry.unwrap_or_default(), operation, self.visibility)),
            Err(StoreError::MemoryRefused { .. }) => None,
            Err(error) => Some(Err(to_service_error(&error))),
        }
    }
}
