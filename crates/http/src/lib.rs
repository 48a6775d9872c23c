//! Mangrove's HTTP API: parses requests, calls a [`Service`], maps its errors, decides nothing.
//!
//! docs/http.md and docs/http-cluster.md describe the requests. Here `routes` has a row for each, with its handler. `layers` takes a
//! request through what all share: size, host, a place among the requests that are answered at once, access token. Then the handler
//! reads it: in `kv` for one key, in `list` and `batch` for many, in `watch` for changes, in `transfer` for exports and imports.
//!
//! - **Keys.** A key is the raw path behind `/v1/kv/`, percent-decoded: all slashes belong to it, and a plus sign is a plus sign. In a
//!   query a plus sign is a space, as URL libraries write it. In JSON keys are percent-encoded.
//! - **Problems.** Every refusal and failure is a problem document (RFC 9457). [`ProblemKind`] has them all, and docs/errors.md is
//!   generated from it.
//! - **Descriptions.** `/openapi.json` is made from the types that answers are written from, docs/http-fields.md from that.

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

/// Shortest time that a drill may last.
pub const DRILL_DURATION_MIN: Duration = Duration::from_secs(1);

/// Longest time that a drill may last.
pub const DRILL_DURATION_MAX: Duration = Duration::from_secs(600);

/// Longest time that a read or a write may be given for other members to take part.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// Greatest length of a Content-Type in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// Greatest length of a batch in bytes: one value of the greatest size fits, in base64.
pub const BATCH_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Greatest number of keys on one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1_000;

/// Number of keys on one page of a listing when the client does not say.
pub const LIST_LIMIT_DEFAULT: usize = 100;
