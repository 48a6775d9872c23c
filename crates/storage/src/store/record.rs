//! Encodes entries for the storage engine. An *engine key* is the key's token (hash position) followed by the
//! key. A *record* is a fixed-size header followed by the encoded entry.
//!
//! The header contains a *digest*, a keyed hash of the key and the whole entry, so every full read verifies
//! the record. The header can also be read alone, which is enough to compare token ranges with a peer.

use std::ops::Bound;

use model::{DigestKey, Entry, Hlc, Key, stored};

use super::GcCursor;

/// The size of a record header: the entry's digest (16 bytes) and its GC time (8 bytes), both big-endian. The
/// GC time determines when a tombstone can be garbage-collected.
pub(crate) const HEADER_BYTES: usize = 24;
/// The GC time that is stored for a live entry, which is never garbage-collected.
const NO_GC_TIME: u64 = u64::MAX;
/// The error for a well-formed record that was modified or was written with a different digest key. In this
/// module's errors, "it" is the record, which the caller names.
pub(super) const DIGEST_MISMATCH: &str = "it does not match its digest";

/// The header that precedes the encoded entry in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) digest: u128,
    /// See [`tombstone_gc_time`].
    pub(crate) gc_time: Option<Hlc>,
}

impl RecordHeader {
    /// Returns whether the record is a tombstone that garbage collection has removed from the Merkle tree.
    pub(crate) fn is_collected(&self, engine_key: &[u8], gc_cursor: &GcCursor) -> bool {
        self.gc_time.is_some_and(|time| gc_cursor.has_passed(time, engine_key))
    }
}

/// Returns the newest timestamp in a tombstone's causal context, or `None` if the entry is not a tombstone.
/// The tombstone is garbage-collected once every member has every write up to this time.
pub(super) fn tombstone_gc_time(entry: &Entry) -> Option<Hlc> {
    entry.is_tombstone().then(|| entry.context().max_timestamp().min(Hlc::from_u64(NO_GC_TIME - 1)))
}

/// Builds the engine key of an entry. Engine keys sort by token and then by key.
pub(crate) fn engine_key(token: u64, key: &[u8]) -> Box<[u8]> {
    [&token.to_be_bytes()[..], key].concat().into()
}

/// Splits an engine key into its token and key, without validating them.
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

/// Decodes only the header of a record.
pub(crate) fn decode_header(record: &[u8]) -> Option<RecordHeader> {
    let (digest, rest) = record.split_first_chunk::<16>()?;
    let gc_time = u64::from_be_bytes(*rest.first_chunk::<8>()?);
    Some(RecordHeader {
        digest: u128::from_be_bytes(*digest),
        gc_time: (gc_time != NO_GC_TIME).then_some(Hlc::from_u64(gc_time)),
    })
}

/// Decodes and verifies a record. Returns its digest and entry, or a description of the damage.
pub(crate) fn decode(key: &Key, record: &[u8], digest_key: &DigestKey) -> Result<(u128, Entry), String> {
    let (Some(header), Some(body)) = (decode_header(record), record.get(HEADER_BYTES..)) else {
        return Err("it is truncated".to_owned());
    };
    let entry = stored::decode(body).map_err(|error| error.to_string())?;
    if entry.digest(key, digest_key) != header.digest {
        return Err(DIGEST_MISMATCH.to_owned());
    }
    if tombstone_gc_time(&entry) != header.gc_time {
        return Err("the GC time in its header does not match its causal context".to_owned());
    }
    Ok((header.digest, entry))
}

/// Decodes an engine key and checks that its token matches its key. The error describes the damage.
pub(crate) fn decode_engine_key(bytes: &[u8]) -> Result<(u64, Key), String> {
    let (token, key) = split_engine_key(bytes).ok_or("its key is truncated")?;
    let key = Key::new(key.to_vec()).map_err(|error| error.to_string())?;
    if key.token().0 == token {
        Ok((token, key))
    } else {
        Err(format!("its token does not match its key {key}"))
    }
}

/// Returns the inclusive lower bound of the engine keys with this token.
pub(crate) fn token_lower_bound(token: u64) -> [u8; 8] {
    token.to_be_bytes()
}

/// Returns an upper bound that includes all engine keys with this token.
pub(crate) fn token_upper_bound(token: u64, buf: &mut [u8; 8]) -> Bound<&[u8]> {
    match token.checked_add(1) {
        Some(next) => {
            *buf = next.to_be_bytes();
            Bound::Excluded(&buf[..])
        }
        None => Bound::Unbounded,
    }
}
