//! The form in which an entry is kept on disk: a version byte, then the entry's fields in bincode's standard form.
//!
//! Every read and write of a record passes here, and serde hands a hash over byte by byte. So the form is written by hand, and a test
//! compares it with bincode's.
//! ```text
//! entry    floor  components  each: writer, time  siblings  each sibling  last expiry
//! sibling  time  writer  length, value  0, or 1 and length, content type  expiry  hash (32)
//! number   one byte up to 250; else 251, 252 or 253, and then 2, 4 or 8 bytes, little endian
//! ```

use bytes::Bytes;
use thiserror::Error;

use crate::{Context, Dot, Entry, Expiry, Hash, Hlc, Sibling, WriterId};

/// The version of the stored form; its first byte.
pub const VERSION: u8 = 1;

/// The longest stored form that is taken from a file or a peer, in bytes: far above what any coordinator lets grow (64
/// siblings of 16 MiB), since a merge never refuses, and still a bound on a corrupt length.
pub const BYTES_MAX: usize = 2 << 30;

/// Why bytes are not a stored entry. Nothing is changed by such an error.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FormError {
    /// There are no bytes at all.
    #[error("the record is empty")]
    Empty,
    /// Written by a version that this one does not know.
    #[error("the record has form version {0}, this program reads version {VERSION}")]
    Version(u8),
    /// The bytes do not decode, do not hold together, or do not match their hashes.
    #[error("the record is damaged: {0}")]
    Damaged(String),
}

/// The stored form of an entry.
pub fn encode(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry.weight() + 16);
    append(entry, &mut out);
    out
}

/// Writes the stored form of an entry behind what `out` holds.
pub fn append(entry: &Entry, out: &mut Vec<u8>) {
    out.push(VERSION);
    put_number(entry.context().floor().as_u64(), out);
    put_number(entry.context().components() as u64, out);
    for (writer, hlc) in entry.context().greatest() {
        put_number(writer.0, out);
        put_number(hlc.as_u64(), out);
    }
    put_number(entry.siblings().len() as u64, out);
    for sibling in entry.siblings() {
        put_number(sibling.dot().hlc.as_u64(), out);
        put_number(sibling.dot().writer.0, out);
        put_bytes(sibling.value(), out);
        out.push(u8::from(sibling.content_type().is_some()));
        if let Some(text) = sibling.content_type() {
            put_bytes(text.as_bytes(), out);
        }
        put_number(sibling.expiry().bits(), out);
        out.extend_from_slice(&sibling.hash().0);
    }
    put_number(entry.last_expiry().bits(), out);
}

fn put_number(number: u64, out: &mut Vec<u8>) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    match number {
        0..=250 => out.push(a),
        251..=0xffff => out.extend_from_slice(&[251, a, b]),
        0x1_0000..=0xffff_ffff => out.extend_from_slice(&[252, a, b, c, d]),
        _ => out.extend_from_slice(&[253, a, b, c, d, e, f, g, h]),
    }
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// The entry that was stored as these bytes, its values checked against their hashes.
pub fn decode(bytes: &[u8]) -> Result<Entry, FormError> {
    let (version, body) = bytes.split_first().ok_or(FormError::Empty)?;
    if *version != VERSION {
        return Err(FormError::Version(*version));
    }
    let mut rest = Reader(body);
    let entry = rest.entry()?;
    match rest.0.len() {
        0 => Ok(entry),
        more => Err(damaged(format!("{more} bytes too many"))),
    }
}

#[cold]
fn damaged(why: impl ToString) -> FormError {
    FormError::Damaged(why.to_string())
}

/// What is left to read. Memory is taken only for bytes that are there, whatever a length claims.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn entry(&mut self) -> Result<Entry, FormError> {
        let mut context = Context::default();
        context.raise_floor(self.time()?);
        for _ in 0..self.number()? {
            context.insert(Dot { writer: WriterId(self.number()?), hlc: self.time()? });
        }
        let count = self.number()?;
        let mut siblings = Vec::with_capacity(count.min(1) as usize);
        for _ in 0..count {
            siblings.push(self.sibling()?);
        }
        Entry::from_parts(context, siblings, Expiry::at(self.time()?)).map_err(damaged)
    }

    fn sibling(&mut self) -> Result<Sibling, FormError> {
        let dot = Dot { hlc: self.time()?, writer: WriterId(self.number()?) };
        let value = Bytes::copy_from_slice(self.bytes()?);
        let content_type = match self.array()? {
            [0] => None,
            [1] => Some(str::from_utf8(self.bytes()?).map_err(damaged)?.to_owned()),
            _ => return Err(damaged("a content type is neither there nor absent")),
        };
        Sibling::checked(dot, value, content_type, Expiry::at(self.time()?), Hash(self.array()?))
            .map_err(damaged)
    }

    fn time(&mut self) -> Result<Hlc, FormError> {
        self.number().map(Hlc::from_u64)
    }

    fn number(&mut self) -> Result<u64, FormError> {
        Ok(match self.array()? {
            [small @ 0..=250] => small.into(),
            [251] => u16::from_le_bytes(self.array()?).into(),
            [252] => u32::from_le_bytes(self.array()?).into(),
            [253] => u64::from_le_bytes(self.array()?),
            _ => return Err(damaged("a number is too long")),
        })
    }

    fn bytes(&mut self) -> Result<&'a [u8], FormError> {
        let length = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        self.0.split_off(..length).ok_or_else(|| damaged("it is cut short"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FormError> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(|| damaged("it is cut short"))?;
        self.0 = rest;
        Ok(*array)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_is_that_of_bincode_at_every_width_of_a_number() {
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
            let form = bincode::serde::encode_to_vec((VERSION, &entry), bincode::config::standard()).unwrap();
            assert!(encode(&entry) == form && decode(&form).as_ref() == Ok(&entry), "{number}");
        }
    }

    #[test]
    fn a_short_record_cannot_claim_a_long_value() {
        let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
        let mut entry = Entry::default();
        let value = b"abc".as_slice().into();
        entry.write(&Context::default(), dot, Some(Sibling::new(dot, value, None, Expiry::NEVER)));
        let form = encode(&entry);
        assert_eq!(decode(&form), Ok(entry));
        let at = form.windows(4).position(|four| four == b"\x03abc").unwrap();
        // The form of a length over 65,535: 252, then four bytes.
        let claim = [&[252], &(1_u32 << 30).to_le_bytes()[..]].concat();
        let claims = [&form[..at], &claim, &form[at + 1..]].concat();
        let error = decode(&claims).unwrap_err().to_string();
        assert!(error.contains("cut short"), "{error}");
    }
}
