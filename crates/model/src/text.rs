//! Decodes text files that editors, shells and spreadsheets have saved with a byte-order mark (BOM) or in
//! UTF-16.

use thiserror::Error;

/// The byte-order mark. Many editors put it at the start of a UTF-8 file, but few parsers accept it.
pub const BOM: &str = "\u{feff}";

/// The error returned when a file cannot be decoded as text.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TextError {
    /// The file contains invalid UTF-8, starting on this line (counted from 1).
    #[error("line {0} is not valid UTF-8: save the file as UTF-8")]
    NotUtf8(usize),
    /// The file contains NUL bytes.
    #[error("it contains NUL bytes and may be UTF-16: save it as UTF-8")]
    NulBytes,
}

/// Converts the contents of a small file to UTF-8 and removes byte-order marks. Only contents that start with
/// a UTF-16 BOM are transcoded. Other contents keep their encoding, even if they are not valid UTF-8.
#[must_use]
pub fn normalize_to_utf8(contents: Vec<u8>) -> Vec<u8> {
    let (is_utf16, decode_code_unit): (_, fn([u8; 2]) -> u16) = match contents.get(..2) {
        Some([0xff, 0xfe]) => (true, u16::from_le_bytes),
        Some([0xfe, 0xff]) => (true, u16::from_be_bytes),
        _ => (false, u16::from_le_bytes),
    };
    if !is_utf16 {
        return remove_boms(contents);
    }
    let (pairs, _) = contents.as_chunks::<2>();
    let text = char::decode_utf16(pairs.iter().map(|pair| decode_code_unit(*pair)));
    let text: String = text.map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
    remove_boms(text.into_bytes())
}

/// Normalizes `contents` like `normalize_to_utf8` and returns the result as a string.
///
/// # Errors
/// Returns an error if the result is not valid UTF-8 or contains NUL bytes.
pub fn decode_text(contents: Vec<u8>) -> Result<String, TextError> {
    let text = String::from_utf8(normalize_to_utf8(contents)).map_err(|error| {
        let valid_prefix = error.as_bytes().get(..error.utf8_error().valid_up_to()).unwrap_or_default();
        TextError::NotUtf8(1 + valid_prefix.iter().filter(|byte| **byte == b'\n').count())
    })?;
    if text.contains('\0') { Err(TextError::NulBytes) } else { Ok(text) }
}

/// Returns `text` without its leading UTF-8 BOM, if any. The text is not copied.
///
/// # Errors
/// Returns [`TextError::NulBytes`] if the first two bytes suggest UTF-16.
pub fn strip_bom(text: &[u8]) -> Result<&[u8], TextError> {
    match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..] => Err(TextError::NulBytes),
        _ => Ok(text.strip_prefix(BOM.as_bytes()).unwrap_or(text)),
    }
}

/// Removes a BOM from the start of any line, not just the first. A file that was made by concatenating others
/// may have a BOM at the start of each part.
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
    fn reports_why_contents_cannot_be_decoded() {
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
