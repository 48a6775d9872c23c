//! Matches requests with their responses from the *protocol thread*, which runs the gossip protocol.
//!
//! The requests are leave and evict commands from operators, and quorum reads and writes from clients.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gossip::core::{CoreResponse, Event, ReplyId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The maximum number of pending requests. Further requests are rejected. This is higher than the HTTP API's
/// default limit on concurrent requests.
const PENDING_MAX: usize = 2_048;

/// The reason why a request received no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoResponseError {
    /// The request never reached the protocol thread, so it had no effect.
    NotSubmitted,
    /// The request may have been submitted, and may still take effect.
    TimedOut,
}

/// Receives a response on the protocol thread, so it must not block.
type Responder = Box<dyn FnOnce(CoreResponse) + Send>;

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
        let mut responders = self.responders.lock();
        let reply_id = (responders.len() < PENDING_MAX).then(|| self.next_id())?;
        responders.insert(reply_id, Box::new(responder));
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
        let submit = async |reply_id| events.send(build_event(reply_id)).await.is_ok();
        self.request_with(events, time_limit, submit).await
    }

    /// Like [`PendingRequests::request`], but `submit` arranges for the event to be sent. It returns false if it
    /// cannot, and it is not called if too many requests are pending.
    pub async fn request_with(
        &self,
        events: &mpsc::Sender<Event>,
        time_limit: Duration,
        submit: impl AsyncFnOnce(ReplyId) -> bool,
    ) -> Result<CoreResponse, NoResponseError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let reply_id =
            self.register(|response| drop(reply_tx.send(response))).ok_or(NoResponseError::NotSubmitted)?;
        let _cancel_on_drop = CancelOnDrop { pending: self, events, reply_id };
        let response = timeout(time_limit, async {
            if !submit(reply_id).await {
                return Err(NoResponseError::NotSubmitted);
            }
            reply_rx.await.map_err(|_| NoResponseError::TimedOut)
        });
        response.await.unwrap_or(Err(NoResponseError::TimedOut))
    }

    /// Delivers a response. It is discarded if the requester is no longer waiting.
    pub fn complete(&self, reply_id: ReplyId, response: CoreResponse) {
        let responder = self.responders.lock().remove(&reply_id);
        if let Some(responder) = responder {
            responder(response);
        }
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.pending.responders.lock().remove(&self.reply_id).is_some() {
            // If the channel is full, the cancellation is lost. That is harmless, because the request soon
            // times out in the protocol thread as well.
            let _ = self.events.try_send(Event::Cancel { reply: self.reply_id });
        }
    }
}
