//! What this crate asks of the node behind it: [`Service`] and the types that cross that line.
//!
//! The API parses, calls and maps errors; dots, folding, conditions and limits are the
//! service's. Nothing here knows how a value is stored or replicated.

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

/// The node, as the HTTP API sees it.
///
/// Every method may be called from many requests at once. A future may be dropped at any await
/// point (the client went away): a write that was already handed on must then still end in a
/// consistent state, acknowledged or not.
pub trait Service: Send + Sync + 'static {
    /// Stores a value and answers once it is durable on as many members as the options say.
    ///
    /// # Errors
    /// Any [`ServiceError`]; its documentation says which of them leave the key untouched.
    fn put(&self, request: PutRequest) -> impl Future<Output = Result<PutResponse, ServiceError>> + Send;

    /// Reads all that is stored under a key. `None`: nothing is, not even a tombstone.
    ///
    /// # Errors
    /// [`ServiceError::NotReady`], [`ServiceError::Stopped`], [`ServiceError::Timeout`] or
    /// [`ServiceError::Internal`]; by the options also [`ServiceError::BadContext`], [`ServiceError::ClusterTooSmall`],
    /// [`ServiceError::TooFewMembers`], [`ServiceError::TooFewResponses`] and [`ServiceError::ContextNotReplicated`].
    fn get(
        &self,
        key: Key,
        options: ReadOptions,
    ) -> impl Future<Output = Result<Option<GetResponse>, ServiceError>> + Send;

    /// Deletes what the context covers, or all that is stored, and answers once durable.
    ///
    /// # Errors
    /// Any [`ServiceError`] but [`ServiceError::ValueTooLarge`].
    fn delete(
        &self,
        request: DeleteRequest,
    ) -> impl Future<Output = Result<DeleteResponse, ServiceError>> + Send;

    /// One page of live keys that have not expired, in byte order.
    ///
    /// # Errors
    /// As [`Service::get`].
    fn list(&self, request: ListRequest) -> impl Future<Output = Result<ListPage, ServiceError>> + Send;

    /// How many live keys that have not expired are in a range.
    ///
    /// # Errors
    /// As [`Service::get`].
    fn count(&self, range: KeyRange) -> impl Future<Output = Result<u64, ServiceError>> + Send;

    /// Deletes the keys of a range, each as [`Service::delete`] without a context would, and answers once that is
    /// durable: after at most `limit` keys (1 or more), or some seconds. If the future is dropped it ends between two keys.
    ///
    /// # Errors
    /// As [`Service::delete`]. Some of the keys may be deleted.
    fn delete_range(
        &self,
        range: KeyRange,
        limit: u64,
    ) -> impl Future<Output = Result<RangeDeleted, ServiceError>> + Send;

    /// Does operations one after the other, so that later ones see what earlier ones did, and answers once all of them
    /// are durable, at as many members as it says. One that fails keeps back none behind it; a write that too few members
    /// have in time is [`ServiceError::TooFewCopies`] for itself. Once begun all are done, whether or not the future is
    /// dropped.
    ///
    /// # Errors
    /// [`ServiceError::NotReady`], [`ServiceError::ClusterTooSmall`] and [`ServiceError::TooFewMembers`]: nothing was done.
    fn batch(
        &self,
        request: BatchRequest,
    ) -> impl Future<Output = Result<BatchOutcomes, ServiceError>> + Send;

    /// Tells what changes under a prefix from now on, or since an event. Every write that begins after this has answered
    /// will be told.
    ///
    /// # Errors
    /// As [`Service::get`], and [`ServiceError::TooManyWatches`].
    fn watch(&self, request: WatchRequest) -> impl Future<Output = Result<EventStream, ServiceError>> + Send;

    /// Rings at each change of one key from now on.
    ///
    /// # Errors
    /// As [`Service::watch`].
    fn watch_key(&self, key: Key) -> impl Future<Output = Result<ChangeStream, ServiceError>> + Send;
    /// What this node holds in a range of tokens, all of one instant.
    ///
    /// # Errors
    /// As [`Service::get`].
    fn tree_range(&self, path: TreePath) -> impl Future<Output = Result<TreeRange, ServiceError>> + Send;

    /// Where this node and another member, of this name or id, differ in a range of tokens. Under writes some keys differ for a
    /// moment.
    ///
    /// # Errors
    /// As [`Service::get`], [`ServiceError::NoSuchMember`], [`ServiceError::NotAPeer`] and [`ServiceError::MemberDown`].
    fn compare(
        &self,
        peer: String,
        path: TreePath,
    ) -> impl Future<Output = Result<TreeComparison, ServiceError>> + Send;

    /// Begins an export of all keys that begin with these bytes. What is written meanwhile may or may not be in it; each
    /// entry is whole.
    ///
    /// # Errors
    /// As [`Service::get`].
    fn export(&self, prefix: Vec<u8>) -> impl Future<Output = Result<ExportStream, ServiceError>> + Send;

    /// Takes back values that an export has, and answers once they are durable. Stores nothing twice, and replaces nothing
    /// unless it restores.
    ///
    /// # Errors
    /// Any [`ServiceError`]; after [`ServiceError::Timeout`], [`ServiceError::Stopped`] and [`ServiceError::Internal`] some
    /// of it may be stored.
    fn import(&self, request: ImportRequest) -> impl Future<Output = Result<Imported, ServiceError>> + Send;

    /// What whoever shows this access token may do. Asked at each request, so a token that was revoked ends everywhere as soon
    /// as that has come there.
    ///
    /// # Errors
    /// [`ServiceError::BadAccessToken`]; [`ServiceError::NotReady`], [`ServiceError::Stopped`] and [`ServiceError::Internal`] where
    /// that cannot be told.
    fn authenticate(&self, access_token: &str) -> impl Future<Output = Result<Access, ServiceError>> + Send;

    /// All access tokens that hold, by name.
    ///
    /// # Errors
    /// As [`Service::list`].
    fn list_access_tokens(&self) -> impl Future<Output = Result<Vec<AccessToken>, ServiceError>> + Send;

    /// Makes an access token, and gives its secret once.
    ///
    /// # Errors
    /// As [`Service::put`], and [`ServiceError::AccessTokenExists`].
    fn create_access_token(
        &self,
        request: AccessTokenRequest,
    ) -> impl Future<Output = Result<NewAccessToken, ServiceError>> + Send;

    /// Revokes an access token: this node refuses it from now on, and every other once it has heard of it.
    ///
    /// # Errors
    /// As [`Service::delete`], and [`ServiceError::NoSuchAccessToken`].
    fn revoke_access_token(&self, name: String) -> impl Future<Output = Result<(), ServiceError>> + Send;

    /// The cluster as this node sees it. Answers also while the node is not ready.
    fn cluster_view(&self) -> impl Future<Output = ClusterView> + Send;

    /// Each two members, and when they were last proven identical; none in a cluster of more than 50.
    fn member_pairs(&self) -> Vec<PairView>;

    /// What repair does and did. Answers also while the node is not ready.
    fn repairs(&self) -> impl Future<Output = Repairs> + Send;

    /// Writes down what this node measures of itself. Answers also while the node is not ready, and in time where its disk does not.
    fn write_metrics(&self, encoder: &mut Encoder) -> impl Future<Output = ()> + Send;

    /// Begins a session with a member of this name or id, and answers before it is done. Where one
    /// with it is running already, that one does.
    ///
    /// # Errors
    /// [`ServiceError::NoSuchMember`], [`ServiceError::NotAPeer`], [`ServiceError::MemberDown`],
    /// [`ServiceError::NotReady`], [`ServiceError::Stopped`] or [`ServiceError::Internal`].
    fn start_repair(&self, peer: String) -> impl Future<Output = Result<RepairBegun, ServiceError>> + Send;

    /// How far this node is that leaves its cluster, or would, and what nobody else is known to hold.
    ///
    /// # Errors
    /// [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or [`ServiceError::Internal`].
    fn leave_status(&self) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Has this node leave its cluster, by `force` at once and handing nothing over. Answers once it has left, or after
    /// some seconds while it goes on; asked again, how far it is.
    ///
    /// # Errors
    /// [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or [`ServiceError::Internal`]; nothing has changed. After
    /// [`ServiceError::Timeout`] that is not known.
    fn leave(&self, force: bool) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Removes a member of this name or id for ever, by `force` without asking the others. Answers once that is done or
    /// given up.
    ///
    /// # Errors
    /// As [`Service::leave`], and [`ServiceError::NoSuchMember`].
    fn evict(
        &self,
        member: String,
        force: bool,
    ) -> impl Future<Output = Result<EvictionView, ServiceError>> + Send;

    /// How things stood over the last hour, the latest at the end; at most [`crate::SAMPLES_MAX`].
    fn history(&self) -> Vec<SampleView>;

    /// Ends when the node begins to stop: answers that would go on for ever end then, too.
    fn wait_for_shutdown(&self) -> impl Future<Output = ()> + Send + 'static;

    /// The drills that run. Answers also while the node is not ready.
    fn drills(&self) -> Drills;

    /// Cuts this node off from the others for this long (1 s to 10 min), whatever ran before.
    /// Clients are served meanwhile, and it ends by itself.
    ///
    /// # Errors
    /// [`ServiceError::DrillsNotAllowed`].
    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError>;

    /// The latest time of which is known that this node holds all that more than half of the members held then, in milliseconds
    /// since 1970. `None`: not known. Cheap.
    fn majority_sync_time_ms(&self) -> Option<u64>;

    /// The span of a request that comes with this, or without any; `None`: it is not traced. Cheap.
    fn start_span(&self, parent: Option<TraceParent>) -> Option<SpanRef>;

    /// How a request went that has such a span. Cheap.
    fn finish_span(&self, request: TracedRequest);

    /// Whether this node serves reads and writes now, and if not, why. Cheap.
    fn readiness(&self) -> Readiness;

    /// The limits in force. Asked once, when the router is made.
    fn limits(&self) -> Limits;
}

/// The limits that the API applies before it calls the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Greatest length of a value in bytes, at most 16 MiB. A longer body is answered 413
    /// without being read whole.
    pub value_bytes_max: usize,
}

impl Default for Limits {
    /// 1 MiB a value.
    fn default() -> Self {
        Limits { value_bytes_max: 1024 * 1024 }
    }
}

/// A client's PUT.
#[derive(Debug, Clone)]
pub struct PutRequest {
    /// The key to write.
    pub key: Key,
    /// The value, 0 to [`Limits::value_bytes_max`] bytes.
    pub value: Bytes,
    /// What the client said the value is: printable ASCII, at most
    /// [`crate::CONTENT_TYPE_BYTES_MAX`] bytes. `None` when it said nothing.
    pub content_type: Option<String>,
    /// The context token as sent (printable ASCII, not opened yet). `None`: replace all that
    /// the coordinator holds.
    pub context: Option<String>,
    /// Whether it is added beside all that is stored under the key, replacing nothing; then there is no context.
    pub add: bool,
    /// How long the value is to live; of any length, it was only read. `None`: it stays.
    pub ttl: Option<Duration>,
    /// How many members take part, and its conditions.
    pub options: WriteOptions,
}

/// What a PUT did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutResponse {
    /// True when the key had no sibling to show before: 201 instead of 204.
    pub created: bool,
    /// Siblings under the key after the write, the written one included: 1 or more.
    pub siblings: usize,
    /// The written sibling's entity tag: `[0-9A-Za-z_-]+`, without quotes.
    pub etag: String,
    /// A context token that covers the entry. Set it only when the written sibling stands alone,
    /// so that no token covers what its holder was not shown.
    pub context: Option<String>,
    /// When the written sibling expires, in milliseconds since 1970; `None`: it does not.
    pub expires_ms: Option<u64>,
}

/// All that is stored under a key and has not expired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetResponse {
    /// Every sibling, the one of the greatest dot first. Empty: deleted or expired.
    pub siblings: Vec<Version>,
    /// A context token that covers the whole entry. The API hands it on only to a client that
    /// was shown every sibling. `None` where an expired one is there that is not shown.
    pub context: Option<String>,
}

impl GetResponse {
    /// The sibling a plain GET answers with: the one of the greatest dot. `None`: a tombstone.
    pub fn winner(&self) -> Option<&Version> {
        self.siblings.first()
    }
}

/// One sibling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The value.
    pub value: Bytes,
    /// What its writer said it is; `None` is answered as `application/octet-stream`.
    pub content_type: Option<String>,
    /// Its entity tag, without quotes.
    pub etag: String,
    /// The id of the write.
    pub dot: Dot,
    /// When it expires, in milliseconds since 1970; `None`: it does not.
    pub expires_ms: Option<u64>,
}

/// A client's DELETE.
#[derive(Debug, Clone)]
pub struct DeleteRequest {
    /// The key to delete.
    pub key: Key,
    /// The context token as sent, not opened yet. `None`: delete all that the coordinator holds.
    pub context: Option<String>,
    /// How many members take part, and its conditions.
    pub options: WriteOptions,
}

/// What a DELETE left behind.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteResponse {
    /// Siblings that remain because the context did not cover them; mostly 0.
    pub siblings: usize,
    /// A context token that covers the tombstone. Set it only when no sibling remains.
    pub context: Option<String>,
}

// What the service is asked about many keys at once: listings, counts, deletes of a range, and batches.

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
    CommonPrefix(Key),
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
    /// What is to be done, in this order. Each write has its own conditions; how many members take part is said for all here.
    pub operations: Vec<BatchOperation>,
    /// How many members must have stored all writes durably before it is answered.
    pub w: HowMany,
    /// How long that may take, 1 ms to [`crate::TIMEOUT_MAX`]; `None`: the service's default.
    pub timeout: Option<Duration>,
    /// The request's span, where it is traced.
    pub trace: Option<SpanRef>,
}

/// One operation of a batch.
#[derive(Debug, Clone)]
pub enum BatchOperation {
    /// As [`crate::Service::put`].
    Put(PutRequest),
    /// As [`crate::Service::get`], of which the winner is shown.
    Get(Key),
    /// As [`crate::Service::delete`].
    Delete(DeleteRequest),
}

/// What an operation of a batch came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOutcome {
    /// Of a put.
    Put(PutResponse),
    /// Of a get.
    Get(BatchGetResponse),
    /// Of a delete.
    Delete(DeleteResponse),
}

/// What a get within a batch shows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchGetResponse {
    /// The sibling of the greatest dot; `None` where there is none.
    pub winner: Option<Version>,
    /// How many siblings the key has.
    pub siblings: usize,
    /// A context token, where no sibling is left out.
    pub context: Option<String>,
}

/// The answer to each operation of a batch, in their order.
pub type BatchOutcomes = Vec<Result<BatchOutcome, ServiceError>>;

// Why a service could not do what a client asked.

/// A refusal or a failure of a [`crate::Service`].
///
/// "Nothing stored" means that the key is as it was before the call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// 503 with `Retry-After`: not joined yet, behind, or stopping. Nothing stored.
    #[error("not ready: {reason}")]
    NotReady {
        /// One sentence for people, shown to the client.
        reason: String,
    },
    /// 503: this node's disk or engine failed and its writes stopped for good. An earlier
    /// acknowledged write is not affected; this one may or may not be on disk.
    #[error("stopped: {reason}")]
    Stopped {
        /// What failed, shown to the client.
        reason: String,
    },
    /// 503: the disk began to hang while this write waited for it. The write may still take effect.
    #[error("stalled: {reason}")]
    Stalled {
        /// What hangs, shown to the client.
        reason: String,
    },
    /// 400: the context token was not made by this cluster for this key. Nothing stored.
    #[error("bad context token: {reason}")]
    BadContext {
        /// What is wrong with it, shown to the client.
        reason: String,
    },
    /// 400: the time after which the value is to expire is none that a value can have. Nothing stored.
    #[error("bad ttl: {reason}")]
    BadTtl {
        /// What is wrong with it, shown to the client.
        reason: String,
    },
    /// 413: the value is over the coordinator's limit. Nothing stored.
    #[error("value over {limit_bytes} bytes")]
    ValueTooLarge {
        /// The limit in bytes.
        limit_bytes: usize,
    },
    /// 413, of a get within a batch: the values of the gets before it have used up what one answer may weigh.
    #[error("an answer of more than {limit_bytes} bytes")]
    ResponseTooLarge {
        /// What the values of one answer may weigh together, in bytes.
        limit_bytes: usize,
    },
    /// 409: the write would leave more siblings than the limit. Nothing stored.
    #[error("more than {limit} siblings")]
    TooManySiblings {
        /// Greatest number of siblings.
        limit: usize,
    },
    /// 409: the write would leave a context of more components than the limit. Nothing stored.
    #[error("context of more than {limit} components")]
    ContextTooLarge {
        /// Greatest number of components.
        limit: usize,
    },
    /// 400: more members are to take part than there are. Nothing stored.
    #[error("{required} of {members} members")]
    ClusterTooSmall {
        /// How many were to.
        required: usize,
        /// How many there are.
        members: usize,
    },
    /// 503 with `Retry-After`: fewer members answer than are to take part. Nothing stored.
    #[error("{live} members answer, {required} are wanted")]
    TooFewMembers {
        /// How many were to take part.
        required: usize,
        /// How many answer, this node counted in.
        live: usize,
        /// How many there are.
        members: usize,
    },
    /// 503 with `Retry-After`: the write is stored, and stays, but not by as many members as it was to be in time.
    #[error("stored by {stored} of {required} members")]
    TooFewCopies {
        /// How many are known to store it, this node counted in: 1 or more.
        stored: usize,
        /// How many were to.
        required: usize,
    },
    /// 503 with `Retry-After`: not enough members have said in time what they hold.
    #[error("{responded} of {required} members have answered")]
    TooFewResponses {
        /// How many have, this node counted in.
        responded: usize,
        /// How many were to.
        required: usize,
    },
    /// 503 with `Retry-After`: what the context token of a read covers has not come to this node in time.
    #[error("what was seen is not here yet")]
    ContextNotReplicated,
    /// 412: a condition of the write does not hold. Nothing stored.
    #[error("a condition does not hold")]
    ConditionFailed {
        /// The tag of the value that a GET would answer with, if there is one.
        etag: Option<String>,
        /// How many siblings the key shows.
        siblings: usize,
        /// A context token, only where there is nothing to show.
        context: Option<String>,
    },
    /// 503 with `Retry-After`: as many watches as the node takes.
    #[error("{limit} watches at once")]
    TooManyWatches {
        /// Greatest number of watches, waiting reads included.
        limit: usize,
    },
    /// 404: no member of this name or id.
    #[error("no member {name}")]
    NoSuchMember {
        /// As it was given.
        name: String,
        /// The names that there are, shown to the client.
        members: Vec<String>,
        /// That it was a member, and what became of it, as a sentence; shown to the client.
        removal_notice: Option<String>,
    },
    /// 409: the member named is this very node.
    #[error("{name} is this node")]
    NotAPeer {
        /// Its name.
        name: String,
    },
    /// 409: the member does not answer.
    #[error("{name} is down")]
    MemberDown {
        /// Its name.
        name: String,
    },
    /// 409: what an operator asks for would lose data, or might. Nothing has changed.
    #[error("refused: {detail}")]
    AdminActionRefused {
        /// Why: a kind whose status is 409.
        kind: ProblemKind,
        /// What would be lost and what to do, in sentences, shown to the client.
        detail: String,
    },
    /// 401: an access token that this cluster does not know, or does not accept any more.
    #[error("bad access token: {reason}")]
    BadAccessToken {
        /// What is wrong with it, shown to the client.
        reason: String,
    },
    /// 404: no access token of this name.
    #[error("no access token {name}")]
    NoSuchAccessToken {
        /// As it was given.
        name: String,
    },
    /// 409: there is an access token of this name. Nothing has changed.
    #[error("there is an access token {name}")]
    AccessTokenExists {
        /// Its name.
        name: String,
    },
    /// 507: the disk has less space left than the node keeps free. Nothing stored; deletes are, still.
    #[error("{free_bytes} bytes are left on the disk")]
    DiskNearlyFull {
        /// What is left, in bytes.
        free_bytes: u64,
        /// What the node keeps free, in bytes.
        reserved_bytes: u64,
    },
    /// 403: the node was not started with `--allow-drills`.
    #[error("drills are not allowed")]
    DrillsNotAllowed,
    /// 503: not done in time. What was asked for may or may not be done, now or a little later.
    #[error("timed out: {reason}")]
    Timeout {
        /// What was waited for, and where to look whether it was done, shown to the client.
        reason: String,
    },
    /// 500: a defect. The reason goes to the log, not to the client. A write may or may not be
    /// stored.
    #[error("internal error: {reason}")]
    Internal {
        /// What went wrong, for the log.
        reason: String,
    },
}
