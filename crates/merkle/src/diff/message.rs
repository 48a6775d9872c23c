//! The messages of the diff protocol, with their limits and errors.
//!
//! A *search* (or *diff*) finds the entries that differ between two nodes, using either the Merkle tree or a
//! sketch. It is part of an anti-entropy session, which the *initiator* opens and the *responder* accepts.
//! The two sides alternate *turns* of one or more messages.
//!
//! A *token* is a key's hash position, and a *span* is an interval of tokens. The *frontier* is the list of
//! token ranges that are still unresolved. A *fingerprint* is the digest of one entry, usually truncated. A
//! *query* is a list of range digests or fingerprints for the peer to compare with its own.
//!
//! The sketch (a rateless IBLT) is an array of *cells*. A *unit* is a small token range that the sketch
//! treats as one item, and *peeling* recovers one differing unit from the cells. A *step* is one call into
//! the state machine, which does a bounded amount of work.

use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::search::{CollectMismatchesJob, DiffSearch, ScanJob, Segment, SentSpan, TokenSpan};
use crate::snapshot::SnapshotError;
use crate::tree::TokenPrefix;

/// One message of the diff protocol, of at most [`crate::MESSAGE_BYTES_MAX`] bytes. It is opaque to
/// everything except [`crate::DiffSearch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffMessage(pub(crate) MessageBody);

/// The contents of a message. The first three variants belong to the tree method, and the others to the
/// sketch method.
///
/// In the first message of a turn, `mismatches` has one bit for each digest or fingerprint of the peer's last
/// turn. A bit is set if that item differed. `has_more` is set if more messages follow in the same turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MessageBody {
    /// A query with the digests of ranges further down the tree.
    Digests {
        depth: Depth,
        mismatches: Blob,
        /// The digests of the children of the ranges at the front of the frontier, in token order.
        digests: Blob,
    },
    /// A query with the fingerprints of the entries in leaf ranges.
    Fingerprints {
        has_more: bool,
        mismatches: Blob,
        /// If set, the fingerprints of the last range in `counts` stop at this token. The rest of that range
        /// stays unresolved.
        last_token: Option<u64>,
        /// The number of fingerprints in each range, starting at the front of the frontier.
        counts: Vec<u32>,
        /// The fingerprints, in (token, key) order.
        fingerprints: Blob,
    },
    /// A reply without a new query. Either the search is finished, or the receiver of this message must send
    /// the next fingerprints.
    Mismatches { mismatches: Blob },
    /// The next cells of the responder's sketch.
    Cells { has_more: bool, cells: Blob },
    /// The initiator's request for the cells up to index `end`.
    CellsRequest { end: u64 },
    /// The initiator's final turn: the units that differ, in ascending order and delta-encoded.
    Units { has_more: bool, units: Blob },
    /// The initiator's notice that the sketch cannot be decoded. Both sides switch to the tree method.
    TreeFallback,
}

/// The depth of the ranges in a message, as the length of their token prefix in bits. The top bit holds the
/// message's `has_more` flag, which saves a byte per message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Depth(u8);

impl Depth {
    const HAS_MORE_FLAG: u8 = 0x80;

    pub(crate) fn new(bits: u8, has_more: bool) -> Depth {
        Depth(bits & !Depth::HAS_MORE_FLAG | if has_more { Depth::HAS_MORE_FLAG } else { 0 })
    }

    pub(crate) fn bits(self) -> u8 {
        self.0 & !Depth::HAS_MORE_FLAG
    }

    pub(crate) fn has_more(self) -> bool {
        self.0 & Depth::HAS_MORE_FLAG != 0
    }
}

impl DiffMessage {
    /// Returns the length of this message in bincode's standard encoding.
    pub fn encoded_len(&self) -> usize {
        let blob_len = |blob: &Blob| varint_len(blob.0.len() as u64) + blob.0.len();
        1 + match &self.0 {
            MessageBody::Digests { mismatches, digests, .. } => 1 + blob_len(mismatches) + blob_len(digests),
            MessageBody::Fingerprints { mismatches, last_token, counts, fingerprints, .. } => {
                let last_token_len = 1 + last_token.map_or(0, varint_len);
                let counts_len: usize = counts.iter().map(|count| varint_len(u64::from(*count))).sum();
                1 + blob_len(mismatches)
                    + last_token_len
                    + varint_len(counts.len() as u64)
                    + counts_len
                    + blob_len(fingerprints)
            }
            MessageBody::Mismatches { mismatches } => blob_len(mismatches),
            MessageBody::Cells { cells: bytes, .. } | MessageBody::Units { units: bytes, .. } => {
                1 + blob_len(bytes)
            }
            MessageBody::CellsRequest { end } => varint_len(*end),
            MessageBody::TreeFallback => 0,
        }
    }
}

/// Returns the length of an integer in bincode's standard encoding.
pub(crate) fn varint_len(number: u64) -> usize {
    match number {
        0..=250 => 1,
        251..=0xFFFF => 3,
        0x1_0000..=0xFFFF_FFFF => 5,
        _ => 9,
    }
}

/// The digests or fingerprints of one sent message, while this side waits for the peer's reply. The reply has
/// one bit for each digest or fingerprint.
#[derive(Clone, Debug)]
pub(super) enum PendingQuery {
    Digests(ChildRanges),
    /// Each span whose fingerprints were sent, with the number of fingerprints.
    Fingerprints(Vec<(TokenSpan, usize)>),
}

/// The children of some parent ranges, in token order. A child's token prefix is `depth` bits long. A
/// parent's prefix is `fanout_bits` bits shorter.
#[derive(Clone, Debug)]
pub(super) struct ChildRanges {
    depth: u8,
    fanout_bits: u8,
    parents: Vec<u64>,
}

impl ChildRanges {
    pub(super) fn new(depth: u8, fanout_bits: u8, parents: Vec<u64>) -> ChildRanges {
        ChildRanges { depth, fanout_bits, parents }
    }

    pub(super) fn len(&self) -> usize {
        self.parents.len() << self.fanout_bits
    }

    pub(super) fn depth(&self) -> u8 {
        self.depth
    }

    pub(super) fn prefix_values(&self) -> impl Iterator<Item = u64> {
        let fanout_bits = self.fanout_bits;
        self.parents
            .iter()
            .flat_map(move |parent| (0..1_u64 << fanout_bits).map(move |child| parent << fanout_bits | child))
    }

    pub(super) fn prefixes(&self) -> Vec<TokenPrefix> {
        self.prefix_values().filter_map(|value| TokenPrefix::new(self.depth, value)).collect()
    }
}

impl DiffSearch {
    pub(super) fn add_pending_query(&mut self, query: PendingQuery) {
        self.expected_reply_bits += match &query {
            PendingQuery::Digests(children) => children.len(),
            PendingQuery::Fingerprints(spans) => spans.iter().map(|(_, count)| count).sum(),
        };
        self.pending_queries.push(query);
    }

    /// Applies the peer's mismatch bitmap. The first message of a turn replies to all pending queries, so the
    /// bitmap of any later message must be empty.
    pub(super) fn handle_mismatches(&mut self, mismatches: Blob) -> Result<(), DiffError> {
        let error =
            DiffError::InvalidBitmap { bytes: mismatches.0.len(), expected_bits: self.expected_reply_bits };
        let bitmap = Bitmap::from_bytes(mismatches.0, self.expected_reply_bits).ok_or(error)?;
        let mut differing_ranges = Vec::new();
        let mut mismatched_spans = Vec::new();
        let mut bit_offset = 0;
        for query in self.pending_queries.drain(..) {
            match query {
                PendingQuery::Digests(children) => {
                    let indexed_values = children.prefix_values().zip(bit_offset..);
                    for (value, _) in indexed_values.filter(|(_, bit)| bitmap.get(*bit)) {
                        Segment::push_range(&mut differing_ranges, children.depth(), value);
                    }
                    bit_offset += children.len();
                }
                PendingQuery::Fingerprints(spans) => {
                    for (span, count) in spans {
                        if bitmap.any(bit_offset, count) {
                            mismatched_spans.push(SentSpan { span, count, first_bit: bit_offset });
                        }
                        bit_offset += count;
                    }
                }
            }
        }
        self.expected_reply_bits = 0;
        self.frontier.prepend(differing_ranges);
        if !mismatched_spans.is_empty() {
            self.jobs
                .push_back(ScanJob::CollectMismatches(CollectMismatchesJob::new(mismatched_spans, bitmap)));
        }
        Ok(())
    }
}

/// A growable bit vector, packed least significant bit first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bitmap {
    bytes: Vec<u8>,
    len: usize,
}

impl Bitmap {
    pub(crate) fn push(&mut self, bit: bool) {
        let bit_offset = self.len % 8;
        if bit_offset == 0 {
            self.bytes.push(0);
        }
        if let Some(last) = self.bytes.last_mut() {
            *last |= u8::from(bit) << bit_offset;
        }
        self.len += 1;
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Creates a bitmap of exactly `len` bits. Returns `None` if the number of bytes is wrong or a padding
    /// bit is set.
    fn from_bytes(bytes: Vec<u8>, len: usize) -> Option<Bitmap> {
        let trailing_bits = len % 8;
        let is_padding_zero =
            trailing_bits == 0 || bytes.last().is_none_or(|last| last >> trailing_bits == 0);
        (bytes.len() == len.div_ceil(8) && is_padding_zero).then_some(Bitmap { bytes, len })
    }

    /// Returns the bit at `index`, or false if `index` is out of range.
    pub(crate) fn get(&self, index: usize) -> bool {
        index < self.len && self.bytes.get(index / 8).is_some_and(|byte| byte >> (index % 8) & 1 == 1)
    }

    /// Returns whether any of the `count` bits that start at `first` is set.
    pub(crate) fn any(&self, first: usize, count: usize) -> bool {
        (first..first.saturating_add(count).min(self.len)).any(|index| self.get(index))
    }
}

/// Bytes that serde serializes as a byte string instead of as a sequence of integers.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Blob(pub(crate) Vec<u8>);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        deserializer.deserialize_byte_buf(BlobVisitor)
    }
}

struct BlobVisitor;

impl<'de> Visitor<'de> for BlobVisitor {
    type Value = Blob;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
        Ok(Blob(bytes.to_vec()))
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Blob, E> {
        Ok(Blob(bytes))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Blob, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = seq.next_element()? {
            bytes.push(byte);
        }
        Ok(Blob(bytes))
    }
}

/// The maximum length of a [`crate::DiffMessage`] in bincode's standard encoding.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of messages in one turn, which limits a turn to 4 MiB.
pub(crate) const MESSAGES_PER_TURN_MAX: u32 = 16;

/// The bytes of a message that are reserved for enum tags and length prefixes.
pub(crate) const HEADER_BYTES: usize = 64;

/// The maximum number of cell requests in a search. A correct peer never reaches it, because its requests
/// grow quickly. From the third request on, each one adds at least 25% more cells or fills a whole turn.
pub(crate) const CELL_REQUESTS_MAX: u32 = 64;

/// How far the number of reported units may exceed the number of received cells. The decoder applies the same
/// limit when it peels.
pub(crate) const EXCESS_UNITS_MAX: usize = 64;

/// The number of units that are peeled in one step, which takes about a millisecond.
pub(crate) const PEELS_PER_STEP: usize = 1024;

/// The maximum number of spans in one page. A page is one read of the snapshot.
pub(crate) const SPANS_PER_PAGE: usize = 512;

/// The maximum number of entries in one page.
pub(crate) const ENTRIES_PER_PAGE: usize = 1024;

/// A step ends once it has found this many differing entries. It may overshoot by one page.
pub(crate) const DIFFERING_ENTRIES_PER_STEP: usize = 1024;

/// A step ends once it has read about this many entries or ranges, even if it has no message to send.
pub(crate) const READS_PER_STEP: usize = 8192;

/// The reason that a search failed. Every error except [`DiffError::Busy`] ends the search, and later calls
/// return [`DiffError::Finished`]. The differences found so far are valid, but may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiffError {
    /// The local snapshot is no longer readable.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Two reads of the local snapshot returned inconsistent results.
    #[error("the snapshot changed during the diff")]
    SnapshotChanged,
    /// So many entries share one token that their fingerprints do not fit in a message. An attacker would
    /// need about 2^64 hash evaluations for each colliding key.
    #[error("too many entries share the token {token:016x}")]
    TooManyTokenCollisions { token: u64 },
    /// The caller passed a message although the last step returned `NextAction::Resume`. The state is
    /// unchanged.
    #[error("a message was delivered while the diff had pending work")]
    Busy,
    /// The search has already completed or failed.
    #[error("the diff has already finished")]
    Finished,
    /// The peer sent a message that exceeds the size limit.
    #[error("the peer sent a message of {bytes} bytes, but the limit is {MESSAGE_BYTES_MAX}")]
    MessageTooLong {
        /// The length of the message.
        bytes: usize,
    },
    /// The peer's turn has too many messages.
    #[error("the peer sent more than {MESSAGES_PER_TURN_MAX} messages in one turn")]
    TurnTooLong,
    /// The peer sent more messages than a search of this size can need.
    #[error("the peer sent more than {allowed} messages in one search")]
    TooManyMessages {
        /// The maximum number of messages for this search.
        allowed: u64,
    },
    /// The peer's bitmap does not have exactly one bit for each digest and fingerprint that this side sent.
    #[error("the peer sent a bitmap of {bytes} bytes, but {expected_bits} bits were expected")]
    InvalidBitmap {
        /// The length of the received bitmap.
        bytes: usize,
        /// The number of digests and fingerprints that were sent.
        expected_bits: usize,
    },
    /// The peer sent digests at a depth that is invalid for the current frontier.
    #[error("the peer sent digests at the unexpected depth of {bits} bits")]
    InvalidDepth {
        /// The received depth, as a prefix length.
        bits: u8,
    },
    /// The number of the peer's digests does not match the ranges in the frontier.
    #[error("the peer sent the wrong number of digests ({bytes} bytes) for the unresolved ranges")]
    InvalidDigests {
        /// The length of the received digests.
        bytes: usize,
    },
    /// The number of the peer's fingerprints does not match the counts in its message, or the fingerprints
    /// are not for leaves in the frontier.
    #[error("the peer sent invalid fingerprints ({bytes} bytes for {ranges} ranges)")]
    InvalidFingerprints {
        /// The length of the received fingerprints.
        bytes: usize,
        /// The number of ranges that the message claimed to cover.
        ranges: usize,
    },
    /// The peer sent more fingerprints than it has entries, according to the tree summary that it sent when
    /// the session opened.
    #[error("the peer sent more fingerprints than the {count} entries in its tree summary")]
    TooManyFingerprints {
        /// The entry count in the peer's tree summary.
        count: u64,
    },
    /// The peer's cells contain values outside the sketch's prime field, or the peer sent the wrong number of
    /// cells.
    #[error("the peer sent {bytes} bytes of cells that are invalid or do not match the request")]
    InvalidCells {
        /// The length of the received cells.
        bytes: usize,
    },
    /// The peer sent too many cell requests, or it requested cells that were already sent or do not exist.
    #[error("the peer sent an invalid request for the cells up to index {end}")]
    InvalidCellsRequest {
        /// The requested end index.
        end: u64,
    },
    /// The peer's units are malformed or out of range, or there are too many of them for the number of cells
    /// that this side sent.
    #[error("the peer sent an invalid list of differing units ({bytes} bytes)")]
    InvalidUnits {
        /// The length of the received units.
        bytes: usize,
    },
    /// The peer's message belongs to the other diff method or is out of sequence.
    #[error("the peer sent an unexpected message")]
    UnexpectedMessage,
    /// The peer sent no query, although the frontier still had unresolved ranges.
    #[error("the peer ended the search with unresolved ranges")]
    EndedEarly,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_round_trips() {
        let mut bitmap = Bitmap::default();
        for index in 0..19 {
            bitmap.push(index % 3 == 0);
        }
        assert!((0..19).all(|index| bitmap.get(index) == (index % 3 == 0)));
        assert!(!bitmap.get(19) && bitmap.any(1, 3) && !bitmap.any(1, 2) && !bitmap.any(19, 400));
        let bytes = bitmap.into_bytes();
        assert!(Bitmap::from_bytes(bytes.clone(), 19).is_some());
        assert!(Bitmap::from_bytes(bytes.clone(), 17).is_none(), "bit 18 is set, but would be padding");
        assert!(Bitmap::from_bytes(bytes.clone(), 16).is_none());
        assert!(Bitmap::from_bytes(bytes, 25).is_none());
        assert!(Bitmap::from_bytes(vec![], 0).is_some());
    }
}
