//! Opens a store by scanning its records and rebuilding the Merkle tree. Unless the last stop was clean, the
//! scan also verifies every record and repairs the indexes.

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

/// The maximum number of damaged records that an open report lists. The report counts all of them.
pub const CORRUPT_LISTED_MAX: usize = 100;
/// The end of the token range that is sampled to size the tree. The sample covers 1/256 of the token space.
const SAMPLE_LAST_TOKEN: u64 = u64::MAX >> 8;
/// The number of entries per garbage collection step while the store opens.
const GC_ENTRIES_PER_STEP: usize = 1024;
/// The digest key is considered wrong if at least this percentage of the records fail their digest check.
const WRONG_KEY_MISMATCH_PERCENT: u64 = 90;
/// In a store with fewer records than this, ordinary damage can also affect nearly all records.
const WRONG_KEY_RECORDS_MIN: u64 = 16;
/// The metadata key of the row that identifies the digest key with which the store was last opened.
const IDENTITY_KEY: &[u8] = b"identity";

/// The results of the scan that opened a store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The number of intact records.
    pub entries: u64,
    /// Whether every record was verified against its digest and the indexes were checked against the entries.
    /// If false, the last stop was clean and the digests added up to the root that was saved then.
    pub verified: bool,
    /// The first damaged records. The store rejects writes unless all damaged records were removed.
    pub corrupt: Vec<CorruptRecordInfo>,
    /// The total number of damaged records, including unlisted ones. If the engine fails during the scan, the
    /// unreadable remainder counts as one record.
    pub corrupt_count: u64,
    /// The number of damaged records that [`Store::open_with_recovery`] saved and removed. It removes either
    /// all of them or none.
    pub corrupt_removed: u64,
    /// Whether nearly all records are well formed but fail their digest check, which means that the digest
    /// key belongs to a different store. In that case the store rejects writes and no records are removed.
    pub wrong_digest_key: bool,
    /// Set if records have silently disappeared or have reverted to older versions.
    pub gap: Option<GapStatus>,
    /// The engine error that ended the scan early, if any.
    pub read_failure: Option<ReadFailure>,
    /// The number of stale key index rows that were removed. A crash can leave such rows.
    pub index_keys_removed: u64,
    /// The number of key index rows that were added because they were lost, or were still deferred at a
    /// crash.
    pub index_keys_added: u64,
    /// The number of stale expiry and tombstone index rows that were removed. A crash can leave such rows.
    pub time_index_rows_removed: u64,
    /// The number of missing expiry and tombstone index rows that were added. A crash never causes this, so a
    /// nonzero count indicates data loss.
    pub time_index_rows_added: u64,
}

/// The status of a gap: every record is intact, but some writes are missing from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapStatus {
    /// The gap has not been handled, and the store rejects writes.
    Detected,
    /// [`Store::open_with_recovery`] has reported the loss, and the store continues with the remaining
    /// records.
    Reported,
}

/// An engine error that prevented the scan from reading all data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadFailure {
    /// The engine's error message.
    pub reason: String,
    /// Whether the data on disk caused the error, so that a retry would fail in the same way.
    pub is_damage: bool,
}

/// A record that failed verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRecordInfo {
    /// The record's key, or its engine key in hexadecimal if that cannot be decoded.
    pub location: String,
    /// A description of the damage.
    pub reason: String,
}

impl fmt::Display for CorruptRecordInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.reason)
    }
}

/// An order-independent fingerprint of a set of numbers, such as the tokens of all live keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    count: u64,
    sum: u128,
}

impl Store {
    /// Opens the store in `engine` by scanning every record and building the tree. Calls `progress`
    /// periodically with the number of entries read so far.
    ///
    /// After a clean stop (see [`Store::record_clean_stop`]) the scan reads only the digests, which must add
    /// up to the saved root. It also checks the key index if the engine may leave gaps. In all other cases
    /// the scan verifies each record, compares the sum of the digests with the stored checksum, and checks
    /// the indexes against the entries.
    ///
    /// `gc_bounds` must be the bounds that the node has persisted. The store opens in the state that
    /// [`Store::advance_gc`] would produce for them: expired values are removed, and tombstones that the
    /// watermark has passed are in the engine but not in the tree.
    ///
    /// Damaged or missing records do not cause an error. They appear in [`Store::open_report`], and the store
    /// opens in the stopped state, because the lost data must first be restored from other members.
    ///
    /// # Errors
    /// Returns an error if an index cannot be repaired or the engine cannot be flushed.
    pub fn open(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Store, StoreError> {
        Self::open_inner(engine, digest_key, gc_bounds, progress, None)
    }

    /// Like [`Store::open`], but passes damaged records to `on_loss` and removes them, so that the store
    /// accepts writes.
    ///
    /// The caller must start a new incarnation before the first write, and must restore the lost data from
    /// other members. Nothing is removed if more than [`DAMAGED_REMOVED_MAX`] records are damaged or the
    /// engine cannot read all of its data.
    ///
    /// # Errors
    /// See [`Store::open`]. Also returns an error if `on_loss` or the engine fails, which leaves the
    /// remaining damaged records in place.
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

    /// Runs garbage collection up to `gc_bounds` and flushes. The flush is needed because the writes of a
    /// killed process may exist only in the page cache, and are about to become visible as durable data.
    fn finish_open(&self, gc_bounds: GcBounds) -> Result<(), StoreError> {
        while !self.advance_gc(gc_bounds, GC_ENTRIES_PER_STEP)?.done {}
        self.flush_engine(Seq(0))?;
        self.last_seq.store(0, Ordering::SeqCst);
        self.idle_signal.due_seq.store(0, Ordering::SeqCst);
        self.change_log.clear();
        Ok(())
    }
}

/// Returns all entries of an engine in token order, including tombstones, and verifies each one. This is
/// meant for tools and checkers: it opens no store and writes nothing.
///
/// # Errors
/// Returns an error if the engine cannot be read or a record is damaged.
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

/// Estimates the number of entries from a sample of the uniformly distributed tokens. A wrong estimate only
/// costs a later resize of the tree.
fn estimate_entries(engine: &dyn Engine) -> u64 {
    let mut buf = [0; 8];
    let to = record::token_upper_bound(SAMPLE_LAST_TOKEN, &mut buf);
    let mut sampled = 0_u64;
    let mut visit = |_: &[u8], _: &[u8]| {
        sampled += 1;
        ControlFlow::Continue(())
    };
    // Read errors are ignored here because the full scan encounters and reports them.
    let _sample = engine.range(Space::Entries, Bound::Unbounded, to, ValuePart::Prefix(0), &mut visit);
    sampled.saturating_mul(256)
}

/// Scans all records and checks that they match the store's last known contents. Also returns the GC cursor
/// that was used to build the tree.
///
/// The fast path, which reads only digests, requires a clean stop marker whose GC cursor is not beyond the
/// watermark. That holds unless an older watermark has been restored.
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
        tracing::warn!("the store does not match its clean stop marker; verifying every record");
    }
    let (tree, gc_cursor) =
        (Tree::with_capacity(estimate_entries(engine)), GcCursor::up_to(gc_bounds.watermark));
    let mut scan_result = scan_all(engine, digest_key, ScanMode::Verify, (tree, &gc_cursor), progress);
    // Damaged records already count as data loss, and would explain any checksum mismatch.
    if scan_result.report.corrupt_count == 0 {
        match checksum::is_valid_sum(engine, scan_result.checksum) {
            Ok(true) if matches_clean_stop => {}
            Ok(_) => scan_result.report.gap = Some(GapStatus::Detected),
            Err(error) => scan_result.report.record_read_failure(&[], &error),
        }
    }
    (scan_result, gc_cursor)
}

/// Returns the value of the row at [`IDENTITY_KEY`].
fn identity_hash(digest_key: &DigestKey) -> Vec<u8> {
    blake3::keyed_hash(&digest_key.0, b"mangrove store identity").as_bytes().to_vec()
}

fn has_matching_identity(engine: &dyn Engine, digest_key: &DigestKey) -> Result<bool, EngineError> {
    Ok(engine.get(Space::Metadata, IDENTITY_KEY)?.is_some_and(|stored| stored == identity_hash(digest_key)))
}

impl OpenScanResult {
    /// See [`OpenReport::wrong_digest_key`]. In a store with few records, a matching identity row overrides
    /// the mismatches.
    fn has_wrong_digest_key(&self, engine: &dyn Engine, digest_key: &DigestKey) -> bool {
        let mismatches =
            self.corrupt.iter().filter(|(_, reason)| reason == record::DIGEST_MISMATCH).count() as u64;
        let records = self.report.entries + self.corrupt.len() as u64;
        let mostly_mismatched = mismatches > 0 && mismatches * 100 >= records * WRONG_KEY_MISMATCH_PERCENT;
        mostly_mismatched
            && (records >= WRONG_KEY_RECORDS_MIN
                || !has_matching_identity(engine, digest_key).unwrap_or(false))
    }

    /// Reports any data loss and removes the damaged records from the engine, unless the scan was incomplete
    /// or too many records are damaged. The tree already excludes these records, and the index repair that
    /// follows removes their index rows.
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

    /// Repairs the key index if its fingerprint differs from that of the live keys. A crash can leave stale
    /// rows in the index, and loses the rows that were still deferred.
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

    /// Repairs the expiry and tombstone indexes if their fingerprint differs from that of the entries. A
    /// crash can leave stale rows in them, but does not lose rows.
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

/// Calls `visit` for each key of a space. Keys are read in pages and visited outside the engine's scan, so
/// `visit` may call the engine.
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
    /// Returns whether the store has no unhandled data loss and can therefore accept writes.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.corrupt_removed == self.corrupt_count && self.gap != Some(GapStatus::Detected)
    }

    /// Returns a description of the damage that prevents writes, if there is any.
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
        self.record_corruption(last_key, format!("nothing after this record can be read: {error}"));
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

// A clean stop saves a marker that summarizes the store's contents, so that the next open need not verify
// every record.
//
// The tree itself is never saved. It is rebuilt from the digests of all records, and the marker is trusted
// only if those digests add up to its root, which detects lost, added and replaced records. The marker is
// durably removed before the reopened store accepts a write.

/// The metadata key of the clean stop marker.
const CLEAN_STOP_KEY: &[u8] = b"clean stop";
const CLEAN_STOP_MAGIC: &[u8; 8] = b"MGVSTOP2";
/// The maximum length of an engine key: an 8-byte token followed by a key.
const ENGINE_KEY_BYTES_MAX: usize = 8 + KEY_BYTES_MAX;

/// A summary of the store's contents at a clean stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CleanStopMarker {
    pub(super) root: RangeDigest,
    pub(super) stats: EntryStats,
    pub(super) gc_cursor: GcCursor,
}

impl CleanStopMarker {
    /// Reads the marker from an engine. Returns `None` if it is missing or unreadable, or was written with a
    /// different digest key.
    pub(super) fn read(engine: &dyn Engine, digest_key: &DigestKey) -> Option<CleanStopMarker> {
        let bytes = engine.get(Space::Metadata, CLEAN_STOP_KEY).ok()??;
        let clean_stop = decode_clean_stop(&bytes)?;
        (clean_stop.encode(digest_key) == *bytes).then_some(clean_stop)
    }

    /// Encodes the marker. All numbers are big-endian.
    ///
    /// | bytes | field |
    /// |---|---|
    /// | 8 | magic |
    /// | 8 each | keys, tombstones, tombstone bytes, collected tombstones, collected bytes, entries in the tree |
    /// | 16 | sum of the root digest |
    /// | 8 | time of the GC cursor |
    /// | 1 | whether the GC cursor has an engine key |
    /// | variable | that engine key, if any |
    /// | 32 | BLAKE3 hash of the preceding bytes, keyed with the digest key |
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

/// Removes the clean stop marker, and writes the current checksum and the identity row. The changes become
/// durable with the next flush.
fn reset_metadata(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    checksum: Option<&mut Checksum>,
) -> Result<(), EngineError> {
    let mut batch = Batch::new();
    match checksum {
        Some(checksum) => checksum.write_checkpoint(&mut batch, std::iter::empty()),
        // A checksum may have been copied here by a conversion from another engine.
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
    /// Closes the store at shutdown. Flushes all writes and saves the clean stop marker, so that the next
    /// open reads only digests instead of verifying every record.
    ///
    /// Later writes fail with [`StoreError::Closed`]. If a write could follow the marker, a crash could leave
    /// a key index row without its record, which the digests would not reveal.
    ///
    /// # Errors
    /// Returns an error if the store has stopped, is already closed or cannot write. Without a marker, the
    /// next open verifies every record.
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

// The startup scan reads all entries and indexes once, on several threads if the engine benefits from that.

/// The number of slices into which the token space is divided. Each reader thread takes the next unread
/// slice.
const SLICE_COUNT: usize = 256;
/// The maximum number of reader threads. More do not help, because a single thread merges their results.
const THREADS_MAX: usize = 8;
/// The number of entries that a reader sends at a time. Progress is reported once per chunk.
const ENTRIES_PER_CHUNK: usize = 1024;
/// The maximum number of chunks that wait to be merged.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// The level of verification that a scan performs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanMode {
    /// Reads each record in full, verifies it against its digest, and fingerprints all indexes.
    Verify,
    /// Reads only the digests. Also fingerprints the key index if the engine may leave gaps.
    DigestsOnly,
}

/// The result of scanning all entries.
pub(super) struct OpenScanResult {
    pub(super) tree: Tree,
    /// The checksum of all intact records.
    pub(super) checksum: u64,
    /// All zero after a [`ScanMode::DigestsOnly`] scan, as are the fingerprints of the time indexes.
    pub(super) stats: EntryStats,
    pub(super) report: OpenReport,
    /// The engine key of each damaged record and a description of its damage, sorted by engine key.
    pub(super) corrupt: Vec<(Box<[u8]>, String)>,
    /// The index fingerprints that were computed from the records.
    pub(super) expected: IndexFingerprints,
    /// The fingerprints of the stored indexes.
    pub(super) actual: IndexFingerprints,
}

#[derive(Debug, Default)]
pub(crate) struct IndexFingerprints {
    /// The fingerprint of the tokens of all live keys.
    pub(super) key_index: Fingerprint,
    /// The fingerprint of the rows of the expiry and tombstone indexes.
    pub(super) time_indexes: Fingerprint,
}

/// A partial result that a reader thread sends for part of a slice.
#[derive(Default)]
struct ScanChunk {
    /// The number of intact records.
    records: u64,
    checksum: u64,
    /// The `(token, digest)` pairs of the records that belong in the tree.
    digests: Vec<(u64, u128)>,
    stats: EntryStats,
    expected: IndexFingerprints,
    /// The engine key of each damaged record and a description of its damage.
    corrupt: Vec<(Box<[u8]>, String)>,
}

enum ScanMessage {
    Entries(ScanChunk),
    IndexFingerprints(IndexFingerprints),
    /// The engine failed to read past this engine key.
    ReadFailed(Box<[u8]>, EngineError),
}

/// Receives the messages of a reader. Returns an error if the receiver has disconnected.
type ScanSink<'a> = &'a mut dyn FnMut(ScanMessage) -> Result<(), ()>;

struct Scanner<'a> {
    engine: &'a dyn Engine,
    digest_key: &'a DigestKey,
    mode: ScanMode,
    gc_cursor: &'a GcCursor,
    next_slice: AtomicUsize,
    stopped: AtomicBool,
}

/// Scans all entries into the empty `tree`, except the tombstones that `gc_cursor` has passed. Calls
/// `progress` periodically with the number of entries read so far.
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
    /// Scans slices until none remain, a read fails or the receiver disconnects.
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
            // An invalid key is counted as token 0, so that the fingerprints differ.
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
