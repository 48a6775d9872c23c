//! Executes batch requests.
//!
//! The operations run in order, and consecutive writes are applied in [groups](super::write_group). The batch then
//! waits once for the disk and once for replication, rather than after each write. Consecutive conditional writes are
//! [decided](super::decided_writes) together, before the next operation runs.

use std::sync::Arc;

use model::Key;
use requests::plain_write::needs_read;
use service::{BatchOperation, BatchRequest, BatchResponse, ServiceError, WriteOptions};

use super::MemberService;
use super::decided_writes::{DecidedWrites, is_conditional};
use super::write_group::{GROUP_KEYS_MAX, KeyWrite, apply_writes, fills_group};
use super::write_host::Write;
use crate::replica::batch::{BatchProgress, acquire_permit, keys_if_read_only};

pub(crate) async fn run_batch(
    service: &MemberService,
    request: BatchRequest,
) -> Result<BatchResponse, ServiceError> {
    let internal_error = |reason: String| ServiceError::Internal { reason };
    let permit = acquire_permit(&service.node_state.supervisor).await?;
    let task_service = service.clone();
    // A separate task finishes the batch even if the client disconnects. The task owns the permit, so
    // abandoned batches still count towards the limit.
    let task = tokio::spawn(async move { (run_operations(&task_service, request).await, permit) });
    let (result, permit) = task.await.map_err(|error| internal_error(error.to_string()))?;
    let (mut progress, write) = result?;
    let Some(write) = write else { return Ok(progress.into_response()) };
    let member = Arc::clone(&write.host().member);
    let mut copies = write.replicate();
    if copies.needs_memory() && progress.holds_memory() {
        // The limit on running batches bounds the values meanwhile.
        progress.wait_without_memory(&member.replica, copies.wait()).await?;
    }
    drop(permit);
    copies.wait().await?;
    let mut shortfall = copies.result_of([].into_iter())?;
    progress.fail_writes(|key| {
        shortfall = shortfall.and(copies.result_of([key].into_iter())?);
        Ok(())
    });
    Ok(BatchResponse { shortfall: service.record_shortfall(shortfall), ..progress.into_response() })
}

/// Runs all operations locally. Also returns the writes if they are durable.
async fn run_operations(
    service: &MemberService,
    request: BatchRequest,
) -> Result<(BatchProgress, Option<Write>), ServiceError> {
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
    let mut write = service.admit_write(&options)?.read(keys_to_read).await?;
    let mut decided = DecidedWrites::new(service, &options);
    let member = Arc::clone(&write.host().member);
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
                // The time of the decisions does not count toward the timeout.
                write.restart_timeout();
                write.add_shortfall(decided.shortfall);
            }
            BatchOperation::Get(key, part) => {
                progress.run_writes(&mut write, &mut admitted).await;
                progress.run_get(&member.replica, member.membership_hash(), &key, part.as_ref()).await;
            }
            operation => admitted.push(service.to_key_write(operation).unwrap_or_else(KeyWrite::Refused)),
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
    if let Err(error) = write.flush().await {
        progress.fail_writes(|_| Err(error.clone()));
        return Ok((progress, None));
    }
    Ok((progress, Some(write)))
}

fn key_to_read(operation: &BatchOperation) -> Option<&Key> {
    let (key, is_read) = match operation {
        BatchOperation::Put(put) => (&put.key, needs_read(put.context.is_some(), put.add_as_sibling)),
        BatchOperation::Delete(delete) => (&delete.key, needs_read(delete.context.is_some(), false)),
        BatchOperation::Update(update) => (&update.key, true),
        BatchOperation::Get(key, _) => (key, false),
    };
    if is_read { Some(key) } else { None }
}

impl BatchProgress {
    /// Runs and removes the `admitted` writes.
    async fn run_writes(&mut self, write: &mut Write, admitted: &mut Vec<KeyWrite>) {
        let host = Arc::clone(write.host());
        let writes = Vec::from_iter(admitted.iter().map(|write| (write, &host.recorder)));
        for (outcome, write) in apply_writes(write, &writes).await.into_iter().zip(&*admitted) {
            if let (Ok(_), Some(key)) = (&outcome, write.key()) {
                self.successful_writes.push((self.outcomes.len(), key.clone()));
            }
            self.outcomes.push(outcome);
        }
        admitted.clear();
    }

    /// Calls `result_for` with the key of each successful write. If it returns an error, that error replaces
    /// the write's outcome.
    fn fail_writes(&mut self, mut result_for: impl FnMut(&Key) -> Result<(), ServiceError>) {
        for (index, key) in &self.successful_writes {
            if let (Some(outcome), Err(error)) = (self.outcomes.get_mut(*index), result_for(key)) {
                *outcome = Err(error);
            }
        }
    }
}
