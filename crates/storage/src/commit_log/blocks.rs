//! Reads a file of the commit log from a disk whose reads may fail.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use super::SEGMENT_BYTES_MAX;

const BLOCK_BYTES: usize = 4096;
const RETRIES_MAX: u32 = 3;
const RETRY_DELAY: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_secs(1) };
/// No retry starts later than this, because a failing disk can take seconds for each read.
const RETRY_PERIOD: Duration = Duration::from_secs(30);

/// What could be read of a file.
pub(super) struct ReadableBlocks {
    /// The contents, in which unreadable bytes are zero.
    pub bytes: Vec<u8>,
    /// The error of a block that stayed unreadable.
    pub error: Option<io::Error>,
    unreadable_bytes: usize,
}

impl ReadableBlocks {
    pub fn read(file: &File) -> io::Result<Self> {
        let len = file.metadata()?.len().min(SEGMENT_BYTES_MAX) as usize;
        Ok(Self::read_with(len, |block, offset| file.read_exact_at(block, offset)))
    }

    fn read_with(len: usize, mut read_at: impl FnMut(&mut [u8], u64) -> io::Result<()>) -> Self {
        let mut bytes = vec![0; len];
        let mut unread: Vec<_> = bytes.chunks_mut(BLOCK_BYTES).zip((0..).step_by(BLOCK_BYTES)).collect();
        let result = with_retries(|| {
            let (mut result, mut failed_bytes) = (Ok(()), 0);
            unread.retain_mut(|(block, offset)| {
                if failed_bytes > len / 2 {
                    return true;
                }
                let Err(error) = read_at(block, *offset) else { return false };
                (result, failed_bytes) = (Err(error), failed_bytes + block.len());
                true
            });
            result
        });
        let unreadable_bytes = unread.iter().map(|(block, _)| block.len()).sum();
        Self { bytes, error: result.err(), unreadable_bytes }
    }

    /// Returns the contents, and whether they are whole. Fails if most are unreadable, because the fault is then in the
    /// device and may pass.
    pub fn unless_mostly_unreadable(self) -> io::Result<(Vec<u8>, bool)> {
        match self.error {
            Some(error) if self.unreadable_bytes > self.bytes.len() / 2 => Err(error),
            error => Ok((self.bytes, error.is_none())),
        }
    }
}

/// Repeats a failed operation for a few seconds, so that a short fault does not cost acknowledged writes.
pub(super) fn with_retries<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let started_at = Instant::now();
    for _ in 0..RETRIES_MAX {
        match operation() {
            Err(_) if started_at.elapsed() < RETRY_PERIOD => std::thread::sleep(RETRY_DELAY),
            result => return result,
        }
    }
    operation()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads blocks of ones. Each is readable only at the given attempt, or never if that is 0.
    fn read(good_attempts: [u32; 4]) -> ReadableBlocks {
        let mut attempts = [0; 4];
        ReadableBlocks::read_with(4 * BLOCK_BYTES, |block, offset| {
            let index = offset as usize / BLOCK_BYTES;
            attempts[index] += 1;
            (attempts[index] == good_attempts[index])
                .then(|| block.fill(1))
                .ok_or(io::ErrorKind::Other.into())
        })
    }

    #[test]
    fn file_is_whole_if_each_block_is_readable_once() {
        assert_eq!(read([1, 4, 2, 3]).unless_mostly_unreadable().unwrap(), (vec![1; 4 * BLOCK_BYTES], true));
    }

    #[test]
    fn unreadable_block_is_damage_but_unreadable_file_is_an_error() {
        let (bytes, is_whole) = read([0, 1, 1, 1]).unless_mostly_unreadable().unwrap();
        assert_eq!((bytes[0], bytes[BLOCK_BYTES], is_whole), (0, 1, false));
        let blocks = read([2, 0, 0, 0]);
        assert_eq!(blocks.bytes[0], 1, "the rest can still be salvaged");
        assert!(blocks.unless_mostly_unreadable().is_err());
    }
}
