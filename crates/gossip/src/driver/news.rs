//! Clients' writes on their way to the core.
//!
//! To wake the core's thread costs as much as half a write. So writes are gathered, and taken no more often than rumors leave: under load
//! some dozens at a time, and a write that comes alone at once.

use std::time::Duration;

use model::Key;

/// The core hears of clients' writes no sooner than this after the last time. A round of rumors is no sooner after the last, either.
pub const NEWS_EVERY: Duration = Duration::from_millis(2);
/// Writes that may wait to be told on; more are left to anti-entropy.
const KEYS_MAX: usize = 16_384;
/// Keys that are taken at a time.
const KEYS_TOGETHER_MAX: usize = 1_024;

/// The keys that clients have written, until the core hears of them.
#[derive(Debug, Default)]
pub struct News(Vec<Key>);

impl News {
    /// A key has been written, durably as far as its client was promised. Says whether it is the first that waits.
    pub fn push(&mut self, key: Key) -> bool {
        if self.0.len() < KEYS_MAX {
            self.0.push(key);
        }
        self.0.len() == 1
    }

    /// Whether no key waits.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The oldest that wait.
    pub fn take(&mut self) -> Vec<Key> {
        self.0.drain(..self.0.len().min(KEYS_TOGETHER_MAX)).collect()
    }

    /// The newest that wait, for a core that stops.
    pub fn take_last(&mut self) -> Vec<Key> {
        self.0.split_off(self.0.len().saturating_sub(KEYS_TOGETHER_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_taken_in_order_and_what_is_too_much_is_left_out() {
        let keys: Vec<Key> =
            (0..2 * KEYS_MAX).map(|number| Key::new(format!("k{number}")).unwrap()).collect();
        let mut news = News::default();
        let firsts: Vec<bool> = keys.iter().map(|key| news.push(key.clone())).collect();
        assert!(firsts[0] && !firsts[1..].contains(&true));
        assert_eq!(news.take(), keys[..KEYS_TOGETHER_MAX]);
        assert_eq!(news.take(), keys[KEYS_TOGETHER_MAX..2 * KEYS_TOGETHER_MAX]);
        assert_eq!(news.take_last(), keys[KEYS_MAX - KEYS_TOGETHER_MAX..KEYS_MAX]);
    }
}
