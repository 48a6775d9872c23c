//! What a node says of itself and its cluster: the types of `api`, with moments to count with.

use jiff::Timestamp;
use serde::{Serialize, Serializer};

/// Milliseconds since 1970; RFC 3339 in JSON, null past the year 9999.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub u64);

impl Moment {
    /// How long ago that was, in milliseconds; 0 where it is yet to come.
    pub fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.0)
    }
}

impl Serialize for Moment {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        rfc3339(self.0).serialize(to)
    }
}

/// The cluster as one node sees it.
pub type ClusterView = api::ClusterView<Moment>;
/// The node that answers.
pub type NodeView = api::NodeView<Moment>;
/// One member of the cluster.
pub type MemberView = api::MemberView<Moment>;
/// A node that was a member.
pub type RemovedView = api::RemovedView<Moment>;
/// Two members, and when they were last proven identical.
pub type PairView = api::PairView<Moment>;
/// What a node has lost of its records.
pub type DamageView = api::DamageView<Moment>;
/// What somebody should look into.
pub type Warning = api::Warning<Moment>;
/// A member was removed.
pub type Evicted = api::Evicted<Moment>;
/// How far deletes are forgotten.
pub type Forgetting = api::Forgetting<Moment>;
/// A member that is waited for.
pub type WaitsFor = api::WaitsFor<Moment>;
/// An access token, as people see it.
pub type AccessToken = api::AccessToken<Moment>;
/// A new access token, with its secret.
pub type NewAccessToken = api::NewAccessToken<Moment>;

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
