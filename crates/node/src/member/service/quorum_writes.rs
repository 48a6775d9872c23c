//! Replicates the write of one key to a quorum: in a group with the writes of other clients if it fits one, and otherwise
//! as a single request.
//!
//! The flusher's thread passes a write to the protocol itself, so the client's task is woken only once, by the result.

use std::sync::Arc;

use gossip::core::CoreResponse;
use gossip::policy::write_groups::{fits_group, needs_single_request};
use gossip::quorum::QuorumError;
use model::{Entry, Key};
use service::{ServiceError, Shortfall};
use storage::{Seq, StoreError, UpdateOutcome};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::quorum::{Quorum, TIMEOUT_MARGIN};
use crate::member::state::ActiveMember;
use crate::member::state::pending_requests::NoResponseError;

/// Queues the rumor of a write when it is dropped, unless the protocol is known to have spread the write.
struct UnspreadWrite<'a> {
    member: &'a ActiveMember,
    key: Option<&'a Key>,
}

impl UnspreadWrite<'_> {
    fn finish(mut self, quorum: Quorum, result: Result<(), QuorumError>) -> Result<Shortfall, ServiceError> {
        if matches!(result, Ok(()) | Err(QuorumError::TooFewResponses(_))) {
            self.key = None;
        }
        quorum.replication_result(result)
    }
}

impl Drop for UnspreadWrite<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.member.written_keys.push([key.clone()]);
        }
    }
}

impl ActiveMember {
    /// Waits until a write is durable on this node and on a quorum. `local_write` is dropped after the first of these.
    /// The write also spreads to the remaining members, so the caller need not queue a rumor.
    ///
    /// # Errors
    /// Returns [`ServiceError::TooFewCopies`] if too few members confirm the write in time, and another error if it
    /// cannot be made durable.
    pub async fn replicate_when_durable(
        self: &Arc<Self>,
        quorum: Quorum,
        key: &Key,
        updated: &UpdateOutcome,
        local_write: impl Send + 'static,
    ) -> Result<Shortfall, ServiceError> {
        let unspread = UnspreadWrite { member: self, key: Some(key) };
        let is_grouped = fits_group(key, &updated.entry, &self.replica.store);
        // The rare paths are boxed, because every write would otherwise copy their large futures.
        let mut result = match is_grouped {
            true => self.request_in_group(quorum, key, updated, local_write).await,
            false => Box::pin(self.request_alone(quorum, key, updated, local_write)).await,
        };
        // Even an error reports the local copy as stored, so it must be durable.
        self.wait_durable(updated.seq).await?;
        // A write without time left can still be sent, unless the protocol has not even responded.
        if is_grouped && !quorum.is_overdue() && needs_single_request(result, quorum.remaining_time()) {
            result = Box::pin(self.request_durable(quorum, key.clone(), updated.entry.clone())).await;
        }
        unspread.finish(quorum, result)
    }

    /// Like [`ActiveMember::replicate_when_durable`], but sends a single request for an entry that is already durable.
    pub(super) async fn replicate_write(
        &self,
        quorum: Quorum,
        key: &Key,
        entry: Entry,
    ) -> Result<Shortfall, ServiceError> {
        let unspread = UnspreadWrite { member: self, key: Some(key) };
        unspread.finish(quorum, self.request_durable(quorum, key.clone(), entry).await)
    }

    /// Waits until the writes up to `seq` are on this node's disk.
    pub(super) async fn wait_durable(&self, seq: Seq) -> Result<(), ServiceError> {
        if self.replica.store.durable_seq() >= seq {
            return Ok(());
        }
        self.replica.flusher.wait_durable(seq).await.map_err(|error| self.handle_write_error(&error))
    }

    async fn request_in_group(
        self: &Arc<Self>,
        quorum: Quorum,
        key: &Key,
        &UpdateOutcome { ref entry, seq, .. }: &UpdateOutcome,
        local_write: impl Send + 'static,
    ) -> Result<(), QuorumError> {
        let (result_tx, result_rx) = oneshot::channel();
        self.quorum_writes.push(quorum.queued_write(key.clone(), entry.clone(), seq, result_tx));
        // The first callback after a flush submits all of its writes.
        self.after_flush(seq, local_write, move |member, is_durable, runtime| match is_durable {
            true => member.submit_durable_writes(runtime),
            false => drop(member.quorum_writes.take_up_to(seq)),
        });
        let result = timeout(quorum.remaining_time() + TIMEOUT_MARGIN, result_rx).await;
        result.ok().and_then(Result::ok).unwrap_or(Err(QuorumError::Unavailable))
    }

    async fn request_alone(
        self: &Arc<Self>,
        quorum: Quorum,
        key: &Key,
        UpdateOutcome { entry, seq, .. }: &UpdateOutcome,
        local_write: impl Send + 'static,
    ) -> Result<(), QuorumError> {
        let key = key.clone();
        let entry = entry.clone();
        let time_limit = quorum.remaining_time() + TIMEOUT_MARGIN;
        let response = self.pending_requests.request_with(&self.events, time_limit, async |reply| {
            self.after_flush(*seq, local_write, move |member, is_durable, runtime| {
                if !(is_durable
                    && member.submit_without_blocking(quorum.write_event(reply, key, entry), runtime))
                {
                    member
                        .pending_requests
                        .complete(reply, CoreResponse::Write(Err(QuorumError::Unavailable)));
                }
            });
            true
        });
        to_write_result(response.await)
    }

    async fn request_durable(&self, quorum: Quorum, key: Key, entry: Entry) -> Result<(), QuorumError> {
        let time_limit = quorum.remaining_time() + TIMEOUT_MARGIN;
        let response = self
            .pending_requests
            .request(&self.events, time_limit, |reply| quorum.write_event(reply, key, entry));
        to_write_result(response.await)
    }

    /// Drops `local_write` after the flush of `seq`, and then calls `submit` with whether the flush has succeeded.
    fn after_flush(
        self: &Arc<Self>,
        seq: Seq,
        local_write: impl Send + 'static,
        submit: impl FnOnce(&Self, bool, &Handle) + Send + 'static,
    ) {
        let member = Arc::downgrade(self);
        let runtime = Handle::current();
        self.replica.flusher.on_durable(
            seq,
            Box::new(move |result: Result<(), StoreError>| {
                drop(local_write);
                if let Some(member) = member.upgrade() {
                    submit(&member, result.is_ok(), &runtime);
                }
            }),
        );
    }
}

fn to_write_result(response: Result<CoreResponse, NoResponseError>) -> Result<(), QuorumError> {
    match response {
        Ok(CoreResponse::Write(result)) => result,
        _ => Err(QuorumError::Unavailable),
    }
}
