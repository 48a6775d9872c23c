//! The handlers of the API, one module for each topic. The main ones are `kv` and `update` (one key), `list` and `batch`
//! (many keys), `watch` (change notifications) and `transfer` (export and import). `followers` accepts the connections of
//! followers.
//!
//! A handler uses another only to pass work on: `list` passes a request with `?key=` to `kv`, `kv` passes long polls to
//! `watch`, and `kv` and `batch` pass partial writes to `update`. Below them all, `forward` sends a follower's requests to
//! a member.

pub(crate) mod access_tokens;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod discovery;
pub(crate) mod docs;
pub(crate) mod followers;
pub(crate) mod forward;
pub(crate) mod forwarded_redis;
pub(crate) mod history;
pub(crate) mod kv;
pub(crate) mod list;
pub(crate) mod metrics;
pub(crate) mod quotas;
pub(crate) mod reports;
pub(crate) mod roster;
pub(crate) mod transfer;
pub(crate) mod tree;
mod unless_prefix;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod watch;
