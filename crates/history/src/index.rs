//! Lets a search for one key skip most of a segment.
//!
//! An index exists only in memory, where it takes about 2% of the size of its segment. The log's thread extends it with
//! each append. A search builds it if the segment is from an earlier run, or if anything else has changed the file.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::record::{Body, Link, MAGIC, Page, Record, read_frames};

/// A block is full at this size.
const BLOCK_BYTES: u64 = 32 << 10;
/// With the 200 records of a typical block, one lookup in 2,000 is a false positive.
const FILTER_WORDS: usize = 64;
const FILTER_PROBES: usize = 5;
const PREFIX_BYTES_MAX: usize = 64;

/// Consecutive frames of a segment. They are intact, directly follow an intact record, and reveal no gap to the search
/// for a key that they do not affect.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    pub offsets: Range<u64>,
    /// The time of the last record.
    pub last_us: u64,
    /// The highest time of any record, which differs if the clock was set back.
    pub latest_us: u64,
}

impl Span {
    fn join(&mut self, next: &Self) {
        self.offsets.end = next.offsets.end;
        self.last_us = next.last_us;
        self.latest_us = self.latest_us.max(next.latest_us);
    }
}

/// A span with a summary of the keys that it may affect.
#[derive(Debug)]
struct Block {
    span: Span,
    /// A Bloom filter of the written keys.
    filter: Box<[u64; FILTER_WORDS]>,
    /// A common prefix of the range deletes and purges, if there are any.
    prefix: Option<Vec<u8>>,
}

/// Returns the word and the mask of each bit that a key has in a filter.
fn filter_bits(key: &[u8]) -> [(usize, u64); FILTER_PROBES] {
    let hash = xxh3_64(key);
    std::array::from_fn(|probe| {
        let bits = hash >> (12 * probe);
        ((bits >> 6) as usize % FILTER_WORDS, 1 << (bits % 64))
    })
}

impl Block {
    fn is_full(&self) -> bool {
        self.span.offsets.end - self.span.offsets.start >= BLOCK_BYTES
    }

    fn add(&mut self, body: &Body<'_>) {
        match *body {
            Body::Write(write) => {
                for (word, mask) in filter_bits(write.key) {
                    if let Some(word) = self.filter.get_mut(word) {
                        *word |= mask;
                    }
                }
            }
            Body::Page(Page { prefix, .. }) | Body::Purged { prefix } => {
                let common = self
                    .prefix
                    .get_or_insert_with(|| prefix.iter().take(PREFIX_BYTES_MAX).copied().collect());
                common.truncate(common.iter().zip(prefix).take_while(|(a, b)| a == b).count());
            }
            _ => {}
        }
    }

    fn may_affect(&self, key: &[u8], bits: &[(usize, u64)]) -> bool {
        bits.iter().all(|&(word, mask)| self.filter.get(word).is_some_and(|word| word & mask != 0))
            || self.prefix.as_ref().is_some_and(|prefix| key.starts_with(prefix))
    }
}

/// Changes whenever a file is written or replaced.
#[derive(Debug, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    bytes: u64,
    times: [i64; 4],
}

impl From<&Metadata> for FileStamp {
    fn from(file: &Metadata) -> Self {
        let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
        Self { inode: file.ino(), bytes: file.len(), times }
    }
}

/// The blocks of one segment. Every search reads the frames that are in no block.
#[derive(Debug)]
pub(crate) struct SegmentIndex {
    stamp: FileStamp,
    /// All but the last block are full, which bounds their number.
    blocks: Vec<Block>,
    /// The end and the time of the last intact record. The time is 0 before the first one.
    end: u64,
    last_us: u64,
    /// The prefixes of the last checkpoint.
    prefixes: Option<String>,
}

impl SegmentIndex {
    pub fn new(file: &Metadata) -> Self {
        Self { stamp: file.into(), blocks: Vec::new(), end: MAGIC.len() as u64, last_us: 0, prefixes: None }
    }

    /// Adds the next intact record.
    pub fn push(&mut self, offsets: Range<u64>, &Record { time_us, body }: &Record<'_>) {
        let follows_record = offsets.start == self.end && self.last_us != 0;
        let can_skip = match body {
            Body::Write(_) | Body::Page(_) | Body::Purged { .. } | Body::Undone { .. } => true,
            Body::Checkpoint { link, prefixes } => {
                let has_same_prefixes = self.prefixes.replace(prefixes.into()).as_deref() == Some(prefixes);
                has_same_prefixes && link == Link::Previous && time_us == self.last_us
            }
            Body::Stop { .. } | Body::RolledBack { .. } | Body::Removal(_) | Body::RangeRemoval(_) => false,
        };
        (self.end, self.last_us) = (offsets.end, time_us);
        if !follows_record || !can_skip {
            return;
        }
        let span = Span { offsets, last_us: time_us, latest_us: time_us };
        let mut block = match self.blocks.pop_if(|last| !last.is_full()) {
            Some(open) if open.span.offsets.end == span.offsets.start => open,
            _ => Block { span: span.clone(), filter: Box::new([0; FILTER_WORDS]), prefix: None },
        };
        block.span.join(&span);
        block.add(&body);
        self.blocks.push(block);
    }
}

/// The index of a segment, which the log's thread shares with searches. Its lock is never held during I/O.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedIndex(Arc<Mutex<Option<SegmentIndex>>>);

impl SharedIndex {
    pub fn set(&self, index: SegmentIndex) {
        *self.0.lock() = Some(index);
    }

    /// Adds the frames that were appended to the file between `before` and `after`.
    pub fn extend(&self, frames: &[u8], before: &Metadata, after: &Metadata) {
        let mut slot = self.0.lock();
        slot.take_if(|index| index.stamp != before.into() || index.end != before.len());
        let Some(index) = slot.as_mut() else { return };
        index.stamp = after.into();
        read_frames(frames, before.len(), |item| {
            if let Some((offsets, record)) = item {
                index.push(offsets, &record);
            }
        });
    }

    /// Returns the spans before the offset `end` that do not affect `key`, or `None` unless the index describes `file`.
    pub fn unrelated_spans(&self, key: &[u8], file: &Metadata, end: u64) -> Option<Vec<Span>> {
        let slot = self.0.lock();
        let index = slot.as_ref().filter(|index| index.stamp == file.into())?;
        let bits = filter_bits(key);
        let mut spans = Vec::<Span>::new();
        for Block { span, .. } in
            index.blocks.iter().filter(|block| block.span.offsets.end <= end && !block.may_affect(key, &bits))
        {
            match spans.last_mut() {
                Some(last) if last.offsets.end == span.offsets.start => last.join(span),
                _ => spans.push(span.clone()),
            }
        }
        Some(spans)
    }
}
