//! Clients' writes on their way to the core.
//!
//! To wake the core's thread costs as much as half a write. So writes are gathered, and taken no more often than rumors leave: under load
//! some dozens at a time, and a write that comes alone at once.

use std::time::Duration;

use model::Key;

/// The core hears of clients' writes no sooner than this after the last time. A round of rumors is no sooner after the last, either.
pub const WRITE_BATCH_INTERVAL: Duration = Duration::from_millis(2);
/// Writes that may wait to be told on; more are left to anti-entropy.
const QUEUED_KEYS_MAX: usize = 16_384;
/// Keys that are taken at a time.
const BATCH_KEYS_MAX: usize = 1_024;

/// The keys that clients have written, until the core hears of them.
#[derive(Debug, Default)]
pub struct WrittenKeys(Vec<Key>);

impl WrittenKeys {
    /// A key has been written, durably as far as its client was promised. Says whether it is the first that waits.
    pub fn push(&mut self, key: Key) -> bool {
        if self.0.len() < QUEUED_KEYS_MAX {
            self.0.push(key);
        }
        self.0.len() == 1
    }

    /// Whether no key waits.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The oldest that wait.
    pub fn take_oldest(&mut self) -> Vec<Key> {
        self.0.drain(..self.0.len().min(BATCH_KEYS_MAX)).collect()
    }

    /// The newest that wait, for a core that stops.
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
        let was_first: Vec<bool> = keys.iter().map(|key| written.push(key.clone())).collect();
        assert!(was_first[0] && !was_first[1..].contains(&true));
        assert_eq!(written.take_oldest(), keys[..BATCH_KEYS_MAX]);
        assert_eq!(written.take_oldest(), keys[BATCH_KEYS_MAX..2 * BATCH_KEYS_MAX]);
        assert_eq!(written.take_newest(), keys[QUEUED_KEYS_MAX - BATCH_KEYS_MAX..QUEUED_KEYS_MAX]);
    }
}
