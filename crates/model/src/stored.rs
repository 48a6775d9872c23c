//! The self-verifying encoding of an entry: a version byte, followed by the entry's fields in bincode's standard
//! format. Exports, quarantine files and the store's records of format 1 use it. The store writes its records in
//! the [`compact`](crate::compact) encoding.
//!
//! An entry starts with its causal context, which consists of a version vector and a *floor* (a timestamp up
//! to which the writes of all writers count as seen).
//!
//! The codec is written by hand because serde would process each hash one byte at a time.
//! A test checks that its output matches bincode's, for entries without extended siblings.
//!
//! In the layout below, `*` marks repetition and `|` separates alternatives. Every number is a bincode varint.
//! `max expiry` is the latest expiry of any write that the entry has seen, including replaced writes.
//!
//! ```text
//! entry    floor, writer count, (writer, timestamp)*, sibling count, sibling*, max expiry
//! sibling  timestamp, writer, value length, value, attributes (see `codec`), expiry, hash (32 bytes)
//! ```

use bytes::Bytes;
use thiserror::Error;

use crate::codec::{Reader, corrupt, write_attributes, write_bytes, write_varint};
use crate::{Context, Dot, Entry, Expiry, Hash, Sibling, WriterId};

/// The version of the encoding, which is stored in its first byte.
pub const VERSION: u8 = 1;

/// The maximum size of an encoded entry accepted from a file or a peer, in bytes. It guards against corrupt
/// lengths. A coordinator allows at most 64 siblings of 16 MiB, or 1 GiB in total. The limit is twice that,
/// because merging concurrent writes can produce a larger entry.
pub const BYTES_MAX: usize = 2 << 30;

/// The error returned when bytes are not a valid encoded entry.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EntryDecodeError {
    /// The input is empty.
    #[error("the record is empty")]
    Empty,
    /// The record has an unknown format version.
    #[error("the record has format version {0}, but this binary reads version {VERSION}")]
    UnsupportedVersion(u8),
    /// The record cannot be parsed, is inconsistent, or does not match its hashes.
    #[error("the record is damaged: {0}")]
    Corrupt(String),
}

/// Encodes an entry.
pub fn encode(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry.estimated_size() + 16);
    out.push(VERSION);
    write_varint(entry.context().floor().as_u64(), &mut out);
    write_varint(entry.context().writer_count() as u64, &mut out);
    for Dot { hlc, writer } in entry.context().latest_dots() {
        write_varint(writer.0, &mut out);
        write_varint(hlc.as_u64(), &mut out);
    }
    write_varint(entry.siblings().len() as u64, &mut out);
    for sibling in entry.siblings() {
        write_varint(sibling.dot().hlc.as_u64(), &mut out);
        write_varint(sibling.dot().writer.0, &mut out);
        write_bytes(sibling.value(), &mut out);
        write_attributes(sibling.extension(), sibling.content_type(), &mut out);
        write_varint(sibling.expiry().as_u64(), &mut out);
        out.extend_from_slice(&sibling.hash().0);
    }
    write_varint(entry.max_expiry().as_u64(), &mut out);
    out
}

/// Decodes an entry and verifies each sibling against its hash.
pub fn decode(bytes: &[u8]) -> Result<Entry, EntryDecodeError> {
    let (version, body) = bytes.split_first().ok_or(EntryDecodeError::Empty)?;
    if *version != VERSION {
        return Err(EntryDecodeError::UnsupportedVersion(*version));
    }
    let mut reader = Reader(body);
    let entry = read_entry(&mut reader)?;
    reader.finish()?;
    Ok(entry)
}

fn read_entry(reader: &mut Reader<'_>) -> Result<Entry, EntryDecodeError> {
    let mut context = Context::default();
    context.raise_floor(reader.read_hlc()?);
    for _ in 0..reader.read_varint()? {
        context.insert(Dot { writer: WriterId(reader.read_varint()?), hlc: reader.read_hlc()? });
    }
    let sibling_count = reader.read_varint()?;
    // The count may be corrupt, so preallocate only for the common case of one sibling.
    let mut siblings = Vec::with_capacity(sibling_count.min(1) as usize);
    for _ in 0..sibling_count {
        siblings.push(read_sibling(reader)?);
    }
    Entry::from_parts(context, siblings, Expiry::at(reader.read_hlc()?)).map_err(corrupt)
}

fn read_sibling(reader: &mut Reader<'_>) -> Result<Sibling, EntryDecodeError> {
    // A dot is the ID of the write that created the sibling.
    let dot = Dot { hlc: reader.read_hlc()?, writer: WriterId(reader.read_varint()?) };
    let value = Bytes::copy_from_slice(reader.read_bytes()?);
    let (extension, content_type) = reader.read_attributes()?;
    let (expiry, hash) = (Expiry::at(reader.read_hlc()?), Hash(reader.read_array()?));
    Sibling::from_fields(dot, value, content_type.map(str::to_owned), expiry, extension)
        .and_then(|sibling| sibling.verified(hash))
        .map_err(corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hlc;

    #[test]
    fn encoding_matches_bincode_at_every_varint_width() {
        let mut entry = Entry::default();
        entry.raise_floor(Hlc::from_u64(7));
        for number in [8, 250, 251, 0xffff, 0x1_0000, 0xffff_ffff, 1 << 32, u64::MAX] {
            let dot = Dot { hlc: Hlc::from_u64(number), writer: WriterId(number) };
            let value = vec![1; number as usize % 70_000].into();
            let content_type = (number % 2 == 0).then(|| "text/ä".to_owned());
            entry.write(
                &Context::default(),
                dot,
                Some(Sibling::new(dot, value, content_type, Expiry::at(dot.hlc))),
            );
            let encoded =
                bincode::serde::encode_to_vec((VERSION, &entry), bincode::config::standard()).unwrap();
            assert!(encode(&entry) == encoded && decode(&encoded).as_ref() == Ok(&entry), "{number}");
        }
    }

    #[test]
    fn rejects_value_length_beyond_end_of_record() {
        let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
        let mut entry = Entry::default();
        let value = b"abc".as_slice().into();
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
        let encoded = encode(&entry);
        assert_eq!(decode(&encoded), Ok(entry));
        let length_offset = encoded.windows(4).position(|window| window == b"\x03abc").unwrap();
        // A length above 65,535 is encoded as 252 followed by four bytes.
        let huge_length = [&[252], &(1_u32 << 30).to_le_bytes()[..]].concat();
        let forged = [&encoded[..length_offset], &huge_length, &encoded[length_offset + 1..]].concat();
        let error = decode(&forged).unwrap_err().to_string();
        assert!(error.contains("truncated"), "{error}");
    }
}
