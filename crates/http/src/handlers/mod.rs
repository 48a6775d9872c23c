//! The handlers of the API, one module for each topic.

pub(crate) mod access_tokens;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod discovery;
pub(crate) mod followers;
pub(crate) mod forward;
pub(crate) mod forwarded_redis;
pub(crate) mod history;
pub(crate) mod kv;
pub(crate) mod list;
pub(crate) mod metrics;
pub(crate) mod reports;
pub(crate) mod roster;
pub(crate) mod transfer;
pub(crate) mod tree;
pub(crate) mod update;
pub(crate) mod watch;
