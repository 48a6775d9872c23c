//! Encodes the frames of the commit log, and reads the frames of a segment.
//!
//! ```text
//! frame  position (8) | checksum (8) | length of the writes (4) | 1 if it ends its segment, else 0 (1) | write*
//! write  space, plus 128 for a removal (1) | key length (4) | key | [value length (4) | value]
//! ```
//!
//! Numbers are big-endian. The checksum is the XXH3 hash of all later bytes, with the position as its seed.
//!
//! A frame is written only after the previous one is synced, so a crash can tear only the last. Unreadable bytes are
//! therefore damage if the start of another frame follows them.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Segment;
use crate::engine::{Batch, Space};

pub(crate) const HEADER_BYTES: usize = 21;
const WRITE_HEADER_BYTES: usize = 9;
const REMOVAL: u8 = 128;

/// Returns an upper bound on the size of a frame that has only this batch.
pub(crate) fn bytes_max(batch: &Batch) -> usize {
    HEADER_BYTES + batch.bytes_with_overhead(WRITE_HEADER_BYTES)
}

/// Collects the writes of a frame.
pub(crate) struct FrameBuilder {
    /// Space for the header, followed by the writes.
    bytes: Vec<u8>,
    pub ends_segment: bool,
}

impl Default for FrameBuilder {
    fn default() -> Self {
        let mut bytes = Vec::with_capacity(4 << 10);
        bytes.resize(HEADER_BYTES, 0);
        Self { bytes, ends_segment: false }
    }
}

impl FrameBuilder {
    /// Adds a batch, which must fit in a segment.
    pub fn add(&mut self, batch: &Batch) {
        for write in batch.writes() {
            let (space, key, value) = write.as_parts();
            self.bytes.push(space.index() as u8 | if value.is_none() { REMOVAL } else { 0 });
            for field in [Some(key), value.map(Bytes::as_ref)].into_iter().flatten() {
                self.bytes.extend_from_slice(&(field.len() as u32).to_be_bytes());
                self.bytes.extend_from_slice(field);
            }
        }
    }

    pub fn finish(mut self, position: u64) -> Vec<u8> {
        let len = (self.bytes.len() - HEADER_BYTES) as u32;
        self.bytes.splice(16..HEADER_BYTES, len.to_be_bytes().into_iter().chain([self.ends_segment.into()]));
        let checksum = xxh3_64_with_seed(self.bytes.split_at(16).1, position);
        self.bytes.splice(..16, position.to_be_bytes().into_iter().chain(checksum.to_be_bytes()));
        self.bytes
    }
}

/// The readable part of a segment.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SegmentContents {
    /// The writes of each intact frame, including the frames after any damage.
    pub frames: Vec<Batch>,
    /// The offset after the last intact frame.
    pub end: usize,
    /// Whether the frame that ends the segment is among them.
    pub is_finished: bool,
    /// Whether the start of any frame was found, even of a torn one.
    pub is_started: bool,
    /// The offset of the first unreadable bytes that a crash cannot explain.
    pub damaged_at: Option<usize>,
}

/// Reads the segment that contains `position` from the contents of its file.
#[must_use]
pub fn read_segment(file: &[u8], position: u64) -> SegmentContents {
    let (Segment(start), mut contents) = (Segment::containing(position), SegmentContents::default());
    let position_at = |offset: usize| start.wrapping_add(offset as u64);
    let find_frame = |from: usize| {
        let mut windows = file.get(from..)?.windows(8).zip(from..);
        windows.find(|(bytes, offset)| *bytes == position_at(*offset).to_be_bytes()).map(|(_, offset)| offset)
    };
    let mut from = 0;
    while !contents.is_finished
        && let Some(offset) = find_frame(from)
    {
        contents.is_started = true;
        if offset != contents.end {
            contents.damaged_at.get_or_insert(contents.end);
        }
        from = offset + 1;
        if let Some((writes, ends_segment)) = verify_frame(file.split_at(offset + 8).1, position_at(offset))
            && let Some(batch) = decode_writes(writes)
        {
            from = offset + HEADER_BYTES + writes.len();
            (contents.end, contents.is_finished) = (from, ends_segment);
            contents.frames.push(batch);
        }
    }
    contents
}

/// Returns a frame's encoded writes and whether it ends its segment, given the bytes after its position.
fn verify_frame(bytes: &[u8], position: u64) -> Option<(&[u8], bool)> {
    let (checksum, checked) = bytes.split_first_chunk()?;
    let (len, rest) = checked.split_first_chunk()?;
    let (ends_segment, rest) = rest.split_first()?;
    let (writes, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
    let hash = xxh3_64_with_seed(checked.split_at(checked.len() - rest.len()).0, position);
    (hash.to_be_bytes() == *checksum).then_some((writes, *ends_segment == 1))
}

fn decode_writes(mut bytes: &[u8]) -> Option<Batch> {
    let mut batch = Batch::new();
    while let Some(tag) = bytes.split_off_first() {
        let (space, key) = (*Space::ALL.get(usize::from(tag & !REMOVAL))?, read_field(&mut bytes)?);
        match tag & REMOVAL {
            0 => batch.put(space, key, Bytes::copy_from_slice(read_field(&mut bytes)?)),
            _ => batch.remove(space, key),
        };
    }
    Some(batch)
}

fn read_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?);
    bytes.split_off(..len as usize)
}
