//! Parses sled's log without sled, whose recovery overwrites what it cannot reach.
//!
//! ```text
//! segment  checksum (4) | log offset (8) | stable log offset (8) | message*
//! message  checksum (4) | kind (1) | length | segment number | node ID | body
//! ```
//!
//! A *node* is a node of one of sled's trees. A message replaces a node, frees it, or appends a *link*, which is a change
//! of one row. A *gap* is a run of bytes that is not a valid message.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::SEGMENT_BYTES;
use crate::engine::read_retry::read_readable;

const HEADER_BYTES: usize = sled::SEG_HEADER_LEN;
/// sled starts no message beyond this position of a segment.
const LAST_MESSAGE_POSITION: usize = SEGMENT_BYTES - sled::MAX_MSG_HEADER_LEN;
/// A damaged header is replaced by the number in a message that starts within this many bytes.
const NUMBER_SEARCH_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    Node,
    Link,
    /// The message frees a node, or replaces one that has no rows.
    Replacement,
    /// The message pads the rest of its segment.
    End,
    Ignored,
}

pub(super) struct Message<'a> {
    pub kind: MessageKind,
    pub node: u64,
    pub body: &'a [u8],
    /// The whole message, including its checksum.
    pub encoded: &'a [u8],
    /// The position in the segment just after the body.
    pub end: usize,
    pub segment_number: u64,
    /// Whether the segment has a gap anywhere before this message.
    pub follows_gap: bool,
}

impl Message<'_> {
    pub fn ends_segment(&self) -> bool {
        self.kind == MessageKind::End || self.end > LAST_MESSAGE_POSITION
    }
}

#[derive(Clone, Copy)]
pub(super) struct Segment {
    /// The segment's place in the order of the log.
    pub number: u64,
    pub file_offset: u64,
    pub len: usize,
    /// All segments below this number were durable when this one was written. `None` if the header is invalid.
    pub stable_number: Option<u64>,
}

/// Lists the segments in the order of the log. `read` receives an offset and a length.
pub(super) fn list_segments(
    file_bytes: u64,
    mut read: impl FnMut(u64, usize) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for file_offset in (0..file_bytes).step_by(SEGMENT_BYTES) {
        let len = (file_bytes - file_offset).min(SEGMENT_BYTES as u64) as usize;
        let (mut number, stable_number) = parse_header(&read(file_offset, len.min(HEADER_BYTES))?).unzip();
        if number.is_none() {
            let start = read(file_offset, len.min(NUMBER_SEARCH_BYTES))?;
            number = messages(&start, None).next().map(|message| message.segment_number);
        }
        segments.extend(number.map(|number| Segment { number, file_offset, len, stable_number }));
    }
    // A power cut can leave a segment without a header, whose number sled then uses again.
    segments.sort_by_key(|segment| (segment.number, segment.stable_number.is_none()));
    segments.dedup_by_key(|segment| segment.number);
    Ok(segments)
}

/// Visits all readable and valid messages in the order of the log, each with the file offset of its segment.
pub(super) fn visit_messages(log: &File, mut visit: impl FnMut(&Message<'_>, u64)) -> io::Result<()> {
    let read = |offset, len| read_readable(log, offset, len).0;
    for segment in list_segments(log.metadata()?.len(), |offset, len| Ok(read(offset, len)))? {
        for message in messages(&read(segment.file_offset, segment.len), Some(segment.number)) {
            visit(&message, segment.file_offset);
        }
    }
    Ok(())
}

pub(super) fn read_exact(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn parse_header(header: &[u8]) -> Option<(u64, u64)> {
    let (checksum, fields) = header.split_first_chunk()?;
    // The stable offset of the first segment is -1.
    let to_number =
        |field: &[u8; 8]| (i64::from_le_bytes(*field) ^ i64::MAX).max(0) as u64 / SEGMENT_BYTES as u64;
    (u32::from_le_bytes(*checksum) == !crc32fast::hash(fields))
        .then_some((to_number(fields.first_chunk()?), to_number(fields.last_chunk()?)))
}

/// Iterates over the valid messages of a segment, and skips its gaps. A reused segment still has messages with its
/// earlier numbers, which count as gaps unless `number` is `None`.
pub(super) fn messages(segment: &[u8], number: Option<u64>) -> impl Iterator<Item = Message<'_>> {
    let (mut position, mut follows_gap) = (HEADER_BYTES, false);
    std::iter::from_fn(move || {
        let (start, message) = (position..segment.len())
            .find_map(|start| Some((start, parse_message(segment, start, number)?)))?;
        follows_gap |= start > position;
        position = if message.ends_segment() { SEGMENT_BYTES } else { message.end };
        Some(Message { follows_gap, ..message })
    })
}

#[inline]
pub(super) fn parse_message(segment: &[u8], start: usize, number: Option<u64>) -> Option<Message<'_>> {
    let (checksum, fields) = segment.get(start..)?.split_first_chunk()?;
    let (kind, mut rest) = fields.split_first()?;
    let kind = match kind {
        1 | 3 | 11 => MessageKind::Ignored,
        2 => MessageKind::End,
        4..=7 | 9 => MessageKind::Replacement,
        8 => MessageKind::Node,
        10 => MessageKind::Link,
        _ => return None,
    };
    let len = usize::try_from(read_number(&mut rest)?).ok()?;
    let segment_number =
        read_number(&mut rest).filter(|found| number.is_none_or(|number| number == *found))?;
    let (node, body) = (read_number(&mut rest)?, rest.get(..len)?);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(body);
    hasher.update(fields.get(..fields.len() - rest.len())?);
    let end = segment.len() - rest.len() + len;
    (u32::from_le_bytes(*checksum) == !hasher.finalize()).then_some(Message {
        kind,
        node,
        body,
        encoded: segment.get(start..end)?,
        end,
        segment_number,
        follows_gap: false,
    })
}

/// Reads one of sled's variable-length integers. sled's own decoder panics at the end of its input.
pub(super) fn read_number(input: &mut &[u8]) -> Option<u64> {
    let mut next = || input.split_off_first().copied().map(u64::from);
    match next()? {
        first @ ..=240 => Some(first),
        first @ 241..=248 => Some(240 + 256 * (first - 241) + next()?),
        249 => Some(2288 + 256 * next()? + next()?),
        first => (0..first - 247).try_fold(0, |number, index| Some(number | next()? << (8 * index))),
    }
}

pub(super) fn read_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(read_number(input)?).ok()?;
    input.split_off(..len)
}
