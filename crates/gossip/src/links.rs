//! Tracks whether this node's frames really reach each peer.
//!
//! The failure detector cannot tell: its indirect probes keep a member alive for a node that has lost its own *link* to that
//! member, and a connection into a black hole stays open for 24 s. A node that sends writes therefore follows them with a
//! *probe*, at most once a second, which the peer answers with a *receipt*. The probe waits in the same queue as the
//! writes, so it also reveals a backlog. While data keeps arriving and no probe has come through, the peer sends receipts
//! unasked. An idle link carries neither.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use serde::{Deserialize, Serialize};
use storage::Seq;

/// The shortest interval between two probes, and between two unasked receipts.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A link is slow if a receipt takes this much longer than two round trips.
const SLOW_DELAY: Duration = Duration::from_millis(250);
/// How long a link counts as slow. A link that is avoided has no backlog, so its next receipt would prove nothing.
const SLOW_MEMORY: Duration = Duration::from_secs(60);
/// A link is stalled if no receipt has arrived for this much longer than four round trips.
const STALL_DELAY: Duration = Duration::from_secs(2);
/// A peer is silent if it has answered no quorum request for this much longer than two round trips. This exceeds the interval
/// of the receipts that a slow transfer brings.
const SILENCE_DELAY: Duration = Duration::from_millis(1_100);
/// A flush that is still running after this long has stalled.
const FLUSH_TIME_MAX: Duration = Duration::from_millis(50);
/// A link is broken if a receipt or a connection has been overdue for this long.
const BREAK_DELAY: Duration = Duration::from_secs(10);
/// A connection is unused if it has carried no frame for this long.
const UNUSED_DELAY: Duration = Duration::from_secs(30);

/// A message about the link on which it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkMessage {
    /// Asks for a receipt. The time is that of the sender's monotonic clock.
    Probe { sent_at_ms: u64 },
    /// Answers the probe with this time.
    Receipt { sent_at_ms: u64 },
    /// Reports that the receiver's data is arriving.
    Progress,
    /// Proposes to close the connections. The receiver closes them if it has no use for them either.
    Unused,
}

/// The state of the link to a peer, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkState {
    Working,
    /// Frames arrive, but have recently waited behind a backlog.
    Slow,
    /// There is no connection, and the next frame opens one.
    Unconnected,
    /// The peer has stopped sending receipts, or no connection to it can be opened.
    Stalled,
    Broken,
}

impl LinkState {
    /// Returns whether a frame that is sent now can be expected to arrive.
    pub fn delivers(self) -> bool {
        self <= Self::Slow
    }

    pub fn is_failing(self) -> bool {
        self >= Self::Stalled
    }
}

/// The wait for any answer from a peer, by the writes that may proceed without it.
#[derive(Debug)]
struct Unanswered {
    /// The start, moved by the time in which this node was at fault.
    since: Duration,
    polled_at: Duration,
    /// What the store had flushed at that poll.
    durable_seq: Option<Seq>,
}

#[derive(Debug, Default)]
struct Link {
    /// Whether the connection on which this node sends is open.
    is_connected: bool,
    /// Like `is_connected`, but also set if the connection has opened before the peer became a member.
    has_handshake: bool,
    /// The time at which the driver first gave up on opening that connection.
    unreachable_since: Option<Duration>,
    last_probe_at: Option<Duration>,
    /// The time since which this node has waited for the next receipt.
    awaiting_since: Option<Duration>,
    unanswered: Option<Unanswered>,
    is_silent: bool,
    /// The store's writes up to this one must be durable before all frames for the peer can leave.
    required_seq: Seq,
    slow_until: Duration,
    broken_since: Option<Duration>,
    /// The first and the last arrival of data since this node's last receipt, without a pause between them.
    unreported_arrivals: Option<(Duration, Duration)>,
    used_at: Duration,
    /// When either side last proposed to close the connections, if they have not been used since.
    released_at: Option<Duration>,
}

impl Link {
    fn state(&self, round_trip: Duration, now: Duration) -> LinkState {
        let silence = self.awaiting_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        if self.broken_since.is_some() {
            LinkState::Broken
        } else if self.unreachable_since.is_some() || silence > STALL_DELAY + 4 * round_trip {
            LinkState::Stalled
        } else if !self.is_connected {
            LinkState::Unconnected
        } else if now < self.slow_until || is_slow(silence, round_trip) {
            LinkState::Slow
        } else {
            LinkState::Working
        }
    }

    fn probe(&mut self, now: Duration) -> LinkMessage {
        self.last_probe_at = Some(now);
        if self.is_connected {
            self.awaiting_since.get_or_insert(now);
        }
        LinkMessage::Probe { sent_at_ms: now.as_millis() as u64 }
    }

    fn forget_failure(&mut self) {
        self.unreachable_since = None;
        self.awaiting_since = None;
        self.broken_since = None;
        self.record_answer();
    }

    fn record_answer(&mut self) {
        self.unanswered = None;
        self.is_silent = false;
    }
}

fn is_slow(delay: Duration, round_trip: Duration) -> bool {
    delay > SLOW_DELAY + 2 * round_trip
}

/// The links from this node to its peers. A parameter named `round_trip` is the failure detector's estimate.
#[derive(Debug, Default)]
pub struct Links {
    by_peer: BTreeMap<NodeId, Link>,
}

impl Links {
    fn link(&mut self, peer: NodeId) -> &mut Link {
        self.by_peer.entry(peer).or_default()
    }

    pub fn state(&self, peer: NodeId, round_trip: Duration, now: Duration) -> LinkState {
        self.by_peer.get(&peer).map_or(LinkState::Unconnected, |link| link.state(round_trip, now))
    }

    pub fn broken_since(&self, peer: NodeId) -> Option<Duration> {
        self.by_peer.get(&peer)?.broken_since
    }

    pub fn broken_peers(&self) -> impl Iterator<Item = NodeId> {
        self.by_peer.iter().filter(|(_, link)| link.broken_since.is_some()).map(|(peer, _)| *peer)
    }

    /// Records that the connection on which this node sends has opened. A handshake is small and needs no other
    /// connection, so only a receipt ends a stall. Returns a probe if an earlier one may have been lost.
    pub fn handle_connected(&mut self, peer: NodeId, now: Duration) -> Option<LinkMessage> {
        let link = self.link(peer);
        if link.awaiting_since.is_none() {
            link.forget_failure();
        }
        link.unreachable_since = None;
        link.last_probe_at = None;
        link.is_connected = true;
        link.used_at = now;
        link.released_at = None;
        link.awaiting_since.is_some().then(|| link.probe(now))
    }

    pub fn record_handshake(&mut self, peer: NodeId) {
        self.link(peer).has_handshake = true;
    }

    /// Returns whether the connection on which this node sends is open.
    pub fn can_send(&self, peer: NodeId) -> bool {
        self.by_peer.get(&peer).is_some_and(|link| link.has_handshake)
    }

    /// Records that the connection on which this node sends has closed, or could not be opened.
    pub fn handle_disconnected(&mut self, peer: NodeId, now: Duration) {
        let link = self.link(peer);
        link.has_handshake = false;
        if !std::mem::take(&mut link.is_connected) {
            link.unreachable_since.get_or_insert(now);
        }
    }

    /// Forgets the link's failures, which say nothing about it if the peer has gone down or has restarted.
    pub fn forget_failure(&mut self, peer: NodeId) {
        if let Some(link) = self.by_peer.get_mut(&peer) {
            link.forget_failure();
        }
    }

    /// Records a sent frame that is no [`LinkMessage`]. Returns the probe to send after it, if one is due.
    pub fn record_sent(&mut self, peer: NodeId, has_writes: bool, now: Duration) -> Option<LinkMessage> {
        self.record_use(peer, now);
        let link = self.link(peer);
        let is_due = link.last_probe_at.is_none_or(|probed_at| now >= probed_at + PROBE_INTERVAL);
        (has_writes && is_due && link.is_connected).then(|| link.probe(now))
    }

    /// Returns a probe regardless of the interval. Sending it opens a connection if there is none.
    pub fn probe(&mut self, peer: NodeId, now: Duration) -> LinkMessage {
        self.link(peer).probe(now)
    }

    /// Records a quorum request that stops waiting if the peer is silent.
    pub fn record_request(&mut self, peer: NodeId, now: Duration) {
        self.link(peer).unanswered.get_or_insert(Unanswered {
            since: now,
            polled_at: now,
            durable_seq: None,
        });
    }

    /// Records the response to any quorum request. An overloaded peer keeps responding, however late, so it is never silent.
    pub fn record_answer(&mut self, peer: NodeId) {
        self.link(peer).record_answer();
    }

    /// Records that a frame for the peer, and all after it, wait until the store has flushed `seq`.
    pub fn record_required_seq(&mut self, peer: NodeId, seq: Seq) {
        let link = self.link(peer);
        link.required_seq = link.required_seq.max(seq);
    }

    /// Decides whether the peer has become silent. The time since the last poll does not count if this process `was_paused`,
    /// or if its own stalled disk has held the requests back.
    pub fn poll_silence(
        &mut self,
        peer: NodeId,
        round_trip: Duration,
        durable_seq: Seq,
        was_paused: bool,
        now: Duration,
    ) {
        let Some(link) = self.by_peer.get_mut(&peer) else { return };
        let Some(unanswered) = &mut link.unanswered else { return };
        let elapsed = now.saturating_sub(unanswered.polled_at);
        if elapsed < FLUSH_TIME_MAX {
            return;
        }
        let is_held_back = link.required_seq > durable_seq && unanswered.durable_seq == Some(durable_seq);
        if was_paused || is_held_back {
            unanswered.since += elapsed;
        }
        unanswered.polled_at = now;
        unanswered.durable_seq = Some(durable_seq);
        link.is_silent |= now >= unanswered.since + SILENCE_DELAY + 2 * round_trip;
    }

    pub fn is_silent(&self, peer: NodeId) -> bool {
        self.by_peer.get(&peer).is_some_and(|link| link.is_silent)
    }

    /// Records a frame in either direction that is no [`LinkMessage`].
    pub fn record_use(&mut self, peer: NodeId, now: Duration) {
        let link = self.link(peer);
        link.used_at = now;
        link.released_at = None;
    }

    /// Records that data has arrived. Returns the receipt to send, if one is due.
    pub fn record_data(&mut self, peer: NodeId, now: Duration) -> Option<LinkMessage> {
        let link = self.link(peer);
        let continued = link.unreported_arrivals.filter(|(_, last)| now <= *last + PROBE_INTERVAL);
        let first = continued.map_or(now, |(first, _)| first);
        let is_due = now >= first + PROBE_INTERVAL;
        link.unreported_arrivals = Some((if is_due { now } else { first }, now));
        is_due.then_some(LinkMessage::Progress)
    }

    /// Records that a frame from the peer is arriving slowly. The peer's receipts wait behind it.
    pub fn record_partial_frame(&mut self, peer: NodeId, now: Duration) {
        let link = self.link(peer);
        if let Some(since) = &mut link.awaiting_since {
            *since = now;
        }
        link.record_answer();
    }

    pub fn handle_probe(&mut self, peer: NodeId, sent_at_ms: u64) -> LinkMessage {
        self.link(peer).unreported_arrivals = None;
        LinkMessage::Receipt { sent_at_ms }
    }

    /// Records a receipt. `probe_sent_at` is `None` for an unasked one.
    pub fn handle_receipt(
        &mut self,
        peer: NodeId,
        probe_sent_at: Option<Duration>,
        round_trip: Duration,
        now: Duration,
    ) {
        let link = self.link(peer);
        link.record_answer();
        let Some(awaiting_since) = link.awaiting_since else { return };
        if is_slow(now.saturating_sub(probe_sent_at.unwrap_or(awaiting_since)), round_trip) {
            link.slow_until = now + SLOW_MEMORY;
        }
        let answers_last_probe = probe_sent_at.is_some_and(|sent_at| {
            link.last_probe_at.is_none_or(|last| sent_at.as_millis() >= last.as_millis())
        });
        link.awaiting_since = (!answers_last_probe).then_some(now);
        link.broken_since = None;
    }

    /// Marks the links to live peers as broken that have failed for long enough. Returns whether there is a new one.
    pub fn poll_breaks(&mut self, is_live: impl Fn(NodeId) -> bool, now: Duration) -> bool {
        let mut has_changed = false;
        for (peer, link) in self.by_peer.iter_mut().filter(|(_, link)| link.broken_since.is_none()) {
            let failing_since = link.unreachable_since.into_iter().chain(link.awaiting_since).min();
            link.broken_since = failing_since.filter(|since| now >= *since + BREAK_DELAY && is_live(*peer));
            has_changed |= link.broken_since.is_some();
        }
        has_changed
    }

    /// Returns the peers from which a connection, a receipt or an answer is overdue.
    pub fn overdue_peers(&self, now: Duration) -> impl Iterator<Item = NodeId> {
        let is_overdue = move |link: &Link| {
            link.unreachable_since
                .into_iter()
                .chain(link.awaiting_since)
                .chain(link.unanswered.as_ref().map(|unanswered| unanswered.since))
                .any(|since| now >= since + PROBE_INTERVAL)
        };
        self.by_peer.iter().filter(move |(_, link)| is_overdue(link)).map(|(peer, _)| *peer)
    }

    /// Returns the peers to which this node has a connection that it may propose to close.
    pub fn unused_peers(&self, now: Duration) -> impl Iterator<Item = NodeId> {
        let is_unused = move |link: &Link| {
            link.is_connected && now >= link.released_at.unwrap_or(link.used_at) + UNUSED_DELAY
        };
        self.by_peer.iter().filter(move |(_, link)| is_unused(link)).map(|(peer, _)| *peer)
    }

    /// Returns whether this node has had no use for the peer's connections lately. The two sides measure slightly
    /// different times, so half of the proposer's suffices.
    pub fn is_unused(&self, peer: NodeId, now: Duration) -> bool {
        self.by_peer.get(&peer).is_none_or(|link| now >= link.used_at + UNUSED_DELAY / 2)
    }

    pub fn record_release(&mut self, peer: NodeId, now: Duration) {
        self.link(peer).released_at = Some(now);
    }

    /// Returns whether a connection with the peer that closes now does so by agreement.
    pub fn is_released(&self, peer: NodeId, now: Duration) -> bool {
        let released_at = self.by_peer.get(&peer).and_then(|link| link.released_at);
        released_at.is_some_and(|released_at| now < released_at + BREAK_DELAY)
    }

    /// Drops the state of the nodes that are neither members nor connected.
    pub fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.by_peer.retain(|peer, link| link.is_connected || is_member(*peer));
    }
}
