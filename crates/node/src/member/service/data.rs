//! Reads and writes keys on a member.

use std::sync::Arc;

use api::history::RangeDeleteOutcome;
use gossip::quorum::entry_digest;
use model::{Entry, HowMany, Key};
use requests::reads::ReadPlan;
use requests::{AccessKind, ServingSnapshot, WriteOp};
use service::{
    BatchOperation, BatchOutcome, BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, GetResponse,
    PendingUpdate, PutRequest, PutResponse, RangeDeleteRequest, ReadOptions, ServiceError, Shortfall,
    UpdateRequest,
};

use super::decided_writes::{is_conditional, options_of, unexpected_outcome};
use super::quorum::ReadResult;
use super::write_group::{KeyWrite, to_put_op};
use super::{MemberService, ServingMember, batch, range_delete};
use crate::member::state::latency::RequestTimer;
use crate::replica::{LocalRead, operations};

impl MemberService {
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        match self.write_one(BatchOperation::Put(request)).await? {
            (BatchOutcome::Put(response), shortfall) => Ok(PutResponse { shortfall, ..response }),
            _ => Err(unexpected_outcome()),
        }
    }

    pub async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        match self.write_one(BatchOperation::Delete(request)).await? {
            (BatchOutcome::Delete(response), shortfall) => Ok(DeleteResponse { shortfall, ..response }),
            _ => Err(unexpected_outcome()),
        }
    }

    async fn write_one(
        &self,
        mut operation: BatchOperation,
    ) -> Result<(BatchOutcome, Shortfall), ServiceError> {
        if is_conditional(&operation)
            && options_of(&mut operation).is_some_and(|options| self.needs_votes(options))
        {
            return self.decide_write(operation).await;
        }
        self.write_directly(operation).await
    }

    /// Executes a write whose conditions, if it has any, this node checks by itself.
    pub(super) async fn write_directly(
        &self,
        mut operation: BatchOperation,
    ) -> Result<(BatchOutcome, Shortfall), ServiceError> {
        let options = options_of(&mut operation).ok_or_else(unexpected_outcome)?.clone();
        let context_token = match &operation {
            BatchOperation::Put(PutRequest { context, .. })
            | BatchOperation::Delete(DeleteRequest { context, .. }) => context.clone(),
            BatchOperation::Update(_) | BatchOperation::Get(..) => None,
        };
        let write = self.to_key_write(operation)?;
        if let KeyWrite::Plain(key, plain) = &write {
            self.catch_up(key, plain, context_token).await;
        }
        self.write_and_wait(&options, write).await
    }

    /// Makes the checks of a write for which its entry does not matter.
    pub(super) fn to_key_write(&self, operation: BatchOperation) -> Result<KeyWrite, ServiceError> {
        let member = || self.node_state.member().ok_or_else(|| self.not_ready_error());
        match operation {
            BatchOperation::Put(mut request) => {
                self.check_space_for_put(&request)?;
                let key = request.key.clone();
                let context = request.context.take();
                let options = std::mem::take(&mut request.options);
                let write = member()?.plain_write(&key, to_put_op(request), context.as_deref(), &options)?;
                Ok(KeyWrite::Plain(key, write))
            }
            BatchOperation::Delete(DeleteRequest { key, context, options }) => {
                let write = member()?.plain_write(&key, WriteOp::Delete, context.as_deref(), &options)?;
                Ok(KeyWrite::Plain(key, write))
            }
            BatchOperation::Update(request) => {
                self.check_space_for_operation(&request.key, &request.operation)?;
                Ok(KeyWrite::Update(request))
            }
            BatchOperation::Get(..) => Err(unexpected_outcome()),
        }
    }

    pub(super) fn check_space_for_put(&self, request: &PutRequest) -> Result<(), ServiceError> {
        self.node_state.supervisor.disk_space.admit_write(request.key.as_bytes().len() + request.value.len())
    }

    pub async fn get(&self, key: Key, mut options: ReadOptions) -> Result<Option<GetResponse>, ServiceError> {
        if options.r == HowMany::Linearizable {
            options.r = Box::pin(self.settle_for_read(&key, options.timeout)).await?;
        }
        // `member` is this node's state as a cluster member. `watermark` is the time up to which every member
        // has every write.
        let ServingMember { member, snapshot: ServingSnapshot { watermark, .. } } =
            self.member_for_access(AccessKind::Read)?;
        let quorum = member.resolve_quorum(options.r.or(HowMany::ONE), options.timeout, options.trace)?;
        let timer = self.node_state.latency.start_timer();
        let LocalRead { mut entry, client_context, plan, mut memory } =
            member.replica.read_local(&key, options.context.as_deref(), watermark, quorum.required).await?;
        drop(timer);
        // A read that involves other members may go through the thread that runs the gossip protocol. That
        // thread blocks if the local disk hangs, so such a read is rejected while the disk is hung.
        if plan != ReadPlan::Local
            && let Some(reason) = self.node_state.watchdog.hang_reason()
        {
            return Err(ServiceError::NotReady { reason });
        }
        if plan != ReadPlan::Local {
            let digest = entry_digest(&key, entry.as_ref(), &member.replica.digest_key);
            // A slow peer must not keep the memory from other reads, so a large entry is read again after the wait.
            let is_released = memory.take().is_some();
            entry = entry.filter(|_| !is_released);
            // The rare paths are boxed, because every GET would otherwise copy their large futures.
            let result = match plan {
                // The client's causal context includes writes that the local entry lacks. The protocol's quorum
                // read fetches those writes from peers, even if `r` is 1.
                ReadPlan::CatchUp => {
                    Box::pin(member.quorum_read_via_protocol(quorum, key.clone(), client_context)).await?
                }
                _ => Box::pin(member.quorum_read(quorum, key.clone(), digest, client_context)).await?,
            };
            match result {
                ReadResult::Unchanged if !is_released => {}
                ReadResult::Merged(merged) => {
                    // The entry is large only if the disk had no space for it. A read must not wait while it holds one.
                    let bytes = merged.as_ref().map_or(0, Entry::estimated_size);
                    if !member.replica.read_memory.try_reserve_read(&mut memory, bytes) {
                        return Err(ServiceError::Overloaded);
                    }
                    entry = merged;
                }
                ReadResult::Unchanged | ReadResult::Stored => {
                    entry = Box::pin(member.replica.read_entry_reserving(&key, &mut memory)).await?;
                }
            }
        }
        let membership_hash = member.membership_hash();
        let build = |entry| {
            member.replica.build_get_response(
                &key,
                &entry,
                options.siblings,
                options.part.as_ref(),
                membership_hash,
            )
        };
        Ok(entry.map(build).transpose()?.map(|response| GetResponse { memory, ..response }))
    }

    pub async fn start_update(&self, request: UpdateRequest) -> Result<PendingUpdate, ServiceError> {
        if request.is_write() {
            // This future is large, so boxing it keeps the future of a read small.
            return Box::pin(self.start_write(request)).await;
        }
        let _timer = self.node_state.latency.start_timer();
        operations::read(&self.member_for_read()?.replica, &request).await
    }

    /// Starts to time a group of requests. The result ends the group, and takes their number.
    pub fn start_group_timer(&self) -> impl FnOnce(u64) + Send + Sync + use<> {
        let timer = RequestTimer::start(Arc::clone(&self.node_state.latency));
        move |count| timer.finish_group(count)
    }

    pub async fn delete_range(
        &self,
        request: RangeDeleteRequest,
    ) -> Result<(RangeDeleteOutcome, Shortfall), ServiceError> {
        self.abort_on_disk_hang(Box::pin(range_delete::delete_range(self, request))).await
    }

    pub async fn batch(&self, request: BatchRequest) -> Result<BatchResponse, ServiceError> {
        self.abort_on_disk_hang(batch::run_batch(self, request)).await
    }

    /// Returns the time up to which this node is known to have the data of a majority of the members.
    pub fn majority_sync_time_ms(&self) -> Option<u64> {
        let member = self.node_state.member().filter(|_| !self.node_state.damage.loss.exists())?;
        let now = member.replica.now();
        let as_of = member.status.borrow().majority_data_as_of(now)?;
        Some(as_of.wall_ms_seen_from(now))
    }
}
