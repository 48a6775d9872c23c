//! A node's data directory: there with its disk, writable, and in use by one process only.

mod pinned;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use thiserror::Error;

pub(crate) use self::pinned::{PinnedDir, shown};
use crate::opening::EngineKind;
use crate::small_file::{create_dir_durably, gone, sync_dir, told};

const ENGINE: &str = "engine";
/// The owner of the first of these files that exists is the owner of the data.
const OWNED_FILES: [&str; 2] = ["member", "node"];
const ROOT: u32 = 0;

/// A data directory that this process has to itself for as long as this lives. The paths that it hands out keep leading into the
/// locked directory, even if a volume is mounted over it.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    pinned: PinnedDir,
    /// The engine's folder, while an engine is using it.
    watched_engine: Mutex<Option<PinnedDir>>,
    /// The lock goes with the handle, whatever way the process ends.
    lock: File,
}

impl Drop for DataDir {
    /// Closing is not enough: a child that another thread is just starting shares the lock until it runs its program.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, Error)]
pub enum DirError {
    /// Another process has it.
    #[error("the data directory {} is in use by another process{}", path.display(), by(*pid))]
    InUse {
        /// Which directory.
        path: PathBuf,
        /// The other process, if it can be told.
        pid: Option<u32>,
    },
    /// The data belongs to another user, who could not use the files that this process would create.
    #[error("the data in {} belongs to the user with id {uid}, who could not use files that are written by this one", path.display())]
    OtherOwner {
        /// Which directory.
        path: PathBuf,
        /// The user who owns the data.
        uid: u32,
        /// The group of the data.
        gid: u32,
    },
    /// It cannot be created, or nothing can be written in it.
    #[error("the data directory {} cannot be written: {source}", path.display())]
    NotWritable {
        /// Which directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

fn by(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" ({pid})")).unwrap_or_default()
}

impl DataDir {
    /// Creates the directory if it is not there, makes sure that it can be written, and takes it for this
    /// process. The lock ends with the process, however it ends.
    ///
    /// A full disk is accepted if there is a store, because opening the store may free space: call [`DataDir::probe`] after that.
    /// Root is refused if the data belongs to another user. Other users get as far as the permissions allow, since container
    /// platforms may change the user and grant access through a group.
    ///
    /// # Errors
    /// See [`DirError`].
    pub fn lock(path: &Path) -> Result<DataDir, DirError> {
        Self::lock_unless(path, |writer| writer == ROOT)
    }

    /// Like [`DataDir::lock`], but refuses every user except the owner of the data.
    ///
    /// # Errors
    /// See [`DirError`].
    pub fn lock_as_owner(path: &Path) -> Result<DataDir, DirError> {
        Self::lock_unless(path, |_| true)
    }

    /// `is_refused` is asked about a user who does not own the data.
    fn lock_unless(path: &Path, is_refused: fn(u32) -> bool) -> Result<DataDir, DirError> {
        let refused = |error| DirError::NotWritable { path: path.into(), source: told(path, error) };
        create_dir_durably(path).map_err(refused)?;
        let pinned = PinnedDir::open(path).map_err(refused)?;
        let dir = pinned.path();
        let data = OWNED_FILES.iter().find_map(|name| fs::metadata(dir.join(name)).ok());
        let other_owner = data.filter(|data| {
            let writer = writer(dir, data.uid());
            writer != data.uid() && is_refused(writer)
        });
        let lock_path = dir.join("lock");
        let take_lock = |create| {
            let lock =
                OpenOptions::new().read(true).write(true).create(create).truncate(false).open(&lock_path);
            let mut lock = lock.map_err(|error| refused(named(&lock_path, &error)))?;
            match lock.try_lock() {
                Ok(()) => Ok(lock),
                Err(TryLockError::WouldBlock) => {
                    Err(DirError::InUse { path: path.into(), pid: read_pid(&mut lock) })
                }
                Err(TryLockError::Error(source)) => Err(refused(source)),
            }
        };
        if let Some(data) = other_owner {
            return Err(match take_lock(false) {
                Err(in_use @ DirError::InUse { .. }) => in_use,
                _ => DirError::OtherOwner { path: path.into(), uid: data.uid(), gid: data.gid() },
            });
        }
        let mut lock = take_lock(true)?;
        match write_pid(&mut lock).and_then(|()| probe(dir)) {
            Err(error) if is_full(&error) && EngineKind::has_data(&dir.join(ENGINE)) => {}
            probed => probed.map_err(refused)?,
        }
        Ok(DataDir { path: path.into(), pinned, watched_engine: Mutex::new(None), lock })
    }

    /// Checks that a small file can be written and synced.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn probe(&self) -> io::Result<()> {
        probe(self.pinned.path()).map_err(|error| told(self.pinned.path(), error))
    }

    /// The path as it was configured. It is for messages only, because it may lead elsewhere by now.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of the engine's folder, for file operations only.
    #[must_use]
    pub fn engine(&self) -> PathBuf {
        self.file(ENGINE)
    }

    /// The path of a small file, for file operations only.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.pinned.path().join(name)
    }

    /// Makes [`DataDir::displaced`] check the engine's folder, too, which may be a mount point of its own.
    ///
    /// # Errors
    /// The folder cannot be opened.
    pub fn watch_engine(&self) -> io::Result<()> {
        let engine = PinnedDir::open(&self.engine())?;
        *self.watched_engine() = Some(engine);
        Ok(())
    }

    /// Ends that check. Call it before the engine's folder is replaced or removed.
    pub fn unwatch_engine(&self) {
        *self.watched_engine() = None;
    }

    /// Explains why the configured path no longer leads to the files that this process uses, if that is so. It writes nothing.
    #[must_use]
    pub fn displaced(&self) -> Option<String> {
        if let Some(why) = self.pinned.displaced() {
            return Some(format!("the path of the data directory, {}, {why}", self.path.display()));
        }
        let why = self.watched_engine().as_ref()?.displaced()?;
        Some(format!("the path of the engine's folder, {}, {why}", self.path.join(ENGINE).display()))
    }

    fn watched_engine(&self) -> MutexGuard<'_, Option<PinnedDir>> {
        self.watched_engine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Such an error does not name the file by itself.
pub(crate) fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", shown(path).display()))
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Returns the user who would own a file that this process creates in `dir`, or `unknown` if that cannot be determined.
fn writer(dir: &Path, unknown: u32) -> u32 {
    let owner = |file: File| file.metadata().map(|found| found.uid());
    // A pipe belongs to the effective user of the process that creates it.
    let process =
        io::pipe().and_then(|(end, _)| owner(std::os::fd::OwnedFd::from(end).into())).unwrap_or(unknown);
    if process == unknown {
        return process;
    }
    // Some file systems assign another owner, such as NFS with `root_squash`.
    let path = dir.join("lock.owner");
    let _ = fs::remove_file(&path);
    let created = File::create_new(&path).and_then(owner);
    let _ = fs::remove_file(&path);
    created.unwrap_or(process)
}

/// For whoever finds the directory in use; of no use to the lock itself.
fn write_pid(lock: &mut File) -> io::Result<()> {
    lock.set_len(0)?;
    lock.rewind()?;
    lock.write_all(std::process::id().to_string().as_bytes())
}

fn read_pid(lock: &mut File) -> Option<u32> {
    let mut text = String::new();
    lock.take(16).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// A lock file that was there already says nothing about a full or read-only disk.
fn probe(dir: &Path) -> io::Result<()> {
    let path = dir.join("lock.probe");
    let mut file = File::create(&path)?;
    let written = file.write_all(&[0; 4096]).and_then(|()| file.sync_all());
    drop(file);
    written.and(fs::remove_file(&path))?;
    sync_dir(dir)
}

// Marks beside a data directory: they tell a folder that is empty because its disk is not there from one that is new.
//
// Where the directory, or the folder that it stands in, is a disk of its own, the mark stands on the disk below. Else it is a
// second name of a file in the directory: that file has one name left once the directory was deleted, and two where it was
// moved away. Marks are left where they can be, and nothing else rests on them.

/// What stands in the mark of a disk.
const DISK: &[u8] = b"The data directory of a Mangrove node is on a disk that belongs here. Delete this file to begin an empty one.\n";

/// Leaves marks beside a data directory that holds this file.
///
/// # Errors
/// A mark cannot be written, so a later start may take an unmounted volume for a new directory. The error names the mark.
pub fn mark_beside(dir: &Path, file: &str) -> io::Result<()> {
    let Some(places) = Places::of(dir) else { return Err(io::Error::other("it has no parent directory")) };
    let disk_mark = |mark: &Path| if is_disk_mark(mark) { Ok(()) } else { put(mark, written) };
    let near = if places.is_disk() {
        disk_mark(&places.near)
    } else {
        put(&places.near, |near| fs::hard_link(dir.join(file), near))
    };
    match &places.far {
        // The near mark is on the volume itself, so only the far one can show that the volume is missing.
        Some(far) if places.stands_in_disk() => {
            disk_mark(far).and(if places.is_disk() { near } else { Ok(()) })
        }
        Some(far) => {
            let _ = fs::remove_file(far);
            near
        }
        None => near,
    }
}

fn is_disk_mark(mark: &Path) -> bool {
    let is_as_long = fs::metadata(mark).is_ok_and(|is| is.len() == DISK.len() as u64);
    is_as_long && fs::read(mark).is_ok_and(|text| text == DISK)
}

/// The mark that says that the data of this directory, which does not hold this file, is elsewhere: its disk is not there, or,
/// where that counts, it was moved away.
pub fn marked_elsewhere(dir: &Path, file: &str, moved_counts: bool) -> Option<PathBuf> {
    let places = Places::of(dir).filter(|_| !dir.join(file).exists())?;
    let far = places.far.clone().filter(|far| is_disk_mark(far) && !places.stands_in_disk());
    let near = match is_disk_mark(&places.near) {
        true => !places.is_disk(),
        false => moved_counts && names(&places.near) > 1,
    };
    if near { Some(places.near) } else { far }
}

/// Where the marks of a data directory stand, and which disks are there.
struct Places {
    near: PathBuf,
    far: Option<PathBuf>,
    /// The disks of the directory, of the folder that it stands in, and of the one above.
    disks: [Option<u64>; 3],
}

impl Places {
    fn of(dir: &Path) -> Option<Self> {
        let dir = std::path::absolute(dir).ok()?;
        let (name, parent) = (dir.file_name()?.to_string_lossy().into_owned(), dir.parent()?);
        let far = parent
            .parent()
            .zip(parent.file_name())
            .map(|(above, folder)| above.join(format!(".{}.{name}.mangrove", folder.to_string_lossy())));
        let disks = [disk(&dir), disk(parent), parent.parent().and_then(disk)];
        Some(Self { near: parent.join(format!(".{name}.mangrove")), far, disks })
    }

    /// Whether another disk begins at the directory.
    fn is_disk(&self) -> bool {
        let [own, parent, _] = self.disks;
        own.is_some() && own != parent
    }

    /// Whether one begins at the folder that it stands in.
    fn stands_in_disk(&self) -> bool {
        let [_, parent, above] = self.disks;
        parent.is_some() && parent != above
    }
}

/// Makes a mark again: one that was there may be of an earlier directory.
fn put(mark: &Path, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    gone(fs::remove_file(mark)).and_then(|()| make(mark)).map_err(|error| named(mark, &error))
}

/// Follows no link that somebody has put there.
fn written(mark: &Path) -> io::Result<()> {
    File::create_new(mark)?.write_all(DISK)
}

#[cfg(unix)]
fn disk(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|is| is.dev())
}

#[cfg(not(unix))]
fn disk(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|_| 0)
}

/// How many names a file has; 0 where there is none.
#[cfg(unix)]
fn names(path: &Path) -> u64 {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map_or(0, |is| is.nlink())
}

#[cfg(not(unix))]
fn names(path: &Path) -> u64 {
    u64::from(path.exists())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_directory_is_made_and_kept_for_one() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("a/b/data");
        let dir = DataDir::lock(&path).unwrap();
        assert_eq!((dir.path(), shown(&dir.engine())), (&*path, path.canonicalize().unwrap().join("engine")));
        match DataDir::lock(&path) {
            Err(error @ DirError::InUse { pid: Some(pid), .. }) => {
                assert_eq!(pid, std::process::id());
                assert!(error.to_string().contains("in use by another process"), "{error}");
            }
            other => panic!("{other:?}"),
        }
        drop(dir);
        DataDir::lock(&path).unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn files_and_engines_stay_in_the_locked_directory_when_its_path_leads_elsewhere() {
        use crate::{Batch, EngineOptions, Space};
        for kind in EngineKind::ALL {
            let home = tempfile::tempdir().unwrap();
            let (path, moved) = (home.path().join("data"), home.path().join("moved"));
            let dir = DataDir::lock(&path).unwrap();
            assert_eq!(dir.displaced(), None);
            fs::rename(&path, &moved).unwrap();
            assert!(dir.displaced().unwrap().contains("no longer exists"));
            fs::create_dir(&path).unwrap();
            assert!(dir.displaced().unwrap().contains("leads to another directory"));

            crate::small_file::save(&dir.file("member"), 1, b"m").unwrap();
            let options = EngineOptions { cache_bytes: 8 << 20, may_begin_empty: true };
            let engine = kind.open(&dir.engine(), &options).unwrap().engine;
            // This is enough for fjall to write a table.
            for number in 0..10_u8 {
                engine.apply(Batch::new().put(Space::Entries, [number], vec![number; 1 << 20])).unwrap();
                engine.flush().unwrap();
            }
            drop(engine);
            assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
            assert!(moved.join("member").is_file() && EngineKind::of(&moved.join("engine")) == Some(kind));
        }
    }

    #[test]
    fn a_replaced_engine_folder_is_noticed_only_while_it_is_watched() {
        let home = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(home.path()).unwrap();
        fs::create_dir(dir.engine()).unwrap();
        dir.watch_engine().unwrap();
        assert_eq!(dir.displaced(), None);
        fs::rename(dir.engine(), dir.file("other")).unwrap();
        fs::create_dir(dir.engine()).unwrap();
        assert!(dir.displaced().unwrap().contains("the engine's folder"));
        dir.unwatch_engine();
        assert_eq!(dir.displaced(), None);
    }

    #[test]
    fn a_copy_of_the_handle_does_not_keep_the_directory() {
        let home = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(home.path()).unwrap();
        let _as_a_child_has_it = dir.lock.try_clone().unwrap();
        drop(dir);
        DataDir::lock(home.path()).unwrap();
    }

    #[test]
    fn what_is_no_directory_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(matches!(DataDir::lock(&path), Err(DirError::NotWritable { .. })));
        assert!(matches!(DataDir::lock(&path.join("below")), Err(DirError::NotWritable { .. })));
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        fs::create_dir(path.join("lock")).unwrap();
        assert!(matches!(DataDir::lock(&path), Err(DirError::NotWritable { .. })));
    }

    fn with_data(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("node"), b"7").unwrap();
    }

    #[test]
    fn a_folder_that_was_moved_is_elsewhere_and_one_that_was_deleted_is_not() {
        let home = tempfile::tempdir().unwrap();
        let (dir, away) = (home.path().join("data"), home.path().join("away"));
        let elsewhere = |moved| marked_elsewhere(&dir, "node", moved);
        with_data(&dir);
        assert_eq!(elsewhere(true), None, "nothing has left a mark");
        for _ in 0..2 {
            mark_beside(&dir, "node").unwrap();
            assert_eq!(elsewhere(true), None);
        }
        fs::rename(&dir, &away).unwrap();
        assert_eq!(elsewhere(true), Some(home.path().join(".data.mangrove")));
        fs::create_dir(&dir).unwrap();
        assert!(elsewhere(true).is_some(), "an empty folder is in its place");
        assert_eq!(elsewhere(false), None);
        fs::remove_dir(&dir).unwrap();
        fs::rename(&away, &dir).unwrap();
        assert_eq!(elsewhere(true), None, "it is back");
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(elsewhere(true), None, "somebody wanted it to go");
    }

    #[test]
    fn a_mark_is_written_through_no_link() {
        let home = tempfile::tempdir().unwrap();
        let (mark, other) = (home.path().join("mark"), home.path().join("other"));
        symlink(&other, &mark).unwrap();
        assert!(written(&mark).is_err() && !other.exists());
        put(&mark, written).unwrap();
        assert!(fs::read(&mark).unwrap() == DISK && !other.exists());
    }

    /// Another disk stands in a folder by a link, which tells the same as a mount and needs no rights.
    #[test]
    fn a_disk_that_is_not_there_is_waited_for_and_an_empty_one_in_its_place_is_not() {
        let home = tempfile::tempdir().unwrap();
        let Ok(other) = tempfile::tempdir_in("/dev/shm") else { return };
        if disk(home.path()) == disk(other.path()) {
            return;
        }
        // At the directory itself, and at the folder that it stands in.
        for dir in [home.path().join("mount"), home.path().join("mount/data")] {
            let mount = home.path().join("mount");
            symlink(other.path(), &mount).unwrap();
            with_data(&dir);
            mark_beside(&dir, "node").unwrap();
            fs::remove_file(&mount).unwrap();
            assert!(marked_elsewhere(&dir, "node", false).is_some());
            fs::create_dir(&mount).unwrap();
            let mark = marked_elsewhere(&dir, "node", false).unwrap();
            fs::remove_dir(&mount).unwrap();
            symlink(other.path(), &mount).unwrap();
            assert_eq!(marked_elsewhere(&dir, "node", true), None);
            fs::remove_file(dir.join("node")).unwrap();
            assert_eq!(marked_elsewhere(&dir, "node", true), None, "another disk is there, and empty");
            fs::remove_file(&mount).unwrap();
            fs::remove_file(mark).unwrap();
            assert_eq!(marked_elsewhere(&dir, "node", false), None, "somebody has said so");
        }
    }
}
