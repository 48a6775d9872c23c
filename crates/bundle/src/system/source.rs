//! Reads the directory that a user publishes.
//!
//! A Kubernetes ConfigMap and an agent's `current` are *versioned directories*: the link `..data` leads to the files, and
//! each visible name is a link through it. Only the visible names are published.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use walkdir::WalkDir;

use super::directory::{DATA_LINK, is_version_of};
use crate::archive::{FILES_MAX, File, FileChecker, Files};
use crate::signature::SigningKey;

const IGNORE_FILE: &str = ".bundleignore";
/// A larger file is not tested for being a signing key.
const KEY_BYTES_MAX: usize = 1_024;

fn file_error(path: &Path, problem: impl Display) -> io::Error {
    io::Error::other(format!("{path:?} {problem}"))
}

fn unreadable(path: &Path, cause: impl Display) -> io::Error {
    file_error(path, format_args!("cannot be read: {cause}"))
}

fn read_ignore_file(root: &Path) -> io::Result<Gitignore> {
    let (mut builder, path) = (GitignoreBuilder::new(root), root.join(IGNORE_FILE));
    if path.exists() && !path.is_file() {
        return Err(file_error(&path, "is not a regular file"));
    }
    let text = match fs::read(&path) {
        Ok(bytes) => model::text::decode_text(bytes).map_err(|error| unreadable(&path, error))?,
        Err(_) if path.symlink_metadata().is_err() => String::new(),
        Err(error) => return Err(unreadable(&path, error)),
    };
    for line in text.lines().chain([".git", &format!("/{IGNORE_FILE}")]) {
        builder.add_line(None, line).map_err(|error| unreadable(&path, error))?;
    }
    builder.build().map_err(|error| unreadable(&path, error))
}

fn changed(path: &Path) -> io::Error {
    file_error(path, "changed while it was read")
}

/// Returns whether the path is one of the hidden names of a versioned directory.
fn is_internal(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".."))
        && path.with_file_name(DATA_LINK).is_symlink()
}

/// Returns the target of the link `..data` of a versioned directory.
fn resolve_version(root: &Path, link: &Path) -> io::Result<PathBuf> {
    let version = link.canonicalize().map_err(|error| unreadable(link, error))?;
    if !version.starts_with(root) && !is_version_of(root, &version) {
        return Err(file_error(link, "is a link that leaves the directory"));
    }
    // New names appear just after a switch.
    for entry in fs::read_dir(&version).map_err(|error| unreadable(link, error))? {
        let visible = link.with_file_name(entry?.file_name());
        visible.symlink_metadata().map_err(|error| unreadable(&visible, error))?;
    }
    Ok(version)
}

/// Returns the metadata of each file. A link counts as the file or directory that it leads to. `versions` receives the
/// target of each link `..data`.
fn list(
    root: &Path,
    versions: &mut BTreeMap<PathBuf, PathBuf>,
) -> io::Result<BTreeMap<String, fs::Metadata>> {
    let (ignored, mut files) = (read_ignore_file(root)?, BTreeMap::new());
    let is_ignored =
        |path: &Path| path != root && (is_internal(path) || ignored.matched(path, path.is_dir()).is_ignore());
    let entries =
        WalkDir::new(root).follow_links(true).into_iter().filter_entry(|entry| !is_ignored(entry.path()));
    for (number, entry) in entries.enumerate() {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) if error.path().is_some_and(is_ignored) => continue,
            Err(error) => {
                let cause =
                    error.io_error().map_or("it is a link that forms a loop".to_owned(), ToString::to_string);
                return Err(unreadable(error.path().unwrap_or(root), cause));
            }
        };
        let path = entry.path().strip_prefix(root).map_err(io::Error::other)?;
        let is_inside = |target: PathBuf| {
            target.starts_with(root) || versions.values().any(|version| target.starts_with(version))
        };
        let data_link = entry.path().join(DATA_LINK);
        if number > 2 * FILES_MAX {
            return Err(io::Error::other("it exceeds the limit of 10,000 files or directories"));
        } else if entry.path_is_symlink() && !is_inside(entry.path().canonicalize()?) {
            return Err(file_error(path, "is a link that leaves the directory"));
        } else if entry.file_type().is_file() {
            files.insert(
                path.to_str().ok_or_else(|| file_error(path, "is not UTF-8"))?.to_owned(),
                entry.metadata()?,
            );
        } else if !entry.file_type().is_dir() {
            return Err(file_error(path, "is not a regular file"));
        } else if data_link.is_symlink() {
            versions.insert(data_link.clone(), resolve_version(root, &data_link)?);
        }
    }
    Ok(files)
}

fn is_signing_key(bytes: &[u8]) -> bool {
    bytes.len() <= KEY_BYTES_MAX
        && model::text::decode_text(bytes.to_vec()).is_ok_and(|text| SigningKey::parse(&text).is_some())
}

pub fn read(directory: &Path) -> io::Result<Files> {
    let (root, mut files, mut checker) = (directory.canonicalize()?, Files::new(), FileChecker::default());
    if !root.is_dir() {
        return Err(io::Error::other("it is not a directory"));
    }
    let mut versions = BTreeMap::new();
    for (path, metadata) in list(&root, &mut versions)? {
        let (mut bytes, is_executable) = (Vec::new(), metadata.mode() & 0o100 != 0);
        checker.add(&path, is_executable, metadata.len())?;
        let size = fs::File::open(root.join(&path))
            .and_then(|file| file.take(metadata.len() + 1).read_to_end(&mut bytes));
        if size.map_err(|error| unreadable(path.as_ref(), error))? as u64 != metadata.len() {
            return Err(changed(path.as_ref()));
        }
        if is_signing_key(&bytes) {
            let problem = format!("is a secret signing key: move it, or list it in {IGNORE_FILE}");
            return Err(file_error(path.as_ref(), problem));
        }
        files.insert(path, File { bytes, is_executable });
    }
    for (link, version) in versions {
        if link.canonicalize().ok() != Some(version) {
            return Err(changed(&link));
        }
    }
    checker.finish().map(|_| files)
}
