//! Holds the quorum writes of clients during the local flush, and then passes them to the protocol thread in
//! [groups](gossip::policy::write_groups).

use std::time::Instant;

use gossip::core::{CoreResponse, Event};
use gossip::policy::write_groups::{GroupItem, GroupedRequest, form_groups, results_of};
use gossip::quorum::QuorumError;
use model::Entry;
use parking_lot::Mutex;
use storage::Seq;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;

use super::ActiveMember;

/// Receives the result of one request of a group. It is dropped if the group cannot be submitted.
pub type ResultSender = oneshot::Sender<Result<(), QuorumError>>;

pub struct QueuedWrite {
    /// The store's sequence number for the write.
    pub seq: Seq,
    /// The time from which the write's timeout counts.
    pub started_at: Instant,
    pub write: GroupedRequest<Entry, ResultSender>,
}

/// The writes that wait for the flush. Each has a callback in the flusher, which removes it.
#[derive(Default)]
pub struct QuorumWriteQueue(Mutex<Vec<QueuedWrite>>);

impl QuorumWriteQueue {
    pub fn push(&self, write: QueuedWrite) {
        self.0.lock().push(write);
    }

    /// Removes the writes up to `seq`, and reduces their timeouts by the time that they have waited.
    pub fn take_up_to(&self, seq: Seq) -> Vec<GroupedRequest<Entry, ResultSender>> {
        let mut queue = self.0.lock();
        let taken = queue.extract_if(.., |queued| queued.seq <= seq).map(
            |QueuedWrite { started_at, write, .. }| GroupedRequest {
                timeout: write.timeout.saturating_sub(started_at.elapsed()),
                ..write
            },
        );
        taken.collect()
    }
}

impl ActiveMember {
    /// Submits all queued writes that are durable. This does not block, so the flusher's thread may call it.
    pub fn submit_durable_writes(&self, runtime: &Handle) {
        self.submit_in_groups(self.quorum_writes.take_up_to(self.replica.store.durable_seq()), runtime);
    }

    pub(super) fn submit_in_groups<I: GroupItem>(
        &self,
        requests: Vec<GroupedRequest<I, ResultSender>>,
        runtime: &Handle,
    ) {
        for (group, waiters) in form_groups(requests) {
            if let Some(reply) =
                self.pending_requests.register(move |response| send_results(waiters, response))
                && !self.submit_without_blocking(group.into_event(reply), runtime)
            {
                self.pending_requests.complete(reply, CoreResponse::Batch(Vec::new()));
            }
        }
    }

    /// Sends an event to the protocol thread, from a task if its queue is full. Returns false if that thread has stopped.
    pub fn submit_without_blocking(&self, event: Event, runtime: &Handle) -> bool {
        match self.events.try_send(event) {
            Ok(()) => true,
            Err(TrySendError::Full(event)) => {
                let events = self.events.clone();
                runtime.spawn(async move { events.send(event).await.is_ok() });
                true
            }
            Err(TrySendError::Closed(_)) => false,
        }
    }
}

fn send_results(waiters: Vec<ResultSender>, response: CoreResponse) {
    for (waiter, result) in waiters.into_iter().zip(results_of(response)) {
        // The client may have disconnected.
        let _ = waiter.send(result);
    }
}
