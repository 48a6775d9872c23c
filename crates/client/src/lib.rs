//! The typed client for Mangrove's HTTP API.
//!
//! A [`Client`] holds one endpoint or several. A read goes to the next endpoint whenever one
//! fails, or does not begin to answer for two seconds ([`Client::next_after`]); a write only when it
//! certainly was not stored (no connection, or a refusal that says so), because a write stored
//! twice leaves two siblings. So a write begins with an endpoint that answers: one that hangs is
//! given none, unless it stopped just then. A read that every endpoint failed is tried again for
//! some seconds, with pauses that grow. `examples/` has a program that uses most of it.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // Or of MANGROVE_ENDPOINTS: client::Client::from_env()?
//! let client = client::Client::new(["127.0.0.1:7710", "127.0.0.1:7720"])?;
//! let key = model::Key::new("greeting")?;
//! client.put(&key, "hello").await?;
//! let read = client.get(&key).await?;
//! assert_eq!(read.value.map(|value| value.bytes), Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! | file | what it holds |
//! |---|---|
//! | `send`, `endpoint` | which endpoint is asked, and when the next one is |
//! | `http` | HTTP as the client speaks it |
//! | `kv` | one key |
//! | `list`, `batch` | many keys |
//! | `watch` | what changes |
//! | `transfer` | exports and imports |
//! | `cluster`, `tokens` | for operators |

#![deny(missing_docs)]

mod batch;
mod cluster;
mod endpoint;
mod error;
pub mod http;
mod kv;
mod list;
mod send;
mod tokens;
mod transfer;
mod watch;

pub use api::{
    Brake, Changed, Drills, Governor, Imported, KeyRange, Leave, LeaveState, Listed, Liveness, Problem,
    RangeDeleted, Refused, RepairBegun, RepairMethod, RepairOutcome, RepairPhase, RepairSession,
    RepairTotals, Repairs, ScrubView, Show, Sibling, TreeEntry, TreePart, TreeRange, WaitingTombstones,
    WaitsWhy,
};
pub use batch::{Operation, Outcome};
pub use cluster::{
    AgreementView, ClusterView, DamageView, Evicted, Forgetting, MemberView, NodeView, PairView, Readiness,
    RemovedView, WaitsFor, Warning,
};
pub use error::{Error, with_causes};
pub use kv::{
    BatchOptions, DeleteOptions, Deleted, Head, Headed, PutOptions, Read, ReadOptions, Siblings, Value,
    Written,
};
pub use list::{Listing, Page, Row};
pub use model::{HowMany, Tags};
pub use send::{Client, ClientOptions};
pub use tokens::{AccessToken, AccessTokenOptions, NewAccessToken};
pub use transfer::ImportOptions;
pub use watch::{Change, WatchEvent, WatchOptions};
