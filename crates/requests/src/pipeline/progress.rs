//! Divides the keys of a step into frames, sends a limited number of those at a time, and collects each key's result.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, Repeat, SelectAll, Zip};
use gossip::core::CoreResponse;
use gossip::quorum::{BatchItems, GROUP_BYTES_MAX, QuorumError, context_bytes, fits_batch, write_bytes};
use model::{Context, Entry, Key};
use storage::{Seq, Store};

use super::{Host, Lane, Quorum};

/// The frames of a step with at most this many bytes are small enough to overtake a backlog.
const SMALL_STEP_BYTES_MAX: usize = 8 * GROUP_BYTES_MAX;
/// Other frames wait while one of a larger step is sent, which takes a second at 256 kbit/s.
const BULK_FRAME_BYTES: usize = 32 << 10;
const FRAMES_IN_FLIGHT_MAX: usize = 128;

enum Contents {
    Items(BatchItems),
    /// The key of an entry that was too large to hold.
    Stored(Key),
}

/// The positions of a frame's keys among those of its step.
type Positions = Arc<[usize]>;

/// The state of a step that involves other members.
pub(super) struct Progress<H: Host> {
    pub host: Arc<H>,
    pub quorum: Quorum,
    /// In ascending order, except for digests.
    keys: Vec<Key>,
    is_settled: Vec<bool>,
    unsettled_count: usize,
    /// The keys that have failed, by their positions.
    errors: BTreeMap<usize, QuorumError>,
    /// Set if the keys are written. They may be sent once the changes up to this number are durable.
    written_at: Option<Seq>,
    lane: Lane,
    unsent: VecDeque<(Contents, Positions)>,
    in_flight: SelectAll<Zip<H::Responses, Repeat<Positions>>>,
}

impl<H: Host> Progress<H> {
    fn new(host: Arc<H>, quorum: Quorum, keys: Vec<Key>, frames: Vec<(Contents, Positions)>) -> Self {
        Self {
            host,
            quorum,
            is_settled: vec![false; keys.len()],
            unsettled_count: keys.len(),
            keys,
            errors: BTreeMap::new(),
            written_at: None,
            lane: Lane::Bulk,
            unsent: frames.into(),
            in_flight: SelectAll::new(),
        }
    }

    /// Asks the replicas for the writes to `keys` that this node lacks.
    pub async fn read(host: Arc<H>, quorum: Quorum, mut keys: Vec<&Key>) -> Self {
        keys.sort_unstable();
        keys.dedup();
        let mut reads = Vec::with_capacity(keys.len());
        for chunk in keys.chunks(BatchItems::KEYS_MAX) {
            host.read_store(|| append_known_writes(chunk, host.store(), &mut reads)).await;
        }
        let frames = split(reads.into_iter().enumerate(), GROUP_BYTES_MAX, context_bytes, BatchItems::Reads);
        Self::new(host, quorum, keys.into_iter().cloned().collect(), frames)
    }

    /// Sends entries, whose keys are in ascending order, to the replicas.
    pub fn copy(host: Arc<H>, quorum: Quorum, entries: Vec<(Key, Option<Entry>)>, seq: Option<Seq>) -> Self {
        let keys = Vec::from_iter(entries.iter().map(|(key, _)| key.clone()));
        let mut batched = Vec::with_capacity(entries.len());
        let mut batched_bytes = 0;
        let mut singles = Vec::new();
        for (position, (key, entry)) in entries.into_iter().enumerate() {
            match entry {
                Some(entry) if fits_batch(&key, &entry, host.store()) => {
                    batched_bytes += write_bytes(&key, &entry);
                    batched.push((position, (key, entry)));
                }
                Some(entry) => {
                    singles.push((Contents::Items(BatchItems::Writes(vec![(key, entry)])), [position].into()))
                }
                None => singles.push((Contents::Stored(key), [position].into())),
            }
        }
        let frame_bytes =
            if batched_bytes <= SMALL_STEP_BYTES_MAX { GROUP_BYTES_MAX } else { BULK_FRAME_BYTES };
        let mut frames = split(batched.into_iter(), frame_bytes, write_bytes, BatchItems::Writes);
        frames.extend(singles);
        let mut progress = Self::new(host, quorum, keys, frames);
        progress.written_at = Some(seq.unwrap_or_default());
        progress
    }

    /// Selects the lane for a step that serves `request_count` requests.
    pub fn for_requests(mut self, request_count: usize) -> Self {
        self.lane = if self.unsent.len() <= request_count { Lane::Small } else { Lane::Bulk };
        self
    }

    pub fn reads_entries_again(&self) -> bool {
        self.unsent.iter().any(|(contents, _)| matches!(contents, Contents::Stored(_)))
    }

    pub fn is_complete(&self) -> bool {
        self.unsettled_count == 0
    }

    /// Returns whether all of `keys` have their results. A key that is not part of this step needs none.
    pub fn has_settled<'k>(&self, mut keys: impl Iterator<Item = &'k Key>) -> bool {
        self.is_complete()
            || keys.all(|key| self.position_of(key).is_none_or(|at| self.is_settled.get(at) == Some(&true)))
    }

    pub fn errors(&self) -> impl Iterator<Item = QuorumError> {
        self.errors.values().copied()
    }

    pub fn errors_of<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> impl Iterator<Item = QuorumError> {
        let keys = keys.take(if self.errors.is_empty() { 0 } else { usize::MAX });
        keys.filter_map(|key| self.errors.get(&self.position_of(key)?).copied())
    }

    fn position_of(&self, key: &Key) -> Option<usize> {
        self.keys.binary_search(key).ok()
    }

    /// Waits for the results of some more keys, unless all have theirs.
    pub async fn advance(&mut self) {
        while !self.is_complete() {
            while self.in_flight.len() < FRAMES_IN_FLIGHT_MAX
                && let Some((contents, positions)) = self.unsent.pop_front()
            {
                let responses = match contents {
                    Contents::Items(items) => {
                        self.host.request(items, self.quorum, self.written_at, self.lane)
                    }
                    Contents::Stored(key) => self.host.request_stored(key, self.quorum),
                };
                self.in_flight.push(responses.zip(stream::repeat(positions)));
            }
            match self.in_flight.next().await {
                Some((CoreResponse::Batch(results), positions)) => {
                    let results = results.into_iter();
                    return self.settle(
                        results.filter_map(|(index, result)| Some((*positions.get(index)?, result))),
                    );
                }
                None if self.unsent.is_empty() => self.give_up(),
                _ => {}
            }
        }
    }

    /// A write that the protocol may not have sent to anyone becomes a rumor.
    fn settle(&mut self, results: impl Iterator<Item = (usize, Result<(), QuorumError>)>) {
        let mut unspread = Vec::new();
        for (position, result) in results {
            let Some(is_settled @ false) = self.is_settled.get_mut(position) else { continue };
            *is_settled = true;
            self.unsettled_count -= 1;
            let Err(error) = result else { continue };
            self.errors.insert(position, error);
            if self.written_at.is_some() && !matches!(error, QuorumError::TooFewResponses(_)) {
                unspread.extend(self.keys.get(position).cloned());
            }
        }
        if !unspread.is_empty() {
            self.host.announce(unspread);
        }
    }

    fn give_up(&mut self) {
        self.settle((0..self.keys.len()).map(|position| (position, Err(QuorumError::Unavailable))));
    }
}

impl<H: Host> Drop for Progress<H> {
    fn drop(&mut self) {
        if self.written_at.is_some() && !self.is_complete() {
            self.give_up();
        }
    }
}

/// Returns for each key whether the quorum has confirmed its digest.
pub async fn confirm_digests<H: Host>(host: Arc<H>, quorum: Quorum, digests: Vec<(Key, u128)>) -> Vec<bool> {
    if quorum.is_local_only() {
        return vec![true; digests.len()];
    }
    let keys = Vec::from_iter(digests.iter().map(|(key, _)| key.clone()));
    let frames = split(digests.into_iter().enumerate(), BULK_FRAME_BYTES, digest_bytes, BatchItems::Digests);
    let mut progress = Progress::new(host, quorum, keys, frames);
    while !progress.is_complete() {
        progress.advance().await;
    }
    (0..progress.keys.len()).map(|position| !progress.errors.contains_key(&position)).collect()
}

fn digest_bytes(key: &Key, digest: &u128) -> usize {
    key.as_bytes().len() + size_of_val(digest)
}

/// If the store has failed, the write itself reports that.
fn append_known_writes(keys: &[&Key], store: &Store, reads: &mut Vec<(Key, Context)>) {
    for &key in keys {
        reads.push((key.clone(), store.get(key).ok().flatten().unwrap_or_default().context().clone()));
    }
}

/// Divides items, each with its position, into frames of at most `bytes_max`.
fn split<T>(
    items: impl Iterator<Item = (usize, (Key, T))>,
    bytes_max: usize,
    bytes_of: fn(&Key, &T) -> usize,
    to_batch: fn(Vec<(Key, T)>) -> BatchItems,
) -> Vec<(Contents, Positions)> {
    let mut items = items.peekable();
    let mut frames = Vec::new();
    while items.peek().is_some() {
        let mut positions = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some((position, item)) = items.next_if(|(_, (key, item))| {
            bytes += bytes_of(key, item);
            batch.is_empty() || (bytes <= bytes_max && batch.len() < BatchItems::KEYS_MAX)
        }) {
            positions.push(position);
            batch.push(item);
        }
        frames.push((Contents::Items(to_batch(batch)), positions.into()));
    }
    frames
}
