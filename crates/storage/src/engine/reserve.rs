//! Manages the reserve file: preallocated disk space that the node releases if another process fills the
//! disk.
//!
//! A running node releases only half of the reserve, which keeps deletes working. The node keeps the other
//! half for its next start. If the node released everything, a process that is still filling the disk would
//! leave no space for a restart.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The size of the reserve is the disk size divided by this number, clamped to [`SIZE_BYTES_RANGE`].
const DISK_SIZE_DIVISOR: u64 = 16;
const SIZE_BYTES_RANGE: RangeInclusive<u64> = (4 << 20)..=(32 << 20);
/// The reserve file is created only when the disk has less free space than this. Most data directories and
/// their backups therefore never contain it.
const CREATE_THRESHOLD_BYTES: u64 = 4 << 30;
/// Half of the reserve is released when a write would leave less free space than this. The margin covers the
/// 2 MiB of earlier writes that sled may still have buffered.
const RELEASE_THRESHOLD_BYTES: u64 = 3 << 20;

/// Returns the free bytes on the disk that contains `path`, or `u64::MAX` if the OS does not report them.
pub(crate) fn free_bytes(path: &Path) -> u64 {
    statvfs(path).map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Returns whether the disk that contains `path` has so little free space that the node keeps a reserve on it.
pub(crate) fn is_needed_on(path: &Path) -> bool {
    free_bytes(path) < CREATE_THRESHOLD_BYTES
}

/// A preallocated file that contains no data. It is safe to delete at any time.
#[derive(Debug)]
pub struct Reserve {
    dir: PathBuf,
    /// The full size, in bytes.
    size: u64,
    /// The number of bytes that were allocated to the file at the last check.
    allocated: AtomicU64,
    /// Set once the file system turns out not to support preallocation.
    preallocation_unsupported: AtomicBool,
}

impl Reserve {
    /// Opens the reserve in the data directory `dir`. If the disk is nearly full, deletes the file so that
    /// startup can use the space.
    #[must_use]
    pub fn open(dir: &Path) -> Reserve {
        let disk_size = statvfs(dir).map_or(0, |stats| stats.f_blocks.saturating_mul(stats.f_frsize));
        let size = (disk_size / DISK_SIZE_DIVISOR).clamp(*SIZE_BYTES_RANGE.start(), *SIZE_BYTES_RANGE.end());
        let reserve =
            Reserve { dir: dir.into(), size, allocated: 0.into(), preallocation_unsupported: false.into() };
        if free_bytes(dir) < size && fs::remove_file(reserve.path()).is_ok() {
            tracing::warn!("the disk is full: the reserve file was released so that the node can start");
        }
        reserve.refresh_allocated();
        reserve
    }

    pub(crate) fn is_needed(&self) -> bool {
        is_needed_on(&self.dir)
    }

    /// Releases half of the reserve if the disk is full, or refills the reserve once there is enough free
    /// space. Call this periodically.
    pub fn release_or_refill(&self) {
        let missing_bytes = self.size.saturating_sub(self.refresh_allocated());
        // Making space for zero bytes releases half of the reserve only if the disk is already full.
        self.make_space_for(0);
        // Refill only if the free space is within this range. With less, the refill would immediately trigger
        // the next release. With more, the disk needs no reserve.
        let refill_range = missing_bytes + self.size + RELEASE_THRESHOLD_BYTES..CREATE_THRESHOLD_BYTES;
        if missing_bytes == 0
            || self.preallocation_unsupported.load(Ordering::Relaxed)
            || !refill_range.contains(&free_bytes(&self.dir))
        {
            return;
        }
        if let Err(error) = self.preallocate()
            && error.kind() == io::ErrorKind::Unsupported
        {
            self.preallocation_unsupported.store(true, Ordering::Relaxed);
            let _ = fs::remove_file(self.path());
            tracing::warn!(%error, "this file system cannot preallocate space, so the node has no reserve file");
        }
        self.refresh_allocated();
    }

    /// Releases half of the reserve if a write of `bytes` bytes might not fit.
    pub fn make_space_for(&self, bytes: u64) {
        let half = self.size / 2;
        // Do not release twice. File systems round allocations up, so slightly more than half may remain
        // allocated after a release. The reserve therefore counts as released if at most three quarters of it
        // are allocated.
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

    fn preallocate(&self) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.path())?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, self.size)?)
    }

    /// Updates and returns the allocated size. It is computed from the block count rather than the length,
    /// because a restored backup may contain a sparse copy of the file.
    fn refresh_allocated(&self) -> u64 {
        // `blocks` counts in units of 512 bytes on every file system.
        let allocated = fs::metadata(self.path()).map_or(0, |metadata| metadata.blocks().saturating_mul(512));
        self.allocated.store(allocated, Ordering::Relaxed);
        allocated
    }

    fn path(&self) -> PathBuf {
        self.dir.join("reserve")
    }
}
