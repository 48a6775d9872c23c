//! Encodes frames for a byte stream, and splits a byte stream into frames.
//!
//! ```text
//! frame       length of the rest (4), then a message, entries, compressed entries, a fragment or a patch
//! message     0, then the bincode encoding of a ChildFrame or a Control
//! entries     1, watermark (8), horizon (8), then a data frame of gossip::repair::session::packed with explicit keys
//! compressed  2, then the body of an entries frame without its tag, compressed by gossip::compression
//! fragment    3, then the next bytes of frames of entries or patches; other frames may come between fragments
//! patch       4, watermark (8), horizon (8), key length (2), key, then a model::Patch
//! ```
//! Numbers in parentheses are sizes in bytes. Integers are big-endian.

use bytes::{Buf, Bytes, BytesMut};
use gossip::compression::{DecompressError, FrameCompressor, decompress};
use gossip::repair::session::packed::{self, DataItem, KeyRef, UnpackError, ValueHashes};
use model::{Entry, EntrySummary, Hlc, Key, Patch};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::frames::{Bounds, ChildFrame, Control, UpstreamFrame};

const LENGTH_BYTES: usize = 4;
const MESSAGE_TAG: u8 = 0;
const ENTRIES_TAG: u8 = 1;
const COMPRESSED_TAG: u8 = 2;
const FRAGMENT_TAG: u8 = 3;
const PATCH_TAG: u8 = 4;
pub(crate) const FRAGMENT_BYTES_MAX: usize = 256 << 10;
/// The maximum length of a frame before the handshake has completed.
pub const HANDSHAKE_BYTES_MAX: usize = 8 << 10;
/// The maximum length of any frame except entries. It is enough for a diff message or a full request.
pub const MESSAGE_BYTES_MAX: usize = 320 << 10;
/// The maximum length of a frame of entries. An entry is never split, so the largest entry must fit.
pub const ENTRIES_BYTES_MAX: usize = model::stored::BYTES_MAX + (1 << 20);
/// The maximum length of the frame of a patch.
pub const PATCH_BYTES_MAX: usize = 4 << 20;
/// The maximum length of compressed entries, before and after decompression.
pub const COMPRESSED_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FrameError {
    #[error("a frame has {0} bytes, which exceeds the limit")]
    TooLong(usize),
    #[error("a frame is malformed: {0}")]
    Malformed(String),
    #[error("a frame has an invalid field")]
    InvalidField,
    #[error("a compressed frame is invalid: {0}")]
    Compressed(#[from] DecompressError),
    #[error(transparent)]
    Entries(#[from] UnpackError),
}

/// Buffers the bytes of a connection until they form frames. The buffer grows only as bytes arrive.
#[derive(Debug, Default)]
pub struct FrameReader {
    buffer: BytesMut,
    /// The fragments so far of an incomplete frame.
    fragments: BytesMut,
    saved_bytes: u64,
}

impl FrameReader {
    /// Returns the number of bytes that compression has saved in the frames read so far.
    pub fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next frame from a follower, or `None` if it is incomplete.
    pub fn next_child_frame(&mut self, bytes_max: usize) -> Result<Option<ChildFrame>, FrameError> {
        let Some(body) = next_body(&mut self.buffer, bytes_max)? else { return Ok(None) };
        let Some((&MESSAGE_TAG, message)) = body.split_first() else { return Err(FrameError::InvalidField) };
        let frame: ChildFrame = deserialize(message)?;
        if frame.is_valid() { Ok(Some(frame)) } else { Err(FrameError::InvalidField) }
    }

    /// Returns the next frame from an upstream, or `None` if it is incomplete.
    pub fn next_upstream_frame(&mut self, bytes_max: usize) -> Result<Option<UpstreamFrame>, FrameError> {
        let body = loop {
            if let Some(body) = next_upstream_body(&mut self.fragments, bytes_max)? {
                break body;
            }
            let Some(body) = next_upstream_body(&mut self.buffer, bytes_max)? else { return Ok(None) };
            let Some((&FRAGMENT_TAG, fragment)) = body.split_first() else { break body };
            self.fragments.extend_from_slice(fragment);
        };
        match body.split_first() {
            Some((&ENTRIES_TAG, _)) => decode_entries(body.slice(1..)).map(Some),
            Some((&PATCH_TAG, _)) => decode_patch(body.slice(1..)).map(Some),
            Some((&COMPRESSED_TAG, compressed)) => {
                let entries = decompress(compressed, bytes_max.min(COMPRESSED_BYTES_MAX))?;
                self.saved_bytes += entries.len().saturating_sub(compressed.len()) as u64;
                decode_entries(entries).map(Some)
            }
            Some((&MESSAGE_TAG, message)) => Some(deserialize(message)?)
                .filter(Control::is_valid)
                .map(|control| Some(UpstreamFrame::Control(control)))
                .ok_or(FrameError::InvalidField),
            _ => Err(FrameError::InvalidField),
        }
    }
}

fn next_upstream_body(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, FrameError> {
    // Only a frame of entries may be large.
    let bytes_max = match buffer.get(LENGTH_BYTES) {
        None | Some(&ENTRIES_TAG) => bytes_max,
        Some(&COMPRESSED_TAG) => bytes_max.min(COMPRESSED_BYTES_MAX),
        Some(&PATCH_TAG) => bytes_max.min(PATCH_BYTES_MAX),
        Some(_) => bytes_max.min(MESSAGE_BYTES_MAX + 1),
    };
    next_body(buffer, bytes_max)
}

fn next_body(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, FrameError> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > bytes_max {
        return Err(FrameError::TooLong(length));
    }
    if buffer.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    buffer.advance(LENGTH_BYTES);
    let body = buffer.split_to(length).freeze();
    if buffer.is_empty() {
        // The buffer would otherwise keep the capacity of the largest frame.
        *buffer = BytesMut::new();
    }
    Ok(Some(body))
}

pub fn encode_fragment(bytes: &[u8]) -> Bytes {
    with_length([&frame_header(FRAGMENT_TAG), bytes].concat())
}

pub fn encode_child_frame(frame: &ChildFrame) -> Bytes {
    with_length(serialize(frame, frame_header(MESSAGE_TAG)))
}

pub fn encode_control(control: &Control) -> Bytes {
    with_length(serialize(control, frame_header(MESSAGE_TAG)))
}

/// Encodes an [`UpstreamFrame::Entries`].
pub fn encode_entries(
    bounds: Bounds,
    entries: impl IntoIterator<Item = (Key, Entry)>,
    hashes: ValueHashes,
) -> Bytes {
    let to_item = |(key, entry): (Key, Entry)| DataItem {
        key_ref: KeyRef::Explicit(key),
        delta: entry.to_complete_delta_for(&EntrySummary::default()),
        sibling_bytes: 0,
    };
    let (items, _) = packed::pack_data(&entries.into_iter().map(to_item).collect::<Vec<_>>(), hashes);
    let mut frame = header_with_bounds(ENTRIES_TAG, bounds);
    frame.extend_from_slice(&items);
    with_length(frame)
}

/// Encodes an [`UpstreamFrame::Patch`].
pub fn encode_patch(bounds: Bounds, key: &Key, patch: &Patch) -> Bytes {
    let mut frame = header_with_bounds(PATCH_TAG, bounds);
    frame.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
    frame.extend_from_slice(key.as_bytes());
    frame.extend_from_slice(&patch.0);
    with_length(frame)
}

/// Compresses a frame from [`encode_entries`], or returns `None` if it should be sent as it is.
pub fn compress_entries(frame: &[u8], compressor: &mut FrameCompressor) -> Option<Bytes> {
    let entries = frame.get(LENGTH_BYTES + 1..).filter(|entries| entries.len() <= COMPRESSED_BYTES_MAX)?;
    let mut compressed_frame = frame_header(COMPRESSED_TAG);
    compressed_frame.extend_from_slice(&compressor.compress(entries)?);
    Some(with_length(compressed_frame))
}

fn decode_entries(mut body: Bytes) -> Result<UpstreamFrame, FrameError> {
    let bounds = read_bounds(&mut body)?;
    let to_entry = |item: DataItem| match item.key_ref {
        KeyRef::Explicit(key) => Some((key, item.delta.resolve(&Entry::default()).ok()?)),
        KeyRef::Offered(_) | KeyRef::NextRequested => None,
    };
    let entries: Option<Vec<_>> = packed::unpack_data(body)?.into_iter().map(to_entry).collect();
    Ok(UpstreamFrame::Entries { bounds, entries: entries.ok_or(FrameError::InvalidField)? })
}

fn decode_patch(mut body: Bytes) -> Result<UpstreamFrame, FrameError> {
    let bounds = read_bounds(&mut body)?;
    let key_len = usize::from(body.try_get_u16().map_err(|_| UnpackError::Truncated)?);
    let key =
        body.get(..key_len).and_then(|key| Key::new(key.to_vec()).ok()).ok_or(FrameError::InvalidField)?;
    Ok(UpstreamFrame::Patch { bounds, key, patch: Patch(body.slice(key_len..)) })
}

fn read_bounds(body: &mut Bytes) -> Result<Bounds, UnpackError> {
    let mut read_time = || body.try_get_u64().map(Hlc::from_u64).map_err(|_| UnpackError::Truncated);
    Ok(Bounds { watermark: read_time()?, horizon: read_time()? })
}

fn header_with_bounds(tag: u8, bounds: Bounds) -> Vec<u8> {
    let mut frame = frame_header(tag);
    frame.extend_from_slice(&bounds.watermark.as_u64().to_be_bytes());
    frame.extend_from_slice(&bounds.horizon.as_u64().to_be_bytes());
    frame
}

fn frame_header(tag: u8) -> Vec<u8> {
    vec![0, 0, 0, 0, tag]
}

fn with_length(mut frame: Vec<u8>) -> Bytes {
    // A length that does not fit exceeds every limit, so the receiver rejects the frame.
    let length = u32::try_from(frame.len().saturating_sub(LENGTH_BYTES)).unwrap_or(u32::MAX);
    if let Some(prefix) = frame.first_chunk_mut() {
        *prefix = length.to_be_bytes();
    }
    frame.into()
}

/// Appends the bincode encoding of `value` to `out`.
pub(crate) fn serialize(value: &impl Serialize, mut out: Vec<u8>) -> Vec<u8> {
    // Writing to a vector cannot fail, and bincode supports all of this crate's types.
    let _ = bincode::serde::encode_into_std_write(value, &mut out, bincode::config::standard());
    out
}

pub(crate) fn deserialize<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, FrameError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(FrameError::TooLong(bytes.len()));
    }
    let value = deserialize_first(&mut bytes)?;
    if bytes.is_empty() { Ok(value) } else { Err(FrameError::Malformed("trailing bytes".into())) }
}

/// Decodes the value at the start of `bytes`, and advances past it.
pub(crate) fn deserialize_first<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    // bincode counts the decoded size against its limit, which exceeds the encoded size of small integers.
    let config = bincode::config::standard().with_limit::<{ 8 * MESSAGE_BYTES_MAX }>();
    let (value, consumed) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|error| FrameError::Malformed(error.to_string()))?;
    bytes.advance(consumed);
    Ok(value)
}
