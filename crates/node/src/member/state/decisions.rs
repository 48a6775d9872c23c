//! Passes the requests that a majority must decide to the protocol thread.
//!
//! The thread takes all that are waiting as one event, so the requests of a busy node share their rounds.

use std::sync::Arc;

use gossip::core::DecisionRequest;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// This leaves half of the pending requests to the other kinds.
const IN_FLIGHT_MAX: usize = 1_024;

#[derive(Debug)]
pub struct DecisionQueue {
    requests: Mutex<Vec<DecisionRequest>>,
    notify: Notify,
    permits: Arc<Semaphore>,
}

impl Default for DecisionQueue {
    fn default() -> Self {
        Self {
            requests: Mutex::default(),
            notify: Notify::new(),
            permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        }
    }
}

impl DecisionQueue {
    /// Waits for the permit that a request must hold until its response.
    pub async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }

    pub fn push(&self, request: DecisionRequest) {
        self.requests.lock().push(request);
        self.notify.notify_one();
    }

    /// Waits until the queue is not empty, and empties it. This method is cancel safe.
    pub async fn take(&self) -> Vec<DecisionRequest> {
        loop {
            self.notify.notified().await;
            let requests = std::mem::take(&mut *self.requests.lock());
            if !requests.is_empty() {
                return requests;
            }
        }
    }
}
