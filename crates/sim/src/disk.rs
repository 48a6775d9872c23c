//! A simulated disk: an in-memory storage engine plus the node's small state files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::meta::Meta;
use model::{DigestKey, Entry, Hlc, Key, NodeId, WriterId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::{Engine, EngineError, MemoryEngine, Space, ValuePart, read_all};

/// The state files in the data directory. Each is replaced atomically and is durable as soon as it is
/// written.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateFiles {
    pub(crate) node_id: Option<NodeId>,
    /// The member metadata.
    pub(crate) meta: Option<MetaFile>,
    /// The persisted upper bound of the hybrid logical clock.
    pub(crate) clock_reservation: Hlc,
    /// The ID under which the node's previous run made its writes. The next run reuses this ID only if a test
    /// has disabled the safety rule `Rule::NoDotReuse`. A real node has no such file.
    pub(crate) last_writer: Option<WriterId>,
    /// Whether the disk is full, so that writes fail.
    pub(crate) is_full: bool,
}

/// The member metadata file. To save time, the metadata is encoded only when a node reads the file.
#[derive(Clone, Debug)]
pub(crate) struct MetaFile {
    meta: Rc<Meta>,
}

impl MetaFile {
    pub(crate) fn new(meta: Rc<Meta>) -> Self {
        Self { meta }
    }

    /// Returns the metadata without a round trip through its encoding. The invariant checks use this.
    pub(crate) fn meta(&self) -> Rc<Meta> {
        Rc::clone(&self.meta)
    }

    /// Returns the metadata after a round trip through its encoding, as a starting node would read it.
    pub(crate) fn decode(&self) -> Option<Meta> {
        Meta::decode(&self.meta.encode()).ok()
    }
}

/// The disk of one host.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// `None` if the engine's directory does not exist.
    pub(crate) engine: Option<Arc<MemoryEngine>>,
    pub(crate) files: Rc<RefCell<StateFiles>>,
    pub(crate) fail_next_flush: bool,
    /// The factor by which flushes are slower than usual. Zero is treated as 1.
    pub(crate) slowdown: u32,
    /// Disk syncs hang until this time.
    pub(crate) hangs_until: Duration,
    /// The storage key and the corrupted bytes of every record that was ever corrupted. Items are never
    /// removed, because restoring a backup can bring a corrupted record back.
    corrupted_records: BTreeSet<(Box<[u8]>, Bytes)>,
    /// The records that the invariant checks have decoded, by storage key. A cached record is current if it
    /// has the same memory address as the stored record. The cache keeps the bytes allocated, so no other
    /// record can reuse that address.
    decode_cache: RefCell<BTreeMap<Box<[u8]>, DecodedRecord>>,
    backup: Option<Backup>,
}

/// A record's bytes and the entry decoded from them.
type DecodedRecord = (Bytes, Entry);

#[derive(Debug)]
struct Backup {
    engine: Option<MemoryEngine>,
    files: StateFiles,
}

/// Selects the unflushed writes that survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingWrites {
    /// No unflushed write survives.
    Nothing,
    /// The oldest writes survive. The field is the surviving fraction of the unflushed writes, in
    /// thousandths.
    Prefix(u16),
    /// A random subset of the writes survives. The field is the random seed. This models a disk that reorders
    /// writes.
    Torn(u64),
}

/// Returns the *storage key* under which the engine stores the record of `key`: the key's 8-byte hash
/// position, followed by the key. Variables named `raw_key` hold storage keys.
pub(crate) fn storage_key(key: &Key) -> Box<[u8]> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat().into()
}

/// The inverse of `storage_key`.
pub(crate) fn parse_storage_key(storage_key: &[u8]) -> Option<Key> {
    Key::new(storage_key.get(8..)?.to_vec()).ok()
}

/// Returns the storage keys of all records in ascending order.
pub(crate) fn list_storage_keys(engine: &MemoryEngine) -> Result<Vec<Box<[u8]>>, EngineError> {
    let mut storage_keys = Vec::new();
    let mut visit = |raw_key: &[u8], _: &[u8]| {
        storage_keys.push(raw_key.into());
        ControlFlow::Continue(())
    };
    engine.range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)?;
    Ok(storage_keys)
}

/// Discards the unflushed writes that do not survive a crash.
pub(crate) fn crash_engine(engine: &MemoryEngine, surviving: SurvivingWrites) {
    match surviving {
        SurvivingWrites::Nothing => engine.crash(),
        SurvivingWrites::Prefix(permille) => {
            engine.crash_keeping(engine.unflushed_count() * usize::from(permille) / 1_000);
        }
        SurvivingWrites::Torn(seed) => {
            let mut rng = StdRng::seed_from_u64(seed);
            engine.crash_torn(&mut || rng.random());
        }
    }
}

impl Disk {
    /// Simulates a crash by discarding the unflushed writes that do not survive.
    pub(crate) fn crash(&mut self, surviving: SurvivingWrites) {
        if let Some(engine) = &self.engine {
            crash_engine(engine, surviving);
        }
    }

    /// Takes a backup of the durable state, like a disk snapshot of a running machine.
    pub(crate) fn back_up(&mut self) {
        let engine = self.engine.as_ref().map(|engine| engine.durable_copy());
        self.backup = Some(Backup { engine, files: self.files.borrow().clone() });
    }

    /// Replaces the disk's contents with the backup, if there is one.
    pub(crate) fn restore(&mut self) {
        let Some(Backup { engine, files }) = &self.backup else { return };
        self.engine = engine.as_ref().map(|engine| Arc::new(engine.durable_copy()));
        *self.files.borrow_mut() = files.clone();
    }

    /// Selects a record by its relative position in storage order, from 0 (first) to 1,000 (last). Returns
    /// its storage key and its key, or `None` if there are no records.
    pub(crate) fn pick_record(&self, permille: u16) -> Option<(Box<[u8]>, Key)> {
        let storage_keys = list_storage_keys(self.engine.as_ref()?).ok()?;
        let raw_key = storage_keys.get(storage_keys.len() * usize::from(permille.min(999)) / 1_000)?.clone();
        let key = parse_storage_key(&raw_key)?;
        Some((raw_key, key))
    }

    /// Corrupts a record by flipping one of its bits.
    pub(crate) fn flip_bit(&mut self, raw_key: &[u8], bit: u32) {
        let Some(engine) = &self.engine else { return };
        let Ok(Some(record)) = engine.get(Space::Entries, raw_key) else { return };
        let mut bytes = record.to_vec();
        let bit_index = bit as usize % (bytes.len() * 8).max(1);
        if let Some(byte) = bytes.get_mut(bit_index / 8) {
            *byte ^= 1 << (bit_index % 8);
        }
        let bytes = Bytes::from(bytes);
        engine.corrupt(Space::Entries, raw_key, Some(bytes.clone()));
        self.corrupted_records.insert((raw_key.into(), bytes));
    }

    /// Returns the storage keys of the corrupted records that `engine` still contains.
    pub(crate) fn corrupted_keys_in(&self, engine: &MemoryEngine) -> Vec<Box<[u8]>> {
        let is_present = |raw_key: &[u8], bytes: &Bytes| {
            engine.get(Space::Entries, raw_key).is_ok_and(|stored| stored.as_ref() == Some(bytes))
        };
        let present = self.corrupted_records.iter().filter(|(raw_key, bytes)| is_present(raw_key, bytes));
        present.map(|(raw_key, _)| raw_key.clone()).collect()
    }

    /// Decodes a record for an invariant check. The result is cached until the record changes.
    pub(crate) fn decode_record(
        &self,
        raw_key: &[u8],
        record: &Bytes,
        digest_key: &DigestKey,
    ) -> Result<Entry, String> {
        if let Some((cached, entry)) = self.decode_cache.borrow().get(raw_key)
            && std::ptr::eq(&**cached, &**record)
        {
            return Ok(entry.clone());
        }
        // `read_all` decodes only from an engine, so store the record in an empty one. `corrupt` is used only
        // because it writes raw bytes.
        let scratch_engine = MemoryEngine::new();
        scratch_engine.corrupt(Space::Entries, raw_key, Some(record.clone()));
        let rows = read_all(&scratch_engine, digest_key).map_err(|error| error.to_string())?;
        let (_, entry) = rows.into_iter().next().ok_or("there is no record")?;
        self.decode_cache.borrow_mut().insert(raw_key.into(), (record.clone(), entry.clone()));
        Ok(entry)
    }

    /// Returns the record of `key` that would survive a crash now. Returns `None` if that record is
    /// corrupted, or if the next flush would replace it with a corrupted record.
    pub(crate) fn intact_durable_record(&self, key: &Key) -> Option<Bytes> {
        let (engine, raw_key) = (self.engine.as_ref()?, storage_key(key));
        let durable_record = engine.durable_value(Space::Entries, &raw_key)?;
        let current_record = engine.get(Space::Entries, &raw_key).ok().flatten();
        let mut corrupted_versions = self
            .corrupted_records
            .iter()
            .filter(|(other_key, _)| *other_key == raw_key)
            .map(|(_, bytes)| bytes);
        let is_intact = !corrupted_versions
            .any(|bytes| *bytes == durable_record || Some(bytes) == current_record.as_ref());
        is_intact.then_some(durable_record)
    }

    /// Erases the engine and all state files.
    pub(crate) fn wipe(&mut self) {
        self.engine = None;
        *self.files.borrow_mut() = StateFiles::default();
    }
}
