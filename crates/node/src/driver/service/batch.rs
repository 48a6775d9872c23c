//! Executes batch requests.
//!
//! The operations run in order. The batch then waits once for the disk and once for replication, rather than
//! after each write. Consecutive updates of one key store its entry once.

use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use model::{Entry, Key, Part};
use requests::WriteOp;
use service::{
    BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, BatchResponse, DeleteRequest, MemoryPermit,
    ServiceError, UpdateRequest, WriteOptions,
};
use settings::Settings;
use storage::{StoreError, UpdateOutcome};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::admission::MultiKeyWrite;
use super::listing::WRITES_PER_YIELD;
use super::write::{apply_write, to_put_op};
use super::{NodeService, to_service_error};
use crate::driver::replica::{Replica, Supervisor};

/// The maximum total size of the values that one batch reads. It equals the size of the largest possible
/// value.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum total size of the entries that a batch holds for a quorum. A small update can have a large entry.
const HELD_BYTES_MAX: usize = 128 << 20;

/// The maximum number of consecutive updates that are stored together. They hold the store's write lock.
const COMBINED_UPDATES_MAX: usize = 512;

/// The maximum number of running batches, including those whose clients have disconnected. Further batches
/// wait.
const CONCURRENT_BATCHES_MAX: usize = 8;

/// The maximum number of keys that are replicated concurrently, across all batches.
pub(crate) const REPLICATIONS_MAX: usize = 512;

/// The results of the operations that a batch has run so far.
#[derive(Default)]
struct BatchProgress {
    outcomes: BatchOutcomes,
    /// The index in `outcomes` and the key of each successful write, including writes that changed nothing.
    successful_writes: Vec<(usize, Key)>,
    /// The total size of the values read so far.
    response_bytes: usize,
    /// The total size of the entries that the batch holds for a quorum.
    held_bytes: usize,
    /// Covers those values and entries.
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
pub(crate) async fn acquire_permit(supervisor: &Supervisor) -> Result<OwnedSemaphorePermit, ServiceError> {
    tokio::select! {
        biased;
        Ok(permit) = Arc::clone(&supervisor.batch_permits).acquire_owned() => Ok(permit),
        reason = supervisor.watchdog.wait_until_hung() => Err(ServiceError::NotReady { reason }),
    }
}

pub(crate) async fn run_batch(
    service: &NodeService,
    request: BatchRequest,
) -> Result<BatchResponse, ServiceError> {
    let internal_error = |reason: String| ServiceError::Internal { reason };
    let permit = acquire_permit(&service.node_state.supervisor).await?;
    let task_service = service.clone();
    // A separate task finishes the batch even if the client disconnects. The task owns the permit, so
    // abandoned batches still count towards the limit.
    let task = tokio::spawn(async move {
        let _permit = permit;
        run_operations(&task_service, request).await
    });
    let (mut progress, write) = task.await.map_err(|error| internal_error(error.to_string()))??;
    if let Some(write) = write {
        let failures = write.replicate(&service.replication_permits).await;
        progress.fail_writes(|key| failures.get(key).cloned());
    }
    Ok(progress.into_response())
}

/// Runs all operations locally. Also returns the writes if they are durable.
async fn run_operations(
    service: &NodeService,
    request: BatchRequest,
) -> Result<(BatchProgress, Option<MultiKeyWrite>), ServiceError> {
    let BatchRequest { author, operations, w, timeout, trace } = request;
    let mut progress = BatchProgress::default();
    if let Some(keys) = keys_if_read_only(&operations) {
        let member = service.member_for_read()?;
        progress.run_gets(&member.replica, member.membership_hash(), keys).await;
        return Ok((progress, None));
    }
    let mut write = service
        .admit_write(&WriteOptions { author, w, timeout, trace, ..WriteOptions::default() })?
        .for_many_keys();
    let (mut operations, mut operation_count) = (operations.into_iter().peekable(), 0);
    while let Some(operation) = operations.next() {
        progress.run(service, &mut write, operation, &mut operations).await;
        operation_count += 1;
        if operation_count % WRITES_PER_YIELD == 0 {
            tokio::task::yield_now().await;
        }
    }
    if let Err(error) = write.wait_durable().await {
        progress.fail_writes(|_| Some(error.clone()));
        return Ok((progress, None));
    }
    Ok((progress, Some(write)))
}

/// Returns the keys of a batch that has only gets.
pub(crate) fn keys_if_read_only(operations: &[BatchOperation]) -> Option<Vec<(Key, Option<Part>)>> {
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
    fn into_response(self) -> BatchResponse {
        BatchResponse { outcomes: self.outcomes, memory: self.memory }
    }

    /// Reads an entry once there is memory for it and for the values that the batch already holds.
    ///
    /// Those values have no permit during a wait. Their total is still bounded, because no other request can grow
    /// its permit while one waits, and because few batches run at a time.
    async fn read_entry(&mut self, replica: &Replica, key: &Key) -> Result<Option<Entry>, ServiceError> {
        let pool = &replica.read_memory;
        loop {
            let reserve = |bytes| {
                pool.try_reserve_read(&mut self.memory, self.response_bytes + self.held_bytes + bytes)
            };
            match replica.try_read_entry(key, reserve).await {
                Err(StoreError::MemoryRefused { .. }) if self.is_overloaded => {
                    return Err(ServiceError::Overloaded);
                }
                Err(StoreError::MemoryRefused { bytes }) => {
                    // Doubling the reservation keeps the number of waits small.
                    let needed_bytes =
                        RESPONSE_BYTES_MAX.min(2 * self.response_bytes) + self.held_bytes + bytes;
                    self.is_overloaded = pool.reserve_read(&mut self.memory, needed_bytes).await.is_err();
                }
                result => return result.map_err(|error| to_service_error(&error)),
            }
        }
    }

    async fn run_gets(&mut self, replica: &Replica, membership_hash: u64, keys: Vec<(Key, Option<Part>)>) {
        for (key, part) in keys {
            self.run_get(replica, membership_hash, &key, part.as_ref()).await;
            tokio::task::yield_now().await;
        }
    }

    async fn run_get(&mut self, replica: &Replica, membership_hash: u64, key: &Key, part: Option<&Part>) {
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

    /// Runs `operation`, and those of the `later` operations that can be stored together with it.
    async fn run(
        &mut self,
        service: &NodeService,
        write: &mut MultiKeyWrite,
        operation: BatchOperation,
        later: &mut Peekable<IntoIter<BatchOperation>>,
    ) {
        let (serving, member) = (&write.serving, &write.serving.member);
        let applied = match operation {
            BatchOperation::Put(request) => {
                let bytes = request.key.as_bytes().len() + request.value.len();
                if let Err(error) = service.node_state.supervisor.disk_space.admit_write(bytes) {
                    return self.outcomes.push(Err(error));
                }
                let (key, context) = (request.key.clone(), request.context.clone());
                let conditions = request.options.conditions.clone();
                let applied =
                    apply_write(serving, &key, context.as_deref(), &conditions, &to_put_op(request)).await;
                applied.map(|(created, updated)| {
                    let response = member.build_put_response(&key, created, &updated.entry);
                    (key, updated, BatchOutcome::Put(response))
                })
            }
            BatchOperation::Delete(DeleteRequest { key, context, options }) => {
                let applied =
                    apply_write(serving, &key, context.as_deref(), &options.conditions, &WriteOp::Delete)
                        .await;
                applied.map(|(_, updated)| {
                    let response = member.build_delete_response(&key, &updated.entry);
                    (key, updated, BatchOutcome::Delete(response))
                })
            }
            BatchOperation::Update(request) => {
                let (key, mut requests) = (request.key.clone(), vec![request]);
                while requests.len() < COMBINED_UPDATES_MAX
                    && let Some(BatchOperation::Update(next)) =
                        later.next_if(|next| matches!(next, BatchOperation::Update(next) if next.key == key))
                {
                    requests.push(next);
                }
                return self.run_updates(service, write, key, &requests).await;
            }
            BatchOperation::Get(key, part) => {
                return self.run_get(&member.replica, member.membership_hash(), &key, part.as_ref()).await;
            }
        };
        match applied {
            Ok((key, updated, outcome)) => self.record_write(write, key, updated, [Ok(outcome)]),
            Err(error) => self.outcomes.push(Err(error)),
        }
    }

    async fn run_updates(
        &mut self,
        service: &NodeService,
        write: &mut MultiKeyWrite,
        key: Key,
        mut requests: &[UpdateRequest],
    ) {
        while !requests.is_empty() {
            let applied = match self.reserve_for_update(write, &key).await {
                Ok(()) => service.apply_updates(&write.serving, &key, requests).await,
                Err(error) => Err(error),
            };
            let (responses, updated) = match applied {
                Ok(applied) => applied,
                Err(error) => return self.outcomes.extend(std::iter::repeat_n(Err(error), requests.len())),
            };
            requests = requests.get(responses.len()..).unwrap_or_default();
            let outcomes = responses.into_iter().map(|response| response.map(BatchOutcome::Update));
            self.record_write(write, key.clone(), updated, outcomes);
        }
    }

    /// Reserves memory for the entry that an update leaves, if the batch will hold that entry for a quorum.
    async fn reserve_for_update(&mut self, write: &MultiKeyWrite, key: &Key) -> Result<(), ServiceError> {
        if self.held_bytes > HELD_BYTES_MAX {
            return Err(ServiceError::ResponseTooLarge { limit_bytes: HELD_BYTES_MAX });
        }
        if write.needs_replicas() {
            self.read_entry(&write.serving.member.replica, key).await?;
        }
        Ok(())
    }

    /// Records one update of the store, and the outcomes of the operations that it consists of.
    fn record_write(
        &mut self,
        write: &mut MultiKeyWrite,
        key: Key,
        updated: UpdateOutcome,
        outcomes: impl IntoIterator<Item = Result<BatchOutcome, ServiceError>>,
    ) {
        let earlier_write_count = self.successful_writes.len();
        for outcome in outcomes {
            self.successful_writes.extend(outcome.is_ok().then(|| (self.outcomes.len(), key.clone())));
            self.outcomes.push(outcome);
        }
        if self.successful_writes.len() > earlier_write_count {
            write.record(key, updated);
            self.held_bytes = write.held_bytes();
        }
    }

    /// Calls `error_for` with the key of each successful write. If it returns an error, that error replaces
    /// the write's outcome.
    fn fail_writes(&mut self, error_for: impl Fn(&Key) -> Option<ServiceError>) {
        for (index, key) in &self.successful_writes {
            if let (Some(outcome), Some(error)) = (self.outcomes.get_mut(*index), error_for(key)) {
                *outcome = Err(error);
            }
        }
    }
}
