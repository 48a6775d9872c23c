//! Status types for a node and its cluster. Most are the types of the `api` crate, instantiated with numeric
//! timestamps so that ages can be computed. The module also decides when two members count as in sync.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Serialize, Serializer};

/// A time in milliseconds since the Unix epoch. It serializes as RFC 3339, or as null after the year 9999.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixMillis(pub u64);

impl UnixMillis {
    /// Returns the milliseconds elapsed since this time, or 0 if it is in the future.
    pub fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.0)
    }
}

impl Serialize for UnixMillis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        rfc3339(self.0).serialize(serializer)
    }
}

/// One node's view of the cluster.
pub type ClusterView = api::ClusterView<UnixMillis>;
/// The status of the responding node.
pub type NodeView = api::NodeView<UnixMillis>;
/// One member of the cluster.
pub type MemberView = api::MemberView<UnixMillis>;
/// A former member.
pub type RemovedView = api::RemovedView<UnixMillis>;
/// A pair of members, and the time at which they were last verified in sync.
pub type PairView = api::PairView<UnixMillis>;
/// A summary of a node's damaged records.
pub type DamageView = api::DamageView<UnixMillis>;
/// A condition that an operator should investigate.
pub type Warning = api::Warning<UnixMillis>;
/// The result of an eviction.
pub type EvictionView = api::Evicted<UnixMillis>;
/// The progress of tombstone garbage collection, which the HTTP API calls *forgetting*.
pub type GcView = api::Forgetting<UnixMillis>;
/// A member that garbage collection is waiting for.
pub type GcBlockerView = api::WaitsFor<UnixMillis>;
/// An access token without its secret.
pub type AccessToken = api::AccessToken<UnixMillis>;
/// A new access token, with its secret.
pub type NewAccessToken = api::NewAccessToken<UnixMillis>;

/// Whether a load balancer should send clients to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The node serves clients, with these warnings.
    Ready(Vec<Warning>),
    /// The node answers the clients that reach it, but has just started and may lack writes. The text says what it awaits.
    CatchingUp(String),
    /// The node does not serve clients, for this human-readable reason.
    NotReady(String),
}

/// Formats Unix milliseconds as RFC 3339 in UTC. Returns `None` after the year 9999.
pub fn rfc3339(millis: u64) -> Option<String> {
    let millis = i64::try_from(millis).ok()?;
    Some(format!("{:.3}", Timestamp::from_millisecond(millis).ok()?))
}

/// The fixed part of the *grace period*: how long members may have different data before this is reported as
/// a problem.
const DIVERGENCE_GRACE_BASE_MS: u64 = 60_000;
/// The extra grace per member. A larger cluster needs longer, because each member runs anti-entropy with one
/// peer at a time.
const DIVERGENCE_GRACE_PER_MEMBER_MS: u64 = 10_000;
const DIVERGENCE_GRACE_MAX_MS: u64 = 15 * 60_000;

/// Returns the grace period for a cluster of this size.
pub fn divergence_grace_ms(member_count: usize) -> u64 {
    (DIVERGENCE_GRACE_BASE_MS + DIVERGENCE_GRACE_PER_MEMBER_MS * member_count as u64)
        .min(DIVERGENCE_GRACE_MAX_MS)
}

/// Returns the latest time up to which `member` and this node (`local`) are known to have the same writes.
/// This is the later of two times:
///
/// - The last time that an anti-entropy session between the two nodes found equal data (`last_identical`).
/// - The earlier of the two nodes' `holds_until` times. `holds_until` is the time up to which a node has
///   every write of the cluster.
pub fn in_sync_until(member: &MemberView, local: &MemberView) -> Option<UnixMillis> {
    member.last_identical.max(member.holds_until.min(local.holds_until))
}

/// Returns whether `member` may have different data than this node.
///
/// Equal Merkle roots do not prove that the data is equal now. This node learns a member's root only in
/// anti-entropy sessions, so the root goes stale if sessions fail while heartbeats still succeed. To count as
/// equal, the two nodes must therefore also have been verified in sync within the grace period.
pub fn may_differ(member: &MemberView, local: &MemberView, member_count: usize, now_ms: u64) -> bool {
    let is_stale = |time: UnixMillis| time.age_ms(now_ms) > divergence_grace_ms(member_count);
    // `refused` is set if the member persistently refuses connections from this node.
    member.id != local.id
        && (member.refused.is_some()
            || member.root != local.root
            || in_sync_until(member, local).is_none_or(is_stale))
}

/// The time between two samples of the status history, which a node keeps in memory.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of samples in the history, which covers one hour.
pub const SAMPLES_MAX: usize = 360;

/// One node's view of the cluster at one point in time. Rates are averages since the previous sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SampleView {
    /// The time of the sample in Unix milliseconds.
    pub at_ms: u64,
    /// The number of members.
    pub member_count: usize,
    /// The number of members that were unreachable.
    pub unreachable_count: usize,
    /// An upper bound on the age of any difference between two members. See
    /// [`crate::ClusterView::difference_age_ms`].
    pub difference_age_ms: Option<u64>,
    /// The rate of client reads and writes.
    pub requests_per_second: u64,
    /// The rate of repair traffic, sent and received.
    pub repair_bytes_per_second: u64,
}
