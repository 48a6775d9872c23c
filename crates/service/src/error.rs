//! The errors of a node. Each front end maps them to its own protocol.

use model::ValueType;

use crate::{AccessError, ShareError, ValidationError};

/// An error returned by a [`crate::Service`].
///
/// "Nothing was stored" means that the call left the key unchanged. A *context token* is a signed record of
/// the writes to a key that a client has seen. *Siblings* are the concurrent values of one key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The client may not perform this operation. Nothing was read or stored.
    #[error(transparent)]
    AccessDenied(#[from] AccessError),
    /// A field of the request is invalid. Nothing was read or stored.
    #[error(transparent)]
    InvalidRequest(#[from] ValidationError),
    /// The node has not joined yet, is catching up on data that it may lack, or is stopping. Nothing was
    /// stored.
    #[error("not ready: {reason}")]
    NotReady {
        /// A one-sentence explanation for the client.
        reason: String,
    },
    /// The node's disk or engine failed, and the node has permanently stopped writing. Acknowledged
    /// writes are not affected, but this write may or may not be on disk.
    #[error("stopped: {reason}")]
    WritesStopped {
        /// A description of the failure for the client.
        reason: String,
    },
    /// The disk hung while this write was waiting for it. The write may still take effect.
    #[error("stalled: {reason}")]
    DiskStalled {
        /// A description of the hung operation for the client.
        reason: String,
    },
    /// The context token was not issued by this cluster for this key. Nothing was stored.
    #[error("bad context token: {reason}")]
    BadContext {
        /// An explanation for the client.
        reason: String,
    },
    /// The time to live is out of range. Nothing was stored.
    #[error("bad ttl: {reason}")]
    BadTtl {
        /// An explanation for the client.
        reason: String,
    },
    /// The value exceeds this node's size limit. Nothing was stored.
    #[error("value over {limit_bytes} bytes")]
    ValueTooLarge {
        /// The limit in bytes.
        limit_bytes: usize,
    },
    /// Earlier reads in the same batch have used up the size limit of the response.
    #[error("response of more than {limit_bytes} bytes")]
    ResponseTooLarge {
        /// The maximum total size of the values in one response.
        limit_bytes: usize,
    },
    /// The write would exceed the sibling limit. Nothing was stored.
    #[error("more than {limit} siblings")]
    TooManySiblings {
        /// The maximum number of siblings.
        limit: usize,
    },
    /// A conditional TTL update would make a sibling expire sooner that the client has not read. Nothing was stored.
    #[error("the key has an unread sibling")]
    ShortensUnreadSibling,
    /// The key's context (its version vector) would have too many components after the write. A context has
    /// one component per writer. Nothing was stored.
    #[error("context of more than {limit} components")]
    ContextTooLarge {
        /// The maximum number of components.
        limit: usize,
    },
    /// The key has a value of another type than the operation requires. Nothing was stored.
    #[error("the key holds a {}", .found.name())]
    WrongType {
        /// The type of the key's value.
        found: ValueType,
    },
    /// An increment found a value that is not a 64-bit decimal integer. Nothing was stored.
    #[error("the value is not an integer")]
    NotAnInteger,
    /// An increment would take the counter beyond 64 bits. Nothing was stored.
    #[error("the counter would overflow")]
    CounterOverflow,
    /// The write would exceed the limit on the fields, elements or contributions of one key. Nothing was stored.
    #[error("more than {limit} components")]
    TooManyComponents {
        /// The maximum number of components.
        limit: usize,
    },
    /// A quota has no room for the write. Nothing was stored.
    #[error("the prefix '{prefix}' uses {usage_bytes} bytes of its quota of {limit_bytes}")]
    QuotaExceeded {
        /// The quota's prefix, percent-encoded.
        prefix: String,
        /// The usage without the refused write.
        usage_bytes: u64,
        /// The quota's limit.
        limit_bytes: u64,
    },
    /// The garbage under a quota leaves no room for the write. Nothing was stored.
    #[error(
        "the deleted and expired keys under the prefix '{prefix}' take {garbage_bytes} of the {garbage_limit_bytes} bytes \
         that its quota allows them, and wait until all members have synchronized and --forget-grace has passed"
    )]
    TooMuchGarbage {
        /// The quota's prefix, percent-encoded.
        prefix: String,
        /// The usage without the refused write.
        usage_bytes: u64,
        /// The quota's limit.
        limit_bytes: u64,
        /// The garbage without the refused write.
        garbage_bytes: u64,
        /// The limit on the garbage.
        garbage_limit_bytes: u64,
    },
    /// The prefix has no quota at this member.
    #[error("no such quota")]
    NoSuchQuota,
    /// The cluster already has [`crate::QUOTAS_MAX`] quotas. Nothing has changed.
    #[error("too many quotas")]
    TooManyQuotas,
    /// The request requires more members than the cluster has. Nothing was stored.
    #[error("{required} members required, but the cluster has {members}")]
    ClusterTooSmall {
        /// The number of members that the request requires.
        required: usize,
        /// The number of members in the cluster.
        members: usize,
    },
    /// Fewer members are reachable than the request requires. Nothing was stored.
    #[error("{live} members reachable, {required} required")]
    TooFewMembers {
        /// The number of members that the request requires.
        required: usize,
        /// The number of reachable members, including this node.
        live: usize,
        /// The number of members in the cluster.
        members: usize,
    },
    /// A write needs two zones, but fewer are reachable. Nothing was stored.
    #[error("fewer than two zones are reachable")]
    TooFewZones {
        /// Whether all members together are known to be in fewer than two zones.
        is_permanent: bool,
    },
    /// Too few members stored the write before the timeout. The write is not rolled back.
    #[error("stored by {stored} of {required} members")]
    TooFewCopies {
        /// Whether the numbers count zones in place of members.
        counts_zones: bool,
        /// The number of members known to have stored the write, including this node.
        stored: usize,
        /// The number of members that the request requires.
        required: usize,
    },
    /// Too few members responded to a read before the timeout.
    #[error("{responded} of {required} members responded")]
    TooFewResponses {
        /// The number of members that responded, including this node.
        responded: usize,
        /// The number of members that the request requires.
        required: usize,
    },
    /// The read had a context token, but the writes that the token covers did not reach this node in time.
    #[error("the writes covered by the context token have not arrived yet")]
    ContextNotReplicated,
    /// A precondition of the write failed. Nothing was stored.
    #[error("precondition failed")]
    ConditionFailed {
        /// The entity tag of the value that a get would return, if there is one.
        etag: Option<String>,
        /// The key's number of live siblings.
        siblings: usize,
        /// A context token for the key. It is set only if the key has no live sibling.
        context: Option<String>,
    },
    /// No majority of the members was available to decide a condition, or to confirm a linearizable read. Nothing was
    /// stored.
    #[error("no majority of the members is available to decide the request")]
    Undecided,
    /// The entry after a conditional write would be too large for a vote. Nothing was stored.
    #[error(
        "a majority can decide only keys of up to {limit_bytes} bytes; use local consistency for this one"
    )]
    TooLargeToDecide {
        /// The limit on the key's values and metadata.
        limit_bytes: usize,
    },
    /// The majority was lost while it decided a condition. The write takes effect once, possibly much later, or never.
    #[error("the outcome of the conditional write is unknown")]
    OutcomeUnknown,
    /// The memory that the request needs did not become available in time. Nothing was stored.
    #[error("this node has no memory for the request")]
    Overloaded,
    /// The node has reached its limit of watches.
    #[error("limit of {limit} watches reached")]
    TooManyWatches {
        /// The maximum number of watches, including long polls.
        limit: usize,
    },
    /// The client's access token holds its whole share of a resource. Nothing was read or stored.
    #[error(transparent)]
    ShareReached(#[from] ShareError),
    /// No member has this name or id.
    #[error("no member {name}")]
    NoSuchMember {
        /// The name or id from the request.
        name: String,
        /// The names of the current members, for the error message.
        members: Vec<String>,
        /// If the node is a former member, a sentence for the client that explains how it was removed.
        removal_notice: Option<String>,
    },
    /// The request must name a peer, but names this node itself.
    #[error("{name} is this node")]
    NotAPeer {
        /// This node's name.
        name: String,
    },
    /// The member is unreachable.
    #[error("{name} is down")]
    MemberDown {
        /// The member's name.
        name: String,
    },
    /// An operator's request was refused because it could lose data. Nothing has changed.
    #[error("refused: {detail}")]
    AdminActionRefused {
        /// The reason for the refusal.
        kind: RefusalKind,
        /// Complete sentences for the client that explain what would be lost and what to do.
        detail: String,
    },
    /// The access token is unknown or no longer valid.
    #[error("bad access token: {reason}")]
    BadAccessToken {
        /// An explanation for the client.
        reason: String,
    },
    /// No access token has this name.
    #[error("no access token {name}")]
    NoSuchAccessToken {
        /// The name from the request.
        name: String,
    },
    /// No majority of the members has confirmed that the client may issue an access token. Nothing has changed.
    #[error("issuing an access token needs a majority of the members")]
    NoMajorityForAccessToken,
    /// An access token with this name already exists. Nothing has changed.
    #[error("access token {name} already exists")]
    AccessTokenExists {
        /// The name from the request.
        name: String,
    },
    /// The free disk space is below the minimum that the node keeps free. Nothing was stored. Deletes are
    /// still accepted.
    #[error("{free_bytes} bytes are left on the disk")]
    DiskNearlyFull {
        /// The free space on the disk.
        free_bytes: u64,
        /// The space that the node keeps free.
        reserved_bytes: u64,
    },
    /// The request would start a drill (a simulated network partition), but the node was not started with
    /// `--allow-drills`.
    #[error("drills are not allowed")]
    DrillsNotAllowed,
    /// A follower called, but the node was not started with `--followers-max` or `--relay`.
    #[error("this node accepts no followers")]
    FollowersDisabled,
    /// This node is a follower, and only a member can perform the operation. Nothing has changed.
    #[error("this node is a follower; ask {member}")]
    MemberRequired {
        /// The URL of a member or, if the follower knows none, of a seed.
        member: String,
    },
    /// An undo or a purge failed. It is safe to repeat either.
    #[error("{detail}")]
    History {
        /// The reason for the failure.
        kind: crate::HistoryFailure,
        /// Complete sentences for the client.
        detail: String,
    },
    /// The wait for the operation timed out. The operation may have completed, or may complete shortly.
    #[error("timed out: {reason}")]
    Timeout {
        /// A message for the client that names the operation and explains how to check its outcome.
        reason: String,
    },
    /// The node has a bug. A write may or may not have been stored.
    #[error("internal error: {reason}")]
    Internal {
        /// A description that is logged but not sent to the client.
        reason: String,
    },
}

/// The reason why a leave or an eviction was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// This node was removed from the cluster.
    NotAMember,
    /// The request would remove the last member.
    LastMember,
    /// All other members are leaving, too.
    AllMembersLeaving,
    /// The member to evict is this node.
    CannotEvictSelf,
    /// The member to evict is reachable.
    MemberReachable,
    /// Too few members agreed to the eviction.
    NoMajority,
}

/// Formats an error reason as a sentence, with an initial capital and final punctuation.
pub fn to_sentence(reason: &str) -> String {
    let mut chars = reason.trim().chars();
    let mut text: String =
        chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default();
    if !text.ends_with(['.', '!', '?']) {
        text.push('.');
    }
    text
}
