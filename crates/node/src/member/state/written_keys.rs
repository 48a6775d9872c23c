//! A thread-safe wrapper around [`WrittenKeys`], which passes written keys from request handlers to the
//! protocol thread.

use gossip::policy::written_keys::WrittenKeys;
use model::Key;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A queue of the keys that clients have written. They wait here until the protocol thread gossips their
/// entries to other members.
#[derive(Debug, Default)]
pub struct WrittenKeyQueue {
    keys: Mutex<WrittenKeys>,
    notify: Notify,
}

impl WrittenKeyQueue {
    /// Appends the keys of one write and wakes the protocol thread. See [`WrittenKeys::push`].
    pub fn push(&self, keys: impl IntoIterator<Item = Key, IntoIter: ExactSizeIterator>) {
        let was_empty = self.keys.lock().push(keys);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// Waits until the queue is not empty and removes a batch of its oldest keys. This method is cancel safe.
    pub async fn next_batch(&self) -> Vec<Key> {
        loop {
            self.notify.notified().await;
            let mut keys = self.keys.lock();
            let batch = keys.take_oldest();
            if !keys.is_empty() {
                self.notify.notify_one();
            }
            if !batch.is_empty() {
                return batch;
            }
        }
    }

    /// Removes and returns one batch of the newest keys, to be sent at shutdown. Any older keys reach the
    /// peers through repair instead.
    pub fn take_final_batch(&self) -> Vec<Key> {
        self.keys.lock().take_newest()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn cancelling_next_batch_loses_no_keys() {
        let keys: Vec<Key> = (0..3_000).map(|number| Key::new(format!("k{number}")).unwrap()).collect();
        let queue = WrittenKeyQueue::default();
        let mut cancelled = Box::pin(queue.next_batch());
        assert_eq!((&mut cancelled).now_or_never(), None);
        keys.iter().for_each(|key| queue.push([key.clone()]));
        drop(cancelled);
        assert_eq!(
            std::iter::from_fn(|| queue.next_batch().now_or_never()).flatten().collect::<Vec<_>>(),
            keys
        );
    }
}
