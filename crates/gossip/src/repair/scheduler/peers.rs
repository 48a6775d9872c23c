//! Tracks the backoff, the last successful anti-entropy session and the last error of each peer.

use std::collections::BTreeMap;
use std::time::Duration;

use merkle::RangeDigest;
use model::NodeId;

use crate::repair::session::Session;

/// The backoff after the first failed session. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The upper limit of the backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The backoff after a session was preempted, that is, ended early so that other peers get a turn. The
/// backoff is lifted once no repair is running.
const PREEMPTION_BACKOFF: Duration = Duration::from_secs(60);
/// A partial session makes progress only if it exchanges this many entries. A session that reaches its limit on
/// differing keys exchanges far more, whereas one that meets only the writes in flight exchanges fewer.
const PROGRESS_ENTRIES_MIN: u64 = 1_000;

/// The last partial session with a peer.
#[derive(Clone, Copy, Debug)]
struct PartialSession {
    /// The local root and the peer's root at its start.
    roots: (RangeDigest, Option<RangeDigest>),
    made_progress: bool,
}

/// The failure of the last session with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastSessionError {
    /// The session's peer.
    pub peer: NodeId,
    /// The label under which metrics count the failure.
    pub kind: String,
    /// A description of the failure.
    pub message: String,
    /// The time of the failure, as a [`crate::clock::Now::mono`] value.
    pub at: Duration,
}

#[derive(Clone, Debug, Default)]
struct PeerRepairState {
    /// The number of consecutive failures that the peer caused.
    peer_caused_failures: u32,
    backoff_until: Duration,
    preemption_backoff_until: Duration,
    /// The number of consecutive sessions that had to be retried because one side was busy or the memberships
    /// differed.
    retry_count: u32,
    last_synced_at: Option<Duration>,
    /// `None` if no session was partial since the two nodes were last in sync.
    last_partial: Option<PartialSession>,
    /// The error of the last session, if it failed.
    error: Option<LastSessionError>,
    /// The number of consecutive sessions that failed after they had opened.
    failures_after_open: u32,
}

/// The recent outcomes of sessions, by peer.
#[derive(Debug)]
pub struct PeerRepairStates {
    peers: BTreeMap<NodeId, PeerRepairState>,
    /// When this node started to expect successful sessions: at startup, or when it gained its first peer.
    tracking_since: Duration,
    /// The last time that this node exchanged data with any peer.
    last_exchange_at: Duration,
}

impl PeerRepairStates {
    pub fn new(now: Duration) -> Self {
        Self { peers: BTreeMap::new(), tracking_since: now, last_exchange_at: now }
    }

    /// Resets `tracking_since` and `last_exchange_at` to `now`.
    pub fn restart_progress_tracking(&mut self, now: Duration) {
        (self.tracking_since, self.last_exchange_at) = (now, now);
    }

    pub fn remove(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Records a session that verified that `peer` is in sync with this node.
    pub fn record_in_sync(&mut self, peer: NodeId, now: Duration) {
        self.record_exchange(peer, now);
        let peer = self.peers.entry(peer).or_default();
        (peer.last_synced_at, peer.last_partial) = (Some(now), None);
    }

    /// Records a partial session, and returns whether it or the previous one made progress. A single session without
    /// progress is normal: a concurrent write can invalidate a delta, and a resumed bulk transfer can be empty.
    pub fn record_partial(&mut self, session: &Session) -> bool {
        let last_partial = &mut self.peers.entry(session.peer()).or_default().last_partial;
        let (roots, counters) = ((session.local_root(), session.peer_root()), session.counters());
        // Unchanged roots show that neither side has kept the entries of the previous session.
        let made_progress = counters.entries_sent + counters.entries_received >= PROGRESS_ENTRIES_MIN
            && last_partial.is_none_or(|last| last.roots != roots);
        let previous = last_partial.replace(PartialSession { roots, made_progress });
        made_progress || previous.is_none_or(|previous| previous.made_progress)
    }

    /// Records a session that exchanged data without an error, even if differences remain.
    pub fn record_exchange(&mut self, peer: NodeId, now: Duration) {
        self.reset_backoff(peer);
        let peer = self.peers.entry(peer).or_default();
        (peer.error, peer.failures_after_open) = (None, 0);
        self.last_exchange_at = now;
    }

    /// Records that `peer` declined a session because it is busy. A busy peer still accepts gossiped writes,
    /// so its response shows that replication is working, unless sessions with the peer keep failing.
    pub fn record_busy_response(&mut self, peer: NodeId, now: Duration) {
        if !self.is_failing(peer) {
            self.last_exchange_at = now;
        }
    }

    /// Records a failed session. `had_opened` is false if it failed while it was still being opened.
    pub fn record_failure(&mut self, error: LastSessionError, had_opened: bool) {
        let peer = self.peers.entry(error.peer).or_default();
        peer.failures_after_open = peer.failures_after_open.saturating_add(u32::from(had_opened));
        peer.error = Some(error);
    }

    pub fn reset_backoff(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            (peer.peer_caused_failures, peer.retry_count) = (0, 0);
            (peer.backoff_until, peer.preemption_backoff_until) = (Duration::ZERO, Duration::ZERO);
        }
    }

    /// Backs off exponentially if the peer is at fault, and for `BACKOFF_MIN` otherwise.
    pub fn back_off(&mut self, peer: NodeId, now: Duration, is_peer_at_fault: bool) {
        let peer = self.peers.entry(peer).or_default();
        let delay = BACKOFF_MIN.saturating_mul(1 << peer.peer_caused_failures.min(16)).min(BACKOFF_MAX);
        peer.peer_caused_failures += u32::from(is_peer_at_fault);
        peer.backoff_until = now + if is_peer_at_fault { delay } else { BACKOFF_MIN };
    }

    pub fn back_off_until(&mut self, peer: NodeId, until: Duration) {
        self.peers.entry(peer).or_default().backoff_until = until;
    }

    /// Sets the time of the last data exchange, without clearing any peer's error or backoff.
    pub fn set_last_exchange_at(&mut self, now: Duration) {
        self.last_exchange_at = now;
    }

    pub fn back_off_after_preemption(&mut self, peer: NodeId, now: Duration) {
        self.peers.entry(peer).or_default().preemption_backoff_until = now + PREEMPTION_BACKOFF;
    }

    pub fn clear_preemptions(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.preemption_backoff_until = Duration::ZERO);
    }

    pub fn is_backed_off(&self, peer: NodeId, now: Duration) -> bool {
        self.peers.get(&peer).is_some_and(|peer| now < peer.backoff_until.max(peer.preemption_backoff_until))
    }

    /// Returns whether the last two sessions with `peer` failed after opening. A single failure may be just a
    /// restart or a broken connection.
    pub fn is_failing(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.failures_after_open >= 2)
    }

    pub fn has_error(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.error.is_some())
    }

    /// Counts a retry with `peer`. Returns the number of consecutive retries before this one.
    pub fn record_retry(&mut self, peer: NodeId) -> u32 {
        let peer = self.peers.entry(peer).or_default();
        peer.retry_count = peer.retry_count.saturating_add(1);
        peer.retry_count - 1
    }

    pub fn last_exchange_at(&self) -> Duration {
        self.last_exchange_at
    }

    /// Returns the `n`th most recent of the peers' last sync times. Returns `tracking_since` if that is
    /// later, or if fewer than `n` peers have synced.
    pub fn nth_latest_sync_time(&self, n: usize) -> Duration {
        let mut times: Vec<Duration> = self.peers.values().filter_map(|peer| peer.last_synced_at).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(n.saturating_sub(1)).map_or(self.tracking_since, |at| self.tracking_since.max(*at))
    }

    pub fn last_error(&self) -> Option<&LastSessionError> {
        self.peers.values().filter_map(|peer| peer.error.as_ref()).max_by_key(|error| error.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_session_succeeds() {
        let (peer, now) = (NodeId(1), Duration::from_secs(1_000));
        let mut peers = PeerRepairStates::new(now);
        let mut delays = Vec::new();
        for _ in 0..12 {
            peers.back_off(peer, now, true);
            delays.extend((0..400).find(|secs| !peers.is_backed_off(peer, now + Duration::from_secs(*secs))));
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300, 300]);
        peers.back_off(peer, now, false);
        assert!(!peers.is_backed_off(peer, now + BACKOFF_MIN));
        peers.back_off(peer, now, true);
        peers.record_in_sync(peer, now);
        assert!(!peers.is_backed_off(peer, now));
    }

    #[test]
    fn nth_latest_sync_time_counts_each_peer_once() {
        let secs = Duration::from_secs;
        let mut peers = PeerRepairStates::new(secs(1));
        peers.record_in_sync(NodeId(1), secs(5));
        peers.record_in_sync(NodeId(1), secs(9));
        assert_eq!([peers.nth_latest_sync_time(1), peers.nth_latest_sync_time(2)], [secs(9), secs(1)]);
        peers.record_in_sync(NodeId(2), secs(20));
        assert_eq!([peers.nth_latest_sync_time(1), peers.nth_latest_sync_time(2)], [secs(20), secs(9)]);
    }
}
