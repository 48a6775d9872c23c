//! [`WrittenKeys`] between the threads that answer clients and the protocol's.

use std::sync::{Mutex, MutexGuard, PoisonError};

use gossip::driver::written_keys::WrittenKeys;
use model::Key;
use tokio::sync::Notify;

/// The keys that clients have written, until the protocol fetches them.
#[derive(Debug, Default)]
pub struct SharedNews {
    news: Mutex<WrittenKeys>,
    bell: Notify,
}

impl SharedNews {
    /// See [`WrittenKeys::push`].
    pub fn tell(&self, key: Key) {
        let is_first = self.lock().push(key);
        if is_first {
            self.bell.notify_one();
        }
    }

    /// Waits until there is something and gives it, oldest first. May be dropped at any time: nothing is lost.
    pub async fn fetch(&self) -> Vec<Key> {
        loop {
            self.bell.notified().await;
            let mut news = self.lock();
            let fetched = news.take_oldest();
            if !news.is_empty() {
                self.bell.notify_one();
            }
            if !fetched.is_empty() {
                return fetched;
            }
        }
    }

    /// See [`WrittenKeys::take_newest`].
    pub fn last(&self) -> Vec<Key> {
        self.lock().take_newest()
    }

    fn lock(&self) -> MutexGuard<'_, WrittenKeys> {
        // Nothing under this lock can leave it half changed.
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn all_that_was_told_is_fetched_although_a_fetch_was_given_up() {
        let keys: Vec<Key> = (0..3_000).map(|number| Key::new(format!("k{number}")).unwrap()).collect();
        let news = SharedNews::default();
        let mut given_up = Box::pin(news.fetch());
        assert_eq!((&mut given_up).now_or_never(), None);
        keys.iter().for_each(|key| news.tell(key.clone()));
        drop(given_up);
        assert_eq!(std::iter::from_fn(|| news.fetch().now_or_never()).flatten().collect::<Vec<_>>(), keys);
    }
}
