//! The form of an export: entries on their way to a file, and back from it.
//!
//! ```text
//! export   head, a frame for each entry, the last frame
//! head     "MGVEXPT1", the cluster's id (16), when it was begun, milliseconds since 1970 (8), length of the prefix (2),
//!          the prefix that all keys begin with; the seal: the first 16 bytes of BLAKE3 over all that
//! frame    length of the body (4), check of the length (4), body, hash (16)
//! body     0, the entry's keyed hash (16), length of the key (2), key, the entry's stored form
//!          1, how many entries there are (8), the keyed hash of all of them (16), then nothing, or that of each of the 256
//!          ranges of tokens that begin with one byte (16 each)
//! ```
//! Integers are big endian. Hash and check are the head of BLAKE3 over the seal, where the frame begins (8), and the body
//! or its length: no frame can be taken out, moved, or put into another export. Keyed hashes are those that `GET /v1/tree`
//! shows; nobody but a member of the cluster can make or check them.

use bytes::{Buf, BytesMut};
use thiserror::Error;

use crate::{ClusterId, Entry, KEY_BYTES_MAX, Key, stored};

const MAGIC: &[u8; 8] = b"MGVEXPT1";
const HASH_BYTES: usize = 16;
/// Magic, cluster, time, length of the prefix.
const HEADER_BYTES: usize = 8 + 16 + 8 + 2;
/// A length and its check.
const LENGTH_BYTES: usize = 8;
/// Kind, keyed hash, length of the key, longest key, longest entry.
const BODY_BYTES_MAX: usize = 1 + HASH_BYTES + 2 + KEY_BYTES_MAX + stored::BYTES_MAX;
/// Ranges whose hashes an export of everything has: those of tokens with one first byte.
pub const EXPORT_RANGE_COUNT: usize = 256;

const KIND_ENTRY: u8 = 0;
const KIND_TRAILER: u8 = 1;

/// A keyed hash as people are shown it: of an entry, or of a range of them.
pub type ShownHash = [u8; HASH_BYTES];

/// What an export is of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportHeader {
    /// Whose data it is.
    pub cluster: ClusterId,
    /// When it was begun, by its node's clock, in milliseconds since 1970.
    pub started_ms: u64,
    /// What all its keys begin with: 0 to 1,024 bytes.
    pub prefix: Vec<u8>,
}

/// An entry in an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportEntry {
    /// The key.
    pub key: Key,
    /// All that was stored under it.
    pub entry: Entry,
    /// The entry's keyed hash: proves to a member of the same cluster that it is one of its entries, as it was.
    pub hash: ShownHash,
}

/// What stands at the end of an export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportTrailer {
    /// How many entries it has.
    pub entry_count: u64,
    /// The keyed hash of all of them.
    pub hash: ShownHash,
    /// That of those whose tokens begin with the byte 0, 1, ...: [`EXPORT_RANGE_COUNT`] of them, or none.
    pub range_hashes: Vec<ShownHash>,
}

/// Something read from an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportItem {
    /// The first.
    Header(ExportHeader),
    /// One entry.
    Entry(ExportEntry),
    /// The last.
    Trailer(ExportTrailer),
}

/// Why an export cannot be used from some byte on. All that was read before is sound.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("it is damaged at byte {offset}: {reason}")]
pub struct ExportFormatError {
    /// Where what cannot be used begins.
    pub offset: u64,
    /// What is wrong.
    pub reason: &'static str,
    /// Where the next frame begins, if that is known.
    pub next_frame_offset: Option<u64>,
}

/// Writes an export, frame by frame, behind what a buffer has.
#[derive(Debug)]
pub struct ExportWriter {
    header_hash: ShownHash,
    offset: u64,
    entry_count: u64,
}

impl ExportWriter {
    /// Puts the head there. Of a prefix over 1,024 bytes only those count.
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

    /// Puts an entry there.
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

    /// Puts the end there, with the keyed hashes of all entries and of the ranges, if they are known.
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
        self.offset += (LENGTH_BYTES + body.len() + HASH_BYTES) as u64;
    }
}

/// Reads an export from whatever pieces it comes in. Holds one entry at a time, and what was fed and not read yet.
#[derive(Debug, Default)]
pub struct ExportReader {
    buffer: BytesMut,
    /// Where `fed` begins.
    offset: u64,
    header_hash: Option<ShownHash>,
    entry_count: u64,
    /// Whether entries before were passed over, so that their number says nothing.
    has_skipped: bool,
    is_finished: bool,
}

impl ExportReader {
    /// Takes in the next bytes.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Where the next frame begins, in bytes from the beginning.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Entries read so far.
    pub fn entry_count(&self) -> u64 {
        self.entry_count
    }

    /// Goes on with the frame that begins there; the next bytes fed are those from there on. Only once the head was read.
    pub fn resume_at(&mut self, offset: u64) {
        self.buffer.clear();
        (self.offset, self.has_skipped) = (offset, true);
    }

    /// What comes next; none when more must be fed first, or the end was read.
    ///
    /// # Errors
    /// What comes next is not as it was written.
    pub fn read(&mut self) -> Result<Option<ExportItem>, ExportFormatError> {
        let Some(header_hash) = self.header_hash else {
            return Ok(self.read_header()?.map(ExportItem::Header));
        };
        if self.is_finished {
            return if self.buffer.is_empty() {
                Ok(None)
            } else {
                Err(self.error("something follows its end"))
            };
        }
        let Some((length, rest)) = self.buffer.split_first_chunk::<4>() else { return Ok(None) };
        let Some(length_check) = rest.first_chunk::<4>() else { return Ok(None) };
        let body_len = u32::from_be_bytes(*length) as usize;
        if *length_check != length_checksum(&header_hash, self.offset, *length) || body_len > BODY_BYTES_MAX {
            return Err(self.error("no entry of this export begins there"));
        }
        let frame_len = LENGTH_BYTES + body_len + HASH_BYTES;
        let Some(frame) = self.buffer.get(LENGTH_BYTES..frame_len) else {
            self.buffer.reserve(frame_len - self.buffer.len());
            return Ok(None);
        };
        let next_frame_offset = self.offset + frame_len as u64;
        let frame_error = |reason| ExportFormatError {
            offset: self.offset,
            reason,
            next_frame_offset: Some(next_frame_offset),
        };
        let body = frame.split_last_chunk::<HASH_BYTES>();
        let body = body
            .filter(|(body, stored_hash)| **stored_hash == frame_hash(&header_hash, self.offset, body))
            .map(|(body, _)| body);
        let item = parse_body(body.ok_or(frame_error("an entry does not match its hash"))?);
        let item = item.ok_or(frame_error("it holds what is no entry"))?;
        match &item {
            ExportItem::Trailer(trailer) if !self.has_skipped && trailer.entry_count != self.entry_count => {
                return Err(self.error("entries are missing"));
            }
            ExportItem::Trailer(_) => self.is_finished = true,
            _ => self.entry_count += 1,
        }
        self.buffer.advance(frame_len);
        self.offset = next_frame_offset;
        Ok(Some(item))
    }

    /// Call it when there is nothing more to feed and nothing more was read.
    ///
    /// # Errors
    /// The end was not reached: it is cut short.
    pub fn finish(&self) -> Result<(), ExportFormatError> {
        if self.is_finished { Ok(()) } else { Err(self.error("it is cut short")) }
    }

    fn read_header(&mut self) -> Result<Option<ExportHeader>, ExportFormatError> {
        let has_magic = self.buffer.iter().zip(MAGIC).all(|(byte, expected)| byte == expected);
        if !has_magic {
            return Err(self.error("it is no export of this version"));
        }
        let Some(prefix_len) = self.buffer.get(HEADER_BYTES - 2..HEADER_BYTES) else { return Ok(None) };
        let prefix_len = prefix_len.iter().fold(0, |acc, byte| (acc << 8) | usize::from(*byte));
        if prefix_len > KEY_BYTES_MAX {
            return Err(self.error("its head is damaged"));
        }
        let header_len = HEADER_BYTES + prefix_len + HASH_BYTES;
        let Some((header_bytes, header_hash)) =
            self.buffer.get(..header_len).and_then(|header| header.split_last_chunk::<HASH_BYTES>())
        else {
            return Ok(None);
        };
        if *header_hash != truncate_hash(blake3::hash(header_bytes)) {
            return Err(self.error("its head is damaged"));
        }
        let header = parse_header(header_bytes).ok_or(self.error("its head is damaged"))?;
        self.header_hash = Some(*header_hash);
        self.buffer.advance(header_len);
        self.offset = header_len as u64;
        Ok(Some(header))
    }

    fn error(&self, reason: &'static str) -> ExportFormatError {
        ExportFormatError { offset: self.offset, reason, next_frame_offset: None }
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
