//! How a value lies in an engine whose pages hold several values each: a small one as it is, a large
//! one as numbered parts with a head in its place.
//!
//! A page that grows past a bound would be kept in a file of its own that the engine never syncs, and
//! every write to one of its keys would rewrite all of it. Parts keep pages small, whatever the values.

use std::num::NonZeroU64;

use bytes::Bytes;

use crate::engine::{EngineError, INLINE_PREFIX_BYTES, Space, damaged_error};

/// Values up to this many bytes lie in their page.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;
/// A larger value is cut into parts of this many bytes.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;
/// No value is larger, in bytes: a bound on what a damaged head can ask for.
pub(crate) const VALUE_BYTES_MAX: u64 = 4 << 30;

const TAG_INLINE: u8 = 0;
const TAG_CHUNKED: u8 = 1;

/// The number under which a large value's parts lie. Never used twice while an engine is open.
pub(crate) type LargeValueId = NonZeroU64;

/// What stands under a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EncodedValue<'a> {
    /// The value itself.
    Inline(&'a [u8]),
    /// Where the parts of the value are.
    Chunked(LargeValueHeader<'a>),
}

/// A large value's place holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LargeValueHeader<'a> {
    pub(crate) id: LargeValueId,
    /// Of the whole value, in bytes.
    pub(crate) len: u64,
    /// The value's first bytes, [`INLINE_PREFIX_BYTES`] of them.
    pub(crate) prefix: &'a [u8],
}

/// The stored form of a small value, written over what `out` holds.
pub(crate) fn encode_inline(value: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.push(TAG_INLINE);
    out.extend_from_slice(value);
}

/// How many bytes stand before a small value in its stored form.
pub(crate) const INLINE_TAG_BYTES: usize = 1;

/// The stored form of a large value's head.
pub(crate) fn encode_header(id: LargeValueId, value: &[u8]) -> Vec<u8> {
    let prefix = value.get(..INLINE_PREFIX_BYTES).unwrap_or(value);
    let mut out = Vec::with_capacity(17 + prefix.len());
    out.push(TAG_CHUNKED);
    out.extend_from_slice(&id.get().to_be_bytes());
    out.extend_from_slice(&(value.len() as u64).to_be_bytes());
    out.extend_from_slice(prefix);
    out
}

/// What was stored as these bytes; none if nothing is ever stored like that.
pub(crate) fn decode_value(encoded: &[u8]) -> Option<EncodedValue<'_>> {
    let (tag, rest) = encoded.split_first()?;
    match *tag {
        TAG_INLINE => Some(EncodedValue::Inline(rest)),
        TAG_CHUNKED => {
            let (id, rest) = rest.split_first_chunk::<8>()?;
            let (len, prefix) = rest.split_first_chunk::<8>()?;
            let len = u64::from_be_bytes(*len);
            let valid_lengths = INLINE_BYTES_MAX as u64 + 1..=VALUE_BYTES_MAX;
            let id = LargeValueId::new(u64::from_be_bytes(*id))?;
            (valid_lengths.contains(&len) && prefix.len() == INLINE_PREFIX_BYTES)
                .then_some(EncodedValue::Chunked(LargeValueHeader { id, len, prefix }))
        }
        _ => None,
    }
}

/// [`crate::Part::Small`] of the value that was stored as these bytes.
pub(crate) fn decode_small(encoded: &Bytes) -> Result<Bytes, EngineError> {
    let (EncodedValue::Inline(bytes) | EncodedValue::Chunked(LargeValueHeader { prefix: bytes, .. })) =
        decode_value(encoded).ok_or_else(|| damaged_error("read a value", "no stored form"))?;
    Ok(encoded.slice_ref(bytes))
}

/// The key of a part. Part 0 says whose the parts are; the value's bytes follow from part 1 on.
pub(crate) fn chunk_key(id: u64, index: u32) -> [u8; 12] {
    let mut key = [0; 12];
    let (high, low) = key.split_at_mut(8);
    high.copy_from_slice(&id.to_be_bytes());
    low.copy_from_slice(&index.to_be_bytes());
    key
}

/// The id and the number in a part's key.
pub(crate) fn decode_chunk_key(key: &[u8]) -> Option<(u64, u32)> {
    let (id, index) = key.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*id), u32::from_be_bytes(index.try_into().ok()?)))
}

/// How many parts a value of this length has, part 0 not counted.
pub(crate) fn chunk_count(len: u64) -> u32 {
    u32::try_from(len.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
}

/// What part 0 holds: under which key of which space the head stands.
pub(crate) fn encode_owner(space: Space, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.len());
    out.push(space.index() as u8);
    out.extend_from_slice(key);
    out
}

/// The space and the key in a part 0.
pub(crate) fn decode_owner(owner: &[u8]) -> Option<(Space, &[u8])> {
    let (space, key) = owner.split_first()?;
    Some((*Space::ALL.get(usize::from(*space))?, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_round_trip() {
        let mut encoded = b"left over".to_vec();
        for value in [&b""[..], b"abc"] {
            encode_inline(value, &mut encoded);
            assert_eq!(decode_value(&encoded), Some(EncodedValue::Inline(value)));
        }
        let value = vec![7; INLINE_BYTES_MAX + 1];
        let id = LargeValueId::new(9).unwrap();
        let expected =
            LargeValueHeader { id, len: value.len() as u64, prefix: &value[..INLINE_PREFIX_BYTES] };
        assert_eq!(decode_value(&encode_header(id, &value)), Some(EncodedValue::Chunked(expected)));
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
            assert_eq!(decode_value(&valid[..len]), None, "cut at {len}");
        }
        let mut oversized = valid.clone();
        oversized[9] = 0xff;
        assert_eq!(decode_value(&oversized), None);
        assert_eq!(decode_owner(&[9, 1]), None);
        assert_eq!(decode_chunk_key(b"short"), None);
    }
}
