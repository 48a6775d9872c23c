//! Reads entries from the store and encodes them as frames.

use std::cell::LazyCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gossip::compression::FrameCompressor;
use gossip::repair::session::packed::ValueHashes;
use model::{Entry, Key, Patch, Scope};
use storage::{Seq, StoreError};

use super::Source;
use crate::codec;
use crate::frames::Bounds;
use crate::rules::{Rule, Rules};
use crate::scope::replicates;

/// A frame ends with the entry that takes it past this size.
const FRAME_BYTES: usize = 128 << 10;
const FRAME_KEYS_MAX: usize = 1_024;
/// The size of a frame on a slow link. A follower can apply only whole frames.
pub(super) const SLOW_FRAME_BYTES: usize = 16 << 10;
const SLOW_FRAME_KEYS_MAX: usize = 128;
/// The number of changes in which the feed of a slow link looks for later writes of a key.
const SLOW_FEED_CHANGES_MAX: usize = 16_384;
/// The number of entries whose size one step checks, because that may read them.
const SIZE_CHECKS_MAX: usize = 64;
/// A step ends once its patches describe entries of this total size.
const PATCHED_BYTES_MAX: usize = 1 << 20;

/// An encoded frame of entries. In the feed, it can also be several frames of entries and patches.
#[derive(Clone)]
pub(super) struct Batch {
    pub frame: Bytes,
    /// The bounds that the frame carries.
    pub bounds: Bounds,
    pub keys: Arc<[Key]>,
    pub patch_count: usize,
    /// The total size of the entries that the patches describe.
    patched_bytes: usize,
    /// The number of bytes by which compression has shortened the frame.
    pub saved_bytes: usize,
}

impl Batch {
    fn followed_by(self, next: &Self) -> Self {
        Self {
            frame: [&*self.frame, &*next.frame].concat().into(),
            bounds: self.bounds.union(next.bounds),
            keys: self.keys.iter().chain(next.keys.iter()).cloned().collect(),
            patch_count: self.patch_count + next.patch_count,
            patched_bytes: self.patched_bytes + next.patched_bytes,
            saved_bytes: self.saved_bytes + next.saved_bytes,
        }
    }
}

/// Encodes the current entries of the first keys, as many as fit in one frame, and removes those keys.
fn read_batch(
    source: &Source,
    keys: &mut VecDeque<Key>,
    hashes: ValueHashes,
    make_patch: impl Fn(&Key, &Entry) -> Option<Patch>,
    is_slow: bool,
    rules: Rules,
) -> Result<Batch, StoreError> {
    let (frame_bytes, keys_max) =
        if is_slow { (SLOW_FRAME_BYTES, SLOW_FRAME_KEYS_MAX) } else { (FRAME_BYTES, FRAME_KEYS_MAX) };
    let all = &*keys.make_contiguous();
    let mut stored = source.store.get_many(all.get(..keys_max).unwrap_or(all), frame_bytes)?;
    // A large entry gets a frame of its own, so that the small ones before it do not wait for it.
    if is_slow && stored.len() > 1 {
        stored.pop_if(|last| last.as_ref().is_some_and(|last| last.entry.estimated_size() > frame_bytes));
    }
    // A key may be absent because a member removed its tombstone after the round started.
    let bounds = match rules.is_enabled(Rule::FramesCarryBounds) {
        true => source.bounds.union(source.store.gc_bounds().into()),
        false => Bounds::default(),
    };
    let keys: Arc<[Key]> = keys.drain(..stored.len()).collect();
    let entries = stored.into_iter().map(|stored| stored.map(|stored| stored.entry).unwrap_or_default());
    let (mut frames, mut patched_bytes) = (Vec::new(), 0);
    let whole_entries = keys.iter().cloned().zip(entries).filter(|(key, entry)| {
        match make_patch(key, entry).map(|patch| codec::encode_patch(bounds, key, &patch)) {
            Some(frame) if frame.len() <= codec::PATCH_BYTES_MAX => frames.push(frame),
            _ => return true,
        }
        patched_bytes += entry.estimated_size();
        false
    });
    let mut frame = codec::encode_entries(bounds, whole_entries, hashes);
    let patch_count = frames.len();
    if patch_count > 0 {
        if patch_count < keys.len() {
            frames.insert(0, frame);
        }
        frame = frames.concat().into();
    }
    Ok(Batch { frame, bounds, keys, patch_count, patched_bytes, saved_bytes: 0 })
}

/// Encodes the entries of the first keys, and removes those keys from the queue. `compressor` is `None` if the
/// child accepts neither compressed frames nor frame hashes.
pub(super) fn take_batch(
    source: &Source,
    keys: &mut VecDeque<Key>,
    compressor: Option<&mut FrameCompressor>,
    is_slow: bool,
    rules: Rules,
) -> Result<Batch, StoreError> {
    let hashes = if compressor.is_some() { ValueHashes::PerFrame } else { ValueHashes::PerValue };
    let mut batch = read_batch(source, keys, hashes, |_, _| None, is_slow, rules)?;
    if let Some(frame) = compressor.and_then(|compressor| codec::compress_entries(&batch.frame, compressor)) {
        (batch.saved_bytes, batch.frame) = (batch.frame.len() - frame.len(), frame);
    }
    Ok(batch)
}

/// Returns whether the key's entry takes more than a whole frame.
pub(super) fn is_large(source: &Source, key: &Key) -> bool {
    is_larger_than(FRAME_BYTES, source, key)
}

fn is_larger_than(bytes_max: usize, source: &Source, key: &Key) -> bool {
    let result = source.store.get_reserving(key, &mut |_| false);
    matches!(result, Err(StoreError::MemoryRefused { bytes }) if bytes > bytes_max)
}

/// What a child needs from the feed next.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FeedRequest {
    /// The child has all changes up to this position.
    pub position: Seq,
    /// The position at which the child's round ends.
    pub end: Seq,
    pub is_slow: bool,
    /// The position from which patches start, or `None` if the child accepts none. Within a round, `position` can pass a
    /// change whose key is sent later, so this is the position at the start of the round.
    pub patch_base: Option<Seq>,
    pub scope: Option<Scope>,
}

/// The part of the feed that follows a position in the log.
#[derive(Clone)]
pub(super) struct FeedStep {
    pub batch: Option<Batch>,
    /// The position after the batch.
    pub next: Seq,
}

/// Reads the feed during one poll. Children with the same position and scope share each frame, so the cost of reading and
/// encoding does not grow with their number.
///
/// A frame is not kept for a later poll, because its entries would be older than that poll's watermark.
pub(super) struct FeedReader<'a> {
    source: &'a Source,
    rules: Rules,
    /// The end of the log at the start of the poll.
    pub end: Seq,
    steps: BTreeMap<FeedRequest, Option<FeedStep>>,
}

impl<'a> FeedReader<'a> {
    pub fn new(source: &'a Source, rules: Rules) -> Self {
        Self { source, rules, end: source.store.replication_log().last_seq(), steps: BTreeMap::new() }
    }

    /// Returns the next step, or `None` if the log no longer reaches back that far.
    pub fn step(&mut self, request: FeedRequest) -> Result<Option<FeedStep>, StoreError> {
        if let Some(step) = self.steps.get(&request) {
            return Ok(step.clone());
        }
        let step = self.read_step(request.clone(), FRAME_KEYS_MAX, |_| true)?;
        self.steps.insert(request, step.clone());
        Ok(step)
    }

    /// Returns the next step without the keys that `is_skipped` accepts, and without entries that exceed a slow frame.
    pub fn step_of_small_entries(
        &self,
        position: Seq,
        scope: Option<Scope>,
        is_skipped: impl Fn(&Key) -> bool,
    ) -> Result<Option<FeedStep>, StoreError> {
        let is_wanted = |key: &Key| !is_skipped(key) && !is_larger_than(SLOW_FRAME_BYTES, self.source, key);
        self.read_step(
            FeedRequest { position, end: self.end, is_slow: true, patch_base: None, scope },
            SIZE_CHECKS_MAX,
            is_wanted,
        )
    }

    fn read_step(
        &self,
        FeedRequest { position, end, is_slow, patch_base, scope }: FeedRequest,
        keys_max: usize,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<Option<FeedStep>, StoreError> {
        let (store, changes_max) =
            (&self.source.store, if is_slow { SLOW_FEED_CHANGES_MAX } else { FRAME_KEYS_MAX });
        let changes = match self.rules.is_enabled(Rule::FeedHasEveryChange) {
            true => store.replication_log().changes_after(position, changes_max),
            false => store.changes_after(position, changes_max, false),
        };
        let Some(changes) = changes else { return Ok(None) };
        let mut changes: Vec<(Seq, &[u8])> = changes.iter().take_while(|(seq, _)| *seq <= end).collect();
        let Some(&(last_seq, _)) = changes.last() else {
            return Ok(Some(FeedStep { batch: None, next: end }));
        };
        changes.retain(|(_, key)| replicates(scope.as_ref(), key));
        // A key is sent in the place of its last change, so the round sends it once and other keys pass it.
        let last_changes: BTreeMap<&[u8], Seq> = changes.iter().map(|(seq, key)| (*key, *seq)).collect();
        let mut candidates = changes
            .iter()
            .filter(|(seq, key)| last_changes.get(key) == Some(seq))
            .filter_map(|(seq, key)| Some((*seq, Key::new(key.to_vec()).ok()?)));
        let (mut seqs, mut keys): (Vec<Seq>, VecDeque<Key>) =
            candidates.by_ref().take(keys_max).filter(|(_, key)| is_wanted(key)).unzip();
        seqs.extend(candidates.next().map(|(seq, _)| seq));
        let writes_by_key = LazyCell::new(|| {
            let mut writes = BTreeMap::<&[u8], Vec<Seq>>::new();
            changes.iter().for_each(|(seq, key)| writes.entry(*key).or_default().push(*seq));
            writes
        });
        let make_patch = |key: &Key, entry: &Entry| {
            let (base, edited) = (patch_base?, store.find_edit(key, entry)?);
            // The child lacks the value of any write that is not an edit.
            edited.are_edits(writes_by_key.get(key.as_bytes())?).then(|| edited.patch_since(base))?
        };
        // Children with and without compression share this frame.
        let read = |keys: &mut VecDeque<Key>| {
            read_batch(self.source, keys, ValueHashes::PerValue, make_patch, is_slow, self.rules)
        };
        let mut batch = read(&mut keys)?;
        // A read is limited by the size of whole entries. Without further reads, each patch would cost a scan of the log.
        while (1..PATCHED_BYTES_MAX).contains(&batch.patched_bytes)
            && batch.frame.len() < SLOW_FRAME_BYTES
            && !keys.is_empty()
        {
            batch = batch.followed_by(&read(&mut keys)?);
        }
        let next = seqs.get(batch.keys.len()).map_or(last_seq, |first_omitted| Seq(first_omitted.0 - 1));
        Ok(Some(FeedStep { batch: Some(batch).filter(|batch| !batch.keys.is_empty()), next }))
    }
}
