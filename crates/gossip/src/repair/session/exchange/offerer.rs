//! The offerer's side of an *exchange*, the phase of a repair session that transfers the differing entries.
//!
//! The *offerer* sends one *offer* (a key and a summary of its entry) for each differing key. The peer,
//! called the *requester*, requests the entries that it needs and sends the data that the offerer lacks. Data
//! is sent as *deltas*, the parts of entries that the receiver lacks. A side *closes* when it has nothing
//! more to send.

use std::collections::VecDeque;

use merkle::{RangeDigest, RootRemainder, SnapshotReader};
use model::{Delta, Entry, EntrySummary, Key};
use storage::{RecordBatch, SnapshotRow, StoreSnapshot};

use super::super::frames::{CloseFrame, Offers, SessionFrame};
use super::super::packed::{DataItem, EntryRequest, KeyRef, Offer, pack_offers};
use super::super::{DiffEntry, SessionCounters, SessionError};
use super::entry_cache::EntryCache;
use super::{
    DeltaCoverage, ENTRIES_PER_READ, EntryLookup, ExchangeEnv, ExchangePoll, OFFERS_PER_FRAME, Outbox,
    ReceivedDelta, UnitScan, full_frame_length,
};
use crate::stability::MergeFilter;

/// The offerer stops sending offers while this many replies are pending.
const PENDING_REPLIES_MAX: usize = 8 * OFFERS_PER_FRAME;

/// A key for which the offerer still has to send data to the requester.
#[derive(Debug)]
struct PendingReply {
    key: Key,
    /// The index of the key's offer, if it was offered.
    offer_index: Option<usize>,
    /// The entry's digest in the snapshot, or `None` if the snapshot lacks the key.
    digest: Option<u128>,
    /// How the reply identifies the key on the wire.
    key_ref: KeyRef,
    remote_summary: EntrySummary,
    /// Whether the reply must describe the whole entry, or state that the key has no entry. A peer that is
    /// *behind* (its data may be outdated) needs such a reply to learn which of its old siblings to remove.
    needs_whole_entry: bool,
}

/// The state of the side that sends offers.
#[derive(Debug)]
pub struct Offerer {
    /// The differing keys that are known so far.
    entries: Vec<DiffEntry>,
    /// The scan that adds to `entries`, until it is finished.
    unit_scan: Option<UnitScan>,
    scanned_entries: EntryCache,
    is_truncated: bool,
    /// Whether this node receives a bulk transfer. If so, `entries` has all of the snapshot's keys that the peer may
    /// send, and the snapshot is not read again.
    is_bulk_receiver: bool,
    offered_count: usize,
    all_offers_sent: bool,
    offer_batch: Vec<Offer>,
    pending_replies: VecDeque<PendingReply>,
    /// The index of the first offer that the peer can still request.
    request_cursor: usize,
    /// The index of the first offer for which the peer can still send data.
    data_cursor: usize,
    last_received_position: Option<(u64, Key)>,
    /// The number of keys that the peer can still send without an offer. It starts at the peer's entry count.
    unoffered_keys_left: u64,
    outbox: Outbox,
    /// The snapshot's root digest minus the digests of the differing keys found so far. This remainder covers
    /// the keys that should be equal on both sides. At the end, the sides compare their remainders to verify
    /// that they missed no key.
    remainder: RootRemainder,
    peer_closed: bool,
    closed: bool,
}

impl Offerer {
    /// Creates an offerer for `entries`, which must be sorted by token (key hash) and key.
    /// `is_truncated` means that keys other than `entries` may differ too. If the snapshot is empty, no
    /// offer frame is sent.
    pub fn new(
        entries: Vec<DiffEntry>,
        is_truncated: bool,
        snapshot_root: RangeDigest,
        remote_entry_count: u64,
    ) -> Self {
        Self {
            entries,
            unit_scan: None,
            scanned_entries: EntryCache::default(),
            is_truncated,
            is_bulk_receiver: false,
            offered_count: 0,
            all_offers_sent: snapshot_root.is_zero(),
            offer_batch: Vec::new(),
            pending_replies: VecDeque::new(),
            request_cursor: 0,
            data_cursor: 0,
            last_received_position: None,
            unoffered_keys_left: remote_entry_count,
            outbox: Outbox::default(),
            remainder: RootRemainder::new(snapshot_root),
            peer_closed: false,
            closed: false,
        }
    }

    /// Creates an offerer for the entries that `scan` will find.
    pub fn for_units(scan: UnitScan, snapshot_root: RangeDigest, remote_entry_count: u64) -> Self {
        Self { unit_scan: Some(scan), ..Self::new(Vec::new(), false, snapshot_root, remote_entry_count) }
    }

    /// Creates an offerer for a node whose store is nearly empty and is about to receive a bulk transfer.
    /// `entries` is the whole snapshot from `first_token` on. The offerer never reads the snapshot again, because
    /// the transfer makes more changes than a snapshot can track.
    pub fn for_bulk_transfer(
        entries: Vec<DiffEntry>,
        first_token: u64,
        snapshot_root: RangeDigest,
        remote_entry_count: u64,
    ) -> Self {
        Self {
            is_bulk_receiver: true,
            ..Self::new(entries, first_token > 0, snapshot_root, remote_entry_count)
        }
    }

    pub fn close_frame(&self) -> Option<CloseFrame> {
        self.closed.then_some(CloseFrame { remainder: self.remainder.digest(), truncated: self.is_truncated })
    }

    /// Returns the number of entries that are still to be sent, or `None` while the peer can still request
    /// more.
    pub fn remaining_entries(&self) -> Option<u64> {
        let is_count_final = self.all_offers_sent && self.peer_closed;
        is_count_final.then_some(self.pending_replies.len() as u64)
    }

    pub fn handle_peer_close(&mut self) -> Result<(), SessionError> {
        if !self.all_offers_sent {
            return Err(SessionError::Protocol("close frame before the last offer"));
        }
        self.peer_closed = true;
        Ok(())
    }

    pub fn handle_requests(&mut self, requests: Vec<EntryRequest>) -> Result<(), SessionError> {
        for EntryRequest { skipped_offers, summary: remote_summary } in requests {
            let (index, diff_entry) =
                offer_at(&self.entries, self.offered_count, self.request_cursor, skipped_offers)
                    .ok_or(SessionError::Protocol("request for an unknown offer"))?;
            self.request_cursor = index + 1;
            self.pending_replies.push_back(PendingReply {
                key: diff_entry.key.clone(),
                offer_index: Some(index),
                digest: Some(diff_entry.digest),
                key_ref: KeyRef::NextRequested,
                remote_summary,
                needs_whole_entry: false,
            });
        }
        Ok(())
    }

    pub fn handle_data(
        &mut self,
        items: Vec<DataItem>,
        snapshot: &StoreSnapshot<'_>,
        merge_filter: MergeFilter,
        counters: &mut SessionCounters,
    ) -> Result<Vec<ReceivedDelta>, SessionError> {
        let mut received = Vec::with_capacity(items.len());
        for DataItem { key_ref, delta, .. } in items {
            let (key, was_offered) = match key_ref {
                // `skipped` is the number of offers between the previous referenced offer and this one.
                KeyRef::Offered(skipped) => {
                    let (index, diff_entry) =
                        offer_at(&self.entries, self.offered_count, self.data_cursor, skipped)
                            .ok_or(SessionError::Protocol("data for an unknown offer"))?;
                    self.data_cursor = index + 1;
                    (diff_entry.key.clone(), true)
                }
                KeyRef::Explicit(key) => (key, false),
                KeyRef::NextRequested => {
                    return Err(SessionError::Protocol("reply to a request that was not sent"));
                }
            };
            let position = (key.token().0, key.clone());
            if self.last_received_position.as_ref().is_some_and(|last| *last >= position) {
                return Err(SessionError::Protocol("data out of order"));
            }
            if !was_offered {
                self.handle_unoffered_key(position.0, &key, &delta, snapshot, merge_filter)?;
                counters.differing_keys += 1;
            }
            self.last_received_position = Some(position);
            received.push(ReceivedDelta { key, delta, coverage: DeltaCoverage::Complete });
        }
        Ok(received)
    }

    /// Accepts a whole record frame if none of its keys needs a reply or a lookup, and if `admit` agrees. Otherwise
    /// returns false, and the caller must pass its items to [`Offerer::handle_data`].
    pub fn try_accept_records(&mut self, batch: &RecordBatch, admit: impl FnOnce() -> bool) -> bool {
        let Some([first, last]) = batch.bounds() else { return false };
        let next_offer = self.entries.partition_point(|entry| (entry.token, entry.key.as_bytes()) < first);
        let is_accepted = self.is_bulk_receiver
            && self
                .last_received_position
                .as_ref()
                .is_none_or(|(token, key)| (*token, key.as_bytes()) < first)
            && self.entries.get(next_offer).is_none_or(|entry| last < (entry.token, entry.key.as_bytes()))
            && batch.len() as u64 <= self.unoffered_keys_left
            && admit();
        if is_accepted {
            self.unoffered_keys_left -= batch.len() as u64;
            self.last_received_position = Key::new(last.1.to_vec()).ok().map(|key| (last.0, key));
        }
        is_accepted
    }

    /// Handles data for a key that only the requester found to differ.
    fn handle_unoffered_key(
        &mut self,
        token: u64,
        key: &Key,
        delta: &Delta,
        snapshot: &StoreSnapshot<'_>,
        merge_filter: MergeFilter,
    ) -> Result<(), SessionError> {
        let offer_index = self
            .entries
            .binary_search_by(|diff_entry| (diff_entry.token, &diff_entry.key).cmp(&(token, key)));
        if offer_index.is_ok() {
            return Err(SessionError::Protocol("explicit key for an offered entry"));
        }
        if self.unit_scan.is_some() && offer_index == Err(self.entries.len()) {
            return Err(SessionError::Protocol("explicit key ahead of the offers"));
        }
        self.unoffered_keys_left = self
            .unoffered_keys_left
            .checked_sub(1)
            .ok_or(SessionError::Protocol("more entries than announced"))?;
        let needs_whole_entry = merge_filter.needs_whole_entry_reply(delta);
        if self.is_bulk_receiver && !needs_whole_entry {
            return Ok(());
        }
        let digest = match self.is_bulk_receiver {
            true => None,
            false => snapshot.entry_digest(token, key.as_bytes()).map_err(|_| SessionError::SnapshotLost)?,
        };
        self.remainder.exclude(digest);
        if digest.is_some() || needs_whole_entry {
            // Reply if the peer needs the whole entry, or if the key exists locally. The search for
            // differences can miss a local key, because it compares truncated digests, which can collide.
            let remote_summary = delta.summary(&Entry::default());
            let (key, key_ref) = (key.clone(), KeyRef::Explicit(key.clone()));
            self.pending_replies.push_back(PendingReply {
                key,
                offer_index: None,
                digest,
                key_ref,
                remote_summary,
                needs_whole_entry,
            });
        }
        Ok(())
    }

    pub fn poll(&mut self, env: &mut ExchangeEnv<'_>) -> Result<ExchangePoll, SessionError> {
        self.send_offers(env)?;
        self.outbox.send(env);
        while env.byte_budget > 0
            && !self.outbox.has_unsent_frames()
            && !self.pending_replies.is_empty()
            && env.entry_budget > 0
        {
            self.send_replies(env)?;
            self.outbox.send(env);
        }
        if self.pending_replies.is_empty() {
            self.outbox.finish_frame(env);
            self.outbox.send(env);
        }
        if self.all_offers_sent
            && self.peer_closed
            && self.pending_replies.is_empty()
            && self.outbox.is_empty()
        {
            self.closed = true;
        }
        let can_offer = !self.all_offers_sent
            && env.flow.can_send_offers()
            && self.pending_replies.len() < PENDING_REPLIES_MAX;
        let can_reply =
            !(self.pending_replies.is_empty() && self.outbox.is_empty()) && env.flow.can_send_data();
        Ok(if can_offer || can_reply { ExchangePoll::MoreWork } else { ExchangePoll::WaitingForPeer })
    }

    fn send_offers(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        while !self.all_offers_sent
            && env.byte_budget > 0
            && env.entry_budget > 0
            && env.flow.can_send_offers()
            && self.pending_replies.len() < PENDING_REPLIES_MAX
        {
            if self.next_frame_length().is_none() {
                self.read_offers(env)?;
            }
            let Some(length) = self.next_frame_length() else { continue };
            let is_last = self.has_read_all_offers() && length == self.offer_batch.len();
            let offers: Vec<Offer> = self.offer_batch.drain(..length).collect();
            let offered =
                self.entries.get(self.offered_count..self.offered_count + offers.len()).into_iter().flatten();
            offered.for_each(|diff_entry| self.remainder.exclude(Some(diff_entry.digest)));
            self.offered_count += offers.len();
            env.counters.differing_keys += offers.len() as u64;
            self.all_offers_sent = is_last;
            let packed = pack_offers(&offers);
            env.flow.record_offers_sent(packed.len());
            env.outgoing.push(SessionFrame::Offers(Offers {
                packed,
                is_last,
                truncated: is_last && self.is_truncated,
            }));
        }
        Ok(())
    }

    fn has_read_all_offers(&self) -> bool {
        self.unit_scan.is_none() && self.offered_count + self.offer_batch.len() >= self.entries.len()
    }

    /// Returns the number of offers in the next frame, or `None` if more must be read first.
    fn next_frame_length(&self) -> Option<usize> {
        full_frame_length(self.offer_batch.iter().map(|offer| &offer.summary))
            .or(self.has_read_all_offers().then_some(self.offer_batch.len()))
    }

    /// Adds the next differing keys to the batch of offers.
    fn read_offers(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        let start = self.offered_count + self.offer_batch.len();
        if start == self.entries.len() {
            self.scan_next_page(env)?;
        }
        let end =
            self.entries.len().min(start + (OFFERS_PER_FRAME - self.offer_batch.len()).min(ENTRIES_PER_READ));
        let batch = self.entries.get(start..end).into_iter().flatten();
        let lookups = batch.clone().zip(start..).map(|(entry, index)| self.lookup(&entry.key, Some(index)));
        let stored_entries = env.current_entries(&lookups.collect::<Vec<_>>())?;
        env.entry_budget = env.entry_budget.saturating_sub(stored_entries.len().max(1));
        for (diff_entry, stored) in batch.zip(stored_entries) {
            // `extract_entry` also records whether the entry has changed since the snapshot. If it has,
            // the session holds the offer back until the change is durable.
            let entry = env.extract_entry(Some(diff_entry.digest), stored);
            let summary = entry.map_or_else(EntrySummary::default, |entry| entry.summary());
            self.offer_batch.push(Offer { key: diff_entry.key.clone(), summary });
        }
        Ok(())
    }

    /// Adds the next page of the unit scan, if there is one, to the differing keys.
    fn scan_next_page(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        let Some(scan) = &mut self.unit_scan else { return Ok(()) };
        self.scanned_entries.trim();
        for SnapshotRow { token, key, digest, stored_entry } in
            scan.read_page(&env.snapshot, &mut env.entry_budget)?
        {
            if let Some(stored) = stored_entry {
                self.scanned_entries.push(self.entries.len(), stored);
            }
            self.entries.push(DiffEntry { token, key, digest });
        }
        self.is_truncated = scan.is_truncated();
        self.unit_scan.take_if(|scan| scan.is_finished());
        Ok(())
    }

    fn lookup<'a>(&'a self, key: &'a Key, offer_index: Option<usize>) -> EntryLookup<'a> {
        let scanned = |index: usize| Some((self.entries.get(index)?.token, self.scanned_entries.get(index)?));
        EntryLookup { key, scanned: offer_index.and_then(scanned) }
    }

    fn send_replies(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        let batch = self.pending_replies.iter().take(ENTRIES_PER_READ.min(env.entry_budget));
        let lookups: Vec<_> = batch.map(|reply| self.lookup(&reply.key, reply.offer_index)).collect();
        let stored_entries = env.current_entries(&lookups)?;
        env.entry_budget = env.entry_budget.saturating_sub(stored_entries.len());
        for stored in stored_entries {
            let Some(reply) = self.pending_replies.pop_front() else { break };
            if let Some(index) = reply.offer_index {
                self.scanned_entries.release_up_to(index);
            }
            let entry = env.extract_entry(reply.digest, stored);
            // If this node is behind, quarantine the entry's *orphans* instead of sending them. Orphans are
            // old siblings that the up-to-date peer has never seen.
            let entry = entry.map(|entry| env.remove_orphans(&reply.key, entry, &reply.remote_summary));
            let delta = match reply.needs_whole_entry {
                true => Some(entry.unwrap_or_default().to_complete_delta_for(&reply.remote_summary)),
                false => entry.and_then(|entry| env.delta_for(entry, &reply.remote_summary)),
            };
            // Every request needs a reply, even an empty one, because replies are matched to requests by
            // their order. Other keys are sent only if there is data.
            if delta.is_some() || reply.key_ref == KeyRef::NextRequested {
                self.outbox.push(reply.key.as_bytes().len(), reply.key_ref, delta, env);
            }
        }
        Ok(())
    }
}

/// Returns the index and entry of the offer at `cursor + skipped`, or `None` if that offer has not been sent.
fn offer_at(
    entries: &[DiffEntry],
    offered_count: usize,
    cursor: usize,
    skipped: u64,
) -> Option<(usize, &DiffEntry)> {
    let index = cursor.checked_add(usize::try_from(skipped).ok()?)?;
    entries.get(index).filter(|_| index < offered_count).map(|diff_entry| (index, diff_entry))
}
