//! Chooses the peer and the time of the next anti-entropy session.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;
use rand::seq::IteratorRandom;
use rand::{Rng, RngExt};

use crate::repair::config::{IDLE_INTERVAL_FACTOR_MAX, SessionConfig};

/// How long a due session is postponed if it cannot start yet.
const POSTPONE_DELAY: Duration = Duration::from_millis(50);

/// The schedule of the sessions that this node initiates.
///
/// A peer is *identical* if such a session found that it has exactly this node's data. After a local change, the
/// node starts one session per interval until all neighbours are identical. The change therefore spreads
/// even if the peers start few sessions of their own. Once all neighbours are identical, the node lengthens
/// the interval and checks them round-robin. This order bounds the time between two checks of the same peer.
///
/// Sessions that peers initiate do not affect the order, because they do not tell this node how recent its data is.
#[derive(Debug)]
pub struct Schedule {
    config: SessionConfig,
    enabled: bool,
    next_periodic_at: Duration,
    /// Only explicitly requested sessions start before this time.
    paused_until: Duration,
    /// The factor by which the configured interval is lengthened while all peers are identical.
    idle_factor: u32,
    idle_factor_max: u32,
    /// The members that were found identical since the last change. The value is the sequence number of the
    /// member's last check, which determines the round-robin order.
    identical_peers: BTreeMap<NodeId, u64>,
    last_check_number: u64,
    /// The sessions that start at a given time instead of waiting for the interval.
    urgent: BTreeMap<NodeId, Duration>,
    /// The explicitly requested sessions, which start even if automatic sessions are disabled.
    requested: BTreeMap<NodeId, Duration>,
}

impl Schedule {
    /// Creates a schedule whose first session is due within one interval of `now`.
    pub fn new(config: SessionConfig, now: Duration, rng: &mut impl Rng) -> Self {
        let next_periodic_at = now + config.interval.mul_f64(rng.random_range(0.0..1.0));
        Self {
            config,
            enabled: config.enabled,
            next_periodic_at,
            paused_until: Duration::ZERO,
            idle_factor: 1,
            idle_factor_max: IDLE_INTERVAL_FACTOR_MAX,
            identical_peers: BTreeMap::new(),
            last_check_number: 0,
            urgent: BTreeMap::new(),
            requested: BTreeMap::new(),
        }
    }

    /// Restores the configured interval, and forgets which peers were identical. Call this after a change in
    /// the data, the membership, a peer's liveness or the outcome of sessions.
    pub fn reset_interval(&mut self, now: Duration, rng: &mut impl Rng) {
        self.identical_peers.clear();
        if self.idle_factor > 1 {
            self.idle_factor = 1;
            self.next_periodic_at = self.next_periodic_at.min(self.next_periodic_deadline(now, rng));
        }
    }

    /// Sets whether the interval grows while all peers are identical.
    pub fn set_slows_when_idle(&mut self, slows_when_idle: bool, now: Duration, rng: &mut impl Rng) {
        self.idle_factor_max = if slows_when_idle { IDLE_INTERVAL_FACTOR_MAX } else { 1 };
        self.reset_interval(now, rng);
    }

    /// Records that `peer` has exactly the same data as this node.
    pub fn record_identical(&mut self, peer: NodeId) {
        self.last_check_number += 1;
        self.identical_peers.insert(peer, self.last_check_number);
    }

    /// Returns whether `peer` was found identical since the last change.
    pub fn is_identical(&self, peer: NodeId) -> bool {
        self.identical_peers.contains_key(&peer)
    }

    fn next_periodic_deadline(&self, now: Duration, rng: &mut impl Rng) -> Duration {
        let jitter = rng.random_range(0.875..1.125);
        now + (self.config.interval * self.idle_factor).mul_f64(jitter)
    }

    /// Enables sessions regardless of the configuration while `forced` is true. A node that may lack data
    /// needs this to catch up.
    pub fn set_force_enabled(&mut self, forced: bool) {
        self.enabled = self.config.enabled || forced;
    }

    /// Postpones all sessions that were not explicitly requested.
    pub fn pause(&mut self, until: Duration) {
        self.paused_until = until;
    }

    /// Schedules a session with `peer` at the given time, without waiting for the interval.
    pub fn schedule_urgent(&mut self, peer: NodeId, at: Duration) {
        if self.enabled {
            let due = self.urgent.entry(peer).or_insert(at);
            *due = at.min(*due);
        }
    }

    /// Requests a session with `peer`, even if automatic sessions are disabled.
    pub fn request(&mut self, peer: NodeId, at: Duration) {
        self.requested.insert(peer, at);
    }

    /// Returns whether a requested session with `peer` has yet to start.
    pub fn is_requested(&self, peer: NodeId) -> bool {
        self.requested.contains_key(&peer)
    }

    pub fn cancel_request(&mut self, peer: NodeId) {
        self.requested.remove(&peer);
    }

    /// Drops all scheduled and requested sessions with a former member.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.urgent.remove(&peer);
        self.requested.remove(&peer);
    }

    /// Returns the next time at which [`Schedule::pick_peer`] may return a peer, or `None` if nothing is
    /// scheduled.
    pub fn next_deadline(&self) -> Option<Duration> {
        let requested = self.requested.values().min().copied();
        let scheduled =
            self.urgent.values().copied().chain([self.next_periodic_at]).min().filter(|_| self.enabled);
        [scheduled.map(|at| at.max(self.paused_until)), requested].into_iter().flatten().min()
    }

    /// Returns the member with which to start a session now, if a session is due. `periodic` has the peers
    /// of periodic sessions, `available` has those with which a session can start, and `open_count` is the number of open sessions.
    pub fn pick_peer(
        &mut self,
        now: Duration,
        periodic: &BTreeSet<NodeId>,
        available: &BTreeSet<NodeId>,
        open_count: usize,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        let retry_at = now + POSTPONE_DELAY;
        if open_count >= self.config.open_sessions_max {
            self.next_periodic_at = self.next_periodic_at.max(retry_at);
            self.urgent
                .values_mut()
                .chain(self.requested.values_mut())
                .for_each(|at| *at = (*at).max(retry_at));
            return None;
        }
        if let Some(peer) = self
            .requested
            .iter()
            .find(|(candidate, at)| **at <= now && available.contains(candidate))
            .map(|(candidate, _)| *candidate)
        {
            self.requested.remove(&peer);
            return Some(peer);
        }
        // Requests for unavailable peers remain pending and are retried.
        self.requested.values_mut().for_each(|at| *at = (*at).max(retry_at));
        if !self.enabled || now < self.paused_until {
            return None;
        }
        let due_peer = self
            .urgent
            .iter()
            .find(|(peer, at)| **at <= now && available.contains(peer))
            .map(|(peer, _)| *peer);
        // Remove the chosen peer from `urgent`. Also remove each peer that is due, but busy or down. A later
        // periodic session reaches such a peer, if no event schedules it again before then.
        self.urgent.retain(|peer, at| *at > now || (due_peer != Some(*peer) && available.contains(peer)));
        if due_peer.is_some() {
            return due_peer;
        }
        if now < self.next_periodic_at {
            return None;
        }
        let all_identical = periodic.iter().all(|peer| self.is_identical(*peer));
        self.idle_factor = if all_identical { (self.idle_factor * 2).min(self.idle_factor_max) } else { 1 };
        self.next_periodic_at = self.next_periodic_deadline(now, rng);
        // Skip peers that already have an urgent session scheduled, such as a retry. Otherwise a peer that
        // stays busy would be picked repeatedly, and starve the others.
        let candidates =
            || periodic.intersection(available).copied().filter(|peer| !self.urgent.contains_key(peer));
        let possibly_differing_peer = candidates().filter(|peer| !self.is_identical(*peer)).choose(rng);
        possibly_differing_peer.or_else(|| candidates().min_by_key(|peer| self.identical_peers.get(peer)))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn starts_one_session_per_interval_and_urgent_ones_immediately() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = Schedule::new(SessionConfig::default(), Duration::ZERO, &mut rng);
        let available: BTreeSet<_> = [NodeId(2), NodeId(3)].into();
        let mut started = 0;
        for ms in 0..10_000u64 {
            started += usize::from(
                schedule.pick_peer(Duration::from_millis(ms), &available, &available, 0, &mut rng).is_some(),
            );
        }
        assert!((9..=11).contains(&started), "{started} sessions in ten seconds");
        let now = Duration::from_millis(10_000);
        schedule.schedule_urgent(NodeId(3), now);
        assert!(schedule.next_deadline().is_some_and(|at| at <= now));
        assert_eq!(schedule.pick_peer(now, &available, &available, 0, &mut rng), Some(NodeId(3)));
        schedule.schedule_urgent(NodeId(9), now);
        assert!(
            schedule.pick_peer(now, &available, &available, 0, &mut rng).is_none_or(|peer| peer != NodeId(9))
        );
    }

    /// Runs the schedule for `secs` seconds, starting at `start_second`. Returns the time and the peer of
    /// each session. `is_identical` decides whether a session finds equal roots.
    fn run_schedule(
        schedule: &mut Schedule,
        start_second: u64,
        secs: u64,
        members: &BTreeSet<NodeId>,
        is_identical: impl Fn(NodeId) -> bool,
    ) -> Vec<(u64, NodeId)> {
        let mut rng = StdRng::seed_from_u64(start_second);
        let mut started = Vec::new();
        for ms in start_second * 1_000..(start_second + secs) * 1_000 {
            if let Some(peer) = schedule.pick_peer(Duration::from_millis(ms), members, members, 0, &mut rng) {
                started.push((ms, peer));
                if is_identical(peer) {
                    schedule.record_identical(peer);
                }
            }
        }
        started
    }

    #[test]
    fn slows_down_while_peers_are_identical_and_resets_after_a_change() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = Schedule::new(SessionConfig::default(), Duration::ZERO, &mut rng);
        let members: BTreeSet<_> = [NodeId(2), NodeId(3)].into();
        let sessions = run_schedule(&mut schedule, 0, 100, &members, |_| true);
        let checked: BTreeSet<NodeId> = sessions.iter().take(2).map(|(_, peer)| *peer).collect();
        assert_eq!(checked, members, "every peer is checked once before any is checked again");
        let intervals_ms: Vec<u64> = sessions.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        for (interval_ms, factor) in intervals_ms.iter().zip([1, 1, 2, 4, 8, 8, 8]) {
            assert!((875 * factor..=1_125 * factor).contains(interval_ms), "{intervals_ms:?}");
        }
        assert!(
            intervals_ms[6..].iter().all(|interval_ms| (7_000..=9_000).contains(interval_ms)),
            "{intervals_ms:?}"
        );
        schedule.reset_interval(Duration::from_secs(100), &mut rng);
        let after_change = run_schedule(&mut schedule, 100, 5, &members, |_| true);
        assert!(
            after_change.len() >= 3 && after_change[0].0 <= 101_125 && after_change[0].1 != after_change[1].1,
            "{after_change:?}"
        );
    }

    #[test]
    fn checks_a_differing_peer_in_every_interval() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = Schedule::new(SessionConfig::default(), Duration::ZERO, &mut rng);
        let members: BTreeSet<_> = (2..6).map(NodeId).collect();
        let sessions = run_schedule(&mut schedule, 0, 60, &members, |peer| peer != NodeId(4));
        assert!((57..=64).contains(&sessions.len()), "{}", sessions.len());
        assert!(sessions[8..].iter().all(|(_, peer)| *peer == NodeId(4)), "{sessions:?}");
    }

    #[test]
    fn checks_identical_peers_round_robin() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = Schedule::new(SessionConfig::default(), Duration::ZERO, &mut rng);
        let members: BTreeSet<_> = (2..8).map(NodeId).collect();
        let sessions = run_schedule(&mut schedule, 0, 200, &members, |_| true);
        assert!(sessions.len() > 18, "{sessions:?}");
        for round in sessions.windows(members.len()) {
            assert_eq!(round.iter().map(|(_, peer)| *peer).collect::<BTreeSet<_>>(), members);
        }
    }

    #[test]
    fn starts_no_session_when_too_many_are_open_or_sessions_are_disabled() {
        let mut rng = StdRng::seed_from_u64(1);
        let available: BTreeSet<_> = [NodeId(2)].into();
        let mut at_limit = Schedule::new(SessionConfig::default(), Duration::ZERO, &mut rng);
        at_limit.schedule_urgent(NodeId(2), Duration::ZERO);
        assert_eq!(at_limit.pick_peer(Duration::from_secs(9), &available, &available, 8, &mut rng), None);
        assert_eq!(
            at_limit.pick_peer(Duration::from_secs(10), &available, &available, 7, &mut rng),
            Some(NodeId(2))
        );
        let disabled = SessionConfig { enabled: false, ..SessionConfig::default() };
        let mut disabled = Schedule::new(disabled, Duration::ZERO, &mut rng);
        disabled.schedule_urgent(NodeId(2), Duration::ZERO);
        assert_eq!(
            (
                disabled.pick_peer(Duration::from_secs(9), &available, &available, 0, &mut rng),
                disabled.next_deadline()
            ),
            (None, None)
        );
    }
}
