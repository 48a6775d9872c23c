//! The messages with which the members keep their rosters equal.
//!
//! A member sends each other member the changes of its table, one *page* at a time, and repeats a page until it is
//! acknowledged. A present record comes only from its holder, and is lost when that holder falls silent. Every member
//! passes on the absent records, so they outlive their holders.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use gossip::clock::Now;
use model::NodeId;
use serde::{Deserialize, Serialize};

use super::Roster;
use super::record::Record;
use super::report::{BATCH_BYTES, Barrier};
use crate::codec::{self, FrameError};

const PEER_TIMEOUT: Duration = Duration::from_secs(7);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A holder may drop a record before its loss has reached this member, for example from a full table. If it keeps
/// counting fewer records than this member has from it, all of them are fetched again.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Message {
    /// The ID of the sender's roster.
    sender: u64,
    /// The ID of the recipient's roster, and the last of its changes that the sender has.
    acknowledged: Option<(u64, u64)>,
    wants_reply: bool,
    barrier: Option<Barrier>,
    holdings: Holdings,
    last_change: u64,
    page: Option<Page>,
}

/// A digest of a roster's present records.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Holdings {
    /// The number of those that the member holds itself.
    own_count: u64,
    /// The XOR of the IDs of their holders. It differs between two members if only one of them hears some holder.
    holders: u64,
}

/// The records whose last changes have numbers above `after`, up to and including `up_to`.
#[derive(Serialize, Deserialize)]
struct Page {
    after: u64,
    up_to: u64,
    records: Vec<Record>,
}

#[derive(Default)]
pub(super) struct Peer {
    heard: Option<Heard>,
    /// The last of the peer's changes that this member has.
    received: u64,
    /// Whether this member has had all of the peer's changes at some point.
    has_caught_up: bool,
    surplus_since: Option<Duration>,
    /// The last of this member's changes that the peer has.
    acknowledged: u64,
    /// The time until which a page counts as being in flight.
    next_page_at: Duration,
    sent_barrier: Option<Barrier>,
    awaits_reply: bool,
}

/// The facts from a peer's last message.
#[derive(Clone, Copy)]
struct Heard {
    roster: u64,
    /// Whether the peer hears this member. It sends no pages otherwise, so its messages then confirm no records.
    is_mutual: bool,
    at: Now,
    barrier: Option<Barrier>,
    holdings: Holdings,
}

impl Peer {
    pub fn is_heard(&self) -> bool {
        self.heard.is_some()
    }

    pub fn barrier(&self) -> Option<Barrier> {
        self.heard?.barrier
    }
}

impl Roster {
    /// Handles a message from another member. Call [`Roster::poll`] afterwards.
    pub fn handle_message(&mut self, from: NodeId, bytes: &[u8], now: Now) -> Result<(), FrameError> {
        let Message { sender, acknowledged, wants_reply, barrier, holdings, last_change, page } =
            codec::deserialize(bytes)?;
        let is_valid =
            |record: &Record| record.report.is_valid() && (!record.is_present() || record.holder == sender);
        if !page.iter().flat_map(|page| &page.records).all(is_valid) {
            return Err(FrameError::InvalidField);
        }
        if self.peers.get(&from).and_then(|peer| peer.heard).is_some_and(|heard| heard.roster != sender) {
            self.lose_peer(from, now);
        }
        let peer = self.peers.entry(from).or_default();
        let is_mutual = acknowledged.is_some_and(|(roster, _)| roster == self.id);
        let at = peer.heard.filter(|_| !is_mutual).map_or(now, |heard| heard.at);
        peer.heard = Some(Heard { roster: sender, is_mutual, at, barrier, holdings });
        peer.awaits_reply |= wants_reply;
        let acknowledged = acknowledged.filter(|_| is_mutual).map_or(0, |(_, change)| change);
        if std::mem::replace(&mut peer.acknowledged, acknowledged) != acknowledged {
            peer.next_page_at = Duration::ZERO;
        }
        let page = page.filter(|page| (page.after..page.up_to).contains(&peer.received));
        peer.received = page.as_ref().map_or(peer.received, |page| page.up_to);
        peer.has_caught_up |= peer.received >= last_change;
        for record in page.into_iter().flat_map(|page| page.records) {
            self.merge(Record { aged_at: now.mono, ..record }, now);
        }
        Ok(())
    }

    /// Returns whether this member has received the roster of another one, and hears the same holders. Returns `None` if
    /// the two do not hear each other.
    pub fn has_caught_up_with(&self, member: NodeId) -> Option<bool> {
        let peer = self.peers.get(&member)?;
        Some(
            peer.heard.filter(|heard| heard.is_mutual)?.holdings.holders == self.holdings.holders
                && peer.has_caught_up,
        )
    }

    /// Marks the records that a peer holds as lost. If the peer is heard again, it sends all of its records.
    fn lose_peer(&mut self, member: NodeId, now: Now) {
        let Some(heard) = self.peers.remove(&member).and_then(|peer| peer.heard) else { return };
        let held = self.records.range(..).filter(|(_, record)| record.is_held_by(heard.roster));
        for record in held.map(|(_, record)| record.lost(heard.at.wall_ms, now.mono)).collect::<Vec<_>>() {
            self.store_hearsay(record, now);
        }
    }

    pub(super) fn check_peers(&mut self, other_members: &[NodeId], now: Now) {
        let mut held_counts = BTreeMap::<u64, u64>::new();
        for (_, record) in self.records.range(..).filter(|(_, record)| record.is_present()) {
            *held_counts.entry(record.holder).or_default() += 1;
        }
        let held_by = |roster: u64| held_counts.get(&roster).copied().unwrap_or(0);
        let holders = held_counts.keys().fold(0, |all, holder| all ^ holder);
        self.holdings = Holdings { own_count: held_by(self.id), holders };
        self.peers.retain(|member, peer| peer.is_heard() || other_members.contains(member));
        let mut lost = Vec::new();
        for (member, peer) in &mut self.peers {
            let Some(heard) = peer.heard else { continue };
            let has_surplus = held_by(heard.roster) > heard.holdings.own_count;
            peer.surplus_since = has_surplus.then(|| peer.surplus_since.unwrap_or(now.mono));
            if now.mono >= heard.at.mono + PEER_TIMEOUT
                || peer.surplus_since.is_some_and(|since| now.mono >= since + SURPLUS_TIMEOUT)
            {
                lost.push(*member);
            }
        }
        lost.into_iter().for_each(|member| self.lose_peer(member, now));
    }

    pub(super) fn poll_peers(
        &mut self,
        other_members: &[NodeId],
        is_heartbeat_due: bool,
        now: Duration,
    ) -> Vec<(NodeId, Bytes)> {
        let (barrier, last_change) = (self.own_barrier(now), self.records.last_change());
        let mut messages = Vec::new();
        for member in other_members {
            let mut peer = self.peers.remove(member).unwrap_or_default();
            // No page is built for a member that has not responded.
            let is_page_due = peer.is_heard() && peer.acknowledged < last_change && now >= peer.next_page_at;
            if is_page_due {
                peer.next_page_at = now + PAGE_TIMEOUT;
            }
            let has_new_barrier = std::mem::replace(&mut peer.sent_barrier, barrier) != barrier;
            let wants_reply = is_page_due || has_new_barrier || (is_heartbeat_due && self.is_active(now));
            if std::mem::take(&mut peer.awaits_reply) || wants_reply {
                let message = Message {
                    sender: self.id,
                    acknowledged: peer.heard.map(|heard| (heard.roster, peer.received)),
                    wants_reply,
                    barrier,
                    holdings: self.holdings,
                    last_change,
                    page: is_page_due.then(|| self.page_after(peer.acknowledged, now)),
                };
                messages.push((*member, codec::serialize(&message, Vec::new()).into()));
            }
            self.peers.insert(*member, peer);
        }
        messages
    }

    fn page_after(&self, after: u64, now: Duration) -> Page {
        let (mut records, mut bytes) = (Vec::new(), 0);
        let changes = self.records.changes_after(after);
        for (change, record) in changes.filter(|(_, record)| !record.is_present() || record.holder == self.id)
        {
            records.push(record.aged(now));
            bytes += record.encoded_bytes();
            if bytes >= BATCH_BYTES {
                return Page { after, up_to: change, records };
            }
        }
        Page { after, up_to: self.records.last_change(), records }
    }
}
