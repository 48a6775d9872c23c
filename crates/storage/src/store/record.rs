//! How an entry lies in the engine: its key, and a head before its stored form.
//!
//! The head's digest covers the key and all of the entry, so it proves the record whole at every read. The head can be
//! read without the rest: it has all that a search over a token range needs.

use std::ops::Bound;

use model::{DigestKey, Entry, Hlc, Key, stored};

use super::GcCursor;

/// Of a record's head: the entry's digest (16), and when it leaves the tree (8), both big endian.
pub(crate) const HEADER_BYTES: usize = 24;
/// Stands for an entry with siblings, which does not leave.
const NO_GC_TIME: u64 = u64::MAX;
/// What is wrong with a record that is well formed, but was changed or was written with another digest key.
pub(super) const DIGEST_MISMATCH: &str = "it does not match its digest";

/// What stands before an entry's stored form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) digest: u128,
    /// See [`tombstone_gc_time`].
    pub(crate) gc_time: Option<Hlc>,
}

impl RecordHeader {
    /// Whether it is of a tombstone under this engine key that has left the tree.
    pub(crate) fn is_collected(&self, engine_key: &[u8], gc_cursor: &GcCursor) -> bool {
        self.gc_time.is_some_and(|time| gc_cursor.has_passed(time, engine_key))
    }
}

/// Of a tombstone, the newest dot that it has seen: at a watermark there or above it leaves the tree. None of an entry
/// with siblings.
pub(super) fn tombstone_gc_time(entry: &Entry) -> Option<Hlc> {
    entry.is_tombstone().then(|| entry.context().max_timestamp().min(Hlc::from_u64(NO_GC_TIME - 1)))
}

/// Token order, then key order.
pub(crate) fn engine_key(token: u64, key: &[u8]) -> Box<[u8]> {
    [&token.to_be_bytes()[..], key].concat().into()
}

/// The token and the key in an engine's key.
pub(crate) fn split_engine_key(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (token, key) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*token), key))
}

pub(crate) fn encode(entry: &Entry, digest: u128) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEADER_BYTES + entry.estimated_size());
    record.extend_from_slice(&digest.to_be_bytes());
    record.extend_from_slice(&tombstone_gc_time(entry).map_or(NO_GC_TIME, Hlc::as_u64).to_be_bytes());
    stored::encode_into(entry, &mut record);
    record
}

/// The head alone.
pub(crate) fn decode_header(record: &[u8]) -> Option<RecordHeader> {
    let (digest, rest) = record.split_first_chunk::<16>()?;
    let gc_time = u64::from_be_bytes(*rest.first_chunk::<8>()?);
    Some(RecordHeader {
        digest: u128::from_be_bytes(*digest),
        gc_time: (gc_time != NO_GC_TIME).then_some(Hlc::from_u64(gc_time)),
    })
}

/// The digest and the entry, or what is wrong with the record.
pub(crate) fn decode(key: &Key, record: &[u8], digest_key: &DigestKey) -> Result<(u128, Entry), String> {
    let (Some(header), Some(body)) = (decode_header(record), record.get(HEADER_BYTES..)) else {
        return Err("it is cut short".to_owned());
    };
    let entry = stored::decode(body).map_err(|error| error.to_string())?;
    if entry.digest(key, digest_key) != header.digest {
        return Err(DIGEST_MISMATCH.to_owned());
    }
    if tombstone_gc_time(&entry) != header.gc_time {
        return Err("its head says another time than its context".to_owned());
    }
    Ok((header.digest, entry))
}

/// The token and the key of an entry found in a scan, or what is wrong with it.
pub(crate) fn decode_engine_key(bytes: &[u8]) -> Result<(u64, Key), String> {
    let (token, key) = split_engine_key(bytes).ok_or("its key is cut short")?;
    let key = Key::new(key.to_vec()).map_err(|error| error.to_string())?;
    if key.token().0 == token {
        Ok((token, key))
    } else {
        Err(format!("it stands at the token of another key than {key}"))
    }
}

/// The first key that a token can have.
pub(crate) fn token_lower_bound(token: u64) -> [u8; 8] {
    token.to_be_bytes()
}

/// A bound behind the last key that a token can have.
pub(crate) fn token_upper_bound(token: u64, buf: &mut [u8; 8]) -> Bound<&[u8]> {
    match token.checked_add(1) {
        Some(next) => {
            *buf = next.to_be_bytes();
            Bound::Excluded(&buf[..])
        }
        None => Bound::Unbounded,
    }
}
