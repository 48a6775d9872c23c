//! The responses of the `/v1/followers` routes. A *follower* is a read-only replica that is not a member. It
//! replicates from an *upstream*, which is a member or a *relay* (a follower that has *children* of its own).

use std::collections::BTreeMap;

use model::ClusterId;
use serde::{Deserialize, Serialize};

use crate::text;

/// The followers, as seen by the responding node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct FollowersView {
    /// The name of the responding node.
    pub node: String,
    /// On a member, all connected followers of the cluster. On a follower, the followers below it.
    pub fleet: FleetView,
    /// The responding node's own children.
    pub slots: SlotsView,
    /// The state of the responding node if it is a follower, and null if it is a member.
    pub follower: Option<FollowerView>,
    /// The percent-encoded key prefixes that this follower holds. Omitted if the node holds all data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(nullable = false))]
    pub scope: Option<Vec<String>>,
}

/// Counts of connected followers. The followers report them, and they are a few seconds old.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FleetView {
    /// The number of followers, including relays.
    pub followers: u64,
    /// The number of relays.
    pub relays: u64,
    /// The greatest number of hops between a member and a follower.
    pub depth_max: u8,
    /// The followers by staleness, freshest first. Each follower is in one bucket.
    pub staleness: Vec<StalenessBucket>,
    /// The number of followers that run each of the eight most common versions.
    pub versions: BTreeMap<String, u64>,
    /// The follower with the highest staleness, or null if there are no followers.
    pub stalest: Option<StalestFollower>,
}

/// One bucket of the staleness histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct StalenessBucket {
    /// The inclusive upper bound in milliseconds. It is null for the last bucket, which also holds the followers
    /// whose staleness is unknown.
    pub up_to_ms: Option<u64>,
    /// The number of followers in this bucket and in no earlier one.
    pub followers: u64,
}

/// The follower with the highest staleness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct StalestFollower {
    /// The follower's name.
    pub name: String,
    /// Its staleness in milliseconds, or null if it has not synced since it started.
    pub staleness_ms: Option<u64>,
}

/// A node's child slots. The counters start at 0 when the node starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SlotsView {
    /// The node's own slots (`followers_max`). A member accepts more children while others are down.
    pub max: u64,
    /// The number of connected children.
    pub used: u64,
    /// The number of children that are comparing their data with the node now.
    pub sessions: u64,
    /// The number of entries sent to children.
    pub entries_sent: u64,
    /// The number of bytes sent to children.
    pub bytes_sent: u64,
    /// The number of callers that were sent to a relay.
    pub redirects: u64,
    /// The number of callers that were rejected and children that were disconnected, by reason: `not-ready`,
    /// `full`, `token`, `cluster`, `generation`, `watermark`, `cycle`, `not-better`, `too-slow`, `protocol` or `scope`.
    pub refusals: BTreeMap<String, u64>,
}

/// The state of a follower. The counters start at 0 when the follower starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FollowerView {
    /// The URLs in the `follow` setting.
    pub seeds: Vec<String>,
    /// The URL of the node from which the follower replicates, or null if it has none.
    pub upstream: Option<String>,
    /// The HTTP address of the member at the top of the follower's branch, or null if unknown.
    pub member: Option<String>,
    /// The number of hops from that member, or null if the follower has no upstream.
    pub depth: Option<u8>,
    /// The follower has every write that a majority of the members had this many milliseconds ago. Null until
    /// it has synced since it started.
    pub staleness_ms: Option<u64>,
    /// Whether the follower is filling a new store after `mangrove followers reset`.
    pub resetting: bool,
    /// How long the follower has been without a working upstream, in milliseconds. Null if it has one.
    pub disconnected_ms: Option<u64>,
    /// Whether the follower has found no acceptable upstream for a minute.
    pub blocked: bool,
    /// The recent reasons why the follower has no upstream, oldest first.
    pub failures: Vec<UpstreamFailure>,
    /// The number of entries received from upstreams.
    pub entries_received: u64,
    /// The number of bytes received from upstreams.
    pub bytes_received: u64,
    /// The number of bytes sent to upstreams.
    pub bytes_sent: u64,
    /// The number of times that an upstream has accepted the follower.
    pub connections: u64,
}

/// The reason why a follower cannot use an upstream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UpstreamFailure {
    /// The URL of the upstream.
    pub url: String,
    /// One of the reasons in `slots.refusals`, or `unreachable`, `unsupported`, `disabled` or `disk`.
    pub reason: String,
    /// A human-readable description of the problem.
    pub detail: String,
}

/// The result of resetting the followers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FollowersReset {
    /// The new generation, which is the time of the reset (RFC 3339).
    #[cfg_attr(feature = "schema", schema(format = DateTime))]
    pub generation: String,
    /// The ID of an earlier cluster whose followers switch to this one, in hex, or null.
    #[serde(with = "text::optional")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub replaces: Option<ClusterId>,
}

/// The right of an access token to replicate all data, or the keys in its scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FollowRight {
    /// The holder may follow.
    Leaf,
    /// The holder may follow, and other followers may be sent to it.
    Relay,
}
