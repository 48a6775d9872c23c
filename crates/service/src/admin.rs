//! The interface for administration, with its request and response types.
//!
//! A *drill* is a simulated network partition, and [`Drills`] lists the active ones. [`Leave`] is the status
//! of a node's departure from the cluster.

use std::time::Duration;

use api::{Drills, Imported, Leave, Recovered, RepairBegun, TreeRange};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use model::{ExportEntry, ExportHeader};

use crate::{
    AccessToken, EvictionView, Identity, NewAccessToken, Rights, ServiceError, TreeComparison, TreePath,
};

/// The minimum duration of a drill.
pub const DRILL_DURATION_MIN: Duration = Duration::from_secs(1);

/// The maximum duration of a drill.
pub const DRILL_DURATION_MAX: Duration = Duration::from_secs(600);

/// The maximum length of an access token's name.
pub const ACCESS_TOKEN_NAME_BYTES_MAX: usize = 63;

/// The maximum number of key prefixes that an access token may read. The same limit applies to the prefixes
/// that it may write.
pub const ACCESS_TOKEN_PREFIXES_MAX: usize = 16;

/// Operations on access tokens, on the data as a whole, and on the membership.
pub trait AdminService {
    /// Verifies an access token. This is called for every request, so a node rejects a revoked token as soon
    /// as the revocation has replicated to that node.
    ///
    /// # Errors
    /// Returns [`ServiceError::BadAccessToken`] if the token is invalid, and [`ServiceError::NotReady`],
    /// [`ServiceError::WritesStopped`] or [`ServiceError::Internal`] if it cannot be checked.
    fn authenticate(&self, access_token: &str)
    -> impl Future<Output = Result<Identity, ServiceError>> + Send;

    /// Like [`AdminService::authenticate`], but also rejects a token that a majority of the members has revoked.
    ///
    /// # Errors
    /// Same as that method and a quorum read.
    fn authenticate_with_majority(
        &self,
        access_token: &str,
    ) -> impl Future<Output = Result<Identity, ServiceError>> + Send;

    /// Returns whether the node stores a valid access token with another name. It returns false if it cannot tell.
    fn has_other_access_token(&self, name: &str) -> impl Future<Output = bool> + Send;

    /// Returns all valid access tokens, sorted by name.
    ///
    /// # Errors
    /// Same as [`crate::DataService::list`].
    fn list_access_tokens(&self) -> impl Future<Output = Result<Vec<AccessToken>, ServiceError>> + Send;

    /// Creates an access token. This is the only call that returns the token's secret.
    ///
    /// # Errors
    /// Same as [`crate::DataService::put`], plus [`ServiceError::AccessTokenExists`].
    fn create_access_token(
        &self,
        request: AccessTokenRequest,
    ) -> impl Future<Output = Result<NewAccessToken, ServiceError>> + Send;

    /// Gives an access token a new secret. Its previous secrets stay valid for at most `overlap`. Without a `ttl`, the
    /// new secret has the same lifetime as the last one.
    ///
    /// # Errors
    /// Same as a quorum read and a put, plus [`ServiceError::NoSuchAccessToken`].
    fn rotate_access_token(
        &self,
        name: String,
        overlap: Duration,
        ttl: Option<Duration>,
    ) -> impl Future<Output = Result<NewAccessToken, ServiceError>> + Send;

    /// Revokes an access token. This node rejects it immediately, and other nodes do so once the revocation
    /// has replicated. Returns whether a majority has confirmed it. If not, a rotation at other members can undo it.
    ///
    /// # Errors
    /// Same as [`crate::DataService::delete`], plus [`ServiceError::NoSuchAccessToken`].
    fn revoke_access_token(&self, name: String) -> impl Future<Output = Result<bool, ServiceError>> + Send;

    /// Starts an export of all keys under a prefix. Concurrent writes may or may not be included, but each
    /// entry is read atomically. An admin's export of all keys also includes the reserved keys (the
    /// cluster's internal data), so that its Merkle root matches that of the store.
    ///
    /// # Errors
    /// Same as [`crate::DataService::get`].
    fn export(
        &self,
        prefix: Vec<u8>,
        is_admin: bool,
    ) -> impl Future<Output = Result<ExportStream, ServiceError>> + Send;

    /// Imports exported values, and returns once they are durable. The import is idempotent, and replaces
    /// existing values only if [`ImportRequest::restore`] is set.
    ///
    /// # Errors
    /// May return any [`ServiceError`]. After [`ServiceError::Timeout`], [`ServiceError::WritesStopped`] or
    /// [`ServiceError::Internal`], part of the import may be stored.
    fn import(&self, request: ImportRequest) -> impl Future<Output = Result<Imported, ServiceError>> + Send;

    /// Applies the writes that only a removed member had. Each key is changed atomically.
    ///
    /// # Errors
    /// Same as [`AdminService::import`].
    fn recover(
        &self,
        request: RecoveryRequest,
    ) -> impl Future<Output = Result<Recovered, ServiceError>> + Send;

    /// Returns the recorded changes.
    ///
    /// # Errors
    /// Returns [`ServiceError::MemberRequired`] on a follower.
    fn history(&self) -> Result<&dyn crate::HistoryService, ServiceError>;

    /// # Errors
    /// Returns [`ServiceError::MemberRequired`] on a follower.
    fn quotas(&self) -> Result<&dyn crate::QuotaService, ServiceError>;

    /// Returns the entry counts and hashes of one range of the Merkle tree, all taken at the same instant.
    ///
    /// # Errors
    /// Same as [`crate::DataService::get`].
    fn tree_range(&self, path: TreePath) -> impl Future<Output = Result<TreeRange, ServiceError>> + Send;

    /// Compares one range of the Merkle tree with a peer, given by name or id. Concurrent writes can make
    /// keys differ briefly. A peer that gossip does not reach is asked over HTTP, with the client's token.
    ///
    /// # Errors
    /// Same as [`crate::DataService::get`], plus [`ServiceError::NoSuchMember`] and [`ServiceError::NotAPeer`].
    fn compare(
        &self,
        peer: String,
        path: TreePath,
        access_token: Option<String>,
    ) -> impl Future<Output = Result<TreeComparison, ServiceError>> + Send;

    /// Starts a repair session with a peer, given by name or id, and returns without waiting for the
    /// session to finish. If a session with that peer is already running, no new one is started.
    ///
    /// # Errors
    /// Returns [`ServiceError::NoSuchMember`], [`ServiceError::NotAPeer`], [`ServiceError::MemberDown`],
    /// [`ServiceError::NotReady`], [`ServiceError::WritesStopped`] or [`ServiceError::Internal`].
    fn start_repair(&self, peer: String) -> impl Future<Output = Result<RepairBegun, ServiceError>> + Send;

    /// Returns the progress of this node's departure from the cluster, including how much data may exist
    /// only on this node. If the node is not leaving, the result previews a departure.
    ///
    /// # Errors
    /// Returns [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or
    /// [`ServiceError::Internal`].
    fn leave_status(&self) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Makes this node leave its cluster. With `force`, it leaves immediately without handing over its data.
    ///
    /// Returns once the node has left, or after a few seconds if the departure is still in progress. A
    /// repeated call reports the progress.
    ///
    /// # Errors
    /// After [`ServiceError::AdminActionRefused`], [`ServiceError::NotReady`] or [`ServiceError::Internal`],
    /// nothing has changed. After [`ServiceError::Timeout`], the outcome is unknown.
    fn leave(&self, force: bool) -> impl Future<Output = Result<Leave, ServiceError>> + Send;

    /// Permanently removes a member, given by name or id. With `force`, the other members are not asked to
    /// agree. Returns once the eviction has completed or was aborted.
    ///
    /// # Errors
    /// Same as [`Self::leave`], plus [`ServiceError::NoSuchMember`].
    fn evict(
        &self,
        member: String,
        force: bool,
    ) -> impl Future<Output = Result<EvictionView, ServiceError>> + Send;

    /// Starts a drill, which disconnects this node from its peers for `duration` (1 s to 10 min). It replaces
    /// any active drill. The node continues to serve clients, and reconnects automatically.
    ///
    /// # Errors
    /// Returns [`ServiceError::DrillsNotAllowed`] if drills are disabled.
    fn isolate(&self, duration: Duration) -> Result<Drills, ServiceError>;
}

/// A request to create an access token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessTokenRequest {
    /// The name: 1 to [`ACCESS_TOKEN_NAME_BYTES_MAX`] letters, digits, `.`, `_` and `-`, not starting with
    /// `.`.
    pub name: String,
    /// The permissions to grant. Every token may also read the cluster status and metrics.
    pub rights: Rights,
    /// The token's lifetime, or `None` if it does not expire.
    pub ttl: Option<Duration>,
}

/// The chunks of an export. A complete export ends with a trailer. An error ends the stream before the
/// trailer, so readers can detect that the export is incomplete.
pub type ExportStream = BoxStream<'static, Result<Bytes, ServiceError>>;

/// A request to import exported entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportRequest {
    /// The client, for the history of keys.
    pub author: crate::Author,
    /// The header of the export that the entries come from.
    pub header: ExportHeader,
    /// The entries.
    pub entries: Vec<ExportEntry>,
    /// Whether to import values whose keys were deleted after the export.
    pub undelete: bool,
    /// Whether to reset each key to its exported state, replacing newer values too.
    pub restore: bool,
    /// Whether to import access tokens.
    pub includes_tokens: bool,
    /// Whether possible locks count as data.
    pub overwrites_possible_locks: bool,
    /// Whether to report the outcome without storing anything.
    pub dry_run: bool,
}

/// A request to recover the entries of a removed member's quarantine file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryRequest {
    /// The client, for the history of keys.
    pub author: crate::Author,
    /// Names the cluster from which the member was removed.
    pub header: ExportHeader,
    /// The member's whole entries.
    pub entries: Vec<ExportEntry>,
    /// Another member is known to have received the writes up to this time.
    pub replicated_until: model::Hlc,
    /// Whether to recreate a value that is gone, if the member has updated its TTL.
    pub undelete: bool,
    /// Whether possible locks count as data.
    pub overwrites_possible_locks: bool,
    /// Whether to report the outcome without storing anything.
    pub dry_run: bool,
}
