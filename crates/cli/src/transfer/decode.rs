//! Streaming decoders for the input of an import.

use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

use flate2::bufread::GzDecoder;

/// The number of characters that [`Utf16Reader`] converts at a time.
const BLOCK_CHARS: usize = 4_096;

/// Decompresses concatenated gzip streams. Like gzip, it ignores the zeros with which `dd` and tapes pad a file.
pub(super) struct GzipReader<R>(Option<GzDecoder<BufReader<R>>>);

impl<R: Read> GzipReader<R> {
    pub(super) fn new(input: R) -> Self {
        Self(Some(GzDecoder::new(BufReader::new(input))))
    }
}

impl<R: Read> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.0 {
            let count = decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let input = decoder.get_mut();
            let is_padded = input.fill_buf()?.first().is_none_or(|byte| *byte == 0);
            // Zeros between two streams may have replaced a third.
            if is_padded && input.bytes().find(|byte| !matches!(byte, Ok(0))).transpose()?.is_some() {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "data follows the padding of the gzip file",
                ));
            }
            self.0 = self.0.take().filter(|_| !is_padded).map(|decoder| GzDecoder::new(decoder.into_inner()));
        }
        Ok(0)
    }
}

/// Converts UTF-16 to UTF-8. Invalid text is an error, because a replacement character would alter a key.
pub(super) struct Utf16Reader<R> {
    input: BufReader<R>,
    to_code_unit: fn([u8; 2]) -> u16,
    block: Cursor<String>,
}

impl<R: Read> Utf16Reader<R> {
    pub(super) fn new(input: R, to_code_unit: fn([u8; 2]) -> u16) -> Self {
        Self { input: BufReader::new(input), to_code_unit, block: Cursor::default() }
    }

    fn read_code_unit(&mut self) -> io::Result<u16> {
        let mut bytes = [0; 2];
        self.input.read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the UTF-16 text is cut short"),
            _ => error,
        })?;
        Ok((self.to_code_unit)(bytes))
    }

    fn read_char(&mut self) -> io::Result<Option<char>> {
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let first = self.read_code_unit()?;
        if let Some(character) = char::from_u32(first.into()) {
            return Ok(Some(character));
        }
        let decoded = char::decode_utf16([first, self.read_code_unit()?]).next().transpose();
        decoded.map_err(|_| io::Error::new(ErrorKind::InvalidData, "the UTF-16 text is invalid"))
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.fill_buf()?.is_empty() {
            let characters = std::iter::from_fn(|| self.read_char().transpose());
            self.block = Cursor::new(characters.take(BLOCK_CHARS).collect::<io::Result<_>>()?);
        }
        self.block.read(buffer)
    }
}
