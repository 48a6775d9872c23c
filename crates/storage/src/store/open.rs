//! Opens a store by scanning its records and rebuilding the Merkle tree. Unless the last shutdown was orderly
//! (a *clean stop*), the scan also verifies every record and repairs the indexes.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use merkle::TreeBuilder;
use model::DigestKey;
use parking_lot::Mutex;

use super::amended_engine::{AmendedEngine, Amendments};
use super::clean_stop::{CLEAN_STOP_KEY, CleanStopMarker};
use super::conflicts::ConflictCounts;
use super::damage::{DataLoss, LossHandler, clear_damaged_pages, remove_damaged_records};
use super::deleted_keys::IndexProgress;
use super::entry_cache::EntryCache;
use super::hints::SharedHints;
use super::scan::{ScanMode, StartupScanResult, scan_all};
use super::seal::Sealer;
use super::token_filter::TokenFilter;
use super::{
    AtomicGcBounds, GapStatus, GcBounds, GcCursor, Seq, Store, StoreError, StoreState, StripedWriteCounters,
    key_index, record, saved_sketch, txn,
};
use crate::engine::checksum;
use crate::engine::checksum::Checksum;
use crate::engine::disk::entry_cache_bytes;
use crate::engine::{Batch, DAMAGED_RECORDS_MAX, Engine, EngineError, Space, ValuePart};

/// The number of entries is estimated from the keys whose token (hash position) is at most this value. The
/// sample covers 1/`SAMPLE_DIVISOR` of the token space.
const SAMPLE_LAST_TOKEN: u64 = u64::MAX / SAMPLE_DIVISOR;
const SAMPLE_DIVISOR: u64 = 256;
/// The number of entries per garbage collection step while the store opens.
const GC_ENTRIES_PER_STEP: usize = 1024;
/// The digest key is the cluster's secret key for record digests. It is considered wrong if at least this
/// percentage of the records fail their digest check.
const WRONG_DIGEST_KEY_MISMATCH_PERCENT: u64 = 90;
/// With fewer records than this, the percentage alone does not prove a wrong digest key, because ordinary
/// damage can also affect nearly all of them.
const WRONG_DIGEST_KEY_RECORDS_MIN: u64 = 16;
/// The metadata key of the *identity row*. That row stores a hash of the digest key with which the store was
/// last opened.
const IDENTITY_KEY: &[u8] = b"identity";

impl Store {
    /// Opens the store in `engine` by scanning every record and building the tree. Calls `progress`
    /// periodically with the number of entries read so far.
    ///
    /// After a clean stop (see [`Store::record_clean_stop`]) the scan reads only the digests (record hashes),
    /// which must add up to the saved Merkle root. If the engine can silently lose writes, the scan also
    /// checks the key index (the ordered list of keys). Without a clean stop, or if these checks fail, the
    /// scan verifies each record. It then compares the sum of the digests with the stored checksum, and
    /// checks the indexes against the entries.
    ///
    /// `gc_bounds` records how far garbage collection has progressed, and must be the value that the node has
    /// persisted. The store opens as if [`Store::advance_gc`] had run up to those bounds: expired values are
    /// removed, and obsolete tombstones are in the engine but not in the tree.
    ///
    /// Damaged or missing records do not cause an error. They appear in [`Store::open_report`]. The store
    /// then opens in the stopped state and rejects writes, because the lost data must first be restored from
    /// other members.
    ///
    /// # Errors
    /// Returns an error if an index cannot be repaired or the engine cannot be flushed.
    pub fn open(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Store, StoreError> {
        Self::open_inner(AmendedEngine::new(engine), digest_key, gc_bounds, progress, None)
    }

    /// Like [`Store::open`], for a store that never calls [`Store::allow_amendments`]. Its records remain readable if the place of
    /// the amendments is damaged.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub fn open_unamended(
        engine: Arc<dyn Engine>,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
    ) -> Result<Store, StoreError> {
        let engine = AmendedEngine::with_amendments(engine, Ok(Amendments::default()));
        Self::open_inner(engine, digest_key, gc_bounds, &mut |_| {}, None)
    }

    /// Like [`Store::open`], but passes damaged records to `on_loss` and removes them, so that the store
    /// accepts writes.
    ///
    /// Before the first write, the caller must start a new incarnation of the node, with a new writer ID. It
    /// must also restore the lost data from other members. Nothing is removed if more than
    /// [`DAMAGED_RECORDS_MAX`] records are damaged or the engine cannot read all of its data.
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
        Self::open_inner(AmendedEngine::new(engine), digest_key, gc_bounds, progress, Some(on_loss))
    }

    fn open_inner(
        engine: AmendedEngine,
        digest_key: DigestKey,
        gc_bounds: GcBounds,
        progress: &mut dyn FnMut(u64),
        mut on_loss: Option<LossHandler<'_>>,
    ) -> Result<Store, StoreError> {
        // A recovery reuses the engine, and the tree is built from a scan, which does not see cached records.
        if let Some(buffer) = engine.as_buffer() {
            buffer.clear_record_cache();
        }
        let amended_engine = Arc::new(engine);
        let engine: Arc<dyn Engine> = amended_engine.clone();
        let (mut scan_result, mut gc_cursor) = scan_records(&*engine, &digest_key, gc_bounds, progress);
        if scan_result.report.read_failure.as_ref().is_some_and(|failure| failure.is_damage)
            && let Some(on_loss) = &mut on_loss
            && clear_damaged_pages(&*engine, *on_loss)?
        {
            (scan_result, gc_cursor) = scan_records(&*engine, &digest_key, gc_bounds, progress);
        }
        progress(scan_result.report.intact_record_count);
        scan_result.report.wrong_digest_key = scan_result.has_wrong_digest_key(&*engine, &digest_key);
        if let Some(on_loss) = on_loss.filter(|_| !scan_result.report.wrong_digest_key) {
            scan_result.remove_damaged(&amended_engine, on_loss)?;
        }
        let mut checksum = Checksum::for_engine(&*engine, scan_result.checksum);
        let damage_reason = scan_result.report.damage_reason();
        if damage_reason.is_none() {
            if scan_result.report.fully_verified {
                scan_result.rebuild_key_index_if_needed(&*engine, &digest_key)?;
                scan_result.rebuild_time_indexes_if_needed(&*engine, &digest_key)?;
            }
            reset_metadata(&*engine, &digest_key, checksum.as_mut())?;
        }
        let deleted_keys = IndexProgress::at_open(&*engine, &scan_result.expected_fingerprints.deleted_keys);
        let StartupScanResult { tree, tokens, stats, conflicts, report, .. } = scan_result;
        tracing::info!(
            entries = report.intact_record_count,
            verified = report.fully_verified,
            "the store is open"
        );
        saved_sketch::remove(&*engine);
        let sealer = Sealer { root: tree.root(), digest_key: &digest_key };
        let hints = SharedHints::open(&*engine, (!report.fully_verified).then_some(sealer));
        let store = Store {
            entry_cache: EntryCache::new(entry_cache_bytes(engine.properties().cache_bytes)),
            engine,
            amended_engine,
            digest_key,
            write_counters: StripedWriteCounters::new(),
            token_filter: TokenFilter::new(tokens),
            state: std::sync::Mutex::new(StoreState {
                resize_entries_due: 0,
                tree,
                stats,
                tallies: Default::default(),
                deleted_keys,
                checksum,
                gc_cursor,
                snapshots: Default::default(),
                snapshots_created: 0,
                last_deferred_expiry: None,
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
            key_counts: Default::default(),
            expiry_notifier: Default::default(),
            catalogue: Default::default(),
            change_log: Default::default(),
            replication_log: Default::default(),
            edit_log: Default::default(),
            hints,
            churn: Default::default(),
            peer_data_budget: Default::default(),
            conflicts: Mutex::new(conflicts),
            open_report: report,
        };
        match damage_reason {
            Some(reason) if store.open_report.read_failure.is_some() => {
                // The read failure itself counts as one damaged record.
                let has_damage = !store.open_report.has_io_error() || store.open_report.damaged_count > 1;
                store.stop_state.has_damage.store(has_damage, Ordering::SeqCst);
                store.stop_for_failure(&reason);
            }
            Some(reason) => drop(store.stop_for_damage(&reason)),
            None => store.finish_open(gc_bounds)?,
        }
        Ok(store)
    }

    /// Runs garbage collection up to `gc_bounds` and flushes. If the previous process was killed, its last
    /// writes may exist only in the page cache. The store treats all existing data as durable, so those
    /// writes must be flushed first.
    fn finish_open(&self, gc_bounds: GcBounds) -> Result<(), StoreError> {
        while !self.advance_gc(gc_bounds, GC_ENTRIES_PER_STEP)?.done {}
        self.flush_engine(Seq(0))?;
        self.last_seq.store(0, Ordering::SeqCst);
        self.idle_signal.flush_due_seq.store(0, Ordering::SeqCst);
        self.change_log.clear();
        Ok(())
    }
}

/// Estimates the number of entries from a sample of the uniformly distributed tokens. A wrong estimate only
/// costs a later resize of the tree.
fn estimate_entries(engine: &dyn Engine) -> u64 {
    let mut buf = [0; 8];
    let upper_bound = record::token_upper_bound(SAMPLE_LAST_TOKEN, &mut buf);
    let mut sampled = 0_u64;
    let mut visit = |_: &[u8], _: &[u8]| {
        sampled += 1;
        ControlFlow::Continue(())
    };
    // Read errors are ignored here because the full scan encounters and reports them.
    let _sample =
        engine.range(Space::Entries, Bound::Unbounded, upper_bound, ValuePart::Prefix(0), &mut visit);
    sampled.saturating_mul(SAMPLE_DIVISOR)
}

/// Scans all records and checks that they match the store's last known contents. Also returns the *GC cursor*
/// that was used to build the tree. The cursor marks how far garbage collection has progressed. Tombstones
/// that it has passed are left out of the tree.
///
/// The fast path reads only digests, and requires a clean stop marker. The marker's GC cursor must also be at
/// or below the watermark (the time up to which every member has every write). The cursor can be above the
/// watermark only if an older watermark has been restored.
fn scan_records(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    gc_bounds: GcBounds,
    progress: &mut dyn FnMut(u64),
) -> (StartupScanResult, GcCursor) {
    // This stays true if there is no clean stop marker to compare with.
    let mut matches_clean_stop = true;
    if let Some(clean_stop) = CleanStopMarker::read(engine, digest_key) {
        let saved_conflicts = ConflictCounts::read(engine, clean_stop.root, digest_key);
        let mode = if saved_conflicts.is_some() { ScanMode::DigestsOnly } else { ScanMode::CountConflicts };
        let count = clean_stop.root.count;
        let tree_builder = saved_sketch::load(engine, Sealer { root: clean_stop.root, digest_key })
            .unwrap_or_else(|| TreeBuilder::with_capacity(count));
        let scan_result =
            scan_all(engine, digest_key, mode, count, tree_builder, &clean_stop.gc_cursor, progress);
        matches_clean_stop =
            scan_result.tree.root() == clean_stop.root && scan_result.report.damaged_count == 0;
        let key_index_intact = !engine.properties().may_lose_writes_out_of_order
            || scan_result.stored_fingerprints.key_index == scan_result.expected_fingerprints.key_index;
        if matches_clean_stop && key_index_intact && clean_stop.gc_cursor.time <= gc_bounds.watermark {
            let conflicts = saved_conflicts.unwrap_or(scan_result.conflicts);
            return (
                StartupScanResult { stats: clean_stop.stats, conflicts, ..scan_result },
                clean_stop.gc_cursor,
            );
        }
        tracing::warn!("the store does not match its clean stop marker; verifying every record");
    }
    let (estimate, gc_cursor) = (estimate_entries(engine), GcCursor::up_to(gc_bounds.watermark));
    let tree_builder = TreeBuilder::with_capacity(estimate);
    let mut scan_result =
        scan_all(engine, digest_key, ScanMode::Verify, estimate, tree_builder, &gc_cursor, progress);
    // Damaged records already count as data loss, and would explain any checksum mismatch.
    if scan_result.report.damaged_count == 0 {
        match checksum::matches_checkpoint(engine, scan_result.checksum) {
            Ok(true) if matches_clean_stop => {}
            // A *gap*: every record is intact, but some writes are missing.
            Ok(_) => scan_result.report.gap = Some(GapStatus::Detected),
            Err(error) => scan_result.report.add_read_failure(&[], &error),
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

impl StartupScanResult {
    /// Returns whether the store was written with a different digest key (see
    /// [`super::OpenReport::wrong_digest_key`]). That is assumed if nearly all records fail their digest
    /// check. However, if the store has few records and its identity row matches the digest key, the
    /// mismatches count as damage.
    fn has_wrong_digest_key(&self, engine: &dyn Engine, digest_key: &DigestKey) -> bool {
        let mismatches =
            self.damaged_records.iter().filter(|(_, reason)| reason == record::DIGEST_MISMATCH).count()
                as u64;
        let record_count = self.report.intact_record_count + self.damaged_records.len() as u64;
        let mostly_mismatched =
            mismatches > 0 && mismatches * 100 >= record_count * WRONG_DIGEST_KEY_MISMATCH_PERCENT;
        mostly_mismatched
            && (record_count >= WRONG_DIGEST_KEY_RECORDS_MIN
                || !has_matching_identity(engine, digest_key).unwrap_or(false))
    }

    /// Reports any data loss and removes the damaged records from the engine, unless the scan was incomplete
    /// or too many records are damaged. The tree already excludes these records, and the index repair that
    /// follows removes their index rows.
    fn remove_damaged(&mut self, engine: &AmendedEngine, on_loss: LossHandler<'_>) -> Result<(), StoreError> {
        let damaged = std::mem::take(&mut self.damaged_records);
        if self.report.read_failure.is_some() || damaged.len() > DAMAGED_RECORDS_MAX {
            return Ok(());
        }
        if self.report.gap.is_some() {
            on_loss(DataLoss::Gap).map_err(StoreError::LossHandlerFailed)?;
            self.report.gap = Some(GapStatus::Reported);
        }
        remove_damaged_records(engine, &damaged, on_loss)?;
        self.report.removed_damaged_count = damaged.len() as u64;
        Ok(())
    }

    /// Repairs the key index if its fingerprint (a hash of its rows) differs from the fingerprint that is
    /// computed from the records. A crash can leave stale rows in the index. It can also lose rows, because a
    /// bulk load buffers its index rows in memory.
    fn rebuild_key_index_if_needed(
        &mut self,
        engine: &dyn Engine,
        digest_key: &DigestKey,
    ) -> Result<(), StoreError> {
        if self.stored_fingerprints.key_index == self.expected_fingerprints.key_index {
            return Ok(());
        }
        (self.report.key_index_rows_removed, self.report.key_index_rows_added) =
            key_index::rebuild_key_index(engine, digest_key, self.report.intact_record_count)?;
        tracing::info!(
            removed = self.report.key_index_rows_removed,
            added = self.report.key_index_rows_added,
            "rebuilt the key index"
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
        if self.stored_fingerprints.time_indexes == self.expected_fingerprints.time_indexes {
            return Ok(());
        }
        let (removed, added) = txn::rebuild_time_indexes(engine, digest_key)?;
        (self.report.time_index_rows_removed, self.report.time_index_rows_added) = (removed, added);
        tracing::info!(removed, added, "rebuilt the expiry and tombstone indexes");
        Ok(())
    }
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
        // This engine needs no checksum, but a conversion from another engine may have copied one here.
        None => checksum::remove_checkpoint(engine, &mut batch)?,
    }
    if engine.get(Space::Metadata, CLEAN_STOP_KEY)?.is_some() {
        batch.remove(Space::Metadata, CLEAN_STOP_KEY);
    }
    if !has_matching_identity(engine, digest_key)? {
        batch.put(Space::Metadata, IDENTITY_KEY, identity_hash(digest_key));
    }
    if batch.is_empty() { Ok(()) } else { engine.apply(&batch) }
}
