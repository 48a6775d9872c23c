//! The [`Service`] trait, through which the HTTP API calls the node, and its request and response types.
//!
//! The HTTP layer only parses requests and maps errors. The service assigns dots, groups keys by delimiter,
//! evaluates preconditions and enforces limits, so this crate knows nothing about storage or replication.

use std::future::Future;
use std::time::Duration;

use api::{Drills, Imported, KeyRange, Leave, RangeDeleted, RepairBegun, Repairs, Show, TreeRange};
use bytes::Bytes;
use model::{Dot, HowMany, Key, SpanRef, TraceParent};

use crate::access::Access;
use crate::access_tokens::AccessTokenRequest;
use crate::metrics::Encoder;
use crate::middleware::TracedRequest;
use crate::options::{ReadOptions, WriteOptions};
use crate::problem::ProblemKind;
use crate::transfer::{ExportStream, ImportRequest};
use crate::tree::{TreeComparison, TreePath};
use crate::view::{AccessToken, ClusterView, EvictionView, NewAccessToken, PairView, Readiness, SampleView};
use crate::watch::{ChangeStream, EventStream, WatchRequest};

/// The operations that a node provides to the HTTP API.
///
/// Methods are called concurrently. A future may be dropped at any await point if the client disconnects. A
/// write that was already submitted must still reach a consistent state in that case, whether or not it is
/// acknowledged.
pub trait Service: Send + Sync + 'static {
    /// Stores a value, and returns once it is durable on the number of members that the options require.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. Each variant documents whether the key is unchanged.
    fn put(&self, request: PutRequest) -> impl Future<Output = Result<PutResponse, ServiceError>> + Send;

    /// Reads the selected siblings of a key. Returns `None` if the key has no entry, not even a tombstone.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`], [`ServiceError::Stopped`], [`ServiceError::Timeout`] or
    /// [`ServiceError::Internal`]. Depending on the options, it may also return [`ServiceError::BadContext`],
    /// [`ServiceError::ClusterTooSmall`], [`ServiceError::TooFewMembers`], [`ServiceError::TooFewResponses`]
    /// or [`ServiceError::ContextNotReplicated`].
    fn get(
        &self,
        key: Key,
        options: ReadOptions,
    ) -> impl Future<Output = Result<Option<GetResponse>, ServiceError>> + Send;

    /// Deletes the siblings that the context token covers, or all siblings if there is no token. Returns once
    /// the delete is durable.
    ///
    /// # Errors
    /// May return any [`ServiceError`] except [`ServiceError::ValueTooLarge`].
    fn delete(
        &self,
        request: DeleteRequest,
    ) -> impl Future<Output = Result<DeleteResponse, ServiceError>> + Send;

    /// Returns one page of live, unexpired keys in byte order.
    ///
    /// # Errors
    /// Same as [`Service::get`].
    fn list(&self, request: ListRequest) -> impl Future<Output = Result<ListPage, ServiceError>> + Send;

    /// Counts the live, unexpired keys in a range.
    ///
    /// # Errors
    /// Same as [`Service::get`].
    fn count(&self, range: KeyRange) -> impl Future<Output = Result<u64, ServiceError>> + Send;

    /// Deletes the keys in a range, each as [`Service::delete`] does without a context token.
    ///
    /// The call stops after `limit` keys (at least 1) or a few seconds, and returns once the deletes are
    /// durable. If the future is dropped, it stops between two keys.
    ///
    /// # Errors
    /// Same as [`Service::delete`]. Some keys may have been deleted despite the error.
    fn delete_range(
        &self,
        range: KeyRange,
        limit: u64,
    ) -> impl Future<Output = Result<RangeDeleted, ServiceError>> + Send;

    /// Runs operations in order, so that each one sees the effects of the earlier ones. Returns once all
    /// writes are durable on the requested number of members.
    ///
    /// A failed operation does not stop the later ones. A write that reaches too few members in time fails
    /// individually with [`ServiceError::TooFewCopies`]. Once started, the batch runs to completion even if
    /// the future is dropped.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`], [`ServiceError::ClusterTooSmall`] or
    /// [`ServiceError::TooFewMembers`] without running any operation.
    fn batch(
        &self,
        request: BatchRequest,
    ) -> impl Future<Output = Result<BatchOutcomes, ServiceError>> + Send;

    /// Streams the changes under a prefix, starting now or after a given event. Every write that starts after
    /// this call returns is reported.
    ///
    /// # Errors
    /// Same as [`Service::get`], plus [`ServiceError::TooManyWatches`].
    fn watch(&self, request: WatchRequest) -> impl Future<Output = Result<EventStream, ServiceError>> + Send;

    /// Returns a stream that yields whenever the key changes.
    ///
    /// # Errors
    /// Same as [`Service::watch`].
    fn watch_key(&self, key: Key) -> impl Future<Output = Result<ChangeStream, ServiceError>> + Send;

    /// Returns the counts and hashes of a token range, all taken at the same instant.
    ///
    /// # Errors
    /// Same as [`Service::get`].
    fn tree_range(&self, path: TreePath) -> impl Future<Output = Result<TreeRange, ServiceError>> + Send;

    /// Compares a token range with a peer, given by name or id. Concurrent writes can make keys differ
    /// briefly.
    ///
    /// # Errors
    /// Same as [`Service::get`], plus [`ServiceError::NoSuchMember`], [`ServiceError::NotAPeer`] and
    /// [`ServiceError::MemberDown`].
    fn compare(
        &self,
        peer: String,
        path: TreePath,
    ) -> impl Future<Output = Result<TreeComparison, ServiceError>> + Send;

    /// Starts an export of all keys under a prefix. Concurrent writes may or may not be included, but each
    /// entry is read atomically.
    ///
    /// # Errors
    /// Same as [`Service::get`].
    fn export(&self, prefix: Vec<u8>) -> impl Future<Output = Result<ExportStream, ServiceError>> + Send;

    /// Imports exported values, and returns once they are durable. The import is idempotent, and replaces
    /// existing values only if `restore` is set.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. After [`ServiceError::Timeout`], [`ServiceError::Stopped`] or
    /// [`ServiceError::Internal`], part of the import may be stored.
    fn import(&self, request: ImportRequest) -> impl Future<Output = Result<Imported, ServiceError>> + Send;

    /// Returns the rights of an access token. This is called for every request, so a revocation takes effect
    /// on each node as soon as it has replicated there.
    ///
    /// # Errors
    /// Returns [`ServiceError::BadAccessToken`] if the token is invalid, and [`ServiceError::NotReady`],
    /// [`ServiceError::Stopped`] or [`ServiceError::Internal`] if it cannot be checked.
    fn authenticate(&self, access_token: &str) -> impl Future<Output = Result<Access, ServiceError>> + Send;

    /// Returns all valid access tokens, sorted by name.
    ///
    /// # Errors
    /// Same as [`Service::list`].
    fn list_access_tokens(&self) -> impl Future<Output = Result<Vec<AccessToken>, ServiceError>> + Send;

    /// Creates an access token. This is the only call that returns the token's secret.
    ///
    /// # Errors
    /// Same as [`Service::put`], plus [`ServiceError::AccessTokenExists`].
    fn create_access_token(
        &self,
        request: AccessTokenRequest,
    ) -> impl Future<Output = Result<NewAccessToken, ServiceError>> + Send;

    /// Revokes an access token. This node rejects it immediately, and other nodes do so once the revocation
    /// has replicated.
    ///
    /// # Errors
    /// Same as [`Service::delete`], plus [`ServiceError::NoSuchAccessToken`].
    fn revoke_access_token(&self, name: String) -> impl Future<Output = Result<(), ServiceError>> + Send;

    /// Returns this node's view of the cluster, even if the node is not ready.
    fn cluster_view(&self) -> impl Future<Output = ClusterView> + Send;

    /// Returns the time at which each pair of members was last verified in sync. The list is empty in a
    /// cluster of more than 50 members.
    fn member_pairs(&self) -> Vec<PairView>;

    /// Returns the running and recent repair sessions, even if the node is not ready.
    fn repairs(&self) -> impl Future<Output = Repairs> + Send;

    /// Writes the node's internal metrics. This must work while the node is not ready, and must not block on
    /// a hung disk.
    fn write_metrics(&self, encoder: &mut Encoder) -> impl Future<Output = ()> + Send;

    /// Starts a repair session with a peer, given by name or id, and returns without waiting for it. If a
    /// session with that peer is already running, no new one is started.
    ///
    /// # Errors
    /// Returns [`ServiceError::NoSuchMember`], [`ServiceError::NotAPeer`], [`ServiceError::MemberDown`],
    /// [`ServiceError::NotReady`], [`ServiceError::Stopped`] or [`ServiceError::Internal`].
    fn start_repair(&self, peer: String) -> impl Future<Output = Result<RepairBegun, ServiceError>> + Send;

    /// Returns the progress of a current or hypothetical leave, including the data that no other member is
    /// known to have.
    ///
    /// # Errors
    /// Returns [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or
    /// [`ServiceError::Internal`].
    fn leave_status(&self) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Makes this node leave its cluster. With `force`, it leaves immediately without handing over its data.
    ///
    /// Returns once the node has left, or after a few seconds if the leave is still in progress. A repeated
    /// call reports the progress.
    ///
    /// # Errors
    /// After [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or [`ServiceError::Internal`],
    /// nothing has changed. After [`ServiceError::Timeout`], the outcome is unknown.
    fn leave(&self, force: bool) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Permanently removes a member, given by name or id. With `force`, the other members are not asked to
    /// agree. Returns once the eviction has completed or was aborted.
    ///
    /// # Errors
    /// Same as [`Service::leave`], plus [`ServiceError::NoSuchMember`].
    fn evict(
        &self,
        member: String,
        force: bool,
    ) -> impl Future<Output = Result<EvictionView, ServiceError>> + Send;

    /// Returns up to [`crate::SAMPLES_MAX`] status samples from the last hour, oldest first.
    fn history(&self) -> Vec<SampleView>;

    /// Completes when the node starts to shut down, so that endless response streams can end.
    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static;

    /// Returns the active drills (simulated partitions), even if the node is not ready.
    fn drills(&self) -> Drills;

    /// Disconnects this node from its peers for `duration` (1 s to 10 min), replacing any active drill. The
    /// node continues to serve clients, and reconnects automatically.
    ///
    /// # Errors
    /// Returns [`ServiceError::DrillsNotAllowed`] if drills are disabled.
    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError>;

    /// Returns the latest time T, in Unix milliseconds, such that this node has all writes that a majority of
    /// members had at T. Returns `None` if no such time is known. This must be cheap.
    fn majority_sync_time_ms(&self) -> Option<u64>;

    /// Starts a span for a request, or returns `None` if the request is not traced. This must be cheap.
    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef>;

    /// Records the outcome of a traced request. This must be cheap.
    fn finish_span(&self, request: TracedRequest);

    /// Returns whether this node currently serves reads and writes, and the reason if it does not. This must
    /// be cheap.
    fn readiness(&self) -> Readiness;

    /// Returns the configured limits. This is called once, when the router is built.
    fn limits(&self) -> Limits;
}

/// The limits that the API applies before it calls the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of a value, at most 16 MiB. A larger body gets a 413 without being read completely.
    pub value_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { value_bytes_max: 1024 * 1024 }
    }
}

/// A client's PUT.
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
    /// Whether to add the value as a sibling without replacing any. If set, `context` is `None`.
    pub add: bool,
    /// The time to live, or `None` if the value does not expire. The service must check its range.
    pub ttl: Option<Duration>,
    /// The replication requirement and preconditions.
    pub options: WriteOptions,
}

/// The result of a PUT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutResponse {
    /// Whether the key had no live value before. This selects status 201 instead of 204.
    pub created: bool,
    /// The number of siblings after the write, including the new one.
    pub siblings: usize,
    /// The new sibling's entity tag, without quotes. It matches `[0-9A-Za-z_-]+`.
    pub etag: String,
    /// A context token that covers the entry. It must be set only if the new sibling is the only one, because
    /// a token must not cover values that its client has not seen.
    pub context: Option<String>,
    /// The new sibling's expiry time in Unix milliseconds, if it has one.
    pub expires_ms: Option<u64>,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetResponse {
    /// The selected siblings in descending dot order. Empty if the key was deleted or has expired.
    pub siblings: Vec<Version>,
    /// The number of unexpired siblings, including those that were not selected.
    pub sibling_count: usize,
    /// A context token that covers the whole entry. It is set only if the client sees every sibling.
    pub context: Option<String>,
}

impl GetResponse {
    /// Returns the sibling with the greatest dot, which a plain GET returns, or `None` for a tombstone.
    pub fn winner(&self) -> Option<&Version> {
        self.siblings.first()
    }
}

/// One sibling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The value.
    pub value: Bytes,
    /// The media type that the writer sent. `None` is served as `application/octet-stream`.
    pub content_type: Option<String>,
    /// The entity tag, without quotes.
    pub etag: String,
    /// The id of the write.
    pub dot: Dot,
    /// The expiry time in Unix milliseconds, if the value has one.
    pub expires_ms: Option<u64>,
}

/// A client's DELETE.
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

/// The result of a DELETE.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteResponse {
    /// The number of siblings that remain because the context token did not cover them, usually 0.
    pub siblings: usize,
    /// A context token that covers the tombstone. It must be set only if no sibling remains.
    pub context: Option<String>,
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
    /// The maximum number of rows, at least 1. A page may have fewer rows even if it is not the last.
    pub limit: usize,
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListPage {
    /// The rows in the requested order, up to the requested limit.
    pub rows: Vec<ListRow>,
    /// The [`KeyRange::start`] of the next page, or its [`KeyRange::end`] in a reverse listing. `None` on the
    /// last page.
    pub next: Option<Key>,
}

/// One row of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListRow {
    /// A key, with its details unless only keys were requested.
    Key(Key, Option<ListItem>),
    /// The prefix shared by a group of keys, up to and including the delimiter.
    CommonPrefix(Key),
}

/// The details of a listed key. All fields except `siblings` describe the winner, which is the sibling that a
/// plain GET returns.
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
    /// The id of the write.
    pub dot: Dot,
    /// The key's number of siblings, at least 1.
    pub siblings: usize,
    /// The expiry time in Unix milliseconds, if the value has one.
    pub expires_ms: Option<u64>,
}

impl ListItem {
    /// Builds the item for a key from its winning sibling.
    pub fn from_winner(winner: &Version, sibling_count: usize, with_value: bool) -> Self {
        ListItem {
            size: winner.value.len() as u64,
            value: with_value.then(|| winner.value.clone()),
            etag: winner.etag.clone(),
            content_type: winner.content_type.clone(),
            dot: winner.dot,
            siblings: sibling_count,
            expires_ms: winner.expires_ms,
        }
    }
}

/// A client's batch.
#[derive(Debug, Clone, Default)]
pub struct BatchRequest {
    /// The operations, in execution order. Each write has its own preconditions, but `w` and `timeout` apply
    /// to the whole batch.
    pub operations: Vec<BatchOperation>,
    /// The number of members that must durably store all writes before the response is sent.
    pub w: HowMany,
    /// The time to wait for those members, from 1 ms to [`crate::TIMEOUT_MAX`]. `None` selects the service's
    /// default.
    pub timeout: Option<Duration>,
    /// The request's span, if it is traced.
    pub trace: Option<SpanRef>,
}

/// One operation of a batch.
#[derive(Debug, Clone)]
pub enum BatchOperation {
    /// A write, as in [`crate::Service::put`].
    Put(PutRequest),
    /// A read, as in [`crate::Service::get`], except that only the winning sibling is returned.
    Get(Key),
    /// A delete, as in [`crate::Service::delete`].
    Delete(DeleteRequest),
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
}

/// The result of a get in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchGetResponse {
    /// The sibling with the greatest dot, or `None` if the key has no value.
    pub winner: Option<Version>,
    /// The key's number of siblings.
    pub siblings: usize,
    /// A context token. It is set only if no sibling is omitted from the response.
    pub context: Option<String>,
}

/// The results of a batch, in the order of its operations.
pub type BatchOutcomes = Vec<Result<BatchOutcome, ServiceError>>;

/// An error returned by a [`crate::Service`].
///
/// Each variant's documentation starts with its HTTP status. "Nothing was stored" means that the call left
/// the key unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// 503 with `Retry-After`: the node has not joined yet, is behind (may lack data), or is stopping.
    /// Nothing was stored.
    #[error("not ready: {reason}")]
    NotReady {
        /// A one-sentence explanation for the client.
        reason: String,
    },
    /// 503: the node's disk or engine failed, and the node has permanently stopped writing. Acknowledged
    /// writes are not affected, but this write may or may not be on disk.
    #[error("stopped: {reason}")]
    Stopped {
        /// A description of the failure for the client.
        reason: String,
    },
    /// 503: the disk hung while this write was waiting for it. The write may still take effect.
    #[error("stalled: {reason}")]
    Stalled {
        /// A description of the hung operation for the client.
        reason: String,
    },
    /// 400: the context token was not issued by this cluster for this key. Nothing was stored.
    #[error("bad context token: {reason}")]
    BadContext {
        /// An explanation for the client.
        reason: String,
    },
    /// 400: the time to live is out of range. Nothing was stored.
    #[error("bad ttl: {reason}")]
    BadTtl {
        /// An explanation for the client.
        reason: String,
    },
    /// 413: the value exceeds the coordinator's limit. Nothing was stored.
    #[error("value over {limit_bytes} bytes")]
    ValueTooLarge {
        /// The limit in bytes.
        limit_bytes: usize,
    },
    /// 413, for a get in a batch: earlier gets have used up the size limit of the response.
    #[error("response of more than {limit_bytes} bytes")]
    ResponseTooLarge {
        /// The maximum total size of the values in one response.
        limit_bytes: usize,
    },
    /// 409: the write would exceed the sibling limit. Nothing was stored.
    #[error("more than {limit} siblings")]
    TooManySiblings {
        /// The maximum number of siblings.
        limit: usize,
    },
    /// 409: the write would leave the key's context with too many components. Nothing was stored.
    #[error("context of more than {limit} components")]
    ContextTooLarge {
        /// The maximum number of components.
        limit: usize,
    },
    /// 409: the request requires more members than the cluster has. Nothing was stored.
    #[error("{required} members required, but the cluster has {members}")]
    ClusterTooSmall {
        /// The number of members that the request requires.
        required: usize,
        /// The number of members in the cluster.
        members: usize,
    },
    /// 503 with `Retry-After`: fewer members are reachable than the request requires. Nothing was stored.
    #[error("{live} members reachable, {required} required")]
    TooFewMembers {
        /// The number of members that the request requires.
        required: usize,
        /// The number of reachable members, including this node.
        live: usize,
        /// The number of members in the cluster.
        members: usize,
    },
    /// 503 with `Retry-After`: too few members stored the write before the timeout. The write is not rolled
    /// back.
    #[error("stored by {stored} of {required} members")]
    TooFewCopies {
        /// The number of members known to have stored the write, including this node.
        stored: usize,
        /// The number of members that the request requires.
        required: usize,
    },
    /// 503 with `Retry-After`: too few members responded to a read before the timeout.
    #[error("{responded} of {required} members responded")]
    TooFewResponses {
        /// The number of members that responded, including this node.
        responded: usize,
        /// The number of members that the request requires.
        required: usize,
    },
    /// 503 with `Retry-After`: the writes that a read's context token covers did not reach this node before
    /// the timeout.
    #[error("the writes covered by the context token have not arrived yet")]
    ContextNotReplicated,
    /// 412: a precondition of the write failed. Nothing was stored.
    #[error("precondition failed")]
    ConditionFailed {
        /// The entity tag of the value that a GET would return, if there is one.
        etag: Option<String>,
        /// The key's number of live siblings.
        siblings: usize,
        /// A context token. It is set only if the key has no live sibling.
        context: Option<String>,
    },
    /// 503 with `Retry-After`: the node has reached its limit of watches.
    #[error("limit of {limit} watches reached")]
    TooManyWatches {
        /// The maximum number of watches, including long polls.
        limit: usize,
    },
    /// 404: no member has this name or id.
    #[error("no member {name}")]
    NoSuchMember {
        /// The name or id from the request.
        name: String,
        /// The names of the current members, for the error message.
        members: Vec<String>,
        /// If the node is a former member, a sentence for the client that explains how it was removed.
        removal_notice: Option<String>,
    },
    /// 409: the request names this node where it needs a peer.
    #[error("{name} is this node")]
    NotAPeer {
        /// This node's name.
        name: String,
    },
    /// 409: the member is unreachable.
    #[error("{name} is down")]
    MemberDown {
        /// The member's name.
        name: String,
    },
    /// 409: an operator's request was refused because it could lose data. Nothing has changed.
    #[error("refused: {detail}")]
    AdminActionRefused {
        /// The problem type, which must have status 409.
        kind: ProblemKind,
        /// Complete sentences for the client that explain what would be lost and what to do.
        detail: String,
    },
    /// 401: the access token is unknown or no longer valid.
    #[error("bad access token: {reason}")]
    BadAccessToken {
        /// An explanation for the client.
        reason: String,
    },
    /// 404: no access token has this name.
    #[error("no access token {name}")]
    NoSuchAccessToken {
        /// The name from the request.
        name: String,
    },
    /// 409: an access token with this name already exists. Nothing has changed.
    #[error("access token {name} already exists")]
    AccessTokenExists {
        /// The name from the request.
        name: String,
    },
    /// 507: free disk space is below the node's reserve. Nothing was stored. Deletes are still accepted.
    #[error("{free_bytes} bytes are left on the disk")]
    DiskNearlyFull {
        /// The free space on the disk.
        free_bytes: u64,
        /// The space that the node keeps free.
        reserved_bytes: u64,
    },
    /// 403: the node was not started with `--allow-drills`.
    #[error("drills are not allowed")]
    DrillsNotAllowed,
    /// 503: the operation timed out. It may have completed, or may complete shortly.
    #[error("timed out: {reason}")]
    Timeout {
        /// A message for the client that names the operation and explains how to check its outcome.
        reason: String,
    },
    /// 500: the node has a bug. A write may or may not have been stored.
    #[error("internal error: {reason}")]
    Internal {
        /// A description that is logged but not sent to the client.
        reason: String,
    },
}
