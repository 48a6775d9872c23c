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
const WAITING_MAX: usize = 2_048;

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unanswered {
    /// The protocol was not asked: nothing has changed.
    NotAsked,
    /// It was, and may still do what was asked for.
    Late,
}

/// Requests that wait for the protocol's answer.
#[derive(Debug, Default)]
pub struct Replies {
    made: AtomicU64,
    waiting: Mutex<BTreeMap<ReplyId, oneshot::Sender<CoreResponse>>>,
}

/// A request that waits. Dropped before its answer has come, it tells the protocol that nobody waits any more.
struct Waiting<'a> {
    replies: &'a Replies,
    events: &'a mpsc::Sender<Event>,
    reply: ReplyId,
}

impl Replies {
    /// One that no other request has.
    pub fn number(&self) -> ReplyId {
        ReplyId(self.made.fetch_add(1, Ordering::Relaxed))
    }

    /// Hands a request to the protocol, made of the number under which it answers, and waits for the answer, no longer than
    /// `within`.
    pub async fn ask(
        &self,
        events: &mpsc::Sender<Event>,
        within: Duration,
        request: impl FnOnce(ReplyId) -> Event,
    ) -> Result<CoreResponse, Unanswered> {
        let reply = self.number();
        let (tell, told) = oneshot::channel();
        {
            let mut waiting = self.lock();
            if waiting.len() >= WAITING_MAX {
                return Err(Unanswered::NotAsked);
            }
            waiting.insert(reply, tell);
        }
        let _waiting = Waiting { replies: self, events, reply };
        let answered = timeout(within, async {
            events.send(request(reply)).await.map_err(|_| Unanswered::NotAsked)?;
            told.await.map_err(|_| Unanswered::Late)
        });
        answered.await.unwrap_or(Err(Unanswered::Late))
    }

    /// The protocol has answered. Whoever has gone away meanwhile is not told.
    pub fn answer(&self, reply: ReplyId, answer: CoreResponse) {
        let asker = self.lock().remove(&reply);
        if let Some(asker) = asker {
            let _ = asker.send(answer);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplyId, oneshot::Sender<CoreResponse>>> {
        // Nothing under this lock can leave it half changed.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.replies.lock().remove(&self.reply).is_some() {
            // Where there is no room for it the protocol gives up by itself, a little later.
            let _ = self.events.try_send(Event::Cancel { reply: self.reply });
        }
    }
}
