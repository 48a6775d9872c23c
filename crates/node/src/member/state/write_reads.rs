//! Collects the [reads that precede writes](gossip::policy::write_reads), and passes them to the protocol thread in groups.

use std::sync::Arc;
use std::time::Instant;

use gossip::policy::write_groups::GroupedRequest;
use gossip::policy::write_reads::known_writes;
use model::{Context, HowMany, Key, SpanRef};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::ActiveMember;
use super::quorum_writes::ResultSender;

pub struct QueuedRead {
    pub key: Key,
    pub quorum: HowMany,
    pub deadline: Instant,
    pub trace: Option<SpanRef>,
    pub waiter: ResultSender,
}

/// The reads that have not been sent. While there are any, a task is about to submit them.
#[derive(Default)]
pub struct WriteReadQueue(Mutex<Vec<QueuedRead>>);

impl ActiveMember {
    pub fn queue_reads(self: &Arc<Self>, reads: impl IntoIterator<Item = QueuedRead>) {
        let mut queue = self.write_reads.0.lock();
        if queue.is_empty() {
            tokio::spawn(Arc::clone(self).submit_queued_reads());
        }
        queue.extend(reads);
    }

    async fn submit_queued_reads(self: Arc<Self>) {
        // The requests that have already arrived run first, and join the group.
        tokio::task::yield_now().await;
        let reads = std::mem::take(&mut *self.write_reads.0.lock());
        let to_requests = || reads.into_iter().map(|read| self.to_grouped_request(read)).collect();
        let requests = self.replica.blocking_limiter.run(to_requests).await;
        self.submit_in_groups(requests, &Handle::current());
    }

    fn to_grouped_request(&self, read: QueuedRead) -> GroupedRequest<Context, ResultSender> {
        let QueuedRead { key, quorum, deadline, trace, waiter } = read;
        let item = known_writes(&key, &self.replica.store);
        let timeout = deadline.saturating_duration_since(Instant::now());
        GroupedRequest { key, item, quorum, timeout, trace, waiter }
    }
}
