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

mod dashboard;
mod handlers;
mod openapi;
mod problem;
mod request;
mod response;
mod router;
mod state;
pub mod websocket;

pub use api::operations::BATCH_OPERATIONS_MAX;

pub use handlers::metrics::{METRICS, MetricGroup, table as metric};
pub use handlers::transfer::{EXPORT_MEDIA_TYPE, IMPORT_BYTES_MAX};
pub use handlers::watch::LONG_POLL_TIMEOUT_MAX;
pub use listener::{ClientDrain, RequestLimits, ServeOptions};
pub use problem::ProblemKind;
pub use request::options::{ParseDurationError, parse_duration};
pub use router::middleware::AllowedHosts;
pub use router::server::{port, serve};
pub use state::app::{RouterOptions, router};

/// The maximum size of a batch request. It is large enough for one base64-encoded value of the maximum size.
pub const BATCH_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of keys on one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1_000;

/// The number of keys on one page of a listing if the client sets no limit.
pub const LIST_LIMIT_DEFAULT: usize = 100;
