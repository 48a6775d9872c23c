//! What a node says of itself and its cluster: the types of `api`, with moments to count with.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Serialize, Serializer};

/// Milliseconds since 1970; RFC 3339 in JSON, null past the year 9999.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixMillis(pub u64);

impl UnixMillis {
    /// How long ago that was, in milliseconds; 0 where it is yet to come.
    pub fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.0)
    }
}

impl Serialize for UnixMillis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        rfc3339(self.0).serialize(serializer)
    }
}

/// The cluster as one node sees it.
pub type ClusterView = api::ClusterView<UnixMillis>;
/// The node that answers.
pub type NodeView = api::NodeView<UnixMillis>;
/// One member of the cluster.
pub type MemberView = api::MemberView<UnixMillis>;
/// A node that was a member.
pub type RemovedView = api::RemovedView<UnixMillis>;
/// Two members, and when they were last proven identical.
pub type PairView = api::PairView<UnixMillis>;
/// What a node has lost of its records.
pub type DamageView = api::DamageView<UnixMillis>;
/// What somebody should look into.
pub type Warning = api::Warning<UnixMillis>;
/// A member was removed.
pub type EvictionView = api::Evicted<UnixMillis>;
/// How far deletes are forgotten.
pub type GcView = api::Forgetting<UnixMillis>;
/// A member that is waited for.
pub type GcBlockerView = api::WaitsFor<UnixMillis>;
/// An access token, as people see it.
pub type AccessToken = api::AccessToken<UnixMillis>;
/// A new access token, with its secret.
pub type NewAccessToken = api::NewAccessToken<UnixMillis>;

/// Whether clients are to be sent to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// `/readyz` answers 200, with what somebody should look into all the same.
    Ready(Vec<Warning>),
    /// It answers 503 with this reason, a sentence for people.
    NotReady(String),
}

/// Milliseconds since 1970 as RFC 3339 in UTC; `None` past the year 9999.
pub fn rfc3339(millis: u64) -> Option<String> {
    let millis = i64::try_from(millis).ok()?;
    Some(format!("{:.3}", Timestamp::from_millisecond(millis).ok()?))
}

// How far the answering node knows that another member agrees with it. Equal roots say little by themselves: a root is heard in
// sessions alone, and stays as it was where none gets through while heartbeats do.

/// What is written is on its way to everybody for so long, before it is called a difference that lasts ...
const DIVERGENCE_GRACE_BASE_MS: u64 = 60_000;
/// ... and longer for each member, since a member meets one other at a time ...
const DIVERGENCE_GRACE_PER_MEMBER_MS: u64 = 10_000;
/// ... but no longer than this.
const DIVERGENCE_GRACE_MAX_MS: u64 = 15 * 60_000;

/// How long a difference may last in a cluster of so many members that is well.
pub(crate) fn divergence_grace_ms(member_count: usize) -> u64 {
    (DIVERGENCE_GRACE_BASE_MS + DIVERGENCE_GRACE_PER_MEMBER_MS * member_count as u64)
        .min(DIVERGENCE_GRACE_MAX_MS)
}

/// Up to when a member and the answering node are proven to hold all that either of them held: by a session of the two, or since
/// each has all that any member had.
pub(crate) fn in_sync_until(member: &MemberView, local: &MemberView) -> Option<UnixMillis> {
    member.last_identical.max(member.holds_until.min(local.holds_until))
}

/// Whether a member may hold something else than the answering node, of a cluster of so many members: its root is another one, as
/// last heard; or nothing was proven for longer than that takes, so that the root may be an old one.
pub fn may_differ(member: &MemberView, local: &MemberView, member_count: usize, now_ms: u64) -> bool {
    let is_stale = |time: UnixMillis| time.age_ms(now_ms) > divergence_grace_ms(member_count);
    member.id != local.id
        && (member.refused.is_some()
            || member.root != local.root
            || in_sync_until(member, local).is_none_or(is_stale))
}

// How things stood over the last hour: samples that a node keeps in memory.

/// Between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Samples that are kept: an hour.
pub const SAMPLES_MAX: usize = 360;

/// How things stood at one time, as one node saw it. Rates are means since the sample before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SampleView {
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// Members.
    pub member_count: usize,
    /// Of these: did not answer.
    pub unreachable: usize,
    /// As [`crate::ClusterView::difference_age_ms`].
    pub difference_age_ms: Option<u64>,
    /// Clients' reads and writes.
    pub requests_per_second: u64,
    /// Bytes of sessions, both directions.
    pub repair_bytes_per_second: u64,
}
