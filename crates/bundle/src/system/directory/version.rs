//! Writes and verifies a *version*, which is a directory with the unpacked files of a revision.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

use blake3::{Hash, Hasher};
use rustix::fs::OFlags;
use walkdir::WalkDir;

use super::{create_directory, naming, note_progress, remove};
use crate::archive::{Content, FILES_MAX, FileChecker, PRIVATE_LIST, VerifiedArchive, read_path_list};

const WRITE_BYTES: usize = 256 << 10;

fn hash(reader: impl Read) -> io::Result<Hash> {
    note_progress();
    Ok(Hasher::new().update_reader(reader)?.finalize())
}

fn published_mode(path: &str, is_executable: bool, private: &BTreeSet<String>) -> u32 {
    let mode = if is_executable { 0o755 } else { 0o644 };
    if private.contains(path) { mode & 0o700 } else { mode }
}

/// Returns the directories of these files, including the root as an empty path. Parents come first.
fn directories(paths: &BTreeSet<String>) -> BTreeSet<&Path> {
    let mut parents = Vec::from_iter(paths.iter().map(|path| path.rsplit_once('/').unwrap_or_default().0));
    parents.dedup();
    parents.into_iter().flat_map(|parent| Path::new(parent).ancestors()).collect()
}

fn check_directories(root: &Path, directories: &BTreeSet<&Path>) -> io::Result<()> {
    for path in directories {
        if !root.join(path).symlink_metadata().map_err(naming(path))?.is_dir() {
            return Err(io::Error::other(format!("{path:?} was replaced")));
        }
    }
    Ok(())
}

/// Corrects a mode that is unsafe. A check may restrict a file, or share it with a group.
fn restore_mode(root: &Path, path: &str, found: u32, published: u32) {
    // The directory was created with the same umask as the files.
    if (found & 0o400 == 0 || found & !published & 0o007 != 0)
        && let Ok(directory) = root.metadata()
    {
        let _ = fs::set_permissions(root.join(path), Permissions::from_mode(published & directory.mode()));
    }
}

/// Fails unless the files with these paths are the content, and returns the top-level names. It also tries to undo
/// additions and unsafe modes, which need no reload.
pub fn verify(root: &Path, paths: &BTreeSet<String>, content: Content) -> io::Result<BTreeSet<OsString>> {
    let directories = directories(paths);
    check_directories(root, &directories)?;
    let modes = verify_hash(root, paths, content)?;
    let mut private = BTreeSet::new();
    if paths.contains(PRIVATE_LIST) {
        private = read_path_list(File::open(root.join(PRIVATE_LIST))?)?;
    }
    for (path, mode) in paths.iter().zip(modes) {
        restore_mode(root, path, mode, published_mode(path, mode & 0o100 != 0, &private));
    }
    for directory in &directories {
        for entry in fs::read_dir(root.join(directory)).map_err(naming(directory))?.map_while(Result::ok) {
            let path = directory.join(entry.file_name());
            if path.to_str().is_none_or(|path| !paths.contains(path)) && !directories.contains(path.as_path())
            {
                let _ = remove(&entry.path());
            }
        }
    }
    Ok(paths.iter().filter_map(|path| path.split('/').next()).map(OsString::from).collect())
}

/// Fails with the name of the first file that differs from the archive. It makes unreadable files readable again.
pub fn compare(root: &Path, archive: &VerifiedArchive) -> io::Result<()> {
    check_directories(root, &directories(archive.paths()))?;
    archive.unpack(|path, is_executable, reader| {
        let mode = published_mode(path, is_executable, archive.private_paths());
        if is_intact(root, path, mode, hash(reader)?).map_err(naming(path.as_ref()))? {
            Ok(())
        } else {
            Err(io::Error::other(format!("{path:?} was changed or damaged")))
        }
    })
}

fn is_intact(root: &Path, path: &str, mode: u32, expected: Hash) -> io::Result<bool> {
    let metadata = root.join(path).symlink_metadata()?;
    if !metadata.is_file() || (metadata.mode() ^ mode) & 0o100 != 0 {
        return Ok(false);
    }
    restore_mode(root, path, metadata.mode(), mode);
    Ok(hash(File::open(root.join(path))?)? == expected)
}

/// Writes a new copy of every file. Versions share no hard links, because a program that edits a linked file would change both.
pub fn write(archive: &VerifiedArchive, root: &Path) -> io::Result<()> {
    let directories = directories(archive.paths());
    for path in &directories {
        note_progress();
        create_directory(&root.join(path)).map_err(naming(path))?;
    }
    let mut buffer = Vec::with_capacity(WRITE_BYTES);
    archive.unpack(|name, is_executable, reader| {
        note_progress();
        files::create_new(&root.join(name), published_mode(name, is_executable, archive.private_paths()))
            .and_then(|file| copy(reader, file, &mut buffer))
            .map_err(naming(name.as_ref()))
    })?;
    flush(root, &Vec::from_iter(archive.paths().iter().map(Path::new).chain(directories)))?;
    // A file system that changes names or modes would otherwise cause a repair at every verification.
    verify_hash(root, &list_files(root)?, archive.archive().content).map(drop)
}

/// Copies in large, aligned writes, which cost the kernel much less than those of `io::copy`.
fn copy(reader: &mut dyn Read, mut file: File, buffer: &mut Vec<u8>) -> io::Result<()> {
    while reader.take(WRITE_BYTES as u64).read_to_end(buffer)? > 0 {
        file.write_all(buffer)?;
        buffer.clear();
    }
    Ok(())
}

fn flush(root: &Path, paths: &[&Path]) -> io::Result<()> {
    // A flush of the whole file system also waits for the writes of other programs, so a few files do without it.
    #[cfg(target_os = "linux")]
    if paths.len() > 32 {
        return Ok(rustix::fs::syncfs(File::open(root)?)?);
    }
    paths.iter().try_for_each(|path| files::sync(&root.join(path)).map(|()| note_progress()))
}

/// Gives the files the current time, so that caches notice a return to an older version. No error may prevent that return.
pub fn touch(root: &Path) {
    let times = FileTimes::new().set_modified(SystemTime::now());
    for entry in WalkDir::new(root).into_iter().flatten().filter(|entry| entry.file_type().is_file()) {
        note_progress();
        let _ = fs::set_times_nofollow(entry.path(), times);
    }
}

fn changed() -> io::Error {
    io::Error::other("a file was changed or damaged")
}

pub fn list_files(root: &Path) -> io::Result<BTreeSet<String>> {
    let mut paths = BTreeSet::new();
    for entry in WalkDir::new(root).min_depth(1) {
        let entry = entry?;
        if entry.file_type().is_file() && paths.len() < FILES_MAX {
            paths.insert(
                entry.path().strip_prefix(root).ok().and_then(Path::to_str).ok_or_else(changed)?.to_owned(),
            );
        } else if !entry.file_type().is_dir() {
            return Err(changed());
        }
    }
    Ok(paths)
}

/// Returns the mode of each file.
fn verify_hash(root: &Path, paths: &BTreeSet<String>, content: Content) -> io::Result<Vec<u32>> {
    // A file may have been replaced with a link, a named pipe or a terminal.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let mut checker = FileChecker::default();
    let mut modes = Vec::new();
    for path in paths {
        note_progress();
        let file =
            File::options().read(true).custom_flags(flags.bits().cast_signed()).open(root.join(path))?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(changed());
        }
        let hasher = checker.add(path, metadata.mode() & 0o100 != 0, metadata.len())?;
        io::copy(&mut file.take(metadata.len()), hasher)?;
        modes.push(metadata.mode());
    }
    if checker.finish()? == content.hash { Ok(modes) } else { Err(changed()) }
}
