//! Admits batch requests, and executes their reads within the memory limit.

use std::sync::Arc;

use model::{Entry, Key, Part};
use service::{BatchOperation, BatchOutcome, BatchOutcomes, BatchResponse, MemoryPermit, ServiceError};
use settings::Settings;
use storage::StoreError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::errors::to_service_error;
use super::{Replica, Supervisor};

/// The maximum total size of the values that one batch reads. It equals the size of the largest possible
/// value.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum number of running batches, including those whose clients have disconnected. Further batches
/// wait.
const CONCURRENT_BATCHES_MAX: usize = 8;

/// The results of the operations that a batch has run so far.
#[derive(Default)]
pub struct BatchProgress {
    pub outcomes: BatchOutcomes,
    /// The index in `outcomes` and the key of each successful write, including writes that changed nothing.
    pub successful_writes: Vec<(usize, Key)>,
    /// The total size of the values read so far.
    response_bytes: usize,
    /// Covers those values.
    memory: MemoryPermit,
    /// Whether a wait for memory has timed out. The batch then does not wait again.
    is_overloaded: bool,
}

/// Returns a permit for each batch that may run at a time. The values that they can hold together fit into the
/// memory for responses.
pub(crate) fn permits(settings: &Settings) -> Semaphore {
    let count = usize::try_from(settings.response_memory_max).unwrap_or(usize::MAX) / RESPONSE_BYTES_MAX;
    Semaphore::new(count.clamp(1, CONCURRENT_BATCHES_MAX))
}

/// Waits until a batch may run. Batches that wait for a hung disk keep their permits, so this then fails instead.
pub async fn acquire_permit(supervisor: &Supervisor) -> Result<OwnedSemaphorePermit, ServiceError> {
    tokio::select! {
        biased;
        Ok(permit) = Arc::clone(&supervisor.batch_permits).acquire_owned() => Ok(permit),
        reason = supervisor.watchdog.wait_until_hung() => Err(ServiceError::NotReady { reason }),
    }
}

/// Returns the keys of a batch that has only gets.
pub fn keys_if_read_only(operations: &[BatchOperation]) -> Option<Vec<(Key, Option<Part>)>> {
    let read_key = |operation: &BatchOperation| match operation {
        BatchOperation::Get(key, part) => Some((key.clone(), part.clone())),
        BatchOperation::Put(_) | BatchOperation::Delete(_) | BatchOperation::Update(_) => None,
    };
    operations.iter().map(read_key).collect()
}

pub(crate) async fn read_keys(
    replica: &Replica,
    membership_hash: u64,
    keys: Vec<(Key, Option<Part>)>,
) -> BatchResponse {
    let mut progress = BatchProgress::default();
    progress.run_gets(replica, membership_hash, keys).await;
    progress.into_response()
}

impl BatchProgress {
    pub fn into_response(self) -> BatchResponse {
        BatchResponse { outcomes: self.outcomes, shortfall: Default::default(), memory: self.memory }
    }

    pub fn holds_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Runs `wait`, which needs memory itself, without the permit for the values.
    pub async fn wait_without_memory<T>(&mut self, replica: &Replica, wait: impl Future<Output = T>) -> T {
        self.memory = None;
        let result = wait.await;
        // The values exist anyway, so the batch does not fail without a permit.
        let _ = replica.read_memory.reserve_read(&mut self.memory, self.response_bytes).await;
        result
    }

    /// Reads an entry once there is memory for it and for the values that the batch already holds.
    ///
    /// Those values have no permit during a wait. Their total is still bounded, because no other request can grow
    /// its permit while one waits, and because few batches run at a time.
    async fn read_entry(&mut self, replica: &Replica, key: &Key) -> Result<Option<Entry>, ServiceError> {
        let pool = &replica.read_memory;
        loop {
            let reserve = |bytes| pool.try_reserve_read(&mut self.memory, self.response_bytes + bytes);
            match replica.try_read_entry(key, reserve).await {
                Err(StoreError::MemoryRefused { .. }) if self.is_overloaded => {
                    return Err(ServiceError::Overloaded);
                }
                Err(StoreError::MemoryRefused { bytes }) => {
                    // Doubling the reservation keeps the number of waits small.
                    let needed_bytes = RESPONSE_BYTES_MAX.min(2 * self.response_bytes) + bytes;
                    self.is_overloaded = pool.reserve_read(&mut self.memory, needed_bytes).await.is_err();
                }
                result => return result.map_err(|error| to_service_error(&error)),
            }
        }
    }

    pub async fn run_gets(
        &mut self,
        replica: &Replica,
        membership_hash: u64,
        keys: Vec<(Key, Option<Part>)>,
    ) {
        for (key, part) in keys {
            self.run_get(replica, membership_hash, &key, part.as_ref()).await;
            tokio::task::yield_now().await;
        }
    }

    pub async fn run_get(&mut self, replica: &Replica, membership_hash: u64, key: &Key, part: Option<&Part>) {
        let outcome = self.read_entry(replica, key).await.and_then(|entry| {
            let response = replica.build_batch_get_response(key, entry.as_ref(), part, membership_hash)?;
            let bytes = response.winner.as_ref().map_or(0, |winner| winner.value.len());
            if self.response_bytes + bytes > RESPONSE_BYTES_MAX {
                return Err(ServiceError::ResponseTooLarge { limit_bytes: RESPONSE_BYTES_MAX });
            }
            self.response_bytes += bytes;
            Ok(BatchOutcome::Get(response))
        });
        self.outcomes.push(outcome);
    }
}
