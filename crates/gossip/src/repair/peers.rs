//! Tracks the backoff, the last completed session and the last error of each peer.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

/// The backoff after the first failed session. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The upper limit of the backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The backoff after a preemption. It ends early once no repair is running.
const PREEMPTION_BACKOFF: Duration = Duration::from_secs(60);

/// The failure of the last session with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastSessionError {
    /// The session's peer.
    pub peer: NodeId,
    /// The label under which metrics count the failure.
    pub kind: String,
    /// A description of the failure.
    pub message: String,
    /// The time of the failure, on [`crate::clock::Now::mono`].
    pub at: Duration,
}

#[derive(Clone, Debug, Default)]
struct PeerRepairState {
    /// The number of consecutive failures that the peer caused.
    failures: u32,
    backoff_until: Duration,
    preempted_until: Duration,
    /// The number of consecutive attempts that ended before the roots were compared.
    busy_attempts: u32,
    completed_at: Option<Duration>,
    /// The error of the last session, if it failed.
    error: Option<LastSessionError>,
    /// The number of consecutive sessions that failed after they had opened.
    failures_after_open: u32,
}

/// The recent outcomes of sessions, by peer.
#[derive(Debug)]
pub struct PeerRepairStates {
    peers: BTreeMap<NodeId, PeerRepairState>,
    /// The time since which this node has had peers.
    tracking_since: Duration,
    last_exchange: Duration,
}

impl PeerRepairStates {
    pub fn new(now: Duration) -> Self {
        Self { peers: BTreeMap::new(), tracking_since: now, last_exchange: now }
    }

    /// Restarts progress tracking at `now`.
    pub fn restart(&mut self, now: Duration) {
        (self.tracking_since, self.last_exchange) = (now, now);
    }

    pub fn remove(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Records a session that verified `peer` in sync.
    pub fn record_completed(&mut self, peer: NodeId, now: Duration) {
        self.record_exchange(peer, now);
        self.peers.entry(peer).or_default().completed_at = Some(now);
    }

    /// Records a session that exchanged all the data that it could.
    pub fn record_exchange(&mut self, peer: NodeId, now: Duration) {
        self.reset_backoff(peer);
        let peer = self.peers.entry(peer).or_default();
        (peer.error, peer.failures_after_open) = (None, 0);
        self.last_exchange = now;
    }

    /// Records a busy response. A busy peer still accepts rumors, so this counts as an exchange unless
    /// sessions with the peer keep failing.
    pub fn record_busy_response(&mut self, peer: NodeId, now: Duration) {
        if !self.is_failing(peer) {
            self.last_exchange = now;
        }
    }

    pub fn record_failure(&mut self, error: LastSessionError, was_answered: bool) {
        let peer = self.peers.entry(error.peer).or_default();
        peer.failures_after_open = peer.failures_after_open.saturating_add(u32::from(was_answered));
        peer.error = Some(error);
    }

    pub fn reset_backoff(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            (peer.failures, peer.busy_attempts) = (0, 0);
            (peer.backoff_until, peer.preempted_until) = (Duration::ZERO, Duration::ZERO);
        }
    }

    pub fn back_off(&mut self, peer: NodeId, now: Duration, at_fault: bool) {
        let peer = self.peers.entry(peer).or_default();
        let delay = BACKOFF_MIN.saturating_mul(1 << peer.failures.min(16)).min(BACKOFF_MAX);
        peer.failures += u32::from(at_fault);
        peer.backoff_until = now + if at_fault { delay } else { BACKOFF_MIN };
    }

    pub fn back_off_until(&mut self, peer: NodeId, until: Duration) {
        self.peers.entry(peer).or_default().backoff_until = until;
    }

    /// Records a session that ran to its end without making both sides identical.
    pub fn record_contact(&mut self, now: Duration) {
        self.last_exchange = now;
    }

    pub fn preempt(&mut self, peer: NodeId, now: Duration) {
        self.peers.entry(peer).or_default().preempted_until = now + PREEMPTION_BACKOFF;
    }

    pub fn clear_preemptions(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.preempted_until = Duration::ZERO);
    }

    pub fn is_backed_off(&self, peer: NodeId, now: Duration) -> bool {
        self.peers.get(&peer).is_some_and(|peer| now < peer.backoff_until.max(peer.preempted_until))
    }

    /// Returns whether the last two sessions with `peer` failed after opening. A single failure may be just a
    /// restart or a broken connection.
    pub fn is_failing(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.failures_after_open >= 2)
    }

    /// Counts an attempt that ended before the roots were compared. Returns the number of such attempts that
    /// directly preceded it.
    pub fn record_busy_attempt(&mut self, peer: NodeId) -> u32 {
        let peer = self.peers.entry(peer).or_default();
        peer.busy_attempts = peer.busy_attempts.saturating_add(1);
        peer.busy_attempts - 1
    }

    pub fn last_exchange(&self) -> Duration {
        self.last_exchange
    }

    /// Returns the time since which sessions have completed with `count` distinct peers.
    pub fn completed_with_peers_since(&self, count: usize) -> Duration {
        let mut times: Vec<Duration> = self.peers.values().filter_map(|peer| peer.completed_at).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(count.saturating_sub(1)).map_or(self.tracking_since, |at| self.tracking_since.max(*at))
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
        peers.record_completed(peer, now);
        assert!(!peers.is_backed_off(peer, now));
    }

    #[test]
    fn completed_sessions_count_distinct_peers() {
        let secs = Duration::from_secs;
        let mut peers = PeerRepairStates::new(secs(1));
        peers.record_completed(NodeId(1), secs(5));
        peers.record_completed(NodeId(1), secs(9));
        assert_eq!(
            [peers.completed_with_peers_since(1), peers.completed_with_peers_since(2)],
            [secs(9), secs(1)]
        );
        peers.record_completed(NodeId(2), secs(20));
        assert_eq!(
            [peers.completed_with_peers_since(1), peers.completed_with_peers_since(2)],
            [secs(20), secs(9)]
        );
    }
}
