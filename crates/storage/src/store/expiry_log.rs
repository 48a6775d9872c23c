//! Appends keys to the change log when their values expire.
//!
//! Reads hide a value as soon as it expires by the local clock. The change log, which feeds watches, must therefore
//! report the expiry at that time, like any other change. The value is removed from the store later, once the cluster
//! agrees that it has expired.
//!
//! The expiry index has only the first expiry of each entry, and that row stays for as long as garbage collection waits
//! for a member. The later expiries of such an entry are therefore kept in memory, as *revisits*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

use model::{Entry, Hlc, Key, Kind, TtlAdoption};
use parking_lot::Mutex;

use super::record;
use crate::engine::Space;
use crate::store::txn::{decode_index_row, encode_index_row};
use crate::store::{Store, StoreError};

/// The number of expired keys that are appended to the change log each time the write lock is taken.
const EXPIRED_KEYS_PER_LOCK: usize = 1_024;
/// The number of revisits that are kept. Any others are found by reading the index from its start.
const REVISITS_MAX: usize = 16_384;

/// A callback that runs under the write lock when a newly written value expires before the next known expiry.
type ExpiryCallback = Box<dyn Fn() + Send + Sync>;

/// Tracks which expiries are in the change log, and notifies a listener when the next expiry moves earlier.
#[derive(Default)]
pub(super) struct ExpiryNotifier {
    /// The time up to which all expiries have been appended to the change log.
    logged_up_to: AtomicU64,
    /// The time up to which the index has been read, or is being read.
    scanned_up_to: AtomicU64,
    /// The next expiry time that the listener knows about, or 0 to disable notifications. Writing a value
    /// that expires earlier invokes the callback.
    next_known_expiry: AtomicU64,
    revisits: Mutex<Revisits>,
    callback: Mutex<Option<ExpiryCallback>>,
}

/// The keys whose index rows have been passed, with the times at which to examine them again.
#[derive(Default)]
struct Revisits {
    times: BTreeMap<Key, Hlc>,
    queue: BTreeSet<(Hlc, Key)>,
    /// The earliest time of the revisits that did not fit.
    rescan_at: Option<Hlc>,
}

impl Revisits {
    fn schedule(&mut self, key: Key, time: Hlc) {
        if self.times.get(&key).is_some_and(|scheduled| *scheduled <= time) {
            return;
        }
        if let Some(later) = self.times.insert(key.clone(), time) {
            self.queue.remove(&(later, key.clone()));
        }
        self.queue.insert((time, key));
        if self.queue.len() > REVISITS_MAX
            && let Some((time, key)) = self.queue.pop_last()
        {
            self.times.remove(&key);
            self.rescan_at = Some(self.rescan_at.map_or(time, |earlier| earlier.min(time)));
        }
    }

    fn take_due(&mut self, now: Hlc) -> Vec<Key> {
        let mut keys = Vec::new();
        while self.queue.first().is_some_and(|(time, _)| *time <= now)
            && let Some((_, key)) = self.queue.pop_first()
        {
            self.times.remove(&key);
            keys.push(key);
        }
        keys
    }

    fn next_time(&self) -> Option<Hlc> {
        self.queue.first().map(|(time, _)| *time).into_iter().chain(self.rescan_at).min()
    }
}

impl fmt::Debug for ExpiryNotifier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ExpiryNotifier")
            .field("logged_up_to", &self.logged_up_to)
            .finish_non_exhaustive()
    }
}

impl ExpiryNotifier {
    pub(super) fn is_in_change_log(&self, expiry: Hlc) -> bool {
        expiry.as_u64() <= self.logged_up_to.load(Ordering::SeqCst)
    }

    /// Records that `key` was written, and that its row in the expiry index has the time `expiry`.
    ///
    /// Invokes the callback if that is earlier than the next known expiry. Further notifications are then disabled
    /// until the next call of `log_expired_keys`.
    pub(super) fn handle_write(&self, key: &[u8], expiry: Hlc) {
        if expiry.as_u64() <= self.scanned_up_to.load(Ordering::SeqCst)
            && let Ok(key) = Key::new(key.to_vec())
        {
            self.revisits.lock().schedule(key, expiry);
        }
        if expiry.as_u64() < self.next_known_expiry.load(Ordering::SeqCst)
            && self.next_known_expiry.swap(0, Ordering::SeqCst) > 0
            && let Some(callback) = &*self.callback.lock()
        {
            callback();
        }
    }
}

impl Store {
    /// Sets the callback that runs when a newly written value expires before the next known expiry. The next
    /// known expiry is the last result of [`Store::log_expired_keys`]. The callback replaces any previous
    /// one, and must not call the store.
    pub fn on_earlier_expiry(&self, callback: Box<dyn Fn() + Send + Sync>) {
        *self.expiry_notifier.callback.lock() = Some(callback);
    }

    /// Appends to the change log the keys whose values have expired between the previous call and `now`.
    /// Returns the time of the next expiry, if there is one.
    ///
    /// # Errors
    /// Returns an error if the store has stopped. A failure to read the expiry index or a record also stops the store.
    pub fn log_expired_keys(&self, now: Hlc) -> Result<Option<Hlc>, StoreError> {
        let notifier = &self.expiry_notifier;
        // Enable notifications for all expiry times before reading the index, so that no concurrent write is
        // missed.
        notifier.next_known_expiry.store(u64::MAX, Ordering::SeqCst);
        notifier.scanned_up_to.store(now.as_u64(), Ordering::SeqCst);
        // If the clock was set back, restart from `now`. Values then expire a second time, and are logged
        // again.
        let logged_up_to = Hlc::from_u64(notifier.logged_up_to.load(Ordering::SeqCst)).min(now);
        let due_keys = notifier.revisits.lock().take_due(now);
        for keys in due_keys.chunks(EXPIRED_KEYS_PER_LOCK) {
            // Garbage collection may have given a key a new row, which the scan below finds.
            let has_no_due_row = |entry: &Entry| {
                entry.next_expiry().time().is_none_or(|time| time <= logged_up_to || time > now)
            };
            self.append_expired_keys(keys, logged_up_to, now, has_no_due_row)?;
        }
        let needs_rescan = notifier.revisits.lock().rescan_at.take_if(|time| *time <= now).is_some();
        let start = if needs_rescan { Some(Hlc::ZERO) } else { logged_up_to.next() };
        self.append_expired_rows(start, logged_up_to, now, |_| true)?;
        notifier.logged_up_to.store(now.as_u64(), Ordering::SeqCst);
        let Some(after_now) = now.next() else { return Ok(None) };
        let rows = self.read_index_rows(
            Space::Expiry,
            Bound::Included(&*encode_index_row(after_now, &[])),
            Hlc::MAX,
            1,
        )?;
        let next_row = rows.first().and_then(|row| decode_index_row(row)).map(|(time, _)| time);
        let next_expiry = next_row.into_iter().chain(notifier.revisits.lock().next_time()).min();
        notifier.next_known_expiry.fetch_min(next_expiry.map_or(u64::MAX, Hlc::as_u64), Ordering::SeqCst);
        Ok(next_expiry)
    }

    /// Calls `append_expired_keys` for the selected keys whose index rows have a time from `start` to `now`.
    pub(super) fn append_expired_rows(
        &self,
        start: Option<Hlc>,
        since: Hlc,
        now: Hlc,
        is_selected: impl Fn(&Key) -> bool,
    ) -> Result<(), StoreError> {
        let mut from = start.map(|start| Bound::Included(encode_index_row(start, &[])));
        while let Some(start) = from.take() {
            let rows = self.read_index_rows(
                Space::Expiry,
                start.as_ref().map(|row| &**row),
                now,
                EXPIRED_KEYS_PER_LOCK,
            )?;
            let decode_key = |row: &[u8]| Some(record::decode_engine_key(decode_index_row(row)?.1).ok()?.1);
            let keys: Vec<Key> = rows.iter().filter_map(|row| decode_key(row)).filter(&is_selected).collect();
            self.append_expired_keys(&keys, since, now, |_| true)?;
            from = rows.into_iter().next_back().map(Bound::Excluded);
        }
        Ok(())
    }

    /// Appends those of the keys that have a value which expired after `since` and up to `now`, and schedules their
    /// later expiries.
    fn append_expired_keys(
        &self,
        keys: &[Key],
        since: Hlc,
        now: Hlc,
        should_log: impl Fn(&Entry) -> bool,
    ) -> Result<(), StoreError> {
        let (mut expired, adoption) = (Vec::new(), TtlAdoption::default());
        for key in keys {
            let entry = self.get(key)?.unwrap_or_default();
            let ttls = entry.siblings().iter().zip(entry.ttls(adoption));
            let values = ttls.filter(|(sibling, _)| sibling.kind() != Kind::ResetMarker);
            let (past, future): (Vec<Hlc>, Vec<Hlc>) =
                values.filter_map(|(_, ttl)| ttl.expiry.time()).partition(|time| *time <= now);
            if past.iter().any(|time| *time > since) && should_log(&entry) {
                expired.push(key);
            }
            if let Some(time) = future.into_iter().min() {
                self.expiry_notifier.revisits.lock().schedule(key.clone(), time);
            }
        }
        if !expired.is_empty() {
            self.append_unwritten_changes(&*self.lock_if_open()?, expired.into_iter());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisits_that_do_not_fit_cause_a_rescan() {
        let (mut revisits, time) = (Revisits::default(), |ms: usize| Hlc::new(ms as u64, 0));
        for ms in (1..=REVISITS_MAX + 2).rev() {
            revisits.schedule(Key::new(ms.to_string()).unwrap(), time(ms));
        }
        assert_eq!(revisits.take_due(Hlc::MAX).len(), REVISITS_MAX);
        assert_eq!((revisits.times.len(), revisits.next_time()), (0, Some(time(REVISITS_MAX + 1))));
    }
}
