//! Encodes entries for the storage engine. An *engine key* is the key's token (hash position) followed by the
//! key. A *record* is a fixed-size header followed by the encoded entry.
//!
//! The header contains a *digest*, a keyed hash of the key and the whole entry, so every full read verifies
//! the record. The header can also be read alone, which is enough to compare token ranges with a peer.
//!
//! The store writes format 2, and reads both formats. Byte 24 tells them apart: it is the version, 1, or the
//! flags of the compact encoding, whose highest bit is set.
//!
//! ```text
//! format 2  digest (16) | entry as in `model::compact`
//! format 1  digest (16) | GC time (8) | entry as in `model::stored`
//! ```

use std::ops::Bound;

use model::{DigestKey, Entry, Expiry, Hlc, Key, compact, stored};

use super::GcCursor;
use crate::engine::RowKey;

pub(super) const DIGEST_BYTES: usize = 16;
/// The number of leading bytes that [`decode_header`] needs.
pub(crate) const HEADER_BYTES: usize = DIGEST_BYTES + compact::HEADER_BYTES;
/// The position of the entry in a record of format 1.
const FORMAT_1_ENTRY_OFFSET: usize = DIGEST_BYTES + 8;
/// The GC time that format 1 stores for a live entry, which is never garbage-collected.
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
    /// See [`Entry::is_live`].
    pub(crate) is_live: bool,
}

impl RecordHeader {
    pub(super) fn new(entry: &Entry, digest: u128) -> RecordHeader {
        RecordHeader { digest, gc_time: tombstone_gc_time(entry), is_live: entry.is_live() }
    }

    /// Returns whether the record is a tombstone that garbage collection has removed from the Merkle tree.
    pub(crate) fn is_collected(&self, engine_key: &[u8], gc_cursor: &GcCursor) -> bool {
        self.gc_time.is_some_and(|time| gc_cursor.has_passed(time, engine_key))
    }
}

/// Returns the newest timestamp in a tombstone's causal context, or `None` if the entry is not a tombstone.
/// The tombstone is garbage-collected once every member has every write up to this time.
pub(super) fn tombstone_gc_time(entry: &Entry) -> Option<Hlc> {
    entry.is_tombstone().then(|| gc_time_for(entry.context().max_timestamp()))
}

fn gc_time_for(newest: Hlc) -> Hlc {
    newest.min(Hlc::from_u64(NO_GC_TIME - 1))
}

/// Builds the engine key of an entry. Engine keys sort by token and then by key.
pub(crate) fn engine_key(token: u64, key: &[u8]) -> RowKey {
    let mut engine_key = RowKey::with_capacity(size_of::<u64>() + key.len());
    engine_key.extend_from_slice_copy(&token.to_be_bytes());
    engine_key.extend_from_slice_copy(key);
    engine_key
}

/// Splits an engine key into its token and key, without validating them.
pub(crate) fn split_engine_key(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (token, key) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*token), key))
}

pub(crate) fn encode(entry: &Entry, digest: u128) -> Vec<u8> {
    let mut record = Vec::with_capacity(entry.estimated_size());
    encode_into(entry, digest, &mut record);
    record
}

/// Returns the number of bytes that an entry adds to the tallies of its prefixes.
#[must_use]
pub fn stored_bytes(key: &Key, entry: &Entry) -> u64 {
    if entry.is_blank() {
        return 0;
    }
    (size_of::<u64>() + key.as_bytes().len() + encode(entry, 0).len()) as u64
}

pub(super) fn encode_into(entry: &Entry, digest: u128, out: &mut Vec<u8>) {
    out.extend_from_slice(&digest.to_be_bytes());
    compact::encode_into(entry, out);
}

/// Splits a record into its fields without verifying it. Returns `None` if it is incomplete or has format 1.
pub(super) fn parse(record: &[u8]) -> Option<compact::EntryFields<compact::SiblingFields<'_>>> {
    compact::parse(record.get(DIGEST_BYTES..)?).ok()
}

/// Decodes a record that [`encode_into`] has just produced, without verifying its digest.
pub(super) fn decode_trusted(record: &[u8]) -> Option<Entry> {
    compact::decode(record.get(DIGEST_BYTES..)?).ok()
}

/// Decodes only the header of a record.
pub(crate) fn decode_header(record: &[u8]) -> Option<RecordHeader> {
    let (digest, rest) = record.split_first_chunk::<DIGEST_BYTES>()?;
    let compact_header = compact::decode_header(rest);
    let gc_time = match compact_header {
        Some(header) => (!header.has_siblings()).then(|| gc_time_for(header.newest)),
        None => Some(u64::from_be_bytes(*rest.first_chunk()?))
            .filter(|time| *time != NO_GC_TIME)
            .map(Hlc::from_u64),
    };
    let is_live = compact_header.map_or(gc_time.is_none(), compact::Header::is_live);
    Some(RecordHeader { digest: u128::from_be_bytes(*digest), gc_time, is_live })
}

/// Returns the newest timestamp in the header of a record of format 2.
pub(crate) fn newest_timestamp(record: &[u8]) -> Option<Hlc> {
    Some(compact::decode_header(record.get(DIGEST_BYTES..)?)?.newest)
}

/// Returns when the last value of a record expires, if its first bytes show that it has one and suffice for that time.
pub(super) fn last_expiry(record: &[u8]) -> Option<Expiry> {
    let encoding = record.get(DIGEST_BYTES..)?;
    let header = compact::decode_header(encoding).filter(|header| header.is_live())?;
    if header.has_expiry() { compact::decode_sole_expiry(encoding) } else { Some(Expiry::NEVER) }
}

/// Decodes and verifies a record. Returns its digest and entry, or a description of the damage.
pub(crate) fn decode(key: &Key, record: &[u8], digest_key: &DigestKey) -> Result<(u128, Entry), String> {
    let header = decode_header(record).ok_or("it is truncated")?;
    let entry = match record.get(DIGEST_BYTES..).filter(|body| compact::decode_header(body).is_some()) {
        Some(body) => compact::decode(body),
        None => stored::decode(record.get(FORMAT_1_ENTRY_OFFSET..).unwrap_or_default()),
    };
    let entry = entry.map_err(|error| error.to_string())?;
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
