//! Mangrove's HTTP API. It parses requests, calls the node through a [`service::ServiceHandle`] and converts
//! the results to responses.
//!
//! The requests are documented in docs/reference/http.md and docs/reference/http-cluster.md. The table in `routes` maps each
//! request to its handler. Before the handler runs, `middleware` checks the request's size, host name and
//! access token, and applies the concurrency limit. The main handlers are in `kv` and `update` (one key), `list` and
//! `batch` (many keys), `watch` (change notifications) and `transfer` (export and import).
//! `followers` accepts the connections of followers, and `forward` sends a follower's writes to a member.
//!
//! - **Keys.** A key is the percent-decoded path after `/v1/kv/`. Slashes and plus signs are part of the key.
//!   In a query string, however, a plus sign means a space, because URL libraries encode spaces that way.
//!   Keys in JSON are percent-encoded.
//! - **Errors.** Every error response is a problem document (RFC 9457). [`ProblemKind`] lists the types, and
//!   docs/reference/errors.md is generated from it.
//! - **OpenAPI.** `/openapi.json` is generated from the response types, and docs/reference/http-fields.md is generated
//!   from `/openapi.json`.

mod accept;
mod access;
mod access_tokens;
mod app;
mod batch;
mod body;
mod budget;
mod cluster;
mod dashboard;
mod discovery;
mod followers;
mod forward;
mod forwarded_redis;
mod history;
mod kv;
mod list;
mod metrics;
mod middleware;
mod openapi;
mod options;
mod problem;
mod read_limit;
mod reports;
mod roster;
mod routes;
mod server;
mod target;
mod transfer;
mod tree;
mod update;
mod watch;
pub mod websocket;

pub use api::operations::BATCH_OPERATIONS_MAX;

pub use app::{RouterOptions, router};
pub use listener::{ClientDrain, RequestLimits, ServeOptions};
pub use metrics::{METRICS, MetricGroup, table as metric};
pub use middleware::AllowedHosts;
pub use options::{ParseDurationError, parse_duration};
pub use problem::ProblemKind;
pub use server::{port, serve};
pub use transfer::{EXPORT_MEDIA_TYPE, IMPORT_BYTES_MAX};
pub use watch::LONG_POLL_TIMEOUT_MAX;

/// The maximum size of a batch request. It is large enough for one base64-encoded value of the maximum size.
pub const BATCH_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of keys on one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1_000;

/// The number of keys on one page of a listing if the client sets no limit.
pub const LIST_LIMIT_DEFAULT: usize = 100;
