//! Reads the directory that a user publishes.
//!
//! A Kubernetes ConfigMap and an agent's `current` are *versioned directories*: the link `..data` leads to the files, and
//! each visible name is a link through it. Only the visible names are published.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use walkdir::WalkDir;
use walkdir::os::unix::MetadataExt as _;

use super::directory::{DATA_LINK, is_version_of};
use crate::archive::{Archive, FILES_MAX, File, FileChecker, Files, PRIVATE_LIST, read_path_list};
use crate::signature::SigningKey;

const IGNORE_FILE: &str = ".bundleignore";
/// A larger file is not tested for being a signing key.
const KEY_BYTES_MAX: u64 = 1_024;
const NAMED_PATHS_MAX: usize = 10;

#[derive(Debug, Clone, Copy, Args)]
pub struct SourceOptions {
    /// Also copy what links outside the directory lead to
    #[arg(long)]
    follow_links: bool,

    /// Let only the agent's user read the files that other users cannot read here (the default)
    #[arg(long, overrides_with = "no_keep_private")]
    keep_private: bool,

    /// Let all users of the servers read those files, unless .bundleprivate lists them
    #[arg(long, overrides_with = "keep_private")]
    no_keep_private: bool,
}

#[derive(Default)]
pub struct Source {
    root: PathBuf,
    /// The executable bit and the size of each file. A link counts as the file or directory that it leads to.
    files: BTreeMap<String, (bool, u64)>,
    /// The target of each link `..data`.
    versions: BTreeMap<PathBuf, PathBuf>,
    empty_directories: BTreeSet<PathBuf>,
    /// The files that other users cannot read here.
    pub restricted: BTreeSet<String>,
    private: BTreeSet<String>,
    /// The private files that the user has not listed.
    kept_private: BTreeSet<String>,
}

fn file_error(path: &Path, problem: impl Display) -> io::Error {
    io::Error::other(format!("{path:?} {problem}"))
}

fn unreadable(path: &Path, cause: impl Display) -> io::Error {
    file_error(path, format_args!("cannot be read: {cause}"))
}

fn read_ignore_file(root: &Path, name: &str) -> io::Result<Gitignore> {
    let (mut builder, path) = (GitignoreBuilder::new(root), root.join(name));
    if path.exists() && !path.is_file() {
        return Err(file_error(&path, "is not a regular file"));
    }
    let text = match fs::read(&path) {
        Ok(bytes) => model::text::decode_text(bytes).map_err(|error| unreadable(&path, error))?,
        Err(_) if path.symlink_metadata().is_err() => String::new(),
        Err(error) => return Err(unreadable(&path, error)),
    };
    for line in text.split(['\r', '\n']).chain([".git", &format!("/{IGNORE_FILE}")]) {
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

/// Returns whether a directory keeps other users from the target of a link. The source and its parents do not count.
fn has_closed_parent(root: &Path, link: &Path) -> io::Result<bool> {
    let target = link.canonicalize()?;
    let mut parents = target.ancestors().skip(1).filter(|parent| !root.starts_with(parent));
    Ok(parents.any(|parent| parent.metadata().is_ok_and(|metadata| metadata.mode() & 0o001 == 0)))
}

fn list(root: &Path, follows_links: bool) -> io::Result<Source> {
    let mut source = Source { root: root.to_owned(), ..Source::default() };
    let Source { files, versions, empty_directories, restricted, .. } = &mut source;
    let (ignored, mut closed_paths) = (read_ignore_file(root, IGNORE_FILE)?, BTreeSet::new());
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
        } else if entry.path_is_symlink() && !follows_links && !is_inside(entry.path().canonicalize()?) {
            return Err(file_error(
                path,
                "is a link that leaves the directory: pass --follow-links to copy its target",
            ));
        }
        if entry.path_is_symlink() && has_closed_parent(root, entry.path())? {
            closed_paths.insert(path.to_owned());
        }
        let metadata = entry.metadata()?;
        empty_directories.remove(path.parent().unwrap_or(path));
        if metadata.is_file() {
            let name = path.to_str().ok_or_else(|| file_error(path, "is not UTF-8"))?;
            files.insert(name.to_owned(), (metadata.mode() & 0o100 != 0, metadata.len()));
            if metadata.mode() & 0o004 == 0 || path.ancestors().any(|parent| closed_paths.contains(parent)) {
                restricted.insert(name.to_owned());
            }
        } else if !metadata.is_dir() {
            return Err(file_error(path, "is not a regular file"));
        } else {
            empty_directories.insert(path.to_owned());
            closed_paths.extend((number > 0 && metadata.mode() & 0o001 == 0).then(|| path.to_owned()));
            if data_link.is_symlink() {
                versions.insert(data_link.clone(), resolve_version(root, &data_link)?);
            }
        }
    }
    Ok(source)
}

fn is_signing_key(bytes: Vec<u8>) -> bool {
    model::text::decode_text(bytes).is_ok_and(|text| SigningKey::parse(&text).is_some())
}

fn warning(problem: &str, mut paths: impl Iterator<Item = impl std::fmt::Debug>) -> Option<String> {
    let mut names = Vec::from_iter(paths.by_ref().take(NAMED_PATHS_MAX).map(|path| format!("{path:?}")));
    if let omitted @ 1.. = paths.count() {
        names.push(format!("and {omitted} more"));
    }
    (!names.is_empty()).then(|| format!("warning: {problem}: {}", names.join(", ")))
}

impl Source {
    /// Lists the directory, and checks the limits that do not depend on the contents.
    pub fn open(directory: &Path, options: SourceOptions) -> io::Result<Self> {
        let (root, mut checker) = (directory.canonicalize()?, FileChecker::default());
        if !root.is_dir() {
            return Err(io::Error::other("it is not a directory"));
        }
        let mut source = list(&root, options.follow_links)?;
        source.restricted.remove(PRIVATE_LIST);
        source.files.remove(PRIVATE_LIST);
        // The list applies even if a pattern such as `.*` excludes it.
        if root.join(PRIVATE_LIST).is_file() {
            let paths = fs::File::open(root.join(PRIVATE_LIST)).and_then(read_path_list);
            source.private = paths.map_err(|error| unreadable(PRIVATE_LIST.as_ref(), error))?;
        }
        if let Some(path) = source.private.iter().find(|path| !source.files.contains_key(*path)) {
            return Err(file_error(
                path.as_ref(),
                format_args!("is in {PRIVATE_LIST}, but is not a published file"),
            ));
        }
        // The copy that a link becomes is as private as its target.
        let resolve = |path: &String| root.join(path).canonicalize().ok();
        let targets = BTreeSet::from_iter(source.private.iter().filter_map(resolve));
        let is_copy = |path: &&String| {
            !targets.is_empty() && resolve(path).is_some_and(|target| targets.contains(&target))
        };
        source.private.extend(source.files.keys().filter(is_copy).cloned());
        if options.keep_private || !options.no_keep_private {
            source.kept_private = &source.restricted - &source.private;
            source.private.extend(source.restricted.clone());
        }
        if !source.private.is_empty() {
            source.files.insert(PRIVATE_LIST.to_owned(), (false, source.private_list().len() as u64));
        }
        for (path, (is_executable, size)) in &source.files {
            checker.add(path, *is_executable, *size)?;
        }
        checker.finish().map(|_| source)
    }

    fn private_list(&self) -> String {
        self.private.iter().flat_map(|path| [path.as_str(), "\n"]).collect()
    }

    /// Describes what the servers will get differently than the user may expect.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let git = read_ignore_file(&self.root, ".gitignore").unwrap_or_else(|_| Gitignore::empty());
        let public =
            || self.files.keys().filter(|path| *path != PRIVATE_LIST && !self.private.contains(*path));
        let warnings = [
            warning(
                "only the agent's user can read these private files on the servers; list the secrets in .bundleprivate to \
                 confirm that, and pass --no-keep-private if other users need the rest",
                self.kept_private.iter(),
            ),
            warning(
                "these files are published, because only .gitignore lists them, and not .bundleignore",
                public().filter(|path| git.matched_path_or_any_parents(path, false).is_ignore()),
            ),
            warning(
                "these files exclude nothing, because they are not at the top level",
                public().filter(|path| Path::new(path).ends_with(IGNORE_FILE)),
            ),
            warning(
                "these directories are left out until they have a file, such as .keep",
                self.empty_directories.iter(),
            ),
        ];
        warnings.into_iter().flatten()
    }

    fn for_each_file(
        &self,
        mut visit: impl FnMut(&str, bool, u64, &mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        for (path, &(is_executable, size)) in &self.files {
            if path == PRIVATE_LIST {
                visit(path, is_executable, size, &mut self.private_list().as_bytes())?;
                continue;
            }
            let describe = |error: io::Error| match error.raw_os_error() {
                Some(_) => unreadable(path.as_ref(), error),
                None => error,
            };
            let (mut file, mut start) =
                (fs::File::open(self.root.join(path)).map_err(describe)?.take(size + 1), Vec::new());
            file.by_ref().take(KEY_BYTES_MAX).read_to_end(&mut start).map_err(describe)?;
            if size <= KEY_BYTES_MAX && is_signing_key(start.clone()) {
                let problem = format!("is a secret signing key: move it, or list it in {IGNORE_FILE}");
                return Err(file_error(path.as_ref(), problem));
            }
            visit(path, is_executable, size, &mut start.as_slice().chain(&mut file)).map_err(describe)?;
            if file.limit() != 1 {
                return Err(changed(path.as_ref()));
            }
        }
        let switched =
            self.versions.iter().find(|(link, version)| link.canonicalize().ok().as_ref() != Some(*version));
        switched.map_or(Ok(()), |(link, _)| Err(changed(link)))
    }

    pub fn pack(&self) -> io::Result<Archive> {
        let result = Archive::build(|packer| {
            self.for_each_file(|path, is_executable, size, reader| {
                packer.add(path, is_executable, size, reader)
            })
        });
        let largest = self.files.iter().max_by_key(|(_, (_, size))| size);
        result.map_err(|error| match (error.kind(), largest) {
            (io::ErrorKind::FileTooLarge, Some((path, _))) => {
                io::Error::other(format!("{error}, and its largest file is {path:?}"))
            }
            _ => error,
        })
    }

    pub fn to_files(&self) -> io::Result<Files> {
        let mut files = Files::new();
        self.for_each_file(|path, is_executable, _, reader| {
            let file = files.entry(path.to_owned()).or_insert(File { bytes: Vec::new(), is_executable });
            reader.read_to_end(&mut file.bytes).map(drop)
        })?;
        Ok(files)
    }
}
