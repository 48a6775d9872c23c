//! The directory of an agent. All functions block.
//!
//! ```text
//! mangrove-bundle                            marks the directory as an agent's
//! state                                      a checksum and JSON, replaced atomically
//! endpoints                                  the addresses of some members, and the stand-ins
//! reserve                                    space for going back on a full disk
//! archives/HASH                              allows a repair without the cluster
//! paths/HASH                                 one path on each line; allows a verification without the archive
//! versions/HASH.RANDOM/                      complete and flushed before it gets this name
//! current/..data -> ../versions/HASH.RANDOM  the switch is one rename
//! current/NAME -> ..data/NAME                one link for each top-level name
//! ```
//!
//! `current` is a real directory whose links are replaced at each switch, because a program that watches it would not
//! notice a change of `current` itself.

mod reserve;
mod version;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use files::sync;
use serde::{Deserialize, Serialize};

use crate::agent::SavedState;
use crate::archive::{Archive, Content, VerifiedArchive, read_path_list};

pub const MARKER: &str = "mangrove-bundle";
pub const DATA_LINK: &str = "..data";
const STATE_BYTES_RESERVED: usize = 8_192;
const STATE_FORMAT: u32 = 1;
/// The number of versions that stay besides the current, the good and the new one.
const SPARE_VERSIONS: usize = 1;

static PROGRESS: AtomicUsize = AtomicUsize::new(0);

/// Returns a number that changes with each file that this process handles. It tells a slow disk from one that hangs.
pub fn progress() -> usize {
    PROGRESS.load(Ordering::Relaxed)
}

fn note_progress() {
    PROGRESS.fetch_add(1, Ordering::Relaxed);
}

#[derive(Serialize, Deserialize)]
struct StateFile {
    format: u32,
    bundle: String,
    state: SavedState,
}

pub struct Directory {
    root: PathBuf,
    bundle: String,
    /// Holds the lock.
    handle: Mutex<File>,
    warn: fn(&str),
}

/// Returns whether an error of `open` or `load` needs the operator, so that a retry is pointless.
pub fn is_permanent(error: &io::Error) -> bool {
    use ErrorKind::{AlreadyExists, InvalidInput, NotADirectory, PermissionDenied};
    matches!(error.kind(), InvalidInput | PermissionDenied | NotADirectory | AlreadyExists)
}

fn refusal(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, reason)
}

/// Returns whether the error says that the directory is not this agent's.
pub fn is_refusal(error: &io::Error) -> bool {
    error.kind() == ErrorKind::InvalidInput && error.raw_os_error().is_none()
}

fn mark(root: &Path) -> io::Result<()> {
    files::create_new(&root.join(MARKER), 0o644)?;
    sync(root)
}

/// Creates the directory if necessary, and returns a handle that holds its lock.
fn lock(root: &Path) -> io::Result<File> {
    create_directory(root)?;
    let handle = File::open(root)?;
    handle.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => refusal("another agent is using it"),
        TryLockError::Error(error) => error,
    })?;
    if !root.join(MARKER).try_exists()? {
        if names(root)?.iter().any(|name| name != "lost+found") {
            return Err(refusal("it is not empty, and no agent has created it"));
        }
        mark(root)?;
    }
    Ok(handle)
}

impl Directory {
    pub fn open(root: &Path, bundle: &str, warn: fn(&str)) -> io::Result<Self> {
        let (handle, archives) = (lock(root)?.into(), root.join("archives"));
        // An older agent has left its archives readable, with the private files in them.
        for name in names(&archives).unwrap_or_default() {
            let _ = fs::set_permissions(archives.join(name), fs::Permissions::from_mode(0o600));
        }
        Ok(Self { root: root.to_owned(), bundle: bundle.to_owned(), handle, warn })
    }

    /// Takes the directory again if someone has removed, replaced or emptied it, and returns whether that was necessary.
    /// A lock stays with the old directory, so another agent may have been faster.
    pub fn reclaim(&self) -> io::Result<bool> {
        let mut handle = self.handle.lock().unwrap_or_else(PoisonError::into_inner);
        let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let is_locked = match self.root.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            found => Some(identity(found?)) == handle.metadata().ok().map(identity),
        };
        if !is_locked {
            let new_handle = lock(&self.root)?;
            // This refuses the directory of another bundle.
            self.load()?;
            *handle = new_handle;
        } else if self.root.join(MARKER).try_exists()? {
            return Ok(false);
        } else {
            mark(&self.root)?;
        }
        Ok(true)
    }

    /// Returns the saved state, or `None` if its file is damaged.
    pub fn load(&self) -> io::Result<Option<SavedState>> {
        let bytes = match fs::read(self.root.join("state")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(SavedState::default())),
            result => result?,
        };
        let lines = str::from_utf8(&bytes).ok().and_then(|text| text.split_once('\n'));
        let Some((_, json)) =
            lines.filter(|(checksum, json)| *checksum == blake3::hash(json.as_bytes()).to_string())
        else {
            return Ok(None);
        };
        match serde_json::from_str(json) {
            Ok(StateFile { format: STATE_FORMAT, bundle, state }) if bundle == self.bundle => Ok(Some(state)),
            Ok(StateFile { format: STATE_FORMAT, bundle, .. }) => {
                Err(refusal(&format!("it holds the bundle {bundle}")))
            }
            _ => Err(refusal("its state needs a newer version of Mangrove")),
        }
    }

    pub fn save(&self, state: SavedState) -> io::Result<()> {
        // The save at a stop may overlap with an earlier one.
        let _guard = self.handle.lock().unwrap_or_else(PoisonError::into_inner);
        let json =
            serde_json::to_string(&StateFile { format: STATE_FORMAT, bundle: self.bundle.clone(), state })?;
        let (path, temporary) = (self.root.join("state"), self.root.join("state.new"));
        remove(&temporary)?;
        let contents = format!("{}\n{json}", blake3::hash(json.as_bytes()));
        reserve::retry(&self.root, || {
            files::replace(&path, &temporary, 0o644, |file| file.write_all(contents.as_bytes()))?.sync()
        })
        .map_err(naming("state".as_ref()))?;
        // This reserves room for the next state, so that a revert works on a disk that has filled up since.
        let _ = fs::write(temporary, [b' '; STATE_BYTES_RESERVED]);
        Ok(())
    }

    /// Returns an intact version with this content, if that needs no download.
    pub fn find(&self, content: Content, good: Option<Content>) -> io::Result<Option<PathBuf>> {
        let versions = self.root.join("versions");
        let mut paths = names(&versions)?.into_iter().map(|name| versions.join(name));
        if let Some(path) =
            paths.find(|path| holds(path, content) && self.verify_version(path, content).is_ok())
        {
            // An earlier run may have ended just after it named the version.
            return sync(&versions).map(|()| Some(path));
        }
        self.read_archive(content).map(|archive| self.unpack(&archive, good)).transpose()
    }

    fn read_archive(&self, content: Content) -> Option<VerifiedArchive> {
        let bytes = fs::read(self.root.join("archives").join(stem(content))).ok()?;
        Archive { content, bytes }.verify().ok()
    }

    /// Returns the top-level names of the content if the version is intact.
    fn verify_version(&self, path: &Path, content: Content) -> io::Result<BTreeSet<OsString>> {
        let saved_paths = File::open(self.root.join("paths").join(stem(content))).and_then(read_path_list);
        if let Ok(names) = saved_paths.and_then(|paths| version::verify(path, &paths, content)) {
            return Ok(names);
        }
        // Either the list or the version is damaged, and the archive tells which.
        match self.read_archive(content) {
            Some(archive) => {
                version::compare(path, &archive)?;
                version::verify(path, archive.paths(), content)
            }
            None => version::verify(path, &version::list_files(path)?, content),
        }
    }

    /// Removes something that is not in the way. It may hold files of another user.
    fn discard(&self, path: &Path) {
        if let Err(error) = remove(path) {
            (self.warn)(&format!("cannot remove {error}"));
        }
    }

    /// Writes a new version, and returns its path.
    pub fn unpack(&self, archive: &VerifiedArchive, good: Option<Content>) -> io::Result<PathBuf> {
        let Archive { content, bytes } = archive.archive();
        let [versions, temporary] = ["versions", "unpacking"].map(|name| self.root.join(name));
        remove(&temporary)?;
        self.remove_old_versions(*content, good)?;
        create_directory(&versions)?;
        // A partial version must not keep a disk full.
        version::write(archive, &temporary).inspect_err(|_| drop(remove(&temporary)))?;
        let path = versions.join(format!("{}.{:08x}", stem(*content), rand::random::<u32>()));
        fs::rename(temporary, &path)?;
        sync(&versions)?;
        // These files are optional and are verified before use, so they need no flush.
        let paths = Vec::from_iter(archive.paths().iter().map(String::as_str)).join("\n");
        for (name, bytes) in [("paths", paths.as_bytes()), ("archives", bytes.as_slice())] {
            let copy = self.root.join(name).join(stem(*content));
            remove(&copy)?;
            let file = create_directory(&self.root.join(name)).and_then(|()| files::create_new(&copy, 0o600));
            if file.and_then(|mut file| file.write_all(bytes)).is_err() {
                remove(&copy)?;
            }
        }
        Ok(path)
    }

    fn remove_old_versions(&self, new: Content, good: Option<Content>) -> io::Result<()> {
        let versions = self.root.join("versions");
        let current = match fs::read_link(self.root.join("current").join(DATA_LINK)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => {
                PathBuf::new()
            }
            result => result.map_err(naming("current".as_ref()))?,
        };
        // If the good content is unpacked again, its existing versions are damaged.
        let good = good.filter(|good| good.hash != new.hash);
        let mut old: Vec<PathBuf> = names(&versions)?.iter().map(|name| versions.join(name)).collect();
        old.retain(|path| {
            path.file_name() != current.file_name() && !good.is_some_and(|good| holds(path, good))
        });
        old.sort_by_cached_key(|path| path.metadata().and_then(|metadata| metadata.modified()).ok());
        old.iter().rev().skip(SPARE_VERSIONS).for_each(|path| self.discard(path));
        let mut kept = names(&versions)?;
        kept.extend(good.into_iter().chain([new]).map(|content| stem(content).into()));
        let is_unused =
            |archive: &&OsString| kept.iter().all(|version| Path::new(version).file_stem() != Some(archive));
        for directory in ["archives", "paths"].map(|name| self.root.join(name)) {
            names(&directory)?.iter().filter(is_unused).try_for_each(|name| remove(&directory.join(name)))?;
        }
        Ok(())
    }

    /// Makes a version current.
    pub fn switch(&self, version: &Path) -> io::Result<()> {
        let _ = reserve::refill(&self.root);
        version::touch(version);
        reserve::retry(&self.root, || self.replace_links(version))
    }

    fn replace_links(&self, version: &Path) -> io::Result<()> {
        let (current, temporary) = (self.root.join("current"), self.root.join("link.new"));
        let replace_link = |link: PathBuf, target: PathBuf| {
            note_progress();
            if link.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                remove(&link)?;
            }
            symlink(target, &temporary).and_then(|()| fs::rename(&temporary, &link)).map_err(naming(&link))
        };
        let new_names = names(version)?;
        if new_names.is_empty() {
            return Err(io::Error::other("the prepared files have disappeared"));
        }
        create_directory(&current)?;
        remove(&temporary)?;
        replace_link(
            current.join(DATA_LINK),
            Path::new("../versions").join(version.file_name().unwrap_or_default()),
        )?;
        new_names
            .iter()
            .try_for_each(|name| replace_link(current.join(name), Path::new(DATA_LINK).join(name)))?;
        for name in names(&current)?.difference(&new_names).filter(|name| *name != DATA_LINK) {
            if is_own_link(&current, name) {
                remove(&current.join(name))?;
            } else {
                self.discard(&current.join(name));
            }
        }
        sync(&current)
    }

    /// Checks that `current` shows this content, and tries to remove additions.
    pub fn verify(&self, content: Content) -> io::Result<()> {
        let current = self.root.join("current");
        let link = fs::read_link(current.join(DATA_LINK)).map_err(naming(DATA_LINK.as_ref()))?;
        // Nothing may be removed from a directory that is not the agent's.
        if link.parent() != Some("../versions".as_ref()) {
            return Err(io::Error::other(format!("the link {DATA_LINK:?} was replaced")));
        }
        let expected = self.verify_version(&current.join(link), content)?;
        for name in names(&current)?.difference(&expected).filter(|name| *name != DATA_LINK) {
            let _ = remove(&current.join(name));
        }
        match expected.iter().find(|name| !is_own_link(&current, name)) {
            Some(name) => Err(io::Error::other(format!("the link {name:?} was replaced or removed"))),
            None => Ok(()),
        }
    }
}

/// Returns whether `current` and `version`, which must be canonical, are those directories of one agent.
pub fn is_version_of(current: &Path, version: &Path) -> bool {
    current.ends_with("current")
        && current.with_file_name(MARKER).is_file()
        && version.parent() == Some(&current.with_file_name("versions"))
}

/// Returns a function that adds a path to an error.
fn naming(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Returns the part of a hash that names files. It is short, so that a link to a version fits into its inode.
fn stem(content: Content) -> String {
    content.hash.to_hex().chars().take(16).collect()
}

fn holds(version: &Path, content: Content) -> bool {
    version.file_stem().is_some_and(|name| *name == *stem(content))
}

fn is_own_link(current: &Path, name: &OsString) -> bool {
    note_progress();
    fs::read_link(current.join(name)).is_ok_and(|target| target == Path::new(DATA_LINK).join(name))
}

/// Lists a directory. A missing one is empty.
fn names(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        entries => entries.map_err(naming(directory))?.map(|entry| Ok(entry?.file_name())).collect(),
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() { Ok(()) } else { DirBuilder::new().recursive(true).mode(0o755).create(path) }
}

fn remove(path: &Path) -> io::Result<()> {
    note_progress();
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(path),
    }
    .map_err(naming(path))
}
