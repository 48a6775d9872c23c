//! What `/v1/cluster` answers with.

use model::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::text;

/// The cluster as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ClusterView<Time = String> {
    /// The cluster's id in hex; null before the node has joined.
    #[serde(with = "text::optional")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>))]
    pub cluster: Option<ClusterId>,
    /// The node that answers.
    #[cfg_attr(feature = "schema", schema(value_type = NodeView))]
    pub node: NodeView<Time>,
    /// The root of its tree, in hex, as people may see it.
    pub root: String,
    /// Every member is known to hold all that any member held at this time, RFC 3339. Null before there is such a time.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub converged_at: Option<Time>,
    /// The greatest possible age of a difference between two members, in milliseconds. It counts from `converged_at`, or, if that is
    /// null, from when the last member joined or started. Null if all hold the same, as far as this node has heard lately.
    pub difference_age_ms: Option<u64>,
    /// Keys with one sibling or more.
    pub keys: u64,
    /// Tombstones kept.
    pub tombstones: u64,
    /// Memory that the tree and the sketch over all of it take, in bytes.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub tree_bytes: u64,
    /// How far deletes are forgotten.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Forgetting, required))]
    pub forgetting: Forgetting<Time>,
    /// The node's scrub in its own store; null before it has one.
    pub scrub: Option<ScrubView>,
    /// The damage and loss found in its records since its process began; null if there was none.
    #[cfg_attr(feature = "schema", schema(value_type = Option<DamageView>))]
    pub damage: Option<DamageView<Time>>,
    /// Bytes of the values in its quarantine file; 0 if it has none.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub quarantine_bytes: u64,
    /// Whether its disk has so little room that it refuses clients' values, and accepts only deletes and repair.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub disk_nearly_full: bool,
    /// Every member of the cluster, the answering node included.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<MemberView>))]
    pub members: Vec<MemberView<Time>>,
    /// The members that were removed or have left, the latest first. In the end the cluster forgets them.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<RemovedView>, required))]
    pub removed: Vec<RemovedView<Time>>,
}

impl<Time> ClusterView<Time> {
    /// The answering node among the members.
    pub fn own(&self) -> Option<&MemberView<Time>> {
        self.members.iter().find(|member| member.id == self.node.id)
    }
}

/// A node that was a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RemovedView<Time = String> {
    /// Its id, in hex. It never returns.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// Its name; another may have it now.
    pub name: String,
    /// When it was removed, by the remover's clock, RFC 3339.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub at: Option<Time>,
    /// The name of the member that removed it; its own name if it left.
    pub by: String,
}

/// A node's scrub. Counts are since its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ScrubView {
    /// The rate at which it reads; 0 if it does not.
    pub bytes_per_second: u64,
    /// Whether a pass is under way.
    pub running: bool,
    /// Entries proven.
    pub entries: u64,
    /// Bytes of their keys and records.
    pub bytes: u64,
    /// Passes that came to their end.
    pub passes: u64,
    /// The longest time for which an entry may have gone unproven, in milliseconds; null if that is not known.
    pub oldest_unverified_age_ms: Option<u64>,
}

/// The node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NodeView<Time = String> {
    /// Whether it serves reads and writes.
    #[cfg_attr(feature = "schema", schema(value_type = bool))]
    pub ready: Option<bool>,
    /// Why not, as a sentence; null if it does.
    pub reason: Option<String>,
    /// Warnings that need attention, even if it serves. Usually empty.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<Warning>, required))]
    pub warnings: Vec<Warning<Time>>,
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// The program's version.
    pub version: String,
    /// The oldest and the newest version of the protocol between nodes that it speaks.
    #[cfg_attr(feature = "schema", schema(value_type = [u8; 2]))]
    pub wire: Option<[u8; 2]>,
    /// How long its process has run, milliseconds.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub uptime_ms: u64,
    /// The `host:port` at which it serves HTTP.
    pub http: String,
    /// The `host:port` at which peers reach it.
    pub gossip: String,
}

/// One member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MemberView<Time = String> {
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Whether it answers.
    pub liveness: Liveness,
    /// Whether it is leaving the cluster.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub leaving: bool,
    /// When it joined, by its sponsor's clock, RFC 3339.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub joined: Option<Time>,
    /// Its root as last heard; null if never.
    pub root: Option<String>,
    /// When it was last proven identical to the answering node, RFC 3339; null if never.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
    /// It holds all that any member held until this time, RFC 3339; null if that is not known.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub holds_until: Option<Time>,
    /// How far the timestamps of its writes lay ahead of the answering node's clock when that was last noticed, in
    /// milliseconds; 0 if they were never more than 5 s ahead.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub clock_ahead_ms: u64,
    /// The session open with it now, or null.
    #[cfg_attr(feature = "schema", schema(value_type = Option<RepairView>))]
    pub repair: Option<String>,
    /// Why it refuses connections of the answering node, if the cause is lasting: the two speak no common wire version.
    /// Otherwise null.
    pub refused: Option<String>,
    /// The `host:port` at which it serves HTTP; null if not known.
    pub http: Option<String>,
    /// The `host:port` at which peers reach it; null if not known.
    pub gossip: Option<String>,
}

/// Whether a member answers. Belonging to the cluster is another matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// It answers.
    Alive,
    /// It did not answer the last probes.
    Suspect,
    /// It was declared down.
    Down,
    /// It left the cluster.
    Left,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

/// What repair does with a member at this moment.
#[cfg(feature = "schema")]
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "lowercase")]
#[allow(dead_code, reason = "only described")]
enum RepairView {
    Running,
}

/// Damage since the process began, and what became of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DamageView<Time = String> {
    /// When it was last found, RFC 3339.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub found_at: Option<Time>,
    /// What was found then, as a sentence's end.
    pub what: String,
    /// Records that were taken out of the store. Those of a folder that was moved aside are not counted.
    pub records: u64,
    /// Of these: the node holds something under their keys again, from other members.
    pub held_again: u64,
    /// Of these: no other member held anything under their keys.
    pub held_by_none: u64,
    /// Whether the node has since completed a session with a member that is not behind, or is the only member.
    pub healed: bool,
    /// The file with the bytes of records that were taken out; null if there were none.
    pub kept_in: Option<String>,
}

/// What a warning is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(rename_all = "kebab-case"))]
pub enum WarningType {
    /// The node has met no other member for a while: what it takes is on no other disk.
    Isolated,
    /// Heartbeats come from a member by its connection alone, since no datagram gets through.
    NoDatagrams,
    /// A store that could not be opened was moved aside, and still lies there.
    StoreMovedAside,
    /// The node has not completed a repair with a majority of the members for a while.
    RepairStalled,
    /// One of the node's seeds belongs to another cluster.
    ForeignSeed,
}

impl WarningType {
    /// All there are.
    pub const ALL: [WarningType; 5] = [
        WarningType::Isolated,
        WarningType::NoDatagrams,
        WarningType::StoreMovedAside,
        WarningType::RepairStalled,
        WarningType::ForeignSeed,
    ];

    /// As the API and metrics name it.
    pub fn name(self) -> &'static str {
        match self {
            WarningType::Isolated => "isolated",
            WarningType::NoDatagrams => "no-datagrams",
            WarningType::StoreMovedAside => "store-moved-aside",
            WarningType::RepairStalled => "repair-stalled",
            WarningType::ForeignSeed => "foreign-seed",
        }
    }
}

/// A warning. It ends by itself once its cause has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WarningView))]
pub struct Warning<Time = String> {
    /// What it is about.
    #[serde(rename = "type")]
    #[cfg_attr(feature = "schema", schema(value_type = WarningType))]
    pub kind: String,
    /// Since when that is so, RFC 3339; null if it is not known.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub since: Option<Time>,
    /// What is wrong and what ends it, as a sentence.
    pub detail: String,
}

// What `/v1/cluster/agreement` answers with.

/// When members were last proven identical, each two of them: what `/v1/cluster/agreement` answers with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct AgreementView<Time = String> {
    /// The name of the node that answers.
    pub node: String,
    /// As [`ClusterView::converged_at`].
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub converged_at: Option<Time>,
    /// As [`ClusterView::difference_age_ms`].
    pub difference_age_ms: Option<u64>,
    /// Every pair of members. Empty if the cluster has more than 50: use [`MemberView::holds_until`] then.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<PairView>))]
    pub pairs: Vec<PairView<Time>>,
}

/// Two members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PairView<Time = String> {
    /// Their ids, in hex.
    pub ids: [String; 2],
    /// Their names.
    pub names: [String; 2],
    /// When they were last proven identical, by the clock of one of them, RFC 3339; null
    /// if never, or if the answering node has not heard of it.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
}

// How far deletes are forgotten, as `/v1/cluster` tells it.

/// How far deletes are forgotten, and what keeps it from going further.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ForgettingView))]
pub struct Forgetting<Time = String> {
    /// Whether this node forgets deletes. If one node does not, none does.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub on: bool,
    /// Every write up to this time is known to every member, RFC 3339; null before
    /// there is one.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub watermark: Option<Time>,
    /// How long ago that was by this node's clock, milliseconds; null before there is one, or if this node does not
    /// forget.
    pub watermark_lag_ms: Option<u64>,
    /// The member that holds the watermark back.
    #[cfg_attr(feature = "schema", schema(value_type = Option<WaitsFor>))]
    pub waits_for: Option<WaitsFor<Time>>,
    /// What expires up to this time has expired for every member; as `watermark`.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub horizon: Option<Time>,
    /// Why the node is behind, as a sentence's end; null if it is not.
    pub behind: Option<String>,
    /// Values not taken from other members since the start, because they had been replaced or deleted long ago.
    pub resurrections_blocked: u64,
    /// Values put into the quarantine file since the start.
    pub quarantined: u64,
    /// Tombstones that wait.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub waiting: WaitingTombstones,
}

impl<Time> Forgetting<Time> {
    /// Whether the watermark lags only because nothing waits for it. An idle cluster moves it every few minutes.
    pub fn is_idle(&self) -> bool {
        let reason = self.waits_for.as_ref().and_then(|blocker| blocker.why);
        self.waiting.tombstones == 0 && matches!(reason, Some(WaitsWhy::Apart | WaitsWhy::Slow))
    }
}

/// Tombstones that wait, and the bytes of their keys and records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WaitingView))]
pub struct WaitingTombstones {
    /// In the tree: until the watermark passes them.
    pub tombstones: u64,
    /// Their bytes.
    pub tombstone_bytes: u64,
    /// On the disk alone: until the grace ends.
    pub purged: u64,
    /// Their bytes.
    pub purged_bytes: u64,
}

/// A member that is waited for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = WaitsView))]
pub struct WaitsFor<Time = String> {
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// The last of its times that is known, RFC 3339; null if none is.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub since: Option<Time>,
    /// Why it has to be waited for.
    #[cfg_attr(feature = "schema", schema(value_type = WaitsWhy))]
    pub why: Option<WaitsWhy>,
}

/// Why the watermark has to wait for a member, as far as the answering node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum WaitsWhy {
    /// It is down.
    Down,
    /// It speaks no wire version that the answering node speaks, too.
    Wire,
    /// It is behind, and has to fetch what it lacks first.
    Behind,
    /// It answers, and says nothing of what it holds.
    Silent,
    /// It has started, and no member that was there all along has met it since.
    Started,
    /// What it said last is old.
    Slow,
    /// What it holds of another member is old.
    Apart,
    /// A word of a later version.
    #[serde(other)]
    Unknown,
}

// What `/v1/cluster/leave` and `/v1/cluster/evict` answer with.

/// How far the answering node has come in leaving its cluster. It may not have been told to leave yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = LeaveView))]
pub struct Leave {
    /// Its name.
    pub node: String,
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub node_id: NodeId,
    /// Whether it is done.
    pub state: LeaveState,
    /// What it does, or waits for, as a sentence.
    pub detail: String,
    /// One of these members must answer before it can go on.
    pub waits_for: Vec<String>,
    /// How many keys nobody else is known to hold, at most; null if that was not counted.
    pub keys_alone: Option<u64>,
}

/// Whether a node has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum LeaveState {
    /// It is a member, and nobody has told it to leave.
    Member,
    /// It takes no writes, and hands over what it holds.
    Leaving,
    /// It is no member any more, a member knows it, and its process ends.
    Left,
}

/// A member was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = EvictView))]
pub struct Evicted<Time = String> {
    /// Its name.
    pub member: String,
    /// Its id, in hex.
    #[serde(with = "text")]
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub member_id: NodeId,
    /// Whether nobody was asked.
    pub forced: bool,
    /// How many members promised it; null if nobody was asked.
    pub promised: Option<u64>,
    /// How many had to.
    pub needed: Option<u64>,
    /// When it was last proven identical to the answering node, RFC 3339; null if
    /// never.
    #[cfg_attr(feature = "schema", schema(value_type = Option<String>, format = DateTime))]
    pub last_identical: Option<Time>,
    /// What may be lost by that, as a sentence.
    pub detail: String,
}

#[allow(missing_docs, reason = "`/openapi.json` describes it with its request, and would repeat a comment")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Health {
    pub healthy: bool,
}

#[allow(missing_docs, reason = "`/openapi.json` describes it with its request, and would repeat a comment")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Ready<W = Warning> {
    pub ready: bool,
    /// Warnings that need attention all the same. Left out if there are none.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(value_type = Vec<Warning>))]
    pub warnings: Vec<W>,
}
