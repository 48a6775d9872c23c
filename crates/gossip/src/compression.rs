//! Compresses the large frames of sessions with Zstandard, for members and for followers.
//!
//! A compressed frame is one Zstandard frame that states its content size. Each frame is compressed on its own, so
//! an idle connection keeps no state, and the size of one frame reveals nothing about the contents of another.

use std::cell::RefCell;

use bytes::Bytes;
use thiserror::Error;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe;

/// The fastest level that also uses entropy coding.
const LEVEL: i32 = 1;
/// A smaller frame fits into a few packets anyway.
const FRAME_BYTES_MIN: usize = 4 << 10;
/// A frame is sent uncompressed unless compression saves this fraction of it.
const SAVINGS_DIVISOR: usize = 5;
/// After a frame that does not shrink, this many frames are sent without an attempt.
const FRAMES_SKIPPED: u8 = 15;

thread_local! {
    // A context takes several hundred kilobytes, so all connections of a thread share one.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DecompressError {
    #[error("it does not state a size of 1 to {0} bytes")]
    InvalidSize(usize),
    #[error("it is corrupt: {0}")]
    Corrupt(String),
}

/// Decides which frames of one stream to compress.
#[derive(Debug, Default)]
pub struct FrameCompressor {
    frames_to_skip: u8,
}

impl FrameCompressor {
    /// Returns the compressed frame, or `None` if it should be sent as it is.
    pub fn compress(&mut self, frame: &[u8]) -> Option<Bytes> {
        if frame.len() < FRAME_BYTES_MIN {
            return None;
        }
        if let Some(remaining) = self.frames_to_skip.checked_sub(1) {
            self.frames_to_skip = remaining;
            return None;
        }
        let compressed = COMPRESSOR
            .with_borrow_mut(|compressor| compressor.as_mut()?.compress(frame).ok())
            .filter(|compressed| compressed.len() <= frame.len() - frame.len() / SAVINGS_DIVISOR);
        if compressed.is_none() {
            self.frames_to_skip = FRAMES_SKIPPED;
        }
        compressed.map(Bytes::from)
    }
}

/// Returns whether `frame` starts with Zstandard's magic number, whose first byte is not a wire version.
pub fn is_compressed(frame: &[u8]) -> bool {
    frame.starts_with(&zstd_safe::MAGICNUMBER.to_le_bytes())
}

/// Returns the original bytes of a compressed frame.
///
/// # Errors
/// Returns an error if the frame is corrupt, or if its contents exceed `bytes_max`.
pub fn decompress(frame: &[u8], bytes_max: usize) -> Result<Bytes, DecompressError> {
    let stated_len = zstd_safe::get_frame_content_size(frame).ok().flatten();
    let len =
        stated_len.and_then(|len| usize::try_from(len).ok()).filter(|len| (1..=bytes_max).contains(len));
    // Decompression fails rather than exceed the buffer's capacity.
    let mut contents = Vec::with_capacity(len.ok_or(DecompressError::InvalidSize(bytes_max))?);
    DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(frame, &mut contents))
        .map_err(|error| DecompressError::Corrupt(error.to_string()))?;
    Ok(contents.into())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const TEXT: &[u8] = &[b'x'; 50_000];

    #[test]
    fn skips_small_frames_and_data_that_does_not_shrink() {
        let (mut compressor, mut random) = (FrameCompressor::default(), TEXT.to_vec());
        StdRng::seed_from_u64(1).fill_bytes(&mut random);
        assert_eq!((compressor.compress(&[0; 100]), compressor.compress(&random)), (None, None));
        assert_eq!((0..100).position(|_| compressor.compress(TEXT).is_some()), Some(15));
    }

    #[test]
    fn rejects_corrupt_and_oversized_frames() {
        let compressed = FrameCompressor::default().compress(TEXT).unwrap();
        assert!(decompress(&compressed, TEXT.len()).unwrap() == TEXT);
        assert!(decompress(&compressed, TEXT.len() - 1).is_err());
        assert!(decompress(&compressed.repeat(2), TEXT.len()).is_err());
        let mut compressor = Compressor::new(LEVEL).unwrap();
        compressor.include_contentsize(false).unwrap();
        assert!(decompress(&compressor.compress(TEXT).unwrap(), TEXT.len()).is_err());
        for len in 0..compressed.len() {
            assert!(decompress(&compressed[..len], TEXT.len()).is_err(), "{len} bytes");
        }
    }
}
