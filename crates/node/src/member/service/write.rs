//! Hands a client's direct writes to the [pipeline](requests::pipeline): through the queue if they are small and need other
//! members, and otherwise as a write of their own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use model::{Entry, HowMany, Key};
use requests::WriteOp;
use requests::operations::EntryEditor;
use requests::pipeline::{Edit, QUEUED_BYTES_MAX};
use requests::plain_write::PlainWrite;
use service::{Acknowledgement, BatchOutcome, ReadOptions, ServiceError, Shortfall, WriteOptions};
use storage::{PerKey, UpdateOutcome};

use super::MemberService;
use super::decided_writes::unexpected_outcome;
use super::edit::edit_key;
use super::write_group::{GROUP_KEYS_MAX, KeyWrite, Outcomes, apply_writes, record_delete};
use super::write_host::{Copies, Write, time_requests};

/// How long a write waits for the siblings that it must replace. Its client tries another node afterwards.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

impl MemberService {
    /// Applies one write, and waits until it is durable on as many members as `options` requires.
    pub(super) async fn write_and_wait(
        &self,
        options: &WriteOptions,
        write: KeyWrite,
    ) -> Result<(BatchOutcome, Shortfall), ServiceError> {
        let writes = PerKey::from([write]);
        let (mut outcomes, shortfall) = if self.should_queue(options, &writes) {
            self.abort_on_disk_hang(self.enqueue(options, writes).finish()).await?
        } else {
            let write_alone = async {
                let (outcomes, copies) = self.apply_alone(options, &writes).await?;
                drop(writes);
                Ok((outcomes, copies.finish().await?))
            };
            // This future is large, so boxing it keeps the future of every request small.
            self.abort_on_disk_hang(Box::pin(write_alone)).await?
        };
        Ok((outcomes.pop().ok_or_else(unexpected_outcome)??, self.record_shortfall(shortfall)))
    }

    /// Applies writes in order, and returns before they are durable, so that a pipeline can go on.
    pub(super) async fn start_writes(
        &self,
        options: &WriteOptions,
        writes: PerKey<KeyWrite>,
    ) -> Result<(Outcomes, Option<Acknowledgement>), ServiceError> {
        if self.should_queue(options, &writes) {
            let mut ticket = self.enqueue(options, writes);
            let outcomes = self.abort_on_disk_hang(ticket.outcomes()).await?;
            return Ok((outcomes, Some(self.to_acknowledgement(ticket.acknowledgement()))));
        }
        let (outcomes, copies) =
            self.abort_on_disk_hang(Box::pin(self.apply_alone(options, &writes))).await?;
        Ok((outcomes, self.acknowledge(copies)))
    }

    fn should_queue(&self, options: &WriteOptions, writes: &[KeyWrite]) -> bool {
        writes.len() < GROUP_KEYS_MAX
            && writes.iter().map(KeyWrite::bytes).sum::<usize>() <= QUEUED_BYTES_MAX
            && self.needs_other_members(options)
    }

    fn needs_other_members(&self, options: &WriteOptions) -> bool {
        self.write_level(options) != HowMany::ONE
            && self.node_state.member().is_some_and(|member| member.status.borrow().members.len() > 1)
    }

    async fn apply_alone(
        &self,
        options: &WriteOptions,
        writes: &[KeyWrite],
    ) -> Result<(Outcomes, Copies), ServiceError> {
        let keys = Vec::from_iter(writes.iter().filter_map(KeyWrite::key_to_read));
        let mut write = self.admit_write(options)?.read(keys).await?;
        if writes.len() == 1 || !write.needs_replicas() {
            time_requests(&mut write, 1);
        }
        let host = Arc::clone(write.host());
        let writes = PerKey::from_iter(writes.iter().map(|write| (write, &host.recorder)));
        let outcomes = apply_writes(&mut write, &writes).await;
        Ok((outcomes, write.replicate()))
    }

    /// Returns `None` if there is nothing to wait for. The wait for replicas starts at once, because a pipeline polls its
    /// acknowledgements one by one, and only at its end.
    pub(super) fn acknowledge(&self, copies: Copies) -> Option<Acknowledgement> {
        if !copies.awaits_replicas() {
            let is_done =
                copies.is_complete() && copies.result_of([].into_iter()) == Ok(Shortfall::default());
            return if is_done { None } else { Some(self.to_acknowledgement(copies.finish())) };
        }
        let task = tokio::spawn(self.to_acknowledgement(copies.finish()));
        Some(
            async move { task.await.map_err(|error| ServiceError::Internal { reason: error.to_string() })? }
                .boxed(),
        )
    }

    fn to_acknowledgement(
        &self,
        wait: impl Future<Output = Result<Shortfall, ServiceError>> + Send + 'static,
    ) -> Acknowledgement {
        let service = self.clone();
        // The write has been applied, so its wait must also end if the disk already hangs at the first poll.
        let acknowledgement = async move {
            tokio::select! {
                biased;
                result = wait => Ok(service.record_shortfall(result?)),
                reason = service.node_state.watchdog.wait_until_hung() => Err(ServiceError::DiskStalled { reason }),
            }
        };
        acknowledgement.boxed()
    }

    /// Counts a request that has succeeded without a majority, and returns its shortfall.
    pub(super) fn record_shortfall(&self, shortfall: Shortfall) -> Shortfall {
        if !shortfall.is_empty() {
            self.node_state.degraded_writes.fetch_add(1, Ordering::Relaxed);
        }
        shortfall
    }

    /// Fetches the writes of a context token that this node lacks. If that fails, the write itself reports it.
    pub(super) async fn catch_up(&self, key: &Key, write: &PlainWrite, context_token: Option<String>) {
        if write.client_context.as_ref().is_some_and(|context| !context.received_dots().is_empty()) {
            let options = ReadOptions {
                context: context_token,
                timeout: Some(CATCH_UP_TIMEOUT),
                ..ReadOptions::default()
            };
            tokio::select! {
                biased;
                _ = self.node_state.watchdog.wait_until_hung() => {}
                _ = Box::pin(self.get(key.clone(), options)) => {}
            }
        }
    }

    /// Puts or deletes one of the node's own keys, and returns its entry. This node checks any conditions by itself.
    pub(crate) async fn write(
        &self,
        key: &Key,
        options: &WriteOptions,
        op: WriteOp,
    ) -> Result<Entry, ServiceError> {
        self.abort_on_disk_hang(async {
            let mut write = self.admit_write(options)?.read(vec![key]).await?;
            let plain = write.host().member.plain_write(key, op, None, options)?;
            let (effect, updated) =
                edit_key(&write, key, |stored, editor| plain.apply(stored, editor)).await?;
            record_delete(&write.host().recorder, key, &plain.op, effect);
            let entry = updated.entry.clone();
            write.record(key.clone(), updated, plain.value_bytes());
            self.record_shortfall(write.replicate().finish().await?);
            Ok(entry)
        })
        .await
    }
}

/// Changes one key, and starts to replicate it.
pub(super) async fn edit_and_replicate(
    mut write: Write,
    key: &Key,
    edit: impl Fn(Entry, &EntryEditor<'_>) -> Edit<()>,
) -> Result<(UpdateOutcome, Copies), ServiceError> {
    let ((), updated) = edit_key(&write, key, edit).await?;
    write.record(key.clone(), updated.clone(), 0);
    Ok((updated, write.replicate()))
}
