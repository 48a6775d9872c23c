//! The messages that a coordinator exchanges with other members for quorum reads and writes.

use bytes::{BufMut, Bytes, BytesMut};
use model::{Context, DigestKey, Entry, Hlc, Key, NodeId, Patch, SpanRef};
use serde::{Deserialize, Serialize};
use storage::{Seq, Store, StoreError};
use thiserror::Error;

/// The first byte of an encoded [`DigestCheck`] without a tracing span.
const DIGEST_CHECK_VERSION: u8 = 1;
/// The first byte of an encoded [`DigestCheck`] with a tracing span.
const DIGEST_CHECK_TRACED_VERSION: u8 = 2;

/// The maximum size of a *group*, a batch for which clients wait. Its frame is small enough to overtake a backlog.
pub const GROUP_BYTES_MAX: usize = 12 << 10;

/// Returns the approximate size of a write in a frame.
pub fn write_bytes(key: &Key, entry: &Entry) -> usize {
    key.as_bytes().len() + entry.estimated_size()
}

/// Returns whether a write can travel in a batch. Any other needs a request of its own, which can carry a patch or start a
/// session.
pub fn fits_batch(key: &Key, entry: &Entry, store: &Store) -> bool {
    write_bytes(key, entry) <= GROUP_BYTES_MAX && store.find_edit(key, entry).is_none()
}

/// The final results of some keys of a request, each with the position of its key.
pub type KeyResults = Vec<(usize, Result<(), QuorumError>)>;

/// Returns the approximate size of a key and its context in a frame.
pub fn context_bytes(key: &Key, context: &Context) -> usize {
    /// The encoded size of a writer with its timestamp.
    const DOT_BYTES: usize = 18;
    key.as_bytes().len() + (1 + context.writer_count()) * DOT_BYTES
}

/// Returns the digest that members use to compare their entries for a key. An absent entry has the digest 0.
pub fn entry_digest(key: &Key, stored_entry: Option<&Entry>, digest_key: &DigestKey) -> u128 {
    stored_entry.map_or(0, |entry| entry.digest(key, digest_key))
}

/// A digest read, as in Cassandra. It asks whether a member has the same entry as the coordinator.
///
/// This is the fast path of a quorum read. If enough members match, the coordinator returns its own entry;
/// otherwise it falls back to a [`KeyRequest`]. The check is read-only, so the receiver answers it directly
/// from the store, without involving the protocol state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestCheck {
    pub key: Key,
    /// The digest of the coordinator's entry, from [`entry_digest`].
    pub digest: u128,
    /// The tracing span of the client's request, if it is traced.
    pub trace: Option<SpanRef>,
}

impl DigestCheck {
    /// Encodes the check. It takes 17 bytes plus the key, or 41 bytes plus the key with a tracing span.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(41 + self.key.as_bytes().len());
        bytes.put_u8(if self.trace.is_some() { DIGEST_CHECK_TRACED_VERSION } else { DIGEST_CHECK_VERSION });
        bytes.put_u128(self.digest);
        if let Some(SpanRef { trace, span }) = self.trace {
            bytes.put_u128(trace.get());
            bytes.put_u64(span.get());
        }
        bytes.put_slice(self.key.as_bytes());
        bytes.freeze()
    }

    /// Decodes a check, or returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, rest) = bytes.split_first()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let (trace, key) = match *version {
            DIGEST_CHECK_VERSION => (None, rest),
            DIGEST_CHECK_TRACED_VERSION => {
                let (trace, rest) = rest.split_first_chunk()?;
                let (span, rest) = rest.split_first_chunk()?;
                let trace = u128::from_be_bytes(*trace).try_into().ok()?;
                (Some(SpanRef { trace, span: u64::from_be_bytes(*span).try_into().ok()? }), rest)
            }
            _ => return None,
        };
        let key = Key::new(key.to_vec()).ok()?;
        Some(Self { key, digest: u128::from_be_bytes(*digest), trace })
    }

    /// Returns whether the stored entry matches the digest, and the sequence number up to which the store
    /// must be durable before the response is sent.
    ///
    /// # Errors
    /// Returns an error if the store has stopped.
    pub fn matches_store(&self, store: &Store, digest_key: &DigestKey) -> Result<(bool, Seq), StoreError> {
        let stored_entry = store.get(&self.key)?;
        let is_match = entry_digest(&self.key, stored_entry.as_ref(), digest_key) == self.digest;
        // Read the sequence number after the entry, so that it covers the entry's last write.
        Ok((is_match, store.last_seq()))
    }

    pub fn encode_response(is_match: bool) -> Bytes {
        Bytes::from_static(if is_match { MATCH } else { MISMATCH })
    }

    /// Returns whether the response reports a match.
    pub fn decode_response(response: &[u8]) -> bool {
        response == MATCH
    }
}

const MATCH: &[u8] = &[1];
const MISMATCH: &[u8] = &[0];

/// A request to read or store one key on a peer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyRequest {
    /// An ID chosen by the sender and echoed in the response, or 0 if no response is needed.
    pub request_id: u64,
    pub key: Key,
    pub operation: KeyOperation,
    /// The tracing span of the client's request, if it is traced.
    pub trace: Option<SpanRef>,
}

/// The operation of a `KeyRequest`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum KeyOperation {
    /// Merge the entry and respond once it is durable.
    Write {
        entry: Entry,
        /// The members that already have the entry or are also receiving it. The receiver need not gossip the
        /// entry to them.
        informed_members: Vec<NodeId>,
    },
    /// Return the stored entry, unless its digest equals `known_digest`.
    Read {
        /// The digest of the coordinator's entry, or 0 if it has none.
        known_digest: u128,
    },
    /// Rebuild an entry from the patch, and continue as for `Write`.
    Patch {
        patch: Patch,
        informed_members: Vec<NodeId>,
        /// The number of earlier attempts of this request.
        attempt: u32,
    },
}

/// The response to a `KeyRequest`. It reports only durable state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum KeyResponse {
    /// The responder may lack data (it is *behind*) or is not accepting writes. The coordinator should retry
    /// or use another member.
    Unavailable,
    /// The entry has been stored.
    Stored,
    /// The result of a read.
    Value {
        /// The digest of the responder's entry, or 0 if it has none.
        digest: u128,
        /// The responder's entry, or `None` if it is absent or equal to the coordinator's.
        entry: Option<Entry>,
    },
    /// The entry is too large for a frame and must be fetched by an anti-entropy session. `context` is the
    /// entry's causal context, the set of writes that it has seen.
    TooLarge { digest: u128, context: Context },
    /// The patch of this attempt did not apply. The response names the key, because the request may have ended.
    NeedsEntry { key: Key, attempt: u32 },
}

/// A request that a peer confirm many keys with one response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchRequest {
    /// An ID chosen by the sender and echoed in the response.
    pub request_id: u64,
    pub items: BatchItems,
    /// The members that are also receiving the items.
    pub informed_members: Vec<NodeId>,
    /// The tracing span of the client's request, if it is traced.
    pub trace: Option<SpanRef>,
}

/// The keys of a `BatchRequest`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BatchItems {
    /// The peer merges these entries, and confirms them once they are durable.
    Writes(Vec<(Key, Entry)>),
    /// The peer confirms the keys whose durable entries have these digests, from [`entry_digest`].
    Digests(Vec<(Key, u128)>),
    /// The coordinator is about to write these keys, and its entries have these contexts. The peer confirms the keys for
    /// which it has no other writes. It also confirms those whose entries it returns as [`BatchEntries`].
    Reads(Vec<(Key, Context)>),
    /// The coordinator is about to delete this range. The peer returns the first keys that have values, as [`BatchKeys`].
    Listing(KeyBounds),
}

/// A range of clients' keys. The fields are those of [`storage::ListingQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyBounds {
    pub prefix: Vec<u8>,
    pub start: Option<Vec<u8>>,
    pub end: Option<Vec<u8>>,
}

/// The first keys of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// In ascending order.
    pub keys: Vec<Key>,
    /// The start of the rest of the range, if there is one.
    pub next: Option<Key>,
}

impl KeyPage {
    /// Adds another member's page of the same range. The result ends where the shorter page does.
    pub fn merge(&mut self, other: Self) {
        self.next = self.next.take().into_iter().chain(other.next).min();
        self.keys.extend(other.keys);
        self.keys.retain(|key| self.next.as_ref().is_none_or(|next| key < next));
        self.keys.sort();
        self.keys.dedup();
    }
}

/// The response to [`BatchItems::Listing`]. The other fields are those of [`crate::wire::Frame::BatchResponse`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchKeys {
    pub request_id: u64,
    pub watermark: Hlc,
    pub page: KeyPage,
}

/// The response to [`BatchItems::Reads`] if the replica has other writes. The other fields are those of
/// [`crate::wire::Frame::BatchResponse`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchEntries {
    pub request_id: u64,
    pub watermark: Hlc,
    pub confirmed: Vec<bool>,
    /// Each entry with the index of its key.
    pub entries: Vec<(u32, Entry)>,
    /// The contexts of the entries that do not fit. The coordinator may have made or received their writes since its request,
    /// and then need not fetch them.
    pub contexts: Vec<(u32, Context)>,
}

impl BatchItems {
    /// A peer refuses a batch with more keys.
    pub const KEYS_MAX: usize = 1_024;

    pub fn key_count(&self) -> usize {
        match self {
            Self::Writes(items) => items.len(),
            Self::Digests(items) => items.len(),
            Self::Reads(items) => items.len(),
            Self::Listing(_) => 1,
        }
    }

    /// Returns whether the items belong to the read that precedes a write.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Reads(_) | Self::Listing(_))
    }

    /// Returns the writes, of which the other kinds of batch have none.
    pub fn writes(&self) -> &[(Key, Entry)] {
        if let Self::Writes(writes) = self { writes } else { &[] }
    }
}

/// The error returned when a quorum read or write fails.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum QuorumError {
    /// No request was sent, because too many quorum requests are in flight or the node is stopping.
    #[error("this node has too many quorum requests in flight, or is stopping")]
    Unavailable,
    /// The request timed out. Contains the number of members that responded.
    #[error("only {0} members responded in time")]
    TooFewResponses(usize),
    /// A request with the default level has stopped waiting, because too few members are available. Contains the number of
    /// members that responded. Its write proceeds.
    #[error("only {0} members are available")]
    NoMajority(usize),
    /// The read that precedes a write has found values for which this node has no room.
    #[error(
        "its disk is too full to read the newer values that this request would change; use another member, or w=1 to \
         change only what this one has"
    )]
    NoSpace,
    /// Enough members responded, but none had all the writes that the client has already seen.
    #[error("no reachable member has all the writes in the client's context")]
    ContextNotReplicated,
}

impl QuorumError {
    /// Returns this error as that of a request which has stopped waiting for a majority.
    #[must_use]
    pub fn without_majority(self) -> Self {
        if let Self::TooFewResponses(count) = self { Self::NoMajority(count) } else { self }
    }
}
