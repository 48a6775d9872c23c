//! Creates files durably and replaces them atomically. Every function may block on the disk.
//!
//! To survive a power failure, both a file's contents and its directory entry must be synced. Use [`replace`] in a
//! directory that this process owns, and [`Replacement`] in a user's directory. The umask applies to every mode.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Replaces `path` with the file that `write` fills at `temporary`, which must be in the same directory. After an error,
/// `path` is unchanged, and `temporary` may remain until the next call.
pub fn replace<'a>(
    path: &'a Path,
    temporary: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<UnsyncedName<'a>> {
    ignore_not_found(fs::remove_file(temporary))?;
    let mut file = create_new(temporary, mode)?;
    write(&mut file)?;
    file.sync_all()?;
    drop(file);
    fs::rename(temporary, path).map(|()| UnsyncedName(path))
}

/// The name of a replaced file. Readers already see the new contents.
#[must_use = "a power failure can restore the old file until the name is synced"]
pub struct UnsyncedName<'a>(&'a Path);

impl UnsyncedName<'_> {
    pub fn sync(self) -> io::Result<()> {
        sync_parent(self.0)
    }
}

/// The new contents of a file. They have a random name beside it, and are removed if this value is dropped.
pub struct Replacement {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl Replacement {
    pub fn new(path: &Path, mode: u32) -> io::Result<Self> {
        let permissions = Permissions::from_mode(mode);
        let temporary = tempfile::Builder::new().permissions(permissions).tempfile_in(parent(path))?;
        Ok(Self { temporary, path: path.into() })
    }

    pub fn as_file(&self) -> &File {
        self.temporary.as_file()
    }

    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.temporary.write_all(bytes)
    }

    /// Gives the file its name durably. Unless `overwrite` is set, an existing file is an error and stays unchanged.
    pub fn commit(self, overwrite: bool) -> io::Result<()> {
        use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
        let Self { temporary, path } = self;
        temporary.as_file().sync_all()?;
        if overwrite { temporary.persist(&path) } else { temporary.persist_noclobber(&path) }?;
        match sync_parent(&path) {
            // A user's directory may be write-only, or on a file system that cannot sync directories.
            Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
            result => result,
        }
    }

    /// Gives the file its name. This is atomic for readers, but a power failure may leave the file incomplete.
    pub fn commit_without_sync(self) -> io::Result<File> {
        Ok(self.temporary.persist(self.path)?)
    }
}

/// Creates a file for writing. Fails if the name exists, even as a symbolic link.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(mode).open(path)
}

/// Creates a directory and any missing ancestors, and syncs their directory entries.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent().filter(|parent| !parent.as_os_str().is_empty()).map_or(Ok(()), create_dir_durably)?;
    // Only the owner gets access, because values are stored unencrypted.
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        result => result.and_then(|()| sync_parent(dir)),
    }
}

/// Syncs the contents of a file, or the entries of a directory.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Syncs the parent directory, which makes the directory entry of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync(parent(path))
}

/// Syncs every regular file directly in `dir`, and then `dir` itself.
pub fn sync_files_in(dir: &Path) -> io::Result<()> {
    sync_files_except(dir, &[])
}

/// Like [`sync_files_in`], but does not touch the files with these names.
pub fn sync_files_except(dir: &Path, names: &[&str]) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_type()?.is_file() && !names.iter().any(|name| file.file_name() == *name) {
            sync(&file.path())?;
        }
    }
    sync(dir)
}

/// Treats the removal of a nonexistent file as a success.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_replace_keeps_the_old_file_and_can_be_retried() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary) = (dir.path().join("file"), dir.path().join("file.new"));
        fs::write(&path, "old").unwrap();
        let fail = |file: &mut File| file.write_all(b"partial").and(Err(ErrorKind::StorageFull.into()));
        assert!(replace(&path, &temporary, 0o600, fail).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        replace(&path, &temporary, 0o600, |file| file.write_all(b"new")).unwrap().sync().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(!temporary.exists());
    }

    #[test]
    fn replacement_overwrites_only_on_request_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let prepare = |bytes: &[u8]| {
            let mut replacement = Replacement::new(&path, 0o600).unwrap();
            replacement.write_all(bytes).unwrap();
            replacement
        };
        prepare(b"first").commit(false).unwrap();
        assert_eq!(prepare(b"refused").commit(false).unwrap_err().kind(), ErrorKind::AlreadyExists);
        drop(prepare(b"dropped"));
        assert_eq!(fs::read(&path).unwrap(), b"first");
        prepare(b"second").commit(true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
        prepare(b"third").commit_without_sync().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"third");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
