//! Questions about one key, which a member asks others for its clients, and what clients are told of the answers.

use bytes::{BufMut, Bytes, BytesMut};
use model::{Context, DigestKey, Entry, Key, NodeId, SpanRef};
use serde::{Deserialize, Serialize};
use storage::{Seq, Store, StoreError};
use thiserror::Error;

/// The first byte of [`DigestCheck`]: its version, without a trace and with one.
const DIGEST_CHECK_VERSION: u8 = 1;
const DIGEST_CHECK_TRACED_VERSION: u8 = 2;

/// By what members compare what they hold of a key: 0 for nothing.
pub fn entry_digest(key: &Key, stored_entry: Option<&Entry>, digest_key: &DigestKey) -> u128 {
    stored_entry.map_or(0, |entry| entry.digest(key, digest_key))
}

/// The question whether a member holds the same of a key as whoever asks. Where so many say yes as a client wants to take part,
/// what is held here is what all of them hold, and the client is shown it; else all else that is to be done begins, with
/// [`KeyRequest`]. It changes nothing at the member and needs nothing of its protocol, so it is answered where it comes in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestCheck {
    /// The key.
    pub key: Key,
    /// What whoever asks holds ([`entry_digest`]).
    pub digest: u128,
    /// The client's span, where it is traced.
    pub trace: Option<SpanRef>,
}

impl DigestCheck {
    /// Its bytes: 17 more than the key's, or 41 where it is traced.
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

    /// Of its bytes; none where they are something else.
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

    /// Whether the store holds the same, and the write that must be durable before that is said.
    ///
    /// # Errors
    /// The store has stopped.
    pub fn matches_store(&self, store: &Store, digest_key: &DigestKey) -> Result<(bool, Seq), StoreError> {
        let stored_entry = store.get(&self.key)?;
        let is_match = entry_digest(&self.key, stored_entry.as_ref(), digest_key) == self.digest;
        // Asked after the entry was read.
        Ok((is_match, store.last_seq()))
    }

    /// The bytes of the answer.
    pub fn encode_response(is_match: bool) -> Bytes {
        Bytes::from_static(if is_match { MATCH } else { MISMATCH })
    }

    /// Whether an answer says yes.
    pub fn decode_response(response: &[u8]) -> bool {
        response == MATCH
    }
}

const MATCH: &[u8] = &[1];
const MISMATCH: &[u8] = &[0];

/// A question about one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyRequest {
    /// The asker's number for it, which the answer names. 0: no answer is wanted.
    pub request_id: u64,
    /// The key.
    pub key: Key,
    /// What is asked.
    pub operation: KeyOperation,
    /// The client's span, where it is traced.
    pub trace: Option<SpanRef>,
}

/// What is asked of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum KeyOperation {
    /// Take this, and answer once it is durable.
    Write {
        /// The entry.
        entry: Entry,
        /// Who has it or is sent it, too: they need not be told.
        informed: Vec<NodeId>,
    },
    /// Show what you hold, unless that has this digest; 0 is the digest of nothing.
    Read {
        /// What the asker holds.
        known_digest: u128,
    },
}

/// The answer to a question about one key. What it speaks of is durable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum KeyResponse {
    /// Whoever answers is behind, or takes no writes: ask again, or somebody else.
    Unavailable,
    /// The entry that was sent is kept.
    Stored,
    /// What is held has this digest.
    Value {
        /// 0 where nothing is held.
        digest: u128,
        /// What is held, unless the asker holds the same or there is nothing.
        entry: Option<Entry>,
    },
    /// What is held is too heavy for a frame: a session brings it.
    TooLarge {
        /// Its digest.
        digest: u128,
        /// What it has seen.
        context: Context,
    },
}

/// Why a client does not get what it wants of several members.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum QuorumError {
    /// Nobody was asked: too many others wait for members, or this node stops.
    #[error("this node waits for other members in too many requests already, or is stopping")]
    Unavailable,
    /// Not enough have answered in time.
    #[error("{0} members have answered in time")]
    TooFewResponses(usize),
    /// Enough have answered, but none of them knew all that the client has seen.
    #[error("no member that answers knows what was seen")]
    ContextNotReplicated,
}
