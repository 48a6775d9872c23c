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
mod app;
mod batch;
mod body;
mod budget;
mod cluster;
mod connections;
mod dashboard;
mod kv;
mod layers;
mod list;
mod metrics;
mod openapi;
mod options;
mod problem;
mod routes;
mod server;
mod service;
mod socket;
mod target;
mod tokens;
mod transfer;
mod tree;
mod view;
mod watch;

use std::time::Duration;

pub use api::operations::BATCH_OPERATIONS_MAX;

pub use access::{Access, Rights};
pub use app::{RouterOptions, router};
pub use layers::{Hosts, TracedRequest};
pub use metrics::{Encoder, Histogram, METRICS, Metric, MetricGroup, MetricKind, Number, table as metric};
pub use options::{ReadOptions, TtlError, WriteOptions, parse_ttl};
pub use problem::{ProblemKind, sentence};
pub use server::{ServeOptions, serve};
pub use service::{
    BatchRequest, DeleteRequest, Deleted, Got, Limits, ListItem, ListPage, ListRequest, ListRow, Operation,
    Outcome, Outcomes, PutRequest, Read, Service, ServiceError, Version, Written,
};
pub use tokens::{TOKEN_NAME_BYTES_MAX, TokenRequest};
pub use transfer::{EXPORT_TYPE, ExportStream, IMPORT_BYTES_MAX, ImportRequest};
pub use tree::{CompareView, DifferView, PartView, TreePath};
pub use view::{
    AccessToken, ClusterView, DamageView, Evicted, Forgetting, MemberView, Moment, NewAccessToken, NodeView,
    PairView, Readiness, RemovedView, SAMPLED_EVERY, SAMPLES_MAX, SampleView, WaitsFor, Warning, may_differ,
    rfc3339,
};
pub use watch::{
    Bell, CutReason, EventId, EventIdError, ResetReason, WAIT_TIME_MAX, Watch, WatchRequest, beat,
    changed_event, cut_event, reset_event,
};

/// Shortest time that a drill may last.
pub const DRILL_TIME_MIN: Duration = Duration::from_secs(1);

/// Longest time that a drill may last.
pub const DRILL_TIME_MAX: Duration = Duration::from_secs(600);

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
