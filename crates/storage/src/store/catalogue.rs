//! Delays the expiry of catalogue keys for readers.
//!
//! The *catalogue* is the set of keys under the prefixes that the operator has chosen. Readers see their values expire only up
//! to the *catalogue time*, which the node holds back while it may have missed renewals.
//!
//! Garbage collection must not wait for that time, because the roots depend on it, and a returning node learns the cluster's
//! horizon before it receives the renewals. The entries that it collects too early for readers are therefore *retained* in
//! memory, until the catalogue time catches up or the key is written. They are never merged, sent to peers or exported.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};

use model::{Entry, Hlc, Key, TtlAdoption};
use parking_lot::Mutex;

use super::{GcBounds, Store, StoreError};

/// Entries beyond this total size are not retained.
const RETAINED_BYTES_MAX: usize = 32 << 20;
const READ_RETRIES_MAX: usize = 3;

pub(super) struct Catalogue {
    prefixes: Vec<Vec<u8>>,
    time: AtomicU64,
    retained: Mutex<Retained>,
}

#[derive(Default)]
struct Retained {
    entries: BTreeMap<Box<[u8]>, RetainedEntry>,
    bytes: usize,
    removal_count: u64,
}

struct RetainedEntry {
    key: Key,
    entry: Entry,
    /// The horizon at which the entry was collected.
    horizon: Hlc,
}

impl Retained {
    fn remove(&mut self, key: &[u8]) -> Option<Key> {
        let RetainedEntry { key, entry, .. } = self.entries.remove(key)?;
        self.bytes -= retained_size(&key, &entry);
        self.removal_count += 1;
        Some(key)
    }
}

fn retained_size(key: &Key, entry: &Entry) -> usize {
    size_of::<RetainedEntry>() + 2 * key.as_bytes().len() + entry.estimated_size()
}

impl Catalogue {
    fn time(&self) -> Hlc {
        Hlc::from_u64(self.time.load(Ordering::SeqCst))
    }

    fn contains(&self, key: &Key) -> bool {
        !key.is_reserved() && self.prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix))
    }
}

impl Store {
    /// Defines the catalogue, whose time starts at the horizon. Only the first call has an effect.
    pub fn set_catalogue(&self, prefixes: Vec<Vec<u8>>) {
        let time = AtomicU64::new(self.gc_bounds().horizon.as_u64());
        self.catalogue.get_or_init(|| Catalogue { prefixes, time, retained: Mutex::default() });
    }

    fn catalogue_of(&self, key: &Key) -> Option<&Catalogue> {
        self.catalogue.get().filter(|catalogue| catalogue.contains(key))
    }

    /// Returns the time up to which a reader sees the values of `key` expire.
    #[must_use]
    pub fn read_time(&self, key: &Key, now: Hlc) -> Hlc {
        self.catalogue_of(key).map_or(now, |catalogue| catalogue.time().min(now))
    }

    /// Returns whether any key under `prefix` could have a [`Store::read_time`] before `now`.
    #[must_use]
    pub fn is_expiry_delayed(&self, prefix: &[u8], now: Hlc) -> bool {
        let overlaps = |other: &Vec<u8>| other.starts_with(prefix) || prefix.starts_with(other);
        (self.catalogue.get())
            .is_some_and(|catalogue| catalogue.time() < now && catalogue.prefixes.iter().any(overlaps))
    }

    /// Moves the catalogue time in either direction, and appends the keys that this may affect to the change log.
    ///
    /// # Errors
    /// Returns an error if the store has stopped. The time has then moved nevertheless.
    pub fn set_catalogue_time(&self, time: Hlc, now: Hlc) -> Result<(), StoreError> {
        let Some(catalogue) = self.catalogue.get() else { return Ok(()) };
        let previous = Hlc::from_u64(catalogue.time.swap(time.as_u64(), Ordering::SeqCst));
        // If the clock was set back, all values that expire after `now` return.
        let (earlier, later) = if time < previous { (time.min(now), previous) } else { (previous, time) };
        let affects_readers = earlier <= now;
        if affects_readers {
            self.append_expired_rows(Some(Hlc::ZERO), earlier, later, |key| catalogue.contains(key))?;
        }
        let mut retained = catalogue.retained.lock();
        let affected: Vec<(Key, bool)> = (retained.entries.values())
            .filter(|entry| affects_readers || entry.horizon <= time)
            .map(|entry| (entry.key.clone(), entry.horizon <= time))
            .collect();
        for (key, _) in affected.iter().filter(|(_, is_due)| *is_due) {
            retained.remove(key.as_bytes());
        }
        drop(retained);
        if !affected.is_empty() {
            self.append_unwritten_changes(&*self.lock_if_open()?, affected.iter().map(|(key, _)| key));
        }
        Ok(())
    }

    /// Returns the first or last `limit` retained keys within `range`. A key can move between them and the engine at any
    /// time, so a reader calls this both before and after it reads the engine, within `read_with_retained`.
    #[must_use]
    pub fn retained_keys(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        reverse: bool,
        limit: usize,
    ) -> Vec<Key> {
        let Some(catalogue) = self.catalogue.get() else { return Vec::new() };
        let entries = &catalogue.retained.lock().entries;
        // `BTreeMap::range` panics if the bounds cross, so it gets only one of them.
        let rows: &mut dyn Iterator<Item = _> = match reverse {
            false => &mut entries.range::<[u8], _>((range.0, Bound::Unbounded)),
            true => &mut entries.range::<[u8], _>((Bound::Unbounded, range.1)).rev(),
        };
        let keys = rows.map(|(_, retained)| &retained.key);
        keys.take_while(|key| RangeBounds::<[u8]>::contains(&range, key.as_bytes()))
            .take(limit)
            .cloned()
            .collect()
    }

    /// Runs a read of both the engine and the retained entries, and repeats it if one of those was dropped meanwhile. A key
    /// that is collected and then renewed during the read can be missing from both.
    pub(super) fn read_with_retained<T>(
        &self,
        mut read: impl FnMut() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let removal_count = || self.catalogue.get().map(|catalogue| catalogue.retained.lock().removal_count);
        for _ in 0..READ_RETRIES_MAX {
            let (count_before, result) = (removal_count(), read()?);
            if removal_count() == count_before {
                return Ok(result);
            }
        }
        read()
    }

    pub(super) fn has_retained_entries(&self) -> bool {
        self.catalogue.get().is_some_and(|catalogue| !catalogue.retained.lock().entries.is_empty())
    }

    /// Returns the retained entry of `key`, or else the result of `read`.
    pub(super) fn retained_or<T: From<Entry>>(
        &self,
        key: &Key,
        mut read: impl FnMut() -> Result<Option<T>, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let Some(catalogue) = self.catalogue_of(key) else { return read() };
        let retained = || {
            catalogue
                .retained
                .lock()
                .entries
                .get(key.as_bytes())
                .map(|retained| retained.entry.clone().into())
        };
        self.read_with_retained(|| match retained() {
            Some(entry) => Ok(Some(entry)),
            None => read().map(|stored| retained().or(stored)),
        })
    }

    /// Retains an entry that is about to be collected. Returns whether readers still see one of its values.
    pub(super) fn retain_for_readers(&self, key: &Key, entry: &Entry, bounds: GcBounds) -> bool {
        let Some(catalogue) = self.catalogue_of(key) else { return false };
        let (mut retained, time) = (catalogue.retained.lock(), catalogue.time());
        if time >= bounds.horizon || entry.value_count_at(time, TtlAdoption::default()) == 0 {
            return false;
        }
        let bytes = retained.bytes + retained_size(key, entry);
        if bytes <= RETAINED_BYTES_MAX && !retained.entries.contains_key(key.as_bytes()) {
            let copy = RetainedEntry { key: key.clone(), entry: entry.clone(), horizon: bounds.horizon };
            retained.entries.insert(key.as_bytes().into(), copy);
            retained.bytes = bytes;
        }
        true
    }

    /// Drops the retained entries of written keys, and returns the keys that had one.
    pub(super) fn drop_retained<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Vec<Key> {
        let Some(catalogue) = self.catalogue.get() else { return Vec::new() };
        let mut retained = catalogue.retained.lock();
        keys.filter_map(|key| retained.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::{Context, DigestKey, Dot, Expiry, Sibling, WriterId};

    use super::*;
    use crate::{ListingQuery, ListingRow, MemoryEngine, Seq};

    fn at(millis: u64) -> Hlc {
        Hlc::new(millis, 0)
    }

    fn key(name: &'static str) -> Key {
        Key::new(name).unwrap()
    }

    fn put(store: &Store, name: &'static str, expiry_ms: u64) {
        let (dot, mut entry) = (Dot { hlc: at(expiry_ms - 5), writer: WriterId(1) }, Entry::default());
        let sibling = Sibling::new(dot, "v".into(), None, Expiry::at(at(expiry_ms)));
        entry.write(&Context::default(), dot, Some(sibling));
        store.update(&key(name), |_| Ok::<_, ()>(Some(entry))).unwrap();
    }

    /// Returns a store whose catalogue time is 15, and whose values have all expired at 100.
    fn cut_off_store() -> Store {
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DigestKey([7; 32]), GcBounds::default(), &mut |_| {}).unwrap();
        store.set_catalogue(vec![b"c/".to_vec()]);
        for (name, expiry_ms) in [("c/dead", 10), ("c/a", 20), ("c/b", 30), ("c/c", 30), ("session", 20)] {
            put(&store, name, expiry_ms);
        }
        store.set_catalogue_time(at(15), at(100)).unwrap();
        store
    }

    fn list(store: &Store, now: Hlc) -> Vec<Key> {
        let page = store.list(&ListingQuery { now, ..ListingQuery::default() }, 10, 1 << 20).unwrap();
        page.rows.into_iter().map(|(ListingRow::Key(key, _) | ListingRow::CommonPrefix(key))| key).collect()
    }

    fn changes_after(store: &Store, seq: Seq) -> Vec<Key> {
        let changes = store.changes_after(seq, 100, false).unwrap();
        changes.iter().map(|(_, key)| Key::new(key.to_vec()).unwrap()).collect()
    }

    #[test]
    fn moving_the_time_reports_the_keys_that_expire_or_return() {
        let store = cut_off_store();
        for (time, listed) in [(25, &["c/b", "c/c"][..]), (15, &["c/a", "c/b", "c/c"])] {
            let seq = store.last_change_seq();
            store.set_catalogue_time(at(time), at(100)).unwrap();
            assert_eq!(list(&store, at(100)), listed.iter().copied().map(key).collect::<Vec<_>>());
            assert_eq!(changes_after(&store, seq), [key("c/a")]);
        }
    }

    #[test]
    fn correcting_a_fast_clock_reports_the_keys_that_return() {
        let store = cut_off_store();
        store.set_catalogue_time(at(102), at(100)).unwrap();
        let seq = store.last_change_seq();
        store.set_catalogue_time(at(27), at(25)).unwrap();
        assert_eq!(changes_after(&store, seq).len(), 2);
    }

    #[test]
    fn key_that_is_collected_and_renewed_during_a_read_is_found() {
        let (store, mut is_first) = (cut_off_store(), true);
        let bounds = GcBounds { horizon: at(90), extended_horizon: at(90), ..GcBounds::default() };
        let entry = store.retained_or(&key("c/a"), || {
            store.advance_gc(bounds, 100)?;
            let stored = store.get(&key("c/a"));
            if std::mem::take(&mut is_first) {
                put(&store, "c/a", 200);
            }
            stored
        });
        assert!(entry.unwrap().is_some());
    }

    #[test]
    fn collected_entries_stay_readable_until_they_are_written_or_the_time_catches_up() {
        let store = cut_off_store();
        let bounds = GcBounds { horizon: at(90), extended_horizon: at(90), ..GcBounds::default() };
        assert_eq!(store.advance_gc(bounds, 100).unwrap().expired, 5);
        assert_eq!(list(&store, at(100)), ["c/a", "c/b", "c/c"].map(key));
        assert!(store.get_reserving(&key("c/a"), &mut |_| true).unwrap().is_some());
        // Peers and exports see an empty store.
        assert_eq!((store.counts().keys, store.get(&key("c/a")).unwrap()), (0, None));
        let list_with = |query| store.list(&query, 1, 1 << 20).unwrap().rows;
        assert_eq!(list_with(ListingQuery { skip_retained: true, ..ListingQuery::default() }), []);
        let before_c = ListingQuery { end: Some(b"c/c".to_vec()), reverse: true, ..ListingQuery::default() };
        assert_eq!(list_with(before_c), [ListingRow::Key(key("c/b"), None)]);

        put(&store, "c/a", 200);
        let seq = store.last_change_seq();
        // A delete finds no entry, and writes nothing.
        store.update(&key("c/b"), |_| Ok::<_, ()>(None)).unwrap();
        assert_eq!(list(&store, at(100)), ["c/a", "c/c"].map(key));
        store.set_catalogue_time(at(102), at(100)).unwrap();
        assert_eq!(list(&store, at(100)), [key("c/a")]);
        assert_eq!(changes_after(&store, seq), ["c/b", "c/c"].map(key));
        assert_eq!(store.catalogue.get().unwrap().retained.lock().bytes, 0);
    }
}
