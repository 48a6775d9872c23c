//! Matches requests with their responses from the *protocol thread*, which runs the gossip protocol.
//!
//! The requests are leave and evict commands from operators, and quorum reads and writes from clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use gossip::core::{CoreResponse, Event, ReplyId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::ActiveMember;

/// The maximum number of pending requests. Further requests are rejected. This exceeds the limits on frames of
/// writes and on decisions by the HTTP API's default limit on concurrent requests.
const PENDING_MAX: usize = 4_096;

/// The reason why a request received no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoResponseError {
    /// The request never reached the protocol thread, so it had no effect.
    NotSubmitted,
    /// The request may have been submitted, and may still take effect.
    TimedOut,
}

enum Responder {
    /// It runs on the protocol thread, so it must not block.
    Once(Box<dyn FnOnce(CoreResponse) + Send>),
    /// A batch gets responses until this many keys have their results.
    Batch(mpsc::UnboundedSender<CoreResponse>, usize),
}

/// The requests that are waiting for the protocol thread.
#[derive(Default)]
pub struct PendingRequests {
    id_counter: AtomicU64,
    responders: Mutex<BTreeMap<ReplyId, Responder>>,
}

/// A guard that tells the protocol thread to cancel the request if the guard is dropped before the response
/// arrives.
struct CancelOnDrop<'a> {
    pending: &'a PendingRequests,
    events: &'a mpsc::Sender<Event>,
    reply_id: ReplyId,
}

impl PendingRequests {
    /// Returns an ID that no other request has.
    pub fn next_id(&self) -> ReplyId {
        ReplyId(self.id_counter.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the ID under which `responder` receives a response, or `None` if too many requests are pending.
    pub fn register(&self, responder: impl FnOnce(CoreResponse) + Send + 'static) -> Option<ReplyId> {
        self.insert(Responder::Once(Box::new(responder)))
    }

    fn insert(&self, responder: Responder) -> Option<ReplyId> {
        let mut responders = self.responders.lock();
        let reply_id = (responders.len() < PENDING_MAX).then(|| self.next_id())?;
        responders.insert(reply_id, responder);
        Some(reply_id)
    }

    /// Sends a request to the protocol thread, and waits up to `time_limit` for the response. `build_event`
    /// receives a new reply ID and creates the event to send.
    pub async fn request(
        &self,
        events: &mpsc::Sender<Event>,
        time_limit: Duration,
        build_event: impl FnOnce(ReplyId) -> Event,
    ) -> Result<CoreResponse, NoResponseError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let reply_id =
            self.register(|response| drop(reply_tx.send(response))).ok_or(NoResponseError::NotSubmitted)?;
        let _cancel_on_drop = CancelOnDrop { pending: self, events, reply_id };
        let response = timeout(time_limit, async {
            if events.send(build_event(reply_id)).await.is_err() {
                return Err(NoResponseError::NotSubmitted);
            }
            reply_rx.await.map_err(|_| NoResponseError::TimedOut)
        });
        response.await.unwrap_or(Err(NoResponseError::TimedOut))
    }

    /// Delivers a response. It is discarded if the requester is no longer waiting.
    pub fn complete(&self, reply_id: ReplyId, response: CoreResponse) {
        let mut responders = self.responders.lock();
        match responders.remove(&reply_id) {
            Some(Responder::Once(respond)) => {
                drop(responders);
                respond(response);
            }
            Some(Responder::Batch(sender, key_count)) => {
                if let remaining @ 1.. = key_count.saturating_sub(response.key_count()) {
                    responders.insert(reply_id, Responder::Batch(sender.clone(), remaining));
                }
                drop(responders);
                let _ = sender.send(response);
            }
            None => {}
        }
    }

    /// Ends a request without a further response. Returns whether it was pending.
    pub fn abandon(&self, reply_id: ReplyId) -> bool {
        self.responders.lock().remove(&reply_id).is_some()
    }

    fn cancel(&self, reply_id: ReplyId, events: &mpsc::Sender<Event>) {
        if self.abandon(reply_id) {
            // If the channel is full, the cancellation is lost. That is harmless, because the request soon
            // times out in the protocol thread as well.
            let _ = events.try_send(Event::Cancel { reply: reply_id });
        }
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.pending.cancel(self.reply_id, self.events);
    }
}

/// The responses to a batch, which has at most one for each key. Dropping this value cancels the batch.
pub struct PendingBatch {
    pub reply: ReplyId,
    member: Arc<ActiveMember>,
    responses: mpsc::UnboundedReceiver<CoreResponse>,
}

impl PendingBatch {
    /// Returns `None` if too many requests are pending.
    pub fn register(member: &Arc<ActiveMember>, key_count: usize) -> Option<Self> {
        let (sender, responses) = mpsc::unbounded_channel();
        let reply = member.pending_requests.insert(Responder::Batch(sender, key_count))?;
        Some(Self { reply, member: Arc::clone(member), responses })
    }

    pub fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Option<CoreResponse>> {
        self.responses.poll_recv(context)
    }
}

impl Drop for PendingBatch {
    fn drop(&mut self) {
        self.member.pending_requests.cancel(self.reply, &self.member.events);
    }
}
