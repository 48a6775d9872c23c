//! A follower's data directory: the metadata file and the engines of its stores.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use follow::{FollowerMeta, RecoveredReplica};
use model::DigestKey;
use storage::{Engine, GcBounds, MemoryEngine, Space, Store};

use crate::disk::{SurvivingWrites, crash_engine, list_storage_keys};

#[derive(Default)]
pub(super) struct FollowerDisk {
    /// The encoded metadata.
    meta: Option<Vec<u8>>,
    engines: BTreeMap<u64, Arc<MemoryEngine>>,
    /// The stores that the running process has opened or created, oldest first.
    stores: Vec<Weak<Store>>,
}

impl FollowerDisk {
    /// Returns the stores that are still open, oldest first. The last one receives the upstream's entries.
    pub fn open_stores(&self) -> impl DoubleEndedIterator<Item = Arc<Store>> {
        self.stores.iter().filter_map(Weak::upgrade)
    }

    fn saved_meta(&self) -> Option<FollowerMeta> {
        FollowerMeta::decode(self.meta.as_ref()?).ok()
    }

    /// Opens the store that the metadata names, and removes its damaged records.
    pub fn recover(&mut self) -> Result<Option<RecoveredReplica>, String> {
        let Some(meta) = &self.meta else { return Ok(None) };
        let meta = FollowerMeta::decode(meta).map_err(|error| error.to_string())?;
        let engine = Arc::clone(self.engines.get(&meta.store_number).ok_or("the store is missing")?);
        let mut has_lost_records = false;
        let store = Store::open_with_recovery(
            engine,
            meta.digest_key.clone(),
            meta.gc_bounds(),
            &mut |_| {},
            &mut |_| {
                has_lost_records = true;
                Ok(())
            },
        );
        let store = Arc::new(store.map_err(|error| error.to_string())?);
        self.stores.push(Arc::downgrade(&store));
        Ok(Some(RecoveredReplica { meta, store, has_lost_records }))
    }

    /// Discards the unflushed writes that do not survive the end of the process.
    pub fn crash(&mut self, surviving: SurvivingWrites) {
        self.stores.clear();
        self.engines.values().for_each(|engine| crash_engine(engine, surviving));
    }

    /// Returns a snapshot of the durable state.
    pub fn durable_copy(&self) -> Self {
        let engines = self.engines.iter().map(|(number, engine)| (*number, Arc::new(engine.durable_copy())));
        Self { meta: self.meta.clone(), engines: engines.collect(), stores: Vec::new() }
    }

    /// Flips a bit of the record at a relative position, from 0 (first) to 1,000 (last).
    pub fn corrupt_record(&self, permille: u16) -> Option<()> {
        let engine = self.engines.get(&self.saved_meta()?.store_number)?;
        let storage_keys = list_storage_keys(engine).ok()?;
        let storage_key = storage_keys.get(storage_keys.len() * usize::from(permille.min(999)) / 1_000)?;
        let mut record = engine.get(Space::Entries, storage_key).ok()??.to_vec();
        *record.first_mut()? ^= 1;
        engine.corrupt(Space::Entries, storage_key, Some(record.into()));
        Some(())
    }
}

impl follow::Disk for FollowerDisk {
    fn create_store(&mut self, digest_key: &DigestKey) -> io::Result<(u64, Arc<Store>)> {
        let number = self.engines.last_key_value().map_or(1, |(last, _)| last + 1);
        let engine = Arc::new(MemoryEngine::with_out_of_order_write_loss());
        let store = Store::open(engine.clone(), digest_key.clone(), GcBounds::default(), &mut |_| {});
        let store = Arc::new(store.map_err(io::Error::other)?);
        self.engines.insert(number, engine);
        self.stores.push(Arc::downgrade(&store));
        Ok((number, store))
    }

    fn save_meta(&mut self, meta: &FollowerMeta) -> io::Result<()> {
        self.meta = Some(meta.encode());
        self.engines.retain(|number, _| *number >= meta.store_number);
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<Option<RecoveredReplica>> {
        self.recover().map_err(io::Error::other)
    }

    fn remove_meta(&mut self) -> io::Result<()> {
        self.meta = None;
        Ok(())
    }
}
