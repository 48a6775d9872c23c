//! Mangrove's HTTP API. It parses requests, calls the node through a [`service::ServiceHandle`] and converts
//! the results to responses.
//!
//! The requests are documented in docs/reference/http.md and docs/reference/http-cluster.md. Each row of this table uses
//! only the rows below it, which `tests/repo/layers.rs` enforces.
//!
//! | module | responsibility |
//! |---|---|
//! | `router` | connections, the route table, and the middleware, which checks limits, host names and access tokens |
//! | `handlers`, `dashboard` | the API, with one module for each topic; the web pages |
//! | `state`, `openapi` | the service, the limits, the audit log and the metrics; the API's description |
//! | `request`, `response` | the parsers and the builders that handlers share |
//! | `problem` | error responses |
//! | `headers`, [`websocket`] | the names of headers; a follower's link in WebSocket messages |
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
mod headers;
mod openapi;
mod problem;
mod request;
mod response;
mod router;
mod state;
pub mod websocket;

pub use api::operations::BATCH_OPERATIONS_MAX;
pub use listener::{ClientDrain, RequestLimits, ServeOptions};

pub use handlers::batch::BATCH_BYTES_MAX;
pub use handlers::transfer::{EXPORT_MEDIA_TYPE, IMPORT_BYTES_MAX};
pub use handlers::watch::LONG_POLL_TIMEOUT_MAX;
pub use problem::ProblemKind;
pub use request::host::AllowedHosts;
pub use request::options::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX, ParseDurationError, parse_duration};
pub use router::{port, router, serve};
pub use state::app::{RouterOptions, STREAMS_MAX};
pub use state::metrics::table::{self as metric, METRICS, MetricGroup};
