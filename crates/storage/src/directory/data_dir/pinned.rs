//! Provides paths that keep resolving to the same directory, even if it is renamed or hidden by a mount.
//!
//! After a rename or a mount, the ordinary path leads elsewhere, and new files would be created in the wrong
//! directory. The storage engines accept only paths, not descriptors. The node therefore passes them
//! `/proc/self/fd/N`, which Linux resolves to the directory that is open as descriptor N. Without `/proc`,
//! the ordinary path is used.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::engine::paths::PROC_FD_DIR;

/// An open directory. Paths under `path()` stay valid until the `PinnedDir` is dropped.
#[derive(Debug)]
pub(crate) struct PinnedDir {
    /// The ordinary path (not through `/proc`), which the node would open again after a restart.
    original_path: PathBuf,
    /// The path through `/proc/self/fd`, or the ordinary path if that is unavailable.
    pinned_path: PathBuf,
    /// The device ID and the inode number.
    device_and_inode: (u64, u64),
    _handle: File,
}

impl PinnedDir {
    pub(crate) fn open(dir: &Path) -> io::Result<PinnedDir> {
        let handle = File::open(dir)?;
        let device_and_inode = file_id(&handle.metadata()?);
        let is_same_dir = |path: &PathBuf| {
            fs::metadata(path).is_ok_and(|metadata| self::file_id(&metadata) == device_and_inode)
        };
        let fd_path = Path::new(PROC_FD_DIR).join(handle.as_raw_fd().to_string());
        // Keep `dir` as given if the absolute path does not resolve. That happens if this user lacks search
        // permission on an ancestor of the working directory.
        let original_path = std::path::absolute(dir).ok().filter(is_same_dir).unwrap_or_else(|| dir.into());
        let pinned_path = Some(fd_path).filter(is_same_dir).unwrap_or_else(|| dir.into());
        Ok(PinnedDir { original_path, pinned_path, device_and_inode, _handle: handle })
    }

    /// Returns the path to use for all file operations in the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.pinned_path
    }

    /// Returns an explanation if the original path no longer resolves to this directory. The text completes a
    /// sentence whose subject is that path. An unrelated I/O error, such as a permission error, does not show
    /// that the path changed, so it is ignored.
    pub(crate) fn path_change_reason(&self) -> Option<&'static str> {
        match fs::metadata(&self.original_path) {
            Ok(metadata) if file_id(&metadata) == self.device_and_inode => None,
            Ok(metadata) if metadata.dev() != self.device_and_inode.0 => {
                Some("now leads to another file system: a volume was mounted or unmounted, or a link was changed")
            }
            Ok(_) => Some("now leads to another directory: it was replaced, or another one was mounted over it"),
            Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
                .then_some("no longer exists: it was moved or deleted, or a volume was mounted or unmounted above it"),
        }
    }
}

fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
