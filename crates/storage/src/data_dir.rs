//! A node's data directory: there with its disk, writable, and in use by one process only.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::small_file::{create_dir_durably, gone, sync_dir, told};

/// A data directory that this process has to itself for as long as this lives.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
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
    /// # Errors
    /// See [`DirError`].
    pub fn lock(path: &Path) -> Result<DataDir, DirError> {
        let refused = |error| DirError::NotWritable { path: path.into(), source: told(path, error) };
        create_dir_durably(path).map_err(refused)?;
        let lock_path = path.join("lock");
        let mut options = OpenOptions::new();
        let lock = options.read(true).write(true).create(true).truncate(false).open(&lock_path);
        let mut lock = lock.map_err(|error| refused(named(&lock_path, &error)))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(DirError::InUse { path: path.into(), pid: read_pid(&mut lock) });
            }
            Err(TryLockError::Error(source)) => return Err(refused(source)),
        }
        write_pid(&mut lock).and_then(|()| probe(path)).map_err(refused)?;
        Ok(DataDir { path: path.into(), lock })
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the engine's folder is.
    #[must_use]
    pub fn engine(&self) -> PathBuf {
        self.path.join("engine")
    }

    /// Where a small file of this name is.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// Such an error does not name the file by itself.
pub(crate) fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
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
    file.write_all(&[0; 4096])?;
    file.sync_all()?;
    drop(file);
    fs::remove_file(&path)?;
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
pub fn mark_beside(dir: &Path, file: &str) {
    let Some(places) = Places::of(dir) else { return };
    let marked = if places.is_disk() {
        put(&places.near, written)
    } else {
        put(&places.near, |near| fs::hard_link(dir.join(file), near))
    };
    let above = match &places.far {
        Some(far) if places.stands_in_disk() => put(far, written),
        Some(far) => gone(fs::remove_file(far)),
        None => Ok(()),
    };
    if let Err(error) = marked.and(above) {
        tracing::debug!(dir = %dir.display(), %error, "no mark can be left beside the data directory");
    }
}

/// The mark that says that the data of this directory, which does not hold this file, is elsewhere: its disk is not there, or,
/// where that counts, it was moved away.
pub fn marked_elsewhere(dir: &Path, file: &str, moved_counts: bool) -> Option<PathBuf> {
    let places = Places::of(dir).filter(|_| !dir.join(file).exists())?;
    let is_disk = |mark: &Path| {
        let is_as_long = fs::metadata(mark).is_ok_and(|is| is.len() == DISK.len() as u64);
        is_as_long && fs::read(mark).is_ok_and(|text| text == DISK)
    };
    let far = places.far.clone().filter(|far| is_disk(far) && !places.stands_in_disk());
    let near = match is_disk(&places.near) {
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
    gone(fs::remove_file(mark))?;
    make(mark)
}

/// Follows no link that somebody has put there.
fn written(mark: &Path) -> io::Result<()> {
    File::create_new(mark)?.write_all(DISK)
}

#[cfg(unix)]
fn disk(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|is| std::os::unix::fs::MetadataExt::dev(&is))
}

#[cfg(not(unix))]
fn disk(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|_| 0)
}

/// How many names a file has; 0 where there is none.
#[cfg(unix)]
fn names(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |is| std::os::unix::fs::MetadataExt::nlink(&is))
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
        assert_eq!((dir.path(), dir.engine()), (&*path, path.join("engine")));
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
            mark_beside(&dir, "node");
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
            mark_beside(&dir, "node");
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
