//! Batches the keys that clients have written before passing them to the protocol state machine (the *core*).
//! The core pushes the writes to other members as *rumors*.
//!
//! Waking the core's thread for every write would make each write about 50% more expensive. The keys are
//! therefore delivered at most once per round of rumors. Under load, a batch contains a few dozen keys. When
//! the node is otherwise idle, a key is delivered immediately.

use std::time::Duration;

use model::Key;

/// The minimum interval between two batches, which is also the minimum interval between two rounds of rumors.
pub const WRITE_BATCH_INTERVAL: Duration = Duration::from_millis(2);
/// The capacity of the queue. If it is full, a write is not spread as a rumor, and anti-entropy replicates it
/// instead.
const QUEUED_KEYS_MAX: usize = 20_480;
/// Writes of more keys than one batch holds may fill only this much of the queue, so that small writes keep their rumors.
pub const BULK_KEYS_MAX: usize = 16_384;
/// The maximum number of keys in a batch.
const BATCH_KEYS_MAX: usize = 1_024;

/// A queue of written keys that have not been passed to the core yet.
#[derive(Debug, Default)]
pub struct WrittenKeys(Vec<Key>);

impl WrittenKeys {
    /// Queues the keys of one write. Their rumors leave the send queue once the write is durable. Returns `true` if
    /// these keys are the first in the queue.
    pub fn push(&mut self, keys: impl IntoIterator<Item = Key, IntoIter: ExactSizeIterator>) -> bool {
        let keys = keys.into_iter();
        let (was_empty, is_bulk) = (self.0.is_empty(), keys.len() > BATCH_KEYS_MAX);
        let keys_max = if is_bulk { BULK_KEYS_MAX } else { QUEUED_KEYS_MAX };
        self.0.extend(keys.take(keys_max.saturating_sub(self.0.len())));
        was_empty && !self.0.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes and returns a batch of the oldest keys.
    pub fn take_oldest(&mut self) -> Vec<Key> {
        self.0.drain(..self.0.len().min(BATCH_KEYS_MAX)).collect()
    }

    /// Removes and returns a batch of the newest keys, as the last batch before shutdown. Anti-entropy
    /// replicates the older ones.
    pub fn take_newest(&mut self) -> Vec<Key> {
        self.0.split_off(self.0.len().saturating_sub(BATCH_KEYS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_keys_in_order_and_drops_overflow() {
        let keys: Vec<Key> =
            (0..2 * QUEUED_KEYS_MAX).map(|number| Key::new(format!("k{number}")).unwrap()).collect();
        let mut written = WrittenKeys::default();
        let queue_was_empty: Vec<bool> = keys.iter().map(|key| written.push([key.clone()])).collect();
        assert!(queue_was_empty[0] && !queue_was_empty[1..].contains(&true));
        assert_eq!(written.take_oldest(), keys[..BATCH_KEYS_MAX]);
        assert_eq!(written.take_oldest(), keys[BATCH_KEYS_MAX..2 * BATCH_KEYS_MAX]);
        assert_eq!(written.take_newest(), keys[QUEUED_KEYS_MAX - BATCH_KEYS_MAX..QUEUED_KEYS_MAX]);
    }

    #[test]
    fn bulk_writes_leave_room_for_small_ones() {
        let [bulk, single, pair] = ["bulk", "single", "pair"].map(|name| Key::new(name).unwrap());
        let mut written = WrittenKeys::default();
        assert!(!written.push(Vec::new()));
        let queue_was_empty = [(); 4].map(|()| written.push(vec![bulk.clone(); 8_000]));
        assert_eq!(queue_was_empty, [true, false, false, false]);
        written.push([single.clone()]);
        written.push(vec![pair.clone(); 2]);
        assert_eq!(written.0[BULK_KEYS_MAX - 1..], [bulk, single, pair.clone(), pair]);
    }
}
