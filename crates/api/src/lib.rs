//! The JSON types of the HTTP API, shared by the node, the client and the command line. Field names and enum
//! values are part of the API, and the doc comments become the descriptions in `/openapi.json`.
//!
//! A client may connect to a node of another version. These types therefore accept responses in which a
//! node of the previous release omits fields. They deserialize a newer node's additional enum values as `Unknown`.
//!
//! Types with timestamps are generic over `Time`. A client uses `String`, which holds the RFC 3339 text from
//! the JSON. A node uses a numeric type, so that it can do arithmetic on times before it serializes them.
//!
//! The following table explains the less obvious type names:
//!
//! | Type | Meaning |
//! |---|---|
//! | `Forgetting` | The status of tombstone garbage collection |
//! | `WaitsFor`, `WaitsWhy` | The member that delays garbage collection, and the reason |
//! | `Governor`, `Brake` | The status of repair throttling, and the reason for the throttling |
//! | `Drills` | The state of simulated network partitions |

#![deny(missing_docs)]

mod cluster;
mod endpoints;
mod followers;
pub mod format;
pub mod history;
mod kv;
mod list;
pub mod operations;
mod problem;
mod quotas;
mod repairs;
pub mod reports;
mod roster;
pub mod text;
mod tokens;
mod transfer;
mod tree;
mod types;
mod usage;

pub use cluster::{
    AgreementView, ClusterView, DamageView, Evicted, Forgetting, Health, Leave, LeaveState, Liveness,
    MemberView, NodeView, PairView, Ready, RemovedView, ScrubView, SecretsView, TokenExpiry,
    WaitingTombstones, WaitsFor, WaitsWhy, Warning, WarningType, member_url,
};
pub use endpoints::EndpointsView;
pub use followers::{
    FleetView, FollowRight, FollowerView, FollowersReset, FollowersView, SlotsView, StalenessBucket,
    StalestFollower, UpstreamFailure,
};
pub use kv::{
    FreshnessReport, KeyContent, KeyRepr, Sibling, SiblingsView, WatchFreshness, WatchInterruption,
};
pub use list::{
    CountView, DeletedView, FolderView, ItemView, KeyRange, LastLine, ListView, Listed, NameView, PageView,
    RowView, Show,
};
pub use operations::{Content, ResultView, ResultsView};
pub use problem::{PROBLEM_TYPE_PREFIX, Problem};
pub use quotas::{QuotaView, QuotasView};
pub use repairs::{
    Brake, Drills, Governor, RepairBegun, RepairMethod, RepairOutcome, RepairPhase, RepairSession,
    RepairTotals, Repairs,
};
pub use roster::{
    FollowerState, FollowersForgotten, FollowersWaited, RosterCounts, RosterEntry, RosterFilter, RosterView,
    RosterWarning,
};
pub use tokens::{AccessToken, NewAccessToken, TokensView};
pub use transfer::{
    Changed, DRY_RUN_CHANGES_MAX, Imported, Recovered, RecoveredKey, RecoveryOutcome, Refused, Skipped,
};
pub use tree::{TreeEntry, TreePart, TreeRange};
pub use types::{COUNTER_CONTENT_TYPE, HASH_CONTENT_TYPE, HashView, SET_CONTENT_TYPE, SetView, type_name};
pub use usage::{FolderUsage, Usage, UsagePage};
