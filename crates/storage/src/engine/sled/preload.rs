//! Reads sled's log into the page cache before sled recovers it.
//!
//! sled takes a failed read for the end of its log, and discards all that follows. A passing fault of the device would
//! thus become a lasting loss. Here a failed read can be retried, and sled does not depend on the device for the parts
//! that stay cached.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::engine::read_retry::read_blocks;

const BLOCK_BYTES: usize = 64 << 10;

/// Reads the file, if it exists. Fails only if most of it is unreadable, because single bad sectors are handled as damage.
pub(super) fn preload(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    let (file, mut buf) = (File::open(path)?, Vec::new());
    let outcome = read_blocks(file.metadata()?.len(), BLOCK_BYTES, |offset, len| {
        buf.resize(len, 0);
        file.read_exact_at(&mut buf, offset)
    });
    outcome.ensure_mostly_readable().map(drop)
}
