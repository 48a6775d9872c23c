//! Full scans of a storage engine. A *record* is an entry's encoding on disk. It is stored under an *engine
//! key*: the key's token (hash position) followed by the key. A record starts with a *digest*, a keyed hash
//! of the key and the entry.
//!
//! The startup scan reads all entries and indexes once, on several threads if the engine benefits from that.
//! It checks each index by comparing two *fingerprints* (order-independent checksums): one of the stored
//! index, and one computed from the records.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use merkle::{SketchPart, Tree, TreeBuilder};
use model::{DigestKey, Entry, Key};

use super::amended_engine::Amendments;
use super::conflicts::{ConflictCounts, has_conflict};
use super::token_filter::BloomFilter;
use super::txn::{EntryState, IndexTimes};
use super::{EntryStats, GcCursor, OpenReport, StoreError, record, txn};
use crate::engine::checksum;
use crate::engine::{Engine, EngineError, Space, ValuePart};

/// The number of slices into which the token space is divided. Each reader thread takes the next unread
/// slice.
const SLICE_COUNT: usize = 256;
/// The maximum number of reader threads. More do not help, because a single thread merges their results.
const THREADS_MAX: usize = 8;
/// The readers build the sketch, each in a copy of its own, as far as those fit in this fraction of the cache's size.
const SKETCH_PARTS_CACHE_DIVISOR: u64 = 8;
/// The number of entries that a reader sends at a time. Progress is reported once per chunk.
const ENTRIES_PER_CHUNK: usize = 1024;
/// The maximum number of chunks that wait to be merged.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// The level of verification that a scan performs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanMode {
    /// Reads each record in full and verifies it against its digest. Also computes a fingerprint of each
    /// index, for comparison with the records.
    Verify,
    /// Reads only the digests. Also fingerprints the key index if the engine can silently lose writes.
    DigestsOnly,
    /// Like `DigestsOnly`, but decodes each record in order to count the conflicts.
    CountConflicts,
}

/// The result of scanning all entries.
pub(super) struct StartupScanResult {
    pub(super) tree: Tree,
    /// The tokens of all intact records.
    pub(super) tokens: BloomFilter,
    /// A checksum over the digests of all intact records. The store uses it to detect silently lost writes.
    pub(super) checksum: u64,
    /// The entry counters. A [`ScanMode::DigestsOnly`] scan leaves them at zero.
    pub(super) stats: EntryStats,
    /// Empty after a [`ScanMode::DigestsOnly`] scan.
    pub(super) conflicts: ConflictCounts,
    pub(super) report: OpenReport,
    /// The engine key of each damaged record and a description of its damage, sorted by engine key.
    pub(super) damaged_records: Vec<(Box<[u8]>, String)>,
    /// The index fingerprints that were computed from the records. Only a `Verify` scan computes the
    /// fingerprint of the time indexes (the expiry and tombstone indexes).
    pub(super) expected_fingerprints: IndexFingerprints,
    /// The fingerprints of the stored indexes.
    pub(super) stored_fingerprints: IndexFingerprints,
}

#[derive(Debug, Default)]
pub(crate) struct IndexFingerprints {
    /// The fingerprint of the tokens of all live keys (keys whose entry is not a tombstone).
    pub(super) key_index: Fingerprint,
    /// The fingerprint of the rows of the expiry and tombstone indexes.
    pub(super) time_indexes: Fingerprint,
    /// The fingerprint of the tokens of all other keys. The scan computes it only from the records.
    pub(super) deleted_keys: Fingerprint,
}

/// A partial result that a reader thread sends for part of a slice.
#[derive(Default)]
struct ScanChunk {
    /// The tokens of the intact records.
    tokens: Vec<u64>,
    checksum: u64,
    /// The `(token, digest)` pairs of the records that belong in the tree.
    digests: Vec<(u64, u128)>,
    stats: EntryStats,
    conflict_tokens: Vec<u64>,
    expected_fingerprints: IndexFingerprints,
    /// The engine key of each damaged record and a description of its damage.
    damaged_records: Vec<(Box<[u8]>, String)>,
}

enum ScanMessage {
    Entries(ScanChunk),
    /// Entries that the reader has added to its part of the sketch.
    SketchedEntries(ScanChunk),
    /// The reader has finished.
    SketchPart(SketchPart),
    IndexFingerprints(IndexFingerprints),
    /// The engine failed to read past this engine key.
    ReadFailed(Box<[u8]>, EngineError),
}

/// The callback through which a reader sends its messages. It fails if the merging thread has disconnected.
type ScanSink<'a> = &'a mut dyn FnMut(ScanMessage) -> Result<(), ()>;

struct Scanner<'a> {
    engine: &'a dyn Engine,
    digest_key: &'a DigestKey,
    mode: ScanMode,
    gc_cursor: &'a GcCursor,
    next_slice: AtomicUsize,
    read_failed: AtomicBool,
}

/// Scans all entries, about `expected_count` of them, into `tree_builder`. `gc_cursor` marks how far garbage collection has
/// progressed. Tombstones that the cursor has passed are left out of the tree. Calls `progress` periodically
/// with the number of entries read so far.
pub(super) fn scan_all(
    engine: &dyn Engine,
    digest_key: &DigestKey,
    mode: ScanMode,
    expected_count: u64,
    mut tree_builder: TreeBuilder,
    gc_cursor: &GcCursor,
    progress: &mut dyn FnMut(u64),
) -> StartupScanResult {
    let report = OpenReport { fully_verified: mode == ScanMode::Verify, ..OpenReport::default() };
    let (expected_fingerprints, stored_fingerprints) =
        (IndexFingerprints::default(), IndexFingerprints::default());
    let mut scan_result = StartupScanResult {
        tree: Tree::new(),
        tokens: BloomFilter::for_records(expected_count),
        checksum: 0,
        stats: EntryStats::default(),
        conflicts: ConflictCounts::default(),
        report,
        damaged_records: Vec::new(),
        expected_fingerprints,
        stored_fingerprints,
    };
    let (next_slice, read_failed) = (AtomicUsize::new(0), AtomicBool::new(false));
    let scanner = Scanner { engine, digest_key, mode, gc_cursor, next_slice, read_failed };
    let thread_count = reader_count(engine);
    let part_bytes_max = (engine.properties().cache_bytes / SKETCH_PARTS_CACHE_DIVISOR) as usize;
    let mut sketch_parts =
        tree_builder.sketch_parts(if thread_count > 1 { thread_count } else { 0 }, part_bytes_max);
    let mut read_failure = None;
    let mut handle_message = |message| match message {
        ScanMessage::Entries(chunk) => {
            tree_builder.add(&chunk.digests);
            progress(scan_result.merge_chunk(chunk));
        }
        ScanMessage::SketchedEntries(chunk) => {
            tree_builder.add_without_sketch(&chunk.digests);
            progress(scan_result.merge_chunk(chunk));
        }
        ScanMessage::SketchPart(part) => tree_builder.add_part(&part),
        ScanMessage::IndexFingerprints(stored_fingerprints) => {
            scan_result.stored_fingerprints = stored_fingerprints
        }
        ScanMessage::ReadFailed(engine_key, error) => {
            let earliest = read_failure.take().filter(|(previous_key, _)| *previous_key <= engine_key);
            read_failure = Some(earliest.unwrap_or((engine_key, error)));
        }
    };
    match thread_count {
        // The only reader also fingerprints the indexes.
        0 | 1 => scanner.run(true, &mut |message| {
            handle_message(message);
            Ok(())
        }),
        threads => thread::scope(|scope| {
            let (sender, receiver) = sync_channel(CHUNK_QUEUE_CAPACITY);
            for thread_index in 0..threads {
                let (scanner, sender) = (&scanner, sender.clone());
                let sketch_part = sketch_parts.pop();
                scope.spawn(move || scanner.run_thread(thread_index == 0, sketch_part, &sender));
            }
            drop(sender);
            receiver.into_iter().for_each(handle_message);
        }),
    }
    scan_result.tree = tree_builder.finish();
    scan_result.damaged_records.sort();
    scan_result
        .damaged_records
        .iter()
        .for_each(|(engine_key, reason)| scan_result.report.add_damaged_record(engine_key, reason.clone()));
    if let Some((engine_key, error)) = read_failure {
        scan_result.report.add_read_failure(&engine_key, &error);
    }
    scan_result
}

fn reader_count(engine: &dyn Engine) -> usize {
    match engine.properties().max_reader_threads.min(THREADS_MAX) {
        0 | 1 => 1,
        threads_max => threads_max.min(thread::available_parallelism().map_or(1, usize::from)),
    }
}

impl StartupScanResult {
    /// Adds everything but the digests, and returns the number of intact records so far.
    fn merge_chunk(&mut self, chunk: ScanChunk) -> u64 {
        self.checksum = self.checksum.wrapping_add(chunk.checksum);
        self.report.intact_record_count += chunk.tokens.len() as u64;
        chunk.tokens.iter().for_each(|token| self.tokens.add(*token));
        self.stats.merge(&chunk.stats);
        chunk.conflict_tokens.iter().for_each(|token| self.conflicts.add(*token));
        self.expected_fingerprints.key_index.merge(&chunk.expected_fingerprints.key_index);
        self.expected_fingerprints.time_indexes.merge(&chunk.expected_fingerprints.time_indexes);
        self.expected_fingerprints.deleted_keys.merge(&chunk.expected_fingerprints.deleted_keys);
        self.damaged_records.extend(chunk.damaged_records);
        self.report.intact_record_count
    }
}

impl Scanner<'_> {
    /// Runs one of several readers, which adds its entries to `sketch_part` if it has one.
    fn run_thread(
        &self,
        should_fingerprint_indexes: bool,
        mut sketch_part: Option<SketchPart>,
        sender: &SyncSender<ScanMessage>,
    ) {
        self.run(should_fingerprint_indexes, &mut |message| {
            let message = match (message, &mut sketch_part) {
                (ScanMessage::Entries(chunk), Some(part)) => {
                    part.add(&chunk.digests);
                    ScanMessage::SketchedEntries(chunk)
                }
                (message, _) => message,
            };
            sender.send(message).map_err(drop)
        });
        if let Some(part) = sketch_part {
            let _ = sender.send(ScanMessage::SketchPart(part));
        }
    }

    /// Scans slices until none remain, a read fails or the receiver disconnects. Exactly one reader has
    /// `should_fingerprint_indexes` set. That reader first fingerprints the stored indexes.
    fn run(&self, should_fingerprint_indexes: bool, send: ScanSink<'_>) {
        let fingerprint_message = || {
            self.index_fingerprints().map_or_else(
                |error| ScanMessage::ReadFailed(Box::default(), error),
                ScanMessage::IndexFingerprints,
            )
        };
        if should_fingerprint_indexes && send(fingerprint_message()).is_err() {
            return;
        }
        while !self.read_failed.load(Ordering::Relaxed) {
            let slice = self.next_slice.fetch_add(1, Ordering::Relaxed);
            if slice >= SLICE_COUNT || self.scan_slice(slice as u8, send).is_err() {
                return;
            }
        }
    }

    /// Scans the records whose token starts with the byte `slice`.
    fn scan_slice(&self, slice: u8, send: ScanSink<'_>) -> Result<(), ()> {
        let (mut chunk, mut last_key, mut disconnected) = (ScanChunk::default(), Vec::new(), false);
        let (first, next) = ([slice], slice.checked_add(1).map(|next| [next]));
        let from = if slice == 0 { Bound::Unbounded } else { Bound::Included(&first[..]) };
        let to = next.as_ref().map_or(Bound::Unbounded, |next| Bound::Excluded(&next[..]));
        let value_part = match self.mode {
            ScanMode::Verify | ScanMode::CountConflicts => ValuePart::Full,
            ScanMode::DigestsOnly => ValuePart::Prefix(record::HEADER_BYTES),
        };
        let mut visit = |engine_key: &[u8], value: &[u8]| {
            self.scan_record(engine_key, value, &mut chunk);
            last_key.clear();
            last_key.extend_from_slice(engine_key);
            if chunk.tokens.len() + chunk.damaged_records.len() >= ENTRIES_PER_CHUNK {
                disconnected = send(ScanMessage::Entries(std::mem::take(&mut chunk))).is_err();
            }
            if disconnected { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let result = self.engine.range(Space::Entries, from, to, value_part, &mut visit);
        send(ScanMessage::Entries(chunk))?;
        if let Err(error) = result {
            self.read_failed.store(true, Ordering::Relaxed);
            send(ScanMessage::ReadFailed(last_key.into(), error))?;
        }
        Ok(())
    }

    fn scan_record(&self, engine_key: &[u8], value: &[u8], chunk: &mut ScanChunk) {
        let decoded = match self.mode {
            ScanMode::DigestsOnly => {
                // This mode leaves the entry counters at zero, so it passes 0 as the length of the record.
                record::split_engine_key(engine_key).zip(record::decode_header(value)).map_or_else(
                    || Err("it is truncated".to_owned()),
                    |((token, _), header)| {
                        Ok((token, header.digest, EntryState::new(header, engine_key, 0, self.gc_cursor)))
                    },
                )
            }
            ScanMode::Verify | ScanMode::CountConflicts => {
                record::decode_engine_key(engine_key).and_then(|(token, key)| {
                    let (digest, entry) = record::decode(&key, value, self.digest_key)?;
                    let times = IndexTimes::from_entry(&entry);
                    times.add_to_fingerprint(&mut chunk.expected_fingerprints.time_indexes, token);
                    let entry_state = EntryState::new(
                        record::RecordHeader::new(&entry, digest),
                        engine_key,
                        value.len(),
                        self.gc_cursor,
                    );
                    chunk.stats.add(entry_state);
                    chunk
                        .conflict_tokens
                        .extend((has_conflict(&entry) && !key.is_reserved()).then_some(token));
                    Ok((token, digest, entry_state))
                })
            }
        };
        match decoded {
            Ok((token, digest, entry_state)) => {
                chunk.checksum = chunk.checksum.wrapping_add(checksum::checksum_term(Some(digest)));
                chunk.tokens.push(token);
                if entry_state.is_live() {
                    chunk.expected_fingerprints.key_index.add(token);
                } else {
                    chunk.expected_fingerprints.deleted_keys.add(token);
                }
                chunk.digests.extend(entry_state.tree_digest().map(|digest| (token, digest)));
            }
            Err(reason) => chunk.damaged_records.push((engine_key.into(), reason)),
        }
    }

    fn index_fingerprints(&self) -> Result<IndexFingerprints, EngineError> {
        Ok(match self.mode {
            ScanMode::Verify => IndexFingerprints {
                key_index: self.key_index_fingerprint()?,
                time_indexes: txn::time_index_fingerprint(self.engine)?,
                ..IndexFingerprints::default()
            },
            _ if self.engine.properties().may_lose_writes_out_of_order => {
                IndexFingerprints { key_index: self.key_index_fingerprint()?, ..IndexFingerprints::default() }
            }
            ScanMode::DigestsOnly | ScanMode::CountConflicts => IndexFingerprints::default(),
        })
    }

    fn key_index_fingerprint(&self) -> Result<Fingerprint, EngineError> {
        let mut fingerprint = Fingerprint::default();
        let mut visit = |index_key: &[u8], _: &[u8]| {
            // Count an invalid key as token 0. The fingerprint then differs from the expected one, which
            // reveals the damage.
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

/// An order-independent fingerprint of a set of numbers, such as the tokens of all live keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    count: u64,
    sum: u128,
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

/// Returns all entries of an engine in token order, including tombstones, and verifies each one. This is
/// meant for tools and checkers: it opens no store and writes nothing.
///
/// # Errors
/// Returns an error if the engine cannot be read or a record is damaged.
pub fn read_all(engine: &dyn Engine, digest_key: &DigestKey) -> Result<Vec<(Key, Entry)>, StoreError> {
    let amendments = Amendments::read(engine)?;
    let mut rows = Vec::new();
    let mut first_error = None;
    engine.range(
        Space::Entries,
        Bound::Unbounded,
        Bound::Unbounded,
        ValuePart::Full,
        &mut |engine_key, value| {
            let row = record::decode_engine_key(engine_key).and_then(|(_, key)| {
                let amendment = amendments.get(engine_key).filter(|amendment| amendment.applies_to(value));
                let amended = amendment.map(|amendment| amendment.apply(value));
                let (_, entry) = record::decode(&key, amended.as_deref().unwrap_or(value), digest_key)?;
                Ok((key, entry))
            });
            match row {
                Ok(row) => rows.push(row),
                Err(reason) => {
                    first_error = Some(EngineError::Damaged { operation: "read all entries", reason })
                }
            }
            if first_error.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    )?;
    first_error.map_or(Ok(rows), |error| Err(error.into()))
}

/// Calls `visit` for each key in `space`. This reads a page of keys and then visits them after the read has
/// finished, so `visit` may call the engine.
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
