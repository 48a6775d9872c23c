//! Keeps disk space for going back. On a full XFS, even a symbolic link needs hundreds of free kilobytes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, statvfs};

const RESERVE_BYTES: u64 = 4 << 20;
/// The reserve is released in portions, because the application may still be filling the disk.
const PORTION_BYTES: u64 = 512 << 10;

fn open(root: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(root.join("reserve"), flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Fills the reserve, unless space is short.
pub fn refill(root: &Path) -> io::Result<()> {
    let disk = statvfs(root)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) >= 4 * RESERVE_BYTES {
        fallocate(open(root, OFlags::CREATE)?, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
    }
    Ok(())
}

fn release(root: &Path) -> Option<()> {
    let file = open(root, OFlags::empty()).ok()?;
    file.set_len(file.metadata().ok()?.len().checked_sub(PORTION_BYTES)?).ok()
}

/// Repeats `work` while it lacks space that the reserve can provide.
pub fn retry(root: &Path, work: impl Fn() -> io::Result<()>) -> io::Result<()> {
    loop {
        match work() {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                release(root).ok_or(error)?
            }
            result => return result,
        }
    }
}
