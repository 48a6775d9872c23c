//! The interface to the changes that the members have recorded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::KeyRange;
use api::history::{
    HistoryQuery, HistoryView, Purged, RecordedValues, RestoreRequest, Restored, UndoMode, UndoOffer,
    UndoRequest, Undone, ValuesQuery,
};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::{ServiceError, WriteOptions};

/// The client that makes a change. [`crate::ServiceHandle`] sets it in every request, so front ends pass the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The name of the access token.
    pub name: Option<Arc<str>>,
    pub address: Option<SocketAddr>,
}

#[derive(Debug, Clone, Default)]
pub struct RangeDeleteRequest {
    pub range: KeyRange,
    /// The maximum number of keys, at least 1.
    pub limit: Option<u64>,
    pub undo: UndoMode,
    /// Whether the audit log names the request as the flush of a Redis database.
    pub is_flush: bool,
    /// The replication requirement for each page of keys. The preconditions are ignored.
    pub options: WriteOptions,
}

/// The reason why an undo or a purge failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryFailure {
    UnknownId,
    ExpiredId,
    /// Changes may be missing from the period that a restore would reverse.
    Incomplete,
    /// A member could not take part. The others may have done their share.
    MemberUnavailable,
}

pub type HistoryFuture<'a, T> = BoxFuture<'a, Result<T, ServiceError>>;

pub trait HistoryService: Send + Sync {
    /// Asks all members, and names those that have not responded within `timeout`.
    fn list_changes(&self, query: HistoryQuery, timeout: Duration) -> HistoryFuture<'_, HistoryView>;

    /// Works for a few seconds, and returns the position at which to continue.
    fn undo(&self, request: UndoRequest, author: Author) -> HistoryFuture<'_, Undone>;

    /// Returns keys to an earlier time. Like an undo, it may need several calls.
    fn restore(&self, request: RestoreRequest, author: Author) -> HistoryFuture<'_, Restored>;

    fn recorded_values(&self, query: ValuesQuery) -> HistoryFuture<'_, RecordedValues>;

    fn purge(&self, prefix: Vec<u8>, author: Author) -> HistoryFuture<'_, Purged>;

    /// Estimates what a delete of the first `key_count` keys of a range could save.
    fn estimate_undo(&self, range: KeyRange, key_count: u64) -> HistoryFuture<'_, UndoOffer>;
}
