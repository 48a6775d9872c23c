//! Turns bytes into text. Text is UTF-8, unless a byte-order mark (BOM) declares UTF-16, as Windows PowerShell
//! writes it. Invalid text is an error, because a replacement character could alter a key.

use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, ErrorKind, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use thiserror::Error;

/// The byte-order mark. Decoding removes it, but an environment variable that came from a file may contain it.
pub const BOM: &str = "\u{feff}";

/// The number of bytes of text that a [`TextReader`] decodes at a time.
const BLOCK_BYTES: usize = 16 * 1024;

/// The error returned when bytes cannot be decoded as text.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum TextError {
    /// The bytes are not valid in their encoding.
    #[error("line {line} is not valid {encoding}: save the file as UTF-8")]
    Invalid {
        /// The number of the first invalid line, counted from 1.
        line: usize,
        /// The name of the encoding.
        encoding: &'static str,
    },
    /// The text contains NUL bytes.
    #[error("it contains NUL bytes and may be UTF-16: save it as UTF-8")]
    NulBytes,
}

/// Decodes `bytes`. Clean UTF-8 is not copied.
///
/// # Errors
/// Returns an error if the text is invalid or contains NUL bytes.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (text, encoding, is_invalid) = UTF_8.decode(bytes);
    if is_invalid {
        let valid_start = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(TextError::Invalid { line: 1 + count_newlines(valid_start), encoding: encoding.name() });
    }
    if text.contains('\0') {
        return Err(TextError::NulBytes);
    }
    // Concatenated files have a BOM at the start of each part, where it would hide a certificate from a PEM parser.
    if text.contains("\n\u{feff}") {
        return Ok(text.replace("\n\u{feff}", "\n").into());
    }
    Ok(text)
}

/// Like [`decode`], but takes and returns owned values.
///
/// # Errors
/// See [`decode`].
pub fn decode_text(contents: Vec<u8>) -> Result<String, TextError> {
    decode(&contents).map(Cow::into_owned)
}

fn count_newlines(text: &str) -> usize {
    text.matches('\n').count()
}

/// Decodes a stream of any length to UTF-8. It yields the text before a [`TextError`], and then that error.
///
/// `encoding_rs_io` cannot serve here, because it replaces invalid UTF-16 and has no strict mode.
pub struct TextReader<R> {
    input: R,
    decoder: Decoder,
    block: Cursor<String>,
    /// The number of the line in which `block` ends.
    line: usize,
    /// How the text ends after `block`, once that is known.
    end: Option<Result<(), TextError>>,
}

impl<R: BufRead> TextReader<R> {
    /// Creates a reader of the text in `input`.
    pub fn new(input: R) -> Self {
        Self { input, decoder: UTF_8.new_decoder(), block: Cursor::default(), line: 1, end: None }
    }

    /// Returns false once the input has turned out to be UTF-16, whose size differs from that of its text.
    pub fn is_utf8(&self) -> bool {
        self.decoder.encoding() == UTF_8
    }

    fn decode_block(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        let mut text = String::with_capacity(BLOCK_BYTES);
        let (result, length) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
        self.input.consume(length);
        self.line += count_newlines(&text);
        if let Some(position) = text.find('\0') {
            text.truncate(position);
            self.end = Some(Err(TextError::NulBytes));
        } else if let DecoderResult::Malformed(..) = result {
            self.end =
                Some(Err(TextError::Invalid { line: self.line, encoding: self.decoder.encoding().name() }));
        } else if is_last {
            self.end = Some(Ok(()));
        }
        self.block = Cursor::new(text);
        Ok(())
    }
}

impl<R: BufRead> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.block.fill_buf()?.is_empty() {
            match self.end {
                None => self.decode_block()?,
                Some(Ok(())) => break,
                Some(Err(error)) => return Err(io::Error::new(ErrorKind::InvalidData, error)),
            }
        }
        self.block.fill_buf()
    }

    fn consume(&mut self, length: usize) {
        self.block.consume(length);
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("{BOM}{text}").encode_utf16().flat_map(to_bytes).collect()
    }

    /// Checks `decode`, and a `TextReader` whose input arrives in pieces of several sizes.
    #[track_caller]
    fn assert_decodes(bytes: &[u8], expected: Result<&str, TextError>) {
        assert_eq!(decode(bytes), expected.map(Cow::from));
        for piece_bytes in [1, 3, 1 << 20] {
            let text = io::read_to_string(TextReader::new(BufReader::with_capacity(piece_bytes, bytes)));
            let text = text.map_err(|error| error.downcast::<TextError>().unwrap());
            assert_eq!(text, expected.map(str::to_owned), "in pieces of {piece_bytes} bytes");
        }
    }

    #[test]
    fn decodes_utf8_and_utf16_to_same_text() {
        let text = "name = \"zoë 🌴\u{fffd}\"\r\nfanout = 3\n";
        for expected in ["", text, &text.repeat(1_000)] {
            assert_decodes(expected.as_bytes(), Ok(expected));
            assert_decodes(format!("{BOM}{expected}").as_bytes(), Ok(expected));
            assert_decodes(&utf16(expected, u16::to_le_bytes), Ok(expected));
            assert_decodes(&utf16(expected, u16::to_be_bytes), Ok(expected));
        }
        let concatenated = format!("{BOM}one\n{BOM}two{BOM}\n");
        assert_eq!(decode_text(concatenated.into_bytes()).unwrap(), format!("one\ntwo{BOM}\n"));
    }

    #[test]
    fn reports_why_contents_cannot_be_decoded() {
        let invalid = |line, encoding| Err(TextError::Invalid { line, encoding });
        assert_decodes(b"a\0", Err(TextError::NulBytes));
        assert_decodes(b"a\nb\ncaf\xe9\n", invalid(3, "UTF-8"));
        assert_decodes(b"\xef\xbb", invalid(1, "UTF-8"));
        assert_decodes(b"\xff\xfe\n\0\0\xd8a\0", invalid(2, "UTF-16LE"));
        assert_decodes(b"\xfe\xff\0a\0", invalid(1, "UTF-16BE"));
    }
}
