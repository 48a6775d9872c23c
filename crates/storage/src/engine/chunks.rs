//! Encodes values for a disk engine. A small value is stored inline under its key. A large value is split
//! into numbered chunks, and its key holds only a header. The header includes the value's *prefix*, a copy
//! of its first bytes.
//!
//! Chunking works around two problems in sled, which stores several values per page. First, sled moves an
//! oversized page to a separate file that it never syncs. Second, it rewrites the whole page when any key in
//! the page is written. Chunking keeps pages small regardless of the size of the values. The fjall engine
//! uses the same header, but stores a large value in one piece.

use std::num::NonZeroU64;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::engine::{EngineError, INLINE_PREFIX_BYTES, Space, ValuePart, Visitor, damaged_error};

/// The largest value that is stored inline.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;
/// The size of the chunks of a large value.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;
/// The size of a follower's chunks. However small its cache is, sled keeps at least 256 pages of 8 to 16 rows in memory.
/// With sled's reference count, a chunk of this size still fits an allocation of 4 KiB.
pub(crate) const FOLLOWER_CHUNK_BYTES: usize = (4 << 10) - 32;
/// The maximum size of a value. It also bounds the length that a damaged header can claim.
pub(crate) const VALUE_BYTES_MAX: u64 = 4 << 30;

const TAG_INLINE: u8 = 0;
const TAG_LARGE: u8 = 1;
/// The size of the fields that precede the prefix in a header: the tag, the ID and the length.
const HEADER_FIELDS_BYTES: usize = 1 + 8 + 8;

/// The ID of a large value. The key of each chunk starts with it. IDs are not reused while an engine is open.
pub(crate) type LargeValueId = NonZeroU64;

/// The bytes that are stored under a key, after parsing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EncodedValue<'a> {
    /// A small value.
    Inline(&'a [u8]),
    /// The header of a large value, whose bytes are stored elsewhere.
    Large(LargeValueHeader<'a>),
}

/// The header that is stored under the key of a large value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LargeValueHeader<'a> {
    pub(crate) id: LargeValueId,
    /// The length of the whole value, in bytes.
    pub(crate) len: u64,
    /// The first [`INLINE_PREFIX_BYTES`] bytes of the value.
    pub(crate) prefix: &'a [u8],
}

/// Encodes a small value.
pub(crate) fn encode_inline(value: &[u8]) -> Vec<u8> {
    [&[TAG_INLINE], value].concat()
}

/// Like [`encode_inline`], but appends to a buffer.
pub(crate) fn append_inline(value: &[u8], out: &mut Vec<u8>) {
    out.push(TAG_INLINE);
    out.extend_from_slice(value);
}

/// The encoding of the empty value, which all index rows have.
pub(crate) const EMPTY_INLINE: Bytes = Bytes::from_static(&[TAG_INLINE]);

/// The length of the tag that precedes an inline value.
pub(crate) const INLINE_TAG_BYTES: usize = 1;

/// Encodes the header of a large value.
pub(crate) fn encode_header(id: LargeValueId, value: &[u8]) -> Vec<u8> {
    let prefix = value.get(..INLINE_PREFIX_BYTES).unwrap_or(value);
    let mut out = Vec::with_capacity(HEADER_FIELDS_BYTES + prefix.len());
    out.push(TAG_LARGE);
    out.extend_from_slice(&id.get().to_be_bytes());
    out.extend_from_slice(&(value.len() as u64).to_be_bytes());
    out.extend_from_slice(prefix);
    out
}

/// Parses the bytes that are stored under a key. Returns `None` if the encoding is invalid.
pub(crate) fn decode_value(encoded: &[u8]) -> Option<EncodedValue<'_>> {
    let (tag, rest) = encoded.split_first()?;
    match *tag {
        TAG_INLINE => Some(EncodedValue::Inline(rest)),
        TAG_LARGE => {
            let (id, rest) = rest.split_first_chunk::<8>()?;
            let (len, prefix) = rest.split_first_chunk::<8>()?;
            let len = u64::from_be_bytes(*len);
            let valid_lengths = INLINE_BYTES_MAX as u64 + 1..=VALUE_BYTES_MAX;
            let id = LargeValueId::new(u64::from_be_bytes(*id))?;
            (valid_lengths.contains(&len) && prefix.len() == INLINE_PREFIX_BYTES)
                .then_some(EncodedValue::Large(LargeValueHeader { id, len, prefix }))
        }
        _ => None,
    }
}

/// Returns whether `encoded` is the header of a large value whose length `should_read` rejects.
pub(crate) fn is_declined(encoded: &[u8], should_read: &mut dyn FnMut(usize) -> bool) -> bool {
    matches!(decode_value(encoded), Some(EncodedValue::Large(header))
        if !should_read(usize::try_from(header.len).unwrap_or(usize::MAX)))
}

/// Returns a small value in full, or the prefix of a large value (see [`ValuePart::InlineOrPrefix`]).
pub(crate) fn decode_inline_or_prefix(encoded: &Bytes) -> Result<Bytes, EngineError> {
    let (EncodedValue::Inline(bytes) | EncodedValue::Large(LargeValueHeader { prefix: bytes, .. })) =
        decode_value(encoded).ok_or_else(|| damaged_error("read a value", "invalid value encoding"))?;
    Ok(encoded.slice_ref(bytes))
}

/// Passes the requested `part` of a row to `visit`. If the row has too little of a large value, `read_full_value`
/// supplies it, or returns `None` if the key has been removed in the meantime.
#[inline]
pub(crate) fn visit_encoded(
    key: &[u8],
    encoded: &[u8],
    part: ValuePart,
    visit: Visitor<'_>,
    read_full_value: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
) -> Result<ControlFlow<()>, EngineError> {
    match (decode_value(encoded), part) {
        (None, _) => Err(damaged_error("read a range", "invalid value encoding")),
        (Some(EncodedValue::Inline(value)), _) => Ok(visit(key, value)),
        (
            Some(EncodedValue::Large(header)),
            ValuePart::InlineOrPrefix | ValuePart::Prefix(..=INLINE_PREFIX_BYTES),
        ) => Ok(visit(key, header.prefix)),
        _ => Ok(read_full_value()?.map_or(ControlFlow::Continue(()), |value| visit(key, &value))),
    }
}

/// Returns the key of a chunk. The data chunks are numbered from 1. Chunk 0 stores the value's *owner*: the
/// key under which its header is stored.
pub(crate) fn chunk_key(id: u64, index: u32) -> [u8; 12] {
    let mut key = [0; 12];
    let (id_bytes, index_bytes) = key.split_at_mut(8);
    id_bytes.copy_from_slice(&id.to_be_bytes());
    index_bytes.copy_from_slice(&index.to_be_bytes());
    key
}

/// Splits the key of a chunk into the value's ID and the chunk's index.
pub(crate) fn decode_chunk_key(key: &[u8]) -> Option<(u64, u32)> {
    let (id, index) = key.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*id), u32::from_be_bytes(index.try_into().ok()?)))
}

/// Encodes the contents of chunk 0: the owner's space (keyspace) and key.
pub(crate) fn encode_owner(space: Space, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.len());
    out.push(space.index() as u8);
    out.extend_from_slice(key);
    out
}

/// Decodes the contents of chunk 0.
pub(crate) fn decode_owner(owner: &[u8]) -> Option<(Space, &[u8])> {
    let (space, key) = owner.split_first()?;
    Some((*Space::ALL.get(usize::from(*space))?, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_round_trip() {
        for value in [&b""[..], b"abc"] {
            let encoded = encode_inline(value);
            assert_eq!(decode_value(&encoded), Some(EncodedValue::Inline(value)));
        }
        let value = vec![7; INLINE_BYTES_MAX + 1];
        let id = LargeValueId::new(9).unwrap();
        let expected =
            LargeValueHeader { id, len: value.len() as u64, prefix: &value[..INLINE_PREFIX_BYTES] };
        assert_eq!(decode_value(&encode_header(id, &value)), Some(EncodedValue::Large(expected)));
        assert_eq!(decode_chunk_key(&chunk_key(5, 6)), Some((5, 6)));
        assert_eq!(decode_owner(&encode_owner(Space::KeyIndex, b"k")), Some((Space::KeyIndex, &b"k"[..])));
    }

    #[test]
    fn rejects_invalid_encodings() {
        let value = vec![7; INLINE_BYTES_MAX + 1];
        let valid = encode_header(LargeValueId::new(9).unwrap(), &value);
        assert_eq!(decode_value(b""), None);
        assert_eq!(decode_value(&[2, 0]), None);
        for len in 0..valid.len() {
            assert_eq!(decode_value(&valid[..len]), None, "truncated at {len}");
        }
        let mut oversized = valid.clone();
        oversized[9] = 0xff;
        assert_eq!(decode_value(&oversized), None);
        assert_eq!(decode_owner(&[9, 1]), None);
        assert_eq!(decode_chunk_key(b"short"), None);
    }
}
