//! The responses of the `/v1/cluster` routes and of the health probes.
//!
//! Several types describe the garbage collection of tombstones, which the public API calls "forgetting". They
//! use two terms:
//!
//! - The **watermark** is the time up to which every member has every write. Older tombstones can be removed.
//! - A node is **behind** if it may lack data. Until it has caught up, it answers clients with 503.
//!
//! The type parameter `Time` is the representation of a timestamp. It defaults to an RFC 3339 string.

use std::collections::BTreeMap;

use model::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::text;

/// The state of the cluster, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ClusterView<Time = String> {
    /// The cluster ID in hex, or null if the node has not joined a cluster yet.
    #[serde(with = "text::optional")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub cluster: Option<ClusterId>,
    /// Details of the responding node.
    #[cfg_attr(feature = "schema", schema(value_type = NodeView))]
    pub node: NodeView<Time>,
    /// The root hash of the node's Merkle tree, in hex. The hash function uses a secret key, so the hash is
    /// safe to display.
    pub root: String,
    /// The convergence time (RFC 3339): all data that existed at this time is known to have reached every
    /// member. Null if no such time is known. It is also null after a member joins or restarts, until that
    /// member reports its progress.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub converged_at: Option<Time>,
    /// An upper bound on the age of any difference between two members, in milliseconds. Null if recent
    /// reports show that all members have the same data. The age is measured from `converged_at`. If
    /// `converged_at` is null, the age is measured from the last time that a member joined or started.
    pub difference_age_ms: Option<u64>,
    /// The number of keys that have at least one value, without the cluster's internal keys, such as access tokens.
    pub keys: u64,
    /// The number of keys that have more than one value. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<u64>,
    /// The number of stored tombstones.
    pub tombstones: u64,
    /// The memory used by the Merkle tree and by the sketch (a rateless IBLT) of all entries, in bytes.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub tree_bytes: u64,
    /// The progress of tombstone garbage collection.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Forgetting, required))]
    pub forgetting: Forgetting<Time>,
    /// The progress of the scrub, which verifies stored entries in the background. Null until the node has
    /// opened its store.
    pub scrub: Option<ScrubView>,
    /// The damaged or lost records that the node has detected since its process started, or null if there
    /// were none.
    #[cfg_attr(feature = "schema", schema(value_type = Option<DamageView>))]
    pub damage: Option<DamageView<Time>>,
    /// The total size in bytes of the values in the node's quarantine file, or 0 if there is no such file.
    /// The file preserves values that existed only on a node that was removed, or restored from a backup.
    /// These values are not served.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub quarantine_bytes: u64,
    /// Whether free disk space is so low that the node rejects new values from clients, and accepts only
    /// deletes and repair traffic.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub disk_nearly_full: bool,
    /// All members of the cluster, including the responding node.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<MemberView>))]
    pub members: Vec<MemberView<Time>>,
    /// The members that were evicted or have left, most recent first. The cluster eventually drops them from
    /// this list.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<RemovedView>, required))]
    pub removed: Vec<RemovedView<Time>>,
    /// The node's cluster secrets. Omitted if it has none, or if the client is not an admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<SecretsView>,
    /// The node's values of the settings that must be equal on all members, by their keys. A client that is not an admin
    /// sees only `redis_db0_prefix`. A follower has at most that one, with the members' value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Up to 100 access tokens that have an expiry time, and up to 100 that were rotated, each with the earliest first.
    /// Omitted if there are none, and on a follower.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<TokenExpiry>))]
    pub expiring_tokens: Vec<TokenExpiry<Time>>,
}

impl<Time: Default> ClusterView<Time> {
    /// Creates the view of a node that has no cluster and no data.
    pub fn new(node: NodeView<Time>) -> Self {
        Self {
            cluster: None,
            node,
            root: String::new(),
            converged_at: None,
            difference_age_ms: None,
            keys: 0,
            conflicts: None,
            tombstones: 0,
            tree_bytes: 0,
            forgetting: Forgetting::default(),
            scrub: None,
            damage: None,
            quarantine_bytes: 0,
            disk_nearly_full: false,
            members: Vec::new(),
            removed: Vec::new(),
            secrets: None,
            settings: BTreeMap::new(),
            expiring_tokens: Vec::new(),
        }
    }
}

impl<Time> ClusterView<Time> {
    /// Returns the IDs of the members that are catching up.
    pub fn members_catching_up(&self) -> Vec<NodeId> {
        self.members.iter().filter(|member| member.catching_up).map(|member| member.id).collect()
    }

    /// Returns the responding node's own entry in `members`.
    pub fn own(&self) -> Option<&MemberView<Time>> {
        self.members.iter().find(|member| member.id == self.node.id)
    }
}

/// The IDs of a node's cluster secrets. An ID is a short one-way hash, which also appears in the node's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SecretsView {
    /// The secret with which the node authenticates itself.
    pub used: String,
    /// The second secret that the node accepts during a rotation, or null.
    pub also_accepted: Option<String>,
    /// The one of these two secrets that the node had first. Null if it has only one, or was started with both.
    pub old: Option<String>,
}

/// The expiry of an access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TokenExpiry<Time = String> {
    /// The token's name.
    pub name: String,
    /// The time at which the token expires (RFC 3339).
    #[cfg_attr(feature = "schema", schema(value_type = String, format = DateTime))]
    pub expires: Time,
    /// The time until then, in milliseconds.
    pub remaining_ms: u64,
    /// Whether another token of this name lasts longer, as it does after a rotation.
    pub replaced: bool,
}

/// A former member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RemovedView<Time = String> {
    /// The node ID, in hex. A node can never rejoin with a removed ID.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// The removed node's name. A current member may have reused it.
    pub name: String,
    /// The time of the removal (RFC 3339), by the clock of the member that removed the node.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub at: Option<Time>,
    /// The name of the member that removed the node, or the node's own name if it left.
    pub by: String,
}

/// The progress of the scrub, which reads and verifies all stored entries in the background. The counters
/// start at 0 when the node starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ScrubView {
    /// The scrub's read rate in bytes per second, or 0 if the scrub is disabled.
    pub bytes_per_second: u64,
    /// Whether a pass over the store is in progress.
    pub running: bool,
    /// The number of entries verified.
    pub entries: u64,
    /// The total size of the verified keys and records, in bytes.
    pub bytes: u64,
    /// The number of completed passes.
    pub passes: u64,
    /// The maximum time for which any entry may have gone without verification, in milliseconds. Null if
    /// unknown.
    pub oldest_unverified_age_ms: Option<u64>,
}

/// Details of the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NodeView<Time = String> {
    /// Whether the node is ready for clients. A member that is catching up after a start is not, although it answers them.
    #[cfg_attr(feature = "schema", schema(value_type = bool))]
    pub ready: Option<bool>,
    /// A sentence that explains why the node is not ready, or null if it is ready.
    pub reason: Option<String>,
    /// Conditions that need an operator's attention even if the node is ready. Usually empty.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<Warning>, required))]
    pub warnings: Vec<Warning<Time>>,
    /// The node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// The node's name, which is unique in the cluster.
    pub name: String,
    /// The Mangrove version that the node runs.
    pub version: String,
    /// The oldest and newest versions of the inter-node protocol that the node supports.
    #[cfg_attr(feature = "schema", schema(value_type = [u8; 2]))]
    pub wire: Option<[u8; 2]>,
    /// The uptime of the process, in milliseconds.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub uptime_ms: u64,
    /// The `host:port` at which the node serves HTTP.
    pub http: String,
    /// The `host:port` at which peers reach the node.
    pub gossip: String,
}

/// A member of the cluster, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct MemberView<Time = String> {
    /// The member's node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's zone, or null if it has none or the responding node has not learned it yet.
    pub zone: Option<String>,
    /// Whether the member is reachable.
    pub liveness: Liveness,
    /// Whether the member is leaving the cluster.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub leaving: bool,
    /// The time at which the member joined (RFC 3339), by the clock of the member that admitted it.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub joined: Option<Time>,
    /// The root hash that the member last reported, or null if it has reported none.
    pub root: Option<String>,
    /// The last time at which the member was verified to be in sync with the responding node (RFC 3339), or
    /// null if it never was.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
    /// The time up to which the member is known to have all of the cluster's data (RFC 3339), or null if
    /// unknown.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub holds_until: Option<Time>,
    /// The last detected clock skew, in milliseconds. It measures how far the member's write timestamps were
    /// ahead of the responding node's clock. It is 0 if the skew never exceeded 5 s.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub clock_ahead_ms: u64,
    /// `running` if a repair session with the member is in progress, and otherwise null.
    #[cfg_attr(feature = "schema", schema(value_type = Option<RepairView>))]
    pub repair: Option<String>,
    /// The reason why the member persistently refuses connections from the responding node, such as
    /// incompatible protocol versions. Null if it does not.
    pub refused: Option<String>,
    /// The `host:port` at which the member serves HTTP, or null if unknown.
    pub http: Option<String>,
    /// The `host:port` at which peers reach the member, or null if unknown.
    pub gossip: Option<String>,
    /// Whether the member is fetching writes that it missed while it was stopped or cut off. Its reads may be stale
    /// until then. It is false for a member that is down.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub catching_up: bool,
    /// Whether the responding node's frames do not reach the member, although it is alive.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub link_broken: bool,
}

impl<Time> MemberView<Time> {
    /// Creates the view of a member of which nothing else is known.
    pub fn new(id: NodeId, name: String, liveness: Liveness) -> Self {
        Self {
            id,
            name,
            zone: None,
            liveness,
            leaving: false,
            joined: None,
            root: None,
            last_identical: None,
            holds_until: None,
            clock_ahead_ms: 0,
            repair: None,
            refused: None,
            http: None,
            gossip: None,
            catching_up: false,
            link_broken: false,
        }
    }
}

/// Returns the base URL for a member's advertised HTTP address, which has a scheme only if the member serves HTTPS.
#[must_use]
pub fn member_url(address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("http://{address}") }
}

/// The failure detector's view of a member. A member that is down still belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The member is reachable.
    Alive,
    /// The member did not respond to the latest probes.
    Suspect,
    /// The member was declared down.
    Down,
    /// The member has left the cluster.
    Left,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

/// The values of a member's `repair` field.
#[cfg(feature = "schema")]
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "lowercase")]
#[allow(dead_code, reason = "exists only for the OpenAPI schema")]
enum RepairView {
    Running,
}

/// The storage damage that a node has detected since its process started, and the progress of recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DamageView<Time = String> {
    /// The time at which damage was last detected (RFC 3339).
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub found_at: Option<Time>,
    /// A description of the latest damage, as a clause that can be embedded in a sentence.
    pub what: String,
    /// The number of damaged records that were removed from the store. Records in a store directory that was
    /// moved aside are not counted.
    pub records: u64,
    /// The number of removed records whose keys were recovered from other members.
    pub held_again: u64,
    /// The number of removed records whose keys no other member had.
    pub held_by_none: u64,
    /// Whether recovery is complete. Recovery requires a finished repair session with an up-to-date member.
    pub healed: bool,
    /// The path of the file that preserves the removed records, or null if none were removed.
    pub kept_in: Option<String>,
}

/// The type of a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(rename_all = "kebab-case"))]
#[non_exhaustive]
pub enum WarningType {
    /// The node has not reached any other member for a while, so its new writes are not replicated.
    Isolated,
    /// A member's heartbeats arrive only over its TCP connection, because UDP datagrams do not get through.
    NoDatagrams,
    /// The node could not open its store and moved the directory aside. That directory is still on disk.
    StoreMovedAside,
    /// The node has not completed a repair with a majority of the members for a while.
    RepairStalled,
    /// One of the node's seeds belongs to another cluster.
    ForeignSeed,
    /// The follower has no upstream, so its data is getting stale.
    NoUpstream,
    /// A follower's data has long differed from its upstream's, or the node leaves out new values because its disk is
    /// nearly full.
    ReplicaDiffers,
    /// The follower has an upstream, but may lack the writes of the last half minute or more.
    Stale,
    /// The follower's copy is damaged. It serves the intact keys until it has a new copy.
    ReplicaDamaged,
    /// The follower's clock differs from its member's by ten seconds or more.
    ClockDiffers,
    /// The member has lost data that no other member could heal, and no operator has accepted that yet.
    DataLost,
    /// The member is fetching writes that it missed while it was stopped or cut off, so its reads may be stale.
    CatchingUp,
    /// The member's frames do not reach another member, although both are alive.
    LinkBroken,
    /// One of the node's certificates expires soon, or has expired.
    CertificateExpires,
    /// The node has refused a new HTTPS certificate, and still serves the previous one.
    CertificateRefused,
    /// A prefix uses at least nine tenths of its quota.
    QuotaNearlyFull,
    /// An access token holds its whole share of one of the node's resources, such as watches or connections.
    ShareReached,
}

impl WarningType {
    /// All warning types.
    pub const ALL: &[WarningType] = &[
        WarningType::Isolated,
        WarningType::NoDatagrams,
        WarningType::StoreMovedAside,
        WarningType::RepairStalled,
        WarningType::ForeignSeed,
        WarningType::NoUpstream,
        WarningType::ReplicaDiffers,
        WarningType::Stale,
        WarningType::ReplicaDamaged,
        WarningType::ClockDiffers,
        WarningType::DataLost,
        WarningType::CatchingUp,
        WarningType::LinkBroken,
        WarningType::CertificateExpires,
        WarningType::CertificateRefused,
        WarningType::QuotaNearlyFull,
        WarningType::ShareReached,
    ];

    /// Returns the name used in JSON and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            WarningType::Isolated => "isolated",
            WarningType::NoDatagrams => "no-datagrams",
            WarningType::StoreMovedAside => "store-moved-aside",
            WarningType::RepairStalled => "repair-stalled",
            WarningType::ForeignSeed => "foreign-seed",
            WarningType::NoUpstream => "no-upstream",
            WarningType::ReplicaDiffers => "replica-differs",
            WarningType::Stale => "stale",
            WarningType::ReplicaDamaged => "replica-damaged",
            WarningType::ClockDiffers => "clock-differs",
            WarningType::DataLost => "data-lost",
            WarningType::CatchingUp => "catching-up",
            WarningType::LinkBroken => "link-broken",
            WarningType::CertificateExpires => "certificate-expires",
            WarningType::CertificateRefused => "certificate-refused",
            WarningType::QuotaNearlyFull => "quota-nearly-full",
            WarningType::ShareReached => "share-reached",
        }
    }
}

/// A condition that needs an operator's attention. The warning clears automatically when its cause is
/// resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WarningView))]
pub struct Warning<Time = String> {
    /// The type of the warning.
    #[serde(rename = "type")]
    #[cfg_attr(feature = "schema", schema(value_type = WarningType))]
    pub kind: String,
    /// The time at which the condition started (RFC 3339), or null if unknown.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub since: Option<Time>,
    /// A human-readable description of the problem and how to resolve it.
    pub detail: String,
}

/// The response of `/v1/cluster/agreement`: when each pair of members was last verified to be in sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct AgreementView<Time = String> {
    /// The name of the responding node.
    pub node: String,
    /// The same as `converged_at` in `GET /v1/cluster`.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub converged_at: Option<Time>,
    /// The same as `difference_age_ms` in `GET /v1/cluster`.
    pub difference_age_ms: Option<u64>,
    /// All pairs of members. The list is empty if the cluster has more than 50 members; use
    /// `members[].holds_until` of `GET /v1/cluster` instead.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<PairView>))]
    pub pairs: Vec<PairView<Time>>,
}

/// A pair of members, and when they were last verified to be in sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PairView<Time = String> {
    /// The node IDs of the two members, in hex.
    pub ids: [String; 2],
    /// The names of the two members.
    pub names: [String; 2],
    /// The last time at which the two members were verified to be in sync (RFC 3339), by either member's
    /// clock. Null if the responding node knows of no such time.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
}

/// The progress of tombstone garbage collection, which the API calls "forgetting", and the member that it is
/// waiting for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ForgettingView))]
pub struct Forgetting<Time = String> {
    /// Whether garbage collection is enabled on the responding node (`forget_deletes`). If one member has it
    /// disabled, the other members collect only the tombstones that are older than that member's last start.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub on: bool,
    /// The time up to which every member has every write (RFC 3339), so that older tombstones can be
    /// collected. Null until there is such a time.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub watermark: Option<Time>,
    /// The age of the watermark by the responding node's clock, in milliseconds. Null if there is no
    /// watermark yet, or if garbage collection is disabled.
    pub watermark_lag_ms: Option<u64>,
    /// The member that the watermark is waiting for, or null if garbage collection is disabled.
    #[cfg_attr(feature = "schema", schema(value_type = Option<WaitsFor>))]
    pub waits_for: Option<WaitsFor<Time>>,
    /// The expiry horizon (RFC 3339). Every member treats a value as expired if its expiry time is at or
    /// before the horizon. Null until there is such a time.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub horizon: Option<Time>,
    /// The reason why the node is behind (it may lack data, and answers 503), as a clause that can be
    /// embedded in a sentence. Null if the node is not behind.
    pub behind: Option<String>,
    /// The number of obsolete values that other members sent and the node rejected, since the node started.
    /// These values had been replaced or deleted long ago.
    pub resurrections_blocked: u64,
    /// The number of values that the node has moved to its quarantine file since it started.
    pub quarantined: u64,
    /// The tombstones that are waiting to be removed.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub waiting: WaitingTombstones,
}

impl<Time> Forgetting<Time> {
    /// Returns whether the watermark lags only because there are no tombstones to collect. An idle cluster
    /// advances the watermark only every few minutes, so it normally reports one of two reasons for waiting:
    /// `Apart` (a member may lack recent writes) or `Slow` (a member's progress report is old).
    pub fn is_idle(&self) -> bool {
        let reason = self.waits_for.as_ref().and_then(|blocker| blocker.why);
        self.waiting.tombstones == 0 && matches!(reason, Some(WaitsWhy::Apart | WaitsWhy::Slow))
    }
}

/// The tombstones that are waiting to be removed. Each size includes the keys and their records on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WaitingView))]
pub struct WaitingTombstones {
    /// The number of tombstones in the Merkle tree. Each stays there until it is older than the watermark.
    pub tombstones: u64,
    /// The total size of the tombstones in the tree, in bytes.
    pub tombstone_bytes: u64,
    /// The number of tombstones that have left the Merkle tree but are still on disk. They are purged from
    /// disk when the grace period (`forget_grace`) ends.
    pub purged: u64,
    /// The total size of the tombstones counted in `purged`, in bytes.
    pub purged_bytes: u64,
}

/// The member that the garbage collection watermark is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WaitsView))]
pub struct WaitsFor<Time = String> {
    /// The member's node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The time up to which the member's progress is known (RFC 3339), or null if nothing is known.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub since: Option<Time>,
    /// The reason why the watermark is waiting for the member.
    #[cfg_attr(feature = "schema", schema(value_type = WaitsWhy))]
    pub why: Option<WaitsWhy>,
}

/// The reason why the garbage collection watermark is waiting for a member, as far as the responding node
/// knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum WaitsWhy {
    /// The member is down.
    Down,
    /// The member and the responding node have no version of the wire protocol in common.
    Wire,
    /// The member may lack data, and must fetch it first.
    Behind,
    /// The member is reachable, but has not reported which writes it has.
    Silent,
    /// The member has restarted, possibly with outdated data on its disk. It must first sync with a member
    /// that kept running.
    Started,
    /// The member's latest progress report is old.
    Slow,
    /// The member is not yet known to have another member's recent writes.
    Apart,
    /// A value from a newer version of Mangrove.
    #[serde(other)]
    Unknown,
}

/// The responding node's progress in leaving the cluster. A node that has not been asked to leave reports the
/// state `member`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = LeaveView))]
pub struct Leave {
    /// The node's name.
    pub node: String,
    /// The node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// The stage that the node has reached.
    pub state: LeaveState,
    /// A sentence that describes what the node is doing or waiting for.
    pub detail: String,
    /// The members that the node is waiting for. The node can continue as soon as any of them is reachable.
    pub waits_for: Vec<String>,
    /// An upper bound on the number of keys that exist only on the responding node, or null if they were not
    /// counted.
    pub keys_alone: Option<u64>,
}

/// The stages of leaving a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum LeaveState {
    /// The node is a member, and has not been asked to leave.
    Member,
    /// The node rejects writes, and is handing its data over to the other members.
    Leaving,
    /// The node has left, and another member has recorded its departure. The process is exiting.
    Left,
}

/// The result of evicting a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = EvictView))]
pub struct Evicted<Time = String> {
    /// The evicted member's name.
    pub member: String,
    /// The evicted member's node ID, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub member_id: NodeId,
    /// Whether the eviction was forced, without asking the other members.
    pub forced: bool,
    /// The number of members that agreed to the eviction, or null if it was forced.
    pub promised: Option<u64>,
    /// The number of members whose agreement the eviction required.
    pub needed: Option<u64>,
    /// The last time at which the evicted member was verified to be in sync with the responding node (RFC
    /// 3339), or null if it never was.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
    /// A human-readable description of the data that may have been lost with the evicted member.
    pub detail: String,
}

// The response of `/healthz`.
#[allow(missing_docs, reason = "a doc comment would duplicate the route's description in `/openapi.json`")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Health {
    pub healthy: bool,
}

// The response of `/readyz`. `W` is the Rust type that represents a warning.
#[allow(missing_docs, reason = "a doc comment would duplicate the route's description in `/openapi.json`")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Ready<W = Warning> {
    pub ready: bool,
    /// Conditions that need an operator's attention even though the node is ready. Omitted if there are none.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<Warning>))]
    pub warnings: Vec<W>,
}
