//! The exchange phase of an anti-entropy session, in which each side sends the data that the other lacks.
//!
//! It follows the *diff*, which locates the differing keys in a snapshot of each side's store. The exchange
//! runs in *steps*: calls of [`Exchange::poll`] that each do a bounded amount of work.
//!
//! The *offerer* sends its differing keys, each with a summary of its entry. These *offers* are sorted by
//! *position*: by token (the key's hash) and then by key. The *requester* merge-joins these offers with its
//! own differing keys, so it knows both versions of each key. It immediately sends the data that the offerer
//! lacks, and requests the data that it lacks itself.
//!
//! A session ends with a check: each side subtracts the digests of the differing keys from the Merkle root of
//! its snapshot, and the results must match. Both sides must therefore know all differing keys. So if the
//! requester has a differing key that was not offered, it sends that key even if it has no data to send with
//! it. Keys are always compared in full, never by token alone.
//!
//! | Module | Contents |
//! |---|---|
//! | `offerer` | The side that sends offers and answers requests |
//! | `requester` | The side that receives offers and sends requests |
//! | `handoff` | Both sides of the delivery of hints, which needs no diff |
//! | `local_entries` | Iterates over the local entries that take part in the exchange |
//! | `entry_cache` | Keeps the offered entries until they are requested |
//! | This module | Shared code: framing data and batched reads |
//!
//! Only one side sends offers, to save traffic. With 128-byte values, offers from both sides would add 50% to
//! the size of the data.

mod entry_cache;
mod handoff;
mod local_entries;
mod offerer;
mod requester;

use std::collections::VecDeque;

use bytes::Bytes;
pub use handoff::Handoff;
pub use local_entries::{DIFF_ENTRIES_MAX, LocalEntries, UnitScan};
use model::{Delta, DeltaSibling, Entry, EntrySummary, Key};
pub use offerer::Offerer;
pub use requester::Requester;
use storage::{Store, StoreSnapshot, StoredEntry, UnverifiedRecord};

use super::flow::FlowControl;
use super::frames::{CloseFrame, Offers, SessionFrame};
use super::packed::{DataItem, EntryRequest};
use super::{SessionCounters, SessionError, TransferOptions};
use crate::repair::session::packed::records::pack_records;
use crate::repair::session::packed::{KeyRef, ValueHashes, pack_data};
use crate::stability::{MergeFilter, split_siblings};

/// The number of offers or requests sent per frame.
const OFFERS_PER_FRAME: usize = 1_024;
/// A frame of offers or requests ends once its summaries name this many siblings and writers. A hash or a set can have
/// thousands, so a limit on keys alone does not keep the frame within the size that the transport accepts.
const SUMMARY_ITEMS_PER_FRAME: usize = 32_768;
/// The number of entries in one batched read.
const ENTRIES_PER_READ: usize = 512;
/// The maximum number of entries read in one step, so that the node's other work is not delayed for long.
const ENTRIES_PER_STEP: usize = 1_024;

/// The approximate size limit of one batched read.
const BYTES_PER_READ: usize = 512 << 10;

/// A key whose current entry is needed.
struct EntryLookup<'a> {
    key: &'a Key,
    /// The key's token, and its entry if a scan of the snapshot has already read it.
    scanned: Option<(u64, &'a StoredEntry)>,
}

/// The inputs and outputs of one step of an exchange.
pub struct ExchangeEnv<'a> {
    pub store: &'a Store,
    pub snapshot: StoreSnapshot<'a>,
    pub flow: &'a mut FlowControl,
    pub counters: &'a mut SessionCounters,
    /// The number of data bytes that can still be sent in this step. The last frame may exceed this budget.
    pub byte_budget: u64,
    /// The initial `byte_budget` of this step, which also limits the frame size.
    pub initial_byte_budget: u64,
    /// The frames to send, in order.
    pub outgoing: Vec<SessionFrame>,
    /// The number of entries that can still be read in this step.
    pub entry_budget: usize,
    pub options: TransferOptions,
    /// Whether this step read an entry that is newer than the snapshot, and so may not be durable yet.
    pub has_read_newer_entry: bool,
    /// Decides which siblings are merged, and which are orphans.
    pub merge_filter: MergeFilter,
    /// The *orphans* to move to the quarantine file. An orphan is an old local sibling (a value) that an
    /// up-to-date peer has never seen. The quarantine file keeps such values for an operator to inspect.
    pub orphans: Vec<(Key, Entry)>,
}

/// The data received for one key. A *delta* is the part of the peer's entry that the local node lacks.
#[derive(Debug)]
pub struct ReceivedDelta {
    pub key: Key,
    pub delta: Delta,
    pub coverage: DeltaCoverage,
}

/// How much of the peer's entry a delta describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeltaCoverage {
    /// The delta has only the parts that the local node lacked.
    MissingOnly,
    /// The delta describes the peer's whole entry. If the delta omits a sibling, the peer does not store that
    /// sibling.
    Complete,
    /// Like `Complete`, but sent in reply to data from this node. The peer may have merged that data before
    /// replying, so the delta's causal context does not show which writes the peer had seen before the
    /// session.
    CompleteReply,
}

impl ReceivedDelta {
    /// Returns a summary of the peer's entry, if the delta describes all of it.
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
        options: TransferOptions,
        merge_filter: MergeFilter,
    ) -> Self {
        Self {
            store,
            snapshot,
            flow,
            counters,
            byte_budget,
            initial_byte_budget: byte_budget,
            outgoing: Vec::new(),
            entry_budget: ENTRIES_PER_STEP,
            options,
            has_read_newer_entry: false,
            merge_filter,
            orphans: Vec::new(),
        }
    }
}

impl ExchangeEnv<'_> {
    /// Returns the target size of a data frame.
    fn frame_bytes(&self) -> usize {
        let limit = usize::try_from(self.flow.last_grant_bytes().min(self.initial_byte_budget));
        limit.unwrap_or(usize::MAX).clamp(FRAME_BYTES_MIN, FRAME_BYTES)
    }

    /// Returns the current entries of the keys, in order, and stops at a size limit. Unless `lookups` is empty,
    /// there is at least one result. A scanned entry is reused unless its key has changed since the snapshot.
    fn current_entries(&self, lookups: &[EntryLookup<'_>]) -> Result<Vec<Option<StoredEntry>>, SessionError> {
        let scanned_keys: Vec<(u64, &[u8])> =
            lookups.iter().filter_map(|lookup| Some((lookup.scanned?.0, lookup.key.as_bytes()))).collect();
        let mut unchanged = match scanned_keys.is_empty() {
            true => Vec::new().into_iter(),
            false => self.snapshot.are_unchanged(&scanned_keys).into_iter(),
        };
        let mut bytes = 0;
        let reusable: Vec<Option<&StoredEntry>> = lookups
            .iter()
            .map(|lookup| lookup.scanned.filter(|_| unchanged.next() == Some(true)).map(|(_, entry)| entry))
            .take_while(|reusable| {
                let fits = bytes < BYTES_PER_READ;
                bytes += reusable.map_or(0, |stored| stored.entry.estimated_size());
                fits
            })
            .collect();
        let unread = lookups.iter().zip(&reusable).filter(|(_, entry)| entry.is_none());
        let unread_keys: Vec<Key> = unread.map(|(lookup, _)| lookup.key.clone()).collect();
        let mut read =
            self.store.get_many(&unread_keys, BYTES_PER_READ).map_err(SessionError::Store)?.into_iter();
        let next_entry = |reusable: Option<&StoredEntry>| {
            reusable.map_or_else(|| read.next(), |stored| Some(Some(stored.clone())))
        };
        Ok(reusable.into_iter().map_while(next_entry).collect())
    }

    /// Extracts the `Entry` from `current`, which was read from the store. Sets `has_read_newer_entry` if the
    /// entry has changed since the snapshot. An unchanged entry is durable, because the session waited for
    /// the snapshot to be durable.
    pub fn extract_entry(
        &mut self,
        snapshot_digest: Option<u128>,
        current: Option<StoredEntry>,
    ) -> Option<Entry> {
        self.has_read_newer_entry |= current.as_ref().map(|stored| stored.digest) != snapshot_digest;
        current.map(|stored| stored.entry)
    }

    /// Returns the part of `entry` that a peer with this summary lacks.
    pub fn delta_for(&self, entry: Entry, remote_summary: &EntrySummary) -> Option<Delta> {
        let mut delta = entry.into_delta_for(remote_summary)?;
        if !self.options.sends_ttl_updates {
            for sibling in
                delta.siblings.iter_mut().filter(|sibling| remote_summary.sibling(sibling.dot()).is_some())
            {
                *sibling = DeltaSibling::Reference(sibling.dot());
            }
        }
        Some(delta)
    }

    /// Moves any orphaned siblings of `entry` to `orphans`, and returns the rest of the entry.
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

/// The result of one step of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangePoll {
    /// More work can be done as soon as the rate limit for repair allows it.
    MoreWork,
    /// The exchange is waiting for the peer.
    WaitingForPeer,
}

/// The local side of an exchange.
#[derive(Debug)]
pub enum Exchange {
    Offerer(Box<Offerer>),
    Requester(Box<Requester>),
    Handoff(Box<Handoff>),
}

impl Exchange {
    /// Runs one step. The step ends when a budget or the peer's flow-control credit runs out, or when the
    /// peer must act.
    pub fn poll(&mut self, env: &mut ExchangeEnv<'_>) -> Result<ExchangePoll, SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.poll(env),
            Self::Requester(requester) => requester.poll(env),
            Self::Handoff(handoff) => Ok(handoff.poll(env)),
        }
    }

    /// Returns the close frame, once this side has sent all of its data.
    pub fn close_frame(&self) -> Option<CloseFrame> {
        match self {
            Self::Offerer(offerer) => offerer.close_frame(),
            Self::Requester(requester) => requester.close_frame(),
            Self::Handoff(handoff) => handoff.close_frame(),
        }
    }

    pub fn handle_offers(&mut self, offers: Offers, flow: &mut FlowControl) -> Result<(), SessionError> {
        match self {
            Self::Offerer(_) => Err(SessionError::Protocol("offers from the requester")),
            Self::Requester(requester) => requester.handle_offers(offers, flow),
            Self::Handoff(_) => Err(SessionError::Protocol("offers in a handoff")),
        }
    }

    pub fn handle_requests(&mut self, requests: Vec<EntryRequest>) -> Result<(), SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.handle_requests(requests),
            Self::Requester(_) => Err(SessionError::Protocol("requests from the offerer")),
            Self::Handoff(_) => Err(SessionError::Protocol("requests in a handoff")),
        }
    }

    /// Determines which key each received item refers to, and returns the keys with their deltas.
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
            Self::Handoff(_) => return Err(SessionError::Protocol("hints that are not records")),
        };
        let non_empty = received.iter().filter(|item| item.delta != Delta::default());
        let key_bytes: usize = non_empty.map(|item| item.key.as_bytes().len()).sum();
        // `ideal_bytes` is the size of the transfer without protocol overhead.
        counters.ideal_bytes += (sibling_bytes + key_bytes) as u64;
        Ok(received)
    }

    pub fn handle_peer_close(&mut self) -> Result<(), SessionError> {
        match self {
            Self::Offerer(offerer) => offerer.handle_peer_close(),
            Self::Requester(requester) => requester.handle_peer_close(),
            Self::Handoff(_) => Ok(()),
        }
    }

    /// Returns the number of entries still to be exchanged, if this side knows it.
    pub fn remaining_entries(&self) -> Option<u64> {
        match self {
            Self::Offerer(offerer) => offerer.remaining_entries(),
            Self::Requester(requester) => requester.remaining_entries(),
            Self::Handoff(handoff) => handoff.remaining_entries(),
        }
    }
}

// Framing of outgoing data.

/// The target size of a data frame. Frames are smaller if either side is throttled.
const FRAME_BYTES: usize = 128 << 10;
/// The lower bound on the target size when either side is throttled.
const FRAME_BYTES_MIN: usize = 16 << 10;
const FRAME_ITEMS_MAX: usize = 4_096;
/// An entry larger than this gets its own frame, which is split into chunks of this size if necessary.
const CHUNK_BYTES: usize = 512 << 10;

/// Returns how many of the first summaries fill a frame of offers or requests, or `None` if all of them do not.
fn full_frame_length<'a>(summaries: impl Iterator<Item = &'a EntrySummary>) -> Option<usize> {
    let mut item_count = 0;
    summaries.zip(1..).find_map(|(summary, length)| {
        item_count += summary.siblings.len() + summary.context.writer_count();
        (length == OFFERS_PER_FRAME || item_count >= SUMMARY_ITEMS_PER_FRAME).then_some(length)
    })
}

/// Buffers outgoing data items and packs them into frames.
#[derive(Debug, Default)]
pub struct Outbox {
    items: Vec<DataItem>,
    /// The estimated encoded size of `items`.
    buffered_bytes: usize,
    /// The total key length of the `items` that carry data. It counts towards `SessionCounters::ideal_bytes`.
    key_bytes: usize,
    frames: VecDeque<SessionFrame>,
}

impl Outbox {
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.frames.is_empty()
    }

    /// Returns whether a finished frame is waiting to be sent.
    pub fn has_unsent_frames(&self) -> bool {
        !self.frames.is_empty()
    }

    /// Adds one key, with its delta if there is data to send. `key_bytes` is the length of the key.
    pub fn push(
        &mut self,
        key_bytes: usize,
        key_ref: KeyRef,
        delta: Option<Delta>,
        env: &mut ExchangeEnv<'_>,
    ) {
        let has_delta = delta.is_some();
        let delta = delta.unwrap_or_default();
        let item_bytes = delta.estimated_size() + key_bytes;
        env.counters.entries_sent += u64::from(has_delta);
        if item_bytes > CHUNK_BYTES
            || self.buffered_bytes + item_bytes > env.frame_bytes()
            || self.items.len() >= FRAME_ITEMS_MAX
        {
            self.finish_frame(env);
        }
        self.buffered_bytes += item_bytes;
        self.key_bytes += if has_delta { key_bytes } else { 0 };
        // Only the receiver fills in `sibling_bytes`, when it unpacks the item.
        self.items.push(DataItem { key_ref, delta, sibling_bytes: 0 });
        if item_bytes > CHUNK_BYTES {
            self.finish_frame(env);
        }
    }

    /// Adds a record frame, after any buffered items.
    pub fn push_records(&mut self, records: &[UnverifiedRecord<'_>], env: &mut ExchangeEnv<'_>) {
        if records.is_empty() {
            return;
        }
        self.finish_frame(env);
        let (bytes, payload_bytes) = pack_records(records);
        env.counters.entries_sent += records.len() as u64;
        env.counters.unverified_entries_sent += records.len() as u64;
        env.counters.ideal_bytes += payload_bytes as u64;
        self.frames.push_back(SessionFrame::Data(bytes));
    }

    /// Packs the buffered items into a frame, or into chunks if they are too large for one frame.
    pub fn finish_frame(&mut self, env: &mut ExchangeEnv<'_>) {
        if self.items.is_empty() {
            return;
        }
        let (bytes, sibling_bytes) = pack_data(&self.items, ValueHashes::PerFrame);
        self.items.clear();
        env.counters.ideal_bytes += (sibling_bytes + std::mem::take(&mut self.key_bytes)) as u64;
        self.buffered_bytes = 0;
        if bytes.len() <= CHUNK_BYTES + FRAME_BYTES {
            return self.frames.push_back(SessionFrame::Data(bytes));
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let chunk: Bytes = rest.split_to(rest.len().min(CHUNK_BYTES));
            self.frames.push_back(SessionFrame::Chunk { remaining: rest.len() as u64, bytes: chunk });
        }
    }

    /// Sends finished frames until the credit or the byte budget runs out.
    pub fn send(&mut self, env: &mut ExchangeEnv<'_>) {
        while env.byte_budget > 0 && env.flow.can_send_data() {
            let Some(frame) = self.frames.pop_front() else { return };
            env.flow.record_data_sent(frame.data_bytes());
            env.byte_budget = env.byte_budget.saturating_sub(frame.data_bytes());
            env.outgoing.push(frame);
        }
    }
}
