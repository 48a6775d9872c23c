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

use super::decided_writes::unexpected_outcome;
use super::quorum::ReadResult;
use super::write::to_put_op;
use super::{MemberService, ServingMember, batch, range_delete};
use crate::member::state::latency::RequestTimer;
use crate::replica::{LocalRead, operations};

impl MemberService {
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        if request.options.conditions.is_empty() || !self.needs_votes(&request.options) {
            return self.put_locally(request).await;
        }
        match self.decide_write(BatchOperation::Put(request)).await? {
            (BatchOutcome::Put(response), shortfall) => Ok(PutResponse { shortfall, ..response }),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Like [`Self::put`], but this node checks any conditions by itself.
    pub(super) async fn put_locally(&self, request: PutRequest) -> Result<PutResponse, ServiceError> {
        self.check_space_for_put(&request)?;
        let (key, context) = (request.key.clone(), request.context.clone());
        let options = request.options.clone();
        let respond = |serving: &ServingMember, effect, entry: &Entry| {
            serving.put_response(&key, !options.conditions.is_empty(), effect, entry)
        };
        let (response, shortfall) =
            self.write(&key, context.as_deref(), &options, to_put_op(request), respond).await?;
        Ok(PutResponse { shortfall, ..response })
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
        let ServingMember { member, snapshot: ServingSnapshot { watermark, .. }, .. } =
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

    pub async fn delete(&self, request: DeleteRequest) -> Result<DeleteResponse, ServiceError> {
        if request.options.conditions.is_empty() || !self.needs_votes(&request.options) {
            return self.delete_locally(request).await;
        }
        match self.decide_write(BatchOperation::Delete(request)).await? {
            (BatchOutcome::Delete(response), shortfall) => Ok(DeleteResponse { shortfall, ..response }),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Like [`Self::delete`], but this node checks any conditions by itself.
    pub(super) async fn delete_locally(
        &self,
        request: DeleteRequest,
    ) -> Result<DeleteResponse, ServiceError> {
        let DeleteRequest { key, context, options } = request;
        let respond = |serving: &ServingMember, effect, entry: &Entry| {
            serving.delete_response(&key, !options.conditions.is_empty(), effect, entry)
        };
        let (response, shortfall) =
            self.write(&key, context.as_deref(), &options, WriteOp::Delete, respond).await?;
        Ok(DeleteResponse { shortfall, ..response })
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
