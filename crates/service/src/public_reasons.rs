//! The reasons for not serving that every client may see.
//!
//! They name no key, member or path. An operator needs them most when the node trusts none of
//! its stored access tokens.

/// The reason of a member whose loss no other member could heal.
pub const DATA_LOST_REASON: &str = "This node's store was damaged, and no member could heal it (data-lost), so keys may be \
    missing, outdated or undeleted. Restore the newest copy, such as a follower's export, with `mangrove import FILE --restore \
    --delete-added --tokens`, repeat any later revocation of a token, and then run `mangrove accept-loss`. If the node requires tokens, pass the cluster secret as --token-file.";

/// The reason of a node that has founded a cluster at the address of another cluster's member.
pub const SECOND_CLUSTER_REASON: &str = "Another cluster expects one of its members at this node's address, so this node has \
    probably lost its disk and founded a second cluster (data-lost). Stop it, save its writes with `mangrove salvage DIR FILE`, \
    start it with an empty data directory and --join, and run `mangrove import FILE`. Only if it is meant to be a separate \
    cluster, run `mangrove accept-loss` instead.";

/// The reason of a cluster's only member whose store is too damaged to accept a restore.
pub const STORE_UNUSABLE_REASON: &str = "This node's store is too damaged to use, and it has no other member. Stop it, save its \
    keys with `mangrove salvage DIR FILE`, start it with an empty data directory, and restore that file or a backup with \
    `mangrove import FILE`.";

/// The reason why a member that may still be healed refuses a stored access token.
pub const TOKENS_DOUBTED_REASON: &str = "This node has lost records, so it cannot check access tokens until it is healed. To \
    manage it meanwhile, pass the cluster secret as --token-file.";

/// The reason of a follower whose cluster has refused its token.
pub const FOLLOWER_REVOKED_REASON: &str = "This follower serves nothing, because its cluster has refused its own access token \
    as revoked, expired or missing. Replace its --follow-token-file, for example with `mangrove token new NAME --follow \
    --access-file FILE`.";

/// The reason of a follower that has found no seed for a request, and has therefore stored nothing.
pub const FOLLOWER_OFFLINE_REASON: &str = "This follower cannot reach a member to forward the request to, because it is \
    offline or its seeds are not ready.";

/// The reason of a follower that has stopped waiting for the response to a write.
pub const FOLLOWER_CUT_OFF_REASON: &str = "This follower went offline while it was forwarding the request to a member, so a \
    write may have been stored.";

/// The reason of a follower that has stopped waiting for one seed, while others answer.
pub const FOLLOWER_SILENT_SEED_REASON: &str = "The member to which this follower forwarded the request has stopped \
    responding, so a write may have been stored. Further requests go to another member.";

/// The reason of a follower that has no permit for another forwarded request.
pub const FOLLOWER_BUSY_REASON: &str = "Too many requests at this follower are waiting for a member.";

/// Returns the start of `detail` if every client may see it. A reason further on is quoted from another node.
pub fn public_reason(detail: &str) -> Option<&'static str> {
    [
        DATA_LOST_REASON,
        SECOND_CLUSTER_REASON,
        STORE_UNUSABLE_REASON,
        TOKENS_DOUBTED_REASON,
        FOLLOWER_REVOKED_REASON,
        FOLLOWER_OFFLINE_REASON,
        FOLLOWER_CUT_OFF_REASON,
        FOLLOWER_SILENT_SEED_REASON,
        FOLLOWER_BUSY_REASON,
    ]
    .into_iter()
    .find(|reason| detail.starts_with(reason))
}
