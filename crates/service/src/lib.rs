//! The interface between a node and its front ends, such as the HTTP API.
//!
//! The node implements [`DataService`], [`AdminService`], [`FollowerService`] and [`TelemetryService`], which
//! do not check permissions. A front end never sees that implementation. It receives a [`ServiceHandle`],
//! whose methods check the client's [`Access`] (its permissions) before they call the node. Only the handle
//! can create an `Access`.
//!
//! A front end parses requests and maps errors to its protocol. The node assigns write IDs, applies the
//! delimiter of a list request, evaluates preconditions and enforces limits. A front end therefore needs to
//! know nothing about storage or replication.

mod access;
mod admin;
mod data;
mod error;
mod followers;
mod handle;
mod history;
mod metrics;
mod node_lookup;
mod policy;
mod public_reasons;
mod quotas;
mod render;
mod reports;
mod roster;
mod shares;
mod telemetry;
mod transaction;
mod tree;
mod update;
mod usage;
mod validation;
mod view;
mod watch;

pub use access::*;
pub use admin::*;
pub use data::*;
pub use error::*;
pub use followers::*;
pub use handle::*;
pub use history::*;
pub use metrics::*;
pub use node_lookup::*;
pub use policy::*;
pub use public_reasons::*;
pub use quotas::*;
pub use render::*;
pub use reports::*;
pub use roster::*;
pub use shares::*;
pub use telemetry::*;
pub use transaction::*;
pub use tree::*;
pub use update::*;
pub use usage::*;
pub use validation::*;
pub use view::*;
pub use watch::*;

/// The complete interface of a node.
///
/// Methods are called concurrently. A future may be dropped at any await point if the client disconnects. If
/// that happens after a write was submitted, the write must still leave the node in a consistent state, even
/// though the client gets no acknowledgement.
pub trait Service:
    DataService + AdminService + FollowerService + TelemetryService + Send + Sync + 'static
{
}

impl<S: DataService + AdminService + FollowerService + TelemetryService + Send + Sync + 'static> Service
    for S
{
}
