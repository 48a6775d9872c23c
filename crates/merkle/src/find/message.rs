//! What the two sides of a search send each other, within which bounds, and what can be wrong with it.

use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::finder::{Finder, Job, Naming, Segment, Shown, Span};
use crate::tree::Prefix;
use crate::view::ViewLost;

/// One message of a search, at most [`crate::MESSAGE_BYTES_MAX`] bytes. Opaque: only a [`crate::Finder`] makes and
/// reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindMessage(pub(crate) Body);

/// A part of a turn. The first part of a turn carries the answers to what was asked in the other side's last turn,
/// one bit for each digest or tag shown: set when it differed. A search by the sketch has messages of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
    /// The walk: digests of ranges one step down.
    Digests {
        depth: Depth,
        answers: Blob,
        /// Of the ranges under the first open ones, in token order.
        digests: Blob,
    },
    /// The walk, at the leaves: tags of entries.
    Tags {
        more: bool,
        answers: Blob,
        /// The last open range counted here is shown up to this token only.
        upto: Option<u64>,
        /// Number of tags in each of the first open ranges.
        counts: Vec<u32>,
        /// In (token, key) order.
        tags: Blob,
    },
    /// Nothing asked. The search is over, or the other side is to show its tags.
    Answers { answers: Blob },
    /// The sketch, by the responder: the cells that follow those given before.
    Cells { more: bool, cells: Blob },
    /// The sketch, by the initiator: cells up to this index are wanted.
    More { upto: u64 },
    /// The sketch, by the initiator, last: the units that differ, ascending, each as its gap to the one before.
    Units { more: bool, units: Blob },
    /// The sketch, by the initiator: it does not decode; both walk the tree.
    Walk,
}

/// Bits of the ranges shown, and in the top bit whether the turn has more parts: a byte saved in each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Depth(u8);

impl Depth {
    const MORE: u8 = 0x80;

    pub(crate) fn new(bits: u8, more: bool) -> Depth {
        Depth(bits & !Depth::MORE | if more { Depth::MORE } else { 0 })
    }

    pub(crate) fn bits(self) -> u8 {
        self.0 & !Depth::MORE
    }

    pub(crate) fn more(self) -> bool {
        self.0 & Depth::MORE != 0
    }
}

impl FindMessage {
    /// The length of this message in bincode's standard form, in bytes.
    pub fn bytes(&self) -> usize {
        let blob = |blob: &Blob| varint_bytes(blob.0.len() as u64) + blob.0.len();
        1 + match &self.0 {
            Body::Digests { answers, digests, .. } => 1 + blob(answers) + blob(digests),
            Body::Tags { answers, upto, counts, tags, .. } => {
                let upto = 1 + upto.map_or(0, varint_bytes);
                let numbers: usize = counts.iter().map(|count| varint_bytes(u64::from(*count))).sum();
                1 + blob(answers) + upto + varint_bytes(counts.len() as u64) + numbers + blob(tags)
            }
            Body::Answers { answers } => blob(answers),
            Body::Cells { cells: bytes, .. } | Body::Units { units: bytes, .. } => 1 + blob(bytes),
            Body::More { upto } => varint_bytes(*upto),
            Body::Walk => 0,
        }
    }
}

/// Bytes of a number in bincode's standard form.
pub(crate) fn varint_bytes(number: u64) -> usize {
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
pub(super) enum Asked {
    Digests(Children),
    Tags(Vec<(Span, usize)>),
}

/// The ranges of `bits` bits under some ranges that lie `spread` bits above, in token order.
#[derive(Clone, Debug)]
pub(super) struct Children {
    bits: u8,
    spread: u8,
    parents: Vec<u64>,
}

impl Children {
    pub(super) fn new(bits: u8, spread: u8, parents: Vec<u64>) -> Children {
        Children { bits, spread, parents }
    }

    pub(super) fn len(&self) -> usize {
        self.parents.len() << self.spread
    }

    pub(super) fn bits(&self) -> u8 {
        self.bits
    }

    pub(super) fn values(&self) -> impl Iterator<Item = u64> {
        let spread = self.spread;
        self.parents
            .iter()
            .flat_map(move |parent| (0..1_u64 << spread).map(move |child| parent << spread | child))
    }

    pub(super) fn prefixes(&self) -> Vec<Prefix> {
        self.values().filter_map(|value| Prefix::new(self.bits, value)).collect()
    }
}

impl Finder {
    pub(super) fn remember(&mut self, asked: Asked) {
        self.asked_bits += match &asked {
            Asked::Digests(children) => children.len(),
            Asked::Tags(spans) => spans.iter().map(|(_, count)| count).sum(),
        };
        self.asked.push(asked);
    }

    /// The first message of the peer's turn answers all that this side has shown; the others answer nothing.
    pub(super) fn take_answers(&mut self, answers: Blob) -> Result<(), FindError> {
        let wrong = FindError::WrongAnswers { bytes: answers.0.len(), asked: self.asked_bits };
        let bits = Bits::from_bytes(answers.0, self.asked_bits).ok_or(wrong)?;
        let mut differing = Vec::new();
        let mut shown = Vec::new();
        let mut at = 0;
        for asked in self.asked.drain(..) {
            match asked {
                Asked::Digests(children) => {
                    let answered = children.values().zip(at..);
                    for (value, _) in answered.filter(|(_, bit)| bits.get(*bit)) {
                        Segment::push_to(&mut differing, children.bits(), value);
                    }
                    at += children.len();
                }
                Asked::Tags(spans) => {
                    for (span, count) in spans {
                        if bits.any(at, count) {
                            shown.push(Shown { span, count, first_bit: at });
                        }
                        at += count;
                    }
                }
            }
        }
        self.asked_bits = 0;
        self.frontier.put_front(differing);
        if !shown.is_empty() {
            self.jobs.push_back(Job::Name(Naming::new(shown, bits)));
        }
        Ok(())
    }
}

// A row of bits as bytes, lowest bit first.

/// A growing row of bits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bits {
    bytes: Vec<u8>,
    len: usize,
}

impl Bits {
    pub(crate) fn push(&mut self, bit: bool) {
        let at = self.len % 8;
        if at == 0 {
            self.bytes.push(0);
        }
        if let Some(last) = self.bytes.last_mut() {
            *last |= u8::from(bit) << at;
        }
        self.len += 1;
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// A row of exactly `len` bits from bytes; `None` when there are more or fewer bytes than that takes, or a spare
    /// bit is set.
    fn from_bytes(bytes: Vec<u8>, len: usize) -> Option<Bits> {
        let spare = len % 8;
        let clean = spare == 0 || bytes.last().is_none_or(|last| last >> spare == 0);
        (bytes.len() == len.div_ceil(8) && clean).then_some(Bits { bytes, len })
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
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} bytes", self.0.len())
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

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
        Ok(Blob(bytes.to_vec()))
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Blob, E> {
        Ok(Blob(bytes))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Blob, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = list.next_element()? {
            bytes.push(byte);
        }
        Ok(Blob(bytes))
    }
}

// The bounds of a search.

/// The most bytes a [`crate::FindMessage`] takes in bincode's standard form: 256 KiB.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// The most messages in one turn, so 4 MiB a turn.
pub(crate) const TURN_PARTS_MAX: u32 = 16;

/// Bytes of a message kept free for its tags and lengths.
pub(crate) const HEADER_BYTES: usize = 64;

/// How often one side asks for more cells in a search; from the third time on for a quarter more at least, or a
/// full turn.
pub(crate) const ASKS_MAX: u32 = 64;

/// Units that may be told beyond the number of cells given, as many as a decoder may peel.
pub(crate) const UNITS_SPARE: usize = 64;

/// Units peeled in one step, in about a millisecond.
pub(crate) const DECODE_UNITS: usize = 1024;

/// The most spans read from the view at once.
pub(crate) const SPANS_A_READ: usize = 512;

/// The most entries read from the view at once.
pub(crate) const SCAN_ENTRIES: usize = 1024;

/// A step ends when it has found this many entries, or one page of a scan more.
pub(crate) const STEP_FOUND: usize = 1024;

/// A step ends when it has read about this many entries or ranges without having to send a message.
pub(crate) const STEP_SCANNED: usize = 8192;

// What can go wrong in a search.

/// Why a search ended early. After any of these but [`FindError::Busy`] the finder is over: it answers every call
/// with [`FindError::Over`]. What was found before stays true; the session claims nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FindError {
    /// This side's own view cannot answer any more.
    #[error(transparent)]
    View(#[from] ViewLost),
    /// This side's own view gave two answers to one question.
    #[error("the frozen view has changed")]
    ViewChanged,
    /// More entries share one token than fit into a message. It takes 2^64 hashes to make each of them.
    #[error("too many entries share the token {token:016x}")]
    Crowded {
        /// The token.
        token: u64,
    },
    /// The caller passed a message while the last step said that there was work left. Nothing has changed.
    #[error("a message was passed while the finder had work left")]
    Busy,
    /// The search is over, by its end or by an error.
    #[error("the search is over")]
    Over,
    /// The peer sent a message that is too long.
    #[error("the peer sent {bytes} bytes in a message, {MESSAGE_BYTES_MAX} are allowed")]
    MessageTooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The peer's turn has too many messages.
    #[error("the peer sent more than {TURN_PARTS_MAX} messages in one turn")]
    TurnTooLong,
    /// The peer has sent more messages than any search of this size can take.
    #[error("the peer sent more than {allowed} messages in one search")]
    TooManyMessages {
        /// How many were allowed.
        allowed: u64,
    },
    /// The peer's answers are not one bit for each digest and tag it was shown.
    #[error("the peer sent {bytes} bytes of answers to {asked} questions")]
    WrongAnswers {
        /// Bytes of answers received.
        bytes: usize,
        /// Digests and tags that had been shown.
        asked: usize,
    },
    /// The peer's digests are of a depth that cannot follow what is open.
    #[error("the peer showed ranges of {bits} bits where they cannot come next")]
    WrongDepth {
        /// The depth received.
        bits: u8,
    },
    /// The peer's digests do not divide into whole digests of the ranges that are open.
    #[error("the peer sent {bytes} bytes of digests that do not fit the ranges still open")]
    WrongDigests {
        /// Bytes of digests received.
        bytes: usize,
    },
    /// The peer's tags are not of as many entries as it counted, or of ranges that are not open at the leaves.
    #[error(
        "the peer sent {bytes} bytes of tags for {ranges} ranges, which do not fit the ranges still open"
    )]
    WrongTags {
        /// Bytes of tags received.
        bytes: usize,
        /// Ranges they were said to be of.
        ranges: usize,
    },
    /// The peer showed more entries than its opening said it holds.
    #[error("the peer showed more tags than the {count} entries of its opening")]
    TooManyTags {
        /// The count in its opening.
        count: u64,
    },
    /// The peer's cells are none of the field, or more or fewer than are kept or were asked for.
    #[error("the peer sent {bytes} bytes of cells, which do not fit those asked for")]
    WrongCells {
        /// Bytes of cells received.
        bytes: usize,
    },
    /// The peer asked for cells that it has been given, that are not kept, or too often.
    #[error("the peer asked for cells up to {cells}, where it may not")]
    WrongAsk {
        /// The end of the cells it asked for.
        cells: u64,
    },
    /// The peer's units do not ascend, are none of the field, or more than the cells it was given can hold.
    #[error("the peer sent {bytes} bytes of units, which do not fit the cells it was given")]
    WrongUnits {
        /// Bytes of units received.
        bytes: usize,
    },
    /// The peer's message belongs to another way of searching, or does not come next.
    #[error("the peer sent a message that has no place here")]
    OutOfPlace,
    /// The peer asked nothing though ranges are open and it was its turn to ask.
    #[error("the peer ended the search with ranges still open")]
    EndedEarly,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_come_back() {
        let mut row = Bits::default();
        for index in 0..19 {
            row.push(index % 3 == 0);
        }
        assert!((0..19).all(|index| row.get(index) == (index % 3 == 0)));
        assert!(!row.get(19) && row.any(1, 3) && !row.any(1, 2) && !row.any(19, 400));
        let bytes = row.into_bytes();
        assert!(Bits::from_bytes(bytes.clone(), 19).is_some());
        assert!(Bits::from_bytes(bytes.clone(), 17).is_none(), "bit 18 is set");
        assert!(Bits::from_bytes(bytes.clone(), 16).is_none());
        assert!(Bits::from_bytes(bytes, 25).is_none());
        assert!(Bits::from_bytes(vec![], 0).is_some());
    }
}
