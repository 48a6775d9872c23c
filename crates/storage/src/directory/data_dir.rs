//! Manages a node's data directory: locks it for one process, checks that it is writable, and detects a
//! missing volume.

mod pinned;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::{create_dir_durably, ignore_not_found};
use parking_lot::Mutex;
use thiserror::Error;

use self::pinned::PinnedDir;
use crate::engine::disk::EngineKind;
use crate::engine::paths::with_path;
use crate::engine::small_file::explain_inode_exhaustion;

const ENGINE_DIR: &str = "engine";
/// The directory with the stores of a follower.
pub const REPLICAS_DIR: &str = "replicas";
/// The files that determine which user owns the data. The first one that exists decides.
const OWNERSHIP_FILES: [&str; 2] = ["member", "node"];
const PROBE_FILE: &str = "lock.probe";
const ROOT_UID: u32 = 0;

/// An exclusively locked data directory. The lock is released on drop. The paths from `file_path` and
/// `engine_path` keep resolving to the locked directory, even if a volume is mounted over it.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// An open handle to the directory, which follows the directory even if `path` stops resolving to it.
    pinned: PinnedDir,
    /// The engine directory, while an engine is using it.
    watched_engine_dir: Mutex<Option<PinnedDir>>,
    /// The OS releases the lock when this handle closes, even if the process crashes.
    lock: File,
}

impl Drop for DataDir {
    /// Unlocks explicitly. Closing the handle is not enough, because a child process that another thread is
    /// spawning shares the lock until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

/// The reason that a data directory cannot be used. The directory's contents are unchanged.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("the data directory {} is in use by another process{}", path.display(), format_pid(*pid))]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The ID of the other process, if it is known.
        pid: Option<u32>,
    },
    /// The data belongs to another user. That user would be unable to use files created by this process.
    #[error("the data in {} belongs to the user with id {uid}, who could not use files written by the current user", path.display())]
    OtherOwner {
        /// The data directory.
        path: PathBuf,
        /// The user who owns the data.
        uid: u32,
        /// The group that owns the data.
        gid: u32,
    },
    /// The directory cannot be created or is not writable.
    #[error("the data directory {} cannot be written: {source}", path.display())]
    NotWritable {
        /// The data directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

fn format_pid(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" ({pid})")).unwrap_or_default()
}

impl DataDir {
    /// Creates the directory if necessary, locks it, and checks that it is writable. The OS releases the lock
    /// if the process dies.
    ///
    /// A full, read-only or failing disk is not an error if the directory contains a store. Opening the store may free
    /// space, and a node that has started can report the fault. Call [`DataDir::check_writable`] to detect these.
    ///
    /// Fails if the process runs as root and the data belongs to another user, who could not use files that
    /// root creates. A process that is not root need not own the data, because container platforms may change
    /// the user and grant access through a group.
    pub fn lock(path: &Path) -> Result<DataDir, DataDirError> {
        Self::lock_with_owner_check(path, |uid| uid == ROOT_UID)
    }

    /// Like [`DataDir::lock`], but refuses every user except the owner of the data.
    pub fn lock_if_owner(path: &Path) -> Result<DataDir, DataDirError> {
        Self::lock_with_owner_check(path, |_| true)
    }

    /// Locks the directory. `must_be_owner` receives the current user's ID and returns whether that user is
    /// required to own the data.
    fn lock_with_owner_check(path: &Path, must_be_owner: fn(u32) -> bool) -> Result<DataDir, DataDirError> {
        let not_writable = |error| DataDirError::NotWritable {
            path: path.into(),
            source: explain_inode_exhaustion(path, error),
        };
        create_dir_durably(path).map_err(not_writable)?;
        let pinned = PinnedDir::open(path).map_err(not_writable)?;
        let dir = pinned.path();
        let metadata = OWNERSHIP_FILES.iter().find_map(|name| fs::metadata(dir.join(name)).ok());
        let other_owner_metadata = metadata.filter(|metadata| {
            let creator_uid = file_creator_uid(dir, metadata.uid());
            creator_uid != metadata.uid() && must_be_owner(creator_uid)
        });
        let lock_path = dir.join("lock");
        let take_lock = |create| {
            let lock =
                OpenOptions::new().read(true).write(true).create(create).truncate(false).open(&lock_path);
            let lock = lock.or_else(|error| match error.kind() {
                ErrorKind::ReadOnlyFilesystem => File::open(&lock_path).map_err(|_| error),
                _ => Err(error),
            });
            let mut lock = lock.map_err(|error| not_writable(with_path(&lock_path, &error)))?;
            match lock.try_lock() {
                Ok(()) => Ok(lock),
                Err(TryLockError::WouldBlock) => {
                    Err(DataDirError::InUse { path: path.into(), pid: read_pid(&mut lock) })
                }
                Err(TryLockError::Error(source)) => Err(not_writable(source)),
            }
        };
        if let Some(metadata) = other_owner_metadata {
            // If another process holds the lock, report that instead. The lock file is not created here,
            // because it would belong to the wrong user.
            return Err(match take_lock(/* create */ false) {
                Err(in_use @ DataDirError::InUse { .. }) => in_use,
                _ => DataDirError::OtherOwner { path: path.into(), uid: metadata.uid(), gid: metadata.gid() },
            });
        }
        let mut lock = take_lock(/* create */ true)?;
        let has_store = EngineKind::has_data(&dir.join(ENGINE_DIR)) || dir.join(REPLICAS_DIR).is_dir();
        let probe = if has_store { check_permission(dir) } else { check_writable(dir) };
        match probe.and(write_pid(&mut lock)) {
            Err(error) if has_store && error.kind() != ErrorKind::PermissionDenied => {}
            result => result.map_err(not_writable)?,
        }
        Ok(DataDir { path: path.into(), pinned, watched_engine_dir: Mutex::new(None), lock })
    }

    /// Checks that a small file can be written and synced.
    pub fn check_writable(&self) -> io::Result<()> {
        check_writable(self.pinned.path())
            .map_err(|error| explain_inode_exhaustion(self.pinned.path(), error))
    }

    /// Returns the configured path. Use it only in messages, because it may now resolve to a different
    /// directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the engine directory. See [`DataDir::file_path`].
    #[must_use]
    pub fn engine_path(&self) -> PathBuf {
        self.file_path(ENGINE_DIR)
    }

    /// Returns the path of a file in the data directory. Do not show it in messages, because it may start
    /// with `/proc/self/fd`.
    #[must_use]
    pub fn file_path(&self, name: &str) -> PathBuf {
        self.pinned.path().join(name)
    }

    /// Makes [`DataDir::path_change_reason`] also check the engine directory, which may be a separate mount
    /// point.
    pub fn watch_engine_dir(&self) -> io::Result<()> {
        let engine = PinnedDir::open(&self.engine_path())?;
        *self.watched_engine_dir.lock() = Some(engine);
        Ok(())
    }

    /// Stops checking the engine directory. Call this before that directory is replaced or removed.
    pub fn unwatch_engine_dir(&self) {
        *self.watched_engine_dir.lock() = None;
    }

    /// Returns an explanation if the configured path no longer resolves to the files that this process is
    /// using. The check does not write to the disk.
    #[must_use]
    pub fn path_change_reason(&self) -> Option<String> {
        if let Some(reason) = self.pinned.path_change_reason() {
            return Some(format!("the path of the data directory, {}, {reason}", self.path.display()));
        }
        let reason = self.watched_engine_dir.lock().as_ref()?.path_change_reason()?;
        Some(format!("the path of the engine directory, {}, {reason}", self.path.join(ENGINE_DIR).display()))
    }
}

/// Creates and removes a file. It syncs nothing, so it does not wait for a disk whose syncs hang.
fn check_permission(dir: &Path) -> io::Result<()> {
    let path = dir.join(PROBE_FILE);
    File::create(&path).and_then(|_| fs::remove_file(path))
}

/// Returns the user who would own a file that this process creates in `dir`, or `data_owner_uid` if that
/// cannot be determined.
fn file_creator_uid(dir: &Path, data_owner_uid: u32) -> u32 {
    let owner = |file: File| file.metadata().map(|metadata| metadata.uid());
    // A pipe belongs to the effective user of the process that creates it.
    let process_uid = io::pipe()
        .and_then(|(pipe_end, _)| owner(std::os::fd::OwnedFd::from(pipe_end).into()))
        .unwrap_or(data_owner_uid);
    if process_uid == data_owner_uid {
        return process_uid;
    }
    // Some file systems, such as NFS with `root_squash`, give new files a different owner. Create a file to
    // find out.
    let path = dir.join("lock.owner");
    let _ = fs::remove_file(&path);
    let created_uid = File::create_new(&path).and_then(owner);
    let _ = fs::remove_file(&path);
    created_uid.unwrap_or(process_uid)
}

/// Writes the process ID to the lock file. Another process that finds the directory locked shows this ID in
/// its error message.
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

/// Writes, syncs and removes a small file, in order to detect a full or read-only disk. Opening the existing
/// lock file is not enough, because it may succeed on such a disk.
fn check_writable(dir: &Path) -> io::Result<()> {
    let path = dir.join(PROBE_FILE);
    let mut file = File::create(&path)?;
    let result = file.write_all(&[0; 4096]).and_then(|()| file.sync_all());
    drop(file);
    result.and(fs::remove_file(&path))?;
    files::sync(dir)
}

// A data directory can be empty because it is new, or because its volume is not mounted. Location markers are
// files outside the data directory that tell these cases apart.
//
// If the data directory or its parent is a mount point, the marker is a text file next to that mount point,
// so it stays visible without the volume. Otherwise the marker is a hard link to a file in the data
// directory. The link count drops to 1 if the directory is deleted, but stays 2 if it is moved. Markers are
// best effort, and nothing else depends on them.

/// The contents of the marker for a mount point. Existing markers are recognized by these exact bytes, so the
/// text is part of the on-disk format. It tells the operator that the node's volume should be mounted here,
/// and that deleting the marker lets the node start with an empty data directory.
const MOUNT_MARKER_TEXT: &[u8] = b"The data directory of a Mangrove node is on a disk that belongs here. Delete this file to begin an empty one.\n";

/// Writes the location markers for the data directory `dir`. If a hard link is used as the marker, it links
/// to the file `file_name` in `dir`.
///
/// # Errors
/// Returns an error with the marker's path if a marker cannot be written. A later startup may then mistake an
/// unmounted volume for a new directory.
pub fn write_location_markers(dir: &Path, file_name: &str) -> io::Result<()> {
    let Some(markers) = MarkerPaths::for_dir(dir) else {
        return Err(io::Error::other("the data directory has no parent directory"));
    };
    let ensure_mount_marker = |marker: &Path| {
        if is_mount_marker(marker) { Ok(()) } else { recreate_marker(marker, write_mount_marker) }
    };
    let parent_marker_result = if markers.data_dir_is_mount_point() {
        ensure_mount_marker(&markers.in_parent)
    } else {
        recreate_marker(&markers.in_parent, |marker| fs::hard_link(dir.join(file_name), marker))
    };
    match &markers.in_grandparent {
        // The parent is on the volume, so a marker there disappears with the volume. Only the marker in the
        // grandparent can show that the volume is missing.
        Some(grandparent_marker) if markers.parent_is_mount_point() => {
            ensure_mount_marker(grandparent_marker).and(if markers.data_dir_is_mount_point() {
                parent_marker_result
            } else {
                Ok(())
            })
        }
        Some(grandparent_marker) => {
            let _ = fs::remove_file(grandparent_marker);
            parent_marker_result
        }
        None => parent_marker_result,
    }
}

fn is_mount_marker(marker: &Path) -> bool {
    let same_length =
        fs::metadata(marker).is_ok_and(|metadata| metadata.len() == MOUNT_MARKER_TEXT.len() as u64);
    same_length && fs::read(marker).is_ok_and(|text| text == MOUNT_MARKER_TEXT)
}

/// Returns the path of a location marker that shows that the node's data exists somewhere other than `dir`.
/// That is the case if the volume is not mounted or the directory was moved. A move is reported only if
/// `detect_move` is set. Returns `None` if `dir` contains `file_name`.
pub fn find_missing_data_marker(dir: &Path, file_name: &str, detect_move: bool) -> Option<PathBuf> {
    let markers = MarkerPaths::for_dir(dir).filter(|_| !dir.join(file_name).exists())?;
    let grandparent_marker = markers
        .in_grandparent
        .clone()
        .filter(|marker| is_mount_marker(marker) && !markers.parent_is_mount_point());
    let parent_marker_shows_missing_data = match is_mount_marker(&markers.in_parent) {
        true => !markers.data_dir_is_mount_point(),
        false => detect_move && link_count(&markers.in_parent) > 1,
    };
    if parent_marker_shows_missing_data { Some(markers.in_parent) } else { grandparent_marker }
}

/// The paths of a data directory's location markers, and the devices needed to detect mount points.
struct MarkerPaths {
    /// The marker in the parent of the data directory.
    in_parent: PathBuf,
    /// The marker in the grandparent of the data directory.
    in_grandparent: Option<PathBuf>,
    /// The device IDs of the data directory, its parent and its grandparent.
    devices: [Option<u64>; 3],
}

impl MarkerPaths {
    fn for_dir(dir: &Path) -> Option<Self> {
        let dir = std::path::absolute(dir).ok()?;
        let (name, parent) = (dir.file_name()?.to_string_lossy().into_owned(), dir.parent()?);
        let in_grandparent = parent.parent().zip(parent.file_name()).map(|(grandparent, parent_name)| {
            grandparent.join(format!(".{}.{name}.mangrove", parent_name.to_string_lossy()))
        });
        let devices = [device_id(&dir), device_id(parent), parent.parent().and_then(device_id)];
        Some(Self { in_parent: parent.join(format!(".{name}.mangrove")), in_grandparent, devices })
    }

    /// Returns whether the data directory is a mount point.
    fn data_dir_is_mount_point(&self) -> bool {
        let [data_dir_device, parent, _] = self.devices;
        data_dir_device.is_some() && data_dir_device != parent
    }

    fn parent_is_mount_point(&self) -> bool {
        let [_, parent, grandparent] = self.devices;
        parent.is_some() && parent != grandparent
    }
}

/// Removes and recreates a marker, because an existing one may belong to an earlier data directory.
fn recreate_marker(marker: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    ignore_not_found(fs::remove_file(marker))
        .and_then(|()| create(marker))
        .map_err(|error| with_path(marker, &error))
}

/// Creates a mount marker. Fails rather than following a symbolic link at that path.
fn write_mount_marker(marker: &Path) -> io::Result<()> {
    File::create_new(marker)?.write_all(MOUNT_MARKER_TEXT)
}

#[cfg(unix)]
fn device_id(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|metadata| metadata.dev())
}

#[cfg(not(unix))]
fn device_id(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|_| 0)
}

/// Returns the number of hard links to a file, or 0 if the file does not exist.
#[cfg(unix)]
fn link_count(path: &Path) -> u64 {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map_or(0, |metadata| metadata.nlink())
}

#[cfg(not(unix))]
fn link_count(path: &Path) -> u64 {
    u64::from(path.exists())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::engine::paths::display_path;

    #[test]
    fn creates_dir_and_locks_it_exclusively() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().canonicalize().unwrap().join("a/b/data");
        let dir = DataDir::lock(&path).unwrap();
        assert_eq!((dir.path(), display_path(&dir.engine_path())), (&*path, path.join("engine")));
        match DataDir::lock(&path) {
            Err(error @ DataDirError::InUse { pid: Some(pid), .. }) => {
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
    fn writes_stay_in_locked_dir_after_rename() {
        use crate::engine::disk::EngineOptions;
        use crate::engine::{Batch, Space};
        for kind in EngineKind::ALL {
            let temp_dir = tempfile::tempdir().unwrap();
            let (path, moved) = (temp_dir.path().join("data"), temp_dir.path().join("moved"));
            let dir = DataDir::lock(&path).unwrap();
            assert_eq!(dir.path_change_reason(), None);
            fs::rename(&path, &moved).unwrap();
            assert!(dir.path_change_reason().unwrap().contains("no longer exists"));
            fs::create_dir(&path).unwrap();
            assert!(dir.path_change_reason().unwrap().contains("leads to another directory"));

            crate::engine::small_file::save(&dir.file_path("member"), 1, b"m").unwrap();
            let options = EngineOptions { cache_bytes: 8 << 20, ..EngineOptions::default() };
            let engine = kind.open(&dir.engine_path(), &options).unwrap().engine;
            // This is enough for fjall to write a table.
            for number in 0..10_u8 {
                engine.apply(Batch::new().put(Space::Entries, [number], vec![number; 1 << 20])).unwrap();
                engine.flush().unwrap();
            }
            drop(engine);
            assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
            assert!(
                moved.join("member").is_file() && EngineKind::detect(&moved.join("engine")) == Some(kind)
            );
        }
    }

    #[test]
    fn detects_replaced_engine_dir_only_while_watched() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(temp_dir.path()).unwrap();
        fs::create_dir(dir.engine_path()).unwrap();
        dir.watch_engine_dir().unwrap();
        assert_eq!(dir.path_change_reason(), None);
        fs::rename(dir.engine_path(), dir.file_path("other")).unwrap();
        fs::create_dir(dir.engine_path()).unwrap();
        assert!(dir.path_change_reason().unwrap().contains("the engine directory"));
        dir.unwatch_engine_dir();
        assert_eq!(dir.path_change_reason(), None);
    }

    #[test]
    fn drop_unlocks_even_if_handle_was_cloned() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(temp_dir.path()).unwrap();
        let _inherited_handle = dir.lock.try_clone().unwrap();
        drop(dir);
        DataDir::lock(temp_dir.path()).unwrap();
    }

    #[test]
    fn rejects_path_that_is_not_a_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(matches!(DataDir::lock(&path), Err(DataDirError::NotWritable { .. })));
        assert!(matches!(DataDir::lock(&path.join("below")), Err(DataDirError::NotWritable { .. })));
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        fs::create_dir(path.join("lock")).unwrap();
        assert!(matches!(DataDir::lock(&path), Err(DataDirError::NotWritable { .. })));
    }

    fn create_with_data(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("node"), b"7").unwrap();
    }

    #[test]
    fn markers_distinguish_moved_from_deleted_dir() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (dir, moved_dir) = (temp_dir.path().join("data"), temp_dir.path().join("away"));
        let find_marker = |detect_move| find_missing_data_marker(&dir, "node", detect_move);
        create_with_data(&dir);
        assert_eq!(find_marker(true), None, "no marker has been written");
        for _ in 0..2 {
            write_location_markers(&dir, "node").unwrap();
            assert_eq!(find_marker(true), None);
        }
        fs::rename(&dir, &moved_dir).unwrap();
        assert_eq!(find_marker(true), Some(temp_dir.path().join(".data.mangrove")));
        fs::create_dir(&dir).unwrap();
        assert!(find_marker(true).is_some(), "an empty directory has replaced the moved one");
        assert_eq!(find_marker(false), None);
        fs::remove_dir(&dir).unwrap();
        fs::rename(&moved_dir, &dir).unwrap();
        assert_eq!(find_marker(true), None, "the directory was moved back");
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(find_marker(true), None, "the directory was deleted deliberately");
    }

    #[test]
    fn marker_write_does_not_follow_symlinks() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (marker, link_target) = (temp_dir.path().join("mark"), temp_dir.path().join("other"));
        symlink(&link_target, &marker).unwrap();
        assert!(write_mount_marker(&marker).is_err() && !link_target.exists());
        recreate_marker(&marker, write_mount_marker).unwrap();
        assert!(fs::read(&marker).unwrap() == MOUNT_MARKER_TEXT && !link_target.exists());
    }

    /// A real mount would require privileges, so a symbolic link to another file system simulates one.
    #[test]
    fn markers_distinguish_unmounted_from_empty_volume() {
        let temp_dir = tempfile::tempdir().unwrap();
        let Ok(volume) = tempfile::tempdir_in("/dev/shm") else { return };
        if device_id(temp_dir.path()) == device_id(volume.path()) {
            return;
        }
        // The mount point is first the data directory itself and then its parent.
        for dir in [temp_dir.path().join("mount"), temp_dir.path().join("mount/data")] {
            let mount = temp_dir.path().join("mount");
            symlink(volume.path(), &mount).unwrap();
            create_with_data(&dir);
            write_location_markers(&dir, "node").unwrap();
            fs::remove_file(&mount).unwrap();
            assert!(find_missing_data_marker(&dir, "node", false).is_some());
            fs::create_dir(&mount).unwrap();
            let marker = find_missing_data_marker(&dir, "node", false).unwrap();
            fs::remove_dir(&mount).unwrap();
            symlink(volume.path(), &mount).unwrap();
            assert_eq!(find_missing_data_marker(&dir, "node", true), None);
            fs::remove_file(dir.join("node")).unwrap();
            assert_eq!(find_missing_data_marker(&dir, "node", true), None, "an empty volume is mounted");
            fs::remove_file(&mount).unwrap();
            fs::remove_file(marker).unwrap();
            assert_eq!(
                find_missing_data_marker(&dir, "node", false),
                None,
                "the operator has removed the marker"
            );
        }
    }
}
