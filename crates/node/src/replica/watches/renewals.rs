//! Recognizes the renewals that a watch omits. A *renewal* is a change after which a key that expires has the value and the
//! content type that the watch has last sent for it.
//!
//! Each watch has its own record, because watches read a key at different times, and so can see different values. Forgetting
//! a key is always safe: its next change is then sent.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use model::Key;
use parking_lot::Mutex;
use service::SiblingData;
use tokio::sync::Semaphore;

/// The approximate memory that a watch needs to remember one key.
const KEY_BYTES: u64 = 32;
/// This keeps a single watch from using all of the budget.
const KEYS_PER_WATCH_MAX: usize = 64 << 10;

/// Its seed is random, so a client cannot choose two values with the same fingerprint.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Identifies a key together with a value that expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    /// Returns `None` if the value does not expire.
    pub fn of(key: &Key, value: &SiblingData) -> Option<Self> {
        value.expires_ms.map(|_| Self(HASHER.hash_one((key, &value.value, &value.content_type))))
    }
}

/// The number of keys that all watches together may still remember.
#[derive(Debug, Clone)]
pub(super) struct KeyBudget(Arc<Semaphore>);

impl KeyBudget {
    pub fn new(bytes: u64) -> Self {
        Self(Arc::new(Semaphore::new((bytes / KEY_BYTES).min(Semaphore::MAX_PERMITS as u64) as usize)))
    }
}

/// The expiring values that one watch has sent or queued last.
#[derive(Debug)]
pub(super) struct SentValues {
    /// Keys with the same hash replace each other.
    by_key_hash: Mutex<BTreeMap<u64, Fingerprint>>,
    budget: KeyBudget,
}

impl SentValues {
    pub fn new(budget: &KeyBudget) -> Self {
        Self { by_key_hash: Mutex::default(), budget: budget.clone() }
    }

    /// Records the next state of `key` in the stream, and returns whether it is a renewal.
    pub fn record(&self, key: &Key, fingerprint: Option<Fingerprint>) -> bool {
        let Some(fingerprint) = fingerprint else {
            self.forget(key);
            return false;
        };
        let (key_hash, mut values) = (HASHER.hash_one(key), self.by_key_hash.lock());
        if let Some(sent) = values.get_mut(&key_hash) {
            return std::mem::replace(sent, fingerprint) == fingerprint;
        }
        if values.len() < KEYS_PER_WATCH_MAX
            && let Ok(permit) = self.budget.0.try_acquire()
        {
            permit.forget();
            values.insert(key_hash, fingerprint);
        }
        false
    }

    pub fn forget(&self, key: &Key) {
        if self.by_key_hash.lock().remove(&HASHER.hash_one(key)).is_some() {
            self.budget.0.add_permits(1);
        }
    }

    pub fn clear(&self) {
        let values = std::mem::take(&mut *self.by_key_hash.lock());
        self.budget.0.add_permits(values.len());
    }
}

impl Drop for SentValues {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the second of two equal changes counts as a renewal.
    fn remembers(sent: &SentValues, name: &'static str) -> bool {
        let record = || sent.record(&Key::new(name).unwrap(), Some(Fingerprint(1)));
        assert!(!record());
        record()
    }

    #[test]
    fn keys_beyond_the_budget_are_sent_until_others_are_forgotten() {
        let budget = KeyBudget::new(2 * KEY_BYTES);
        let (first, second) = (SentValues::new(&budget), SentValues::new(&budget));
        assert!(remembers(&first, "a") && remembers(&first, "b") && !remembers(&second, "a"));
        assert!(!first.record(&Key::new("a").unwrap(), None));
        assert!(remembers(&second, "a") && !remembers(&second, "b"));
        drop(first);
        assert!(remembers(&second, "b") && !remembers(&second, "c"));
    }
}
