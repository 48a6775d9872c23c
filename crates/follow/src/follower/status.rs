//! The status of a follower, for operators.

use std::sync::Arc;
use std::time::Duration;

use super::failure::Failure;
use super::link::TrafficCounters;
use crate::frames::{Bounds, to_millis};
use crate::lineage::Lineage;
use crate::roster::Report;
use crate::upstream::UpstreamStatus;

/// A follower without a working upstream counts as blocked after this long.
pub const BLOCKED_AFTER: Duration = Duration::from_secs(60);

/// All times are readings of the follower's monotonic clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The lineage and the GC bounds of the replica, if the follower has one.
    pub replica: Option<(Lineage, Bounds)>,
    /// Whether the replica may lack deletes below its watermark. It still serves reads.
    pub is_behind: bool,
    /// Whether the follower is filling a second store because of a reset.
    pub is_resetting: bool,
    pub link: Option<LinkStatus>,
    /// The time since which the follower has had no upstream that completed a round.
    pub disconnected_since: Option<Duration>,
    /// The recent failures while the follower is disconnected, oldest first.
    pub failures: Vec<Failure>,
    /// The reason why the store has stopped writing. The follower then serves reads, but does not replicate until
    /// it has opened the store again.
    pub store_error: Option<String>,
    /// The reason why the replica is damaged. The follower then serves only the intact keys, until it has a new copy.
    pub damage: Option<String>,
    /// Whether the cluster has refused the follower's token, so that it serves nothing.
    pub is_revoked: bool,
    /// The last time that an upstream has reported.
    pub member_clock: Option<MemberClock>,
    /// The follower's current report for the roster, and whether its link carries that to a member.
    pub report: Option<Arc<Report>>,
    pub reports_reach_member: bool,
    pub traffic: TrafficCounters,
    /// The child slots of a relay.
    pub relay: Option<UpstreamStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    pub url: String,
    /// The index of the seed that has led to this upstream.
    pub entry_seed: Option<usize>,
    /// The HTTP address of the member at the top of the follower's branch.
    pub member_url: Option<String>,
    /// The number of hops from that member.
    pub depth: u8,
    pub opened_at: Duration,
    /// The time since which the replica has not been known to equal the upstream's.
    pub inexact_since: Option<Duration>,
    /// Whether values are left out because the disk is nearly full.
    pub is_disk_full: bool,
    /// Whether a round is in progress, or has arrived long after it started.
    pub is_receiving: bool,
}

/// A reading of the wall clock of the member at the top of the follower's branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberClock {
    pub(super) wall_ms: u64,
    /// The follower's monotonic time at the reading.
    pub(super) at_ms: u64,
}

impl MemberClock {
    /// Estimates what the clock reads at the follower's monotonic time `now`, in Unix milliseconds.
    pub fn wall_ms(self, now: Duration) -> u64 {
        self.wall_ms.saturating_add(to_millis(now).saturating_sub(self.at_ms))
    }
}

impl FollowerStatus {
    /// Returns whether the follower has found no acceptable upstream for [`BLOCKED_AFTER`].
    pub fn is_blocked(&self, now: Duration) -> bool {
        self.link.is_none() && self.disconnected_since.is_some_and(|since| now >= since + BLOCKED_AFTER)
    }
}
