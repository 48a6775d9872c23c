//! Derives paths from other paths, and prepares them for messages.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directory through which the data directory is pinned (see `directory/data_dir/pinned.rs`).
pub(crate) const PROC_FD_DIR: &str = "/proc/self/fd";

/// Returns the path to print in messages. A path under a pinned directory is translated back to the directory's
/// real path.
pub(crate) fn display_path(path: &Path) -> PathBuf {
    let translated = path.strip_prefix(PROC_FD_DIR).ok().and_then(|rest| {
        let mut components = rest.iter();
        let mut dir = fs::read_link(Path::new(PROC_FD_DIR).join(components.next()?)).ok()?;
        dir.extend(components);
        Some(dir)
    });
    translated.unwrap_or_else(|| path.into())
}

/// Adds the file's path to the message of an I/O error.
pub(crate) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", display_path(path).display()))
}

pub(crate) fn path_with_suffix(dir: &Path, suffix: &str) -> io::Result<PathBuf> {
    let mut name = OsString::from(dir.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    name.push(suffix);
    Ok(dir.with_file_name(name))
}
