//! The middle of a session: one side names what it found, the other joins that with what it found itself, and each
//! sends what the other lacks.
//!
//! Names travel in ascending order of token and key. The *joiner* walks its own findings and the names in step, like
//! the merge of two sorted files: at each key it knows what both hold. It sends what the *namer* lacks at once, and
//! where it lacks something itself it sends a want, which the namer answers. A key that the joiner alone has found is
//! never named: the data says it, and says it even where there is nothing left to send, since both sides subtract the
//! same keys from their frozen roots. Keys are compared whole, never by their tokens alone.
//!
//! | file | what it holds |
//! |---|---|
//! | `namer` | the side that names and answers wants |
//! | `joiner` | the side that joins and wants |
//! | this file | what a side has found, or everything it holds; reading many entries; data on its way into frames |
//!
//! Why one side names, and not both: with values of 128 bytes the names of both would add half as much again as the data.

mod offerer;
mod requester;

use std::collections::VecDeque;

use bytes::Bytes;
use model::{Delta, Entry, EntrySummary, Key};
pub use offerer::Offerer;
pub use requester::Requester;
use storage::{SnapshotRow, Store, StoreSnapshot, StoredEntry};

use super::flow::FlowControl;
use super::frames::{CloseFrame, Offers, SessionFrame};
use super::packed::{DataItem, EntryRequest};
use super::{DiffEntry, SessionCounters, SessionError};
use crate::session::packed::{KeyRef, pack_data};
use crate::stability::{MergeFilter, split_siblings};

/// Names or wants in a frame.
const OFFERS_PER_FRAME: usize = 1_024;
/// Entries read at a time.
const ROWS_PER_READ: usize = 512;
/// Entries read in one step, so that a node's other work is never held up for long.
const ROWS_PER_POLL: usize = 1_024;

/// What an exchange is lent for a step.
pub struct ExchangeEnv<'a> {
    pub store: &'a Store,
    pub snapshot: StoreSnapshot<'a>,
    pub flow: &'a mut FlowControl,
    pub counters: &'a mut SessionCounters,
    /// Bytes of data that may still be sent in this step; the last frame may go beyond.
    pub byte_budget: u64,
    /// ... and of which at a time.
    pub slice_bytes: u64,
    /// To be sent, in this order.
    pub outgoing: Vec<SessionFrame>,
    /// Entries that may still be read in this step.
    pub row_budget: usize,
    /// About how many entries the store holds.
    pub entry_count: u64,
    /// Something was read that is newer than the frozen view, and may not be durable.
    pub read_past_snapshot: bool,
    /// Whose word counts at or under which watermark.
    pub merge_filter: MergeFilter,
    /// Siblings of this side's, by key, that it alone holds and that its authority knows nothing of.
    pub orphans: Vec<(Key, Entry)>,
}

/// Data of one key, as it came.
#[derive(Debug)]
pub struct ReceivedDelta {
    pub key: Key,
    pub delta: Delta,
    pub coverage: DeltaCoverage,
}

/// What data says of the key, beside what is in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeltaCoverage {
    /// Only what this side was lacking.
    MissingOnly,
    /// All that the other side holds of it, also by saying nothing.
    Complete,
    /// The same, in return for what this side sent: its context may be in it by now.
    CompleteReply,
}

impl ReceivedDelta {
    /// What the other side holds, where the data says so.
    pub fn remote_summary(&self, stored_entry: &Entry) -> Option<EntrySummary> {
        let summary = self.delta.summary(stored_entry);
        match self.coverage {
            DeltaCoverage::MissingOnly => None,
            DeltaCoverage::Complete => Some(summary),
            DeltaCoverage::CompleteReply => Some(EntrySummary { context: Default::default(), ..summary }),
        }
    }
}

impl<'a> ExchangeEnv<'a> {
    pub fn new(
        store: &'a Store,
        snapshot: StoreSnapshot<'a>,
        flow: &'a mut FlowControl,
        counters: &'a mut SessionCounters,
        byte_budget: u64,
        entry_count: u64,
        merge_filter: MergeFilter,
    ) -> Self {
        Self {
            store,
            snapshot,
            flow,
            counters,
            byte_budget,
            slice_bytes: byte_budget,
            outgoing: Vec::new(),
            row_budget: ROWS_PER_POLL,
            entry_count,
            read_past_snapshot: false,
            merge_filter,
            orphans: Vec::new(),
        }
    }
}

impl ExchangeEnv<'_> {
    /// The entry that was read where the frozen view has this digest. What is as it was then is durable: the session
    /// itself began only once the view was.
    pub fn track_read(
        &mut self,
        snapshot_digest: Option<u128>,
        current: Option<StoredEntry>,
    ) -> Option<Entry> {
        self.read_past_snapshot |= current.as_ref().map(|stored| stored.digest) != snapshot_digest;
        current.map(|stored| stored.entry)
    }

    /// The entry without what this side alone holds where the other side, whose word counts, holds `theirs`.
    pub fn remove_orphans(&mut self, key: &Key, entry: Entry, remote_summary: &EntrySummary) -> Entry {
        let dots = self.merge_filter.orphaned_dots(&entry, remote_summary);
        if dots.is_empty() {
            return entry;
        }
        let (retained, orphaned) = split_siblings(&entry, &dots);
        self.orphans.push((key.clone(), orphaned));
        retained
    }
}

/// How a step of an exchange ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangePoll {
    /// There is more to do at once, or as soon as data may be made.
    Ready,
    /// Something must come from the other side.
    Pending,
}

/// An exchange as one side sees it.
#[derive(Debug)]
pub enum Exchange {
    /// This side names.
    Offerer(Box<Offerer>),
    /// This side joins.
    Requester(Box<Requester>),
}

impl Exchange {
    /// Goes on as far as one step, the credit and the other side allow.
    pub fn poll(&mut self, env: &mut ExchangeEnv<'_>) -> Result<ExchangePoll, SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.poll(env),
            Self::Requester(requester) => requester.poll(env),
        }
    }

    /// What this side's remainder is, once everything is sent.
    pub fn close_frame(&self) -> Option<CloseFrame> {
        match self {
            Self::Offerer(offerer) => offerer.close_frame(),
            Self::Requester(requester) => requester.close_frame(),
        }
    }

    /// Takes in names.
    pub fn handle_offers(&mut self, offers: Offers, flow: &mut FlowControl) -> Result<(), SessionError> {
        match self {
            Self::Offerer(_) => Err(SessionError::Protocol("names from the side that does not name")),
            Self::Requester(requester) => requester.handle_offers(offers, flow),
        }
    }

    /// Takes in wants.
    pub fn handle_requests(&mut self, requests: Vec<EntryRequest>) -> Result<(), SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.handle_requests(requests),
            Self::Requester(_) => Err(SessionError::Protocol("wants from the side that names")),
        }
    }

    /// Takes in data: tells which entries it is of.
    pub fn handle_data(
        &mut self,
        items: Vec<DataItem>,
        snapshot: &StoreSnapshot<'_>,
        merge_filter: MergeFilter,
        counters: &mut SessionCounters,
    ) -> Result<Vec<ReceivedDelta>, SessionError> {
        let sibling_bytes: usize = items.iter().map(|item| item.sibling_bytes).sum();
        let received = match self {
            Self::Offerer(offerer) => offerer.handle_data(items, snapshot, merge_filter, counters)?,
            Self::Requester(requester) => requester.handle_data(items, snapshot)?,
        };
        let non_empty = received.iter().filter(|item| item.delta != Delta::default());
        let key_bytes: usize = non_empty.map(|item| item.key.as_bytes().len()).sum();
        counters.ideal_bytes += (sibling_bytes + key_bytes) as u64;
        Ok(received)
    }

    /// The other side has sent all it had to.
    pub fn handle_peer_close(&mut self) -> Result<(), SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.handle_peer_close(),
            Self::Requester(requester) => requester.handle_peer_close(),
        }
    }

    /// How many entries are still to be exchanged, as far as this side knows.
    pub fn remaining_entries(&self) -> Option<u64> {
        match self {
            Self::Offerer(offerer) => offerer.remaining_entries(),
            Self::Requester(requester) => requester.remaining_entries(),
        }
    }
}

// Data on its way into frames.

/// A frame is sent when it holds about this many bytes...
const FRAME_BYTES: usize = 128 << 10;
/// ... or as many as repair is done at a time, here or there, if those are fewer, but not fewer than this.
const FRAME_BYTES_MIN: usize = 16 << 10;
/// ... or this many entries.
const FRAME_ITEMS_MAX: usize = 4_096;
/// An entry heavier than this travels in pieces of this size.
const CHUNK_BYTES: usize = 512 << 10;

/// Gathers data, and cuts it into frames.
#[derive(Debug, Default)]
pub struct Outbox {
    items: Vec<DataItem>,
    weight: usize,
    key_bytes: usize,
    frames: VecDeque<SessionFrame>,
}

impl Outbox {
    /// Whether everything has been sent.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.frames.is_empty()
    }

    /// Whether whole frames wait for credit.
    pub fn is_full(&self) -> bool {
        !self.frames.is_empty()
    }

    /// Adds what the receiver lacks of a key of so many bytes.
    pub fn push(
        &mut self,
        key_bytes: usize,
        key_ref: KeyRef,
        delta: Option<Delta>,
        env: &mut ExchangeEnv<'_>,
    ) {
        let has_delta = delta.is_some();
        let delta = delta.unwrap_or_default();
        let weight = delta.estimated_size() + key_bytes;
        env.counters.sent += u64::from(has_delta);
        let frame_limit = usize::try_from(env.flow.last_credit().min(env.slice_bytes)).unwrap_or(usize::MAX);
        let frame_limit = frame_limit.clamp(FRAME_BYTES_MIN, FRAME_BYTES);
        if weight > CHUNK_BYTES || self.weight + weight > frame_limit || self.items.len() >= FRAME_ITEMS_MAX {
            self.finish_frame(env);
        }
        self.weight += weight;
        self.key_bytes += if has_delta { key_bytes } else { 0 };
        self.items.push(DataItem { key_ref, delta, sibling_bytes: 0 });
        if weight > CHUNK_BYTES {
            self.finish_frame(env);
        }
    }

    /// Makes a frame of what was gathered, or pieces where it is too large for one.
    pub fn finish_frame(&mut self, env: &mut ExchangeEnv<'_>) {
        if self.items.is_empty() {
            return;
        }
        let (bytes, sibling_bytes) = pack_data(&self.items);
        self.items.clear();
        env.counters.ideal_bytes += (sibling_bytes + std::mem::take(&mut self.key_bytes)) as u64;
        self.weight = 0;
        if bytes.len() <= CHUNK_BYTES + FRAME_BYTES {
            return self.frames.push_back(SessionFrame::Data(bytes.into()));
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let chunk: Bytes = rest.split_to(rest.len().min(CHUNK_BYTES));
            self.frames.push_back(SessionFrame::Chunk { remaining: rest.len() as u64, bytes: chunk });
        }
    }

    /// Sends whole frames while there is credit.
    pub fn send(&mut self, env: &mut ExchangeEnv<'_>) {
        while env.byte_budget > 0 && env.flow.can_send_data() {
            let Some(frame) = self.frames.pop_front() else { return };
            env.flow.record_data_sent(frame.data_bytes());
            env.byte_budget = env.byte_budget.saturating_sub(frame.data_bytes());
            env.outgoing.push(frame);
        }
    }
}

// What a side brings to an exchange: what a search has found, or everything it holds.

/// Entries in ascending order of token and key.
#[derive(Debug)]
pub enum LocalEntries {
    /// What a search has found.
    Diff {
        /// What is left of it.
        entries: VecDeque<DiffEntry>,
        /// Whether there was more than this.
        truncated: bool,
    },
    /// All of the frozen view, a page at a time, with the entries themselves.
    FullScan {
        /// The page.
        page: VecDeque<SnapshotRow>,
        /// The token at which the next page begins.
        next_token: Option<u64>,
        /// How many entries are left, with those of the page.
        remaining: u64,
    },
}

impl LocalEntries {
    /// All of a frozen view of so many entries.
    pub fn full_scan(count: u64) -> Self {
        Self::FullScan { page: VecDeque::new(), next_token: (count > 0).then_some(0), remaining: count }
    }

    /// Whether there is more than was brought.
    pub fn is_truncated(&self) -> bool {
        matches!(self, Self::Diff { truncated: true, .. })
    }

    /// How many are left.
    pub fn remaining(&self) -> u64 {
        match self {
            Self::Diff { entries, .. } => entries.len() as u64,
            Self::FullScan { remaining, .. } => *remaining,
        }
    }

    /// Whether the next look reads another page into memory.
    pub fn needs_next_page(&self) -> bool {
        matches!(self, Self::FullScan { page, next_token: Some(_), .. } if page.is_empty())
    }

    /// Token and key of the next one.
    pub fn peek(&mut self, snapshot: &StoreSnapshot<'_>) -> Result<Option<(u64, &Key)>, SessionError> {
        match self {
            Self::Diff { entries, .. } => Ok(entries.front().map(|entry| (entry.token, &entry.key))),
            Self::FullScan { page, next_token, .. } => {
                while let Some(first_token) = next_token.filter(|_| page.is_empty()) {
                    let (rows, continuation) = snapshot
                        .read_rows(first_token, BYTES_PER_READ)
                        .map_err(|_| SessionError::SnapshotLost)?;
                    (*page, *next_token) = (rows.into(), continuation);
                }
                Ok(page.front().map(|row| (row.token, &row.key)))
            }
        }
    }

    /// Takes the next one, if there is one that was looked at.
    pub fn pop(&mut self) -> Option<SnapshotRow> {
        match self {
            Self::Diff { entries, .. } => entries
                .pop_front()
                .map(|DiffEntry { token, key, digest }| SnapshotRow { token, key, digest, stored: None }),
            Self::FullScan { page, remaining, .. } => {
                *remaining = remaining.saturating_sub(1);
                page.pop_front()
            }
        }
    }
}

// Reading many entries: one by one where they lie far apart, by the range where they lie close together.

/// Entries are read while they take about this many bytes.
const BYTES_PER_READ: usize = 512 << 10;
/// A range is read where it holds no more than so many entries for each that is wanted.
const RANGE_READ_AMPLIFICATION_MAX: u64 = 3;
/// Fewer are read one by one.
const RANGE_READ_KEYS_MIN: usize = 16;

/// What is held under these keys, fastest where they ascend by token and key; perhaps only under the first of them, but
/// at least under one. `held` is about how many entries the store holds.
pub fn read_entries(
    store: &Store,
    positions: &[(u64, Key)],
    entry_count: u64,
) -> Result<Vec<Option<StoredEntry>>, SessionError> {
    let (Some((first_token, _)), Some((last_token, _))) = (positions.first(), positions.last()) else {
        return Ok(Vec::new());
    };
    let key_count = positions.len() as u64;
    let estimated_rows =
        (u128::from(last_token.saturating_sub(*first_token)) * u128::from(entry_count)) >> 64;
    if positions.len() >= RANGE_READ_KEYS_MIN
        && positions.is_sorted()
        && estimated_rows <= u128::from(key_count * RANGE_READ_AMPLIFICATION_MAX)
    {
        let entries = read_by_range(store, positions, (*first_token, *last_token))?;
        if !entries.is_empty() {
            return Ok(entries);
        }
    }
    let keys: Vec<Key> = positions.iter().map(|(_, key)| key.clone()).collect();
    store.get_many(&keys, BYTES_PER_READ).map_err(SessionError::Store)
}

fn read_by_range(
    store: &Store,
    positions: &[(u64, Key)],
    (first_token, last_token): (u64, u64),
) -> Result<Vec<Option<StoredEntry>>, SessionError> {
    let rows_max = positions.len() * (RANGE_READ_AMPLIFICATION_MAX as usize + 1);
    let range = store
        .read_range(None, first_token, last_token, BYTES_PER_READ, rows_max)
        .map_err(SessionError::Store)?;
    let mut rows = range.rows.into_iter().map(|(key, stored)| (key.token().0, key, stored)).peekable();
    let mut entries = Vec::with_capacity(positions.len());
    for (token, key) in positions {
        while rows.next_if(|(row_token, row_key, _)| (*row_token, row_key) < (*token, key)).is_some() {}
        match rows.peek() {
            Some((_, row_key, _)) if row_key == key => entries.push(rows.next().map(|(_, _, stored)| stored)),
            Some(_) => entries.push(None),
            // What lies behind the bound was not read.
            None if range.has_more => break,
            None => entries.push(None),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use model::{Context, DigestKey, Dot, Entry, Expiry, Hlc, Sibling, WriterId};
    use storage::{GcBounds, MemoryEngine};

    use super::*;

    #[test]
    fn reads_unsorted_keys() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let mut entry = Entry::default();
        entry.write(&Context::default(), Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) }, None);
        let mut positions = Vec::new();
        for n in 0..100 {
            let key = Key::new(format!("key {n}")).unwrap();
            store.merge(&[(key.clone(), entry.clone())]).unwrap();
            positions.push((key.token().0, key));
        }
        positions.sort();
        positions.reverse();
        assert!(read_entries(&store, &positions, 0).unwrap().iter().all(Option::is_some));
    }

    #[test]
    fn range_and_point_reads_agree() {
        let store =
            Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
                .unwrap();
        let mut rows: Vec<(u64, Key)> =
            (0..600).map(|n| Key::new(format!("key {n}")).unwrap()).map(|key| (key.token().0, key)).collect();
        rows.sort();
        for (n, (_, key)) in rows.iter().enumerate().filter(|(n, _)| n % 7 != 0) {
            let dot = Dot { hlc: Hlc::new(n as u64 + 1, 0), writer: WriterId(1) };
            let mut entry = Entry::default();
            let value = Bytes::from(vec![n as u8; n * 5]);
            entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
            store.merge(&[(key.clone(), entry)]).unwrap();
        }
        let point_reads: Vec<Option<Entry>> = rows.iter().map(|(_, key)| store.get(key).unwrap()).collect();
        for step in [1, 2, 5] {
            let positions: Vec<(u64, Key)> = rows.iter().step_by(step).cloned().collect();
            let expected: Vec<Option<Entry>> = point_reads.iter().step_by(step).cloned().collect();
            for entry_count in [0, 512, u64::MAX] {
                let mut actual = Vec::new();
                while actual.len() < positions.len() {
                    let batch = read_entries(&store, &positions[actual.len()..], entry_count).unwrap();
                    assert!(!batch.is_empty());
                    actual.extend(batch.into_iter().map(|stored| stored.map(|stored| stored.entry)));
                }
                assert_eq!(actual, expected, "each {step}th of {entry_count}");
            }
        }
    }
}
