//! The reserve file: disk space that the node holds back for the moment when something else fills the disk.
//!
//! A running node releases half of it, which keeps deletes working. The other half is released only at a start, because a process
//! that is still filling the disk takes whatever is released.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The reserve is this fraction of the disk, within [`SIZE_BYTES`].
const DISK_SIZE_DIVISOR: u64 = 16;
const SIZE_BYTES: RangeInclusive<u64> = (4 << 20)..=(32 << 20);
/// The file is created only once less than this is free, so most data directories and their backups never contain it.
const CREATE_THRESHOLD_BYTES: u64 = 4 << 30;
/// Half of the reserve is released when a write would leave less than this. sled buffers up to 2 MiB of earlier writes.
const RELEASE_THRESHOLD_BYTES: u64 = 3 << 20;

/// The free bytes on the disk of `path`, or `u64::MAX` if the system does not report them.
pub(crate) fn free_bytes(path: &Path) -> u64 {
    statvfs(path).map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// A preallocated file without contents. It may be deleted at any time.
#[derive(Debug)]
pub struct Reserve {
    dir: PathBuf,
    /// The full size, in bytes.
    size: u64,
    /// The allocated bytes, as last seen.
    allocated: AtomicU64,
    /// The file system cannot preallocate.
    unsupported: AtomicBool,
}

impl Reserve {
    /// Takes over the reserve file in the data directory `dir`, and releases all of it if the start may need the space.
    #[must_use]
    pub fn open(dir: &Path) -> Reserve {
        let stats = statvfs(dir).map_or(0, |stats| stats.f_blocks.saturating_mul(stats.f_frsize));
        let size = (stats / DISK_SIZE_DIVISOR).clamp(*SIZE_BYTES.start(), *SIZE_BYTES.end());
        let reserve = Reserve { dir: dir.into(), size, allocated: 0.into(), unsupported: false.into() };
        if free_bytes(dir) < size && fs::remove_file(reserve.path()).is_ok() {
            tracing::warn!("the disk is full: the reserve file was released for this start");
        }
        reserve.refresh_allocated();
        reserve
    }

    /// Releases half of the reserve if the disk is full, or refills it once the disk has recovered. Call it periodically.
    pub fn adjust(&self) {
        let missing = self.size.saturating_sub(self.refresh_allocated());
        self.make_space_for(0);
        // The margin keeps a refill from causing the next release.
        let refill_range = missing + self.size + RELEASE_THRESHOLD_BYTES..CREATE_THRESHOLD_BYTES;
        if missing == 0
            || self.unsupported.load(Ordering::Relaxed)
            || !refill_range.contains(&free_bytes(&self.dir))
        {
            return;
        }
        if let Err(error) = self.fill()
            && error.kind() == io::ErrorKind::Unsupported
        {
            self.unsupported.store(true, Ordering::Relaxed);
            let _ = fs::remove_file(self.path());
            tracing::warn!(%error, "this file system cannot preallocate space, so the node has no reserve file");
        }
        self.refresh_allocated();
    }

    /// Releases half of the reserve if a write of this many bytes might not fit.
    pub(crate) fn make_space_for(&self, bytes: u64) {
        let half = self.size / 2;
        // File systems round the allocation up, so a released file may hold slightly more than half.
        if self.allocated.load(Ordering::Relaxed) <= half + half / 2
            || free_bytes(&self.dir) >= RELEASE_THRESHOLD_BYTES.saturating_add(bytes)
        {
            return;
        }
        if OpenOptions::new().write(true).open(self.path()).and_then(|file| file.set_len(half)).is_ok() {
            tracing::warn!(bytes = half, "the disk is full: half of the reserve file was released");
        }
        self.refresh_allocated();
    }

    fn fill(&self) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.path())?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, self.size)?)
    }

    /// Counts blocks, because a restored backup may contain a sparse copy.
    fn refresh_allocated(&self) -> u64 {
        let allocated = fs::metadata(self.path()).map_or(0, |metadata| metadata.blocks().saturating_mul(512));
        self.allocated.store(allocated, Ordering::Relaxed);
        allocated
    }

    fn path(&self) -> PathBuf {
        self.dir.join("reserve")
    }
}
