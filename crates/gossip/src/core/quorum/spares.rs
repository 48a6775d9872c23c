//! Decides which of the replicas that receive a group of writes are asked to sync it.
//!
//! A *spare* is a near replica that the quorum does not need. It gets the group as a rumor, and is asked only if a needed
//! replica refuses or takes unusually long, which is a hedged request (Dean and Barroso, "The Tail at Scale", 2013). A
//! distant replica is always asked at once, because a later request would cost a long round trip.
//!
//! The spares are the replicas that were late most recently. Once a second all replicas are asked, so that a replica which
//! is always slow is found out too.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::QuorumContext;
use super::targets::is_near_and_healthy;

/// A spare syncs its rumors at this interval anyway.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);
/// The resolution of the driver's timers.
const DELAY_MARGIN: Duration = Duration::from_millis(1);
/// Each response time enters the average with the inverse of this weight, as in TCP (RFC 6298).
const SMOOTHING: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct SparePolicy {
    /// The last time at which a group was decided without the confirmation that this replica had been asked for.
    late_at: BTreeMap<NodeId, Duration>,
    /// The smoothed time that near replicas need to confirm a group.
    response_time: Duration,
    next_comparison_at: Duration,
}

impl SparePolicy {
    /// Returns the spares among `recipients`, or `None` if the quorum needs all that are near. The list is empty for a
    /// comparison.
    pub fn choose(
        &mut self,
        recipients: &[NodeId],
        required: usize,
        cx: &QuorumContext<'_>,
    ) -> Option<Vec<NodeId>> {
        let mut near: Vec<NodeId> =
            recipients.iter().copied().filter(|peer| is_near_and_healthy(*peer, cx)).collect();
        if near.len() <= required {
            return None;
        }
        if cx.env.now.mono >= self.next_comparison_at {
            self.next_comparison_at = cx.env.now.mono + COMPARISON_INTERVAL;
            self.late_at.retain(|peer, _| cx.node.meta.membership.contains(*peer));
            return Some(Vec::new());
        }
        near.sort_by_key(|peer| self.late_at.get(peer));
        near.drain(..required);
        Some(near)
    }

    /// Returns how long the needed replicas may take before the spares are asked.
    pub fn delay(&self) -> Duration {
        2 * self.response_time + DELAY_MARGIN
    }

    pub fn record_response_time(&mut self, elapsed: Duration) {
        self.response_time = (self.response_time * (SMOOTHING - 1) + elapsed) / SMOOTHING;
    }

    pub fn record_late(&mut self, peer: NodeId, now: Duration) {
        self.late_at.insert(peer, now);
    }
}
