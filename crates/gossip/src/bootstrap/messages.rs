//! The messages of the join protocol and their encoding.

use model::{ClusterId, DigestKey, Hlc, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::Store;
use thiserror::Error;

use crate::membership::{ContactRecord, IDS_HARD_MAX, Membership};

/// The join protocol version, which is the first byte of every request and response.
const VERSION: u8 = 2;

/// The maximum size of a join request.
const REQUEST_BYTES_MAX: usize = 2_048;

/// The maximum size of a join response, which allows for the largest possible membership.
const RESPONSE_BYTES_MAX: usize = 1_024 * IDS_HARD_MAX;

/// The inclusive range of wire versions (versions of the protocol between members) that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireVersions {
    pub oldest: u8,
    pub newest: u8,
}

impl WireVersions {
    /// Returns whether the two ranges have a version in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }
}

/// A node's request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub node: NodeId,
    pub name: String,
    /// The node's address for traffic from other members, as `host:port`.
    pub gossip: String,
    /// The node's address for clients, as `host:port`.
    pub http: String,
    pub wire_versions: WireVersions,
    /// Whether the node is allowed to found (create) a cluster itself.
    pub can_found: bool,
    /// The node's cluster, or `None` if it is bootstrapping. Existing members also send join requests, to
    /// rediscover their peers after addresses have changed.
    pub cluster: Option<ClusterId>,
}

/// A seed's response to a join request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinResponse {
    /// The requester is now a member. The member that admitted it has persisted the addition.
    Joined {
        cluster: ClusterId,
        /// The cluster's key for the Merkle tree's hashes.
        digest_key: DigestKey,
        /// The cluster's membership, which includes the requester.
        membership: Box<Membership>,
    },
    /// The seed is a member and rejects the request, either temporarily or permanently.
    Rejected(JoinRejection),
    /// The seed is not a member of any cluster either.
    NotJoinedYet {
        /// The seed's ID.
        node: NodeId,
        /// Whether the seed is allowed to found a cluster.
        can_found: bool,
    },
}

/// The reason why a seed rejects a join request. The error messages refer to the seed as "the member".
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRejection {
    /// The requester and the seed belong to different clusters. The summary describes the seed's cluster.
    #[error("the member belongs to cluster {}, and clusters never merge", .0.cluster)]
    OtherCluster(ClusterSummary),
    /// The seed is starting up, or is still evicting a down member that has the requested name. The requester
    /// should retry.
    #[error("the member is not ready to admit nodes yet")]
    NotReady,
    /// A member with the requested name is alive, or stopped too recently to be considered down.
    #[error("the name is in use by node {owner}, which is running or stopped only a moment ago")]
    NameInUse { owner: NodeId },
    /// The member with the requested name is down, but too few members have promised to evict it. A promise
    /// is a persisted vote, as in Paxos. The runbook quotes the start of the message, in which "that name" is
    /// the requested name.
    #[error(
        "node {owner} of that name is down, but only {promised} of the {needed} required members \
         promised to evict it: start more members, or run `mangrove evict --force` on a member"
    )]
    NoMajority { owner: NodeId, promised: u32, needed: u32 },
    /// The requester's ID was removed from the cluster. The node can rejoin only with an empty data
    /// directory.
    #[error("this node was removed from the cluster; it can join again only with an empty data directory")]
    PermanentlyRemoved,
    /// The nodes have no wire version in common. The range is that of the seed.
    #[error("the member supports wire versions {} to {}; upgrade the older node", .0.oldest, .0.newest)]
    IncompatibleWire(WireVersions),
    /// The membership has the maximum number of node IDs. The IDs of removed members count too. The runbook
    /// quotes this message.
    #[error("the cluster has had as many members as it can")]
    MembershipFull,
    /// The request is malformed or has an invalid name or address.
    #[error("{0}")]
    BadRequest(String),
}

/// The error returned when a join request or response cannot be decoded.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum JoinDecodeError {
    #[error("unsupported join protocol version {0}; this node uses version {VERSION}")]
    UnsupportedVersion(u8),
    /// The message is too long, truncated or otherwise invalid.
    #[error("malformed join message: {0}")]
    Malformed(String),
}

impl From<JoinDecodeError> for JoinRejection {
    fn from(error: JoinDecodeError) -> Self {
        Self::BadRequest(error.to_string())
    }
}

impl JoinRequest {
    /// Returns the requester's addresses as a contact record, which is how the membership stores a member's
    /// addresses. `timestamp` is the time of the update.
    pub fn contact(&self, timestamp: Hlc) -> ContactRecord {
        ContactRecord { stamp: timestamp, gossip: self.gossip.clone(), http: self.http.clone() }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a request without validating its fields. [`super::decide_join`] validates them.
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinDecodeError> {
        decode::<Self, REQUEST_BYTES_MAX>(bytes)
    }
}

impl JoinResponse {
    /// Decodes `request` and returns the response from `handler`, or a rejection if the request is malformed.
    pub fn for_request(request: &[u8], handler: impl FnOnce(&JoinRequest) -> Self) -> Self {
        match JoinRequest::decode(request) {
            Ok(request) => handler(&request),
            Err(error) => Self::Rejected(error.into()),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, JoinDecodeError> {
        decode::<Self, RESPONSE_BYTES_MAX>(bytes)
    }
}

fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    let encoded = bincode::serde::encode_into_std_write(message, &mut bytes, bincode::config::standard());
    debug_assert!(encoded.is_ok(), "integers, strings and maps always encode");
    bytes
}

fn decode<T: DeserializeOwned, const BYTES_MAX: usize>(bytes: &[u8]) -> Result<T, JoinDecodeError> {
    let (version, body) = bytes.split_first().ok_or_else(|| JoinDecodeError::Malformed("empty".into()))?;
    if *version != VERSION {
        return Err(JoinDecodeError::UnsupportedVersion(*version));
    }
    if body.len() > BYTES_MAX {
        return Err(JoinDecodeError::Malformed(format!(
            "{} bytes exceed the limit of {BYTES_MAX}",
            body.len()
        )));
    }
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    let (message, consumed) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| JoinDecodeError::Malformed(error.to_string()))?;
    if consumed != body.len() {
        return Err(JoinDecodeError::Malformed("trailing bytes".into()));
    }
    Ok(message)
}

/// The ID and size of a cluster. When nodes of two clusters connect, they compare summaries. A cluster with
/// one member and no data may then dissolve, so that its member can join the other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    pub cluster: ClusterId,
    /// The number of members.
    pub member_count: usize,
    /// The number of entries on the reporting node. Tombstones are included, because a delete is data too.
    pub entry_count: u64,
}

impl ClusterSummary {
    /// Creates a summary with the entry count of the local store.
    pub fn from_store(cluster: ClusterId, member_count: usize, store: &Store) -> Self {
        let counts = store.counts();
        Self { cluster, member_count, entry_count: counts.keys + counts.tombstones }
    }
}
