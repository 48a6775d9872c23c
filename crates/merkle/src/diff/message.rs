//! What the two sides of a search send each other, within which bounds, and what can be wrong with it.

use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::search::{CollectMismatchesJob, DiffSearch, ScanJob, Segment, SentSpan, TokenSpan};
use crate::snapshot::SnapshotError;
use crate::tree::TokenPrefix;

/// One message of a search, at most [`crate::MESSAGE_BYTES_MAX`] bytes. Opaque: only a [`crate::DiffSearch`] makes and
/// reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffMessage(pub(crate) MessageBody);

/// A part of a turn. The first part of a turn carries the answers to what was asked in the other side's last turn,
/// one bit for each digest or tag shown: set when it differed. A search by the sketch has messages of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MessageBody {
    /// The walk: digests of ranges one step down.
    Digests {
        depth: Depth,
        mismatches: Blob,
        /// Of the ranges under the first open ones, in token order.
        digests: Blob,
    },
    /// The walk, at the leaves: tags of entries.
    Fingerprints {
        has_more: bool,
        mismatches: Blob,
        /// The last open range counted here is shown up to this token only.
        last_token: Option<u64>,
        /// Number of tags in each of the first open ranges.
        counts: Vec<u32>,
        /// In (token, key) order.
        fingerprints: Blob,
    },
    /// Nothing asked. The search is over, or the other side is to show its tags.
    Mismatches { mismatches: Blob },
    /// The sketch, by the responder: the cells that follow those given before.
    Cells { has_more: bool, cells: Blob },
    /// The sketch, by the initiator: cells up to this index are wanted.
    CellsRequest { end: u64 },
    /// The sketch, by the initiator, last: the units that differ, ascending, each as its gap to the one before.
    Units { has_more: bool, units: Blob },
    /// The sketch, by the initiator: it does not decode; both walk the tree.
    TreeFallback,
}

/// Bits of the ranges shown, and in the top bit whether the turn has more parts: a byte saved in each message.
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
    /// The length of this message in bincode's standard form, in bytes.
    pub fn encoded_len(&self) -> usize {
        let blob = |blob: &Blob| varint_len(blob.0.len() as u64) + blob.0.len();
        1 + match &self.0 {
            MessageBody::Digests { mismatches, digests, .. } => 1 + blob(mismatches) + blob(digests),
            MessageBody::Fingerprints { mismatches, last_token, counts, fingerprints, .. } => {
                let last_token_len = 1 + last_token.map_or(0, varint_len);
                let counts_len: usize = counts.iter().map(|count| varint_len(u64::from(*count))).sum();
                1 + blob(mismatches)
                    + last_token_len
                    + varint_len(counts.len() as u64)
                    + counts_len
                    + blob(fingerprints)
            }
            MessageBody::Mismatches { mismatches } => blob(mismatches),
            MessageBody::Cells { cells: bytes, .. } | MessageBody::Units { units: bytes, .. } => {
                1 + blob(bytes)
            }
            MessageBody::CellsRequest { end } => varint_len(*end),
            MessageBody::TreeFallback => 0,
        }
    }
}

/// Bytes of a number in bincode's standard form.
pub(crate) fn varint_len(number: u64) -> usize {
    match number {
        0..=250 => 1,
        251..=0xFFFF => 3,
        0x1_0000..=0xFFFF_FFFF => 5,
        _ => 9,
    }
}

// What this side has shown, and what the peer's answers to it mean.

/// One message's worth of what was shown, to be answered by a bit for each digest or tag.
#[derive(Clone, Debug)]
pub(super) enum PendingQuery {
    Digests(ChildRanges),
    Fingerprints(Vec<(TokenSpan, usize)>),
}

/// The ranges of `bits` bits under some ranges that lie `spread` bits above, in token order.
#[derive(Clone, Debug)]
pub(super) struct ChildRanges {
    bits: u8,
    fanout_bits: u8,
    parents: Vec<u64>,
}

impl ChildRanges {
    pub(super) fn new(bits: u8, fanout_bits: u8, parents: Vec<u64>) -> ChildRanges {
        ChildRanges { bits, fanout_bits, parents }
    }

    pub(super) fn len(&self) -> usize {
        self.parents.len() << self.fanout_bits
    }

    pub(super) fn bits(&self) -> u8 {
        self.bits
    }

    pub(super) fn values(&self) -> impl Iterator<Item = u64> {
        let fanout_bits = self.fanout_bits;
        self.parents
            .iter()
            .flat_map(move |parent| (0..1_u64 << fanout_bits).map(move |child| parent << fanout_bits | child))
    }

    pub(super) fn prefixes(&self) -> Vec<TokenPrefix> {
        self.values().filter_map(|value| TokenPrefix::new(self.bits, value)).collect()
    }
}

impl DiffSearch {
    pub(super) fn add_pending_query(&mut self, query: PendingQuery) {
        self.expected_bits += match &query {
            PendingQuery::Digests(children) => children.len(),
            PendingQuery::Fingerprints(spans) => spans.iter().map(|(_, count)| count).sum(),
        };
        self.pending_queries.push(query);
    }

    /// The first message of the peer's turn answers all that this side has shown; the others answer nothing.
    pub(super) fn handle_mismatches(&mut self, mismatches: Blob) -> Result<(), DiffError> {
        let error = DiffError::InvalidBitmap { bytes: mismatches.0.len(), expected_bits: self.expected_bits };
        let bitmap = Bitmap::from_bytes(mismatches.0, self.expected_bits).ok_or(error)?;
        let mut differing = Vec::new();
        let mut mismatched_spans = Vec::new();
        let mut bit_offset = 0;
        for query in self.pending_queries.drain(..) {
            match query {
                PendingQuery::Digests(children) => {
                    let indexed_values = children.values().zip(bit_offset..);
                    for (value, _) in indexed_values.filter(|(_, bit)| bitmap.get(*bit)) {
                        Segment::push_range(&mut differing, children.bits(), value);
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
        self.expected_bits = 0;
        self.frontier.prepend(differing);
        if !mismatched_spans.is_empty() {
            self.jobs
                .push_back(ScanJob::CollectMismatches(CollectMismatchesJob::new(mismatched_spans, bitmap)));
        }
        Ok(())
    }
}

// A row of bits as bytes, lowest bit first.

/// A growing row of bits.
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

    /// A row of exactly `len` bits from bytes; `None` when there are more or fewer bytes than that takes, or a spare
    /// bit is set.
    fn from_bytes(bytes: Vec<u8>, len: usize) -> Option<Bitmap> {
        let trailing_bits = len % 8;
        let is_padding_zero =
            trailing_bits == 0 || bytes.last().is_none_or(|last| last >> trailing_bits == 0);
        (bytes.len() == len.div_ceil(8) && is_padding_zero).then_some(Bitmap { bytes, len })
    }

    /// Bit `index`; false past the end.
    pub(crate) fn get(&self, index: usize) -> bool {
        index < self.len && self.bytes.get(index / 8).is_some_and(|byte| byte >> (index % 8) & 1 == 1)
    }

    /// True when one of the `count` bits from `first` on is set.
    pub(crate) fn any(&self, first: usize, count: usize) -> bool {
        (first..first.saturating_add(count).min(self.len)).any(|index| self.get(index))
    }
}

// Bytes that serialize as bytes, in one piece, rather than as a list of numbers.

/// A run of bytes inside a message.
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

// The bounds of a search.

/// The most bytes a [`crate::DiffMessage`] takes in bincode's standard form: 256 KiB.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// The most messages in one turn, so 4 MiB a turn.
pub(crate) const MESSAGES_PER_TURN_MAX: u32 = 16;

/// Bytes of a message kept free for its tags and lengths.
pub(crate) const HEADER_BYTES: usize = 64;

/// How often one side asks for more cells in a search; from the third time on for a quarter more at least, or a
/// full turn.
pub(crate) const CELL_REQUESTS_MAX: u32 = 64;

/// Units that may be told beyond the number of cells given, as many as a decoder may peel.
pub(crate) const UNIT_LIMIT_SLACK: usize = 64;

/// Units peeled in one step, in about a millisecond.
pub(crate) const PEELS_PER_STEP: usize = 1024;

/// The most spans read from the view at once.
pub(crate) const SPANS_PER_PAGE: usize = 512;

/// The most entries read from the view at once.
pub(crate) const ENTRIES_PER_PAGE: usize = 1024;

/// A step ends when it has found this many entries, or one page of a scan more.
pub(crate) const STEP_DIFFERING_LIMIT: usize = 1024;

/// A step ends when it has read about this many entries or ranges without having to send a message.
pub(crate) const STEP_SCAN_LIMIT: usize = 8192;

// What can go wrong in a search.

/// Why a search ended early. After any of these but [`DiffError::Busy`] the finder is over: it answers every call
/// with [`DiffError::Finished`]. What was found before stays true; the session claims nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiffError {
    /// This side's own view cannot answer any more.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// This side's own view gave two answers to one question.
    #[error("the frozen view has changed")]
    SnapshotChanged,
    /// More entries share one token than fit into a message. It takes 2^64 hashes to make each of them.
    #[error("too many entries share the token {token:016x}")]
    TooManyTokenCollisions {
        /// The token.
        token: u64,
    },
    /// The caller passed a message while the last step said that there was work left. Nothing has changed.
    #[error("a message was passed while the finder had work left")]
    Busy,
    /// The search is over, by its end or by an error.
    #[error("the search is over")]
    Finished,
    /// The peer sent a message that is too long.
    #[error("the peer sent {bytes} bytes in a message, {MESSAGE_BYTES_MAX} are allowed")]
    MessageTooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The peer's turn has too many messages.
    #[error("the peer sent more than {MESSAGES_PER_TURN_MAX} messages in one turn")]
    TurnTooLong,
    /// The peer has sent more messages than any search of this size can take.
    #[error("the peer sent more than {allowed} messages in one search")]
    TooManyMessages {
        /// How many were allowed.
        allowed: u64,
    },
    /// The peer's answers are not one bit for each digest and tag it was shown.
    #[error("the peer sent {bytes} bytes of answers to {expected_bits} questions")]
    InvalidBitmap {
        /// Bytes of answers received.
        bytes: usize,
        /// Digests and tags that had been shown.
        expected_bits: usize,
    },
    /// The peer's digests are of a depth that cannot follow what is open.
    #[error("the peer showed ranges of {bits} bits where they cannot come next")]
    InvalidDepth {
        /// The depth received.
        bits: u8,
    },
    /// The peer's digests do not divide into whole digests of the ranges that are open.
    #[error("the peer sent {bytes} bytes of digests that do not fit the ranges still open")]
    InvalidDigests {
        /// Bytes of digests received.
        bytes: usize,
    },
    /// The peer's tags are not of as many entries as it counted, or of ranges that are not open at the leaves.
    #[error(
        "the peer sent {bytes} bytes of tags for {ranges} ranges, which do not fit the ranges still open"
    )]
    InvalidFingerprints {
        /// Bytes of tags received.
        bytes: usize,
        /// Ranges they were said to be of.
        ranges: usize,
    },
    /// The peer showed more entries than its opening said it holds.
    #[error("the peer showed more tags than the {count} entries of its opening")]
    TooManyFingerprints {
        /// The count in its opening.
        count: u64,
    },
    /// The peer's cells are none of the field, or more or fewer than are kept or were asked for.
    #[error("the peer sent {bytes} bytes of cells, which do not fit those asked for")]
    InvalidCells {
        /// Bytes of cells received.
        bytes: usize,
    },
    /// The peer asked for cells that it has been given, that are not kept, or too often.
    #[error("the peer asked for cells up to {cells}, where it may not")]
    InvalidCellsRequest {
        /// The end of the cells it asked for.
        cells: u64,
    },
    /// The peer's units do not ascend, are none of the field, or more than the cells it was given can hold.
    #[error("the peer sent {bytes} bytes of units, which do not fit the cells it was given")]
    InvalidUnits {
        /// Bytes of units received.
        bytes: usize,
    },
    /// The peer's message belongs to another way of searching, or does not come next.
    #[error("the peer sent a message that has no place here")]
    UnexpectedMessage,
    /// The peer asked nothing though ranges are open and it was its turn to ask.
    #[error("the peer ended the search with ranges still open")]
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
        assert!(Bitmap::from_bytes(bytes.clone(), 17).is_none(), "bit 18 is set");
        assert!(Bitmap::from_bytes(bytes.clone(), 16).is_none());
        assert!(Bitmap::from_bytes(bytes, 25).is_none());
        assert!(Bitmap::from_bytes(vec![], 0).is_some());
    }
}
