//! A machine's disk: the engine, and the small files beside it.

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

/// The small files: each is replaced whole, and durable once that is done.
#[derive(Clone, Debug, Default)]
pub(crate) struct SmallFiles {
    /// The node's id.
    pub(crate) node: Option<NodeId>,
    /// The member's record.
    pub(crate) meta: Option<MetaFile>,
    /// The clock's reservation.
    pub(crate) clock_reservation: Hlc,
    /// Kept by no node: for a run in which an incarnation is no new writer.
    pub(crate) writer: Option<WriterId>,
    /// Nothing more can be written.
    pub(crate) is_full: bool,
}

/// A member's record as it lies on the disk, and what it says. Its bytes are made when they are looked at.
#[derive(Clone, Debug)]
pub(crate) struct MetaFile {
    meta: Rc<Meta>,
}

impl MetaFile {
    pub(crate) fn new(meta: Rc<Meta>) -> Self {
        Self { meta }
    }

    /// What it says, for who looks on.
    pub(crate) fn meta(&self) -> Rc<Meta> {
        Rc::clone(&self.meta)
    }

    /// Reads it, as a node does that starts.
    pub(crate) fn decode(&self) -> Option<Meta> {
        Meta::decode(&self.meta.encode()).ok()
    }
}

/// The disk of one machine.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// None while there is no engine's folder.
    pub(crate) engine: Option<Arc<MemoryEngine>>,
    pub(crate) files: Rc<RefCell<SmallFiles>>,
    /// The next flush fails.
    pub(crate) fail_next_flush: bool,
    /// How many times longer than usual a flush takes; 0 counts as 1.
    pub(crate) slowdown: u32,
    /// No sync returns before this time.
    pub(crate) hangs_until: Duration,
    /// Records that were damaged at rest: their place, and their bytes since. A backup may bring one back.
    corrupted: BTreeSet<(Box<[u8]>, Bytes)>,
    /// Records that a checker has read, by their place. While one is held here, no other lies at its address.
    decode_cache: RefCell<BTreeMap<Box<[u8]>, DecodedRecord>>,
    /// What an operator has put aside.
    backup: Option<Backup>,
}

/// A record, and what it says.
type DecodedRecord = (Bytes, Entry);

#[derive(Debug)]
struct Backup {
    engine: Option<MemoryEngine>,
    files: SmallFiles,
}

/// What a crash leaves of the writes that were not flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingWrites {
    /// None.
    Nothing,
    /// The first so many thousandths.
    Prefix(u16),
    /// Each or not, by the draws of this seed: as a disk may that writes in an order of its own.
    Torn(u64),
}

/// Where the record of a key lies among the entries.
pub(crate) fn storage_key(key: &Key) -> Box<[u8]> {
    [&key.token().0.to_be_bytes()[..], key.as_bytes()].concat().into()
}

/// Whose record lies there.
pub(crate) fn parse_storage_key(storage_key: &[u8]) -> Option<Key> {
    Key::new(storage_key.get(8..)?.to_vec()).ok()
}

/// Where records lie among the entries, in order.
pub(crate) fn list_storage_keys(engine: &MemoryEngine) -> Result<Vec<Box<[u8]>>, EngineError> {
    let mut storage_keys = Vec::new();
    let mut visit = |raw_key: &[u8], _: &[u8]| {
        storage_keys.push(raw_key.into());
        ControlFlow::Continue(())
    };
    engine.range(Space::Entries, Bound::Unbounded, Bound::Unbounded, ValuePart::Prefix(0), &mut visit)?;
    Ok(storage_keys)
}

impl Disk {
    /// The process or the machine stopped without a warning.
    pub(crate) fn crash(&mut self, surviving: SurvivingWrites) {
        let Some(engine) = &self.engine else { return };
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

    /// Puts aside what is on the disk, as a backup that is taken of a running machine sees it.
    pub(crate) fn back_up(&mut self) {
        let engine = self.engine.as_ref().map(|engine| engine.durable_copy());
        self.backup = Some(Backup { engine, files: self.files.borrow().clone() });
    }

    /// Replaces everything by the backup, if there is one.
    pub(crate) fn restore(&mut self) {
        let Some(Backup { engine, files }) = &self.backup else { return };
        self.engine = engine.as_ref().map(|engine| Arc::new(engine.durable_copy()));
        *self.files.borrow_mut() = files.clone();
    }

    /// The place of a record, counted in thousandths of all, and its key; none where there is no record.
    pub(crate) fn pick_record(&self, permille: u16) -> Option<(Box<[u8]>, Key)> {
        let storage_keys = list_storage_keys(self.engine.as_ref()?).ok()?;
        let raw_key = storage_keys.get(storage_keys.len() * usize::from(permille.min(999)) / 1_000)?.clone();
        let key = parse_storage_key(&raw_key)?;
        Some((raw_key, key))
    }

    /// One bit of a record is another from now on.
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
        self.corrupted.insert((raw_key.into(), bytes));
    }

    /// Which damaged records are in this engine still.
    pub(crate) fn corrupted_keys_in(&self, engine: &MemoryEngine) -> Vec<Box<[u8]>> {
        let is_present = |raw_key: &[u8], bytes: &Bytes| {
            engine.get(Space::Entries, raw_key).is_ok_and(|stored| stored.as_ref() == Some(bytes))
        };
        let present = self.corrupted.iter().filter(|(raw_key, bytes)| is_present(raw_key, bytes));
        present.map(|(raw_key, _)| raw_key.clone()).collect()
    }

    /// Reads a record for a checker: once, as long as it stays the same.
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
        let scratch_engine = MemoryEngine::new();
        scratch_engine.corrupt(Space::Entries, raw_key, Some(record.clone()));
        let rows = read_all(&scratch_engine, digest_key).map_err(|error| error.to_string())?;
        let (_, entry) = rows.into_iter().next().ok_or("there is no record")?;
        self.decode_cache.borrow_mut().insert(raw_key.into(), (record.clone(), entry.clone()));
        Ok(entry)
    }

    /// The record under a key that a crash now would leave. One that is damaged counts as none, also where only the next flush
    /// puts it in the place of a sound one.
    pub(crate) fn intact_durable_record(&self, key: &Key) -> Option<Bytes> {
        let (engine, raw_key) = (self.engine.as_ref()?, storage_key(key));
        let record = engine.durable_value(Space::Entries, &raw_key)?;
        let current = engine.get(Space::Entries, &raw_key).ok().flatten();
        let mut corrupted_versions =
            self.corrupted.iter().filter(|(other_key, _)| *other_key == raw_key).map(|(_, bytes)| bytes);
        let is_intact = !corrupted_versions.any(|bytes| *bytes == record || Some(bytes) == current.as_ref());
        is_intact.then_some(record)
    }

    /// Nothing is on it any more.
    pub(crate) fn wipe(&mut self) {
        self.engine = None;
        *self.files.borrow_mut() = SmallFiles::default();
    }
}
