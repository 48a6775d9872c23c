//! Compresses the large frames of anti-entropy sessions with Zstandard, if both peers have
//! `Capabilities::COMPRESSION`.
//!
//! A compressed frame is one Zstandard frame that states its content size. It is recognized by Zstandard's magic
//! number, whose first byte is not a wire version. Each frame is compressed on its own, so an idle connection keeps
//! no state, and the size of one frame reveals nothing about the contents of another.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use gossip::wire;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe;

const MAGIC: [u8; 4] = zstd_safe::MAGICNUMBER.to_le_bytes();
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

/// Decides which frames of one connection to compress.
#[derive(Debug, Default)]
pub(super) struct FrameCompressor {
    frames_to_skip: u8,
}

impl FrameCompressor {
    /// Returns the bytes to send for `frame`.
    pub(super) fn compress(&mut self, frame: &Bytes) -> Bytes {
        if frame.len() < FRAME_BYTES_MIN || !wire::is_session_frame(frame) {
            return frame.clone();
        }
        if let Some(remaining) = self.frames_to_skip.checked_sub(1) {
            self.frames_to_skip = remaining;
            return frame.clone();
        }
        let compressed = COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(frame).ok());
        match compressed.filter(|compressed| compressed.len() <= frame.len() - frame.len() / SAVINGS_DIVISOR)
        {
            Some(compressed) => compressed.into(),
            None => {
                self.frames_to_skip = FRAMES_SKIPPED;
                frame.clone()
            }
        }
    }
}

/// Returns the original bytes of a received frame, which may or may not be compressed.
///
/// # Errors
/// Returns an error if the frame is corrupt, or if its contents exceed `bytes_max`.
pub(super) fn decompress(frame: Bytes, bytes_max: usize) -> io::Result<Bytes> {
    if !frame.starts_with(&MAGIC) {
        return Ok(frame);
    }
    let stated_len = zstd_safe::get_frame_content_size(&frame).ok().flatten();
    let len =
        stated_len.and_then(|len| usize::try_from(len).ok()).filter(|len| (1..=bytes_max).contains(len));
    let len =
        len.ok_or_else(|| io::Error::other(format!("it does not state a size of 1 to {bytes_max} bytes")))?;
    // Decompression fails rather than exceed the buffer's capacity.
    let mut contents = Vec::with_capacity(len);
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(&frame, &mut contents))?;
    Ok(contents.into())
}
