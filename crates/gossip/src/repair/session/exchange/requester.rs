//! The requester's side of the exchange phase of an anti-entropy session.
//!
//! The *diff*, an earlier phase, has located the keys that differ. For each of its differing keys, the peer
//! sends an *offer*: the key and a summary of its entry. The requester merge-joins the offers with its own
//! differing keys. It sends the data that the peer lacks, and requests the data that it lacks itself. Data
//! travels as *deltas*: the parts of an entry that the receiver may lack.

use std::collections::VecDeque;

use merkle::{RangeDigest, RootRemainder, SnapshotReader};
use model::{EntrySummary, Key};
use storage::{StoreSnapshot, StoredEntry};

use super::super::SessionError;
use super::super::flow::FlowControl;
use super::super::frames::{CloseFrame, Offers, SessionFrame};
use super::super::packed::{DataItem, EntryRequest, KeyRef, Offer, pack_requests, unpack_offers};
use super::local_entries::EntrySource;
use super::{
    DeltaCoverage, ENTRIES_PER_READ, EntryLookup, ExchangeEnv, ExchangePoll, LocalEntries, OFFERS_PER_FRAME,
    Outbox, ReceivedDelta, full_frame_length,
};
use crate::stability::MergeMode;

/// Record frames have at least this many stored bytes on average, and smaller pages share a frame. After a mass delete,
/// pages hold few records, and one frame for each would fill the send queue before flow control stops the sender.
const RECORD_FRAME_BYTES_MIN: usize = 32 << 10;
/// Limits the number of small frames that may follow large ones.
const SURPLUS_BYTES_MAX: usize = 8 * RECORD_FRAME_BYTES_MIN;

/// A result row of the merge join: a key that the local diff reported, that the peer offered, or both.
#[derive(Debug)]
struct JoinedKey {
    token: u64,
    key: Key,
    /// The entry's digest in the snapshot, or `None` if the snapshot lacks the key.
    snapshot_digest: Option<u128>,
    /// The index of the offer and the summary of the offerer's entry, or `None` if the key was not offered.
    offer: Option<(u64, EntrySummary)>,
    /// The entry in the snapshot, if the scan has read it.
    stored_entry: Option<StoredEntry>,
}

/// The state of the side that receives offers.
#[derive(Debug)]
pub struct Requester {
    local_entries: LocalEntries,
    offers: VecDeque<(u64, Offer)>,
    last_offered_position: Option<(u64, Key)>,
    /// The number of unprocessed offers in each received frame.
    unprocessed_offers_per_frame: VecDeque<usize>,
    all_offers_received: bool,
    /// Whether the peer had more differing keys than it could offer in one session.
    offers_truncated: bool,
    /// The number of offers processed so far.
    next_offer_index: u64,
    /// One past the index of the last offer for which data was sent. The next data item encodes its offer's
    /// index relative to this cursor.
    data_cursor: u64,
    /// One past the index of the last offer that was requested. The next request encodes its offer's index
    /// relative to this cursor.
    request_cursor: u64,
    joined_keys: VecDeque<JoinedKey>,
    unsent_requests: Vec<EntryRequest>,
    /// The requested keys that are still waiting for a reply.
    pending_requests: VecDeque<Key>,
    /// The number of unrequested replies that the peer may still send. When this side sends a key that was
    /// not offered, the peer may reply once with its own data for that key.
    unrequested_replies_allowed: u64,
    outbox: Outbox,
    /// The bytes by which the recent record frames have exceeded their minimum size.
    surplus_bytes: usize,
    /// The snapshot's root minus the digests of the differing keys so far. The two sides compare their
    /// remainders at the end. Equal remainders show that the diff missed no key.
    remainder: RootRemainder,
    /// Whether this side only receives.
    is_pull: bool,
    is_finished: bool,
}

impl Requester {
    /// Creates a requester. `expects_offers` is false if the peer's snapshot is empty, because such a peer
    /// sends no offer frame.
    pub fn new(local_entries: LocalEntries, snapshot_root: RangeDigest, expects_offers: bool) -> Self {
        Self {
            local_entries,
            offers: VecDeque::new(),
            last_offered_position: None,
            unprocessed_offers_per_frame: VecDeque::new(),
            all_offers_received: !expects_offers,
            offers_truncated: false,
            next_offer_index: 0,
            data_cursor: 0,
            request_cursor: 0,
            joined_keys: VecDeque::new(),
            unsent_requests: Vec::new(),
            pending_requests: VecDeque::new(),
            unrequested_replies_allowed: 0,
            outbox: Outbox::default(),
            surplus_bytes: 0,
            remainder: RootRemainder::new(snapshot_root),
            is_pull: false,
            is_finished: false,
        }
    }

    /// Creates a requester that sends no entries.
    pub fn for_pull(snapshot_root: RangeDigest, expects_offers: bool) -> Self {
        let local_entries = LocalEntries::listed(Vec::new(), /* is_truncated */ true);
        Self { is_pull: true, ..Self::new(local_entries, snapshot_root, expects_offers) }
    }

    pub fn close_frame(&self) -> Option<CloseFrame> {
        let truncated = self.local_entries.is_truncated() || self.offers_truncated;
        self.is_finished.then_some(CloseFrame { remainder: self.remainder.digest(), truncated })
    }

    pub fn remaining_entries(&self) -> Option<u64> {
        let remaining = self.local_entries.remaining()
            + self.joined_keys.len() as u64
            + self.pending_requests.len() as u64;
        self.all_offers_received.then_some(remaining)
    }

    pub fn handle_peer_close(&self) -> Result<(), SessionError> {
        let all_requests_answered = self.is_finished && self.pending_requests.is_empty();
        if all_requests_answered {
            Ok(())
        } else {
            Err(SessionError::Protocol("close frame with requests unanswered"))
        }
    }

    pub fn handle_offers(&mut self, offers: Offers, flow: &mut FlowControl) -> Result<(), SessionError> {
        flow.record_offers_received(offers.packed.len())?;
        if self.all_offers_received {
            return Err(SessionError::Protocol("offers after the last offer frame"));
        }
        let items = unpack_offers(offers.packed).map_err(SessionError::Unpack)?;
        if items.is_empty() && !offers.is_last {
            return Err(SessionError::Protocol("empty offer frame"));
        }
        self.unprocessed_offers_per_frame.push_back(items.len());
        for offer in items {
            let position = (offer.key.token().0, offer.key.clone());
            if self.last_offered_position.as_ref().is_some_and(|last| *last >= position) {
                return Err(SessionError::Protocol("offers out of order"));
            }
            self.last_offered_position = Some(position.clone());
            self.offers.push_back((position.0, offer));
        }
        self.all_offers_received = offers.is_last;
        self.offers_truncated |= offers.truncated;
        Ok(())
    }

    pub fn handle_data(
        &mut self,
        items: Vec<DataItem>,
        snapshot: &StoreSnapshot<'_>,
    ) -> Result<Vec<ReceivedDelta>, SessionError> {
        let mut received = Vec::with_capacity(items.len());
        for DataItem { key_ref, delta, .. } in items {
            // A reply to a request has only the parts that this node lacks. An unrequested reply names its
            // key explicitly, and describes the peer's whole entry.
            let coverage = if matches!(key_ref, KeyRef::Explicit(_)) {
                DeltaCoverage::CompleteReply
            } else {
                DeltaCoverage::MissingOnly
            };
            let key = match key_ref {
                KeyRef::NextRequested => self
                    .pending_requests
                    .pop_front()
                    .ok_or(SessionError::Protocol("reply to a request that was not sent"))?,
                KeyRef::Explicit(key) => {
                    let snapshot_digest = snapshot
                        .entry_digest(key.token().0, key.as_bytes())
                        .map_err(|_| SessionError::SnapshotLost)?;
                    // An unrequested reply is valid only for a key that is in the local snapshot.
                    let remaining =
                        self.unrequested_replies_allowed.checked_sub(1).filter(|_| snapshot_digest.is_some());
                    self.unrequested_replies_allowed =
                        remaining.ok_or(SessionError::Protocol("unrequested data"))?;
                    key
                }
                KeyRef::Offered(_) => return Err(SessionError::Protocol("data for an unknown offer")),
            };
            received.push(ReceivedDelta { key, delta, coverage });
        }
        Ok(received)
    }

    pub fn poll(&mut self, env: &mut ExchangeEnv<'_>) -> Result<ExchangePoll, SessionError> {
        self.outbox.send(env);
        let mut join_yielded_no_keys = false;
        while env.byte_budget > 0
            && !self.outbox.has_unsent_frames()
            && env.entry_budget > 0
            && !join_yielded_no_keys
        {
            if self.local_entries.needs_page() && self.joined_keys.is_empty() {
                self.read_page(env)?;
            }
            self.join_keys(env)?;
            join_yielded_no_keys = self.joined_keys.is_empty() && !self.local_entries.needs_page();
            self.process_joined_keys(env)?;
            self.outbox.send(env);
        }
        let is_out_of_keys = join_yielded_no_keys && self.joined_keys.is_empty();
        if is_out_of_keys {
            self.outbox.finish_frame(env);
            self.outbox.send(env);
        }
        if is_out_of_keys || self.unsent_requests.len() >= OFFERS_PER_FRAME {
            self.send_requests(env);
        }
        let all_keys_joined =
            self.all_offers_received && self.offers.is_empty() && self.local_entries.peek().is_none();
        self.is_finished |= all_keys_joined && is_out_of_keys && self.outbox.is_empty();
        let has_work =
            !self.is_finished && (!is_out_of_keys || !self.outbox.is_empty()) && env.flow.can_send_data();
        Ok(if has_work { ExchangePoll::MoreWork } else { ExchangePoll::WaitingForPeer })
    }

    fn read_page(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        match self.local_entries.source {
            EntrySource::Units(ref mut scan) => scan
                .read_page(&env.snapshot, &mut env.entry_budget)
                .map(|rows| self.local_entries.set_page(rows)),
            EntrySource::FullScan { next_token: Some(first_token), .. } => {
                self.read_bulk_page(first_token, env)
            }
            EntrySource::FullScan { next_token: None, .. } | EntrySource::Listed { .. } => Ok(()),
        }
    }

    /// Reads the next page of a bulk transfer. If the peer has none of its keys, sends it as a record frame.
    /// Otherwise its entries are verified, and then joined with the offers.
    fn read_bulk_page(&mut self, first_token: u64, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        // An offered key gets a page of its own, so that the keys around it can be sent as records.
        let end = match self.offers.front() {
            Some((token, _)) if *token >= first_token => token.saturating_sub(1).max(first_token),
            _ => u64::MAX,
        };
        let page = env.snapshot.read_spans(&[(first_token, end)], env.frame_bytes());
        let page = page.map_err(|_| SessionError::SnapshotLost)?;
        let last_token = page.last_token();
        let has_no_offers =
            self.offers.front().map_or(self.all_offers_received, |(token, _)| *token > last_token);
        // A node that is behind does not send whole entries.
        let may_send_records =
            has_no_offers && env.options.sends_records && env.merge_filter.mode != MergeMode::Behind;
        // A record frame also ends the frame of the buffered items.
        let frame_count = 1 + usize::from(!self.outbox.items.is_empty());
        let bytes_min = (frame_count * RECORD_FRAME_BYTES_MIN).min(env.frame_bytes() / 2);
        let records = may_send_records.then(|| page.unverified_records()).flatten();
        let bytes =
            self.surplus_bytes + records.iter().flatten().map(|record| record.stored_len).sum::<usize>();
        let fills_frame = last_token == u64::MAX || bytes >= bytes_min;
        let Some(records) = records.filter(|_| fills_frame) else {
            self.local_entries.continue_full_scan(
                last_token,
                page.verify().map_err(|_| SessionError::SnapshotLost)?,
                0,
            );
            env.entry_budget =
                env.entry_budget.saturating_sub(usize::from(self.local_entries.peek().is_none()));
            return Ok(());
        };
        self.surplus_bytes = bytes.saturating_sub(bytes_min).min(SURPLUS_BYTES_MAX);
        for record in &records {
            self.remainder.exclude(Some(record.snapshot_digest));
            env.has_read_newer_entry |= record.digest != record.snapshot_digest;
        }
        let count = records.len() as u64;
        env.entry_budget = env.entry_budget.saturating_sub(records.len().max(1));
        env.counters.differing_keys += count;
        self.unrequested_replies_allowed += count;
        self.outbox.push_records(&records, env);
        self.local_entries.continue_full_scan(last_token, Vec::new(), count);
        Ok(())
    }

    /// Merge-joins the local entries with the offers received so far.
    fn join_keys(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        while self.joined_keys.len() < ENTRIES_PER_READ {
            // The next page is read once the joined keys are finished, so that only one is in memory at a time.
            if self.local_entries.needs_page() {
                break;
            }
            let local_entry = self.local_entries.peek();
            let offer = self.offers.front();
            let order = match (local_entry, offer) {
                (None, None) => return Ok(()),
                // A later offer may still match or precede this entry.
                (Some(_), None) if !self.all_offers_received => return Ok(()),
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(local_entry), Some((token, offer))) => local_entry.cmp(&(*token, &offer.key)),
            };
            let local_entry = if order.is_le() { self.local_entries.pop() } else { None };
            let offer = if order.is_ge() { self.offers.pop_front() } else { None };
            if let Some(row) = local_entry {
                let offer = offer.map(|(_, offer)| (self.consume_offer(env.flow), offer.summary));
                self.joined_keys.push_back(JoinedKey {
                    token: row.token,
                    key: row.key,
                    snapshot_digest: Some(row.digest),
                    stored_entry: row.stored_entry,
                    offer,
                });
            } else if let Some((token, offer)) = offer {
                // Only the peer found this key. The key may still exist locally, because the diff misses a
                // key if two truncated digests collide.
                let digest = env
                    .snapshot
                    .entry_digest(token, offer.key.as_bytes())
                    .map_err(|_| SessionError::SnapshotLost)?;
                let offer_index = self.consume_offer(env.flow);
                self.joined_keys.push_back(JoinedKey {
                    token,
                    key: offer.key,
                    snapshot_digest: digest,
                    offer: Some((offer_index, offer.summary)),
                    stored_entry: None,
                });
            }
        }
        Ok(())
    }

    /// Marks the next offer as processed and returns its index. After the last offer of a frame, flow control
    /// lets the peer send another offer frame.
    fn consume_offer(&mut self, flow: &mut FlowControl) -> u64 {
        if let Some(remaining) = self.unprocessed_offers_per_frame.front_mut() {
            *remaining = remaining.saturating_sub(1);
            if *remaining == 0 {
                self.unprocessed_offers_per_frame.pop_front();
                flow.record_offers_processed();
            }
        }
        self.next_offer_index += 1;
        self.next_offer_index - 1
    }

    /// Reads the entries of the joined keys, and queues the data and requests that each key needs.
    fn process_joined_keys(&mut self, env: &mut ExchangeEnv<'_>) -> Result<(), SessionError> {
        let lookups: Vec<_> = (self.joined_keys.iter().take(env.entry_budget))
            .map(|JoinedKey { token, key, stored_entry, .. }| EntryLookup {
                key,
                scanned: stored_entry.as_ref().map(|stored| (*token, stored)),
            })
            .collect();
        for current_entry in env.current_entries(&lookups)? {
            let Some(JoinedKey { key, snapshot_digest: digest, offer, .. }) = self.joined_keys.pop_front()
            else {
                break;
            };
            env.entry_budget -= 1;
            self.remainder.exclude(digest);
            env.counters.differing_keys += 1;
            // This also notes whether the entry has changed since the snapshot, and so may not be durable.
            let entry = env.extract_entry(digest, current_entry).unwrap_or_default();
            let Some((offer_index, remote_summary)) = offer else {
                // The key was not offered, so the peer's entry is unknown. Send the whole local entry. If
                // this node is catching up, it omits *stable* values: those old enough that every member
                // should have them. If the peer lacks such a value, the value was deleted or replaced.
                self.unrequested_replies_allowed += 1;
                let delta = entry
                    .into_delta_for(&EntrySummary::default())
                    .map(|delta| env.merge_filter.strip_stable_values(delta));
                self.outbox.push(key.as_bytes().len(), KeyRef::Explicit(key), delta, env);
                continue;
            };
            // An *orphan* is a stable local sibling that an up-to-date peer has never seen. It may have been
            // deleted, so it is moved to the quarantine file instead of being sent.
            let entry = env.remove_orphans(&key, entry, &remote_summary);
            let local_summary = entry.summary();
            if !self.is_pull
                && let Some(delta) = env.delta_for(entry, &remote_summary)
            {
                let key_ref = KeyRef::Offered(offer_index - self.data_cursor);
                self.data_cursor = offer_index + 1;
                self.outbox.push(key.as_bytes().len(), key_ref, Some(delta), env);
            }
            if remote_summary.has_updates_for(&local_summary) {
                self.unsent_requests.push(EntryRequest {
                    skipped_offers: offer_index - self.request_cursor,
                    summary: local_summary,
                });
                self.request_cursor = offer_index + 1;
                self.pending_requests.push_back(key);
            }
        }
        Ok(())
    }

    fn send_requests(&mut self, env: &mut ExchangeEnv<'_>) {
        while !self.unsent_requests.is_empty() {
            let length = full_frame_length(self.unsent_requests.iter().map(|request| &request.summary));
            let requests: Vec<_> =
                self.unsent_requests.drain(..length.unwrap_or(self.unsent_requests.len())).collect();
            env.outgoing.push(SessionFrame::Requests(pack_requests(&requests)));
        }
    }
}
