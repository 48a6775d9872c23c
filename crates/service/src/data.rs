//! The interface for reading and writing keys, with its request and response types.
//!
//! *Siblings* are the concurrent values of one key. A *dot* is the unique ID of a write. The sibling with the
//! greatest dot is the *winner*, which a plain get returns. A key's *entry* is its stored record: its
//! siblings or a tombstone. A *context token* is a signed list of the writes to a key that a client has seen;
//! the token *covers* those writes. [`HowMany`] is a consistency level: a number of members, such as one or a
//! quorum.

use std::time::Duration;

use api::history::RangeDeleteOutcome;
use api::{KeyRange, Show};
use bytes::Bytes;
use model::{Dot, HowMany, Key, Part, Preconditions, SiblingSelection, SpanRef};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    ChangeStream, EventEncoder, EventStream, PendingUpdate, ServiceError, UpdateRequest, UpdateResponse,
    WatchRequest,
};

/// The minimum timeout. Timeouts have millisecond resolution.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// The maximum time for which a read or write may wait for other members.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The maximum length of a value's media type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The memory that a node has reserved for a large read, or `None` for a small one.
///
/// It covers the response and its encoding. A front end keeps it until it has encoded the response. Other reads
/// wait for this memory, so the front end must drop it before it waits for the client or reads again.
pub type MemoryPermit = Option<OwnedSemaphorePermit>;

/// Reads, writes and watches of clients' keys.
///
/// Reserved keys hold the cluster's internal data, and [`crate::ServiceHandle`] rejects requests for such a
/// key. A range or prefix may still span reserved keys, so implementations must skip them in listings,
/// counts, range deletes and watches.
pub trait DataService {
    /// Stores a value, and returns once it is durable on the number of members that the options require.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. Each variant documents whether the key is unchanged.
    fn put(&self, request: PutRequest) -> impl Future<Output = Result<PutResponse, ServiceError>> + Send;

    /// Reads the selected siblings of a key. Returns `None` if the key has no entry, not even a tombstone.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`], [`ServiceError::WritesStopped`], [`ServiceError::Timeout`],
    /// [`ServiceError::Overloaded`] or [`ServiceError::Internal`]. Depending on the options, it may also return [`ServiceError::BadContext`],
    /// [`ServiceError::ClusterTooSmall`], [`ServiceError::TooFewMembers`], [`ServiceError::TooFewResponses`]
    /// or [`ServiceError::ContextNotReplicated`].
    fn get(
        &self,
        key: Key,
        options: ReadOptions,
    ) -> impl Future<Output = Result<Option<GetResponse>, ServiceError>> + Send;

    /// Returns the context token of a client that has found no entry under `key`, or `None` if this node serves no data.
    /// A write with that token replaces nothing.
    fn empty_context_token(&self, key: &Key) -> Option<String>;

    /// Deletes the siblings that the context token covers, or all siblings if there is no token. Returns once
    /// the delete is durable.
    ///
    /// # Errors
    /// May return any [`ServiceError`] except [`ServiceError::ValueTooLarge`].
    fn delete(
        &self,
        request: DeleteRequest,
    ) -> impl Future<Output = Result<DeleteResponse, ServiceError>> + Send;

    /// Applies an operation to one key, without waiting until it is stored. If it is not a write, this is a local read.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. An operation that fails by itself has its error in the response.
    fn start_update(
        &self,
        request: UpdateRequest,
    ) -> impl Future<Output = Result<PendingUpdate, ServiceError>> + Send;

    /// Applies writes in order, each with the result of [`Self::start_update`]. They are admitted and stored together.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. An update that fails by itself has its error in the result.
    fn start_updates(
        &self,
        request: crate::UpdatesRequest,
    ) -> impl Future<Output = Result<crate::PendingUpdates, ServiceError>> + Send;

    /// Runs steps on any keys atomically, without waiting until they are stored. Other members receive the keys
    /// separately. If none of the steps is a write, this is a local read.
    ///
    /// # Errors
    /// A limit or a quota refuses the whole transaction. Quotas apply to its net growth.
    fn start_transaction(
        &self,
        request: crate::TransactionRequest<'_>,
        collector: &mut dyn crate::OutcomeCollector,
    ) -> impl Future<Output = Result<crate::PendingTransaction, crate::TransactionError>> + Send;

    /// Admits a group of reads, or returns `None` if the node cannot serve them.
    fn begin_reads(&self) -> Option<Box<dyn crate::ReadGroup>>;

    /// Returns some of the live, unexpired keys under a prefix, in no useful order. A scan starts with the cursor 0, and
    /// returns every key that exists throughout.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn scan(
        &self,
        prefix: Vec<u8>,
        cursor: u64,
    ) -> impl Future<Output = Result<ScanPage, ServiceError>> + Send;

    /// Returns one page of live, unexpired keys in byte order.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn list(&self, request: ListRequest) -> impl Future<Output = Result<ListPage, ServiceError>> + Send;

    /// Like [`Self::list`], but returns the rows in a front end's format. A node encodes each row as it reads it, which is
    /// much cheaper than keeping a page of rows.
    fn list_encoded(
        &self,
        request: ListRequest,
        encoder: RowEncoder,
    ) -> impl Future<Output = Result<EncodedListPage, ServiceError>> + Send {
        let page = self.list(request);
        async move { Ok(page.await?.encode(encoder)) }
    }

    /// Like [`Self::list`], but a member that waits for a restore responds too.
    fn list_for_restore(
        &self,
        request: ListRequest,
    ) -> impl Future<Output = Result<ListPage, ServiceError>> + Send {
        self.list(request)
    }

    /// Returns about `limit` keys that have more than one unexpired value and start with one of `prefixes`, in no
    /// useful order. The first page has the cursor 0.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn list_conflicts(
        &self,
        prefixes: Vec<Vec<u8>>,
        cursor: u32,
        limit: usize,
    ) -> impl Future<Output = Result<ConflictPage, ServiceError>> + Send;

    /// Counts the live, unexpired keys in ranges that do not overlap.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn count(&self, ranges: Vec<KeyRange>) -> impl Future<Output = Result<u64, ServiceError>> + Send;

    /// Estimates how many keys in a range have a TTL. It reads the index rows of all keys that have one.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn count_with_ttl(&self, range: KeyRange) -> impl Future<Output = Result<u64, ServiceError>> + Send;

    /// Returns one page of the keys and bytes under a prefix, without reserved keys.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    fn usage(
        &self,
        request: crate::UsageRequest,
    ) -> impl Future<Output = Result<api::UsagePage, ServiceError>> + Send;

    /// Deletes the keys in a range. All siblings of each key are deleted, as in [`Self::delete`] without a
    /// context token.
    ///
    /// The call stops at the limit on keys or after a few seconds, and returns once the deletes
    /// are durable. If the future is dropped, the deletion stops between two keys.
    ///
    /// # Errors
    /// Same as [`Self::delete`]. Some keys may have been deleted despite the error.
    fn delete_range(
        &self,
        request: crate::RangeDeleteRequest,
    ) -> impl Future<Output = Result<(RangeDeleteOutcome, Shortfall), ServiceError>> + Send;

    /// Runs operations in order, so that each one sees the effects of the earlier ones. Returns once all
    /// writes are durable on the requested number of members.
    ///
    /// A failed operation does not stop the later ones. If a write does not reach enough members before the
    /// timeout, only that operation fails, with [`ServiceError::TooFewCopies`]. Once started, the batch runs
    /// to completion even if the future is dropped.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`], [`ServiceError::ClusterTooSmall`], [`ServiceError::TooFewMembers`] or
    /// [`ServiceError::TooFewResponses`] without running any operation.
    fn batch(
        &self,
        request: BatchRequest,
    ) -> impl Future<Output = Result<BatchResponse, ServiceError>> + Send;

    /// Streams the changes under a prefix, starting now or after a given event. Every write that starts after
    /// this call returns is reported.
    ///
    /// # Errors
    /// Same as [`Self::get`], plus [`ServiceError::TooManyWatches`].
    fn watch(
        &self,
        request: WatchRequest,
        encoder: EventEncoder,
    ) -> impl Future<Output = Result<EventStream, ServiceError>> + Send;

    /// Returns a stream that yields whenever the key changes.
    ///
    /// # Errors
    /// Same as [`Self::watch`].
    fn watch_key(&self, key: Key) -> impl Future<Output = Result<ChangeStream, ServiceError>> + Send;

    /// Returns the time up to which this node is known to have the data of a majority of the members, in Unix
    /// milliseconds, or `None` if no such time is known. Implementations must keep this call cheap.
    fn majority_sync_time_ms(&self) -> Option<u64>;

    /// Returns whether the node delays the expiry of any catalogue key under `prefix`, because it may have missed renewals.
    /// Implementations must keep this call cheap.
    fn is_catalogue_stale(&self, prefix: &[u8]) -> bool;

    /// Returns the configured limits. They do not change while the node runs.
    fn limits(&self) -> Limits;
}

/// The options of a put or a delete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// The client, for the history of keys.
    pub author: crate::Author,
    /// The number of members that must durably store the write before it is acknowledged.
    pub w: HowMany,
    /// Whether the write acts on this node's entry alone. Otherwise one that needs other members first merges their entries.
    pub skips_read: bool,
    /// The time to wait for those members, from 1 ms to [`TIMEOUT_MAX`]. `None` selects the service's
    /// default.
    pub timeout: Option<Duration>,
    /// The preconditions, which are checked against the key's live values atomically with the write. A majority of the
    /// members decides them, unless `w` is 1.
    pub conditions: Preconditions,
    /// Whether this node checks the preconditions by itself, whatever `w` is. Only the node's own writes set this.
    pub checks_locally: bool,
    /// Whether a put or delete without preconditions fails like one with them if the key holds a lock. Imports set this.
    pub spares_lock: bool,
    /// Whether `spares_lock` treats possible locks as data.
    pub overwrites_possible_locks: bool,
    /// The request's tracing span, if the request is traced.
    pub trace: Option<SpanRef>,
}

impl WriteOptions {
    /// Returns the options of a write that the node makes by itself. It reads what it needs before.
    pub fn internal(w: HowMany) -> Self {
        Self { w, skips_read: true, checks_locally: true, ..Self::default() }
    }
}

/// What a write with the default level has lacked, because no majority was available. It has succeeded nevertheless.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shortfall {
    /// Whether the write has acted without the entries of a majority.
    pub lacks_read: bool,
    /// The number of members that are known to have stored the write, if those are no majority.
    pub copies: Option<usize>,
}

impl Shortfall {
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Returns the shortfall of a request that has both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let copies = self.copies.into_iter().chain(other.copies).min();
        Self { lacks_read: self.lacks_read || other.lacks_read, copies }
    }
}

/// The options of a get.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The siblings to return.
    pub siblings: SiblingSelection,
    /// The field or element to return in place of the winner. The result has no siblings if the winner lacks it.
    pub part: Option<Part>,
    /// The number of members that must respond to the read.
    pub r: HowMany,
    /// The time to wait for other members, as in [`WriteOptions`].
    pub timeout: Option<Duration>,
    /// The client's context token, not yet verified. The read waits until this node has all writes that the
    /// token covers.
    pub context: Option<String>,
    /// The request's tracing span, if the request is traced.
    pub trace: Option<SpanRef>,
}

/// The limits that a front end, such as the HTTP API, applies before it calls the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of a value, at most 16 MiB. A front end should stop reading a larger value.
    pub value_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { value_bytes_max: 1024 * 1024 }
    }
}

/// A client's put.
#[derive(Debug, Clone)]
pub struct PutRequest {
    /// The key to write.
    pub key: Key,
    /// The value, of at most [`Limits::value_bytes_max`] bytes.
    pub value: Bytes,
    /// The value's media type, if the client sent one. It is printable ASCII of at most
    /// [`crate::CONTENT_TYPE_BYTES_MAX`] bytes.
    pub content_type: Option<String>,
    /// The client's context token (printable ASCII, not yet verified). Without one, the write replaces all
    /// siblings that the coordinator has.
    pub context: Option<String>,
    /// Whether to add the value as a new sibling and keep all existing ones. If set, `context` is `None`.
    pub add_as_sibling: bool,
    /// The time to live, or `None` if the value does not expire. The service must check its range.
    pub ttl: Option<Duration>,
    /// The replication requirement and preconditions.
    pub options: WriteOptions,
}

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutResponse {
    /// Whether the key had no live value before.
    pub created: bool,
    /// The number of siblings after the write, including the new one.
    pub sibling_count: usize,
    /// The new sibling's entity tag, without quotes. It matches `[0-9A-Za-z_-]+`.
    pub etag: String,
    /// A context token that covers the new sibling, but none of the others.
    pub context: Option<String>,
    /// The ID of the write.
    pub dot: Option<model::Dot>,
    /// The new sibling's expiry time in Unix milliseconds, if it has one.
    pub expires_ms: Option<u64>,
    pub shortfall: Shortfall,
    /// The *fencing token* of a conditional write that a majority has decided. Each such write to a key has a greater one
    /// than all before it, also after the key was deleted or has expired.
    pub fence: Option<u64>,
}

/// The result of a read.
#[derive(Debug)]
pub struct GetResponse {
    /// The selected siblings in descending dot order. Empty if the key was deleted or has expired.
    pub siblings: Vec<SiblingData>,
    /// The number of unexpired siblings, including those that were not selected.
    pub sibling_count: usize,
    /// A context token that covers the returned siblings, but none of the others.
    pub context: Option<String>,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

impl GetResponse {
    /// Returns the sibling with the greatest dot, which a plain get returns, or `None` for a tombstone.
    pub fn winner(&self) -> Option<&SiblingData> {
        self.siblings.first()
    }
}

/// The value and metadata of one sibling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiblingData {
    /// The value. A counter, hash or set has the representation that its content type names.
    pub value: Bytes,
    /// The media type that the writer sent. `None` is served as `application/octet-stream`.
    pub content_type: Option<String>,
    /// The entity tag, without quotes.
    pub etag: String,
    /// The ID of the write that stored this value.
    pub dot: Dot,
    /// The expiry time in Unix milliseconds, if the value has one.
    pub expires_ms: Option<u64>,
}

/// A client's delete.
#[derive(Debug, Clone)]
pub struct DeleteRequest {
    /// The key to delete.
    pub key: Key,
    /// The client's context token, not yet verified. Without one, the request deletes all siblings that the
    /// coordinator has.
    pub context: Option<String>,
    /// The replication requirement and preconditions.
    pub options: WriteOptions,
}

/// The result of a delete.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteResponse {
    /// The number of siblings that remain because the context token did not cover them, usually 0.
    pub remaining_sibling_count: usize,
    /// A context token that covers the delete, but none of the remaining siblings.
    pub context: Option<String>,
    pub shortfall: Shortfall,
    /// See [`PutResponse::fence`].
    pub fence: Option<u64>,
}

/// A request for one page of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListRequest {
    /// The range of keys to list.
    pub range: KeyRange,
    /// Whether to list in descending key order.
    pub reverse: bool,
    /// If not empty, keys that contain these bytes after the prefix are grouped into one row per common
    /// prefix, as in S3. At most 1,024 bytes.
    pub delimiter: Vec<u8>,
    /// The level of detail to return for each key.
    pub show: Show,
    /// The maximum number of rows, at least 1. A page may have fewer rows even if more pages follow.
    pub limit: usize,
}

/// One page of a listing.
#[derive(Debug, Default)]
pub struct ListPage {
    /// The rows in the requested order, up to the requested limit.
    pub rows: Vec<ListRow>,
    /// The key to pass as [`KeyRange::start`] to get the next page, or as [`KeyRange::end`] in a reverse
    /// listing. `None` on the last page.
    pub next_page_key: Option<Key>,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

/// Appends a row of a listing to a buffer, in the format of a front end.
pub type RowEncoder = fn(&ListRow, &mut Vec<u8>);

impl ListPage {
    /// Encodes the rows.
    pub fn encode(self, encoder: RowEncoder) -> EncodedListPage {
        let ListPage { rows, next_page_key, memory } = self;
        let mut bytes = Vec::new();
        rows.iter().for_each(|row| encoder(row, &mut bytes));
        EncodedListPage { bytes, row_count: rows.len() as u64, next_page_key, memory }
    }
}

/// A [`ListPage`] whose rows are encoded.
#[derive(Debug)]
pub struct EncodedListPage {
    /// The output of the [`RowEncoder`].
    pub bytes: Vec<u8>,
    /// The number of rows.
    pub row_count: u64,
    /// See [`ListPage::next_page_key`].
    pub next_page_key: Option<Key>,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

/// One page of a scan. It may be empty even if more pages follow.
#[derive(Debug, Default)]
pub struct ScanPage {
    pub keys: Vec<Key>,
    /// The cursor for the next page, or 0 after the last page. It has at most 52 bits.
    pub next_cursor: u64,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

/// One page of the keys that have more than one value. It may be empty even if more pages follow.
#[derive(Debug, Default)]
pub struct ConflictPage {
    pub keys: Vec<(Key, ListItem)>,
    /// `None` on the last page.
    pub next_cursor: Option<u32>,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListRow {
    /// A key, with its details unless only keys were requested.
    Key(Key, Option<ListItem>),
    /// The prefix shared by a group of keys, up to and including the delimiter.
    CommonPrefix(Key),
}

/// The details of a listed key. All fields except `sibling_count` describe the winner, which is the sibling
/// that a plain get returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListItem {
    /// The length of the value in bytes.
    pub size: u64,
    /// The value, if it was requested.
    pub value: Option<Bytes>,
    /// The entity tag, without quotes.
    pub etag: String,
    /// The media type that the writer sent.
    pub content_type: Option<String>,
    /// The ID of the write that stored this value.
    pub dot: Dot,
    /// The key's number of siblings, at least 1.
    pub sibling_count: usize,
    /// The expiry time in Unix milliseconds, if the value has one.
    pub expires_ms: Option<u64>,
}

impl ListItem {
    /// Builds the item for a key from its winning sibling.
    pub fn from_winner(winner: &SiblingData, sibling_count: usize, with_value: bool) -> Self {
        ListItem {
            size: winner.value.len() as u64,
            value: with_value.then(|| winner.value.clone()),
            etag: winner.etag.clone(),
            content_type: winner.content_type.clone(),
            dot: winner.dot,
            sibling_count,
            expires_ms: winner.expires_ms,
        }
    }
}

/// A client's batch.
#[derive(Debug, Clone, Default)]
pub struct BatchRequest {
    /// The client, for the history of keys.
    pub author: crate::Author,
    /// Whether a member that waits for a restore runs the batch too. Only an admin's batch of deletes keeps this flag.
    pub is_for_restore: bool,
    /// The operations, in execution order. Each write has its own preconditions, but `w` and `timeout` apply
    /// to the whole batch.
    pub operations: Vec<BatchOperation>,
    /// The number of members that must durably store all writes before the response is sent.
    pub w: HowMany,
    /// See [`WriteOptions::skips_read`].
    pub skips_read: bool,
    /// The time to wait for those members, from 1 ms to [`crate::TIMEOUT_MAX`]. `None` selects the service's
    /// default.
    pub timeout: Option<Duration>,
    /// The request's tracing span, if the request is traced.
    pub trace: Option<SpanRef>,
}

/// One operation of a batch.
#[derive(Debug, Clone)]
pub enum BatchOperation {
    /// A write, as in [`crate::DataService::put`].
    Put(PutRequest),
    /// A read, as in [`crate::DataService::get`], except that only the winning sibling or a part of it is
    /// returned.
    Get(Key, Option<Part>),
    /// A delete, as in [`crate::DataService::delete`].
    Delete(DeleteRequest),
    /// An update, as in [`crate::DataService::start_update`].
    Update(UpdateRequest),
}

/// The result of a successful operation in a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The result of a put.
    Put(PutResponse),
    /// The result of a get.
    Get(BatchGetResponse),
    /// The result of a delete.
    Delete(DeleteResponse),
    /// The result of an update.
    Update(UpdateResponse),
}

/// The result of a get in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchGetResponse {
    /// The sibling with the greatest dot, or `None` if the key has no value.
    pub winner: Option<SiblingData>,
    /// The key's number of siblings.
    pub sibling_count: usize,
    /// A context token that covers the winner, but none of the other siblings.
    pub context: Option<String>,
}

/// The response to a batch.
#[derive(Debug)]
pub struct BatchResponse {
    pub outcomes: BatchOutcomes,
    pub shortfall: Shortfall,
    /// The memory that is reserved for this response.
    pub memory: MemoryPermit,
}

/// The results of a batch, in the order of its operations.
pub type BatchOutcomes = Vec<Result<BatchOutcome, ServiceError>>;
