//! Drives the pipeline's [`WriteQueue`] with tasks and timers, and returns each request's results to its client.

use std::sync::Arc;
use std::time::Duration;

use history::record::Cause;
use model::Key;
use parking_lot::Mutex;
use requests::pipeline::{Arrival, Group, Request, WriteQueue, write_group};
use service::{ServiceError, Shortfall, WriteOptions};
use storage::PerKey;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::MemberService;
use super::write_group::{KeyWrite, Outcomes, apply_writes};
use super::write_host::{Write, WriteHost, time_requests};
use crate::member::history::Recorder;

pub(super) struct SharedQueue {
    queue: Mutex<WriteQueue<QueuedRequest>>,
    is_gathered: Notify,
    created_at: Instant,
}

impl Default for SharedQueue {
    fn default() -> Self {
        Self { queue: Mutex::default(), is_gathered: Notify::new(), created_at: Instant::now() }
    }
}

impl SharedQueue {
    fn now(&self) -> Duration {
        self.created_at.elapsed()
    }

    async fn wait_for_groups(&self) -> Vec<Group<QueuedRequest>> {
        // The requests that have already arrived run first, and join the group.
        tokio::task::yield_now().await;
        loop {
            let due_at = match self.queue.lock().take(self.now()) {
                Ok(groups) => return groups,
                Err(due_at) => self.created_at + due_at,
            };
            let _ = timeout_at(due_at, self.is_gathered.notified()).await;
        }
    }
}

/// Tells the queue about the end of a request when it is dropped.
struct OpenRequest {
    shared: Arc<SharedQueue>,
    arrived_at: Duration,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let now = self.shared.now();
        self.shared.queue.lock().record_end(self.arrived_at, now);
    }
}

struct QueuedRequest {
    writes: PerKey<KeyWrite>,
    recorder: Recorder,
    open: OpenRequest,
    outcomes: Option<oneshot::Sender<Outcomes>>,
    acknowledgement: oneshot::Sender<Result<Shortfall, ServiceError>>,
    /// Completes when the client has gone.
    presence: Option<oneshot::Receiver<()>>,
}

/// The client's end of a queued request. If it is dropped before the read has ended, nothing is stored.
pub(super) struct Ticket {
    outcomes: oneshot::Receiver<Outcomes>,
    acknowledgement: oneshot::Receiver<Result<Shortfall, ServiceError>>,
    _presence: oneshot::Sender<()>,
}

impl Ticket {
    /// Waits until the writes have been applied.
    pub async fn outcomes(&mut self) -> Result<Outcomes, ServiceError> {
        match (&mut self.outcomes).await {
            Ok(outcomes) => Ok(outcomes),
            Err(_) => Err(self.wait().await.err().unwrap_or_else(lost_request_error)),
        }
    }

    pub async fn acknowledgement(mut self) -> Result<Shortfall, ServiceError> {
        self.wait().await
    }

    /// Waits for both results. The later one comes first, so that the task is woken only once.
    pub async fn finish(mut self) -> Result<(Outcomes, Shortfall), ServiceError> {
        let shortfall = self.wait().await?;
        Ok((self.outcomes.try_recv().map_err(|_| lost_request_error())?, shortfall))
    }

    async fn wait(&mut self) -> Result<Shortfall, ServiceError> {
        (&mut self.acknowledgement).await.map_err(|_| lost_request_error())?
    }
}

fn lost_request_error() -> ServiceError {
    ServiceError::Internal { reason: "the task of a write has ended without a result".into() }
}

impl MemberService {
    pub(super) fn enqueue(&self, options: &WriteOptions, writes: PerKey<KeyWrite>) -> Ticket {
        let (outcomes_tx, outcomes) = oneshot::channel();
        let (acknowledgement_tx, acknowledgement) = oneshot::channel();
        let (presence_tx, presence) = oneshot::channel();
        let shared = &self.write_queue;
        let bytes = writes.iter().map(KeyWrite::bytes).sum();
        let arrived_at = shared.now();
        let terms = self.write_terms(options);
        let request = QueuedRequest {
            writes,
            recorder: self.recorder(options, Cause::Request),
            open: OpenRequest { shared: Arc::clone(shared), arrived_at },
            outcomes: Some(outcomes_tx),
            acknowledgement: acknowledgement_tx,
            presence: Some(presence),
        };
        let arrival = shared.queue.lock().push(terms, request, bytes, arrived_at);
        match arrival {
            Arrival::First => drop(tokio::spawn(self.clone().run_next_groups())),
            Arrival::Last => shared.is_gathered.notify_one(),
            Arrival::Other => {}
        }
        Ticket { outcomes, acknowledgement, _presence: presence_tx }
    }

    async fn run_next_groups(self) {
        let mut groups = self.write_queue.wait_for_groups().await.into_iter();
        let Some(first) = groups.next() else { return };
        for group in groups {
            tokio::spawn(self.clone().run_group(group));
        }
        self.run_group(first).await;
    }

    /// A group ends with its last client, so the front ends' limits on requests, and each token's share, also bound the groups.
    async fn run_group(self, mut group: Group<QueuedRequest>) {
        let host = match self.write_host(Recorder::default()) {
            Ok(host) => host,
            Err(error) => {
                return group.requests.into_iter().for_each(|request| request.finish(Err(error.clone())));
            }
        };
        let presences =
            Vec::from_iter(group.requests.iter_mut().filter_map(|request| request.presence.take()));
        let departures = async {
            for presence in presences {
                let _ = presence.await;
            }
        };
        tokio::select! {
            biased;
            () = Box::pin(write_group(host, group)) => {}
            () = departures => {}
        }
    }
}

impl Request<WriteHost> for QueuedRequest {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.writes.iter().filter_map(KeyWrite::key)
    }

    fn keys_to_read(&self) -> impl Iterator<Item = &Key> {
        self.writes.iter().filter_map(KeyWrite::key_to_read)
    }

    async fn apply(requests: &mut Vec<Self>, write: &mut Write) {
        requests.retain(|request| !request.acknowledgement.is_closed());
        time_requests(write, requests.len());
        let mut writes = Vec::with_capacity(requests.len());
        for request in requests.iter() {
            writes.extend(request.writes.iter().map(|write| (write, &request.recorder)));
        }
        let mut outcomes = apply_writes(write, &writes).await.into_iter();
        let refused = requests.extract_if(.., |request| {
            let own = Outcomes::from_iter(outcomes.by_ref().take(request.writes.len()));
            let is_refused = own.iter().all(Result::is_err);
            if let Some(client) = request.outcomes.take() {
                let _ = client.send(own);
            }
            is_refused
        });
        refused.for_each(|request| request.finish(Ok(Shortfall::default())));
    }

    fn finish(self, result: Result<Shortfall, ServiceError>) {
        drop(self.open);
        // The client may have disconnected.
        let _ = self.acknowledgement.send(result);
    }
}
