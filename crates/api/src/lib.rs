//! What the HTTP API says as JSON: each type once, for nodes, clients and commands. Its field names and words are part of the API,
//! and its comments are those of `/openapi.json`.
//!
//! A node makes all of it. A client may talk to an older node, which lacks some fields, or to a later one, whose new words it reads as
//! `Unknown`.
//!
//! JSON has a moment as RFC 3339, and so has a client. A node counts with moments until it sends them: so `Time` is its own type there.

#![deny(missing_docs)]

mod cluster;
pub mod format;
mod kv;
mod list;
pub mod operations;
mod problem;
mod repairs;
pub mod text;
mod tokens;
mod transfer;
mod tree;

pub use cluster::{
    AgreementView, ClusterView, DamageView, Evicted, Forgetting, Health, Leave, LeaveState, Liveness,
    MemberView, NodeView, PairView, Ready, RemovedView, ScrubView, WaitingTombstones, WaitsFor, WaitsWhy,
    Warning, WarningType,
};
pub use kv::{KeyRepr, Sibling, SiblingsView, WatchInterruption};
pub use list::{
    CountView, DeletedView, FolderView, ItemView, KeyRange, LastLine, ListView, Listed, NameView, PageView,
    RangeDeleted, RowView, Show,
};
pub use operations::{Content, ResultView, ResultsView};
pub use problem::{PROBLEM_TYPE_PREFIX, Problem};
pub use repairs::{
    Brake, Drills, Governor, RepairBegun, RepairMethod, RepairOutcome, RepairPhase, RepairSession,
    RepairTotals, Repairs,
};
pub use tokens::{AccessToken, NewAccessToken, TokensView};
pub use transfer::{Changed, DRY_RUN_CHANGES_MAX, Imported, Refused};
pub use tree::{TreeEntry, TreePart, TreeRange};
