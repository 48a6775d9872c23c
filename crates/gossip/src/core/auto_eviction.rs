//! Decides when to evict a member that has been down for longer than [`CoreConfig::evict_after`].
//!
//! The eviction itself needs the same promises as one that an operator requests (see [`super::eviction`]),
//! and must also satisfy [`crate::promise::Eviction::has_established_lead`].
//!
//! Only time during which this node runs and reaches a majority counts as a member's downtime. A node that
//! was cut off or paused therefore does not mistake its own absence for that of the others.
//!
//! [`CoreConfig::evict_after`]: super::CoreConfig::evict_after

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;

use super::local::LocalNode;
use super::peers::Peers;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If a check is overdue by more than this, the node was paused and does not know what happened meanwhile.
const CHECK_DELAY_MAX: Duration = Duration::from_secs(5);
/// A node delays an eviction by this much per live member with a lower ID, so normally only the member with
/// the lowest ID starts it. If that member has a longer `evict_after` or none, the next one takes over.
const STAGGER_PER_MEMBER: Duration = Duration::from_secs(2);
/// The time between two attempts to evict the same member.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct DownMember {
    down_since: Duration,
    /// The earliest time of the next attempt to evict the member.
    retry_at: Duration,
}

/// Tracks for how long members have been down.
#[derive(Debug)]
pub(super) struct AutoEviction {
    next_check_at: Duration,
    down_members: BTreeMap<NodeId, DownMember>,
}

impl AutoEviction {
    pub(super) fn new(now: Duration) -> Self {
        Self { next_check_at: now, down_members: BTreeMap::new() }
    }

    pub(super) fn next_deadline(&self, node: &LocalNode) -> Option<Duration> {
        (node.config.evict_after.is_some() && !node.stopping).then_some(self.next_check_at)
    }

    pub(super) fn restart_downtime(&mut self, member: NodeId) {
        self.down_members.remove(&member);
    }

    /// Returns a member whose eviction this node should start now.
    pub(super) fn poll(&mut self, now: Duration, node: &LocalNode, peers: &Peers) -> Option<NodeId> {
        let evict_after = node.config.evict_after.filter(|_| now >= self.next_check_at)?;
        let was_paused = now > self.next_check_at + CHECK_DELAY_MAX;
        self.next_check_at = now + CHECK_INTERVAL;

        let live_peers = peers.live_peers(node);
        let reaches_majority = live_peers.len() + 1 > node.meta.membership.len() / 2;
        // A node that has not caught up may have an outdated membership.
        if was_paused || !reaches_majority || !node.is_active_member() || !node.meta.caught_up {
            self.down_members.clear();
            return None;
        }
        let newly_down = DownMember { down_since: now, retry_at: now };
        self.down_members = node
            .other_members()
            .filter(|id| live_peers.binary_search(id).is_err())
            .map(|id| (id, self.down_members.get(&id).copied().unwrap_or(newly_down)))
            .collect();

        let lower_id_count = live_peers.partition_point(|id| *id < node.meta.node);
        let delay = evict_after + STAGGER_PER_MEMBER * u32::try_from(lower_id_count).unwrap_or(u32::MAX);
        let is_due = |member: &DownMember| now >= (member.down_since + delay).max(member.retry_at);
        let (target, member) = self.down_members.iter_mut().find(|(_, member)| is_due(member))?;
        member.retry_at = now + RETRY_INTERVAL;
        Some(*target)
    }
}
