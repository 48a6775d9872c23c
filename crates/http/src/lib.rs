//! Mangrove's HTTP API. It parses requests, calls a [`Service`] and converts the results to responses.
//!
//! The requests are documented in docs/http.md and docs/http-cluster.md. The table in `routes` maps each
//! request to its handler. Before the handler runs, `middleware` checks the request's size, host name and
//! access token, and applies the concurrency limit. The main handlers are in `kv` (one key), `list` and
//! `batch` (many keys), `watch` (change notifications) and `transfer` (export and import).
//!
//! - **Keys.** A key is the percent-decoded path after `/v1/kv/`. Slashes and plus signs are part of the key.
//!   In a query, a plus sign means a space, because URL libraries encode spaces that way. Keys in JSON are
//!   percent-encoded.
//! - **Errors.** Every error response is a problem document (RFC 9457). [`ProblemKind`] lists the types, and
//!   docs/errors.md is generated from it.
//! - **OpenAPI.** `/openapi.json` is generated from the response types, and docs/http-fields.md is generated
//!   from `/openapi.json`.

mod accept;
mod access;
mod access_tokens;
mod app;
mod batch;
mod body;
mod budget;
mod cluster;
mod connections;
mod dashboard;
mod kv;
mod list;
mod metrics;
mod middleware;
mod openapi;
mod options;
mod problem;
mod routes;
mod server;
mod service;
mod socket;
mod target;
mod transfer;
mod tree;
mod view;
mod watch;

use std::time::Duration;

pub use api::operations::BATCH_OPERATIONS_MAX;

pub use access::{Access, Rights};
pub use access_tokens::{ACCESS_TOKEN_NAME_BYTES_MAX, AccessTokenRequest};
pub use app::{RouterOptions, router};
pub use metrics::{
    Encoder, Histogram, METRICS, Metric, MetricGroup, MetricKind, MetricValue, table as metric,
};
pub use middleware::{AllowedHosts, TracedRequest};
pub use options::{ReadOptions, TtlError, WriteOptions, parse_ttl};
pub use problem::{ProblemKind, to_sentence};
pub use server::{ServeOptions, serve};
pub use service::{
    BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, DeleteRequest,
    DeleteResponse, GetResponse, Limits, ListItem, ListPage, ListRequest, ListRow, PutRequest, PutResponse,
    Service, ServiceError, Version,
};
pub use transfer::{EXPORT_MEDIA_TYPE, ExportStream, IMPORT_BYTES_MAX, ImportRequest};
pub use tree::{KeyDifference, RangeComparison, TreeComparison, TreePath};
pub use view::{
    AccessToken, ClusterView, DamageView, EvictionView, GcBlockerView, GcView, MemberView, NewAccessToken,
    NodeView, PairView, Readiness, RemovedView, SAMPLE_INTERVAL, SAMPLES_MAX, SampleView, UnixMillis,
    Warning, may_differ, rfc3339,
};
pub use watch::{
    ChangeStream, DisconnectReason, EventId, EventIdError, EventStream, ResetReason, WAIT_TIMEOUT_MAX,
    WatchRequest, change_event, disconnect_event, heartbeat_event, reset_event,
};

/// The minimum duration of a drill (a simulated network partition).
pub const DRILL_DURATION_MIN: Duration = Duration::from_secs(1);

/// The maximum duration of a drill.
pub const DRILL_DURATION_MAX: Duration = Duration::from_secs(600);

/// The maximum time for which a read or write may wait for other members.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The maximum length of a `Content-Type` header.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The maximum size of a batch request. It fits one base64-encoded value of the maximum size.
pub const BATCH_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of keys on one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1_000;

/// The number of keys on one page of a listing if the client sets no limit.
pub const LIST_LIMIT_DEFAULT: usize = 100;
