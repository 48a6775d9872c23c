//! A streaming gzip decoder for input files.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use flate2::bufread::GzDecoder;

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
