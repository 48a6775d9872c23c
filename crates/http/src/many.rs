//! What the service is asked about many keys at once: listings, counts, deletes of a range, and batches.

use std::time::Duration;

use api::{KeyRange, Show};
use bytes::Bytes;
use model::{Dot, HowMany, Key, SpanRef};

use crate::error::ServiceError;
use crate::service::{DeleteRequest, Deleted, PutRequest, Version, Written};

/// A client's listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListRequest {
    /// Which keys.
    pub range: KeyRange,
    /// From the last key to the first.
    pub reverse: bool,
    /// Keys in which these bytes follow behind the prefix are folded into one row; 0 to 1,024 of them, none where nothing
    /// is folded.
    pub delimiter: Vec<u8>,
    /// What of them.
    pub show: Show,
    /// How many rows at most: 1 or more. A page may have fewer although another one follows.
    pub limit: usize,
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListPage {
    /// The rows, in the order asked for, at most as many as were asked for.
    pub rows: Vec<ListRow>,
    /// `None` at the end; else the [`KeyRange::start`] of the next page, or its [`KeyRange::end`] where the order is
    /// reversed.
    pub next: Option<Key>,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListRow {
    /// A key.
    Key(Key, Option<ListItem>),
    /// What the keys of a folder begin with, delimiter included.
    Folder(Key),
}

/// What a listing shows of a key beside the key. All but `siblings` is the winner's, the sibling that a plain GET
/// answers with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListItem {
    /// Length of the value in bytes.
    pub size: u64,
    /// The value, where it was asked for.
    pub value: Option<Bytes>,
    /// Its entity tag, without quotes.
    pub etag: String,
    /// Its content type, as its writer gave it.
    pub content_type: Option<String>,
    /// The id of its write.
    pub dot: Dot,
    /// How many siblings the key has: 1 or more.
    pub siblings: usize,
    /// When it expires, in milliseconds since 1970; `None`: it does not.
    pub expires_ms: Option<u64>,
}

impl ListItem {
    /// Of a key that has so many siblings, of which this is the winner.
    pub fn of(winner: &Version, siblings: usize, with_value: bool) -> Self {
        ListItem {
            size: winner.value.len() as u64,
            value: with_value.then(|| winner.value.clone()),
            etag: winner.etag.clone(),
            content_type: winner.content_type.clone(),
            dot: winner.dot,
            siblings,
            expires_ms: winner.expires_ms,
        }
    }
}

/// A client's batch.
#[derive(Debug, Clone, Default)]
pub struct BatchRequest {
    /// What is to be done, in this order. Each write has its own conditions; how many members take part is said for all here.
    pub operations: Vec<Operation>,
    /// How many members must have stored all writes durably before it is answered.
    pub w: HowMany,
    /// How long that may take, 1 ms to [`crate::TIMEOUT_MAX`]; `None`: the service's default.
    pub timeout: Option<Duration>,
    /// The request's span, where it is traced.
    pub trace: Option<SpanRef>,
}

/// One operation of a batch.
#[derive(Debug, Clone)]
pub enum Operation {
    /// As [`crate::Service::put`].
    Put(PutRequest),
    /// As [`crate::Service::get`], of which the winner is shown.
    Get(Key),
    /// As [`crate::Service::delete`].
    Delete(DeleteRequest),
}

/// What an operation of a batch came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Of a put.
    Put(Written),
    /// Of a get.
    Get(Got),
    /// Of a delete.
    Delete(Deleted),
}

/// What a get within a batch shows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Got {
    /// The sibling of the greatest dot; `None` where there is none.
    pub winner: Option<Version>,
    /// How many siblings the key has.
    pub siblings: usize,
    /// A context token, where no sibling is left out.
    pub context: Option<String>,
}

/// The answer to each operation of a batch, in their order.
pub type Outcomes = Vec<Result<Outcome, ServiceError>>;
