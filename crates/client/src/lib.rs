//! The typed client for Mangrove's HTTP API.
//!
//! A [`Client`] has one or more endpoints (node addresses), and fails over between them:
//!
//! - A read moves to the next endpoint if the current one fails. It is also hedged: if the response has not
//!   started after two seconds, the next endpoint is tried in parallel. [`Client::next_after`] sets this
//!   delay. If all endpoints fail, the read is retried for a few seconds with exponential backoff.
//! - A write moves to the next endpoint only if it was definitely not stored, because a write that is stored
//!   twice creates two siblings (concurrent values). To avoid sending a write to a hung node, the client
//!   first probes the endpoints, unless one has responded recently.
//! - A request for data prefers a node that reaches a majority of the members and is not catching up, and falls back to
//!   any node. A request about the responding node, such as [`Client::cluster`], has no such preference.
//! - A request for data moves on from a follower whose scope lacks its keys.
//! - Requests for data leave a node that is draining before a restart.
//!
//! To cancel a call, drop its future, as `tokio::time::timeout` does. A cancelled write may have been stored.
//!
//! The programs in `examples/` demonstrate most of the API.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `client::Client::from_env()` reads the endpoints from MANGROVE_ENDPOINTS instead.
//! let client = client::Client::new(["127.0.0.1:7710", "127.0.0.1:7720"])?;
//! let key = model::Key::new("greeting")?;
//! client.put(&key, "hello").await?;
//! let read = client.get(&key).await?;
//! assert_eq!(read.value.map(|value| value.bytes), Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! The modules form four layers, and none imports from a later one: the transport, the client, sending, and the operations.
//!
//! | Layer | Module | Contents |
//! |---|---|---|
//! | Transport | `error`, `health` | The error type, and the logging of failures in the background |
//! | | `endpoint`, `certificate` | Endpoint parsing, URL encoding and TLS configuration |
//! | | `http`, `proxy_timeout` | HTTP, and waits that a proxy cuts |
//! | | `chooser` | The choice of an endpoint, with failover and hedging |
//! | | `connections`, `connection_limit` | The endpoints with their pool, and the bound on concurrent requests |
//! | Client | `credential_files`, `environment` | The files and variables with credentials |
//! | | `authorization`, `reload` | Changes to the token, and to the other files |
//! | | `client` | The `Client` type and its options |
//! | Sending | `send` | Requests, with timeouts and retries |
//! | | `failures` | One error for the failures at several endpoints |
//! | Operations | `kv` | Operations on a single key |
//! | | `types` | Counters, hashes, sets and TTL updates |
//! | | `list`, `batch` | Operations on many keys |
//! | | `usage`, `quotas` | Keys and bytes by folder, and their limits |
//! | | `watch`, `long_poll` | Streams of changes, and waiting for one key |
//! | | `mirror`, `register` | A live copy of a prefix, and a key that lasts as long as its program |
//! | | `lock` | A key that only one program holds |
//! | | `history` | The history of keys, and undo |
//! | | `transfer` | Exports and imports |
//! | | `cluster`, `tokens` | Cluster administration and access tokens |
//! | | `followers` | The status, the roster and the reset of followers (read-only replicas) |
//! | | `reports` | The reports of the agents that install bundles |
//!
//! The following table explains the less obvious type names:
//!
//! | Type | Meaning |
//! |---|---|
//! | `HowMany` | A consistency level: the number of members that a read or write must reach |
//! | `Tags` | The entity tags of a conditional write |
//! | `Written`, `Deleted`, `Read`, `Headed` | The results of a put, a delete, a get and a HEAD request |
//! | `Listed`, `Show` | A key in a listing, and the level of detail of a listing |
//! | `Forgetting` | The status of tombstone garbage collection |
//! | `WaitsFor`, `WaitsWhy` | The member that delays garbage collection, and the reason |
//! | `Governor`, `Brake` | The status of repair throttling, and the reason for the throttling |
//! | `Drills` | The state of simulated network partitions |
//! | `RepairBegun` | The response to a request to start a repair |
//! | `Imported`, `Refused` | The result of an import, and an entry that the import rejected |

#![deny(missing_docs)]

mod authorization;
mod batch;
mod certificate;
pub mod chooser;
mod client;
mod cluster;
mod connection_limit;
mod connections;
mod credential_files;
mod endpoint;
mod environment;
mod error;
mod failures;
mod followers;
mod health;
mod history;
pub mod http;
mod kv;
mod list;
mod lock;
mod long_poll;
mod mirror;
mod proxy_timeout;
mod quotas;
mod register;
mod reload;
mod reports;
mod send;
mod tokens;
mod transfer;
mod types;
mod usage;
mod watch;

pub use api::history::{
    HistoryGap, HistoryQuery, HistoryView, MemberHistory, Purged, RangeDeleteOutcome, RecordedChange,
    RecordedValue, RecordedValues, RestoreRequest, Restored, UndoMode, UndoOffer, UndoRequest, Undone,
    ValuesQuery,
};
pub use api::reports::{AgentReport, AgentState, ReportEntry, ReportReceipt, ReportsView};
pub use api::{
    Brake, Changed, Drills, EndpointsView, Governor, Imported, KeyRange, Leave, LeaveState, Listed, Liveness,
    Problem, Recovered, RecoveredKey, RecoveryOutcome, Refused, RepairBegun, RepairMethod, RepairOutcome,
    RepairPhase, RepairSession, RepairTotals, Repairs, ScrubView, SecretsView, Show, Sibling, TokenExpiry,
    TreeEntry, TreePart, TreeRange, WaitingTombstones, WaitsWhy, WatchFreshness,
};
pub use api::{
    FleetView, FollowRight, FollowerState, FollowerView, FollowersForgotten, FollowersReset, FollowersView,
    FollowersWaited, RosterCounts, RosterEntry, RosterFilter, RosterView, RosterWarning, SlotsView,
    StalenessBucket, StalestFollower, UpstreamFailure,
};
pub use api::{FolderUsage, Usage, UsagePage};
pub use api::{QuotaView, QuotasView};
pub use batch::{Operation, Outcome};
pub use certificate::{ClientCertificate, describe_certificate_refusal};
pub use client::{Client, ClientOptions};
pub use cluster::{
    AgreementView, ClusterView, DamageView, Evicted, Forgetting, MemberView, NodeView, PairView, Readiness,
    RemovedView, WaitsFor, Warning,
};
pub use credential_files::CredentialSources;
pub use error::{Error, with_causes};
pub use kv::{
    BatchOptions, DeleteOptions, Deleted, Head, Headed, PutOptions, Read, ReadOptions, Siblings, Value,
    Written,
};
pub use list::{Listing, ListingPage, Page, RangeDeleteOptions, Row};
pub use lock::{Lock, LockError, LockOptions};
pub use long_poll::LongPoll;
pub use mirror::{DecodedMirror, Mirror, MirrorOptions};
pub use model::{ClusterId, HowMany, Part, Scope, ScopeError, Tags};
pub use register::{RegisterOptions, Registration};
pub use reload::Credentials;
pub use tokens::{AccessToken, AccessTokenOptions, NewAccessToken};
pub use transfer::{Export, ImportOptions, RecoveryOptions};
pub use types::{Update, UpdateOptions, Updated};
pub use watch::{Change, Notification, WatchEvent, WatchOptions};

/// Compiles the examples of the manual as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/build/rust.md")]
struct Manual;
