//! Text files as people's editors, shells and spreadsheets save them: with a byte-order mark, or in UTF-16.

use thiserror::Error;

/// In front of a text it says that this is UTF-8. Many editors write it, and few programs want it.
pub const BOM: &str = "\u{feff}";

/// Why a file is no text.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TextError {
    /// It has bytes that are no UTF-8, first in this line, from 1 on.
    #[error("its line {0} is not in UTF-8: save it as UTF-8")]
    NotUtf8(usize),
    /// It has zero bytes.
    #[error("it has zero bytes, as text in UTF-16 does: save it as UTF-8")]
    NulBytes,
}

/// What a small file holds, in UTF-8 and without marks, whichever way it was saved. What says nothing of another way, and is no
/// UTF-8, is left as it is.
#[must_use]
pub fn normalize_to_utf8(contents: Vec<u8>) -> Vec<u8> {
    let (is_utf16, decode_unit): (_, fn([u8; 2]) -> u16) = match contents.get(..2) {
        Some([0xff, 0xfe]) => (true, u16::from_le_bytes),
        Some([0xfe, 0xff]) => (true, u16::from_be_bytes),
        _ => (false, u16::from_le_bytes),
    };
    if !is_utf16 {
        return remove_boms(contents);
    }
    let (pairs, _) = contents.as_chunks::<2>();
    let text = char::decode_utf16(pairs.iter().map(|pair| decode_unit(*pair)));
    let text: String = text.map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
    remove_boms(text.into_bytes())
}

/// The same of what must be text.
///
/// # Errors
/// It is none, and why.
pub fn decode_text(contents: Vec<u8>) -> Result<String, TextError> {
    let text = String::from_utf8(normalize_to_utf8(contents)).map_err(|error| {
        let valid_prefix = error.as_bytes().get(..error.utf8_error().valid_up_to()).unwrap_or_default();
        TextError::NotUtf8(1 + valid_prefix.iter().filter(|byte| **byte == b'\n').count())
    })?;
    if text.contains('\0') { Err(TextError::NulBytes) } else { Ok(text) }
}

/// A text that is read where it stands, without its mark.
///
/// # Errors
/// [`TextError::NulBytes`]: it begins as text in UTF-16 does.
pub fn strip_bom(text: &[u8]) -> Result<&[u8], TextError> {
    match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..] => Err(TextError::NulBytes),
        _ => Ok(text.strip_prefix(BOM.as_bytes()).unwrap_or(text)),
    }
}

/// Files that were put behind one another have a mark where each begins.
fn remove_boms(contents: Vec<u8>) -> Vec<u8> {
    let bom = BOM.as_bytes();
    if !contents.windows(bom.len()).any(|window| window == bom) {
        return contents;
    }
    let lines = contents.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| line.strip_prefix(bom).unwrap_or(line)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("{BOM}{text}").encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn decodes_utf8_and_utf16_to_same_text() {
        let expected = "name = \"zoë 🌴\"\r\nfanout = 3\n";
        for contents in [
            expected.as_bytes().to_vec(),
            format!("{BOM}{expected}").into_bytes(),
            utf16(expected, u16::to_le_bytes),
            utf16(expected, u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(contents).as_deref(), Ok(expected));
        }
        let concatenated = format!("{BOM}one\n{BOM}two{BOM}\n");
        assert_eq!(decode_text(concatenated.into_bytes()).unwrap(), format!("one\ntwo{BOM}\n"));
        assert_eq!(
            (decode_text(Vec::new()).as_deref(), decode_text(vec![0xff, 0xfe]).as_deref()),
            (Ok(""), Ok(""))
        );
    }

    #[test]
    fn rejects_undetectable_encodings_with_cause() {
        let without_bom = utf16("a", u16::to_le_bytes).split_off(2);
        assert_eq!(decode_text(without_bom), Err(TextError::NulBytes));
        assert_eq!(decode_text(b"a\nb\ncaf\xe9\n".to_vec()), Err(TextError::NotUtf8(3)));
        for contents in [utf16("{}", u16::to_le_bytes), utf16("{}", u16::to_be_bytes), b"{\0}\0".to_vec()] {
            assert_eq!(strip_bom(&contents), Err(TextError::NulBytes));
        }
        assert_eq!(
            (strip_bom(b"\xef\xbb\xbf{}"), strip_bom(b"{}"), strip_bom(b"")),
            (Ok(&b"{}"[..]), Ok(&b"{}"[..]), Ok(&b""[..]))
        );
        let certificate = b"subject=caf\xe9\n-----BEGIN".to_vec();
        assert_eq!(normalize_to_utf8(certificate.clone()), certificate);
    }
}
