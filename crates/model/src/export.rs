//! The export file format, with a streaming writer and reader.
//!
//! ```text
//! export   header, one frame per entry, trailer frame
//! header   "MGVEXPT1", cluster ID (16), start time in Unix milliseconds (8), prefix length (2), key prefix,
//!          header hash (the first 16 bytes of the BLAKE3 hash of the preceding fields)
//! frame    body length (4), length checksum (4), body, frame hash (16)
//! body     entry:   0, keyed hash of the entry (16), key length (2), key, on-disk encoding of the entry
//!          trailer: 1, entry count (8), keyed hash of all entries (16), and optionally the keyed hashes of
//!                   256 token ranges, one for each value of a token's first byte (16 each)
//! ```
//! Sizes are in bytes, and integers are big-endian. The 0 or 1 at the start of a body is one byte that gives
//! the kind of frame. A *token* is a key's hash position.
//!
//! The frame hash is a truncated BLAKE3 hash of the header hash, the frame's offset (8) and the body. The
//! length checksum is computed in the same way, with the length in place of the body. A reader therefore
//! detects a frame that was removed, moved, or copied from another export.
//!
//! The keyed hashes are those that `GET /v1/tree` returns. They depend on a cluster secret, so only members
//! of the cluster can compute or verify them.

use bytes::{Buf, BytesMut};
use thiserror::Error;

use crate::{ClusterId, Entry, KEY_BYTES_MAX, Key, stored};

const MAGIC: &[u8; 8] = b"MGVEXPT1";
const HASH_BYTES: usize = 16;
/// The size of the header's fixed fields: magic, cluster ID, start time and prefix length.
const HEADER_FIXED_BYTES: usize = 8 + 16 + 8 + 2;
/// The size of a frame's length and length checksum.
const FRAME_PREFIX_BYTES: usize = 8;
/// The size of the largest body: kind, keyed hash, key length, longest key and largest entry.
const BODY_BYTES_MAX: usize = 1 + HASH_BYTES + 2 + KEY_BYTES_MAX + stored::BYTES_MAX;
/// The number of range hashes, one for each value of a token's first byte. An export of a key prefix has no
/// range hashes.
pub const EXPORT_RANGE_COUNT: usize = 256;

/// The search for a moved frame tries every distance up to this one, and then as many multiples of `SECTOR_BYTES`.
const SHIFT_STEPS: i64 = 1 << 20;
const SECTOR_BYTES: i64 = 512;
/// That search takes up to a second for each frame, so it gives up after so many.
const SHIFT_SEARCHES_MAX: usize = 8;
/// It also gives up once the frames that it has tried to decode have this total size.
const SHIFT_DECODE_BYTES_MAX: usize = 1 << 30;

const KIND_ENTRY: u8 = 0;
const KIND_TRAILER: u8 = 1;

/// A 16-byte hash that may be shown to clients.
///
/// For an entry or a range of entries, this is a keyed hash. Clients see it instead of the Merkle tree's raw
/// digest, which must not leave the cluster. The header hash and the frame hashes also have this type, but
/// are plain checksums.
pub type ShownHash = [u8; HASH_BYTES];

/// The header of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportHeader {
    /// The cluster from which the data was exported.
    pub cluster: ClusterId,
    /// The start time of the export according to the exporting node's clock, in Unix milliseconds.
    pub started_ms: u64,
    /// The prefix shared by all exported keys, 0 to 1,024 bytes long.
    pub prefix: Vec<u8>,
}

/// An entry in an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportEntry {
    /// The key.
    pub key: Key,
    /// The complete entry stored under the key.
    pub entry: Entry,
    /// The entry's keyed hash. A member of the same cluster can use it to verify that the entry is authentic
    /// and unmodified.
    pub hash: ShownHash,
}

/// The last frame of an export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportTrailer {
    /// The number of entries in the export.
    pub entry_count: u64,
    /// The keyed hash of all entries.
    pub hash: ShownHash,
    /// The keyed hash of each token range, indexed by the token's first byte. The list is empty or has
    /// [`EXPORT_RANGE_COUNT`] elements.
    pub range_hashes: Vec<ShownHash>,
}

/// An item read from an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportItem {
    /// The header, which is always the first item.
    Header(ExportHeader),
    /// An entry.
    Entry(ExportEntry),
    /// The trailer, which is always the last item.
    Trailer(ExportTrailer),
}

/// The error returned when an export is corrupt or truncated. All items read before the error are valid.
/// In the messages, "it" is the export, which the caller is expected to name first.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("it is damaged at byte {offset}: {reason}")]
pub struct ExportFormatError {
    /// The offset at which the invalid data starts.
    pub offset: u64,
    /// A description of the problem.
    pub reason: &'static str,
}

/// Writes an export by appending one frame at a time to a caller-supplied buffer.
#[derive(Debug)]
pub struct ExportWriter {
    header_hash: ShownHash,
    offset: u64,
    entry_count: u64,
}

impl ExportWriter {
    /// Appends the header to `out` and returns a writer. A prefix longer than 1,024 bytes is truncated.
    pub fn start(header: &ExportHeader, out: &mut Vec<u8>) -> Self {
        let start_len = out.len();
        let prefix = header.prefix.get(..KEY_BYTES_MAX).unwrap_or(&header.prefix);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&header.cluster.0);
        out.extend_from_slice(&header.started_ms.to_be_bytes());
        out.extend_from_slice(&(prefix.len() as u16).to_be_bytes());
        out.extend_from_slice(prefix);
        let header_hash = truncate_hash(blake3::hash(out.get(start_len..).unwrap_or_default()));
        out.extend_from_slice(&header_hash);
        Self { header_hash, offset: (out.len() - start_len) as u64, entry_count: 0 }
    }

    /// Appends an entry frame to `out`.
    pub fn write_entry(&mut self, key: &Key, entry: &Entry, hash: &ShownHash, out: &mut Vec<u8>) {
        let encoded_entry = stored::encode(entry);
        let mut body = Vec::with_capacity(1 + HASH_BYTES + 2 + key.as_bytes().len() + encoded_entry.len());
        body.push(KIND_ENTRY);
        body.extend_from_slice(hash);
        body.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
        body.extend_from_slice(key.as_bytes());
        body.extend_from_slice(&encoded_entry);
        self.entry_count += 1;
        self.write_frame(&body, out);
    }

    /// Appends the trailer to `out`. `hash` is the keyed hash of all entries. Pass an empty `range_hashes` if
    /// the hashes of the token ranges are unknown.
    pub fn finish(mut self, hash: &ShownHash, range_hashes: &[ShownHash], out: &mut Vec<u8>) {
        let mut body = vec![KIND_TRAILER];
        body.extend_from_slice(&self.entry_count.to_be_bytes());
        body.extend_from_slice(hash);
        body.extend(range_hashes.iter().flatten());
        self.write_frame(&body, out);
    }

    fn write_frame(&mut self, body: &[u8], out: &mut Vec<u8>) {
        let length = (body.len() as u32).to_be_bytes();
        out.extend_from_slice(&length);
        out.extend_from_slice(&length_checksum(&self.header_hash, self.offset, length));
        out.extend_from_slice(body);
        out.extend_from_slice(&frame_hash(&self.header_hash, self.offset, body));
        self.offset += (FRAME_PREFIX_BYTES + body.len() + HASH_BYTES) as u64;
    }
}

/// Reads an export from chunks of any size. It buffers only the current entry and the input that has not been
/// read yet.
#[derive(Debug, Default)]
pub struct ExportReader {
    buffer: BytesMut,
    /// The offset in the export at which `buffer` starts.
    offset: u64,
    header_hash: Option<ShownHash>,
    entry_count: u64,
    /// Whether frames were skipped, in which case `entry_count` cannot be checked against the trailer.
    has_skipped_frames: bool,
    is_finished: bool,
}

impl ExportReader {
    /// Appends the next chunk of input.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the byte offset of the next frame in the export.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of entries read so far.
    pub fn entry_count(&self) -> u64 {
        self.entry_count
    }

    /// Discards the buffered input and continues with the frame at `offset`. The caller must have read the
    /// header already, and must feed the bytes from `offset` next.
    pub fn resume_at(&mut self, offset: u64) {
        self.buffer.clear();
        (self.offset, self.has_skipped_frames) = (offset, true);
    }

    /// Returns the next item, or `None` if more input is needed or the trailer has been read.
    ///
    /// # Errors
    /// Returns an error if the next item is corrupt or if data follows the trailer.
    pub fn read(&mut self) -> Result<Option<ExportItem>, ExportFormatError> {
        let Some(header_hash) = self.header_hash else {
            return Ok(self.read_header()?.map(ExportItem::Header));
        };
        if self.is_finished {
            return if self.buffer.is_empty() {
                Ok(None)
            } else {
                Err(self.error("data follows the trailer"))
            };
        }
        let Some((length, rest)) = self.buffer.split_first_chunk::<4>() else { return Ok(None) };
        let Some(stored_checksum) = rest.first_chunk::<4>() else { return Ok(None) };
        let body_len = u32::from_be_bytes(*length) as usize;
        // The cheap check comes first, because `skip_damage` tries every offset.
        if !(1..=BODY_BYTES_MAX).contains(&body_len)
            || *stored_checksum != length_checksum(&header_hash, self.offset, *length)
        {
            return Err(self.error("the frame length is invalid"));
        }
        let frame_len = FRAME_PREFIX_BYTES + body_len + HASH_BYTES;
        let Some(frame) = self.buffer.get(FRAME_PREFIX_BYTES..frame_len) else {
            self.buffer.reserve(frame_len - self.buffer.len());
            return Ok(None);
        };
        let body = frame.split_last_chunk::<HASH_BYTES>();
        let body = body
            .filter(|(body, stored_hash)| **stored_hash == frame_hash(&header_hash, self.offset, body))
            .map(|(body, _)| body);
        let item = parse_body(body.ok_or(self.error("an entry does not match its hash"))?);
        let item = item.ok_or(self.error("an entry cannot be decoded"))?;
        match &item {
            ExportItem::Trailer(trailer)
                if !self.has_skipped_frames && trailer.entry_count != self.entry_count =>
            {
                return Err(self.error("entries are missing"));
            }
            ExportItem::Trailer(_) => self.is_finished = true,
            _ => self.entry_count += 1,
        }
        self.buffer.advance(frame_len);
        self.offset += frame_len as u64;
        Ok(Some(item))
    }

    /// After an error, discards the input up to the end of the next intact frame, and returns its offset and item.
    /// Returns `None` if more input is needed. The caller must have read the header already.
    pub fn skip_damage(&mut self) -> Option<(u64, ExportItem)> {
        self.has_skipped_frames = true;
        loop {
            let offset = self.offset;
            if let Ok(item) = self.read() {
                return item.map(|item| (offset, item));
            }
            self.buffer.advance(1);
            self.offset += 1;
        }
    }

    /// Finds the first intact entry in `bytes`, even if lost or inserted bytes have moved it by up to 1 MiB, or by whole
    /// sectors up to 512 MiB. `offset` is where `bytes` would start if nothing had moved. The caller must have read the
    /// header already.
    ///
    /// Returns the entry's position in `bytes`, and its original offset for [`Self::resume_at`].
    pub fn find_moved_entry(&self, bytes: &[u8], offset: u64) -> Option<(usize, u64)> {
        let header_hash = self.header_hash?;
        let mut decoded_bytes = 0;
        (0..bytes.len())
            .filter_map(|position| Some((position, UncheckedFrame::split(bytes.get(position..)?)?)))
            .filter(|(_, frame)| frame.body.first() == Some(&KIND_ENTRY))
            .take_while(|(_, frame)| {
                decoded_bytes += frame.body.len();
                decoded_bytes <= SHIFT_DECODE_BYTES_MAX
            })
            .filter(|(_, frame)| parse_body(frame.body).is_some())
            .take(SHIFT_SEARCHES_MAX)
            .find_map(|(position, frame)| {
                Some((position, frame.find_offset(&header_hash, offset.checked_add(position as u64)?)?))
            })
    }

    /// Checks that the export was complete. Call this after all input has been fed and all items have been
    /// read.
    ///
    /// # Errors
    /// Returns an error if the export is truncated, meaning that the trailer was not reached.
    pub fn finish(&self) -> Result<(), ExportFormatError> {
        if self.is_finished { Ok(()) } else { Err(self.error("it is cut short")) }
    }

    fn read_header(&mut self) -> Result<Option<ExportHeader>, ExportFormatError> {
        let has_magic = self.buffer.iter().zip(MAGIC).all(|(byte, expected)| byte == expected);
        if !has_magic {
            return Err(self.error("it is not an export in a supported format"));
        }
        let Some(prefix_len) = self.buffer.get(HEADER_FIXED_BYTES - 2..HEADER_FIXED_BYTES) else {
            return Ok(None);
        };
        let prefix_len = prefix_len.iter().fold(0, |acc, byte| (acc << 8) | usize::from(*byte));
        if prefix_len > KEY_BYTES_MAX {
            return Err(self.error("its header is damaged"));
        }
        let header_len = HEADER_FIXED_BYTES + prefix_len + HASH_BYTES;
        let Some((header_bytes, header_hash)) =
            self.buffer.get(..header_len).and_then(|header| header.split_last_chunk::<HASH_BYTES>())
        else {
            return Ok(None);
        };
        if *header_hash != truncate_hash(blake3::hash(header_bytes)) {
            return Err(self.error("its header is damaged"));
        }
        let header = parse_header(header_bytes).ok_or(self.error("its header is damaged"))?;
        self.header_hash = Some(*header_hash);
        self.buffer.advance(header_len);
        self.offset = header_len as u64;
        Ok(Some(header))
    }

    fn error(&self, reason: &'static str) -> ExportFormatError {
        ExportFormatError { offset: self.offset, reason }
    }
}

/// The parts of what may be a frame.
struct UncheckedFrame<'a> {
    length: [u8; 4],
    length_checksum: [u8; 4],
    body: &'a [u8],
    hash: ShownHash,
}

impl<'a> UncheckedFrame<'a> {
    fn split(bytes: &'a [u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (length_checksum, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        Some(Self { length: *length, length_checksum: *length_checksum, body, hash: *rest.first_chunk()? })
    }

    /// Returns the offset near `expected` for which the frame's hashes are valid. The hashes do not reveal it.
    fn find_offset(&self, header_hash: &ShownHash, expected: u64) -> Option<u64> {
        let shifts =
            (0..=SHIFT_STEPS).flat_map(|step| [step, -step, step * SECTOR_BYTES, -step * SECTOR_BYTES]);
        shifts.filter_map(|shift| expected.checked_add_signed(shift)).find(|offset| {
            self.length_checksum == length_checksum(header_hash, *offset, self.length)
                && self.hash == frame_hash(header_hash, *offset, self.body)
        })
    }
}

fn parse_header(header_bytes: &[u8]) -> Option<ExportHeader> {
    let (cluster, rest) = header_bytes.get(MAGIC.len()..)?.split_first_chunk::<16>()?;
    let (started_ms, rest) = rest.split_first_chunk::<8>()?;
    let prefix = rest.get(2..)?.to_vec();
    Some(ExportHeader { cluster: ClusterId(*cluster), started_ms: u64::from_be_bytes(*started_ms), prefix })
}

fn parse_body(body: &[u8]) -> Option<ExportItem> {
    let (kind, body) = body.split_first()?;
    match *kind {
        KIND_ENTRY => {
            let (hash, body) = body.split_first_chunk::<HASH_BYTES>()?;
            let (key_len, body) = body.split_first_chunk::<2>()?;
            let (key, encoded_entry) = body.split_at_checked(usize::from(u16::from_be_bytes(*key_len)))?;
            let key = Key::new(key.to_vec()).ok()?;
            Some(ExportItem::Entry(ExportEntry {
                key,
                entry: stored::decode(encoded_entry).ok()?,
                hash: *hash,
            }))
        }
        KIND_TRAILER => {
            let (entry_count, body) = body.split_first_chunk::<8>()?;
            let (hash, body) = body.split_first_chunk::<HASH_BYTES>()?;
            let (range_hashes, []) = body.as_chunks::<HASH_BYTES>() else { return None };
            let is_valid = range_hashes.is_empty() || range_hashes.len() == EXPORT_RANGE_COUNT;
            let trailer = ExportTrailer {
                entry_count: u64::from_be_bytes(*entry_count),
                hash: *hash,
                range_hashes: range_hashes.to_vec(),
            };
            is_valid.then_some(ExportItem::Trailer(trailer))
        }
        _ => None,
    }
}

fn truncate_hash(hash: blake3::Hash) -> ShownHash {
    hash.as_bytes().first_chunk().copied().unwrap_or_default()
}

fn frame_hash(header_hash: &ShownHash, offset: u64, bytes: &[u8]) -> ShownHash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(header_hash).update(&offset.to_be_bytes()).update(bytes);
    truncate_hash(hasher.finalize())
}

fn length_checksum(header_hash: &ShownHash, offset: u64, length: [u8; 4]) -> [u8; 4] {
    frame_hash(header_hash, offset, &length).first_chunk().copied().unwrap_or_default()
}
