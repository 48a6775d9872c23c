//! The canonical encoding of entries, which is the input to their hashes. It is written by hand so that a
//! change in a serialization library cannot change the root hash of the Merkle tree.
//!
//! Integers are big-endian. Variable-length fields are length-prefixed, so distinct values have distinct
//! encodings. Numbers in parentheses below are sizes in bytes. A *dot* is the unique ID of a write. An
//! entry's *maximum expiry* is the latest expiry of any write that the entry has seen.
//!
//! Any change to the encoding requires a new `VERSION`. A cluster may use that version only once every member
//! supports it. Otherwise, identical entries would have different digests on different members.

use crate::{Context, DigestKey, Dot, Entry, Expiry, Extension, Hash, Key};

/// The version of the encodings in this module. It is the first byte of a hash input.
pub const VERSION: u8 = 1;
/// The version for the hash of an extended sibling.
const EXTENDED_VERSION: u8 = 2;

fn write_dot(out: &mut Vec<u8>, dot: Dot) {
    out.extend_from_slice(&dot.hlc.as_u64().to_be_bytes());
    out.extend_from_slice(&dot.writer.0.to_be_bytes());
}

/// Appends the encoding of a causal context: its floor (8), the length of its version vector (4), and each
/// writer (8) with its timestamp (8), sorted by writer. The floor is a timestamp: the context includes every
/// write up to that time, from any writer.
pub fn write_context(out: &mut Vec<u8>, context: &Context) {
    out.extend_from_slice(&context.floor().as_u64().to_be_bytes());
    out.extend_from_slice(&(context.writer_count() as u32).to_be_bytes());
    for Dot { hlc, writer } in context.latest_dots() {
        out.extend_from_slice(&writer.0.to_be_bytes());
        out.extend_from_slice(&hlc.as_u64().to_be_bytes());
    }
}

/// Returns the BLAKE3 hash of a sibling. The input is the version (1), dot (16), expiry (8), content type and
/// value. An absent content type is encoded as the byte 0. A present one is encoded as the byte 1, its length
/// (4) and its bytes. The value comes last and has no length prefix. For an extended sibling, the version is 2,
/// and the extension (9) follows it.
pub fn sibling_hash(
    dot: Dot,
    value: &[u8],
    content_type: Option<&str>,
    expiry: Expiry,
    extension: Extension,
) -> Hash {
    // One call for a contiguous input is faster than two updates of a hasher, so a small value is copied.
    const COPIED_VALUE_BYTES_MAX: usize = 512;
    let copied_value = Some(value).filter(|value| value.len() <= COPIED_VALUE_BYTES_MAX);
    let mut header = Vec::with_capacity(64 + copied_value.map_or(0, <[u8]>::len));
    if extension.is_empty() {
        header.push(VERSION);
    } else {
        header.push(EXTENDED_VERSION);
        header.extend_from_slice(&extension.to_bytes());
    }
    write_dot(&mut header, dot);
    header.extend_from_slice(&expiry.as_u64().to_be_bytes());
    match content_type {
        None => header.push(0),
        Some(text) => {
            header.push(1);
            header.extend_from_slice(&(text.len() as u32).to_be_bytes());
            header.extend_from_slice(text.as_bytes());
        }
    }
    if let Some(value) = copied_value {
        header.extend_from_slice(value);
        return Hash(*blake3::hash(&header).as_bytes());
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(&header);
    hasher.update(value);
    Hash(*hasher.finalize().as_bytes())
}

/// Encodes an entry with its key: the version (1), key length (2), key, context, maximum expiry (8), number
/// of siblings (4), and the dot (16) and hash (32) of each sibling, sorted by dot.
pub fn encode_entry(key: &Key, entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(80 + key.as_bytes().len() + 48 * entry.siblings().len());
    out.push(VERSION);
    out.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
    out.extend_from_slice(key.as_bytes());
    write_context(&mut out, entry.context());
    out.extend_from_slice(&entry.max_expiry().as_u64().to_be_bytes());
    out.extend_from_slice(&(entry.siblings().len() as u32).to_be_bytes());
    for sibling in entry.siblings() {
        write_dot(&mut out, sibling.dot());
        out.extend_from_slice(&sibling.hash().0);
    }
    out
}

/// Returns an entry's digest in the Merkle tree: the first 128 bits (little-endian) of the BLAKE3 hash of
/// [`encode_entry`], keyed with the cluster's digest key.
pub fn digest(key: &Key, entry: &Entry, digest_key: &DigestKey) -> u128 {
    let hash = blake3::keyed_hash(&digest_key.0, &encode_entry(key, entry));
    hash.as_bytes().iter().take(16).rev().fold(0, |acc, byte| (acc << 8) | u128::from(*byte))
}
