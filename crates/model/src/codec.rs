//! The primitives that the binary encodings of entries share.
//!
//! A *varint* is bincode's: one byte up to 250, or else 251, 252 or 253, followed by 2, 4 or 8 little-endian
//! bytes.
//!
//! The *attributes* of a sibling are `[2, extension (9)], 0 | (1, length, content type)`. Only an extended sibling
//! has the part in brackets, which older releases reject.

use crate::{EntryDecodeError, EntryError, Extension, Hlc};

const EXTENSION_TAG: u8 = 2;

pub(crate) fn write_varint(number: u64, out: &mut Vec<u8>) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    match number {
        0..=250 => out.push(a),
        251..=0xffff => out.extend_from_slice(&[251, a, b]),
        0x1_0000..=0xffff_ffff => out.extend_from_slice(&[252, a, b, c, d]),
        _ => out.extend_from_slice(&[253, a, b, c, d, e, f, g, h]),
    }
}

pub(crate) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub(crate) fn write_attributes(extension: Extension, content_type: Option<&str>, out: &mut Vec<u8>) {
    if !extension.is_empty() {
        out.push(EXTENSION_TAG);
        out.extend_from_slice(&extension.to_bytes());
    }
    out.push(u8::from(content_type.is_some()));
    if let Some(text) = content_type {
        write_bytes(text.as_bytes(), out);
    }
}

#[cold]
pub(crate) fn corrupt(reason: impl ToString) -> EntryDecodeError {
    EntryDecodeError::Corrupt(reason.to_string())
}

/// A cursor over the remaining input. It allocates only for bytes that are present, so a corrupt length
/// cannot exhaust memory.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn read_hlc(&mut self) -> Result<Hlc, EntryDecodeError> {
        self.read_varint().map(Hlc::from_u64)
    }

    pub(crate) fn read_varint(&mut self) -> Result<u64, EntryDecodeError> {
        Ok(match self.read_array()? {
            [small @ 0..=250] => small.into(),
            [251] => u16::from_le_bytes(self.read_array()?).into(),
            [252] => u32::from_le_bytes(self.read_array()?).into(),
            [253] => u64::from_le_bytes(self.read_array()?),
            _ => return Err(corrupt("a varint is too long")),
        })
    }

    pub(crate) fn read_bytes(&mut self) -> Result<&'a [u8], EntryDecodeError> {
        let length = usize::try_from(self.read_varint()?).unwrap_or(usize::MAX);
        self.0.split_off(..length).ok_or_else(|| corrupt("it is truncated"))
    }

    pub(crate) fn read_attributes(&mut self) -> Result<(Extension, Option<&'a str>), EntryDecodeError> {
        let mut extension = Extension::default();
        if let Some(rest) = self.0.strip_prefix(&[EXTENSION_TAG]) {
            self.0 = rest;
            extension = Extension::from_bytes(self.read_array()?)
                .ok_or_else(|| corrupt(EntryError::MalformedComponent))?;
        }
        match self.read_array()? {
            [0] => Ok((extension, None)),
            [1] => Ok((extension, Some(str::from_utf8(self.read_bytes()?).map_err(corrupt)?))),
            _ => Err(corrupt("invalid content type flag")),
        }
    }

    pub(crate) fn read_array<const N: usize>(&mut self) -> Result<[u8; N], EntryDecodeError> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(|| corrupt("it is truncated"))?;
        self.0 = rest;
        Ok(*array)
    }

    /// Checks that no input remains.
    pub(crate) fn finish(self) -> Result<(), EntryDecodeError> {
        match self.0.len() {
            0 => Ok(()),
            trailing => Err(corrupt(format!("{trailing} trailing bytes"))),
        }
    }
}
