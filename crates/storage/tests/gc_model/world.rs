//! The state of the model-based test: a store, its expected contents, and the operations that update both.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Context, Entry, Expiry, Hlc, Key, Sibling, Ttl};
use storage::{Engine, EngineKind, GcBounds, MemoryEngine, SnapshotId, Store};

use super::expiry::collect;
use crate::common::*;

/// Describes an entry from another replica: its key number, its age, its expiry relative to now (both in
/// milliseconds), and its kind. Kind 0 is a tombstone, kind 1 replaces the local value, kind 4 updates the TTL of
/// the newest local value if there is one, and anything else is a concurrent value.
pub type RemoteEntrySpec = (u8, u64, Option<i64>, u8);

pub fn nth_key(i: u8) -> Key {
    key(format!("{}/{i}", i % 3))
}

pub fn hlc(millis: u64) -> Hlc {
    Hlc::new(millis, 0)
}

pub fn engine_key(key: &Key) -> Vec<u8> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat()
}

pub fn is_in_tree(entry: &Entry, watermark: Hlc) -> bool {
    !entry.siblings().is_empty() || entry.context().max_timestamp() > watermark
}

pub enum Backend {
    Memory(Arc<MemoryEngine>),
    OnDisk(EngineKind, tempfile::TempDir),
}

impl Backend {
    pub fn open(&self) -> Arc<dyn Engine> {
        match self {
            Backend::Memory(engine) => engine.clone(),
            Backend::OnDisk(kind, temp_dir) => open_engine(*kind, &temp_dir.path().join("engine")),
        }
    }
}

pub struct World {
    pub backend: Backend,
    pub engine: Arc<dyn Engine>,
    pub store: Option<Store>,
    pub expected: EntryMap,
    /// Every state that each key has had since the last flush.
    pub states_since_flush: BTreeMap<Key, Vec<Option<Entry>>>,
    pub gc_bounds: GcBounds,
    /// Whether garbage collection has caught up with `gc_bounds`.
    pub is_gc_done: bool,
    /// The bounds that were set since garbage collection last caught up. Each entry may reflect any of
    /// them, or none.
    pub pending_bounds: Vec<GcBounds>,
    pub snapshot: Option<(SnapshotId, EntryMap)>,
    pub time: u64,
}

pub fn open_checked(engine: &Arc<dyn Engine>, gc_bounds: GcBounds) -> Store {
    let store = Store::open(Arc::clone(engine), DIGEST_KEY, gc_bounds, &mut |_| {}).unwrap();
    assert_eq!(store.open_report().time_index_rows_added, 0, "no index row should be missing");
    assert_eq!((store.open_report().key_index_rows_added, store.stop_reason()), (0, None));
    store
}

impl World {
    pub fn new(backend: Backend) -> World {
        let engine = backend.open();
        let gc_bounds = GcBounds::default();
        let store = Some(open_checked(&engine, gc_bounds));
        World {
            backend,
            engine,
            store,
            expected: EntryMap::new(),
            states_since_flush: BTreeMap::new(),
            gc_bounds,
            is_gc_done: true,
            pending_bounds: Vec::new(),
            snapshot: None,
            time: 100,
        }
    }

    pub fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    pub fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    pub fn set_expected(&mut self, key: Key, entry: Option<Entry>) {
        let previous = self.expected.get(&key).cloned();
        self.states_since_flush.entry(key.clone()).or_insert_with(|| vec![previous]).push(entry.clone());
        match entry {
            Some(entry) => self.expected.insert(key, entry),
            None => self.expected.remove(&key),
        };
    }

    /// Reads a key from the store and checks it against the model. While garbage collection is in progress,
    /// the entry may already have one of the pending bounds applied.
    pub fn get_checked(&self, key: &Key) -> Option<Entry> {
        let actual = self.store().get(key).unwrap();
        let written_entry = self.expected.get(key).cloned();
        if actual != written_entry {
            assert!(!self.is_gc_done, "{key}");
            let matches_at =
                |bounds: &GcBounds| written_entry.clone().and_then(|entry| collect(entry, *bounds)) == actual;
            assert!(
                self.pending_bounds.iter().any(matches_at),
                "{key}: read {actual:?}, but {written_entry:?} was written"
            );
        }
        actual
    }

    /// Performs a client write. `None` is a delete, and `Some(ttl)` is a put with an optional TTL.
    pub fn write(&mut self, key: Key, value: Option<Option<u64>>) {
        let now =
            self.tick().max(self.gc_bounds.watermark.millis() + 1).max(self.gc_bounds.horizon.millis() + 1);
        self.time = now;
        let dot = dot(now, 1);
        let mut new_entry = self.get_checked(&key).unwrap_or_default();
        let sibling = value.map(|ttl| {
            let expiry = ttl.map_or(Expiry::NEVER, |ttl| Expiry::at(hlc(now + ttl)));
            Sibling::new(dot, now.to_be_bytes().to_vec().into(), None, expiry)
        });
        let context = new_entry.context().clone();
        new_entry.write(&context, dot, sibling);
        let updated = self.store().update(&key, |_| Ok::<_, ()>(Some(new_entry.clone()))).unwrap();
        assert!(updated.changed);
        self.set_expected(key, Some(new_entry));
    }

    pub fn merge(&mut self, specs: Vec<RemoteEntrySpec>) {
        let batch: Vec<(Key, Entry)> = specs
            .into_iter()
            .map(|(i, age_ms, expires_in_ms, kind)| {
                // Each entry gets its own writer ID so that no dot is reused.
                let writer = 10 + self.tick();
                let time = self.time.saturating_sub(age_ms);
                let dot = dot(time, writer);
                let expiry = expires_in_ms.map_or(Expiry::NEVER, |millis| {
                    Expiry::at(hlc(self.time.saturating_add_signed(millis).max(1)))
                });
                let sibling =
                    (kind != 0).then(|| Sibling::new(dot, time.to_be_bytes().to_vec().into(), None, expiry));
                let mut local = self.expected.get(&nth_key(i)).cloned().unwrap_or_default();
                let mut ttls: Vec<Ttl> = local.siblings().iter().map(Sibling::ttl).collect();
                if let (4, Some(newest)) = (kind, ttls.last_mut()) {
                    *newest = Ttl { updated: Hlc::new(self.time, 1), expiry };
                    local.set_ttls(&ttls);
                    return (nth_key(i), local);
                }
                let mut entry = if kind == 1 { local } else { Entry::default() };
                let context = if kind < 2 { entry.context().clone() } else { Context::default() };
                entry.write(&context, dot, sibling);
                (nth_key(i), entry)
            })
            .collect();
        let bounds = self.gc_bounds;
        for (key, _) in &batch {
            let stored = self.get_checked(key);
            self.set_expected(key.clone(), stored);
        }
        let outcome = self.store().merge(&batch).unwrap();
        assert_eq!(outcome.dot_collisions, 0);
        for ((key, remote), changed) in batch.into_iter().zip(outcome.changed) {
            let before = self.expected.get(&key).cloned();
            let mut merged = before.clone().unwrap_or_default();
            let has_news = merged.merge(&remote).changed;
            let after = collect(merged, bounds);
            assert_eq!(changed, has_news && before != after, "{key}");
            self.set_expected(key, after);
        }
    }

    pub fn raise_bounds(&mut self, watermark_lag_ms: u64, horizon_lag_ms: u64, rows_max: usize) {
        self.gc_bounds.watermark =
            self.gc_bounds.watermark.max(hlc(self.time.saturating_sub(watermark_lag_ms)));
        self.gc_bounds.horizon =
            self.gc_bounds.horizon.max(hlc((self.time + 20).saturating_sub(horizon_lag_ms)));
        self.gc_bounds.extended_horizon = self.gc_bounds.watermark.min(self.gc_bounds.horizon);
        let progress = self.store().advance_gc(self.gc_bounds, rows_max).unwrap();
        let processed = progress.expired + progress.trimmed + progress.collected;
        assert!(processed <= rows_max as u64);
        self.is_gc_done = false;
        self.pending_bounds.push(self.gc_bounds);
        if progress.done {
            self.handle_gc_done();
        }
    }

    pub fn finish_gc(&mut self) {
        let mut remaining = 1_000;
        while !self.store().advance_gc(self.gc_bounds, 3).unwrap().done {
            remaining -= 1;
            assert!(remaining > 0, "garbage collection does not terminate");
        }
        // Lower bounds than the current ones have no effect.
        let lower_bounds = GcBounds::default();
        assert!(self.store().advance_gc(lower_bounds, 1).unwrap().done);
        self.handle_gc_done();
    }

    pub fn handle_gc_done(&mut self) {
        self.is_gc_done = true;
        self.pending_bounds.clear();
        for (key, entry) in self.expected.clone() {
            let current = collect(entry.clone(), self.gc_bounds);
            if current.as_ref() != Some(&entry) {
                self.set_expected(key, current);
            }
        }
        self.check();
    }

    pub fn purge(&mut self, age_ms: u64, limit: usize) {
        self.finish_gc();
        let up_to = hlc(self.time.saturating_sub(age_ms));
        let cutoff = up_to.min(self.gc_bounds.watermark);
        let mut purgeable: Vec<(Hlc, Vec<u8>, Key)> = self
            .expected
            .iter()
            .filter(|(_, entry)| entry.is_tombstone() && entry.context().max_timestamp() <= cutoff)
            .map(|(key, entry)| (entry.context().max_timestamp(), engine_key(key), key.clone()))
            .collect();
        purgeable.sort();
        let progress = self.store().purge_tombstones(up_to, limit).unwrap();
        assert_eq!(progress.purged, purgeable.len().min(limit) as u64);
        assert!(progress.done || purgeable.len() >= limit);
        purgeable.into_iter().take(limit).for_each(|(_, _, key)| self.set_expected(key, None));
        self.check();
    }

    pub fn flush(&mut self) {
        self.store().flush().unwrap();
        self.states_since_flush.clear();
    }

    pub fn reopen(&mut self, clean_stop: bool) {
        if clean_stop {
            self.store().record_clean_stop().unwrap();
        }
        (self.snapshot, self.store) = (None, None);
        if let Backend::OnDisk(..) = self.backend {
            self.engine = Arc::new(MemoryEngine::new());
            self.engine = self.backend.open();
        }
        self.store = Some(open_checked(&self.engine, self.gc_bounds));
        assert_eq!(self.store().open_report().fully_verified, !clean_stop);
        self.states_since_flush.clear();
        self.handle_gc_done();
    }

    /// Simulates a crash, and checks that each key is in a state that it has had since the last flush.
    pub fn crash(&mut self, surviving_fraction: f64) {
        let Backend::Memory(engine) = &self.backend else { return };
        engine.crash_keeping((engine.unflushed_count() as f64 * surviving_fraction) as usize);
        (self.snapshot, self.store) = (None, None);
        self.store = Some(open_checked(&self.engine, self.gc_bounds));
        let recovered: BTreeMap<Key, Entry> = self
            .store()
            .read_range(None, 0, u64::MAX, usize::MAX, usize::MAX)
            .unwrap()
            .rows
            .into_iter()
            .map(|(key, stored)| (key, stored.entry))
            .collect();
        for i in 0..12 {
            let key = nth_key(i);
            let mut possible_states = self.states_since_flush.remove(&key).unwrap_or_default();
            possible_states.push(self.expected.get(&key).cloned());
            let expire = |entry: Option<Entry>| entry.and_then(|entry| collect(entry, self.gc_bounds));
            let actual = recovered.get(&key).cloned();
            assert!(
                possible_states.into_iter().any(|entry| expire(entry) == actual),
                "{key} is in a state that it never had: {actual:?}"
            );
        }
        (self.expected, self.is_gc_done) = (recovered, true);
        self.pending_bounds.clear();
        self.states_since_flush.clear();
        self.check();
    }

    pub fn take_snapshot(&mut self) {
        self.finish_gc();
        if self.snapshot.is_none() {
            self.snapshot = Some((self.store().take_snapshot().unwrap().0, self.entries_in_tree()));
        }
    }
}
