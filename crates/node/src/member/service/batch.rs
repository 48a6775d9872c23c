//! Executes batch requests.
//!
//! The operations run in order, and consecutive writes are applied in [groups](super::write_group). The batch then
//! waits once for the disk and once for replication, rather than after each write. Consecutive conditional writes are
//! [decided](super::decided_writes) together, before the next operation runs.

use std::sync::Arc;

use model::Key;
use requests::WriteOp;
use service::{
    BatchOperation, BatchRequest, BatchResponse, DeleteRequest, PutRequest, ServiceError, UpdateRequest,
    WriteOptions,
};

use super::MemberService;
use super::admission::MultiKeyWrite;
use super::decided_writes::{DecidedWrites, is_conditional};
use super::quorum_batches::Replication;
use super::write::{PlainWrite, to_put_op};
use super::write_group::{AppliedWrites, GROUP_KEYS_MAX, KeyWrite, apply_group, fills_group};
use crate::member::state::ActiveMember;
use crate::replica::batch::{BatchProgress, acquire_permit, keys_if_read_only};

/// The maximum total size of the entries that a batch holds for a quorum. A small update can have a large entry.
const HELD_BYTES_MAX: usize = 128 << 20;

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
    let Some(write) = write else { return Ok(progress.into_response()) };
    let Replication { failures, shortfall } = write.replicate(&service.replication_permits).await;
    progress.fail_writes(|key| failures.get(key).cloned());
    Ok(BatchResponse { shortfall: service.record_shortfall(shortfall), ..progress.into_response() })
}

/// Runs all operations locally. Also returns the writes if they are durable.
async fn run_operations(
    service: &MemberService,
    request: BatchRequest,
) -> Result<(BatchProgress, Option<MultiKeyWrite>), ServiceError> {
    let BatchRequest { author, operations, w, skips_read, timeout, trace, is_for_restore: _ } = request;
    let mut progress = BatchProgress::default();
    if let Some(keys) = keys_if_read_only(&operations) {
        let member = service.member_for_read()?;
        progress.run_gets(&member.replica, member.membership_hash(), keys).await;
        return Ok((progress, None));
    }
    let options = WriteOptions { author, w, skips_read, timeout, trace, ..WriteOptions::default() };
    let needs_votes = service.needs_votes(&options);
    let is_decided = |operation: &BatchOperation| needs_votes && is_conditional(operation);
    let keys_to_read =
        Vec::from_iter(operations.iter().filter(|operation| !is_decided(operation)).filter_map(key_to_read));
    let mut write = service.read_and_admit(&options, keys_to_read).await?.for_many_keys();
    let mut decided = DecidedWrites::new(service, &options);
    let member = Arc::clone(&write.serving.member);
    let mut admitted = Vec::new();
    let mut operations = operations.into_iter().zip(1..).peekable();
    while let Some((operation, count)) = operations.next() {
        match operation {
            first if is_decided(&first) => {
                progress.run_writes(&mut write, &mut admitted).await;
                let others = std::iter::from_fn(|| operations.next_if(|(next, _)| is_decided(next)));
                let run =
                    Vec::from_iter(std::iter::once(first).chain(others.map(|(operation, _)| operation)));
                progress.outcomes.extend(decided.run(run).await);
                write.resume_after_decisions(decided.shortfall);
            }
            BatchOperation::Put(request) => {
                admitted.push(admit_put(service, &member, request).unwrap_or_else(KeyWrite::Refused))
            }
            BatchOperation::Delete(request) => {
                admitted.push(admit_delete(&member, request).unwrap_or_else(KeyWrite::Refused))
            }
            BatchOperation::Update(request) => admitted.push(service.admit_update(request)),
            BatchOperation::Get(key, part) => {
                progress.run_writes(&mut write, &mut admitted).await;
                progress.run_get(&member.replica, member.membership_hash(), &key, part.as_ref()).await;
            }
        }
        // A measurement of the disk forgets the charges for admitted writes, so those must not pile up.
        if fills_group(&admitted) {
            progress.run_writes(&mut write, &mut admitted).await;
        }
        if count % GROUP_KEYS_MAX == 0 {
            tokio::task::yield_now().await;
        }
    }
    progress.run_writes(&mut write, &mut admitted).await;
    if let Err(error) = write.wait_durable().await {
        progress.fail_writes(|_| Some(error.clone()));
        return Ok((progress, None));
    }
    Ok((progress, Some(write)))
}

/// A write with a context token or with `add` replaces nothing that its client has not seen, so it needs no read.
fn key_to_read(operation: &BatchOperation) -> Option<&Key> {
    match operation {
        BatchOperation::Put(PutRequest { key, context: None, add_as_sibling: false, .. })
        | BatchOperation::Delete(DeleteRequest { key, context: None, .. })
        | BatchOperation::Update(UpdateRequest { key, .. }) => Some(key),
        BatchOperation::Put(_) | BatchOperation::Delete(_) | BatchOperation::Get(..) => None,
    }
}

fn admit_put(
    service: &MemberService,
    member: &ActiveMember,
    mut request: PutRequest,
) -> Result<KeyWrite, ServiceError> {
    service.check_space_for_put(&request)?;
    let key = request.key.clone();
    let context = request.context.take();
    let options = std::mem::take(&mut request.options);
    let write = PlainWrite::new(member, &key, to_put_op(request), context.as_deref(), &options)?;
    Ok(KeyWrite::Plain(key, write))
}

fn admit_delete(member: &ActiveMember, request: DeleteRequest) -> Result<KeyWrite, ServiceError> {
    let DeleteRequest { key, context, options } = request;
    let write = PlainWrite::new(member, &key, WriteOp::Delete, context.as_deref(), &options)?;
    Ok(KeyWrite::Plain(key, write))
}

/// Returns the writes that may form the next group of a batch which holds its entries for a quorum. An update needs memory
/// for its entry first, so only the first key of the group may have updates.
fn until_next_update(writes: &[KeyWrite]) -> &[KeyWrite] {
    let first_key = writes.first().and_then(KeyWrite::as_update).map(|request| &request.key);
    let end = writes
        .iter()
        .position(|write| write.as_update().is_some_and(|request| Some(&request.key) != first_key));
    writes.get(..end.unwrap_or(writes.len())).unwrap_or(writes)
}

impl BatchProgress {
    /// Runs and removes the `admitted` writes.
    async fn run_writes(&mut self, write: &mut MultiKeyWrite, admitted: &mut Vec<KeyWrite>) {
        let start = self.outcomes.len();
        while let Some(remaining @ [first, ..]) = admitted.get(self.outcomes.len() - start..) {
            if let Some(request) = first.as_update()
                && let Err(error) = self.reserve_for_update(write, &request.key).await
            {
                self.outcomes.push(Err(error));
                continue;
            }
            let group = if write.needs_replicas() { until_next_update(remaining) } else { remaining };
            for result in apply_group(&write.serving, group).await {
                match result {
                    Ok(applied) => self.record_write(write, applied),
                    Err(error) => self.outcomes.push(Err(error)),
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        admitted.clear();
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

    fn record_write(
        &mut self,
        write: &mut MultiKeyWrite,
        AppliedWrites { key, updated, outcomes }: AppliedWrites,
    ) {
        for outcome in outcomes {
            self.successful_writes.push((self.outcomes.len(), key.clone()));
            self.outcomes.push(Ok(outcome));
        }
        write.record(key, updated);
        self.held_bytes = write.held_bytes();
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
