//! Compares this member's wall clock with those of its neighbours.
//!
//! A member's clock is *wrong* if a majority's clocks are all more than [`SKEW_MS_MAX`] behind it, or all that far ahead
//! of it. Such a member would hide live values and store wrong TTLs, so it serves no clients. The median clock is never
//! wrong, so some members always serve. Once a clock is wrong, the majority is that of the members that can still be read,
//! so that a peer's restart does not hide the fault.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::local::LocalNode;
use super::peers::Peers;
use crate::clock::{Now, SKEW_MS_MAX};
use crate::wire::Frame;

/// How often a peer's clock is read at most. A jump of this member's own clock shows without a new reading.
const READING_INTERVAL: Duration = Duration::from_secs(60);
/// The same while this member's clock seems wrong, because the readings may be outdated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A peer's wall clock showed `wall_ms` at some time between two readings of this member's monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall_ms: u64,
    requested_at: Duration,
    received_at: Duration,
}

impl Reading {
    /// Returns how far this member's clock is ahead of the peer's at least, or behind it if the result is negative. A delay
    /// can only bring the result closer to zero.
    fn offset_ms(self, now: Now) -> i64 {
        let offset_if_read_at = |time: Duration| {
            let elapsed_ms = now.mono.saturating_sub(time).as_millis() as u64;
            now.wall_ms.saturating_sub(elapsed_ms).cast_signed().saturating_sub_unsigned(self.wall_ms)
        };
        offset_if_read_at(self.requested_at).max(0) + offset_if_read_at(self.received_at).min(0)
    }
}

#[derive(Debug, Default)]
pub(super) struct ClockCheck {
    /// The time of the last request to each peer.
    requested_at: BTreeMap<NodeId, Duration>,
    readings: BTreeMap<NodeId, Reading>,
    error_ms: Option<i64>,
    is_ahead_of_a_peer: bool,
    next_recheck: Option<Duration>,
}

impl ClockCheck {
    /// See [`super::Status::clock_error_ms`].
    pub(super) fn error_ms(&self) -> Option<i64> {
        self.error_ms
    }

    /// See [`super::Status::is_clock_ahead_of_a_peer`].
    pub(super) fn is_ahead_of_a_peer(&self) -> bool {
        self.is_ahead_of_a_peer
    }

    /// Asks for the peer's clock, unless the last request is recent.
    pub(super) fn request_if_due(
        &mut self,
        peer: NodeId,
        node: &mut LocalNode,
        peers: &Peers,
        now: Duration,
    ) {
        let interval = if self.readings.contains_key(&peer) { READING_INTERVAL } else { RECHECK_INTERVAL };
        if self.requested_at.get(&peer).is_none_or(|requested_at| now >= *requested_at + interval) {
            self.request(peer, node, peers, now);
        }
    }

    fn request(&mut self, peer: NodeId, node: &mut LocalNode, peers: &Peers, now: Duration) {
        if peers.links.can_send(peer) {
            self.requested_at.insert(peer, now);
            node.send(peer, Frame::ClockRequest { sent_at_ms: now.as_millis() as u64 });
        }
    }

    pub(super) fn handle_reading(&mut self, from: NodeId, sent_at_ms: u64, wall_ms: u64, now: Duration) {
        let requested_at = Duration::from_millis(sent_at_ms).min(now);
        self.readings.insert(from, Reading { wall_ms, requested_at, received_at: now });
    }

    /// Forgets the clock of a peer that is down, has restarted, or is no longer a member.
    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.requested_at.remove(&peer);
        self.readings.remove(&peer);
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.next_recheck
    }

    pub(super) fn poll(&mut self, node: &mut LocalNode, peers: &Peers, now: Now) {
        let neighbours = peers.neighbours(node);
        let offsets = neighbours.iter().filter_map(|peer| Some(self.readings.get(peer)?.offset_ms(now)));
        let group_size = if self.error_ms.is_some() {
            offsets.clone().count()
        } else {
            peers.regular_neighbours(node).len() + 1
        };
        let is_ahead_of_a_peer = offsets.clone().any(|offset| offset > SKEW_MS_MAX.cast_signed());
        node.status_dirty |= is_ahead_of_a_peer != self.is_ahead_of_a_peer;
        self.is_ahead_of_a_peer = is_ahead_of_a_peer;
        let error_ms = majority_offset_ms(offsets, group_size);
        match (self.error_ms, error_ms) {
            (None, Some(ahead_ms)) => {
                tracing::error!(
                    ahead_ms,
                    "this node's clock differs from those of most members, so it serves no clients"
                )
            }
            (Some(_), None) => {
                tracing::info!("this node's clock no longer differs from those of most members")
            }
            _ => {}
        }
        node.status_dirty |= error_ms.is_some() != self.error_ms.is_some();
        self.error_ms = error_ms;
        if error_ms.is_none() {
            self.next_recheck = None;
        } else if self.next_recheck.is_none_or(|deadline| deadline <= now.mono) {
            self.next_recheck = Some(now.mono + RECHECK_INTERVAL);
            node.status_dirty = true;
            for peer in neighbours.iter() {
                self.request(*peer, node, peers, now.mono);
            }
        }
    }
}

/// Returns the smallest of the offsets that exceed the limit in the same direction, if they are a majority of `group_size`.
fn majority_offset_ms(offsets: impl Iterator<Item = i64>, group_size: usize) -> Option<i64> {
    let (ahead, behind): (Vec<i64>, Vec<i64>) =
        offsets.filter(|offset| offset.unsigned_abs() > SKEW_MS_MAX).partition(|offset| *offset > 0);
    let majority = [ahead, behind].into_iter().find(|offsets| offsets.len() > group_size / 2)?;
    majority.into_iter().min_by_key(|offset| offset.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_makes_no_clock_look_wrong() {
        const WALL_MS: u64 = 1_800_000_000_000;
        let [requested_at, received_at, mono] = [10, 40, 100].map(Duration::from_secs);
        let offset_ms = |peer_ms| {
            Reading { wall_ms: peer_ms, requested_at, received_at }.offset_ms(Now { mono, wall_ms: WALL_MS })
        };
        let ages_ms = [97_000, 90_000, 75_000, 60_000, 52_000];
        assert_eq!(ages_ms.map(|age_ms| offset_ms(WALL_MS - age_ms)), [7_000, 0, 0, 0, -8_000]);
        assert_eq!(offset_ms(u64::MAX), i64::MIN);
    }

    #[test]
    fn only_a_majority_on_one_side_makes_a_clock_wrong() {
        let error_ms = |offsets: &[i64], group_size| majority_offset_ms(offsets.iter().copied(), group_size);
        assert_eq!(error_ms(&[9_000, 6_000], 3), Some(6_000));
        assert_eq!(error_ms(&[-9_000, -6_000, 0, -7_000], 5), Some(-6_000));
        assert_eq!(error_ms(&[9_000], 2), None);
        assert_eq!(error_ms(&[9_000, -9_000], 3), None);
        assert_eq!(error_ms(&[9_000, 5_000], 3), None);
        assert_eq!(error_ms(&[9_000, 9_000], 4), None);
    }
}
