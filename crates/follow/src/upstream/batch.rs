//! Reads entries from the store and encodes them as frames.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use gossip::compression::FrameCompressor;
use gossip::session::packed::ValueHashes;
use model::Key;
use storage::{Seq, StoreError};

use super::Source;
use crate::codec;
use crate::frames::Bounds;
use crate::rules::{Rule, Rules};

/// A frame ends with the entry that takes it past this size.
const FRAME_BYTES: usize = 128 << 10;
const FRAME_KEYS_MAX: usize = 1_024;

/// An encoded frame of entries.
#[derive(Clone)]
pub(super) struct Batch {
    pub frame: Bytes,
    /// The bounds that the frame carries.
    pub bounds: Bounds,
    pub entry_count: usize,
    /// The number of bytes by which compression has shortened the frame.
    pub saved_bytes: usize,
    /// Whether an entry has extended siblings, which older followers cannot decode.
    pub is_extended: bool,
}

/// Encodes the current entries of the first keys, as many as fit in one frame.
fn read_batch(source: &Source, keys: &[Key], hashes: ValueHashes, rules: Rules) -> Result<Batch, StoreError> {
    let stored = source.store.get_many(keys.get(..FRAME_KEYS_MAX).unwrap_or(keys), FRAME_BYTES)?;
    // A key may be absent because a member removed its tombstone after the round started.
    let bounds = match rules.is_enabled(Rule::FramesCarryBounds) {
        true => source.bounds.union(source.store.gc_bounds().into()),
        false => Bounds::default(),
    };
    let entry_count = stored.len();
    let is_extended = stored.iter().flatten().any(|stored| stored.entry.has_extended_siblings());
    let entries = stored.into_iter().map(|stored| stored.map(|stored| stored.entry).unwrap_or_default());
    let frame = codec::encode_entries(bounds, keys.iter().cloned().zip(entries), hashes);
    Ok(Batch { frame, bounds, entry_count, saved_bytes: 0, is_extended })
}

/// Encodes the entries of the first keys, and removes those keys from the queue. `compressor` is `None` if the
/// child accepts neither compressed frames nor frame hashes.
pub(super) fn take_batch(
    source: &Source,
    keys: &mut VecDeque<Key>,
    compressor: Option<&mut FrameCompressor>,
    rules: Rules,
) -> Result<Batch, StoreError> {
    let hashes = if compressor.is_some() { ValueHashes::PerFrame } else { ValueHashes::PerValue };
    let mut batch = read_batch(source, keys.make_contiguous(), hashes, rules)?;
    keys.drain(..batch.entry_count);
    if let Some(frame) = compressor.and_then(|compressor| codec::compress_entries(&batch.frame, compressor)) {
        (batch.saved_bytes, batch.frame) = (batch.frame.len() - frame.len(), frame);
    }
    Ok(batch)
}

/// The part of the feed that follows a position in the log.
#[derive(Clone)]
pub(super) struct FeedStep {
    pub batch: Option<Batch>,
    /// The position after the batch.
    pub next: Seq,
}

/// Reads the feed during one poll. Children at the same position share each frame, so the cost of reading and
/// encoding does not grow with their number.
///
/// A frame is not kept for a later poll, because its entries would be older than that poll's watermark.
pub(super) struct FeedReader<'a> {
    source: &'a Source,
    rules: Rules,
    /// The end of the log at the start of the poll.
    pub end: Seq,
    steps: BTreeMap<Seq, Option<FeedStep>>,
}

impl<'a> FeedReader<'a> {
    pub fn new(source: &'a Source, rules: Rules) -> Self {
        Self { source, rules, end: source.store.replication_log().last_seq(), steps: BTreeMap::new() }
    }

    /// Returns the step after `position`, or `None` if the log no longer reaches back that far.
    pub fn step_after(&mut self, position: Seq) -> Result<Option<FeedStep>, StoreError> {
        if let Some(step) = self.steps.get(&position) {
            return Ok(step.clone());
        }
        let step = self.read_step(position)?;
        self.steps.insert(position, step.clone());
        Ok(step)
    }

    fn read_step(&self, position: Seq) -> Result<Option<FeedStep>, StoreError> {
        let store = &self.source.store;
        let changes = match self.rules.is_enabled(Rule::FeedHasEveryChange) {
            true => store.replication_log().changes_after(position, FRAME_KEYS_MAX),
            false => store.changes_after(position, FRAME_KEYS_MAX, false),
        };
        let Some(changes) = changes else { return Ok(None) };
        // Stopping at `end` keeps all children at the same position.
        let changes: Vec<(Seq, &[u8])> = changes.iter().take_while(|(seq, _)| *seq <= self.end).collect();
        let mut seen = BTreeSet::new();
        let first_changes = changes.iter().filter(|(_, key)| seen.insert(*key));
        let (seqs, keys): (Vec<Seq>, Vec<Key>) =
            first_changes.filter_map(|(seq, key)| Some((*seq, Key::new(key.to_vec()).ok()?))).unzip();
        let Some((last_seq, _)) = changes.last() else {
            return Ok(Some(FeedStep { batch: None, next: self.end }));
        };
        // Children of any version share this frame.
        let batch = read_batch(self.source, &keys, ValueHashes::PerValue, self.rules)?;
        let next = seqs.get(batch.entry_count).map_or(*last_seq, |first_omitted| Seq(first_omitted.0 - 1));
        Ok(Some(FeedStep { batch: Some(batch), next }))
    }
}
