//! Requests that wait for the protocol's answer: of operators, that a member leaves or another is removed; of clients, that
//! several members take part.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gossip::core::{CoreResponse, Event, ReplyId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Requests that may wait at a time, more than the HTTP API takes; one more is refused.
const PENDING_MAX: usize = 2_048;

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoResponseError {
    /// The protocol was not asked: nothing has changed.
    NotSubmitted,
    /// It was, and may still do what was asked for.
    TimedOut,
}

/// Requests that wait for the protocol's answer.
#[derive(Debug, Default)]
pub struct PendingRequests {
    id_counter: AtomicU64,
    senders: Mutex<BTreeMap<ReplyId, oneshot::Sender<CoreResponse>>>,
}

/// A request that waits. Dropped before its answer has come, it tells the protocol that nobody waits any more.
struct CancelOnDrop<'a> {
    pending: &'a PendingRequests,
    events: &'a mpsc::Sender<Event>,
    reply_id: ReplyId,
}

impl PendingRequests {
    /// One that no other request has.
    pub fn next_id(&self) -> ReplyId {
        ReplyId(self.id_counter.fetch_add(1, Ordering::Relaxed))
    }

    /// Hands a request to the protocol, made of the number under which it answers, and waits for the answer, no longer than
    /// `within`.
    pub async fn request(
        &self,
        events: &mpsc::Sender<Event>,
        time_limit: Duration,
        build_event: impl FnOnce(ReplyId) -> Event,
    ) -> Result<CoreResponse, NoResponseError> {
        let reply_id = self.next_id();
        let (reply_tx, reply_rx) = oneshot::channel();
        {
            let mut senders = self.lock();
            if senders.len() >= PENDING_MAX {
                return Err(NoResponseError::NotSubmitted);
            }
            senders.insert(reply_id, reply_tx);
        }
        let _cancel_on_drop = CancelOnDrop { pending: self, events, reply_id };
        let response = timeout(time_limit, async {
            events.send(build_event(reply_id)).await.map_err(|_| NoResponseError::NotSubmitted)?;
            reply_rx.await.map_err(|_| NoResponseError::TimedOut)
        });
        response.await.unwrap_or(Err(NoResponseError::TimedOut))
    }

    /// The protocol has answered. Whoever has gone away meanwhile is not told.
    pub fn complete(&self, reply_id: ReplyId, complete: CoreResponse) {
        let reply_tx = self.lock().remove(&reply_id);
        if let Some(reply_tx) = reply_tx {
            let _ = reply_tx.send(complete);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplyId, oneshot::Sender<CoreResponse>>> {
        // Nothing under this lock can leave it half changed.
        self.senders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.pending.lock().remove(&self.reply_id).is_some() {
            // Where there is no room for it the protocol gives up by itself, a little later.
            let _ = self.events.try_send(Event::Cancel { reply: self.reply_id });
        }
    }
}
