//! [`WrittenKeys`] between the threads that answer clients and the protocol's.

use std::sync::{Mutex, MutexGuard, PoisonError};

use gossip::policy::written_keys::WrittenKeys;
use model::Key;
use tokio::sync::Notify;

/// The keys that clients have written, until the protocol fetches them.
#[derive(Debug, Default)]
pub struct WrittenKeyQueue {
    keys: Mutex<WrittenKeys>,
    notify: Notify,
}

impl WrittenKeyQueue {
    /// See [`WrittenKeys::push`].
    pub fn push(&self, key: Key) {
        let is_first = self.lock().push(key);
        if is_first {
            self.notify.notify_one();
        }
    }

    /// Waits until there is something and gives it, oldest first. May be dropped at any time: nothing is lost.
    pub async fn next_batch(&self) -> Vec<Key> {
        loop {
            self.notify.notified().await;
            let mut keys = self.lock();
            let batch = keys.take_oldest();
            if !keys.is_empty() {
                self.notify.notify_one();
            }
            if !batch.is_empty() {
                return batch;
            }
        }
    }

    /// See [`WrittenKeys::take_newest`].
    pub fn take_last(&self) -> Vec<Key> {
        self.lock().take_newest()
    }

    fn lock(&self) -> MutexGuard<'_, WrittenKeys> {
        // Nothing under this lock can leave it half changed.
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn cancelled_receive_loses_no_keys() {
        let keys: Vec<Key> = (0..3_000).map(|number| Key::new(format!("k{number}")).unwrap()).collect();
        let queue = WrittenKeyQueue::default();
        let mut cancelled = Box::pin(queue.next_batch());
        assert_eq!((&mut cancelled).now_or_never(), None);
        keys.iter().for_each(|key| queue.push(key.clone()));
        drop(cancelled);
        assert_eq!(
            std::iter::from_fn(|| queue.next_batch().now_or_never()).flatten().collect::<Vec<_>>(),
            keys
        );
    }
}
