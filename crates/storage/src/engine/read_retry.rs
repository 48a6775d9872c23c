//! Retries the reads of recovery, so that a short fault of the disk does not cost acknowledged writes, and reads around
//! the blocks that stay unreadable.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use walkdir::WalkDir;

use crate::engine::paths::display_path;

const BLOCK_BYTES: usize = 4 << 10;
const LARGE_BLOCK_BYTES: usize = 64 << 10;
const COPY_BYTES: usize = 4 << 20;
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
fn read_blocks(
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

/// Reads a part of a file. Unreadable bytes are returned as zeros.
pub(crate) fn read_readable(file: &File, offset: u64, len: usize) -> (Vec<u8>, ReadOutcome) {
    let mut bytes = vec![0; len];
    let outcome = read_blocks(len as u64, BLOCK_BYTES, |start, len| {
        file.read_exact_at(
            bytes.get_mut(start as usize..start as usize + len).unwrap_or_default(),
            offset + start,
        )
    });
    (bytes, outcome)
}

/// Reads a whole file, and discards its contents.
pub(crate) fn read_through(file: &File) -> io::Result<ReadOutcome> {
    let mut buf = Vec::new();
    Ok(read_blocks(file.metadata()?.len(), LARGE_BLOCK_BYTES, |offset, len| {
        buf.resize(len, 0);
        file.read_exact_at(&mut buf, offset)
    }))
}

/// Describes a block under `dir` that stays unreadable. Returns `None` if there is none, or if so much is unreadable that
/// the fault is probably in the device.
#[must_use]
pub fn find_bad_block(dir: &Path) -> Option<String> {
    let (mut descriptions, mut whole_count) = (Vec::new(), 0);
    for file in WalkDir::new(dir).into_iter().flatten().filter(|file| file.file_type().is_file()) {
        match read_through(&File::open(file.path()).ok()?).ok()? {
            ReadOutcome::Whole => whole_count += 1,
            ReadOutcome::BadBlocks(error) if error.raw_os_error().is_some() => {
                descriptions.push(format!(
                    "a block of {} is unreadable: {error}",
                    display_path(file.path()).display()
                ));
            }
            ReadOutcome::BadBlocks(_) | ReadOutcome::MostlyUnreadable(_) => return None,
        }
    }
    descriptions.pop().filter(|_| descriptions.len() < whole_count)
}

/// Copies a file, with zeros in place of bad blocks. Fails if a long stretch is mostly unreadable.
pub(crate) fn copy_readable_file(from: &Path, to: &Path) -> io::Result<()> {
    let (source, target) = (File::open(from)?, File::create(to)?);
    let file_bytes = source.metadata()?.len();
    for offset in (0..file_bytes).step_by(COPY_BYTES) {
        let (bytes, outcome) =
            read_readable(&source, offset, (file_bytes - offset).min(COPY_BYTES as u64) as usize);
        outcome.ensure_mostly_readable()?;
        // The copy of a sparse file stays sparse.
        let used = bytes.iter().rposition(|byte| *byte != 0).and_then(|last| bytes.get(..=last));
        target.write_all_at(used.unwrap_or_default(), offset)?;
    }
    target.set_len(file_bytes)
}

/// Durably copies a directory with [`copy_readable_file`].
pub(crate) fn copy_readable_dir(dir: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_readable_dir(&from, &to)?;
        } else if from.is_file() {
            copy_readable_file(&from, &to)?;
        }
    }
    files::sync_files_in(to)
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
