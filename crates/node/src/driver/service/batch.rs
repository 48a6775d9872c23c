//! Executes batch requests.
//!
//! The operations run in order. The batch then waits once for the disk and once for replication, rather than
//! after each write.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use gossip::requests::WriteOp;
use model::{Entry, Key, Part};
use service::{
    BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, BatchResponse, DeleteRequest, MemoryPermit,
    ServiceError,
};
use storage::{Seq, StoreError};

use super::listing::WRITES_PER_YIELD;
use super::quorum::Quorum;
use super::write::{apply_write, to_put_op};
use super::{NodeService, ServingMember, to_service_error};
use crate::driver::replica::Replica;
use crate::driver::state::ActiveMember;

/// The maximum total size of the values that one batch reads. It equals the size of the largest possible
/// value.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum total size of the entries that a batch holds for a quorum. A small update can have a large entry.
const HELD_BYTES_MAX: usize = 128 << 20;

/// The maximum number of running batches, including those whose clients have disconnected. Further batches
/// wait.
pub(crate) const CONCURRENT_BATCHES_MAX: usize = 8;

/// The maximum number of keys that are replicated concurrently, across all batches.
pub(crate) const REPLICATIONS_MAX: usize = 512;
/// The maximum number of keys that one batch replicates concurrently.
const REPLICATIONS_PER_BATCH_MAX: usize = 128;

/// The results of the operations that a batch has run so far.
#[derive(Default)]
struct BatchProgress {
    outcomes: BatchOutcomes,
    /// The index in `outcomes` and the key of each successful write, including writes that changed nothing.
    successful_writes: Vec<(usize, Key)>,
    /// For each written key, the entry after its last write, and whether any of the writes changed the entry.
    written_entries: BTreeMap<Key, (Entry, bool)>,
    /// Whether the entries are needed for a quorum. Otherwise `written_entries` holds blank ones.
    holds_entries: bool,
    held_bytes: usize,
    /// The store's sequence number for the latest write of the batch.
    last_seq: Option<Seq>,
    /// The total size of the values read so far.
    response_bytes: usize,
    /// Covers those values.
    memory: MemoryPermit,
    /// Whether a wait for memory has timed out. The batch then does not wait again.
    is_overloaded: bool,
}

/// Writes that have not been sent to peers yet. Dropping this value queues the changed keys, so that the
/// gossip protocol pushes them to the peers.
struct UnsentWrites {
    member: Arc<ActiveMember>,
    written_entries: BTreeMap<Key, (Entry, bool)>,
}

pub(crate) async fn run_batch(
    service: &NodeService,
    request: BatchRequest,
) -> Result<BatchResponse, ServiceError> {
    let internal_error = |reason: String| ServiceError::Internal { reason };
    // A batch that waits for a hung disk keeps its permit. So if the disk is hung and no permit is left,
    // fail instead of waiting indefinitely.
    if let Some(reason) =
        service.node_state.watchdog.hang_reason().filter(|_| service.batch_permits.available_permits() == 0)
    {
        return Err(ServiceError::NotReady { reason });
    }
    let permit = Arc::clone(&service.batch_permits).acquire_owned().await;
    let permit = permit.map_err(|error| internal_error(error.to_string()))?;
    let task_service = service.clone();
    // A separate task finishes the batch even if the client disconnects. The task owns the permit, so
    // abandoned batches still count towards the limit.
    let task = tokio::spawn(async move {
        let _permit = permit;
        run_operations(&task_service, request).await
    });
    let (mut progress, replication) = task.await.map_err(|error| internal_error(error.to_string()))??;
    if let Some((quorum, unsent)) = replication {
        progress.replicate(service, quorum, unsent).await;
    }
    Ok(progress.into_response())
}

/// Runs all operations locally. Also returns the writes to replicate, if the quorum includes other members.
async fn run_operations(
    service: &NodeService,
    request: BatchRequest,
) -> Result<(BatchProgress, Option<(Quorum, UnsentWrites)>), ServiceError> {
    let BatchRequest { operations, w, timeout, trace } = request;
    let mut progress = BatchProgress::default();
    if let Some(keys) = keys_if_read_only(&operations) {
        let member = service.member_for_read()?;
        progress.run_gets(&member.replica, member.membership_hash(), keys).await;
        return Ok((progress, None));
    }
    let serving_member = service.member_for_write()?;
    let member = &serving_member.0;
    // `w` is the number of members that must have each write on disk.
    let quorum = member.resolve_quorum(w, timeout, trace)?;
    let _write_permit = member.write_gate.enter().ok_or_else(|| service.not_ready_error())?;
    progress.holds_entries = !quorum.is_local_only();
    for (operation, operation_count) in operations.into_iter().zip(1..) {
        progress.run(service, &serving_member, operation).await;
        if operation_count % WRITES_PER_YIELD == 0 {
            tokio::task::yield_now().await;
        }
    }
    let unsent = progress.wait_durable(member, quorum).await;
    Ok((progress, unsent.filter(|_| !quorum.is_local_only()).map(|unsent| (quorum, unsent))))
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
    /// its permit while one waits, and because a batch waits for all that it may need.
    async fn read_entry(&mut self, replica: &Replica, key: &Key) -> Result<Option<Entry>, ServiceError> {
        let pool = &replica.read_memory;
        loop {
            let reserve = |bytes| pool.try_reserve_read(&mut self.memory, self.response_bytes + bytes);
            match replica.try_read_entry(key, reserve).await {
                Err(StoreError::MemoryRefused { .. }) if self.is_overloaded => {
                    return Err(ServiceError::Overloaded);
                }
                Err(StoreError::MemoryRefused { bytes }) => {
                    let needed_bytes = RESPONSE_BYTES_MAX + bytes;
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

    async fn run(
        &mut self,
        service: &NodeService,
        serving_member: &ServingMember,
        operation: BatchOperation,
    ) {
        let outcome = match operation {
            BatchOperation::Put(request) => {
                let bytes = request.key.as_bytes().len() + request.value.len();
                if let Err(error) = service.node_state.disk_space.admit_write(bytes) {
                    return self.outcomes.push(Err(error));
                }
                let (key, context) = (request.key.clone(), request.context.clone());
                let conditions = request.options.conditions.clone();
                let applied =
                    apply_write(serving_member, &key, context.as_deref(), &conditions, &to_put_op(request))
                        .await;
                applied.map(|(created, updated)| {
                    let response = serving_member.0.build_put_response(&key, created, &updated.entry);
                    (key, updated, BatchOutcome::Put(response))
                })
            }
            BatchOperation::Delete(DeleteRequest { key, context, options }) => {
                let applied = apply_write(
                    serving_member,
                    &key,
                    context.as_deref(),
                    &options.conditions,
                    &WriteOp::Delete,
                )
                .await;
                applied.map(|(_, updated)| {
                    let response = serving_member.0.build_delete_response(&key, &updated.entry);
                    (key, updated, BatchOutcome::Delete(response))
                })
            }
            BatchOperation::Update(_) if self.held_bytes > HELD_BYTES_MAX => {
                Err(ServiceError::ResponseTooLarge { limit_bytes: HELD_BYTES_MAX })
            }
            BatchOperation::Update(request) => {
                let applied = service.apply_update(serving_member, &request).await;
                applied.map(|(response, updated)| (request.key, updated, BatchOutcome::Update(response)))
            }
            BatchOperation::Get(key, part) => {
                return self
                    .run_get(
                        &serving_member.0.replica,
                        serving_member.0.membership_hash(),
                        &key,
                        part.as_ref(),
                    )
                    .await;
            }
        };
        let outcome = outcome.map(|(key, updated, outcome)| {
            self.successful_writes.push((self.outcomes.len(), key.clone()));
            self.last_seq = self.last_seq.max(Some(updated.seq));
            let (held_entry, changed) = self.written_entries.entry(key).or_default();
            *changed |= updated.changed;
            if self.holds_entries {
                self.held_bytes = self.held_bytes.saturating_sub(held_entry.estimated_size())
                    + updated.entry.estimated_size();
                *held_entry = updated.entry;
            }
            outcome
        });
        self.outcomes.push(outcome);
    }

    /// Waits until all writes of the batch can be acknowledged, and returns them so that they can be sent to
    /// peers. If the flush fails, marks all writes as failed and returns `None`.
    async fn wait_durable(&mut self, member: &Arc<ActiveMember>, quorum: Quorum) -> Option<UnsentWrites> {
        let seq = self.last_seq?;
        let result = match quorum.is_local_only() {
            // This waits for the flush, except with `--durability interval`.
            true => member.wait_until_acknowledgeable(seq).await,
            // A write must be on the local disk before it is replicated, even with `--durability interval`.
            false => member.replica.flusher.wait_durable(seq).await,
        };
        if let Err(error) = result {
            let error = member.handle_write_error(&error);
            self.fail_writes(|_| Some(error.clone()));
            return None;
        }
        Some(UnsentWrites {
            member: Arc::clone(member),
            written_entries: std::mem::take(&mut self.written_entries),
        })
    }

    /// Waits until a quorum stores the final entry of each written key. That entry supersedes the batch's
    /// earlier writes to the key.
    async fn replicate(&mut self, service: &NodeService, quorum: Quorum, mut unsent: UnsentWrites) {
        let member = Arc::clone(&unsent.member);
        // A delete of a key that was never written leaves a blank entry (no values and no causal context),
        // which needs no replication.
        let mut entries: Vec<(Key, Entry)> =
            unsent.written_entries.iter().map(|(key, (entry, _))| (key.clone(), entry.clone())).collect();
        entries.retain(|(_, entry)| !entry.is_blank());
        let member = &member;
        let replications = entries.into_iter().map(|(key, entry)| async move {
            let _permit = service.replication_permits.acquire().await;
            member.replicate_write(quorum, key.clone(), entry).await.err().map(|error| (key, error))
        });
        let results = stream::iter(replications).buffer_unordered(REPLICATIONS_PER_BATCH_MAX);
        let failures: BTreeMap<Key, ServiceError> = results.filter_map(std::future::ready).collect().await;
        // `replicate_write` has already sent these writes to the peers, so dropping `unsent` must not queue
        // them again.
        unsent.written_entries.clear();
        self.fail_writes(|key| failures.get(key).cloned());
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

impl Drop for UnsentWrites {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut self.written_entries).into_iter();
        entries.filter(|(_, (_, changed))| *changed).for_each(|(key, _)| self.member.written_keys.push(key));
    }
}
