//! Writes the output files of commands.
//!
//! Symlinks are followed. Regular files are replaced atomically, whereas devices and pipes are written in
//! place.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use files::Replacement;
use thiserror::Error;

use crate::output::{print_stderr, sanitize, write_filtered};

/// The maximum number of symlinks to follow, which matches the limit in Linux.
const SYMLINKS_MAX: usize = 40;

/// The reason why an output file cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("{} is a directory: specify a file in it", .0.display())]
    IsDirectory(PathBuf),
    #[error("{} cannot be written: {error}; choose another file", path.display())]
    Io { path: PathBuf, error: io::Error },
}

/// The reason why [`check_writable`] rejects a path. The caller prints the path before the message. The
/// message of `Stdout` mentions a chart, because only the chart files of benchmarks are checked.
#[derive(Debug, Error)]
pub enum NotWritableError {
    #[error("cannot write the chart to stdout: specify a file (for a file named -, use ./-)")]
    Stdout,
    #[error("it cannot be written: {0}; choose another file")]
    Io(io::Error),
}

/// An open output destination.
pub enum OutputFile {
    /// The standard output of the process.
    Stdout,
    /// A device, a pipe or an unlinked file, which is written directly.
    InPlace(File),
    /// A temporary file and its destination. [`Self::commit`] renames the file durably.
    Atomic(Replacement),
}

impl OutputFile {
    /// Opens `path` for writing, where `-` means stdout. A new file is created with `mode`, subject to the
    /// umask. A replaced file keeps its owner and permissions.
    pub fn open(path: &Path, mode: u32) -> Result<Self, OpenError> {
        let write_error = |error: io::Error| OpenError::Io { path: path.to_owned(), error };
        if is_stdout(path) {
            return Ok(Self::Stdout);
        }
        let target = resolve_symlinks(path);
        let open_in_place = || OpenOptions::new().write(true).truncate(true).open(path).map(Self::InPlace);
        match path.metadata() {
            Ok(metadata) if metadata.is_dir() => Err(OpenError::IsDirectory(path.to_owned())),
            Ok(metadata) if !metadata.is_file() => open_in_place().map_err(write_error),
            // `path` opens a file, but its resolved `target` is missing or is a different file. This happens
            // with `/proc/self/fd/N` after the open file was unlinked. There is no path to rename to, so
            // write in place.
            Ok(metadata)
                if !target
                    .metadata()
                    .is_ok_and(|target_metadata| is_same_file(&target_metadata, &metadata)) =>
            {
                open_in_place().map_err(write_error)
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(write_error(error)),
            _ => start_replacement(&target, mode).map(Self::Atomic).map_err(write_error),
        }
    }

    /// Writes all of `bytes`. A terminal gets no control characters.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout => write_filtered(&mut io::stdout().lock(), bytes),
            Self::InPlace(file) => write_filtered(file, bytes),
            Self::Atomic(file) => file.write_all(bytes),
        }
    }

    /// Finishes the output. If the destination is an existing regular file and `overwrite` is false, this
    /// leaves the file unchanged and returns an error.
    pub fn commit(self, overwrite: bool) -> io::Result<()> {
        let Self::Atomic(file) = self else { return Ok(()) };
        file.commit(overwrite)
    }
}

/// Starts to replace `path`, which must not be a symlink. An existing file keeps its owner and permissions, and a new
/// one gets `mode`.
pub fn start_replacement(path: &Path, mode: u32) -> io::Result<Replacement> {
    let replacement = Replacement::new(path, mode)?;
    if let Ok(metadata) = path.symlink_metadata() {
        copy_owner_and_mode(replacement.as_file(), path, &metadata)?;
    }
    Ok(replacement)
}

/// Gives `file` the owner, group and mode of the file at `path`, which it will replace. Only root may give a file
/// away, so a change of owner that is refused only causes a warning.
fn copy_owner_and_mode(file: &File, path: &Path, replaced: &Metadata) -> io::Result<()> {
    let (new, uid, gid) = (file.metadata()?, replaced.uid(), replaced.gid());
    let group_result = if new.gid() == gid { Ok(()) } else { fchown(file, None, Some(gid)) };
    // The owner changes last, because this process may then lack the right to set the mode.
    file.set_permissions(replaced.permissions())?;
    let owner_result = if new.uid() == uid { Ok(()) } else { fchown(file, Some(uid), None) };
    if let Err(error) = group_result.and(owner_result) {
        print_stderr(&sanitize(&format!(
            "warning: {} cannot keep its owner {uid}:{gid}: {error}",
            path.display()
        )));
    }
    Ok(())
}

/// Checks that `path` is writable, so that a command can fail before it starts lengthy work. The check
/// neither modifies an existing file nor leaves a new one behind.
pub fn check_writable(path: &Path) -> Result<(), NotWritableError> {
    if path == Path::new("-") {
        return Err(NotWritableError::Stdout);
    }
    // Resolve symlinks first, so that the cleanup below removes a newly created target instead of the link.
    let path = resolve_symlinks(path);
    let metadata = path.metadata().ok();
    // Pipes and devices are not opened. Closing a pipe would signal end of file to its reader.
    if metadata.as_ref().is_some_and(|metadata| !metadata.is_file() && !metadata.is_dir()) {
        return Ok(());
    }
    let open_result = OpenOptions::new().append(true).create(true).open(&path);
    open_result.map_err(NotWritableError::Io)?;
    if metadata.is_none() {
        let _ = std::fs::remove_file(&path);
    }
    Ok(())
}

/// Returns whether `path` can be read only once, as is the case for stdin, pipes and devices.
pub fn is_readable_only_once(path: &Path) -> bool {
    path == Path::new("-") || path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Returns whether `path` is `-` or refers to the same file as stdout. Callers must not reopen that file,
/// because that would discard the output that was already written to it.
pub fn is_stdout(path: &Path) -> bool {
    let read_stdout_metadata = || File::from(io::stdout().as_fd().try_clone_to_owned().ok()?).metadata().ok();
    path == Path::new("-")
        // On macOS, `/dev/stdout` leads to this path, whose device may differ from that of the open file.
        || resolve_symlinks(path) == Path::new("/dev/fd/1")
        || path
            .metadata()
            .ok()
            .zip(read_stdout_metadata())
            .is_some_and(|(metadata, stdout_metadata)| is_same_file(&metadata, &stdout_metadata))
}

/// Follows the chain of symlinks at `path` and returns the final target, which need not exist.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut target = path.to_owned();
    for _ in 0..SYMLINKS_MAX {
        let Ok(next) = target.read_link() else { break };
        target = target.parent().unwrap_or(Path::new("")).join(next);
    }
    target
}

fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn check_writable_has_no_side_effects() {
        let dir = tempfile::tempdir().unwrap();
        let path_to = |name: &str| dir.path().join(name);
        std::fs::write(path_to("existing"), "x").unwrap();
        std::os::unix::fs::symlink("new", path_to("link")).unwrap();
        for name in ["existing", "link", "other"] {
            check_writable(&path_to(name)).unwrap();
        }
        assert!(check_writable(dir.path()).is_err() && check_writable(Path::new("-")).is_err());
        assert_eq!(std::fs::read_to_string(path_to("existing")).unwrap(), "x");
        assert!(path_to("link").is_symlink() && !path_to("new").exists() && !path_to("other").exists());
    }

    fn write_file(path: &Path, text: &str) -> Result<(), String> {
        let mut output = OutputFile::open(path, 0o600).map_err(|error| error.to_string())?;
        output.write(text.as_bytes()).unwrap();
        output.commit(true).map_err(|error| error.to_string())
    }

    #[test]
    fn writes_through_symlinks_and_preserves_them() {
        let dir = tempfile::tempdir().unwrap();
        let path_to = |name: &str| dir.path().join(name);
        fs::create_dir(path_to("nas")).unwrap();
        fs::write(path_to("nas/old"), "old").unwrap();
        for (target, link) in
            [("nas/old", "a"), ("a", "b"), ("nas/new", "c"), ("loop", "loop"), ("nas", "folder")]
        {
            symlink(target, path_to(link)).unwrap();
        }
        write_file(&path_to("b"), "one").unwrap();
        write_file(&path_to("c"), "two").unwrap();
        assert!(["a", "b", "c"].iter().all(|link| path_to(link).is_symlink()));
        assert_eq!(
            ["nas/old", "nas/new"].map(|name| fs::read_to_string(path_to(name)).unwrap()),
            ["one", "two"]
        );
        assert!(write_file(&path_to("loop"), "").unwrap_err().contains("cannot be written"));
        assert!(write_file(&path_to("folder"), "").unwrap_err().contains("is a directory"));
        assert_eq!(fs::read_dir(path_to("nas")).unwrap().count(), 2, "no temporary file remains");
        fs::set_permissions(path_to("nas/old"), Permissions::from_mode(0o640)).unwrap();
        write_file(&path_to("a"), "three").unwrap();
        assert_eq!(path_to("nas/old").metadata().unwrap().mode() & 0o777, 0o640);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn writes_in_place_to_unlinked_open_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let proc_path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
        write_file(Path::new(&proc_path), "text").unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "text");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
