//! Paths that keep leading to one directory, whatever happens to its name.
//!
//! A volume can be mounted over a directory that a node is using, or the directory can be renamed. Files that are opened by name
//! would then be created in the wrong place. The engines only accept paths, so the node gives them `/proc/self/fd/N`, which Linux
//! resolves to the directory that descriptor N has open. Without `/proc`, the ordinary path is used.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PROC_FD_DIR: &str = "/proc/self/fd";

/// An open directory. Paths derived from it are valid until it is dropped.
#[derive(Debug)]
pub(crate) struct PinnedDir {
    /// The path by which a later start would look for the directory.
    original_path: PathBuf,
    path: PathBuf,
    /// The device and the inode.
    id: (u64, u64),
    _handle: File,
}

impl PinnedDir {
    pub(crate) fn open(dir: &Path) -> io::Result<PinnedDir> {
        let handle = File::open(dir)?;
        let id = file_id(&handle.metadata()?);
        let is_same_dir =
            |path: &PathBuf| fs::metadata(path).is_ok_and(|metadata| self::file_id(&metadata) == id);
        let fd_path = Path::new(PROC_FD_DIR).join(handle.as_raw_fd().to_string());
        // The absolute path is unusable if this user may not search a parent of the working directory.
        let original_path = std::path::absolute(dir).ok().filter(is_same_dir).unwrap_or_else(|| dir.into());
        let path = Some(fd_path).filter(is_same_dir).unwrap_or_else(|| dir.into());
        Ok(PinnedDir { original_path, path, id, _handle: handle })
    }

    /// The path for all file operations in the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Explains why the directory's name no longer leads to it, if that is so. An I/O error proves nothing and is ignored.
    pub(crate) fn displacement_reason(&self) -> Option<&'static str> {
        match fs::metadata(&self.original_path) {
            Ok(metadata) if file_id(&metadata) == self.id => None,
            Ok(metadata) if metadata.dev() != self.id.0 => {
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

/// Returns the path to print in messages: a path below a [`PinnedDir`] is translated back to the directory's name.
pub(crate) fn display_path(path: &Path) -> PathBuf {
    let translated = path.strip_prefix(PROC_FD_DIR).ok().and_then(|rest| {
        let mut components = rest.iter();
        let mut dir = fs::read_link(Path::new(PROC_FD_DIR).join(components.next()?)).ok()?;
        dir.extend(components);
        Some(dir)
    });
    translated.unwrap_or_else(|| path.into())
}
