//! Copies what is readable of the commit log of a damaged engine.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use super::replay::read_readable_blocks;
use super::{DIR_NAME, MARKER_FILE, SEGMENT_FILES};
use crate::small_file::create_dir_durably;

const READ_RETRIES_MAX: u32 = 3;
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Copies the log's files to another engine directory. Parts that stay unreadable are left out, because they must not
/// keep the node from its refill. The caller must record a loss.
pub(crate) fn copy(engine_dir: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (engine_dir.join(DIR_NAME), to.join(DIR_NAME));
    for name in SEGMENT_FILES.into_iter().chain([MARKER_FILE]).filter(|name| from.join(name).is_file()) {
        let read = || read_readable_blocks(&File::open(from.join(name))?);
        let (bytes, is_whole) = read_with_retries(read, READ_RETRY_DELAY);
        if !is_whole {
            tracing::error!(file = name, "a part of the damaged engine's commit log is unreadable");
        }
        create_dir_durably(&to)?;
        fs::write(to.join(name), bytes)?;
    }
    Ok(())
}

/// Returns the first whole result of `read`, or else the last partial one, which may be empty.
fn read_with_retries(
    mut read: impl FnMut() -> io::Result<(Vec<u8>, bool)>,
    delay: Duration,
) -> (Vec<u8>, bool) {
    let (mut bytes, mut is_whole) = read().unwrap_or_default();
    for _ in 0..READ_RETRIES_MAX {
        if is_whole {
            break;
        }
        std::thread::sleep(delay);
        (bytes, is_whole) = read().unwrap_or((bytes, false));
    }
    (bytes, is_whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outlasts_a_short_fault_and_keeps_what_a_lasting_one_leaves() {
        let (whole, partial) = ((vec![1, 2], true), (vec![1, 0], false));
        let read = |results: &[Option<&(Vec<u8>, bool)>]| {
            let mut results = results.iter();
            read_with_retries(
                || results.next().unwrap().cloned().ok_or(io::ErrorKind::Other.into()),
                Duration::ZERO,
            )
        };
        assert_eq!(read(&[Some(&whole)]), whole);
        assert_eq!(read(&[None, Some(&partial), None, Some(&whole)]), whole);
        assert_eq!(read(&[None, Some(&partial), None, None]), partial);
        assert_eq!(read(&[None; 4]), (Vec::new(), false));
    }
}
