//! Retries the reads of recovery, so that a short fault of the disk does not cost acknowledged writes.

use std::io;
use std::time::{Duration, Instant};

const RETRIES_MAX: u32 = 3;
const RETRY_DELAY: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_secs(1) };
/// No retry starts later than this after the first, because a failing disk can take seconds for each read.
const RETRY_PERIOD: Duration = Duration::from_secs(30);

/// How much of a file could be read, with the error of a block that could not.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    Whole,
    BadBlocks(io::Error),
    /// The fault is probably in the device, and may pass.
    MostlyUnreadable(io::Error),
}

impl ReadOutcome {
    /// Returns whether the whole file was read, or an error if most of it was not.
    pub fn ensure_mostly_readable(self) -> io::Result<bool> {
        match self {
            Self::Whole => Ok(true),
            Self::BadBlocks(_) => Ok(false),
            Self::MostlyUnreadable(error) => Err(error),
        }
    }
}

/// Calls `read` with the offset and the length of each block of a file, and retries the blocks for which it fails.
pub(crate) fn read_blocks(
    file_bytes: u64,
    block_bytes: usize,
    mut read: impl FnMut(u64, usize) -> io::Result<()>,
) -> ReadOutcome {
    let mut unread: Vec<u64> = (0..file_bytes).step_by(block_bytes).collect();
    let bad_blocks_max = unread.len().div_ceil(2);
    let result = with_retries(|| {
        let (mut result, mut failure_count) = (Ok(()), 0);
        unread.retain(|offset| {
            if failure_count > bad_blocks_max {
                return true;
            }
            let len = (file_bytes - offset).min(block_bytes as u64) as usize;
            let Err(error) = read(*offset, len) else { return false };
            (result, failure_count) = (Err(error), failure_count + 1);
            true
        });
        result
    });
    match result {
        Ok(()) => ReadOutcome::Whole,
        Err(error) if unread.len() > bad_blocks_max => ReadOutcome::MostlyUnreadable(error),
        Err(error) => ReadOutcome::BadBlocks(error),
    }
}

/// Repeats a failed operation for a few seconds.
pub(crate) fn with_retries<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let (mut result, first_ended_at) = (operation(), Instant::now());
    for _ in 0..RETRIES_MAX {
        if result.is_ok() || first_ended_at.elapsed() >= RETRY_PERIOD {
            break;
        }
        std::thread::sleep(RETRY_DELAY);
        result = operation();
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads blocks that are each readable only at the given attempt, or never if that is 0.
    fn is_whole(good_attempts: &[u32]) -> io::Result<bool> {
        let mut attempts = vec![0; good_attempts.len()];
        let outcome = read_blocks(good_attempts.len() as u64 * 10 - 3, 10, |offset, len| {
            let index = offset as usize / 10;
            assert_eq!(len, if index + 1 == attempts.len() { 7 } else { 10 });
            attempts[index] += 1;
            (attempts[index] == good_attempts[index]).then_some(()).ok_or(io::ErrorKind::Other.into())
        });
        outcome.ensure_mostly_readable()
    }

    #[test]
    fn file_is_whole_if_each_block_is_readable_once() {
        assert!(is_whole(&[1, 4, 2, 3]).unwrap());
    }

    #[test]
    fn blocks_after_a_bad_one_are_read_once() {
        let mut offsets = Vec::new();
        read_blocks(40, 10, |offset, _| {
            (offset > 0).then(|| offsets.push(offset)).ok_or(io::ErrorKind::Other.into())
        });
        assert_eq!(offsets, [10, 20, 30]);
    }

    #[test]
    fn unreadable_block_is_damage_but_unreadable_file_is_an_error() {
        assert!(!is_whole(&[0, 1, 1, 1]).unwrap() && !is_whole(&[0]).unwrap());
        assert!(is_whole(&[2, 0, 0, 0]).is_err());
    }
}
