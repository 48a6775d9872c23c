//! The interface for followers: serving them, reporting on them, and forwarding a follower's requests.

use std::net::SocketAddr;
use std::sync::Arc;

use api::{FollowersReset, FollowersView, KeyRange};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use model::{ClusterId, Key, Scope};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{Access, ReportService, RosterService, ServiceError};

/// The value of the `Upgrade` header with which a follower opens its connection.
pub const FOLLOW_PROTOCOL: &str = "mangrove-follow/1";
/// The request header in which a follower lists the optional features of the protocol that it accepts.
pub const FOLLOW_FEATURES_HEADER: &str = "mangrove-follow-features";

/// A connection that carries the replication protocol of followers.
pub trait FollowerConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> FollowerConnection for T {}

/// The names in a follower's [`FOLLOW_FEATURES_HEADER`].
pub type FollowFeatures = Vec<String>;

/// Hands the connection of an admitted follower over to the node.
pub type FollowerAcceptor = Box<dyn FnOnce(Box<dyn FollowerConnection>) + Send>;

/// Operations that concern followers, on members and on followers.
pub trait FollowerService {
    /// Checks that a caller may follow this node. The node checks the token itself, because a relay requires one
    /// whenever its upstream does, whatever its own access policy is.
    ///
    /// # Errors
    /// Returns [`ServiceError::FollowersDisabled`], [`ServiceError::NotReady`],
    /// [`ServiceError::BadAccessToken`] or [`ServiceError::AccessDenied`].
    fn admit_follower(
        &self,
        access_token: Option<String>,
        features: FollowFeatures,
    ) -> impl Future<Output = Result<FollowerAcceptor, ServiceError>> + Send;

    /// Returns the state of the followers, even if the node is not ready. This must be cheap.
    fn followers_view(&self) -> FollowersView;

    /// # Errors
    /// Returns [`ServiceError::MemberRequired`] on a follower.
    fn roster(&self) -> Result<Box<dyn RosterService>, ServiceError>;

    /// # Errors
    /// Returns [`ServiceError::MemberRequired`] on a follower.
    fn reports(&self) -> Result<&dyn ReportService, ServiceError>;

    /// Starts a new generation, for which every follower replaces its data. With `replaces`, the followers of
    /// that cluster may switch to this one.
    ///
    /// # Errors
    /// Same as [`crate::DataService::put`].
    fn reset_followers(
        &self,
        replaces: Option<ClusterId>,
    ) -> impl Future<Output = Result<FollowersReset, ServiceError>> + Send;

    /// Returns the forwarder if this node is a follower. A front end uses it for the reads and writes of keys
    /// that fail with [`ServiceError::MemberRequired`].
    fn forwarder(&self) -> Option<Arc<dyn Forwarder>>;

    /// Returns the scope if this node is a follower that has one. It never changes.
    fn scope(&self) -> Option<&Scope>;

    /// Returns the cluster whose data this node serves, or `None` if it serves none yet.
    fn cluster_id(&self) -> Option<ClusterId>;

    /// Returns whether a write to this node is expected to reach a majority of the members.
    fn reaches_majority(&self) -> bool;

    /// Returns whether this node is a member that is fetching writes that it missed. This must be cheap.
    fn is_catching_up(&self) -> bool;
}

/// The header with which a follower avoids a seed that is cut off from the majority of the members.
pub const MAJORITY_HEADER: &str = "mangrove-majority";
/// In a request, this value makes a node that is cut off or catching up refuse the request.
pub const MAJORITY_REQUIRED: &str = "required";
/// In a response, this value states that the node is cut off or catching up.
pub const MAJORITY_UNREACHABLE: &str = "unreachable";

/// In a request, this header makes a node of another cluster refuse the request.
pub const CLUSTER_HEADER: &str = "mangrove-cluster";

/// The number of followers that have forwarded a request. In the response to a probe, it marks a seed as a follower.
pub const HOPS_HEADER: &str = "mangrove-hops";
/// With this header and value, a follower asks for local consistency for the writes that name no `w`.
pub const LOCAL_CONSISTENCY_HEADER: (&str, &str) = ("mangrove-consistency", "local");
/// The header from which a follower learns the zone of a seed.
pub const ZONE_HEADER: &str = "mangrove-zone";

/// Sends a follower's requests to one of its seeds. The seed checks the client's permissions.
pub trait Forwarder: Send + Sync {
    /// Sends an HTTP request once, and returns the response whatever its status is.
    ///
    /// # Errors
    /// Returns [`ServiceError::NotReady`] if the request was not sent, and [`ServiceError::Timeout`] if its
    /// outcome is unknown.
    fn forward(&self, request: ForwardedRequest) -> BoxFuture<'_, Result<ForwardedResponse, ServiceError>>;

    /// Waits up to one second until the local replica reflects the results of a forwarded request, so that the
    /// client's next read sees them. Returns false if the time ran out.
    fn wait_for_replication(&self, expected: Vec<ExpectedState>) -> BoxFuture<'_, bool>;
}

/// The key of the setting in `/v1/cluster` from which a follower learns the prefix of its cluster's Redis database 0.
pub const DB0_PREFIX_SETTING: &str = "redis_db0_prefix";

/// The path to which a follower posts the writes of its Redis clients. The Redis front end defines both bodies.
pub const FORWARDED_REDIS_PATH: &str = "/v1/follow/redis";
/// The media type of those bodies. A web page cannot send it to another origin.
pub const FORWARDED_REDIS_MEDIA_TYPE: &str = "application/vnd.mangrove.redis.v1";

/// Runs forwarded Redis commands on a member, on behalf of the HTTP front end.
pub trait RedisExecutor: std::fmt::Debug + Send + Sync {
    /// Returns the body of the response, or `None` if `body` is malformed. After that or an error, no command has run.
    fn execute(
        &self,
        access: Access,
        follower: SocketAddr,
        w: model::HowMany,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Option<Bytes>, ServiceError>>;

    /// Checks that the client may run all commands, before a follower passes them on. Returns `None` if `body` is
    /// malformed, or has a command whose keys this node cannot tell.
    fn check_access(
        &self,
        access: &Access,
        follower: SocketAddr,
        body: &[u8],
    ) -> Result<Option<()>, ServiceError>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedRequest {
    pub method: String,
    /// The path and the query.
    pub target: String,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedResponse {
    pub status: u16,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

/// The state that a member reported in its response to a forwarded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedState {
    /// The key has seen every write that this context token covers.
    Covers { key: Key, context: String },
    /// The key has seen this write.
    HasWrite { key: Key, dot: model::Dot },
    /// The key has the value with this entity tag, without quotes.
    HasValue { key: Key, etag: String },
    /// The range has no keys.
    EmptyRange(KeyRange),
}
