//! Replicas backed by real stores on the memory engine, and helpers that fill stores.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use merkle::MethodPreference;
use model::{Entry, Key};
use storage::{Engine, GcBounds, MemoryEngine, SnapshotId, Store};

use crate::{
    DIGEST_KEY, KeyDifference, ReplicaPair, SearchCost, apply_overwrite, dot, entry, key, search, value,
};

/// Opens a store on an empty engine.
///
/// # Panics
/// Panics if the engine fails.
pub fn open_store(engine: Arc<dyn Engine>) -> Store {
    Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap()
}

/// Durably writes `value` to `keys` keys, numbered from 0.
///
/// # Panics
/// Panics if the engine fails.
pub fn fill(store: &Store, keys: u64, value: &Bytes) {
    let mut batch = Vec::new();
    for number in 0..keys {
        batch.push((key(number), entry(dot(1, 1), value.clone())));
        if batch.len() == 10_000 || number + 1 == keys {
            store.merge(&batch).unwrap();
            store.flush().unwrap();
            batch.clear();
        }
    }
}

/// Performs a client write that replaces all siblings of `key`.
///
/// # Panics
/// Panics if the engine fails.
pub fn overwrite(store: &Store, key: &Key, millis: u64, value: &Bytes) {
    let write = |stored_entry| {
        Ok::<_, Infallible>(Some(apply_overwrite(stored_entry, dot(millis, 2), value.clone())))
    };
    store.update(key, write).unwrap();
}

/// Two stores, each with an open snapshot.
pub struct StorePair {
    first: Store,
    second: Store,
    snapshots: (SnapshotId, SnapshotId),
    differing: u64,
}

impl ReplicaPair for StorePair {
    fn new(keys: u64) -> StorePair {
        let filled_store = || {
            let store = open_store(Arc::new(MemoryEngine::new()));
            fill(&store, keys, &value(16));
            store
        };
        let (first, second) = (filled_store(), filled_store());
        let snapshots = (first.take_snapshot().unwrap().0, second.take_snapshot().unwrap().0);
        StorePair { first, second, snapshots, differing: 0 }
    }

    fn diverge_to(&mut self, differing: u64) {
        let value = value(16);
        for number in self.differing..differing {
            let key = key(number);
            match KeyDifference::for_key(number) {
                KeyDifference::Updated => overwrite(&self.second, &key, 2, &value),
                KeyDifference::MissingInFirst => remove(&self.first, &key),
                KeyDifference::MissingInSecond => remove(&self.second, &key),
            }
        }
        self.differing = self.differing.max(differing);
        for (store, snapshot) in [(&self.first, &mut self.snapshots.0), (&self.second, &mut self.snapshots.1)]
        {
            store.flush().unwrap();
            store.release_snapshot(*snapshot);
            *snapshot = store.take_snapshot().unwrap().0;
        }
    }

    fn search(&self, preference: MethodPreference) -> SearchCost {
        search(&self.first.snapshot(self.snapshots.0), &self.second.snapshot(self.snapshots.1), preference)
            .unwrap()
    }
}

/// Removes a key without leaving a tombstone. The store treats a blank entry as absent.
fn remove(store: &Store, key: &Key) {
    store.update(key, |_| Ok::<_, Infallible>(Some(Entry::default()))).unwrap();
}
