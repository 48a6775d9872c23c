//! The on-disk encoding of an entry: a version byte, followed by the entry's fields in bincode's standard
//! format. On disk, the store puts a header before this encoding. The two together are a *record*.
//! The errors in this module refer to the record, although only the entry's part of it is decoded here.
//!
//! An entry starts with its causal context, which consists of a version vector and a *floor* (a timestamp up
//! to which the writes of all writers count as seen).
//!
//! The codec is written by hand because every read and write of a record uses it, and serde would process
//! each hash one byte at a time. A test checks that its output matches bincode's.
//!
//! In the layout below, `*` marks repetition and `|` separates alternatives. Every number is a varint.
//! `max expiry` is the latest expiry of any write that the entry has seen, including replaced writes.
//!
//! ```text
//! entry    floor, writer count, (writer, timestamp)*, sibling count, sibling*, max expiry
//! sibling  timestamp, writer, value length, value, 0 | (1, length, content type), expiry, hash (32 bytes)
//! varint   one byte up to 250; otherwise 251, 252 or 253, followed by 2, 4 or 8 little-endian bytes
//! ```

use bytes::Bytes;
use thiserror::Error;

use crate::{Context, Dot, Entry, Expiry, Hash, Hlc, Sibling, WriterId};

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

/// Encodes an entry for storage.
pub fn encode(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry.estimated_size() + 16);
    encode_into(entry, &mut out);
    out
}

/// Appends the encoding of an entry to `out`.
pub fn encode_into(entry: &Entry, out: &mut Vec<u8>) {
    out.push(VERSION);
    write_varint(entry.context().floor().as_u64(), out);
    write_varint(entry.context().writer_count() as u64, out);
    for (writer, hlc) in entry.context().versions() {
        write_varint(writer.0, out);
        write_varint(hlc.as_u64(), out);
    }
    write_varint(entry.siblings().len() as u64, out);
    for sibling in entry.siblings() {
        write_varint(sibling.dot().hlc.as_u64(), out);
        write_varint(sibling.dot().writer.0, out);
        write_bytes(sibling.value(), out);
        out.push(u8::from(sibling.content_type().is_some()));
        if let Some(text) = sibling.content_type() {
            write_bytes(text.as_bytes(), out);
        }
        write_varint(sibling.expiry().as_u64(), out);
        out.extend_from_slice(&sibling.hash().0);
    }
    write_varint(entry.max_expiry().as_u64(), out);
}

fn write_varint(number: u64, out: &mut Vec<u8>) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    match number {
        0..=250 => out.push(a),
        251..=0xffff => out.extend_from_slice(&[251, a, b]),
        0x1_0000..=0xffff_ffff => out.extend_from_slice(&[252, a, b, c, d]),
        _ => out.extend_from_slice(&[253, a, b, c, d, e, f, g, h]),
    }
}

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Decodes an entry and verifies each sibling against its hash.
pub fn decode(bytes: &[u8]) -> Result<Entry, EntryDecodeError> {
    let (version, body) = bytes.split_first().ok_or(EntryDecodeError::Empty)?;
    if *version != VERSION {
        return Err(EntryDecodeError::UnsupportedVersion(*version));
    }
    let mut reader = Reader(body);
    let entry = reader.read_entry()?;
    match reader.0.len() {
        0 => Ok(entry),
        trailing => Err(corrupt(format!("{trailing} trailing bytes"))),
    }
}

#[cold]
fn corrupt(reason: impl ToString) -> EntryDecodeError {
    EntryDecodeError::Corrupt(reason.to_string())
}

/// A cursor over the remaining input. It allocates only for bytes that are present, so a corrupt length
/// cannot exhaust memory.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn read_entry(&mut self) -> Result<Entry, EntryDecodeError> {
        let mut context = Context::default();
        context.raise_floor(self.read_hlc()?);
        for _ in 0..self.read_varint()? {
            context.insert(Dot { writer: WriterId(self.read_varint()?), hlc: self.read_hlc()? });
        }
        let sibling_count = self.read_varint()?;
        // The count may be corrupt, so preallocate only for the common case of one sibling.
        let mut siblings = Vec::with_capacity(sibling_count.min(1) as usize);
        for _ in 0..sibling_count {
            siblings.push(self.read_sibling()?);
        }
        Entry::from_parts(context, siblings, Expiry::at(self.read_hlc()?)).map_err(corrupt)
    }

    fn read_sibling(&mut self) -> Result<Sibling, EntryDecodeError> {
        // A dot is the ID of the write that created the sibling.
        let dot = Dot { hlc: self.read_hlc()?, writer: WriterId(self.read_varint()?) };
        let value = Bytes::copy_from_slice(self.read_bytes()?);
        let content_type = match self.read_array()? {
            [0] => None,
            [1] => Some(str::from_utf8(self.read_bytes()?).map_err(corrupt)?.to_owned()),
            _ => return Err(corrupt("invalid content type flag")),
        };
        Sibling::new_checked(dot, value, content_type, Expiry::at(self.read_hlc()?), Hash(self.read_array()?))
            .map_err(corrupt)
    }

    fn read_hlc(&mut self) -> Result<Hlc, EntryDecodeError> {
        self.read_varint().map(Hlc::from_u64)
    }

    fn read_varint(&mut self) -> Result<u64, EntryDecodeError> {
        Ok(match self.read_array()? {
            [small @ 0..=250] => small.into(),
            [251] => u16::from_le_bytes(self.read_array()?).into(),
            [252] => u32::from_le_bytes(self.read_array()?).into(),
            [253] => u64::from_le_bytes(self.read_array()?),
            _ => return Err(corrupt("a varint is too long")),
        })
    }

    fn read_bytes(&mut self) -> Result<&'a [u8], EntryDecodeError> {
        let length = usize::try_from(self.read_varint()?).unwrap_or(usize::MAX);
        self.0.split_off(..length).ok_or_else(|| corrupt("it is truncated"))
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], EntryDecodeError> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(|| corrupt("it is truncated"))?;
        self.0 = rest;
        Ok(*array)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
