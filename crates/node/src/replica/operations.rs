//! Evaluates the operations on a counter, hash, set or TTL that only read.

use requests::operations;
use service::{PendingUpdate, ServiceError, UpdateRequest, UpdateResponse};

use super::Replica;
use super::errors::operation_error;

/// Evaluates operations that are not writes.
pub(crate) async fn read(replica: &Replica, request: &UpdateRequest) -> Result<PendingUpdate, ServiceError> {
    let mut memory = None;
    let entry = replica.read_entry_reserving(&request.key, &mut memory).await?.unwrap_or_default();
    let visibility = replica.visibility_at(replica.read_time(&request.key, replica.now_for_expiry()));
    let read = |operation| {
        operations::read(&entry, operation, visibility).map_err(|error| operation_error(error, &[]))
    };
    let response = UpdateResponse {
        outcomes: request.operations.iter().map(read).collect(),
        ..UpdateResponse::default()
    };
    Ok(PendingUpdate { response, acknowledgement: None, memory })
}
