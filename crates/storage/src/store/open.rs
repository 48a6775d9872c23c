//! Opening: the tree is built from what is really there, and every record is verified unless the last stop was clean.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, thread};

use merkle::{RangeDigest, Tree};
use model::{DigestKey, Entry, Hlc, KEY_BYTES_MAX, Key};

use super::damage::{DAMAGED_REMOVED_MAX, DataLoss, LossHandler, remove_damaged_records};
use super::txn::{self, EntryState, IndexTimes};
use super::{
    AtomicGcBounds, EntryStats, GcBounds, GcCursor, Seq, Store, StoreError, StoreState, StripedVersions,
    TombstoneStats, key_index, record,
};
use crate::checksum::{self, Checksum};
use crate::engine::{Batch, Engine, EngineError, Space, ValuePart};

/// At most so many damaged records are named; all are counted.
pub const CORRUPT_LISTED_MAX: usize = 100;
/// The part of the token space that is counted first to size the tree: 1 in 256.
const SAMPLE_LAST_TOKEN: u64 = u64::MAX >> 8;
/// Entries that leave in one call while opening.
const GC_ENTRIES_PER_STEP: usize = 1024;
/// "Nearly all" records are at least this many percent of them.
const WRONG_KEY_MISMATCH_PERCENT: u64 = 90;
/// Damage can hit nearly all records of a store that has fewer than this.
const WRONG_KEY_RECORDS_MIN: u64 = 16;
/// The note that identifies the digest key which the store was last opened with.
const IDENTITY_KEY: &[u8] = b"identity";

/// What opening a store found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Sound records read.
    pub entries: u64,
    /// Whether each record was proven by its digest, and names and indexes were compared with the entries. Otherwise
    /// the last stop was clean, and the digests were found to add up to what was there then.
    pub verified: bool,
    /// The first damaged records. If there are any that were not taken out, the store takes no writes.
    pub corrupt: Vec<CorruptRecordInfo>,
    /// How many damaged records were met, named or not. Where the engine cannot read on, what lies
    /// behind is one of them.
    pub corrupt_count: u64,
    /// How many of them were set aside and removed, by [`Store::open_with_recovery`]: all or none.
    pub corrupt_removed: u64,
    /// Whether nearly all records are well formed but fail their digest, which means that the digest key is not this store's. The
    /// store takes no writes, and nothing was taken out.
    pub wrong_digest_key: bool,
    /// Whether records are gone without a trace, or older ones are back in their place.
    pub gap: Option<GapStatus>,
    /// Where the engine could not read on.
    pub read_failure: Option<ReadFailure>,
    /// Names that a crash had left without a live key: removed.
    pub index_keys_removed: u64,
    /// Live keys whose name had still waited in memory, or was lost: given one.
    pub index_keys_added: u64,
    /// Rows of indexes that a crash had left without an entry: removed.
    pub time_index_rows_removed: u64,
    /// Entries' rows that were not in their index: added. Never happens by a crash; something was lost.
    pub time_index_rows_added: u64,
}

/// Each record is sound, but together they are not what the store held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapStatus {
    /// The store takes no writes.
    Detected,
    /// [`Store::open_with_recovery`] has told of the loss, and the store goes on with what is there.
    Reported,
}

/// An engine that cannot read all that it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadFailure {
    /// What it said.
    pub reason: String,
    /// Whether what is on disk is at fault: another try would end the same.
    pub is_damage: bool,
}

/// A record that is not what was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRecordInfo {
    /// The key, if it can be told; otherwise where the record stands, in hexadecimal.
    pub location: String,
    /// What is wrong with it.
    pub reason: String,
}

impl fmt::Display for CorruptRecordInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.reason)
    }
}

/// How many numbers, tokens of keys for one, and their sum: equal for equal sets, whatever their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    count: u64,
    sum: u128,
}

impl Store {
    /// Opens the store in an engine: reads every record and builds the tree. `progress` is called now and then with
    /// the number of entries read so far.
    ///
    /// After a clean stop (see [`Store::record_clean_stop`]) only the digests are read, and must add up to what the
    /// store held then; so must the names, where the engine may leave gaps. Otherwise each record is verified, their sum is compared with the checksum, and names and indexes
    /// with the entries.
    ///
    /// `marks` are those that the node has on its disk. The store is opened as [`Store::advance_gc`] would leave it:
    /// what has expired has left, and tombstones that the watermark has passed are in the engine only.
    ///
    /// Damaged or missing records do not make this fail. They are in [`Store::open_report`], and the store then takes no
    /// writes and says why: what it lacks must come from other members first.
    ///
    /// # Errors
    /// When the names of live keys had to be put right and could not be, or what was read cannot be made
    /// durable.
    pub fn open(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Store, StoreError> {
        Self::open_inner(engine, digest_key, gc_bounds, progress, None)
    }

    /// Opens the store as [`Store::open`] does, without damaged records: each is handed to `set_aside` and removed, and
    /// the store then takes writes. What it lacks must come from other members, and a new incarnation must begin before its
    /// first write. More than [`DAMAGED_REMOVED_MAX`] of them, and what the engine cannot read, stay where they are.
    ///
    /// # Errors
    /// As [`Store::open`]; or `set_aside` failed, or the engine did, with the rest of them still there.
    pub fn open_with_recovery(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
        on_loss: LossHandler<'_>,
    ) -> Result<Store, StoreError> {
        Self::open_inner(engine, digest_key, gc_bounds, progress, Some(on_loss))
    }

    fn open_inner(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
        on_loss: Option<LossHandler<'_>>,
    ) -> Result<Store, StoreError> {
        let (mut scan_result, gc_cursor) = load_records(&*engine, &digest_key, gc_bounds, progress);
        progress(scan_result.report.entries);
        scan_result.report.wrong_digest_key = scan_result.has_wrong_digest_key(&*engine, &digest_key);
        if let Some(on_loss) = on_loss.filter(|_| !scan_result.report.wrong_digest_key) {
            scan_result.remove_damaged(&*engine, on_loss)?;
        }
        let mut checksum = Checksum::for_engine(&*engine, scan_result.checksum);
        let damage_reason = scan_result.report.damage_reason();
        if damage_reason.is_none() {
            if scan_result.report.verified {
                scan_result.rebuild_key_index_if_needed(&*engine, &digest_key)?;
                scan_result.rebuild_time_indexes_if_needed(&*engine, &digest_key)?;
            }
            reset_metadata(&*engine, &digest_key, checksum.as_mut())?;
        }
        let OpenScanResult { tree, stats, report, .. } = scan_result;
        tracing::info!(entries = report.entries, verified = report.verified, "the store is open");
        let store = Store {
            engine,
            digest_key,
            versions: StripedVersions::new(),
            state: Mutex::new(StoreState {
                tree,
                stats,
                checksum,
                gc_cursor,
                snapshots: Default::default(),
                snapshots_created: 0,
                closed: false,
            }),
            last_seq: AtomicU64::new(0),
            durable_seq: AtomicU64::new(0),
            idle_signal: Default::default(),
            flush_lock: Mutex::new(()),
            flush_observer: Default::default(),
            stop_state: Default::default(),
            gc_bounds: AtomicGcBounds::new(gc_bounds),
            deferred_index_keys: Default::default(),
            expiry_notifier: Default::default(),
            change_log: Default::default(),
            churn: Default::default(),
            peer_budget: Default::default(),
            open_report: report,
        };
        match damage_reason {
            Some(reason) if store.open_report.read_failure.is_some() => drop(store.stop(&reason)),
            Some(reason) => drop(store.stop_for_damage(&reason)),
            None => store.finish_open(gc_bounds)?,
        }
        Ok(store)
    }

    /// Does what the marks ask for, and flushes: what a killed process had written may be in the system's memory
    /// only, and from here on it is shown.
    fn finish_open(&self, gc_bounds: GcBounds) -> Result<(), StoreError> {
        while !self.advance_gc(gc_bounds, GC_ENTRIES_PER_STEP)?.done {}
        self.flush_engine(Seq(0))?;
        self.last_seq.store(0, Ordering::SeqCst);
        self.idle_signal.due_seq.store(0, Ordering::SeqCst);
        self.change_log.clear();
        Ok(())
    }
}

/// Every entry in an engine, tombstones too, each verified, in token order: for tools and checkers. Opens no store and
/// writes nothing.
///
/// # Errors
/// The engine cannot be read, or a record is damaged.
pub fn read_all(engine: &dyn Engine, digest_key: &DigestKey) -> Result<Vec<(Key, Entry)>, StoreError> {
    let mut rows = Vec::new();
    let mut first_error = None;
    engine.range(
        Space::Entries,
        Bound::Unbounded,
        Bound::Unbounded,
        ValuePart::Full,
        &mut |engine_key, value| {
            let row = record::decode_engine_key(engine_key).and_then(|(_, key)| {
                let (_, entry) = record::decode(&key, value, digest_key)?;
                Ok((key, entry))
            });
            match row {
                Ok(row) => rows.push(row),
                Err(reason) => {
                    first_error = Some(EngineError::Damaged { operation: "reading every entry", reason })
                }
            }
            if first_error.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    )?;
    first_error.map_or(Ok(rows), |error| Err(error.into()))
}

/// Tokens are spread evenly, so a small part of them tells how many there are. An error here only costs growth.
fn estimate_entries(engine: &dyn Engine) -> u64 {
    let mut buf = [0; 8];
    let to = record::token_upper_bound(SAMPLE_LAST_TOKEN, &mut buf);
    let mut sampled = 0_u64;
    let mut visit = |_: &[u8], _: &[u8]| {
        sampled += 1;
        ControlFlow::Continue(())
    };
    // Whatever cannot be read is met again, and reported, in the pass over all entries.
    let _sample = engine.range(Space::Entries, Bound::Unbounded, to, ValuePart::Prefix(0), &mut visit);
    sampled.saturating_mul(256)
}

/// Reads all records, and notes whether they are those that the store had. Gives, too, how far tombstones have left the tree.
///
/// The quick way needs a note of a clean stop. Its tombstones had left no further than the watermark, unless somebody has put an older
/// one back.
fn load_records(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    gc_bounds: GcBounds,
    progress: &mut dyn FnMut(u64),
) -> (OpenScanResult, GcCursor) {
    let mut matches_clean_stop = true;
    if let Some(clean_stop) = CleanStopMarker::read(engine, digest_key) {
        let tree = Tree::with_capacity(clean_stop.root.count);
        let scan_result =
            scan_all(engine, digest_key, ScanMode::DigestsOnly, (tree, &clean_stop.gc_cursor), progress);
        matches_clean_stop =
            scan_result.tree.root() == clean_stop.root && scan_result.report.corrupt_count == 0;
        let key_index_intact =
            !engine.may_leave_gaps() || scan_result.actual.key_index == scan_result.expected.key_index;
        if matches_clean_stop && key_index_intact && clean_stop.gc_cursor.time <= gc_bounds.watermark {
            return (OpenScanResult { stats: clean_stop.stats, ..scan_result }, clean_stop.gc_cursor);
        }
        tracing::warn!("the store is not as its last clean stop left it: each record is verified");
    }
    let (tree, gc_cursor) =
        (Tree::with_capacity(estimate_entries(engine)), GcCursor::up_to(gc_bounds.watermark));
    let mut scan_result = scan_all(engine, digest_key, ScanMode::Verify, (tree, &gc_cursor), progress);
    // Damaged records are a loss already, and explain any sum.
    if scan_result.report.corrupt_count == 0 {
        match checksum::is_valid_sum(engine, scan_result.checksum) {
            Ok(true) if matches_clean_stop => {}
            Ok(_) => scan_result.report.gap = Some(GapStatus::Detected),
            Err(error) => scan_result.report.record_read_failure(&[], &error),
        }
    }
    (scan_result, gc_cursor)
}

/// The contents of the note at [`IDENTITY_KEY`].
fn identity_hash(digest_key: &DigestKey) -> Vec<u8> {
    blake3::keyed_hash(&digest_key.0, b"mangrove store identity").as_bytes().to_vec()
}

fn has_matching_identity(engine: &dyn Engine, digest_key: &DigestKey) -> Result<bool, EngineError> {
    Ok(engine.get(Space::Metadata, IDENTITY_KEY)?.is_some_and(|stored| stored == identity_hash(digest_key)))
}

impl OpenScanResult {
    /// See [`OpenReport::wrong_digest_key`]. In a store with few records, the identity note can prove that the key is right.
    fn has_wrong_digest_key(&self, engine: &dyn Engine, digest_key: &DigestKey) -> bool {
        let mismatches =
            self.corrupt.iter().filter(|(_, reason)| reason == record::DIGEST_MISMATCH).count() as u64;
        let records = self.report.entries + self.corrupt.len() as u64;
        let mostly_mismatched = mismatches > 0 && mismatches * 100 >= records * WRONG_KEY_MISMATCH_PERCENT;
        mostly_mismatched
            && (records >= WRONG_KEY_RECORDS_MIN
                || !has_matching_identity(engine, digest_key).unwrap_or(false))
    }

    /// Takes damaged records out of the engine, if they are all there is and not too many. The tree has none of them;
    /// names and rows that go with them are put right like those that a crash leaves.
    fn remove_damaged(&mut self, engine: &dyn Engine, on_loss: LossHandler<'_>) -> Result<(), StoreError> {
        let damaged = std::mem::take(&mut self.corrupt);
        if self.report.read_failure.is_some() || damaged.len() > DAMAGED_REMOVED_MAX {
            return Ok(());
        }
        if self.report.gap.is_some() {
            on_loss(DataLoss::Gap).map_err(StoreError::LossHandlerFailed)?;
            self.report.gap = Some(GapStatus::Reported);
        }
        remove_damaged_records(engine, &damaged, on_loss)?;
        self.report.corrupt_removed = damaged.len() as u64;
        Ok(())
    }

    /// A crash leaves names of keys that are not live, and takes those that waited. Names are put right only when their
    /// number or the sum of their tokens shows that they are not those of the live keys.
    fn rebuild_key_index_if_needed(
        &mut self,
        engine: &dyn Engine,
        digest_key: &DigestKey,
    ) -> Result<(), StoreError> {
        if self.actual.key_index == self.expected.key_index {
            return Ok(());
        }
        (self.report.index_keys_removed, self.report.index_keys_added) =
            key_index::rebuild_key_index(engine, digest_key, self.report.entries)?;
        tracing::warn!(
            removed = self.report.index_keys_removed,
            added = self.report.index_keys_added,
            "names were put right"
        );
        Ok(())
    }

    /// The same of indexes: a crash leaves rows that go with no entry, at worst.
    fn rebuild_time_indexes_if_needed(
        &mut self,
        engine: &dyn Engine,
        digest_key: &DigestKey,
    ) -> Result<(), StoreError> {
        if self.actual.time_indexes == self.expected.time_indexes {
            return Ok(());
        }
        let (removed, added) = txn::rebuild_indexes(engine, digest_key)?;
        (self.report.time_index_rows_removed, self.report.time_index_rows_added) = (removed, added);
        tracing::warn!(removed, added, "the indexes by time were put right");
        Ok(())
    }
}

/// Calls `visit` for each key of a space, a few hundred at a time and outside the engine's scan, so that
/// it may call the engine.
pub(super) fn for_each_key(
    engine: &dyn Engine,
    space: Space,
    visit: &mut dyn FnMut(&[u8]) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    const KEYS_PER_READ: usize = 512;
    let mut from: Bound<Box<[u8]>> = Bound::Unbounded;
    loop {
        let mut keys: Vec<Box<[u8]>> = Vec::with_capacity(KEYS_PER_READ);
        engine.range(
            space,
            from.as_ref().map(|key| &**key),
            Bound::Unbounded,
            ValuePart::Prefix(0),
            &mut |key, _| {
                keys.push(key.into());
                if keys.len() < KEYS_PER_READ { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        for key in &keys {
            visit(key)?;
        }
        match keys.pop() {
            Some(last) => from = Bound::Excluded(last),
            None => return Ok(()),
        }
    }
}

impl Fingerprint {
    pub(super) fn add(&mut self, value: u64) {
        self.count += 1;
        self.sum += u128::from(value);
    }

    pub(super) fn merge(&mut self, other: &Fingerprint) {
        self.count += other.count;
        self.sum += other.sum;
    }
}

impl OpenReport {
    /// Whether every loss was dealt with, if there was one: the store could take writes.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.corrupt_removed == self.corrupt_count && self.gap != Some(GapStatus::Detected)
    }

    /// What keeps the store from taking writes.
    fn damage_reason(&self) -> Option<String> {
        if self.gap == Some(GapStatus::Detected) {
            return Some(DataLoss::GAP_MESSAGE.to_owned());
        }
        let first = self.corrupt.first().filter(|_| !self.is_healthy())?;
        Some(match self.corrupt_count {
            1 => format!("a record is damaged: {first}"),
            count => format!("{count} records are damaged, the first is {first}"),
        })
    }

    pub(super) fn record_read_failure(&mut self, last_key: &[u8], error: &EngineError) {
        self.read_failure = Some(ReadFailure { reason: error.to_string(), is_damage: error.is_damage() });
        self.record_corruption(last_key, format!("nothing behind this record can be read: {error}"));
    }

    pub(super) fn record_corruption(&mut self, engine_key: &[u8], reason: String) {
        self.corrupt_count += 1;
        if self.corrupt.len() < CORRUPT_LISTED_MAX {
            let location = match record::decode_engine_key(engine_key) {
                Ok((_, key)) => key.to_string(),
                Err(_) => model::hex::hex(engine_key),
            };
            self.corrupt.push(CorruptRecordInfo { location, reason });
        }
    }
}

// What a store leaves behind at a clean stop: what it held, so that the next opening need not verify every record.
//
// The tree is never saved. It is built from the digests of all records that are there, and the note is believed only
// if they add up to what it says, which a record lost, added or exchanged would not. It is gone from the engine,
// durably, before the store that was opened by it takes a write.

/// Where it lies.
const CLEAN_STOP_KEY: &[u8] = b"clean stop";
const CLEAN_STOP_MAGIC: &[u8; 8] = b"MGVSTOP2";
/// The longest engine key.
const ENGINE_KEY_BYTES_MAX: usize = 8 + KEY_BYTES_MAX;

/// What a store held at a clean stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CleanStopMarker {
    pub(super) root: RangeDigest,
    pub(super) stats: EntryStats,
    /// How far tombstones had left the tree.
    pub(super) gc_cursor: GcCursor,
}

impl CleanStopMarker {
    /// The note in an engine. One that cannot be read, or was not written by a store with this key, is none.
    pub(super) fn read(engine: &dyn Engine, digest_key: &DigestKey) -> Option<CleanStopMarker> {
        let bytes = engine.get(Space::Metadata, CLEAN_STOP_KEY).ok()??;
        let clean_stop = decode_clean_stop(&bytes)?;
        (clean_stop.encode(digest_key) == *bytes).then_some(clean_stop)
    }

    /// Form (8); keys, tombstones and their bytes, purged tombstones and theirs, entries in the tree (8 each); sum
    /// (16); of the place the time (8), whether it is within that time (1) and if so the engine key (to the end), all
    /// big endian; BLAKE3 keyed with the digest key over that (32).
    fn encode(&self, digest_key: &DigestKey) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(CLEAN_STOP_MAGIC);
        let TombstoneStats { tombstones, tombstone_bytes, collected, collected_bytes } =
            self.stats.tombstone_stats;
        let numbers =
            [self.stats.keys, tombstones, tombstone_bytes, collected, collected_bytes, self.root.count];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
        out.extend_from_slice(&self.root.sum.to_be_bytes());
        out.extend_from_slice(&self.gc_cursor.time.as_u64().to_be_bytes());
        out.push(u8::from(self.gc_cursor.last_key.is_some()));
        out.extend_from_slice(self.gc_cursor.last_key.as_deref().unwrap_or(&[]));
        let mac = blake3::keyed_hash(&digest_key.0, &out);
        out.extend_from_slice(mac.as_bytes());
        out
    }
}

fn decode_clean_stop(bytes: &[u8]) -> Option<CleanStopMarker> {
    let mut rest = bytes.strip_prefix(CLEAN_STOP_MAGIC)?;
    let mut read_u64 = || {
        let (number, tail) = rest.split_first_chunk::<8>()?;
        rest = tail;
        Some(u64::from_be_bytes(*number))
    };
    let keys = read_u64()?;
    let tombstone_stats = TombstoneStats {
        tombstones: read_u64()?,
        tombstone_bytes: read_u64()?,
        collected: read_u64()?,
        collected_bytes: read_u64()?,
    };
    let count = read_u64()?;
    let sum = u128::from(read_u64()?) << 64 | u128::from(read_u64()?);
    let time = Hlc::from_u64(read_u64()?);
    let (cursor_bytes, _mac) = rest.split_last_chunk::<32>()?;
    let last_key = match cursor_bytes.split_first()? {
        (0, []) => None,
        (1, last_key) if last_key.len() <= ENGINE_KEY_BYTES_MAX => Some(last_key.into()),
        _ => return None,
    };
    let root = RangeDigest { count, sum };
    let clean_stop = CleanStopMarker {
        root,
        stats: EntryStats { keys, tombstone_stats },
        gc_cursor: GcCursor { time, last_key },
    };
    (keys.checked_add(tombstone_stats.tombstones) == Some(count)).then_some(clean_stop)
}

/// Replaces what the last run has noted by the checksum of this one; durable with the next flush.
fn reset_metadata(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    checksum: Option<&mut Checksum>,
) -> Result<(), EngineError> {
    let mut batch = Batch::new();
    match checksum {
        Some(checksum) => checksum.write_checkpoint(&mut batch, std::iter::empty()),
        // It may have come along from another engine.
        None => checksum::remove(engine, &mut batch)?,
    }
    if engine.get(Space::Metadata, CLEAN_STOP_KEY)?.is_some() {
        batch.remove(Space::Metadata, CLEAN_STOP_KEY);
    }
    if !has_matching_identity(engine, digest_key)? {
        batch.put(Space::Metadata, IDENTITY_KEY, identity_hash(digest_key));
    }
    if batch.is_empty() { Ok(()) } else { engine.apply(&batch) }
}

impl Store {
    /// For the end of a node's run: makes all durable and notes what the store holds, so that the next opening
    /// reads digests only instead of verifying every record. From here on nothing is written ([`StoreError::Closed`]): of
    /// a write behind the note a crash could leave a name alone, which digests do not show.
    ///
    /// # Errors
    /// When the store has stopped, is closed already, or cannot write: then the next opening verifies everything.
    pub fn record_clean_stop(&self) -> Result<(), StoreError> {
        let _flush_lock = self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.lock_for_write()?;
        state.closed = true;
        while self.has_deferred_index_keys() {
            self.write_deferred_index_keys(&mut state)?;
        }
        let clean_stop = CleanStopMarker {
            root: state.tree.root(),
            stats: state.stats,
            gc_cursor: state.gc_cursor.clone(),
        };
        let mut batch = Batch::new();
        batch.put(Space::Metadata, CLEAN_STOP_KEY, clean_stop.encode(&self.digest_key));
        checksum::remove(&*self.engine, &mut batch)?;
        self.apply(&batch)?;
        let last_seq = self.last_assigned_seq();
        drop(state);
        self.flush_engine(last_seq)
    }
}

// One pass over all entries, names and indexes, by several threads where that is faster: what opening a store is about.

/// The token space is read in so many slices, by whichever thread is free.
const SLICE_COUNT: usize = 256;
/// More threads than that do not help: one takes in what the others read.
const THREADS_MAX: usize = 8;
/// Entries that are handed over, and told as progress, at a time.
const ENTRIES_PER_CHUNK: usize = 1024;
/// Chunks that may wait to be taken in.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// How closely records are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanMode {
    /// Each is read whole and proven by its digest; names and indexes are added up, too.
    Verify,
    /// Their digests are read and added up. So are the names, if the engine may have left a gap among them.
    DigestsOnly,
}

/// What one pass over the entries gives.
pub(super) struct OpenScanResult {
    pub(super) tree: Tree,
    /// The checksum of all sound records.
    pub(super) checksum: u64,
    /// Zero after [`ScanMode::DigestsOnly`], and so are the fingerprints of indexes.
    pub(super) stats: EntryStats,
    pub(super) report: OpenReport,
    /// Where damaged records stand, and what is wrong with each, in the order of the engine's keys.
    pub(super) corrupt: Vec<(Box<[u8]>, String)>,
    /// What there should be.
    pub(super) expected: IndexFingerprints,
    /// What there is.
    pub(super) actual: IndexFingerprints,
}

/// What goes with the records.
#[derive(Debug, Default)]
pub(crate) struct IndexFingerprints {
    /// Of the live keys' tokens.
    pub(super) key_index: Fingerprint,
    /// Of the rows of indexes.
    pub(super) time_indexes: Fingerprint,
}

/// What a thread has read of a slice.
#[derive(Default)]
struct ScanChunk {
    /// Sound records.
    records: u64,
    checksum: u64,
    /// Of those that are in the tree.
    digests: Vec<(u64, u128)>,
    stats: EntryStats,
    expected: IndexFingerprints,
    /// Where each damaged record stands, and what is wrong with it.
    corrupt: Vec<(Box<[u8]>, String)>,
}

enum ScanMessage {
    Entries(ScanChunk),
    IndexFingerprints(IndexFingerprints),
    /// Behind this place nothing can be read.
    ReadFailed(Box<[u8]>, EngineError),
}

/// Where what was read goes; an error where nobody listens any more.
type ScanSink<'a> = &'a mut dyn FnMut(ScanMessage) -> Result<(), ()>;

struct Scanner<'a> {
    engine: &'a dyn Engine,
    digest_key: &'a DigestKey,
    mode: ScanMode,
    gc_cursor: &'a GcCursor,
    next_slice: AtomicUsize,
    stopped: AtomicBool,
}

/// Reads everything into `tree`, which is empty, but tombstones behind `purged`. `progress` is called now and then with the number of entries.
pub(super) fn scan_all(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    mode: ScanMode,
    (tree, gc_cursor): (Tree, &GcCursor),
    progress: &mut dyn FnMut(u64),
) -> OpenScanResult {
    let report = OpenReport { verified: mode == ScanMode::Verify, ..OpenReport::default() };
    let (expected, actual) = (IndexFingerprints::default(), IndexFingerprints::default());
    let mut scan_result = OpenScanResult {
        tree,
        checksum: 0,
        stats: EntryStats::default(),
        report,
        corrupt: Vec::new(),
        expected,
        actual,
    };
    let (next_slice, stopped) = (AtomicUsize::new(0), AtomicBool::new(false));
    let scanner = Scanner { engine, digest_key, mode, gc_cursor, next_slice, stopped };
    let mut read_failure = None;
    let mut handle_message = |message| match message {
        ScanMessage::Entries(chunk) => {
            scan_result.merge_chunk(&chunk);
            scan_result.corrupt.extend(chunk.corrupt);
            progress(scan_result.report.entries);
        }
        ScanMessage::IndexFingerprints(actual) => scan_result.actual = actual,
        ScanMessage::ReadFailed(engine_key, error) => {
            let earliest = read_failure.take().filter(|(earlier_key, _)| *earlier_key <= engine_key);
            read_failure = Some(earliest.unwrap_or((engine_key, error)));
        }
    };
    let cpu_count = || thread::available_parallelism().map_or(1, usize::from);
    let max_threads = engine.max_reader_threads().min(THREADS_MAX);
    match if max_threads > 1 { max_threads.min(cpu_count()) } else { 1 } {
        0 | 1 => scanner.run(true, &mut |message| {
            handle_message(message);
            Ok(())
        }),
        threads => thread::scope(|scope| {
            let (sender, receiver) = sync_channel(CHUNK_QUEUE_CAPACITY);
            for thread_index in 0..threads {
                let (scanner, sender) = (&scanner, sender.clone());
                scope.spawn(move || {
                    scanner.run(thread_index == 0, &mut |message| sender.send(message).map_err(drop))
                });
            }
            drop(sender);
            receiver.into_iter().for_each(handle_message);
        }),
    }
    scan_result.corrupt.sort();
    scan_result
        .corrupt
        .iter()
        .for_each(|(engine_key, reason)| scan_result.report.record_corruption(engine_key, reason.clone()));
    if let Some((engine_key, error)) = read_failure {
        scan_result.report.record_read_failure(&engine_key, &error);
    }
    scan_result
}

impl OpenScanResult {
    fn merge_chunk(&mut self, chunk: &ScanChunk) {
        for (token, digest) in &chunk.digests {
            self.tree.update(*token, None, Some(*digest));
        }
        self.checksum = self.checksum.wrapping_add(chunk.checksum);
        self.report.entries += chunk.records;
        self.stats.merge(&chunk.stats);
        self.expected.key_index.merge(&chunk.expected.key_index);
        self.expected.time_indexes.merge(&chunk.expected.time_indexes);
    }
}

impl Scanner<'_> {
    /// Ends when there is nothing left to read, or nobody listens.
    fn run(&self, with_fingerprints: bool, send: ScanSink<'_>) {
        let fingerprint_message = || {
            self.index_fingerprints().map_or_else(
                |error| ScanMessage::ReadFailed(Box::default(), error),
                ScanMessage::IndexFingerprints,
            )
        };
        if with_fingerprints && send(fingerprint_message()).is_err() {
            return;
        }
        while !self.stopped.load(Ordering::Relaxed) {
            let slice = self.next_slice.fetch_add(1, Ordering::Relaxed);
            if slice >= SLICE_COUNT || self.slice(slice as u8, send).is_err() {
                return;
            }
        }
    }

    fn slice(&self, slice: u8, send: ScanSink<'_>) -> Result<(), ()> {
        let (mut chunk, mut last_key, mut disconnected) = (ScanChunk::default(), Vec::new(), false);
        let (first, next) = ([slice], slice.checked_add(1).map(|next| [next]));
        let from = if slice == 0 { Bound::Unbounded } else { Bound::Included(&first[..]) };
        let to = next.as_ref().map_or(Bound::Unbounded, |next| Bound::Excluded(&next[..]));
        let part = if self.mode == ScanMode::Verify {
            ValuePart::Full
        } else {
            ValuePart::Prefix(record::HEADER_BYTES)
        };
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            self.scan_record(engine_key, value, &mut chunk);
            last_key.clear();
            last_key.extend_from_slice(engine_key);
            if chunk.records as usize + chunk.corrupt.len() >= ENTRIES_PER_CHUNK {
                disconnected = send(ScanMessage::Entries(std::mem::take(&mut chunk))).is_err();
            }
            if disconnected { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let result = self.engine.range(Space::Entries, from, to, part, &mut visit);
        send(ScanMessage::Entries(chunk))?;
        if let Err(error) = result {
            self.stopped.store(true, Ordering::Relaxed);
            send(ScanMessage::ReadFailed(last_key.into(), error))?;
        }
        Ok(())
    }

    fn scan_record(&self, engine_key: &[u8], value: &[u8], chunk: &mut ScanChunk) {
        let decoded = match self.mode {
            ScanMode::DigestsOnly => {
                record::split_engine_key(engine_key).zip(record::decode_header(value)).map_or_else(
                    || Err("it is cut short".to_owned()),
                    |((token, _), header)| {
                        Ok((
                            token,
                            header.digest,
                            EntryState::new(header.digest, header.gc_time, engine_key, 0, self.gc_cursor),
                        ))
                    },
                )
            }
            ScanMode::Verify => record::decode_engine_key(engine_key).and_then(|(token, key)| {
                let (digest, entry) = record::decode(&key, value, self.digest_key)?;
                let times = IndexTimes::from_entry(&entry);
                times.add_to_fingerprint(&mut chunk.expected.time_indexes, token);
                let entry_state =
                    EntryState::new(digest, times.gc_time, engine_key, value.len(), self.gc_cursor);
                chunk.stats.add(entry_state);
                Ok((token, digest, entry_state))
            }),
        };
        match decoded {
            Ok((token, digest, entry_state)) => {
                chunk.checksum = chunk.checksum.wrapping_add(checksum::digest_term(Some(digest)));
                chunk.records += 1;
                if entry_state.is_live() {
                    chunk.expected.key_index.add(token);
                }
                chunk.digests.extend(entry_state.tree_digest().map(|digest| (token, digest)));
            }
            Err(reason) => chunk.corrupt.push((engine_key.into(), reason)),
        }
    }

    fn index_fingerprints(&self) -> Result<IndexFingerprints, EngineError> {
        Ok(match self.mode {
            ScanMode::Verify => IndexFingerprints {
                key_index: self.key_index_fingerprint()?,
                time_indexes: txn::time_index_fingerprint(self.engine)?,
            },
            ScanMode::DigestsOnly if self.engine.may_leave_gaps() => {
                IndexFingerprints { key_index: self.key_index_fingerprint()?, ..IndexFingerprints::default() }
            }
            ScanMode::DigestsOnly => IndexFingerprints::default(),
        })
    }

    fn key_index_fingerprint(&self) -> Result<Fingerprint, EngineError> {
        let mut fingerprint = Fingerprint::default();
        let mut visit = |index_key: &[u8], _: &[u8]| {
            // What is no key is no live key's name either: it makes the sums differ.
            fingerprint.add(Key::new(index_key.to_vec()).map_or(0, |key| key.token().0));
            ControlFlow::Continue(())
        };
        self.engine.range(
            Space::KeyIndex,
            Bound::Unbounded,
            Bound::Unbounded,
            ValuePart::Prefix(0),
            &mut visit,
        )?;
        Ok(fingerprint)
    }
}
