//! The canonical encoding of entries, which is the input to their hashes. It is written by hand so that a
//! change in a serialization library cannot change the root hash of the Merkle tree.
//!
//! Integers are big-endian. Variable-length fields are length-prefixed, so distinct values have distinct
//! encodings. Numbers in parentheses below are sizes in bytes. A *dot* is the unique ID of a write. An
//! entry's *maximum expiry* is the latest expiry of any write that the entry has seen.
//!
//! Any change to the encoding requires a new `VERSION`. A cluster may use that version only once every member
//! supports it. Otherwise, identical entries would have different digests on different members.

use std::cell::Cell;

use crate::{Context, DigestKey, Dot, Entry, Expiry, Extension, Hash, Key};

/// The version of the encodings in this module. It is the first byte of a hash input.
pub const VERSION: u8 = 1;
/// The version for the hash of an extended sibling.
const EXTENDED_VERSION: u8 = 2;

thread_local! {
    /// Holds the input of a hash. Every read and write computes at least two hashes, so the allocation is reused.
    static HASH_INPUT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Lends an empty buffer to `hash`.
fn with_hash_input<T>(hash: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let mut input = HASH_INPUT.take();
    input.clear();
    let result = hash(&mut input);
    HASH_INPUT.set(input);
    result
}

/// Returns the BLAKE3 hash of the header that `write_header` appends, followed by `body`.
fn hash_with_header(write_header: impl FnOnce(&mut Vec<u8>), body: &[u8]) -> blake3::Hash {
    // BLAKE3 hashes up to 16 chunks of 1 KiB in parallel, but only from an aligned position. After a short header it would
    // work up to that width one power of two at a time, which costs much more than copying the start of the body.
    const ALIGNMENT: usize = 16 << 10;
    with_hash_input(|input| {
        write_header(input);
        let (start, rest) = body.split_at(ALIGNMENT.saturating_sub(input.len()).min(body.len()));
        input.extend_from_slice(start);
        if rest.is_empty() {
            blake3::hash(input)
        } else {
            blake3::Hasher::new().update(input).update(rest).finalize()
        }
    })
}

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
    let hash =
        hash_with_header(|header| write_sibling_header(header, dot, content_type, expiry, extension), value);
    Hash(*hash.as_bytes())
}

fn write_sibling_header(
    header: &mut Vec<u8>,
    dot: Dot,
    content_type: Option<&str>,
    expiry: Expiry,
    extension: Extension,
) {
    if extension.is_empty() {
        header.push(VERSION);
    } else {
        header.push(EXTENDED_VERSION);
        header.extend_from_slice(&extension.to_bytes());
    }
    write_dot(header, dot);
    header.extend_from_slice(&expiry.as_u64().to_be_bytes());
    match content_type {
        None => header.push(0),
        Some(text) => {
            header.push(1);
            header.extend_from_slice(&(text.len() as u32).to_be_bytes());
            header.extend_from_slice(text.as_bytes());
        }
    }
}

/// Encodes an entry with its key: the version (1), key length (2), key, context, maximum expiry (8), number
/// of siblings (4), and the dot (16) and hash (32) of each sibling, sorted by dot.
pub fn encode_entry(key: &Key, entry: &Entry) -> Vec<u8> {
    let mut out = Vec::new();
    write_entry(&mut out, key, entry);
    out
}

fn write_entry(out: &mut Vec<u8>, key: &Key, entry: &Entry) {
    out.push(VERSION);
    out.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
    out.extend_from_slice(key.as_bytes());
    write_context(out, entry.context());
    out.extend_from_slice(&entry.max_expiry().as_u64().to_be_bytes());
    out.extend_from_slice(&(entry.siblings().len() as u32).to_be_bytes());
    for sibling in entry.siblings() {
        write_dot(out, sibling.dot());
        out.extend_from_slice(&sibling.hash().0);
    }
}

/// Returns an entry's digest in the Merkle tree: the first 128 bits (little-endian) of the BLAKE3 hash of
/// [`encode_entry`], keyed with the cluster's digest key.
pub fn digest(key: &Key, entry: &Entry, digest_key: &DigestKey) -> u128 {
    let hash = with_hash_input(|input| {
        write_entry(input, key, entry);
        blake3::keyed_hash(&digest_key.0, input)
    });
    hash.as_bytes().iter().take(16).rev().fold(0, |acc, byte| (acc << 8) | u128::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_covers_header_and_body_at_any_length() {
        let bytes: Vec<u8> = (0..40_000_u32).map(|number| (number % 251) as u8).collect();
        for length in [26, 1_024, 16_383, 16_384, 16_385, 40_000] {
            let (header, body) = bytes[..length].split_at(26);
            let hash = hash_with_header(|input| input.extend_from_slice(header), body);
            assert_eq!(hash, blake3::hash(&bytes[..length]), "{length}");
        }
    }
}
