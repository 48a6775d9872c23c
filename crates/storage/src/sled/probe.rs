//! Checks that the disk completes reads before sled recovers its log.
//!
//! sled takes a failed read for the end of its log, and discards all that follows. A passing fault of the device would
//! thus become a lasting loss. Single bad sectors pass the check, and are handled as damage.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SAMPLE_COUNT: u64 = 16;
const SAMPLE_BYTES: usize = 16 << 10;

/// Reads evenly spaced samples of the file, if it exists, and fails if most of them are unreadable.
pub(super) fn ensure_mostly_readable(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    let (file, mut sample) = (File::open(path)?, [0; SAMPLE_BYTES]);
    let spacing = (file.metadata()?.len() / SAMPLE_COUNT).max(SAMPLE_BYTES as u64);
    let mut errors = (0..SAMPLE_COUNT).filter_map(|index| file.read_at(&mut sample, index * spacing).err());
    errors.nth(SAMPLE_COUNT as usize / 2).map_or(Ok(()), Err)
}
