//! Writes and verifies a *version*, which is a directory with the unpacked files of a revision.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use blake3::{Hash, Hasher};
use walkdir::WalkDir;

use super::{create_directory, naming, note_progress, remove};
use crate::archive::{Content, FILES_MAX, FileChecker, PRIVATE_LIST, VerifiedArchive, read_path_list};

/// The files that a version must have.
#[derive(Default)]
pub struct Manifest {
    /// The executable bit and the hash of each file.
    files: BTreeMap<String, (bool, Hash)>,
    private: BTreeSet<String>,
}

fn hash(reader: impl Read) -> io::Result<Hash> {
    note_progress();
    Ok(Hasher::new().update_reader(reader)?.finalize())
}

impl Manifest {
    pub fn new(archive: &VerifiedArchive) -> io::Result<Self> {
        let mut manifest = Self::default();
        archive.unpack(|path, is_executable, reader| {
            manifest.files.insert(path.to_owned(), (is_executable, hash(reader)?));
            Ok(())
        })?;
        if manifest.files.contains_key(PRIVATE_LIST) {
            archive.unpack(|path, _, reader| {
                if path == PRIVATE_LIST {
                    manifest.private = read_path_list(reader)?;
                }
                Ok(())
            })?;
        }
        Ok(manifest)
    }

    /// Reads the manifest from a version. Fails unless the files with these paths are the content.
    pub fn from_files(root: &Path, paths: BTreeSet<String>, content: Content) -> io::Result<Self> {
        verify_hash(root, &paths, content)?;
        let mut manifest = Self::default();
        if paths.contains(PRIVATE_LIST) {
            manifest.private = read_path_list(File::open(root.join(PRIVATE_LIST))?)?;
        }
        for path in paths {
            let file = File::open(root.join(&path))?;
            manifest.files.insert(path, (file.metadata()?.mode() & 0o100 != 0, hash(file)?));
        }
        Ok(manifest)
    }

    pub fn top_level_names(&self) -> BTreeSet<OsString> {
        self.files.keys().filter_map(|path| path.split('/').next()).map(OsString::from).collect()
    }

    fn mode(&self, path: &str, is_executable: bool) -> u32 {
        let mode = if is_executable { 0o755 } else { 0o644 };
        if self.private.contains(path) { mode & 0o700 } else { mode }
    }

    /// Fails unless the files are intact. It also tries to undo additions and unsafe modes, which need no reload.
    pub fn verify(&self, root: &Path) -> io::Result<()> {
        let directories =
            BTreeSet::from_iter(self.files.keys().flat_map(|path| Path::new(path).ancestors().skip(1)));
        for path in &directories {
            if !root.join(path).symlink_metadata().map_err(naming(path))?.is_dir() {
                return Err(io::Error::other(format!("{path:?} was replaced")));
            }
        }
        // The directory was created with the same umask as the files.
        let allowed = root.metadata()?.mode();
        for (path, &(is_executable, expected)) in &self.files {
            let mode = self.mode(path, is_executable);
            if !is_intact(&root.join(path), mode, allowed, expected).map_err(naming(path.as_ref()))? {
                return Err(io::Error::other(format!("{path:?} was changed or damaged")));
            }
        }
        for directory in &directories {
            for entry in fs::read_dir(root.join(directory)).map_err(naming(directory))?.map_while(Result::ok)
            {
                let path = directory.join(entry.file_name());
                if !directories.contains(path.as_path())
                    && path.to_str().is_none_or(|path| !self.files.contains_key(path))
                {
                    let _ = remove(&entry.path());
                }
            }
        }
        Ok(())
    }
}

fn is_intact(path: &Path, mode: u32, allowed: u32, expected: Hash) -> io::Result<bool> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_file() || (metadata.mode() ^ mode) & 0o100 != 0 {
        return Ok(false);
    }
    // A check may restrict a file, or share it with a group.
    if metadata.mode() & 0o400 == 0 || metadata.mode() & !mode & 0o007 != 0 {
        let _ = fs::set_permissions(path, Permissions::from_mode(mode & allowed));
    }
    Ok(hash(File::open(path)?)? == expected)
}

/// Returns the paths of the files.
pub fn write(archive: &VerifiedArchive, root: &Path) -> io::Result<BTreeSet<String>> {
    let manifest = Manifest::new(archive)?;
    archive.unpack(|name, is_executable, reader| {
        note_progress();
        let path = root.join(name);
        create_directory(path.parent().unwrap_or(root))
            .and_then(|()| files::create_new(&path, manifest.mode(name, is_executable)))
            .and_then(|mut file| io::copy(reader, &mut file).map(drop))
            .map_err(naming(name.as_ref()))
    })?;
    flush(root)?;
    // A file system that changes names or modes would otherwise cause a repair at every verification.
    let paths = list_files(root)?;
    verify_hash(root, &paths, archive.archive().content).map(|()| paths)
}

fn flush(root: &Path) -> io::Result<()> {
    let entries = WalkDir::new(root).contents_first(true).into_iter();
    let paths = entries.map(|entry| Ok(entry?.into_path())).collect::<io::Result<Vec<PathBuf>>>()?;
    // A flush of the whole file system also waits for the writes of other programs, so a few files do without it.
    #[cfg(target_os = "linux")]
    if paths.len() > 32 {
        return Ok(rustix::fs::syncfs(File::open(root)?)?);
    }
    paths.iter().try_for_each(|path| files::sync(path).map(|()| note_progress()))
}

/// Gives the files the current time, so that caches notice a return to an older version. No error may prevent that return.
pub fn touch(root: &Path) {
    let now = SystemTime::now();
    for entry in WalkDir::new(root).into_iter().flatten().filter(|entry| entry.file_type().is_file()) {
        note_progress();
        let _ = File::open(entry.path()).and_then(|file| file.set_modified(now));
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

fn verify_hash(root: &Path, paths: &BTreeSet<String>, content: Content) -> io::Result<()> {
    let mut checker = FileChecker::default();
    for path in paths {
        note_progress();
        let metadata =
            Some(root.join(path).symlink_metadata()?).filter(fs::Metadata::is_file).ok_or_else(changed)?;
        let hasher = checker.add(path, metadata.mode() & 0o100 != 0, metadata.len())?;
        io::copy(&mut File::open(root.join(path))?, hasher)?;
    }
    if checker.finish()? == content.hash { Ok(()) } else { Err(changed()) }
}
