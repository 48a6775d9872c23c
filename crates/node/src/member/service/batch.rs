//! Executes batch requests.
//!
//! The operations run in order. The batch then waits once for the disk and once for replication, rather than
//! after each write. Consecutive updates of one key store its entry once.

use std::iter::Peekable;
use std::vec::IntoIter;

use model::Key;
use requests::WriteOp;
use service::{
    BatchOperation, BatchOutcome, BatchRequest, BatchResponse, DeleteRequest, ServiceError, UpdateRequest,
    WriteOptions,
};
use storage::UpdateOutcome;

use super::MemberService;
use super::admission::MultiKeyWrite;
use super::write::{apply_write, to_put_op};
use crate::replica::batch::{BatchProgress, acquire_permit, keys_if_read_only};
use crate::replica::listing::WRITES_PER_YIELD;

/// The maximum total size of the entries that a batch holds for a quorum. A small update can have a large entry.
const HELD_BYTES_MAX: usize = 128 << 20;

/// The maximum number of consecutive updates that are stored together. They hold the store's write lock.
const COMBINED_UPDATES_MAX: usize = 512;

pub(crate) async fn run_batch(
    service: &MemberService,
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
    service: &MemberService,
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

impl BatchProgress {
    /// Runs `operation`, and those of the `later` operations that can be stored together with it.
    async fn run(
        &mut self,
        service: &MemberService,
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
        service: &MemberService,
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
