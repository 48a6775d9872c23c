//! Write transactions, which apply changes to records and update the indexes, the Merkle tree, the counters
//! and the open snapshots to match.
//!
//! A *record* is an entry's encoding on disk. It is stored under an *engine key*, which consists of the key's
//! hash position (its *token*) and the key. The *key index* lists the live keys in key order. The *change
//! log* lists the recently changed keys for watch requests. A *digest* is the hash of an entry.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use model::{DigestKey, Entry, Hlc, Key, RESERVED_PREFIX};

use super::GcCursor;
use super::conflicts::has_conflict;
use super::deleted_keys::{self, IndexProgress};
use super::prefix_usage::live_until_ms;
use super::record::{RecordHeader, decode, decode_engine_key, split_engine_key, tombstone_gc_time};
use crate::engine::checksum::{self, Checksum};
use crate::engine::{Batch, BatchKind, Engine, EngineError, RowKey, Space, ValuePart, WriteOp};
use crate::store::scan::{Fingerprint, for_each_key};
use crate::store::{EntryCounts, LoadedRecord, PerKey, Seq, Store, StoreError, StoreState, TombstoneStats};

/// The lifecycle state of an entry, which determines how the tree and the counters include it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryState {
    /// The key has no record.
    Absent,
    /// The entry has a value.
    Live { digest: u128, bytes: u64 },
    /// The entry has only the reset markers of a deleted counter. It is in the tree, but is neither listed nor
    /// counted.
    Reset { digest: u128, bytes: u64 },
    /// The entry has no siblings, and stays in the tree until every member has seen the delete.
    Tombstone { digest: u128, bytes: u64 },
    /// The entry is a tombstone that garbage collection has removed from the tree. It is *purged* (deleted
    /// from disk) after a grace period.
    Collected { bytes: u64 },
}

impl EntryState {
    /// Returns the state of a stored record.
    pub(super) fn new(
        RecordHeader { digest, gc_time, is_live }: RecordHeader,
        engine_key: &[u8],
        record_len: usize,
        gc_cursor: &GcCursor,
    ) -> EntryState {
        let bytes = (engine_key.len() + record_len) as u64;
        match gc_time {
            None if is_live => EntryState::Live { digest, bytes },
            None => EntryState::Reset { digest, bytes },
            Some(time) if gc_cursor.has_passed(time, engine_key) => EntryState::Collected { bytes },
            Some(_) => EntryState::Tombstone { digest, bytes },
        }
    }

    /// Returns the entry's digest if the entry is in the tree.
    pub(super) fn tree_digest(self) -> Option<u128> {
        match self {
            EntryState::Live { digest, .. }
            | EntryState::Reset { digest, .. }
            | EntryState::Tombstone { digest, .. } => Some(digest),
            EntryState::Absent | EntryState::Collected { .. } => None,
        }
    }

    pub(super) fn is_live(self) -> bool {
        matches!(self, EntryState::Live { .. })
    }

    /// Returns whether the key has a record without a value.
    fn is_deleted(self) -> bool {
        !matches!(self, EntryState::Live { .. } | EntryState::Absent)
    }

    /// Returns the size of the engine key and the record.
    pub(super) fn bytes(self) -> u64 {
        match self {
            EntryState::Absent => 0,
            EntryState::Live { bytes, .. }
            | EntryState::Reset { bytes, .. }
            | EntryState::Tombstone { bytes, .. }
            | EntryState::Collected { bytes } => bytes,
        }
    }
}

/// A summary of the record that a write replaces.
#[derive(Clone, Copy)]
pub(super) struct PreviousRecord {
    /// The record's digest, even if the record is not in the tree.
    pub(super) digest: Option<u128>,
    pub(super) times: IndexTimes,
    pub(super) entry_state: EntryState,
    live_until_ms: u64,
    /// The result of `hash_siblings`. A write appears in the change log only if it changes this hash.
    siblings_hash: u64,
    has_conflict: bool,
}

impl PreviousRecord {
    pub(super) fn new(loaded: &LoadedRecord, engine_key: &[u8], gc_cursor: &GcCursor) -> PreviousRecord {
        let times = IndexTimes::from_entry(&loaded.entry);
        let entry_state = loaded.digest.map_or(EntryState::Absent, |digest| {
            EntryState::new(
                RecordHeader::new(&loaded.entry, digest),
                engine_key,
                loaded.record_len,
                gc_cursor,
            )
        });
        PreviousRecord {
            digest: loaded.digest,
            times,
            entry_state,
            live_until_ms: live_until_ms(&loaded.entry),
            siblings_hash: hash_siblings(&loaded.entry),
            has_conflict: has_conflict(&loaded.entry),
        }
    }

    /// Treats the record as having no siblings, so that its removal does not appear in the change log.
    pub(super) fn without_siblings(self) -> PreviousRecord {
        PreviousRecord { siblings_hash: 0, ..self }
    }
}

/// Returns a hash that identifies the entry's set of siblings, or 0 if the set is empty. Each sibling's hash
/// includes its dot (the unique ID of its write).
fn hash_siblings(entry: &Entry) -> u64 {
    entry.siblings().iter().fold(0, |sum, sibling| sum.wrapping_add(sibling.hash().prefix_u64()))
}

/// The state transition of one key in a transaction.
pub(super) struct KeyChange<'a> {
    pub(super) key: &'a [u8],
    /// The key's hash position.
    pub(super) token: u64,
    pub(super) old_state: EntryState,
    pub(super) new_state: EntryState,
    /// The [`live_until_ms`] of the old entry and of the new one.
    pub(super) live_until_ms: (u64, u64),
    /// The zero-based position of this write in the transaction. `None` if the siblings did not change, in
    /// which case the write does not appear in the change log.
    pub(super) change_log_offset: Option<u64>,
}

/// The entry, digest and encoded record to store under a key, or `None` to remove the key.
pub(crate) type NewRecord<'a> = Option<(&'a Entry, u128, Bytes)>;

/// The properties of a new record that determine its index rows and its effect on the tree and the change log.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordSummary {
    header: RecordHeader,
    pub(super) times: IndexTimes,
    live_until_ms: u64,
    siblings_hash: u64,
    has_conflict: bool,
}

impl RecordSummary {
    pub(super) fn new(entry: &Entry, digest: u128) -> RecordSummary {
        RecordSummary {
            header: RecordHeader::new(entry, digest),
            times: IndexTimes::from_entry(entry),
            live_until_ms: live_until_ms(entry),
            siblings_hash: hash_siblings(entry),
            has_conflict: has_conflict(entry),
        }
    }
}

/// A pending write of a record, or its removal if `record` is `None`.
struct RecordWrite {
    engine_key: RowKey,
    record: Option<Bytes>,
    /// The amount that this write adds to the store's checksum.
    checksum_delta: u64,
}

/// The writes of one critical section under the store's write lock, and the resulting state changes.
#[derive(Default)]
pub(super) struct WriteTxn<'a> {
    pub(super) changes: Vec<KeyChange<'a>>,
    /// The new key index rows of a bulk load are buffered in memory instead of being written with the records.
    kind: BatchKind,
    /// Whether the transaction removes garbage. Followers do that themselves, so the replication log omits it.
    pub(super) is_gc: bool,
    records: PerKey<RecordWrite>,
    index_puts: Vec<(Space, RowKey)>,
    index_deletes: Vec<(Space, RowKey)>,
    /// The written keys that have a row in the expiry index, with its time.
    expiries: Vec<(&'a [u8], Hlc)>,
    /// The tokens of the keys that gain (true) or lose (false) a conflict.
    conflict_changes: Vec<(u64, bool)>,
    /// The total size of the records that are written.
    written_bytes: usize,
    /// The total size of the old records that are replaced or removed.
    replaced_bytes: usize,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn with_capacity(keys: usize) -> WriteTxn<'a> {
        WriteTxn {
            changes: Vec::with_capacity(keys),
            records: PerKey::with_capacity(keys),
            ..WriteTxn::default()
        }
    }

    pub(super) fn atomic(keys: usize) -> WriteTxn<'a> {
        WriteTxn { kind: BatchKind::Atomic, ..WriteTxn::with_capacity(keys) }
    }

    pub(super) fn for_load(keys: usize) -> WriteTxn<'a> {
        WriteTxn { kind: BatchKind::Load, ..WriteTxn::with_capacity(keys) }
    }

    pub(super) fn for_scattered_load(keys: usize) -> WriteTxn<'a> {
        WriteTxn { kind: BatchKind::ScatteredLoad, ..WriteTxn::with_capacity(keys) }
    }

    pub(super) fn for_background(keys: usize) -> WriteTxn<'a> {
        WriteTxn { kind: BatchKind::Background, ..WriteTxn::with_capacity(keys) }
    }

    pub(super) fn for_gc(keys: usize) -> WriteTxn<'a> {
        WriteTxn { is_gc: true, ..WriteTxn::with_capacity(keys) }
    }

    /// Adds the replacement or removal of a key's record, together with the resulting index updates.
    pub(super) fn replace(
        &mut self,
        key: &'a Key,
        token: u64,
        engine_key: &[u8],
        previous: PreviousRecord,
        new_record: NewRecord<'_>,
        gc_cursor: &GcCursor,
    ) {
        let new_record =
            new_record.map(|(entry, digest, record)| (RecordSummary::new(entry, digest), record));
        self.replace_encoded(key.as_bytes(), token, engine_key, previous, new_record, gc_cursor);
    }

    /// Like [`WriteTxn::replace`], but needs no decoded entry.
    pub(super) fn replace_encoded(
        &mut self,
        key: &'a [u8],
        token: u64,
        engine_key: &[u8],
        previous: PreviousRecord,
        new_record: Option<(RecordSummary, Bytes)>,
        gc_cursor: &GcCursor,
    ) {
        let times = new_record.as_ref().map_or(IndexTimes::default(), |(summary, _)| summary.times);
        let new_state = new_record.as_ref().map_or(EntryState::Absent, |(summary, record)| {
            EntryState::new(summary.header, engine_key, record.len(), gc_cursor)
        });
        self.expiries.extend(times.expiry.map(|time| (key, time)));
        for (space, old_time, new_time) in times.old_and_new_times(previous.times) {
            if old_time != new_time {
                self.index_puts.extend(
                    new_time.map(|time| (space, encode_index_row(time, engine_key).into_vec().into())),
                );
                self.index_deletes.extend(
                    old_time.map(|time| (space, encode_index_row(time, engine_key).into_vec().into())),
                );
            }
        }
        let has_conflict = new_record.as_ref().is_some_and(|(summary, _)| summary.has_conflict);
        if has_conflict != previous.has_conflict && !key.starts_with(RESERVED_PREFIX) {
            self.conflict_changes.push((token, has_conflict));
        }
        let siblings_hash = new_record.as_ref().map_or(0, |(summary, _)| summary.siblings_hash);
        let live_until_ms = new_record.as_ref().map_or(0, |(summary, _)| summary.live_until_ms);
        let change_log_offset = (siblings_hash != previous.siblings_hash).then_some(self.write_count());
        let (digest, record) = new_record.map(|(summary, record)| (summary.header.digest, record)).unzip();
        let checksum_delta =
            checksum::checksum_term(digest).wrapping_sub(checksum::checksum_term(previous.digest));
        self.written_bytes += record.as_ref().map_or(0, |record| engine_key.len() + record.len());
        self.replaced_bytes += previous.entry_state.bytes() as usize;
        self.records.push(RecordWrite { engine_key: RowKey::from(engine_key), record, checksum_delta });
        self.changes.push(KeyChange {
            key,
            token,
            old_state: previous.entry_state,
            new_state,
            live_until_ms: (previous.live_until_ms, live_until_ms),
            change_log_offset,
        });
    }

    /// Adds an index row that a stored record lacks.
    pub(super) fn put_index_row(&mut self, space: Space, row: Box<[u8]>) {
        self.index_puts.push((space, row.into_vec().into()));
    }

    /// Adds the changes to the index of deleted keys.
    fn add_deleted_key_rows(&mut self) {
        for change in &self.changes {
            let rows = match (change.old_state.is_deleted(), change.new_state.is_deleted()) {
                (false, true) => &mut self.index_puts,
                (true, false) => &mut self.index_deletes,
                _ => continue,
            };
            rows.push((Space::Tombstones, deleted_keys::encode_row(change.key).into_vec().into()));
        }
    }

    /// Adds the removal of a stale index row, which matches no record.
    pub(super) fn delete_index_row(&mut self, space: Space, row: Box<[u8]>) {
        self.index_deletes.push((space, row.into_vec().into()));
    }

    /// Returns the number of records that are written or removed.
    pub(super) fn write_count(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns the keys that become live if `live` is true, or that stop being live if it is false.
    fn keys_whose_live_state_becomes(&self, live: bool) -> impl Iterator<Item = &'a [u8]> {
        let is_transition = move |change: &&KeyChange<'_>| {
            change.new_state.is_live() == live && change.old_state.is_live() != live
        };
        self.changes.iter().filter(is_transition).map(|change| change.key)
    }

    /// Builds the engine batch, ordered so that a crash may safely truncate it anywhere (see [`Store`]).
    /// Index rows are sorted, and records keep the order in which they were added.
    fn build_batch(&mut self, checksum: Option<&mut Checksum>) -> Batch {
        let mut added_keys: PerKey<_> = if self.kind.is_load() {
            PerKey::new()
        } else {
            self.keys_whose_live_state_becomes(true).collect()
        };
        let mut removed_keys: Vec<_> = self.keys_whose_live_state_becomes(false).collect();
        added_keys.sort_unstable();
        removed_keys.sort_unstable();
        self.index_puts.sort_unstable();
        self.index_deletes.sort_unstable();
        let index_writes = self.index_puts.len() + self.index_deletes.len();
        let row_count = added_keys.len() + self.records.len() + removed_keys.len() + index_writes;
        let mut batch = Batch::with_capacity(row_count + 1);
        batch.kind = self.kind;
        if let Some(checksum) = checksum.filter(|_| row_count > 0) {
            checksum.write_checkpoint(&mut batch, self.records.iter().map(|record| record.checksum_delta));
        }
        for key in added_keys {
            batch.put(Space::KeyIndex, key, Bytes::new());
        }
        for (space, row) in self.index_puts.drain(..) {
            batch.push(WriteOp::new(space, row, Some(Bytes::new())));
        }
        for RecordWrite { engine_key, record, .. } in self.records.drain(..) {
            batch.push(WriteOp::new(Space::Entries, engine_key, record));
        }
        for (space, row) in self.index_deletes.drain(..) {
            batch.push(WriteOp::new(space, row, None));
        }
        for key in removed_keys {
            batch.remove(Space::KeyIndex, key);
        }
        batch
    }
}

impl Store {
    /// Applies a batch to the engine. If that fails, the store stops: it rejects all further writes. Disk
    /// engines buffer writes, so they report a failure only on a later write or flush.
    pub(super) fn apply(&self, batch: &Batch) -> Result<(), StoreError> {
        self.engine.apply(batch).map_err(|error| self.stop_for_failure(&format!("a write failed: {error}")))
    }

    /// Applies a transaction to the engine, and updates the tree, the counters, the snapshots and the change
    /// log. Returns the last assigned sequence number.
    pub(super) fn commit(&self, state: &mut StoreState, mut txn: WriteTxn<'_>) -> Result<Seq, StoreError> {
        let write_count = txn.write_count();
        if state.deleted_keys != IndexProgress::Unused {
            txn.add_deleted_key_rows();
        }
        let batch = txn.build_batch(state.checksum.as_mut());
        let changes_key_index =
            txn.changes.iter().any(|change| change.old_state.is_live() != change.new_state.is_live());
        if changes_key_index {
            self.key_counts.begin_change(txn.keys_whose_live_state_becomes(false));
        }
        if batch.is_load() {
            self.deferred_index_keys.add(txn.keys_whose_live_state_becomes(true));
        }
        let inserts = txn.changes.iter().filter(|change| change.old_state == EntryState::Absent);
        self.token_filter.add(inserts.map(|change| change.token));
        if !batch.is_empty() {
            self.apply(&batch)?;
        }
        self.deferred_index_keys.remove(txn.keys_whose_live_state_becomes(false));
        if changes_key_index {
            self.key_counts.end_change(txn.keys_whose_live_state_becomes(true));
        }
        // The churn counters determine when the engine is compacted.
        self.churn.add(txn.written_bytes as u64, txn.replaced_bytes as u64);
        let to_update = |change: &KeyChange<'_>| {
            (change.token, change.old_state.tree_digest(), change.new_state.tree_digest())
        };
        state.tree.update_many(txn.changes.iter().map(to_update));
        for change in &txn.changes {
            let (old_digest, new_digest) = (change.old_state.tree_digest(), change.new_state.tree_digest());
            // Concurrent writers use these counters to detect that a record may have changed.
            self.write_counters.increment(change.token);
            state.stats.subtract(change.old_state);
            state.stats.add(change.new_state);
            for snapshot in state.snapshots.values_mut() {
                snapshot.record_change(change.token, change.key, old_digest, new_digest);
            }
        }
        for &(token, has_conflict) in &txn.conflict_changes {
            match has_conflict {
                true => self.conflicts.lock().add(token),
                false => self.conflicts.lock().remove(token),
            }
        }
        let seq = match write_count {
            0 => self.last_assigned_seq(),
            // A bulk load buffers its key index rows in memory. Do not request a flush until
            // the last of these rows has been written. The delay is safe, because whoever needs the entries
            // to be durable requests a flush.
            //
            // Fewer flushes also save work with fjall. Each flush writes a flush counter into fjall's tables,
            // which makes their key ranges overlap. fjall then has to compact those tables repeatedly.
            _ if batch.is_load() && self.has_deferred_index_keys() => {
                self.assign_seqs_without_flush(write_count)
            }
            _ => self.assign_seqs(write_count),
        };
        // A reader of the replication log must find each of its changes in the tallies.
        state.tallies.record(&txn, seq, self.gc_bounds().horizon);
        self.append_to_change_log(&txn, write_count, seq);
        self.append_to_replication_log(&txn, write_count, seq);
        if !txn.is_gc {
            self.hints().record(&batch);
            let dropped = self.drop_retained(txn.changes.iter().map(|change| change.key));
            self.append_unwritten_changes(state, dropped.iter());
        }
        txn.expiries.iter().for_each(|(key, expiry)| self.expiry_notifier.handle_write(key, *expiry));
        // Advance any resize of the Merkle tree that is in progress. If this step fails, the store stops, but
        // the write has already been applied. Callers that wait for the write to become durable receive the
        // error from the flush.
        let _ = self.resize_tree_after_txn(state, txn.changes.len());
        let _ = self.rebuild_filter_after_txn(state);
        Ok(seq)
    }
}

/// Counters of the entries in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EntryStats {
    pub(super) live_keys: u64,
    pub(super) tombstone_stats: TombstoneStats,
}

impl EntryStats {
    pub(super) fn add(&mut self, entry_state: EntryState) {
        self.adjust(entry_state, u64::wrapping_add);
    }

    fn subtract(&mut self, entry_state: EntryState) {
        self.adjust(entry_state, u64::wrapping_sub);
    }

    pub(super) fn merge(&mut self, other: &EntryStats) {
        self.live_keys += other.live_keys;
        self.tombstone_stats.tombstones += other.tombstone_stats.tombstones;
        self.tombstone_stats.tombstone_bytes += other.tombstone_stats.tombstone_bytes;
        self.tombstone_stats.awaiting_purge += other.tombstone_stats.awaiting_purge;
        self.tombstone_stats.awaiting_purge_bytes += other.tombstone_stats.awaiting_purge_bytes;
    }

    pub(super) fn counts(&self) -> EntryCounts {
        EntryCounts { keys: self.live_keys, tombstones: self.tombstone_stats.tombstones }
    }

    fn adjust(&mut self, entry_state: EntryState, op: fn(u64, u64) -> u64) {
        let tombstone_stats = &mut self.tombstone_stats;
        match entry_state {
            EntryState::Absent | EntryState::Reset { .. } => {}
            EntryState::Live { .. } => self.live_keys = op(self.live_keys, 1),
            EntryState::Tombstone { bytes, .. } => {
                tombstone_stats.tombstones = op(tombstone_stats.tombstones, 1);
                tombstone_stats.tombstone_bytes = op(tombstone_stats.tombstone_bytes, bytes);
            }
            EntryState::Collected { bytes } => {
                tombstone_stats.awaiting_purge = op(tombstone_stats.awaiting_purge, 1);
                tombstone_stats.awaiting_purge_bytes = op(tombstone_stats.awaiting_purge_bytes, bytes);
            }
        }
    }
}

// There are two time indexes. The expiry index orders entries by their next expiry, and the tombstone index
// orders tombstones by the time at which they can be collected. A row's key is a time followed by an engine
// key, and its value is empty.
//
// A row is written before its record and removed after it, so a crash never leaves a row missing. A stale row
// is harmless, because every reader of a row checks the record.
//
// An entry has at most one row in the expiry index, for the sibling that expires first. Removing that sibling
// rewrites the entry and adds the row for the next expiry.

const TIME_INDEXES: [Space; 2] = [Space::Expiry, Space::Tombstones];
/// The number of rows per engine batch while an index is rebuilt.
const ROWS_PER_BATCH: usize = 4096;

/// The times at which an entry appears in the time indexes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct IndexTimes {
    /// The entry's next expiry, if it has one.
    pub(super) expiry: Option<Hlc>,
    /// For a tombstone, the newest timestamp in its context. The tombstone is garbage-collected once every
    /// member has every write up to this time.
    pub(super) gc_time: Option<Hlc>,
}

impl IndexTimes {
    pub(super) fn from_entry(entry: &Entry) -> IndexTimes {
        IndexTimes { expiry: entry.next_expiry().time(), gc_time: tombstone_gc_time(entry) }
    }

    /// Returns the entry's old and new time in each index.
    pub(super) fn old_and_new_times(self, previous: IndexTimes) -> [(Space, Option<Hlc>, Option<Hlc>); 2] {
        [(Space::Expiry, previous.expiry, self.expiry), (Space::Tombstones, previous.gc_time, self.gc_time)]
    }

    fn time_for(self, space: Space) -> Option<Hlc> {
        if space == Space::Expiry { self.expiry } else { self.gc_time }
    }

    /// Adds the entry's index rows to `fingerprint`, an order-independent hash of a set of rows.
    pub(super) fn add_to_fingerprint(self, fingerprint: &mut Fingerprint, token: u64) {
        for space in TIME_INDEXES {
            if let Some(time) = self.time_for(space) {
                fingerprint.add(hash_index_row(space, time, token));
            }
        }
    }
}

/// Encodes the key of a time index row.
pub(super) fn encode_index_row(time: Hlc, engine_key: &[u8]) -> Box<[u8]> {
    [&time.as_u64().to_be_bytes()[..], engine_key].concat().into()
}

/// Splits the key of a time index row into its time and engine key.
pub(super) fn decode_index_row(row: &[u8]) -> Option<(Hlc, &[u8])> {
    let (time, engine_key) = row.split_first_chunk::<8>()?;
    Some((Hlc::from_u64(u64::from_be_bytes(*time)), engine_key))
}

/// Hashes an index row. Time and token are mixed, so that the fingerprint changes even if two rows only swap
/// their times. The mixer is the SplitMix64 finalizer (Steele, Lea and Flood, "Fast splittable pseudorandom
/// number generators", 2014).
fn hash_index_row(space: Space, time: Hlc, token: u64) -> u64 {
    let mix = |x: u64| {
        let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    mix(mix(time.as_u64() ^ (space.index() as u64) << 60) ^ token)
}

/// Reads up to `limit` rows of a time index, starting at `from` and ending at the time `up_to` (inclusive).
pub(super) fn read_index_rows(
    engine: &dyn Engine,
    space: Space,
    from: Bound<&[u8]>,
    up_to: Hlc,
    limit: usize,
) -> Result<Vec<Box<[u8]>>, EngineError> {
    let mut rows: Vec<Box<[u8]>> = Vec::with_capacity(limit.min(64));
    let end = up_to.next().map(|next| next.as_u64().to_be_bytes());
    let to = end.as_ref().map_or(time_index_end(space), |end| Bound::Excluded(&end[..]));
    engine.range(space, from, to, ValuePart::Prefix(0), &mut |row, _| {
        rows.push(row.into());
        if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(rows)
}

/// Returns the end of a time index, which shares its space with the index of deleted keys.
fn time_index_end(space: Space) -> Bound<&'static [u8]> {
    if space == Space::Tombstones { Bound::Excluded(&deleted_keys::ROW_PREFIX) } else { Bound::Unbounded }
}

/// Computes the fingerprint of all rows that are stored in the time indexes.
pub(super) fn time_index_fingerprint(engine: &dyn Engine) -> Result<Fingerprint, EngineError> {
    let mut fingerprint = Fingerprint::default();
    for space in TIME_INDEXES {
        engine.range(
            space,
            Bound::Unbounded,
            time_index_end(space),
            ValuePart::Prefix(0),
            &mut |row, _| {
                let decoded = decode_index_row(row)
                    .and_then(|(time, engine_key)| Some((time, split_engine_key(engine_key)?.0)));
                // A malformed row is added with the hash 0. That changes the row count, so the fingerprint
                // differs from the one computed from the records.
                fingerprint.add(decoded.map_or(0, |(time, token)| hash_index_row(space, time, token)));
                ControlFlow::Continue(())
            },
        )?;
    }
    Ok(fingerprint)
}

/// Removes stale rows from the time indexes and adds missing ones. Returns the numbers of removed and added
/// rows.
pub(super) fn rebuild_time_indexes(
    engine: &dyn Engine,
    digest_key: &DigestKey,
) -> Result<(u64, u64), EngineError> {
    let mut stale_row_remover = IndexWriter::new(engine);
    for space in TIME_INDEXES {
        for_each_key(engine, space, &mut |row| {
            let is_valid = match decode_index_row(row) {
                Some((time, engine_key)) => {
                    read_index_times(engine, engine_key, digest_key)?.time_for(space) == Some(time)
                }
                None => false,
            };
            if is_valid { Ok(()) } else { stale_row_remover.remove(space, row) }
        })?;
    }
    let removed = stale_row_remover.finish()?;
    let mut missing_row_writer = IndexWriter::new(engine);
    for_each_key(engine, Space::Entries, &mut |engine_key| {
        let times = read_index_times(engine, engine_key, digest_key)?;
        for space in TIME_INDEXES {
            let Some(row) = times.time_for(space).map(|time| encode_index_row(time, engine_key)) else {
                continue;
            };
            if engine.get(space, &row)?.is_none() {
                missing_row_writer.put(space, &row)?;
            }
        }
        Ok(())
    })?;
    Ok((removed, missing_row_writer.finish()?))
}

/// Writes index rows in batches of bounded size.
pub(super) struct IndexWriter<'a> {
    engine: &'a dyn Engine,
    batch: Batch,
    written: u64,
}

impl<'a> IndexWriter<'a> {
    pub(super) fn new(engine: &'a dyn Engine) -> IndexWriter<'a> {
        IndexWriter { engine, batch: Batch::new(), written: 0 }
    }

    pub(super) fn put(&mut self, space: Space, row: &[u8]) -> Result<(), EngineError> {
        self.batch.put(space, row, Bytes::new());
        self.apply_batch_if_at_least(ROWS_PER_BATCH)
    }

    pub(super) fn remove(&mut self, space: Space, row: &[u8]) -> Result<(), EngineError> {
        self.batch.remove(space, row);
        self.apply_batch_if_at_least(ROWS_PER_BATCH)
    }

    /// Applies the last batch and returns the total number of rows that were written or removed.
    pub(super) fn finish(mut self) -> Result<u64, EngineError> {
        self.apply_batch_if_at_least(1)?;
        Ok(self.written)
    }

    fn apply_batch_if_at_least(&mut self, min_rows: usize) -> Result<(), EngineError> {
        if self.batch.writes().len() >= min_rows {
            let batch = std::mem::take(&mut self.batch);
            self.engine.apply(&batch)?;
            self.written += batch.writes().len() as u64;
        }
        Ok(())
    }
}

/// Reads the index times of a record. A missing or damaged record has none.
fn read_index_times(
    engine: &dyn Engine,
    engine_key: &[u8],
    digest_key: &DigestKey,
) -> Result<IndexTimes, EngineError> {
    let Some(record) = engine.get(Space::Entries, engine_key)? else { return Ok(IndexTimes::default()) };
    let decoded = decode_engine_key(engine_key).and_then(|(_, key)| decode(&key, &record, digest_key));
    Ok(decoded.map_or(IndexTimes::default(), |(_, entry)| IndexTimes::from_entry(&entry)))
}
